//! Sessions in a replica and in a cluster. The table and the retries also have unit tests.

use jangada::raw::{self, LocalMembers, Options};
use jangada::replica::{Replica, SessionCommand, SessionReply};
use jangada::{
    Context, Handle, Index, IntoReplica, LocalCluster, LocalConfig, NodeId, Placement,
    ProposeError, Session, SessionError, SessionId, SessionLimits, StateMachine, Term,
};
use jangada_entry::{ENTRY_BYTES_MAX, EntryBuilder, EntryType, ProposalId};
use jangada_raft::LogId;
use serde::{Deserialize, Serialize};

/// Lists numbers, and replies with the new length.
#[derive(Clone, Default, Serialize, Deserialize)]
struct List<const IS_INLINE: bool = false>(Vec<u64>);

#[derive(Serialize, Deserialize)]
enum Command {
    Push(u64),
    Text(String),
    OfNextVersion,
    #[serde(skip)]
    Unencodable,
}

use Command::Push;

impl<const IS_INLINE: bool> StateMachine for List<IS_INLINE> {
    type Command = Command;
    type Reply = u64;

    const SESSION_LIMITS: SessionLimits = SessionLimits::DEFAULT.with_in_flight_max(64);
    const PLACEMENT: Placement = if IS_INLINE { Placement::Inline } else { Placement::Worker };

    fn apply(&mut self, command: Command, _: &Context) -> u64 {
        let Push(number) = command else { panic!("only numbers reach the log") };
        self.0.push(number);
        self.0.len() as u64
    }

    fn command_version(command: &Command) -> u16 {
        if matches!(command, Command::OfNextVersion) { 2 } else { 1 }
    }
}

fn cluster() -> LocalCluster<List> {
    LocalCluster::start(3, |_| List::default()).unwrap()
}

fn open(cluster: &LocalCluster<List>) -> Session<List> {
    Session::open(cluster.handles().to_vec()).wait().expect("a healthy cluster")
}

fn list_of(cluster: &LocalCluster<List>) -> Vec<u64> {
    cluster.handles()[0].read(|list| list.0.clone()).wait().expect("a healthy cluster")
}

#[test]
fn sessions_are_saved_with_an_in_memory_state_machine() {
    use raw::StateMachine as _;

    let apply = |replica: &mut Replica<List>, index, command: SessionCommand<'_>| {
        let builder =
            EntryBuilder::new(command.encode(), EntryType::Command, 1, 0, ProposalId::default());
        let entry = builder.stamp(LogId { index: Index(index), term: Term(1) }, 0);
        let mut results = Vec::new();
        replica.apply(&[entry], &mut results);
        results.pop().expect("one result").reply
    };
    let session = SessionId::opened_by(0, LogId { index: Index(1), term: Term(1) }, 0);
    let command = &rmp_serde::to_vec_named(&Push(5)).unwrap();
    let push = |serial| SessionCommand::Propose { session, serial, answered_up_to: 0, command };
    let mut from = List(Vec::new()).into_replica().unwrap();
    assert_eq!(apply(&mut from, 1, SessionCommand::Open), SessionReply::Opened(session));
    assert_eq!(apply(&mut from, 2, push(1)), SessionReply::Applied(1));
    let mut saved = Vec::new();
    from.view().write_to(&mut saved).unwrap();

    let mut to: Replica<List> = List(vec![7]).into_replica().unwrap();
    for length in 0..saved.len() {
        assert!(to.load(&mut &saved[..length]).is_err(), "{length} bytes of it");
        assert_eq!((&to.machine().0, to.sessions().open_sessions()), (&vec![7], 0));
    }
    to.load(&mut &saved[..]).unwrap();
    assert_eq!(apply(&mut to, 3, push(1)), SessionReply::Applied(1), "a duplicate");
    assert_eq!(apply(&mut to, 4, push(2)), SessionReply::Applied(2));
}

#[test]
fn a_command_sent_through_every_member_is_applied_once() {
    let cluster = cluster();
    let handles = cluster.handles();
    let id = open(&cluster).id();
    // Like a client that loses every response, only faster.
    for serial in 1..200 {
        let propose = |handle: &Handle<List>| handle.propose_in_session(id, serial, Push(serial));
        for proposed in handles.iter().map(propose).collect::<Vec<_>>() {
            assert_eq!(proposed.wait(), Ok(serial));
        }
    }
    assert_eq!(list_of(&cluster), Vec::from_iter(1..200));
}

#[test]
fn a_remote_client_learns_that_its_serial_number_is_wrong() {
    let cluster = cluster();
    let handle = &cluster.handles()[1];
    let id = handle.open_session().wait().expect("a healthy cluster");
    let push = |serial, answered| handle.pipeline_in_session(id, serial, answered, Push(serial));
    assert_eq!(push(2, 0).wait(), Err(SessionError::SkippedSerial));
    assert_eq!([1, 2, 1].map(|serial| push(serial, 0).wait()), [Ok(1), Ok(2), Ok(1)]);
    assert_eq!(handle.propose_in_session(id, 3, Push(3)).wait(), Ok(3));
    assert_eq!(push(2, 0).wait(), Err(SessionError::StaleSerial));
    assert_eq!(push(0, 0).wait(), Err(SessionError::StaleSerial));

    let resumed = Session::resume([handle.clone()], id, 5).wait().expect("the session is open");
    assert_eq!(resumed.propose(Push(5)).wait(), Err(SessionError::SkippedSerial));
    assert_eq!(handle.keep_session_alive(id).wait(), Ok(()));
    assert_eq!([(); 2].map(|()| handle.close_session(id).wait()), [Ok(()); 2]);
    assert_eq!(push(4, 3).wait(), Err(SessionError::Expired { in_doubt: true }));
    assert_eq!(list_of(&cluster), [1, 2, 3]);
}

#[test]
fn a_session_retries_until_there_is_a_leader() {
    // Without a leader, commands are rejected at once, as they are until the first election.
    let config = LocalConfig::default().advanced(|options| options.leader_wait_us = 1);
    let cluster = LocalCluster::start_with(3, config, |_| <List>::default()).unwrap();
    let threads: Vec<_> = (0..3)
        .map(|first| {
            let mut handles = cluster.handles().to_vec();
            handles.rotate_left(first);
            std::thread::spawn(move || {
                let session = Session::open(handles).wait().unwrap();
                let mut last = 0;
                for number in 0..100 {
                    let length = session.propose(Push(number)).wait().unwrap();
                    assert!(last < length, "each command is applied after the one before");
                    last = length;
                }
                session.close().wait().unwrap();
                last
            })
        })
        .collect();
    let last = threads.into_iter().map(|thread| thread.join().expect("the client is served"));
    assert_eq!(last.max(), Some(300));
}

#[test]
fn pipelined_commands_keep_their_order_while_leadership_moves() {
    let cluster = cluster();
    let session = open(&cluster);
    let mut replies = Vec::new();
    for round in 0..6 {
        replies.extend((1..=200).map(|number| session.propose(Push(200 * round + number))));
        let to = NodeId(1 + round % 3);
        // The transfer may fail, or find that member in the lead already.
        let _ = cluster.handles()[0].transfer_leadership(Some(to)).wait();
    }
    for (place, reply) in replies.into_iter().enumerate().rev() {
        assert_eq!(reply.wait(), Ok(place as u64 + 1));
    }
    assert_eq!(list_of(&cluster), Vec::from_iter(1..=1200));
    assert!(cluster.handles()[0].status().term > Term(1), "the leader has changed");
}

#[tokio::test]
async fn pipelined_commands_keep_their_order_when_the_leader_is_busy() {
    let mut options = Options { held_bytes_max: 0, ..Options::default() };
    options.limits.uncommitted_bytes_max = 1 << 10;
    let replica = |_| <List>::default().into_replica().unwrap();
    let members = LocalMembers::open(3, options, replica).unwrap();
    let handle = Handle::from(members.handles()[0].clone());
    let members = tokio::spawn(members.run());
    // A session that has had to wait for a leader would begin with a small window.
    while handle.read_barrier().await.is_err() {}
    let session = handle.session().await.unwrap();
    // The members run on this thread, so they get all of these at once, and have room for a few.
    let replies: Vec<_> = (1..=200).map(|number| session.propose(Push(number))).collect();
    assert_eq!(handle.propose(Push(0)).await, Err(ProposeError::Busy));
    for (length, reply) in (1..).zip(replies) {
        assert_eq!(reply.await, Ok(length));
    }
    assert_eq!(handle.read(|list| list.0.clone()).await, Ok(Vec::from_iter(1..=200)));
    handle.stop();
    members.await.unwrap();
}

#[test]
fn threads_that_share_a_session_may_exceed_its_window() {
    let cluster = cluster();
    let session = &open(&cluster);
    std::thread::scope(|scope| {
        for thread in 0..8_u64 {
            scope.spawn(move || {
                let propose = |number: u64| session.propose(Push(100 * thread + number));
                let replies: Vec<_> = (0..100).map(propose).collect();
                assert!(replies.into_iter().map(|reply| reply.wait().unwrap()).is_sorted());
            });
        }
    });
    let mut list = list_of(&cluster);
    list.sort_unstable();
    assert_eq!(list, Vec::from_iter(0..800));
}

/// An inline state machine may answer a proposal within its call.
#[test]
fn dropped_futures_neither_stall_nor_reorder_later_commands() {
    fn check<const IS_INLINE: bool>() {
        let cluster = LocalCluster::start(3, |_| List::<IS_INLINE>::default()).unwrap();
        let handle = &cluster.handles()[1];
        let session = handle.session().wait().expect("a healthy cluster");
        let unpolled = session.propose(Push(1));
        (2..500).for_each(|number| drop(session.propose(Push(number))));
        assert_eq!(session.propose(Push(500)).wait(), Ok(500));
        assert_eq!(unpolled.wait(), Ok(1));
        assert_eq!(handle.read(|list| list.0.clone()).wait(), Ok(Vec::from_iter(1..=500)));
    }
    check::<false>();
    check::<true>();
}

#[test]
fn a_command_that_fails_for_good_aborts_all_later_ones() {
    let cluster = cluster();
    let failures = [
        (Command::Text("x".repeat(ENTRY_BYTES_MAX)), SessionError::TooLarge),
        (Command::OfNextVersion, SessionError::UnsupportedVersion),
        (Command::Unencodable, SessionError::Unencodable),
    ];
    for (length, (command, error)) in (1..).zip(failures) {
        let session = open(&cluster);
        let [before, failed, after] =
            [Push(1), command, Push(3)].map(|command| session.propose(command));
        let aborted = Err(SessionError::Aborted { failed_serial: 2, in_doubt: false });
        assert_eq!([after.wait(), failed.wait(), before.wait()], [aborted, Err(error), Ok(length)]);
        assert_eq!(session.propose(Push(4)).wait(), aborted);
        assert_eq!(session.close().wait(), Ok(()));
    }
    assert_eq!(list_of(&cluster), [1, 1, 1]);
}

#[test]
fn an_ended_session_fails_as_expired() {
    let cluster = cluster();
    let session = open(&cluster);
    assert_eq!(session.keep_alive().wait(), Ok(()));
    assert_eq!(cluster.handles()[1].close_session(session.id()).wait(), Ok(()));
    let expired = SessionError::Expired { in_doubt: false };
    for reply in [1, 2].map(|number| session.propose(Push(number))) {
        assert_eq!(reply.wait(), Err(expired));
    }
    assert_eq!(session.keep_alive().wait(), Err(expired));
    assert_eq!(session.close().wait(), Ok(()));
    assert_eq!(list_of(&cluster), [0; 0]);
}

#[test]
fn a_session_without_a_running_member_fails_as_stopped() {
    let cluster = cluster();
    let session = open(&cluster);
    let stopped = SessionError::Stopped { in_doubt: false };
    session.set_handles([]);
    assert_eq!(session.keep_alive().wait(), Err(stopped));
    session.set_handles(cluster.handles().to_vec());
    assert_eq!(session.propose(Push(1)).wait(), Ok(1));
    drop(cluster);
    assert_eq!(session.propose(Push(2)).wait(), Err(stopped), "no command was sent");
}
