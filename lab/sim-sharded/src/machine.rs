//! The state machine of a range: the example's, which also tells the checker what it applies.

use std::io;
use std::sync::mpsc::Sender;

use jangada::driver::Place;
use jangada::host::Machines;
use jangada::raw::Versions;
use jangada::replica::Replica;
use jangada::{
    Context, GroupId, Index, IntoReplica, Placement, Snapshot, StateMachine, StorageError, View,
};
use jangada_sharded::memory::MemoryRange;
use jangada_sharded::range::{Command, Header, Range, Reply, Span, Visitor};

/// A command that a member has applied.
pub(crate) struct Applied {
    pub(crate) group: GroupId,
    pub(crate) index: Index,
    pub(crate) effect: CommandEffect,
}

pub(crate) enum CommandEffect {
    /// The range has accepted a write of this key as its own.
    Served(String),
    /// The range has these keys from now on.
    Owns(Span),
}

/// A range in memory.
pub(crate) struct ObservedRange {
    range: MemoryRange,
    group: GroupId,
    observer: Sender<Applied>,
}

impl StateMachine for ObservedRange {
    type Command = Command;
    type Reply = Reply;

    /// The checksum enters the running hash, so the checker compares whole states this often. It
    /// ends a batch, so a smaller value would keep long batches from being tested.
    const CHECKSUM_INTERVAL: u64 = 16;

    fn apply(&mut self, command: Command, context: &Context) -> Reply {
        let key = match &command {
            Command::Write(write) => Some(write.key.clone()),
            _ => None,
        };
        let reply = self.range.apply(command, context);
        let effect = match key {
            Some(_) if reply == Reply::WrongRange => None,
            Some(key) => Some(CommandEffect::Served(key)),
            None => self.range.header.span.clone().map(CommandEffect::Owns),
        };
        if let Some(effect) = effect {
            let applied = Applied { group: self.group, index: context.index, effect };
            self.observer.send(applied).expect("the world outlives its state machines");
        }
        reply
    }

    fn is_essential(command: &Command) -> bool {
        command.frees_space()
    }

    fn checksum(&self, _command_version: u16) -> Option<u64> {
        Some(jangada::digest(&self.range))
    }
}

impl Snapshot for ObservedRange {
    fn view(&self) -> View {
        self.range.view()
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        self.range.load(input)
    }
}

impl Range for ObservedRange {
    fn header(&self) -> &Header {
        self.range.header()
    }

    fn visit(&self, start: &str, visitor: &mut Visitor<'_>) -> Result<(), StorageError> {
        self.range.visit(start, visitor)
    }
}

/// Creates the ranges of one process.
pub(crate) struct Ranges {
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
        let observer = self.observer.clone();
        let range = ObservedRange { range: MemoryRange::default(), group, observer };
        let replica = range.into_replica().map_err(|error| error.to_string())?;
        Ok(replica.with_placement(self.placement))
    }
}
