//! Snapshots for a member that needs purged entries.

use jangada_raft::Index;

use super::cluster::Cluster;
use super::cluster::machines::Remembers;

/// Member 3 is stopped while the others apply so much that their logs are purged.
pub(crate) fn without_purged_entries<M: Remembers>() -> Cluster<M> {
    let mut cluster = Cluster::new(3);
    cluster.propose(3);
    cluster.settle();
    cluster.kill(3);
    cluster.propose(60);
    cluster.pass(3_000_000);
    for id in [1, 2] {
        let begins = cluster.member(id).status().last_purged.index;
        assert!(Index(4) < begins, "the log of {id} is purged: it begins after {begins}");
    }
    cluster
}

/// The member catches up, receives entries at once, and starts again from the snapshot.
pub(crate) fn catches_up<M: Remembers>() {
    let mut cluster = without_purged_entries::<M>();
    cluster.start(3).expect("its disk is sound");
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
    // Entries are replicated at once: the next command needs no other snapshot.
    cluster.propose(5);
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 1);
    cluster.kill(3);
    cluster.start(3).expect("the log was reset to the snapshot");
    cluster.settle();
    assert_eq!(cluster.member(3).status().snapshots_installed, 0);
}

/// Crashes member 3 at its n-th effect, for every n until it has installed the snapshot and caught
/// up.
pub(crate) fn crash_points<M: Remembers>() {
    let mut points = 0;
    for left in 0.. {
        let mut cluster = without_purged_entries::<M>();
        cluster.crash_after = Some((3, left));
        cluster.start(3).expect("its disk is sound");
        cluster.until("it dies or is there", |cluster| {
            let Some(process) = cluster.running.get(&3) else { return true };
            let status = process.member().status();
            status.snapshots_installed > 0 && status.applied_state.applied.index == status.commit
        });
        let survived = cluster.running.contains_key(&3);
        cluster.crash_after = None;
        if !survived {
            points += 1;
            cluster.start(3).expect("the old state or the new one");
        }
        cluster.propose(2);
        cluster.settle();
        if survived {
            break;
        }
    }
    assert!(points > 5, "{points} crash points were tried");
}
