//! `etcdctl` hashes and defragmentation.

use serde_json::Value;

use super::{LIMIT, addresses, etcdctl};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, third_party};

fn hashes(program: &third_party::Etcd, cluster: &Cluster) -> Vec<(u64, i64)> {
    let printed = etcdctl(program, &addresses(cluster), &["endpoint", "hashkv", "-w=json"]);
    assert!(printed.success, "{printed:?}");
    let answers: Value = serde_json::from_str(&printed.out).expect("it is JSON");
    let numbers = |answer: &Value| {
        let hashed = &answer["HashKV"];
        let number = |value: &Value| value.as_i64().expect("a number");
        (hashed["hash"].as_u64().expect("a hash"), number(&hashed["compact_revision"]))
    };
    answers.as_array().expect("a list of endpoints").iter().map(numbers).collect()
}

#[test]
fn etcdctl_hashes_and_defragments_members_as_those_of_etcd() {
    let (etcdctls, etcds) = (third_party::etcdctls(), third_party::etcds());
    let Some(etcd) = etcds.last() else { return third_party::skip("etcd") };
    if etcdctls.is_empty() {
        return third_party::skip("etcdctl");
    }
    run(LIMIT, async {
        for program in &etcdctls {
            let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
            let ours = Cluster::three().await;
            for words in
                [&["put", "a", "1"][..], &["put", "b", "2"], &["del", "a"], &["compaction", "3"]]
            {
                for cluster in [&theirs, &ours] {
                    let printed = etcdctl(program, &addresses(cluster), words);
                    assert!(printed.success, "{words:?}: {printed:?}");
                }
            }
            for member in 0..3 {
                ours.client(member).get_key("b").await.expect("it serves");
            }
            let expected = hashes(program, &theirs)[0];
            assert_eq!(hashes(program, &ours), [expected; 3], "etcdctl {}", program.version);
            let printed = etcdctl(program, &addresses(&ours), &["defrag"]);
            assert!(printed.success, "{printed:?}");
            assert_eq!(printed.out.matches("Finished defragmenting etcd member").count(), 3);
        }
    });
}
