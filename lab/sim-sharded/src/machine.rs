//! The shard that the hosts run: the application's state, which tells the checker what it applies.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use jangada::driver::Place;
use jangada::host::Machines;
use jangada::raw::{COMMAND_VERSION_MAX, Versions};
use jangada::replica::Replica;
use jangada::{
    Context, GroupId, Index, IntoReplica, Placement, Snapshot, SnapshotView, StateMachine,
};
use jangada_shards::driver::Range;
use jangada_shards::{Key, QueryContext, Shard, Span, Splittable};
use serde::{Deserialize, Serialize};

use crate::application::{Answered, Application, Operation, Shown, State};

/// Comes before the [`History`] in a snapshot, so that it can be found in a backup.
const HISTORY_MARK: [u8; 8] = *b"\xf0history";

/// Names the sequence of all clients' commands that have led to a state: a hash over those
/// commands. It is part of the state, so it follows the state through splits and backups. The
/// default is the empty sequence.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct History(u64);

impl History {
    /// The history of the first snapshot within these bytes.
    pub(crate) fn find(bytes: &[u8]) -> Option<History> {
        let marked = bytes.windows(16).find(|window| window.starts_with(&HISTORY_MARK))?;
        Some(History(u64::from_le_bytes(marked[8..].try_into().ok()?)))
    }
}

/// What a member has done to its state.
pub(crate) enum Observation {
    Applied(Applied),
    /// At the entry `index`, it has dropped the keys outside `span`.
    Kept {
        group: GroupId,
        index: Index,
        span: Span,
        history: History,
    },
}

/// A client's command that a member has applied.
pub(crate) struct Applied {
    pub(crate) group: GroupId,
    pub(crate) context: Context,
    pub(crate) command: Operation,
    pub(crate) reply: Shown,
    /// The state's history before and after the command.
    pub(crate) before: History,
    pub(crate) after: History,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Client(Operation),
    Keep(Span),
}

pub(crate) struct Observed {
    state: Box<dyn State>,
    history: History,
    /// The context of the last command that this process has applied.
    last: Option<Context>,
    group: GroupId,
    observer: Sender<Observation>,
}

pub(crate) type ObservedRange = Range<Observed>;

impl StateMachine for Observed {
    type Command = Command;
    /// The command's ID, and the digest of the application's reply.
    type Reply = (usize, u64);

    /// The type reads the backups of every version. What a host's program supports is up to
    /// [`Ranges::versions`].
    const COMMAND_VERSION: u16 = COMMAND_VERSION_MAX;

    /// The checksum enters the running hash, so the checker compares whole states this often. It
    /// ends a batch, so a smaller value would keep long batches from being tested.
    const CHECKSUM_INTERVAL: u64 = 16;

    fn apply(&mut self, command: Command, context: &Context) -> (usize, u64) {
        let (group, before) = (self.group, self.history);
        self.last = Some(*context);
        let (observation, result) = match command {
            Command::Keep(span) => {
                self.state.keep(span.clone(), context);
                (Observation::Kept { group, index: context.index, span, history: before }, (0, 0))
            }
            Command::Client(command) => {
                let reply = self.state.apply(&command, context);
                let result = (command.id, reply.digest);
                let after =
                    History(jangada::digest(&(before.0, command.id, context.index, context.time)));
                self.history = after;
                let applied = Applied { group, context: *context, command, reply, before, after };
                (Observation::Applied(applied), result)
            }
        };
        self.observer.send(observation).expect("the world outlives its state machines");
        result
    }

    fn is_essential(command: &Command) -> bool {
        matches!(command, Command::Client(command) if command.is_essential)
    }

    fn checksum(&self, _command_version: u16) -> Option<u64> {
        self.state.checksum()
    }
}

impl Snapshot for Observed {
    fn view(&self) -> SnapshotView {
        let (History(history), state) = (self.history, self.state.view());
        SnapshotView::new(move |output| {
            output.write_all(&[HISTORY_MARK, history.to_le_bytes()].concat())?;
            state.write_to(output)
        })
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        let mut marked = [0; 16];
        input.read_exact(&mut marked)?;
        self.history = History::find(&marked).ok_or(io::ErrorKind::InvalidData)?;
        self.state.load(input)
    }
}

/// An application that is never split has only the empty key, and so has no key to be split at.
impl Shard for Observed {
    type Layout = jangada_shards::KeyRanges;
    type Query = Operation;
    type Answer = Answered;

    fn query(&self, query: Operation, context: &QueryContext) -> Answered {
        let QueryContext { applied, time, .. } = *context;
        let is_current = self.last.is_none_or(|last| last.index <= applied && last.time <= time);
        assert!(is_current, "a query's context is that of the last applied entry");
        Answered { answer: self.state.query(&query, context), applied, time }
    }
}

impl Splittable for Observed {
    fn command_key(command: &Command) -> Option<Key> {
        match command {
            Command::Client(command) => Some(command.key.clone()),
            Command::Keep(_) => None,
        }
    }

    fn query_key(query: &Operation) -> Key {
        query.key.clone()
    }

    fn keep(span: Span) -> Command {
        Command::Keep(span)
    }

    fn bytes(&self) -> u64 {
        self.state.bytes()
    }

    fn middle_key(&self) -> Option<Key> {
        self.state.middle_key()
    }
}

/// Creates the ranges of one process.
pub(crate) struct Ranges {
    pub(crate) application: Arc<Application>,
    pub(crate) placement: Placement,
    pub(crate) command_version: u16,
    pub(crate) observer: Sender<Observation>,
}

impl Machines for Ranges {
    type Machine = Replica<ObservedRange>;

    fn versions(&self) -> Versions {
        Versions { commands: self.command_version, ..Versions::of::<Self::Machine>() }
    }

    fn open(&self, Place { group, .. }: Place) -> Result<Self::Machine, String> {
        let state = (self.application.empty)();
        let observer = self.observer.clone();
        let shard = Observed { state, history: History::default(), last: None, group, observer };
        Range::in_memory(shard, self.placement).into_replica().map_err(|error| error.to_string())
    }
}
