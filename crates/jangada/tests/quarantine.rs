//! A quarantined member that restarts.

use crate::cluster::Cluster;
use crate::cluster::machines::Streamed;

/// A follower whose state differs from all others, and that knows it, while no member can send it a
/// snapshot.
fn quarantined() -> (Cluster<Streamed>, u64) {
    let mut cluster = Cluster::<Streamed>::new(3);
    cluster.propose(3);
    cluster.settle();
    let leader = cluster.leader().unwrap();
    let liar = (1..=3).find(|id| *id != leader).expect("there are three");
    for other in (1..=3).filter(|id| *id != liar) {
        cluster.no_snapshots.insert((other, liar));
    }
    cluster.disks[&liar].machine.lock().has_wrong_digests = true;
    cluster.propose(3);
    cluster.until("the liar is found", |c| c.member(liar).quarantine().is_some());
    cluster.disks[&liar].machine.lock().has_wrong_digests = false;
    cluster.pass(1_000_000);
    (cluster, liar)
}

#[test]
fn quarantine_survives_a_restart_until_a_snapshot_replaces_the_state() {
    let (mut cluster, liar) = quarantined();
    let before = cluster.member(liar).quarantine();
    cluster.kill(liar);
    cluster.start(liar).expect("its disks are sound");
    assert_eq!(cluster.member(liar).quarantine(), before, "from the first moment on");
    let applied = cluster.member(liar).status().applied_state.applied;
    cluster.propose(2);
    cluster.pass(5_000_000);
    assert_eq!(cluster.member(liar).quarantine(), before);
    assert_eq!(
        cluster.member(liar).status().applied_state.applied,
        applied,
        "nothing more is applied"
    );
    cluster.no_snapshots.clear();
    cluster.until("it is replaced", |c| c.member(liar).quarantine().is_none());
    cluster.propose(2);
    cluster.settle();
    cluster.kill(liar);
    cluster.start(liar).expect("its disks are sound");
    assert_eq!(cluster.member(liar).quarantine(), None);
    cluster.settle();
}

/// After each crash, the member either stays quarantined or is detected again.
#[test]
fn a_quarantined_state_is_replaced_despite_crashes_at_any_time() {
    for effects in 0..60 {
        let (mut cluster, liar) = quarantined();
        cluster.no_snapshots.clear();
        cluster.crash_after = Some((liar, effects));
        cluster.until("it has died, or is replaced", |c| {
            c.crash_after.is_none() || c.member(liar).quarantine().is_none()
        });
        let died = cluster.crash_after.take().is_none();
        if died {
            cluster.start(liar).expect("its disks are sound");
        }
        cluster.propose(1);
        cluster.until("it is replaced", |c| c.member(liar).quarantine().is_none());
        cluster.settle();
    }
}

/// A leader is sending its state to one of five members when it learns from the others that the
/// state is wrong.
#[test]
fn a_quarantined_leader_sends_no_snapshot() {
    let mut cluster = Cluster::<Streamed>::new(5);
    cluster.propose(3);
    cluster.settle();
    let leader = cluster.leader().unwrap();
    let away = (1..=5).find(|id| *id != leader).expect("there are five");
    cluster.kill(away);
    cluster.propose(60);
    cluster.pass(3_000_000);
    assert_eq!(cluster.leader(), Some(leader), "nothing has happened to it");
    cluster.disks[&leader].machine.lock().has_wrong_digests = true;
    cluster.propose(1);
    cluster.start(away).expect("its disk is sound");
    cluster.until("it is found", |c| c.member(leader).quarantine().is_some());
    cluster.disks[&leader].machine.lock().has_wrong_digests = false;
    cluster.until("it is replaced", |c| c.member(leader).quarantine().is_none());
    cluster.propose(2);
    cluster.settle();
}
