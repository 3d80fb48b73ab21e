//! An application's own commands, replies and state.

use std::collections::{HashMap, HashSet};
use std::io;
use std::num::NonZeroUsize;
use std::time::SystemTime;

use jangada::raw::{self, StateMachine as _};
use jangada::replica::{Replica, SessionCommand, SessionReply};
use jangada::{
    Context, Index, IntoReplica, LocalCluster, LogId, ProposeError, ReadLevel, ReaderKind,
    SessionId, Snapshot, SnapshotView, StateMachine, Term,
};
use serde::{Deserialize, Serialize};

use crate::applications::machines::until;

type Shelves = HashMap<u32, HashSet<u32>>;

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Stock {
    shelves: Shelves,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Puts twenty items on this shelf.
    Fill(u32),
    Clear,
    #[serde(skip_serializing)]
    NeverEncoded,
    #[serde(rename(serialize = "Written", deserialize = "Read"))]
    NeverDecoded,
}

impl StateMachine for Stock {
    type Command = Command;
    type Reply = Shelves;

    const CHECKSUM_INTERVAL: u64 = 4;

    fn apply(&mut self, command: Command, _: &Context) -> Shelves {
        match command {
            Command::Fill(shelf) => self.shelves.entry(shelf).or_default().extend(0..20),
            Command::Clear => self.shelves.clear(),
            Command::NeverEncoded | Command::NeverDecoded => unreachable!("it is refused"),
        }
        self.shelves.clone()
    }

    fn is_essential(command: &Command) -> bool {
        matches!(command, Command::Clear)
    }

    fn checksum(&self, _: u16) -> Option<u64> {
        Some(jangada::digest(self))
    }
}

/// The members' running hashes, as of one entry that all have applied.
fn running_hashes<S: StateMachine>(cluster: &LocalCluster<S>) -> HashSet<u64> {
    until("equal indexes", || {
        let handles = cluster.handles().iter();
        let states: Vec<_> = handles.map(|handle| handle.raw().status().applied_state).collect();
        let is_level = states.iter().all(|state| state.applied == states[0].applied);
        is_level.then(|| states.iter().map(|state| state.hash).collect())
    })
}

#[test]
fn hash_maps_in_replies_and_state_quarantine_no_member() {
    let cluster = LocalCluster::start(3, |_| Stock::default()).unwrap();
    let session = cluster.handles()[0].session().wait().unwrap();
    for shelf in 0..20 {
        assert_eq!(session.propose(Command::Fill(shelf)).wait().unwrap().len(), shelf as usize + 1);
    }
    let order = |stock: &Stock| stock.shelves.keys().copied().collect::<Vec<_>>();
    let orders: HashSet<_> =
        cluster.handles().iter().map(|handle| handle.read(order).wait().unwrap()).collect();
    assert_eq!(orders.len(), 3, "each member's map has its own order");
    assert_eq!(running_hashes(&cluster).len(), 1);
    assert!(cluster.handles().iter().all(|handle| !handle.status().is_quarantined));
}

/// Replies with its own number, whatever the command is.
#[derive(Clone, Serialize, Deserialize)]
struct Constant(u64);

impl StateMachine for Constant {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): (), _: &Context) -> u64 {
        self.0
    }
}

#[test]
fn a_different_reply_has_a_different_digest() {
    let digest = |number| {
        let mut replica = Constant(number).into_replica().unwrap();
        apply(&mut replica, 1, SessionCommand::Plain(b"\xc0")).digest
    };
    assert_eq!(digest(1), digest(1));
    assert_ne!(digest(1), digest(2));
}

#[test]
fn a_command_that_does_not_round_trip_is_refused_and_stops_no_member() {
    let cluster = LocalCluster::start(3, |_| Stock::default()).unwrap();
    let handle = &cluster.handles()[0];
    for command in [Command::NeverEncoded, Command::NeverDecoded] {
        assert_eq!(handle.propose(command).wait(), Err(ProposeError::Unencodable));
    }
    assert_eq!(handle.propose(Command::Fill(1)).wait().unwrap().len(), 1);
    for handle in cluster.handles() {
        assert_eq!(handle.read(|stock| stock.shelves.len()).wait(), Ok(1));
    }
}

/// Replies with the context of each command, and writes its own snapshots.
#[derive(Default)]
struct LastIndex(u64);

impl StateMachine for LastIndex {
    type Command = ();
    type Reply = (u64, u64, SystemTime, u16);

    fn apply(&mut self, (): (), context: &Context) -> Self::Reply {
        self.0 = context.index.0;
        (context.index.0, context.term.0, context.time, context.version)
    }
}

impl Snapshot for LastIndex {
    fn view(&self) -> SnapshotView {
        let bytes = self.0.to_le_bytes();
        SnapshotView::new(move |output| output.write_all(&bytes))
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

#[test]
fn the_context_describes_the_entry_and_queries_see_the_own_type() {
    let cluster = LocalCluster::start(1, |_| LastIndex::default()).unwrap();
    let handle = &cluster.handles()[0];
    let (index, term, time, version) = handle.propose(()).wait().unwrap();
    let status = handle.status();
    assert!(status.is_leader && Index(index) <= status.applied);
    assert_eq!((Term(term), version), (status.term, 1));
    let time_ms = time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    assert!((1..=handle.raw().status().applied_state.time_ms).contains(&time_ms));

    let level = ReadLevel::AtLeast(Index(index));
    assert_eq!(handle.read_at(level, |last, _| last.0).wait(), Ok(index));
    let readers = handle.readers(ReaderKind::PointInTime, NonZeroUsize::MIN, |last| last.0);
    assert_eq!(readers.unwrap().read_at(level, |last, _| *last).wait(), Ok(index));

    assert!(handle.propose_in_term((), status.term).wait().is_ok());
    assert_eq!(handle.propose_in_term((), Term(term + 1)).wait(), Err(ProposeError::NoLeader));
}

fn entry(index: u64, command: SessionCommand<'_>) -> raw::Entry {
    use jangada_entry::{EntryBuilder, EntryType, ProposalId};
    EntryBuilder::new(command.encode(), EntryType::Command, 1, 0, ProposalId::default())
        .stamp(LogId { index: Index(index), term: Term(1) }, 0)
}

fn apply<S: StateMachine>(
    replica: &mut Replica<S>,
    index: u64,
    command: SessionCommand<'_>,
) -> raw::ApplyResult<SessionReply<S::Reply>> {
    let mut results = Vec::new();
    replica.apply(&[entry(index, command)], &mut results);
    results.pop().expect("each entry has a result")
}

const FILL_7: SessionCommand<'_> = SessionCommand::Plain(b"\x81\xa4Fill\x07");
const CLEAR: SessionCommand<'_> = SessionCommand::Plain(b"\xa5Clear");

fn written(view: SnapshotView) -> Vec<u8> {
    let mut bytes = Vec::new();
    view.write_to(&mut bytes).unwrap();
    bytes
}

#[test]
fn a_snapshot_holds_the_state_and_the_sessions_as_of_its_view() {
    let mut replica = Stock::default().into_replica().unwrap();
    let _ = apply(&mut replica, 1, SessionCommand::Open);
    let _ = apply(&mut replica, 2, FILL_7);
    let (view, expected) = (replica.view(), replica.machine().clone());
    let _ = apply(&mut replica, 3, CLEAR);
    let session = SessionId::opened_by(0, LogId { index: Index(1), term: Term(1) }, 0);
    let _ = apply(&mut replica, 4, SessionCommand::Close(session));
    let bytes = written(view);

    let other_version = [&[2][..], &bytes[1..]].concat();
    let too_long = [&bytes[..], b"x"].concat();
    let truncated = (0..bytes.len()).map(|end| &bytes[..end]);
    for mut invalid in truncated.chain([&other_version[..], &too_long[..]]) {
        assert!(replica.load(&mut invalid).is_err());
        assert_eq!(*replica.machine(), Stock::default(), "the previous state remains");
        assert!(!replica.sessions().is_open(session), "the previous sessions remain");
    }

    replica.load(&mut &bytes[..]).unwrap();
    assert_eq!((replica.machine(), expected.shelves.len()), (&expected, 1));
    assert!(replica.sessions().is_open(session));
}

#[test]
fn a_snapshot_has_the_documented_layout() {
    let header = b"\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00";
    let by_serde = [&header[..], b"\x81\xa7shelves\x80"].concat();
    assert_eq!(written(Stock::default().into_replica().unwrap().view()), by_serde);

    let by_hand = [&header[..], &9_u64.to_le_bytes()].concat();
    let mut replica = LastIndex::default().into_replica().unwrap();
    replica.load(&mut &by_hand[..]).unwrap();
    assert_eq!((replica.machine().0, written(replica.view())), (9, by_hand));
}

#[test]
fn the_state_machine_decides_which_commands_are_essential() {
    let replica = Stock::default().into_replica().unwrap();
    let is_essential = |command| replica.is_essential(1, entry(1, command).payload());
    assert!(is_essential(CLEAR));
    assert!(!is_essential(FILL_7));
    assert!(!is_essential(SessionCommand::Plain(b"\xa7Unknown")));
}

#[test]
#[should_panic(expected = "start this member with a build that knows the command")]
fn a_committed_command_that_cannot_be_decoded_stops_the_member_with_advice() {
    let mut replica = Stock::default().into_replica().unwrap();
    let _ = apply(&mut replica, 1, SessionCommand::Plain(b"\xa7Unknown"));
}

#[test]
fn ids_statuses_and_errors_reach_another_process_with_their_meaning() {
    use jangada::{GroupError, GroupId, NodeId, SessionError};

    let cluster = LocalCluster::start(1, |_| Stock::default()).unwrap();
    let handle = &cluster.handles()[0];
    let split = GroupError::InDoubt(GroupId(1));
    let errors = (ProposeError::InDoubt, SessionError::Unavailable(ProposeError::InDoubt), split);
    let sent = (errors, NodeId(7), handle.open_session().wait(), handle.status(), handle.members());
    let received = serde_json::from_str(&serde_json::to_string(&sent).unwrap()).unwrap();
    assert_eq!(sent, received);

    let (plain, in_session, split) = sent.0;
    assert!(plain.is_in_doubt() && in_session.is_in_doubt() && split.is_in_doubt());
    assert!(!plain.is_retryable() && in_session.is_retryable() && !split.is_retryable());
}
