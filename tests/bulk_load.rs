//! Clients that write faster than the disks.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::support::client::Client;
use crate::support::cluster::{Plan, Program};
use crate::support::run;

const LIMIT: Duration = Duration::from_secs(300);

#[test]
fn more_large_writes_than_the_leader_queues_wait_and_succeed() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 3).flag("memory-budget", 64 << 20).start().await;
        let (leader, mut puts) = (cluster.leader().await, JoinSet::new());
        for number in 0..160 {
            let member = (leader + number % 2) % 3;
            let mut client = Client::with_limit(&cluster.members[member].client_url, LIMIT);
            let value = "v".repeat(1_000_000);
            puts.spawn(async move { client.put_key(&format!("key {number}"), &value).await });
        }
        let failed: Vec<_> = puts.join_all().await.into_iter().filter_map(Result::err).collect();
        assert!(failed.is_empty(), "{} failed: {}", failed.len(), failed[0]);
    });
}

#[test]
fn a_budget_above_the_memory_of_the_host_is_reported() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("memory-budget", 1_u64 << 50);
        plan.start().await.process(0).logged("lower --memory-budget").await;
    });
}
