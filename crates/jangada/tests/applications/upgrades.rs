//! Rolling upgrades of an application's commands.

use jangada::{NodeErrorKind, ProposeError, SessionError};

use crate::applications::machines::{Cluster, Sum, session, sum, until};

#[test]
fn new_commands_are_rejected_until_every_member_is_upgraded() {
    let cluster = Cluster::new();
    let mut old = cluster.start_all::<Sum<1>>();
    assert_eq!(session(&old[0]).propose("1".into()).wait(), Ok(1));
    let mut new = Vec::new();
    for id in [3, 2] {
        drop(old.pop());
        let node = cluster.start::<Sum<2>>(id);
        // Only an upgraded leader could raise the version.
        until("leadership", || {
            node.handle().transfer_leadership(Some(jangada::NodeId(id))).wait().ok()
        });
        let refused = session(&node).propose("2".into()).wait();
        assert_eq!(refused, Err(SessionError::UnsupportedVersion));
        let refused = node.handle().propose("2".into()).wait();
        assert_eq!(refused, Err(ProposeError::UnsupportedVersion));
        session(&node).propose("1".into()).wait().expect("old commands pass");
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
    assert_eq!(session(&new[0]).propose("2".into()).wait(), Ok(103));
    assert_eq!(sum(&new[2]), 103);

    drop(new.pop());
    let error = cluster.try_start::<Sum<1>>(1).map(drop).expect_err("its saved state is too new");
    assert_eq!(error.kind(), NodeErrorKind::Version);
    assert!(error.to_string().contains("too late for a rollback"), "{error}");
    assert_eq!(sum(&cluster.start::<Sum<2>>(1)), 103);
}
