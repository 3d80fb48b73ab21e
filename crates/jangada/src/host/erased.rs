//! Members and handles without the type of their state machine.
//!
//! A host runs two types of state machine. If it were generic over them, all of its logic would be
//! compiled again for each application. So it sees only these traits, whose methods are thin.

use std::any::Any;
use std::sync::Arc;
use std::task::Waker;

use jangada_net::{ConfigurationTag, PeerMessage};
use jangada_raft::{Configuration, Index, MemberChange, Message, NodeId, Raft, RoleKind};

use super::output::HostedIo;
use super::root::RootIo;
use crate::driver::serving::ServingDriver;
use crate::handle::admin::ResponseFuture;
use crate::handle::naming::Naming;
use crate::handle::operation::Operation;
use crate::handle::{Handle, Inbox, ReadError};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::member::{
    AwaitedSplit, ChangeError, Event, GroupChange, GroupEvent, GroupId, LogBatch, LogWritten,
    Member, Now, Options, Peers, Status, StopReason, TransferError,
};

/// What the root member and the hosted ones have in common.
pub(super) trait AnyMember: Send {
    fn push(&mut self, event: Event);
    fn raft(&self) -> &Raft;
    fn status(&self) -> Status;
    fn peers(&self) -> Peers;
    /// The [`Member`].
    fn as_any(&self) -> &dyn Any;
}

/// What the host needs to know after each full step, gathered in one call.
pub(super) struct Stepped {
    /// Whether a client has received a response.
    pub(super) has_answered: bool,
    pub(super) next_us: u64,
    pub(super) stop_reason: Option<StopReason>,
    pub(super) leads: bool,
    pub(super) awaited_split: Option<AwaitedSplit>,
}

/// The member of the root group.
pub(super) trait RootMember: AnyMember {
    fn options(&self) -> &Options;
    /// Takes the requests of its handles. [`Inbox::Filled`] if it then has any event.
    fn collect(&mut self, waker: &Waker) -> Inbox;
    fn step(&mut self, now: Now, io: &mut RootIo<'_>) -> Stepped;
    /// Lists the hosts whose messages count, with their incarnation IDs, ordered by ID.
    fn list_trusted(&self, trusted: &mut Vec<(NodeId, u64)>);
    /// Fails all requests. Returns the member if it must still flush its log.
    fn close(self: Box<Self>) -> Option<Box<dyn FlushingMember>>;
}

/// A closed member whose state machine waits for the log.
pub(super) trait FlushingMember: Send {
    fn needs_flush(&self) -> bool;
    fn flush_log(&mut self, written: LogWritten) -> Option<LogBatch>;
}

/// The result of the fast path.
pub(super) enum QuietStep {
    /// The member needs no full step before this time.
    Done { next_us: u64 },
    /// A full step must follow. The member has kept the message for it, if it has not used it.
    Unfinished,
}

/// A member of a hosted group.
pub(super) trait HostedMember: AnyMember {
    /// Takes the requests of its handles, and has `waker` woken for the next one.
    fn collect(&mut self, waker: &Waker) -> Inbox;
    fn step(&mut self, now: Now, io: &mut HostedIo<'_>) -> Stepped;
    /// Call it only while the member has no events.
    fn step_quietly(
        &mut self,
        now: Now,
        heartbeat: Option<(NodeId, Message)>,
        send: &mut dyn FnMut(NodeId, PeerMessage),
    ) -> QuietStep;
    fn applied_state(&self) -> &AppliedState;
    /// The old group and the index of the split that has created this group, while it is pending.
    fn pending_origin(&self) -> Option<(GroupId, Index)>;
    /// Whether the member has lost nothing since before its log held the entry at `index`.
    fn is_intact_since(&self, index: Index) -> bool;
    fn is_answering(&self, peer: NodeId) -> bool;
    fn supports_snapshots(&self) -> bool;
    fn handle(&self) -> Arc<dyn AnyHandle>;
    fn shrink_buffers(&mut self);
    fn fail_requests(&mut self, reason: Option<StopReason>);
}

/// What operations and the balancer do with a member's [`Handle`]. All IDs are member IDs.
pub(crate) trait AnyHandle: Send + Sync {
    fn status(&self) -> Status;
    fn change_members(
        &self,
        tag: ConfigurationTag,
        change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>>;
    fn transfer_leadership(&self, to: NodeId) -> ResponseFuture<Result<NodeId, TransferError>>;
    fn read_barrier(&self) -> Operation<Result<(), ReadError>>;
    fn propose_change(&self, change: GroupChange);
    /// The [`Handle`].
    fn as_any(&self) -> &dyn Any;
}

impl<M: StateMachine> AnyMember for ServingDriver<M> {
    fn push(&mut self, event: Event) {
        ServingDriver::push(self, event);
    }

    fn raft(&self) -> &Raft {
        self.member().raft()
    }

    fn status(&self) -> Status {
        self.member().status()
    }

    fn peers(&self) -> Peers {
        self.member().peers()
    }

    fn as_any(&self) -> &dyn Any {
        self.member()
    }
}

impl Stepped {
    fn of<M: StateMachine>(driver: &ServingDriver<M>, has_answered: bool) -> Stepped {
        let member = driver.member();
        Stepped {
            has_answered,
            next_us: member.next_step_us(),
            stop_reason: driver.ended(),
            leads: member.raft().role() == RoleKind::Leader,
            awaited_split: member.awaited_split(),
        }
    }
}

impl<M: StateMachine> RootMember for ServingDriver<M> {
    fn options(&self) -> &Options {
        self.member().options()
    }

    fn collect(&mut self, waker: &Waker) -> Inbox {
        match ServingDriver::collect(self, waker) {
            Inbox::Empty if self.has_events() => Inbox::Filled,
            found => found,
        }
    }

    fn step(&mut self, now: Now, io: &mut RootIo<'_>) -> Stepped {
        let has_answered = ServingDriver::step(self, now, io);
        Stepped::of(self, has_answered)
    }

    fn list_trusted(&self, trusted: &mut Vec<(NodeId, u64)>) {
        trusted.clear();
        trusted.extend(self.member().trusted_peers());
    }

    fn close(self: Box<Self>) -> Option<Box<dyn FlushingMember>> {
        Some(Box::new(ServingDriver::close(*self)?))
    }
}

impl<M: StateMachine> FlushingMember for Member<M> {
    fn needs_flush(&self) -> bool {
        Member::needs_flush(self)
    }

    fn flush_log(&mut self, written: LogWritten) -> Option<LogBatch> {
        Member::flush_log(self, written)
    }
}

impl<M: StateMachine> HostedMember for ServingDriver<M> {
    fn collect(&mut self, waker: &Waker) -> Inbox {
        self.collect_and_watch(waker)
    }

    fn step(&mut self, now: Now, io: &mut HostedIo<'_>) -> Stepped {
        let has_answered = ServingDriver::step(self, now, io);
        Stepped::of(self, has_answered)
    }

    fn step_quietly(
        &mut self,
        now: Now,
        heartbeat: Option<(NodeId, Message)>,
        send: &mut dyn FnMut(NodeId, PeerMessage),
    ) -> QuietStep {
        match self.member_mut().step_quietly(now, heartbeat, send) {
            Ok(false) => return QuietStep::Done { next_us: self.member().next_step_us() },
            Ok(true) => {}
            Err((from, message)) => {
                let message = PeerMessage::Raft(message);
                ServingDriver::push(self, Event::Received { from, message });
            }
        }
        QuietStep::Unfinished
    }

    fn applied_state(&self) -> &AppliedState {
        self.member().applied_state()
    }

    fn pending_origin(&self) -> Option<(GroupId, Index)> {
        self.member().pending_origin()
    }

    fn is_intact_since(&self, index: Index) -> bool {
        self.member().is_intact() && index > self.member().recovered_at()
    }

    fn is_answering(&self, peer: NodeId) -> bool {
        self.member().is_answering(peer)
    }

    fn supports_snapshots(&self) -> bool {
        self.member().supports_snapshots()
    }

    fn handle(&self) -> Arc<dyn AnyHandle> {
        Arc::new(ServingDriver::handle(self))
    }

    fn shrink_buffers(&mut self) {
        ServingDriver::shrink_buffers(self);
    }

    fn fail_requests(&mut self, reason: Option<StopReason>) {
        ServingDriver::fail_requests(self, reason);
    }
}

impl<M: StateMachine> AnyHandle for Handle<M> {
    fn status(&self) -> Status {
        Handle::status(self)
    }

    fn change_members(
        &self,
        tag: ConfigurationTag,
        change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>> {
        self.request_change(tag, change)
    }

    fn transfer_leadership(&self, to: NodeId) -> ResponseFuture<Result<NodeId, TransferError>> {
        self.request_transfer(Some(to), Naming::Members)
    }

    fn read_barrier(&self) -> Operation<Result<(), ReadError>> {
        Operation::new(Handle::read_barrier(self))
    }

    fn propose_change(&self, change: GroupChange) {
        self.shared().push_unless_stopped(Event::Group(GroupEvent::Propose(change)));
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
