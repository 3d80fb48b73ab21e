//! Rolling upgrades of an application's commands.

use jangada::{NodeError, SessionError, StopReason};

use crate::machines::{Cluster, Sum, session, sum, until};

#[test]
fn new_commands_are_rejected_until_every_member_is_upgraded() {
    let cluster = Cluster::new();
    let mut old = cluster.start_all::<Sum<1>>();
    assert_eq!(session(&old[0]).propose(b"1").wait(), Ok(1));
    let mut new = Vec::new();
    for id in [3, 2] {
        drop(old.pop());
        let node = cluster.start::<Sum<2>>(id);
        // Only an upgraded leader could raise the version.
        until("leadership", || {
            node.handle().transfer_leadership(Some(jangada::NodeId(id))).wait().ok()
        });
        let session = session(&node);
        assert_eq!(session.propose_version(b"1", 2).wait(), Err(SessionError::UnsupportedVersion));
        session.propose(b"1").wait().expect("old commands pass");
        assert_eq!(node.handle().command_version(), 1);
        new.push(node);
    }
    drop(new.pop());
    assert_eq!(sum(&cluster.start::<Sum<1>>(2)), 3, "the way back is open");
    new.push(cluster.start(2));
    drop(old);
    new.push(cluster.start(1));
    for node in &new {
        until("version 2", || (node.handle().command_version() == 2).then_some(()));
    }
    assert_eq!(session(&new[0]).propose_version(b"1", 2).wait(), Ok(103));
    assert_eq!(sum(&new[2]), 103);

    // The old program replays its log. It panics if it receives the new command.
    drop(new.pop());
    let ended = cluster.start::<Sum<1>>(1).wait().expect_err("it is too old");
    assert!(matches!(ended, NodeError::Ended(StopReason::Version { .. })), "{ended}");
    assert!(ended.to_string().contains("is 1 with command version 2"), "{ended}");
    assert_eq!(sum(&cluster.start::<Sum<2>>(1)), 103);
}
