//! The handle through which an application proposes and reads, in its own types.

use std::future::Future;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use jangada_entry::EntryBuilder;
use jangada_raft::{Index, NodeId, Term};

use crate::handle::admin::ResponseFuture;
use crate::handle::backup::{BackupError, BackupSummary};
use crate::handle::leadership::Leadership;
use crate::handle::operation::{NodeFuture, WatchFuture};
use crate::handle::queries::{ReadContext, ReadLevel};
use crate::handle::readers::ReaderKind;
use crate::handle::{self as raw, ReadError, block_on};
use crate::member::{ProposeError, TransferError};
use crate::runtime::Metrics;
use crate::typed::encoding::{COMMAND_BYTES_TYPICAL, encode_command};
use crate::typed::machine::Replicated;
use crate::typed::reads::{ReadBarrier, ReadFuture, Readers};
use crate::typed::replica::Replica;
use crate::typed::sessions::{PLAIN, SessionReply};
use crate::typed::status::Status;

/// A handle to a running member. It is cheap to clone, and works from any thread.
///
/// Any member accepts any request, and forwards it to the leader if necessary. A request begins at
/// the call, even if its future is not polled. Await the future on any async runtime, or call its
/// method `wait` to block.
pub struct Handle<S: Replicated> {
    raw: raw::Handle<Replica<S>>,
}

impl<S: Replicated> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Handle { raw: self.raw.clone() }
    }
}

/// **Unstable.** Wraps the handle of a member that was started through the lower layer, such as one
/// on your own event loop.
impl<S: Replicated> From<raw::Handle<Replica<S>>> for Handle<S> {
    fn from(raw: raw::Handle<Replica<S>>) -> Handle<S> {
        Handle { raw }
    }
}

impl<S: Replicated> Handle<S> {
    /// Proposes a command. The future resolves with the reply once the command is durable on a
    /// majority and *this* member has applied it.
    ///
    /// The command is applied at most once. After [`ProposeError::InDoubt`] or
    /// [`ProposeError::Stopped`] you cannot know whether the command was applied, so proposing it
    /// again may apply it twice. A [`Session`](crate::Session) retries safely, and keeps commands
    /// in order.
    pub fn propose(&self, command: S::Command) -> ProposeFuture<S> {
        let version = S::command_version(&command);
        ProposeFuture(
            plain_entry::<S>(&command).map(|entry| self.raw.propose_buffer(entry, version)),
        )
    }

    /// As [`Handle::propose`], but only while this member leads in `term`. Use this method for a
    /// decision that only the leader of that term may take ([`Leadership::fencing_token`]). Once
    /// that is over, it fails with [`ProposeError::TermEnded`], which no retry can mend.
    pub fn propose_in_term(&self, command: S::Command, term: Term) -> ProposeFuture<S> {
        let version = S::command_version(&command);
        let propose = |entry| self.raw.propose_in_term(entry, version, term);
        ProposeFuture(plain_entry::<S>(&command).map(propose))
    }

    /// Runs a query on a state that includes every write acknowledged before this call, by any
    /// member ([`ReadLevel::Linearizable`]). See [`Handle::read_at`].
    pub fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&S) -> T + Send + 'static,
    ) -> ReadFuture<S, T> {
        ReadFuture(self.raw.read(|replica| query(replica.machine())))
    }

    /// Runs a query on the state machine, once this member has reached `level`.
    ///
    /// The query runs on the state machine's thread, and nothing is applied on this member until
    /// the query returns. A query must therefore not wait for a proposal or another query. Give
    /// long queries a reader ([`Handle::readers`]). A panic of the query resumes in the caller that
    /// waits for the result.
    pub fn read_at<T: Send + 'static>(
        &self,
        level: ReadLevel,
        query: impl FnOnce(&S, ReadContext) -> T + Send + 'static,
    ) -> ReadFuture<S, T> {
        ReadFuture(self.raw.read_at(level, |replica, context| query(replica.machine(), context)))
    }

    /// Waits until this member has applied every entry committed before this call. If the state
    /// machine shares its state with other threads, their reads are then linearizable (thesis
    /// §6.4).
    pub fn read_barrier(&self) -> ReadBarrier<S> {
        ReadBarrier(self.raw.read_barrier())
    }

    /// Starts threads for queries that must not delay writes. Each thread runs one query at a time
    /// on its own *reader*, such as a clone of a copy-on-write map or a database connection.
    ///
    /// `open` creates a reader. It runs like a query of [`Handle::read_at`], so keep it short.
    ///
    /// # Errors
    /// If the operating system refuses a thread.
    pub fn readers<R: Send + 'static>(
        &self,
        kind: ReaderKind,
        threads: NonZeroUsize,
        open: impl Fn(&S) -> R + Send + Sync + 'static,
    ) -> io::Result<Readers<S, R>> {
        self.raw.readers(kind, threads, move |replica| open(replica.machine())).map(Readers)
    }

    /// The index of the last applied entry. The index covers every proposal that has succeeded
    /// here, so a client can read its own writes on another member with [`ReadLevel::AtLeast`].
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.raw.applied_index()
    }

    /// Writes a backup for [`Node::restore`](crate::Node::restore) or
    /// [`Groups::restore`](crate::Groups::restore), sessions included. The call needs a quorum, and
    /// the backup holds every command acknowledged before this call.
    ///
    /// A background thread writes to `to`, then flushes and drops it. To sync a file afterwards,
    /// pass a [`std::fs::File::try_clone`]. Dropping the future does not cancel the backup.
    pub fn backup(
        &self,
        to: impl Write + Send + 'static,
    ) -> ResponseFuture<Result<BackupSummary, BackupError>> {
        self.raw.backup(to)
    }

    /// As [`Handle::backup`], but without a quorum, so the state may be old.
    pub fn backup_local(
        &self,
        to: impl Write + Send + 'static,
    ) -> ResponseFuture<Result<BackupSummary, BackupError>> {
        self.raw.backup_local(to)
    }

    /// Saves this member's state now, or syncs a durable one, and resolves with the last entry that
    /// it covers ([`Status::saved`]). No restart applies the entries up to that one again.
    ///
    /// An orderly stop does this by itself. The call waits for as long as the disk is full.
    ///
    /// # Errors
    /// If the member stops, is quarantined or has diverged.
    pub fn snapshot(&self) -> NodeFuture<Result<Index, ReadError>> {
        self.raw.snapshot()
    }

    /// Makes this member's state the one that counts, if it has [diverged](Status::is_diverged).
    /// The member then serves again, and its state replaces those of the other diverged members.
    /// **What only they have is lost**, so call this on one member alone. It also accepts a replay
    /// that differs on purpose. On a member that has not diverged, it does nothing.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`] if a majority has another state, and [`ReadError::NoLeader`] on
    /// a learner.
    pub fn trust_state(&self) -> NodeFuture<Result<(), ReadError>> {
        self.raw.trust_state()
    }

    /// This member's metrics. For a hosted group, they lack those of the node's log and peers.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        Metrics::of(&self.raw)
    }

    /// Watches the leader and the term for changes, for work that only one member should do.
    ///
    /// A new leader may not have applied all earlier commands, so use a linearizable read before
    /// you act on its state.
    #[must_use]
    pub fn leadership(&self) -> LeadershipWatch<S> {
        LeadershipWatch(self.raw.leadership())
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and resolves with the new
    /// leader. Proposals wait for at most an election timeout meanwhile. In a hosted group, both
    /// `to` and the result are IDs of hosts.
    pub fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> ResponseFuture<Result<NodeId, TransferError>> {
        self.raw.transfer_leadership(to)
    }

    /// The state of this member.
    #[must_use]
    pub fn status(&self) -> Status {
        let naming = self.raw.naming();
        self.raw.with_status(|status| Status::of(status, naming))
    }

    /// The highest [command version](crate::StateMachine::COMMAND_VERSION) that every member
    /// supports, as of the last applied entry. The version begins at 1 and only rises.
    #[must_use]
    pub fn command_version(&self) -> u16 {
        self.raw.command_version()
    }

    /// Asks the member to stop, without waiting for it. Requests in flight fail, and may or may not
    /// take effect. The member of a hosted group then counts as failed until its host restarts.
    pub fn stop(&self) {
        self.raw.stop();
    }

    /// Whether the member has stopped.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.raw.is_stopped()
    }

    /// **Unstable.** The same member in the lower layer, for its full status and for changing
    /// several members at once. Do not propose through the raw handle: a command that cannot be
    /// decoded stops every member.
    #[must_use]
    pub fn raw(&self) -> &raw::Handle<Replica<S>> {
        &self.raw
    }
}

/// Encodes a command without a session, straight into the buffer that becomes its entry.
fn plain_entry<S: Replicated>(command: &S::Command) -> Result<BytesMut, ProposeError> {
    let mut entry = EntryBuilder::buffer(COMMAND_BYTES_TYPICAL);
    entry.put_u8(PLAIN);
    encode_command(command, &mut entry)?;
    Ok(entry)
}

/// A proposal in flight, which resolves with the command's reply.
///
/// Await the future or drop it. While a future is kept without being polled, the member cannot
/// reuse the slots of any later proposal, and after a million later proposals the member is
/// [busy](ProposeError::Busy).
///
/// # Cancel safety
/// Dropping the future leaves the command [in doubt](ProposeError::InDoubt). To wait again after a
/// timeout, await `&mut proposed`.
pub struct ProposeFuture<S: Replicated>(Result<raw::Proposed<Replica<S>>, ProposeError>);

impl<S: Replicated> ProposeFuture<S> {
    /// Blocks until the proposal has its result.
    ///
    /// # Errors
    /// The same errors as when the future is awaited.
    pub fn wait(self) -> Result<S::Reply, ProposeError> {
        block_on(self)
    }
}

impl<S: Replicated> Future for ProposeFuture<S> {
    type Output = Result<S::Reply, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Ok(proposed) => Pin::new(proposed).poll(context).map_ok(|reply| match reply {
                SessionReply::Applied(reply) => reply,
                _ => unreachable!("a command without a session is always applied"),
            }),
            Err(error) => Poll::Ready(Err(*error)),
        }
    }
}

/// Watches the leader and the term for changes. See [`Handle::leadership`].
pub struct LeadershipWatch<S: Replicated>(raw::leadership::LeadershipWatch<Replica<S>>);

impl<S: Replicated> LeadershipWatch<S> {
    /// The current leadership, which does not count as seen. `None` once the member has stopped.
    #[must_use]
    pub fn current(&self) -> Option<Leadership> {
        self.0.current()
    }

    /// Resolves at once the first time, and later waits for a change. Intermediate changes may be
    /// skipped. `None` once the member has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub fn changed(&mut self) -> WatchFuture<'_, Leadership> {
        self.0.changed()
    }
}
