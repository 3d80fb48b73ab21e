//! Sessions that outlive their process or their leader.

use jangada::{Session, SessionError, SessionId};

use crate::applications::machines::{Cluster, OnDisk, session, sum, until};

#[test]
fn a_resumed_session_gets_the_stored_reply_and_continues() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    let first = session(&nodes[0]);
    assert_eq!(first.propose("a".into()).wait(), Ok(1));
    let (id, serial) = (first.id(), first.next_serial());
    // Large enough to be synced, so that the session comes back with the mark.
    let command = "1".repeat(100_000);
    assert_eq!(first.propose(command.clone()).wait(), Ok(100_001));
    drop((first, nodes));

    let nodes = cluster.start_all::<OnDisk>();
    let resume = |id, serial| Session::resume([nodes[2].handle().clone()], id, serial).wait();
    let resumed = resume(id, serial).expect("the session is open");
    assert_eq!(resumed.propose(command).wait(), Ok(100_001));
    assert_eq!(resumed.propose("b".into()).wait(), Ok(100_002));

    let stale = resume(id, 1).expect("the session is open");
    assert_eq!(stale.propose("a".into()).wait(), Err(SessionError::StaleSerial));
    assert_eq!(resume(SessionId(9_999), 1).err(), Some(SessionError::Expired { in_doubt: true }));
    assert_eq!(sum(&nodes[0]), 100_002);

    let interrupted = resume(id, serial + 1).expect("the session is open");
    drop(nodes);
    let stopped = SessionError::Stopped { in_doubt: true };
    let repeated = interrupted.propose("b".into()).wait();
    assert_eq!(repeated, Err(stopped), "the earlier process applied it");
}

#[test]
fn pipelined_commands_are_applied_once_and_in_order_when_the_leader_stops() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    let mut handles: Vec<_> = nodes.iter().map(|node| node.handle().clone()).collect();
    let leader = until("a leader", || handles.iter().position(|handle| handle.status().is_leader));
    handles.rotate_left(leader);
    let session = Session::open(handles.clone()).wait().expect("a healthy cluster");

    let propose = |length| session.propose("x".repeat(length));
    let mut replies: Vec<_> = (1..=1000).map(propose).collect();
    handles[0].stop();
    replies.extend((1001..=1100).map(propose));
    // Only this order gives these sums.
    for (length, reply) in (1_u64..).zip(replies) {
        assert_eq!(reply.wait(), Ok(length * (length + 1) / 2));
    }
    assert_eq!(sum(&nodes[(leader + 1) % 3]), 1100 * 1101 / 2);
}
