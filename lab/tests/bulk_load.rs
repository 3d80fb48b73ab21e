//! Clients that write faster than the disks.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::support::client::Client;
use crate::support::cluster::{Plan, Program};
use crate::support::run;

const LIMIT: Duration = Duration::from_secs(300);

#[test]
fn more_large_writes_than_the_leader_queues_wait_and_succeed() {
    all_succeed(160, 1_000_000);
}

#[test]
fn more_small_writes_than_the_leader_queues_wait_and_succeed() {
    all_succeed(30_000, 7_000);
}

/// Sends all puts at once, to the leader and a follower.
fn all_succeed(count: usize, value_bytes: usize) {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 3).flag("memory-budget", 64 << 20).start().await;
        let (leader, mut puts) = (cluster.leader().await, JoinSet::new());
        let url = |number: usize| &cluster.members[(leader + number % 2) % 3].client_url;
        let clients: Vec<_> = (0..160).map(|at| Client::with_limit(url(at), LIMIT)).collect();
        for (number, mut client) in clients.into_iter().cycle().take(count).enumerate() {
            let value = "v".repeat(value_bytes);
            puts.spawn(async move { client.put_key(&format!("key {number}"), &value).await });
        }
        let failed: Vec<_> = puts.join_all().await.into_iter().filter_map(Result::err).collect();
        assert!(failed.is_empty(), "{} failed: {}", failed.len(), failed[0]);
    });
}

#[test]
fn without_a_leader_waiting_writes_fail_together() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        cluster.kill(cluster.leader().await).await;
        let (member, mut puts) = (usize::from(cluster.is_running(1)), JoinSet::new());
        for _ in 0..40 {
            let mut client = Client::with_limit(&cluster.members[member].client_url, LIMIT);
            puts.spawn(async move { client.put_key("key", &"v".repeat(1_000_000)).await });
        }
        assert!(puts.join_all().await.iter().all(Result::is_err));
        let proposed = cluster.metric(member, "etcd_server_proposals_failed_total").await;
        assert!(proposed.is_some_and(|count| count < 40), "each took its turn and its own timeout");
    });
}

#[test]
fn a_budget_above_the_memory_of_the_host_is_reported() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("memory-budget", 1_u64 << 50);
        plan.start().await.process(0).logged("lower --memory-budget").await;
    });
}
