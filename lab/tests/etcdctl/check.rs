//! `etcdctl check`.

use super::{LIMIT, addresses, etcdctl};
use crate::support::cluster::Cluster;
use crate::support::{run, third_party};

#[test]
fn etcdctl_check_datascale_reads_memory_from_the_metrics() {
    let etcdctls = third_party::etcdctls();
    let Some(program) = etcdctls.last() else { return third_party::skip("etcdctl") };
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let endpoints = addresses(&cluster);
        let first = endpoints.split(',').next().expect("there are three");
        let words = ["check", "datascale", "--load=s", "--prefix=check/", "--command-timeout=120s"];
        let printed = etcdctl(program, first, &words);
        let text = format!("{}{}", printed.out, printed.error);
        assert!(printed.success && text.contains("PASS: Approximate system memory used"), "{text}");
        let left = etcdctl(program, &endpoints, &["get", "check/", "--prefix", "--keys-only"]);
        assert_eq!((left.success, left.out.trim()), (true, ""), "it removes what it wrote");
    });
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn etcdctl_measures_puts_for_a_minute() {
        let etcdctls = third_party::etcdctls();
        let Some(program) = etcdctls.last() else { return third_party::skip("etcdctl") };
        run(LIMIT, async {
            let cluster = Cluster::three().await;
            let words = ["check", "perf", "--load=s", "--prefix=check/", "--command-timeout=120s"];
            let printed = etcdctl(program, &addresses(&cluster), &words);
            let text = format!("{}{}", printed.out, printed.error);
            // Whether each figure passes depends on the machine, and changes the words after it.
            for said in [": Throughput ", ": Slowest request took ", ": Stddev "] {
                assert!(text.contains(said), "{text}");
            }
            assert!(!text.contains("FAIL: too many errors"), "{text}");
        });
    }
}
