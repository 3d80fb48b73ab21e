//! The shard that the hosts run: the application's state, which tells the checker what it applies.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use jangada::driver::Place;
use jangada::host::Machines;
use jangada::raw::Versions;
use jangada::replica::Replica;
use jangada::{Context, GroupId, IntoReplica, Placement, Snapshot, StateMachine, View};
use jangada_shards::driver::Range;
use jangada_shards::{Key, Shard, Span, Splittable};
use serde::{Deserialize, Serialize};

use crate::application::{Application, Operation, Shown, State};

/// A client's command that a member has applied.
pub(crate) struct Applied {
    pub(crate) group: GroupId,
    pub(crate) context: Context,
    pub(crate) command: Operation,
    pub(crate) reply: Shown,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Client(Operation),
    Keep(Span),
}

pub(crate) struct Observed {
    state: Box<dyn State>,
    group: GroupId,
    observer: Sender<Applied>,
}

pub(crate) type ObservedRange = Range<Observed>;

impl StateMachine for Observed {
    type Command = Command;
    /// The command's ID, and the digest of the application's reply.
    type Reply = (usize, u64);

    /// The checksum enters the running hash, so the checker compares whole states this often. It
    /// ends a batch, so a smaller value would keep long batches from being tested.
    const CHECKSUM_INTERVAL: u64 = 16;

    fn apply(&mut self, command: Command, context: &Context) -> (usize, u64) {
        let command = match command {
            Command::Client(command) => command,
            Command::Keep(span) => {
                self.state.keep(span, context);
                return (0, 0);
            }
        };
        let reply = self.state.apply(&command, context);
        let result = (command.id, reply.digest);
        let applied = Applied { group: self.group, context: *context, command, reply };
        self.observer.send(applied).expect("the world outlives its state machines");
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
    fn view(&self) -> View {
        self.state.view()
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        self.state.load(input)
    }
}

/// An application that is never split has only the empty key, and so has no key to be split at.
impl Shard for Observed {
    type Layout = jangada_shards::Ranges;
    type Query = Operation;
    type Answer = Shown;

    fn query(&self, query: Operation) -> Shown {
        self.state.query(&query)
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
    pub(crate) observer: Sender<Applied>,
}

impl Machines for Ranges {
    type Machine = Replica<ObservedRange>;

    fn versions(&self) -> Versions {
        Versions { commands: self.command_version, ..Versions::of::<Self::Machine>() }
    }

    fn open(&self, Place { group, .. }: Place) -> Result<Self::Machine, String> {
        let state = (self.application.empty)();
        let shard = Observed { state, group, observer: self.observer.clone() };
        Range::in_memory(shard, self.placement).into_replica().map_err(|error| error.to_string())
    }
}
