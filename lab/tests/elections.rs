//! What an operator sees of an election.

use std::time::Duration;

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn an_election_after_a_freeze_logs_the_silence_as_its_cause() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let leader = cluster.leader().await;
        cluster.process(leader).signal(Signal::STOP);
        let is_cause = |line: &str| {
            line.contains("an election begins") && line.contains("has been silent for")
        };
        until(async || (0..3).find(|member| cluster.process(*member).log().lines().any(is_cause)))
            .await;
        cluster.process(leader).signal(Signal::CONT);
    });
}
