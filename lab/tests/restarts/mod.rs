//! What members return after a crash, after a clean shutdown, and without a quorum.

mod storage;

use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::users::{enable, login, read_with, users};
use crate::support::{run, until};
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use tonic::Status;

const LIMIT: Duration = Duration::from_secs(180);

async fn read(cluster: &Cluster, member: usize) -> Result<pb::RangeResponse, Status> {
    let request = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    until(async || {
        let answer = cluster.client(member).range(request.clone()).await;
        let is_answered = match &answer {
            Ok(_) => true,
            Err(status) => ApiError::of_text(status.message()).is_some(),
        };
        is_answered.then_some(answer)
    })
    .await
}

#[test]
fn no_revision_falls_after_a_crash() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let mut client = cluster.client(0);
        let mut last = 0;
        for at in 0..200 {
            last = client.put_key("k", &at.to_string()).await.expect("it serves");
        }
        for _ in 0..3 {
            cluster.kill(0).await;
            cluster.start(0);
            let status = until(async || cluster.client(0).status().await.ok()).await;
            assert_eq!(status.header.expect("it has a header").revision, last);
        }
    });
}

#[test]
fn only_a_member_that_may_have_served_more_needs_a_quorum_for_serializable_reads() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let revision = cluster.client(0).put_key("k", "v").await.expect("it serves");
        for member in 0..3 {
            assert!(cluster.terminate(member).await.success());
        }
        // Neither a clean shutdown nor a crash before applying anything puts its data in doubt.
        for _ in 0..2 {
            cluster.start(0);
            let answer = read(&cluster, 0).await.expect("it has everything that it has served");
            assert!(answer.header.expect("it has a header").revision <= revision);
            cluster.kill(0).await;
        }
        cluster.start_all().await;
        for member in 0..3 {
            cluster.kill(member).await;
        }
        cluster.start(0);
        // A clean shutdown does not restore what a crash may have lost.
        for _ in 0..2 {
            let refused = read(&cluster, 0).await.expect_err("no other member confirms its data");
            assert_eq!(refused.message(), ApiError::Crashed.text());
            assert!(cluster.terminate(0).await.success());
            cluster.start(0);
        }
        cluster.start(1);
        let answer = until(async || read(&cluster, 0).await.ok()).await;
        assert_eq!(answer.kvs.len(), 1);
    });
}

#[test]
fn a_shutdown_during_writes_is_clean() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut writers = tokio::task::JoinSet::new();
        for member in (0..3).cycle().take(12) {
            let mut client = cluster.client(member);
            writers.spawn(async move {
                loop {
                    if client.put_key("k", "v").await.is_err() {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
            });
        }
        for member in (0..3).cycle().take(12) {
            assert!(cluster.terminate(member).await.success());
            let record = cluster.members[member].data.join("member/clean-shutdown");
            assert!(record.exists(), "member {member} would start as if it had crashed");
            cluster.start(member);
            cluster.ready(member).await;
        }
    });
}

#[test]
fn a_restarted_follower_issues_and_judges_tokens_by_the_cluster_time() {
    run(LIMIT, async {
        const TTL: Duration = Duration::from_secs(1);
        let plan = Plan::new(Program::Jangada, 3).flag("auth-token-ttl", TTL.as_secs());
        let mut cluster = plan.start().await;
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        enable(&mut users(&cluster, leader)).await;
        let old = login(&cluster, leader).await;
        tokio::time::sleep(2 * TTL).await;
        cluster.terminate(follower).await;
        cluster.start(follower);
        cluster.ready(follower).await;
        let refused = read_with(&cluster, follower, &old).await.expect_err("it is too old");
        assert_eq!(refused.message(), ApiError::InvalidAuthToken.text());
        let new = login(&cluster, follower).await;
        read_with(&cluster, leader, &new).await.expect("it is new");
    });
}
