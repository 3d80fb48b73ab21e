//! Kills and pauses members under load, and checks linearizability.

mod ballast;
pub(crate) mod workload;

use std::time::Duration;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};
use ballast::Ballast;
use rustix::process::Signal;
use workload::Workload;

const LEADER_KILLS: usize = 20;

const ROUNDS: usize = 4;

const WRITES_BETWEEN: usize = 100;

const LIMIT: Duration = Duration::from_secs(300);

const MEMORY_BUDGET_MIN: u64 = 64 << 20;

/// More than the value cache of that budget holds.
const BALLAST_MEGABYTES: u64 = 40;

#[test]
#[ignore = "long"]
fn nothing_acknowledged_is_lost_when_leaders_are_killed_again_and_again() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let workload = Workload::start(&cluster, 1);
        for _ in 0..LEADER_KILLS {
            kill_leader(&mut cluster, &workload).await;
        }
        workload.acknowledged(WRITES_BETWEEN).await;
        let approval = workload.judge(&cluster).await;
        let summary = approval.summary;
        assert!(summary.unknown_happened + summary.unknown_vanished > 0, "kills must hit writes");
        assert!(summary.changes >= 2 * LEADER_KILLS * WRITES_BETWEEN);
        assert!(summary.linearizable_reads > 0 && summary.serializable_reads > 0);
    });
}

#[test]
fn a_paused_follower_catches_up() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let workload = Workload::start(&cluster, 2);
        for _ in 0..ROUNDS {
            pause_follower(&mut cluster, &workload).await;
        }
        workload.judge(&cluster).await;
    });
}

#[test]
fn a_paused_leader_serves_nothing_stale_when_it_resumes() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let workload = Workload::start(&cluster, 3);
        for _ in 0..ROUNDS {
            pause_leader(&mut cluster, &workload).await;
        }
        workload.judge(&cluster).await;
    });
}

#[test]
fn nothing_acknowledged_is_lost_when_all_members_are_killed_at_once() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let workload = Workload::start(&cluster, 4);
        for _ in 0..ROUNDS {
            kill_all(&mut cluster, &workload).await;
        }
        workload.acknowledged(WRITES_BETWEEN).await;
        workload.judge(&cluster).await;
    });
}

/// `JANGADA_CHAOS_MEGABYTES` sets the size, and adds rounds, a snapshot and a defragmentation.
#[test]
fn nothing_is_lost_with_more_data_than_the_value_cache_holds() {
    let requested = std::env::var("JANGADA_CHAOS_MEGABYTES").ok();
    let requested = requested.map(|text| text.parse::<u64>().expect("a number of megabytes"));
    let megabytes = requested.unwrap_or(BALLAST_MEGABYTES);
    let limit = LIMIT + Duration::from_secs(megabytes);
    run(limit, async {
        let plan = Plan::new(Program::Jangada, 3)
            .flag("memory-budget", MEMORY_BUDGET_MIN)
            .flag("quota-backend-bytes", (2 * megabytes + 1024) << 20);
        let mut cluster = plan.start().await;
        let ballast = Ballast::fill(&cluster, megabytes).await;
        let workload = Workload::above(&cluster, 6, ballast::RANGE_END).await;
        let rounds = if requested.is_some() { ROUNDS } else { 1 };
        for _ in 0..rounds {
            kill_leader(&mut cluster, &workload).await;
            pause_follower(&mut cluster, &workload).await;
            pause_leader(&mut cluster, &workload).await;
            kill_all(&mut cluster, &workload).await;
        }
        workload.acknowledged(WRITES_BETWEEN).await;
        workload.judge(&cluster).await;
        if requested.is_some() {
            send_snapshot_and_defragment(&mut cluster, &ballast, limit).await;
        }
        ballast.check(&cluster, limit).await;
    });
}

async fn kill_leader(cluster: &mut Cluster, workload: &Workload) {
    workload.acknowledged(WRITES_BETWEEN).await;
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    workload.acknowledged(WRITES_BETWEEN).await;
    assert_ne!(cluster.leader().await, leader);
    cluster.start(leader);
    cluster.ready(leader).await;
}

async fn pause_follower(cluster: &mut Cluster, workload: &Workload) {
    let follower = (cluster.leader().await + 1) % 3;
    pause(cluster, workload, follower).await;
    workload.acknowledged(WRITES_BETWEEN).await;
}

async fn pause_leader(cluster: &mut Cluster, workload: &Workload) {
    workload.acknowledged(WRITES_BETWEEN).await;
    let leader = cluster.leader().await;
    pause(cluster, workload, leader).await;
}

async fn pause(cluster: &mut Cluster, workload: &Workload, member: usize) {
    cluster.process(member).signal(Signal::STOP);
    workload.acknowledged(WRITES_BETWEEN).await;
    cluster.process(member).signal(Signal::CONT);
    cluster.ready(member).await;
}

async fn kill_all(cluster: &mut Cluster, workload: &Workload) {
    workload.acknowledged(WRITES_BETWEEN).await;
    for member in 0..3 {
        cluster.process(member).signal(Signal::KILL);
    }
    for member in 0..3 {
        cluster.process(member).ended().await;
    }
    cluster.start_all().await;
}

/// Leaves one store from a snapshot, one defragmented, and one as it was written.
async fn send_snapshot_and_defragment(cluster: &mut Cluster, ballast: &Ballast, limit: Duration) {
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.kill(follower).await;
    ballast.overwrite_until_log_is_purged(cluster).await;
    let workload = Workload::above(cluster, 7, ballast::RANGE_END).await;
    workload.acknowledged(WRITES_BETWEEN).await;
    cluster.start(follower);
    cluster.ready(follower).await;
    let installed = "jangada_snapshots_installed_total";
    until(async || cluster.metric(follower, installed).await.filter(|count| *count > 0)).await;
    let mut client = Client::with_limit(&cluster.members[leader].client_url, limit);
    client.defragment().await.expect("the disk has room");
    workload.acknowledged(WRITES_BETWEEN).await;
    workload.judge(cluster).await;
}
