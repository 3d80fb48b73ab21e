//! Members whose data directories are put back to older images.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(240);

const NOTICED: &str = "this member runs on an older copy of its data directory";
const RECOVERED: &str = "this member has recovered, and votes again";
const WAITING: &str = "this member cannot recover";

fn image_of(cluster: &Cluster, member: usize) -> PathBuf {
    cluster.home().join(format!("image-{member}"))
}

pub(crate) fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp starts");
    assert!(status.success(), "a folder can be copied");
}

/// Puts the directory of a stopped member back to its image.
fn roll_back(cluster: &Cluster, member: usize) {
    let data = &cluster.members[member].data;
    std::fs::remove_dir_all(data).expect("a folder can be removed");
    copy(&image_of(cluster, member), data);
}

async fn put(cluster: &Cluster, member: usize, key: &str) {
    until(async || cluster.client(member).put_key(key, "v").await.ok()).await;
}

async fn has(cluster: &Cluster, member: usize, key: &str) -> bool {
    until(async || cluster.client(member).get_key(key).await.ok()).await.is_some()
}

async fn stop_all(cluster: &mut Cluster) {
    for member in 0..cluster.members.len() {
        assert!(cluster.terminate(member).await.success());
    }
}

/// A cluster with images that hold the key `old`, taken while it was stopped. Each member holds the
/// key `new` too, and has met the others since.
async fn with_images(members: usize) -> Cluster {
    let mut cluster = Plan::new(Program::Jangada, members).start().await;
    put(&cluster, 0, "old").await;
    stop_all(&mut cluster).await;
    for member in 0..members {
        copy(&cluster.members[member].data, &image_of(&cluster, member));
    }
    cluster.start_all().await;
    // Followers connect to one another in their own time. A member that has led has met them all.
    for member in 0..members {
        lead(&cluster, member).await;
        for other in 0..members {
            put(&cluster, other, "new").await;
        }
    }
    cluster
}

async fn lead(cluster: &Cluster, member: usize) {
    let id = cluster.id(member).await;
    until(async || cluster.client(cluster.leader().await).move_leader(id).await.ok()).await;
}

async fn is_healthy(cluster: &Cluster, member: usize) -> bool {
    let address = cluster.members[member].client_url.trim_start_matches("http://");
    get_http(address, "/health").await.is_some_and(|body| body.contains("\"health\":\"true\""))
}

/// Whether a member that has just started reports that it waits, before it is ever healthy.
async fn waits(cluster: &mut Cluster, member: usize) -> bool {
    let before = cluster.process(member).log().matches(WAITING).count();
    let (cluster, log) = (&*cluster, cluster.members[member].log.clone());
    until(async || {
        let log = std::fs::read_to_string(&log).expect("the log can be read");
        match log.matches(WAITING).count() > before {
            true => Some(true),
            false => is_healthy(cluster, member).await.then_some(false),
        }
    })
    .await
}

/// Stops all members and forces a new cluster on one, as a waiting member advises.
async fn follow_the_advice(cluster: &mut Cluster, waiting: usize, chosen: usize) {
    cluster.process(waiting).logged(WAITING).await;
    assert!(cluster.process(waiting).log().contains("--force-new-cluster"));
    assert!(!is_healthy(cluster, waiting).await);
    stop_all(cluster).await;
    cluster.start_with(chosen, &["--force-new-cluster"]);
    cluster.ready(chosen).await;
    put(cluster, chosen, "forced").await;
    // The member is no longer marked.
    assert!(cluster.terminate(chosen).await.success());
    cluster.start(chosen);
    cluster.ready(chosen).await;
}

#[test]
fn a_member_recovers_from_each_rollback_to_an_image_and_then_votes() {
    run(LIMIT, async {
        let mut cluster = with_images(3).await;
        for times in 1..=2 {
            cluster.kill(2).await;
            roll_back(&cluster, 2);
            cluster.start(2);
            cluster.ready(2).await;
            let log = cluster.process(2).log();
            assert_eq!(log.matches(NOTICED).count(), times, "{log}");
            assert_eq!(log.matches(RECOVERED).count(), times, "it is healthy only then:\n{log}");
        }
        // An ordinary restart needs no recovery, so it works without a third member.
        cluster.kill(0).await;
        assert!(cluster.terminate(2).await.success());
        cluster.start(2);
        put(&cluster, 2, "later").await;
        assert!(has(&cluster, 2, "new").await);
    });
}

#[test]
fn all_members_recover_in_turn_and_lose_no_write() {
    run(LIMIT, async {
        let mut cluster = with_images(3).await;
        for member in [1, 0, 2] {
            // No leader remembers what a leader itself has acknowledged.
            lead(&cluster, member).await;
            cluster.kill(member).await;
            roll_back(&cluster, member);
            cluster.start(member);
            cluster.ready(member).await;
            assert!(cluster.process(member).log().contains(RECOVERED));
        }
        for member in 0..3 {
            assert!(has(&cluster, member, "new").await);
        }
    });
}

#[test]
fn two_of_five_members_recover_at_once() {
    run(LIMIT, async {
        let mut cluster = with_images(5).await;
        for member in [3, 4] {
            cluster.kill(member).await;
            roll_back(&cluster, member);
        }
        [3, 4].into_iter().for_each(|member| cluster.start(member));
        for member in [3, 4] {
            cluster.process(member).logged(RECOVERED).await;
            assert!(has(&cluster, member, "new").await);
        }
    });
}

#[test]
fn a_cluster_rolled_back_as_a_whole_serves_the_state_of_its_images() {
    run(LIMIT, async {
        let mut cluster = with_images(3).await;
        for member in 0..3 {
            cluster.kill(member).await;
            roll_back(&cluster, member);
        }
        cluster.start_all().await;
        for member in 0..3 {
            assert!(has(&cluster, member, "old").await && !has(&cluster, member, "new").await);
        }
    });
}

#[test]
fn a_member_waits_for_a_stopped_peer_also_after_restarts() {
    run(LIMIT, async {
        let mut cluster = with_images(3).await;
        stop_all(&mut cluster).await;
        roll_back(&cluster, 2);
        // Member 1 knows the later start of member 2 only from its own disk.
        cluster.start(1);
        cluster.start(2);
        assert!(waits(&mut cluster, 2).await, "member 1 remembers");
        cluster.kill(2).await;
        cluster.start(2);
        assert!(waits(&mut cluster, 2).await, "it still may not vote");

        cluster.start(0);
        cluster.process(2).logged(RECOVERED).await;
        assert!(has(&cluster, 2, "new").await);
    });
}

#[test]
fn a_majority_on_older_images_waits_until_the_intact_member_is_forced() {
    run(LIMIT, async {
        let mut cluster = with_images(3).await;
        for member in [1, 2] {
            cluster.kill(member).await;
        }
        for member in [1, 2] {
            roll_back(&cluster, member);
            cluster.start(member);
            cluster.process(member).logged(NOTICED).await;
        }
        follow_the_advice(&mut cluster, 1, 0).await;
        assert!(has(&cluster, 0, "new").await);
    });
}

#[test]
fn members_that_all_wait_continue_once_one_of_them_is_forced() {
    run(LIMIT, async {
        let mut cluster = with_images(2).await;
        for member in 0..2 {
            cluster.kill(member).await;
            roll_back(&cluster, member);
            cluster.start(member);
            cluster.process(member).logged(NOTICED).await;
            cluster.process(member).logged(WAITING).await;
        }
        follow_the_advice(&mut cluster, 0, 1).await;
        assert!(has(&cluster, 1, "old").await);
    });
}
