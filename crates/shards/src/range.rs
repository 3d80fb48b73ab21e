//! The state machine of a range: the application's, behind a check of each key.
//!
//! A request may reach a range long after its sender has looked it up, and the range may have been
//! split or deleted meanwhile. So a range keeps a [`Header`] in its replicated state, and every
//! command and query checks it. That check alone makes a shard linearizable; routes are hints.
//!
//! Invariants:
//! 1. Once a range is in the directory, its first key never changes. Its span only shrinks, unless
//!    the range is forced back to before a split.
//! 2. A sealed range serves nothing, and neither does any range that is split from it.
//! 3. A forced range serves nothing until a [recovery](crate::recovery) has given it its keys.
//! 4. A range serves nothing until it is *published*, which it is only once the directory lists it.
//!    So a directory that has lost entries can tell a shard from the remains of a creation.
//! 5. The epoch rises whenever the index may fall, so the fencing tokens of a key only rise.

use std::io::{self, Read};
use std::path::Path;
use std::time::SystemTime;

use jangada::raw::DigestView;
use jangada::replica::{WRAPPER_KEY, decode_value, encode_value};
use jangada::{
    ChangedKeys, CommandBatch, Context, DurableStateMachine, DurableView, GroupId, IntoReplica,
    Placement, Replicated, SessionLimits, Snapshot, SnapshotView, StateMachine, StorageError,
    replica::Replica,
};
use serde::{Deserialize, Serialize};

use crate::key::{Key, Span};
use crate::machine::{MemoryShard, Shard, ShardLayout};

/// Identifies a shard. If a name is used again after a deletion, the new shard has a higher ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShardId(pub u64);

/// Which part of which shard a range is.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The shard's name.
    pub name: String,
    /// The shard's ID.
    pub shard: ShardId,
    /// The range's keys.
    pub span: Span,
    /// Whether the range has stopped serving, because its shard is being deleted.
    pub is_sealed: bool,
    /// Whether the range was forced, and waits to learn which of its keys are still its own.
    pub is_suspended: bool,
    /// Whether the directory has listed the range (invariant 4).
    pub is_published: bool,
    /// The group that was created for the shard, and from which this range descends. Until its
    /// claim, a restored group has the header of its backup, and so names another group.
    pub origin: Option<GroupId>,
    /// The [epoch](Context::epoch) of its commands. The directory gives out a higher one for each
    /// claim, and for each time that the range resumes (invariant 5).
    pub epoch: u64,
}

impl Header {
    /// Whether this is the header of `group` itself, and not that of the backup from which the
    /// group is being restored.
    pub(crate) fn belongs_to(&self, group: GroupId) -> bool {
        group >= GroupId::DRAWN_MIN || self.origin == Some(group)
    }

    /// Whether the range takes any requests.
    pub(crate) fn is_open(&self) -> bool {
        self.is_published && !self.is_sealed && !self.is_suspended
    }

    /// Whether the range takes requests for this key.
    #[must_use]
    pub fn serves(&self, key: &Key) -> bool {
        self.is_open() && self.span.has(key)
    }
}

/// What a range applies.
#[derive(Debug, Serialize, Deserialize)]
pub enum RangeCommand<C> {
    /// A client's command.
    Apply(C),
    /// Makes a new or restored group a range, which then applies the shard's first command if there
    /// is one. A restored group must hold all of the span.
    Claim(Box<Header>, Option<C>),
    /// Begins to serve in this epoch, because the directory lists the range. The epoch of its claim
    /// may be too low, if a forced directory has adopted it in the place of a later attempt.
    Publish(u64),
    /// Gives up the keys outside this span. Each side of a split applies one.
    Narrow(Span),
    /// Stops serving for good.
    Seal,
    /// Stops serving until [`RangeCommand::Resume`]. A forced range applies it first.
    Suspend,
    /// Lets a suspended range serve again in this epoch, and gives up the keys outside this span.
    Resume(Span, u64),
    /// The command of the application's timer, which needs no key. It is never in the log.
    Timer(C),
}

/// The reply to a [`RangeCommand`].
#[derive(Debug, Serialize, Deserialize)]
pub enum RangeReply<R> {
    /// The reply to a client's command.
    Applied(R),
    /// No client's command was applied. The range has this header now.
    Header(Option<Box<Header>>),
}

/// The application's state machine with its header.
pub struct Range<S: Shard> {
    header: Option<Header>,
    machine: S,
    /// `None` for a durable state machine.
    in_memory: Option<InMemory<S>>,
}

/// The methods of a state machine in memory. With them as values, one type of range serves both
/// kinds of state machine, and so do the host and the client.
struct InMemory<S: Replicated> {
    apply: fn(&mut S, S::Command, &Context) -> S::Reply,
    view: fn(&S) -> SnapshotView,
    load: fn(&mut S, &mut dyn Read) -> io::Result<()>,
    checksum: fn(&S, u16) -> Option<u64>,
    next_timer: fn(&S, u16) -> Timer<S::Command>,
    digest_view: fn(&S) -> Option<DigestView>,
}

type Timer<C> = Option<(SystemTime, C)>;

impl<S: Shard> Range<S> {
    /// An empty range in memory, whose commands run where `placement` says.
    pub fn in_memory(machine: S, placement: Placement) -> impl IntoReplica<Machine = Range<S>>
    where
        S: MemoryShard,
    {
        let methods = InMemory {
            apply: S::apply,
            view: S::view,
            load: S::load,
            checksum: S::checksum,
            next_timer: S::next_timer,
            digest_view: S::state_digest_view,
        };
        Placed(Range { header: None, machine, in_memory: Some(methods) }, placement)
    }

    pub(crate) fn durable(machine: S) -> Result<Range<S>, StorageError>
    where
        S: DurableStateMachine,
    {
        Ok(Range { header: stored_header(&machine)?, machine, in_memory: None })
    }

    /// The header; `None` until the replica has applied the range's claim.
    pub fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// The application's state machine, if the range serves this key.
    pub fn serving(&self, key: &Key) -> Option<&S> {
        self.header().filter(|header| header.serves(key)).map(|_| &self.machine)
    }

    pub(crate) fn machine(&self) -> &S {
        &self.machine
    }

    /// The application's timer as the range's. It waits while the range does not serve.
    fn timer(&self, timer: Timer<S::Command>) -> Timer<RangeCommand<S::Command>> {
        let (time, command) = timer.filter(|_| self.header().is_some_and(Header::is_open))?;
        Some((time, RangeCommand::Timer(command)))
    }

    fn methods(&self) -> &InMemory<S> {
        self.in_memory.as_ref().expect("a durable range runs only within a `Durable`")
    }
}

impl<S: Shard> std::fmt::Debug for Range<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Range").field("header", &self.header).finish_non_exhaustive()
    }
}

struct Placed<S: Shard>(Range<S>, Placement);

impl<S: Shard> IntoReplica for Placed<S> {
    type Machine = Range<S>;

    fn into_replica(self) -> Result<Replica<Range<S>>, StorageError> {
        Ok(self.0.into_replica()?.with_placement(self.1))
    }
}

/// Applies a command to the application's state.
type Inner<'a, S> = dyn FnMut(<S as Replicated>::Command, &Context) -> Result<<S as Replicated>::Reply, StorageError>
    + 'a;

/// Applies a command to the header, and through `inner` to the application's state.
fn apply<S: Shard>(
    header: &mut Option<Header>,
    command: RangeCommand<S::Command>,
    context: &Context,
    inner: &mut Inner<'_, S>,
) -> Result<RangeReply<S::Reply>, StorageError> {
    match (command, header.as_mut()) {
        (RangeCommand::Apply(command), Some(own)) => {
            if S::Layout::command_key(&command).is_some_and(|key| own.serves(&key)) {
                return inner(command, &in_epoch(context, own)).map(RangeReply::Applied);
            }
        }
        (RangeCommand::Timer(command), Some(own)) => {
            return inner(command, &in_epoch(context, own)).map(RangeReply::Applied);
        }
        (RangeCommand::Claim(new, first), old) => {
            if old.is_none_or(|old| old.span.intersect(&new.span) == new.span) {
                let own = header.insert(*new);
                narrow::<S>(own, &Span::default(), context, inner)?;
                first.map(|first| inner(first, &in_epoch(context, own))).transpose()?;
            }
        }
        (RangeCommand::Publish(epoch), Some(own)) => {
            if !std::mem::replace(&mut own.is_published, true) {
                own.epoch = epoch.max(own.epoch);
            }
        }
        (RangeCommand::Narrow(kept), Some(own)) => narrow::<S>(own, &kept, context, inner)?,
        (RangeCommand::Suspend, Some(own)) => own.is_suspended = true,
        (RangeCommand::Resume(kept, epoch), Some(own)) => {
            if own.is_suspended && !own.is_sealed {
                own.is_suspended = false;
                own.epoch = own.epoch.max(epoch);
                narrow::<S>(own, &kept, context, inner)?;
            }
        }
        (RangeCommand::Seal, Some(own)) => own.is_sealed = true,
        (_, None) => {}
    }
    Ok(RangeReply::Header(header.clone().map(Box::new)))
}

/// Gives up the keys outside `kept`, in the header and in the application's state.
fn narrow<S: Shard>(
    header: &mut Header,
    kept: &Span,
    context: &Context,
    inner: &mut Inner<'_, S>,
) -> Result<(), StorageError> {
    header.span = header.span.intersect(kept);
    // An empty range is about to be deleted, and its borders may be out of order.
    if header.span.is_empty() {
        return Ok(());
    }
    let Some(keep) = S::Layout::keep(header.span.clone()) else { return Ok(()) };
    inner(keep, &in_epoch(context, header)).map(drop)
}

/// The context as the application sees it.
fn in_epoch(context: &Context, header: &Header) -> Context {
    let mut context = *context;
    context.epoch = header.epoch;
    context
}

impl<S: Shard> StateMachine for Range<S> {
    type Command = RangeCommand<S::Command>;
    type Reply = RangeReply<S::Reply>;

    const COMMAND_VERSION: u16 = S::COMMAND_VERSION;
    const SESSION_LIMITS: SessionLimits = S::SESSION_LIMITS;
    const CHECKSUM_INTERVAL: u64 = S::CHECKSUM_INTERVAL;
    const DROPPED_FIELDS: &'static [&'static str] = S::DROPPED_FIELDS;
    const COMPARES_STATES: bool = S::COMPARES_STATES;
    const READ_BACK_BYTES_MAX: u64 = S::READ_BACK_BYTES_MAX;

    fn apply(&mut self, command: Self::Command, context: &Context) -> Self::Reply {
        let method = self.methods().apply;
        let inner = &mut |command, own: &Context| Ok(method(&mut self.machine, command, own));
        apply::<S>(&mut self.header, command, context, inner)
            .expect("a state in memory cannot fail")
    }

    fn command_version(command: &Self::Command) -> u16 {
        match command {
            RangeCommand::Apply(command)
            | RangeCommand::Claim(_, Some(command))
            | RangeCommand::Timer(command) => S::command_version(command),
            _ => 1,
        }
    }

    fn is_essential(command: &Self::Command) -> bool {
        match command {
            RangeCommand::Apply(command) | RangeCommand::Claim(_, Some(command)) => {
                S::is_essential(command)
            }
            _ => true,
        }
    }

    fn next_timer(&self, command_version: u16) -> Timer<Self::Command> {
        self.timer((self.methods().next_timer)(&self.machine, command_version))
    }

    fn changed_keys(command: &Self::Command, keys: &mut ChangedKeys) {
        let key = match command {
            RangeCommand::Apply(command) | RangeCommand::Timer(command) => {
                S::Layout::command_key(command)
            }
            _ => None,
        };
        match key {
            Some(key) => keys.add(&key),
            None => keys.add_all(),
        }
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        (self.methods().checksum)(&self.machine, command_version)
    }
}

/// The header's length in two little-endian bytes, the header, and the application's view.
impl<S: Shard> Snapshot for Range<S> {
    fn view(&self) -> SnapshotView {
        let header = self.header.clone();
        let state = (self.methods().view)(&self.machine);
        SnapshotView::new(move |output| {
            write_prefixed(&header, output)?;
            state.write_to(output)
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let header = read_prefixed(input)?;
        (self.methods().load)(&mut self.machine, input)?;
        self.header = header;
        Ok(())
    }

    fn state_digest_view(&self) -> Option<DigestView> {
        Some((self.methods().digest_view)(&self.machine)?.including(jangada::digest(&self.header)))
    }
}

/// Writes a value of less than 64 KiB after its length.
pub(crate) fn write_prefixed(value: &impl Serialize, output: &mut dyn io::Write) -> io::Result<()> {
    let bytes = encode_value(value)?;
    output.write_all(&u16::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
    output.write_all(&bytes)
}

fn read_prefixed<T: serde::de::DeserializeOwned>(input: &mut dyn Read) -> io::Result<T> {
    let mut length = [0; 2];
    input.read_exact(&mut length)?;
    let mut bytes = vec![0; u16::from_le_bytes(length).into()];
    input.read_exact(&mut bytes)?;
    decode_value(&bytes)
}

/// The header is one more of the records that the application stores in its transactions.
impl<S: Shard + DurableStateMachine> DurableStateMachine for Range<S> {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let header = &mut self.header;
        self.machine.apply(batch.delegate(|command, context, inner, record| {
            let reply = apply::<S>(header, command, context, inner)?;
            if let RangeReply::Header(Some(header)) = &reply {
                *record = Some(encode_value(header)?);
            }
            Ok(reply)
        }))
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        let mut records = self.machine.records()?;
        if take_header(&mut records)? != self.header {
            return Err(format!("the record {WRAPPER_KEY} is lost; store every record").into());
        }
        Ok(records)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.machine.sync()
    }

    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        self.machine.view(scratch)
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), StorageError> {
        DurableStateMachine::load(&mut self.machine, input)?;
        self.header = stored_header(&self.machine)?;
        Ok(())
    }

    fn next_timer(&self, command_version: u16) -> Result<Timer<Self::Command>, StorageError> {
        Ok(self.timer(self.machine.next_timer(command_version)?))
    }

    fn checksum(&self, command_version: u16) -> Result<Option<u64>, StorageError> {
        self.machine.checksum(command_version)
    }
}

fn stored_header(machine: &impl DurableStateMachine) -> Result<Option<Header>, StorageError> {
    Ok(take_header(&mut machine.records()?)?)
}

fn take_header(records: &mut Vec<(u64, Vec<u8>)>) -> io::Result<Option<Header>> {
    let place = records.iter().position(|(key, _)| *key == WRAPPER_KEY);
    place.map(|place| decode_value(&records.swap_remove(place).1)).transpose()
}
