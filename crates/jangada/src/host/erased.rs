//! Traits that hide the type of the state machine behind a member or a handle.
//!
//! A host runs two types of state machine: that of the root group, and that of the hosted groups.
//! If the host were generic over them, all of its logic would be compiled again for each
//! application. So the host uses only these traits, whose methods do little more than forward the
//! call.

use std::any::Any;
use std::sync::Arc;
use std::task::Waker;

use jangada_net::{ConfigurationTag, PeerMessage, Trouble};
use jangada_raft::{Configuration, Index, MemberChange, Message, NodeId, Raft, RoleKind};

use super::output::HostedIo;
use super::root::RootIo;
use crate::driver::serving::ServingDriver;
use crate::handle::admin::ResponseFuture;
use crate::handle::naming::Naming;
use crate::handle::operation::NodeFuture;
use crate::handle::{Handle, Inbox, ReadError};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::member::{
    AwaitedSplit, ChangeError, Event, GroupChange, GroupEvent, GroupId, Now, Options, Peers,
    PingResults, Status, StopReason, TransferError,
};

/// The methods that the root member and the hosted members have in common.
pub(super) trait AnyMember: Send {
    fn push(&mut self, event: Event);
    fn raft(&self) -> &Raft;
    fn status(&self) -> Status;
    fn peers(&self) -> Peers;
    /// Returns the underlying [`Member`](crate::member::Member), for downcasting.
    fn as_any(&self) -> &dyn Any;
    /// Fails all requests, and begins the member's orderly stop.
    fn close(&mut self, now: Now);
    fn is_closed(&self) -> bool;
}

/// The result of a full step, with all that the host needs to know about the member afterwards.
pub(super) struct Stepped {
    /// Whether a client has received a response.
    pub(super) has_answered: bool,
    /// The member's next deadline, in monotonic microseconds.
    pub(super) next_us: u64,
    pub(super) stop_reason: Option<StopReason>,
    pub(super) leads: bool,
    pub(super) awaited_split: Option<AwaitedSplit>,
}

/// The member of the root group.
pub(super) trait RootMember: AnyMember {
    fn options(&self) -> &Options;
    fn ping_results(&self) -> Arc<PingResults>;
    /// Returns the underlying [`Driver`](crate::driver::Driver), for downcasting.
    fn driver_as_any(&mut self) -> &mut dyn Any;
    /// Collects the requests of the member's handles. Returns [`Inbox::Filled`] if the member then
    /// has any event, whether or not the event came from a handle.
    fn collect(&mut self, waker: &Waker) -> Inbox;
    fn step(&mut self, now: Now, io: &mut RootIo<'_>) -> Stepped;
    /// Fills `trusted` with the hosts whose messages are accepted and their incarnation IDs,
    /// ordered by host ID.
    fn list_trusted(&self, trusted: &mut Vec<(NodeId, u64)>);
}

/// The result of the fast path.
pub(super) enum QuietStep {
    /// The member needs no full step before this time.
    Done { next_us: u64 },
    /// A full step must follow. If the fast path has not handled the message, the message is queued
    /// for that step.
    Unfinished,
}

/// A member of a hosted group.
pub(super) trait HostedMember: AnyMember {
    /// Collects the requests of the member's handles, and has `waker` woken for the next request.
    fn collect(&mut self, waker: &Waker) -> Inbox;
    fn step(&mut self, now: Now, io: &mut HostedIo<'_>) -> Stepped;
    /// Steps the member on the fast path. The member must have no queued events, because the
    /// heartbeat would overtake them.
    fn step_quietly(
        &mut self,
        now: Now,
        heartbeat: Option<(NodeId, Message)>,
        send: &mut dyn FnMut(NodeId, PeerMessage),
    ) -> QuietStep;
    fn applied_state(&self) -> &AppliedState;
    /// If a split that is still pending has created this group, returns the old group and the index
    /// of the split entry.
    fn pending_origin(&self) -> Option<(GroupId, Index)>;
    /// Whether the member has all that it ever acknowledged, and its log ended before `index` when
    /// it last finished a recovery. The member has then lost nothing since it received that entry.
    fn is_intact_since(&self, index: Index) -> bool;
    /// Whether the peer is connected and, if this member leads, has responded recently.
    fn is_answering(&self, peer: NodeId) -> bool;
    /// On a leader: whether the peer has applied what this member had applied a moment ago.
    fn keeps_up(&self, peer: NodeId) -> bool;
    fn trouble(&self) -> Option<Trouble>;
    fn supports_snapshots(&self) -> bool;
    fn handle(&self) -> Arc<dyn AnyHandle>;
    fn shrink_buffers(&mut self);
    fn fail_requests(&mut self, reason: Option<StopReason>);
}

/// The methods of a member's [`Handle`] that operations and the balancer use. All IDs are member
/// IDs, not host IDs.
pub(crate) trait AnyHandle: Send + Sync {
    fn status(&self) -> Status;
    fn change_members(
        &self,
        tag: ConfigurationTag,
        change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>>;
    fn transfer_leadership(&self, to: NodeId) -> ResponseFuture<Result<NodeId, TransferError>>;
    fn read_barrier(&self) -> NodeFuture<Result<(), ReadError>>;
    fn propose_change(&self, change: GroupChange);
    /// Returns the underlying [`Handle`], for downcasting.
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

    fn close(&mut self, now: Now) {
        ServingDriver::close(self, now);
    }

    fn is_closed(&self) -> bool {
        ServingDriver::is_closed(self)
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

    fn ping_results(&self) -> Arc<PingResults> {
        Arc::clone(self.member().ping_results())
    }

    fn driver_as_any(&mut self) -> &mut dyn Any {
        self.driver_mut()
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

    fn keeps_up(&self, peer: NodeId) -> bool {
        self.member().keeps_up(peer)
    }

    fn trouble(&self) -> Option<Trouble> {
        self.member().trouble()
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

    fn read_barrier(&self) -> NodeFuture<Result<(), ReadError>> {
        NodeFuture::new(Handle::read_barrier(self))
    }

    fn propose_change(&self, change: GroupChange) {
        self.shared().push_unless_stopped(Event::Group(GroupEvent::Propose(change)));
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
