//! Sessions that outlive their process.

use jangada::raw::Session;
use jangada::{SessionError, SessionId};

use crate::machines::{Cluster, OnDisk, session, sum};

#[test]
fn a_resumed_session_gets_the_stored_reply_and_continues() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    let first = session(&nodes[0]);
    assert_eq!(first.propose(b"a").wait(), Ok(1));
    let (id, serial) = (first.id(), first.next_serial());
    // Large enough to be synced, so that the session comes back with the mark.
    let command = [1; 100_000];
    assert_eq!(first.propose(&command).wait(), Ok(100_001));
    drop((first, nodes));

    let nodes = cluster.start_all::<OnDisk>();
    let resume = |id, serial| Session::resume([nodes[2].handle().clone()], id, serial).wait();
    let resumed = resume(id, serial).expect("the session is open");
    assert_eq!(resumed.propose(&command).wait(), Ok(100_001));
    assert_eq!(resumed.propose(b"b").wait(), Ok(100_002));

    let stale = resume(id, 1).expect("the session is open");
    assert_eq!(stale.propose(b"a").wait(), Err(SessionError::StaleSerial));
    assert_eq!(resume(SessionId(9_999), 1).err(), Some(SessionError::Expired { in_doubt: true }));
    assert_eq!(sum(&nodes[0]), 100_002);

    let interrupted = resume(id, serial + 1).expect("the session is open");
    drop(nodes);
    let stopped = SessionError::Stopped { in_doubt: true };
    assert_eq!(interrupted.propose(b"b").wait(), Err(stopped), "the earlier process applied it");
}
