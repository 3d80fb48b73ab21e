//! The crate `etcd-client` against Jangada.
//!
//! It needs protoc, so `.ci/nightly` builds `lab/suites/etcd-client` separately and sets
//! `JANGADA_ETCD_CLIENT`.

use std::process::Command;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::{run, third_party};

const LIMIT: Duration = Duration::from_secs(120);

mod nightly {
    use super::*;

    #[test]
    #[ignore = "needs a separate build"]
    fn the_crate_etcd_client_works_unchanged() {
        let Some(program) = std::env::var_os("JANGADA_ETCD_CLIENT") else {
            return third_party::skip(
                "the program of lab/suites/etcd-client (JANGADA_ETCD_CLIENT)",
            );
        };
        run(LIMIT, async {
            let cluster = Cluster::three().await;
            let endpoints: Vec<&str> = cluster
                .members
                .iter()
                .map(|member| member.client_url.trim_start_matches("http://"))
                .collect();
            let mut command = Command::new(program);
            command.env("JANGADA_TEST_ENDPOINTS", endpoints.join(","));
            let log = cluster.home().join("etcd-client.log");
            let mut process = Process::start("etcd-client", command, &log);
            let status = process.ended().await;
            assert!(status.success(), "{status}\n{}", process.log());
        });
    }
}
