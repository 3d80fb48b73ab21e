//! The admin requests of a [`Handle`] (membership changes and leadership transfers), and a watch on
//! the membership.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use jangada_entry::EntryBuilder;
use jangada_net::ConfigurationTag;
use jangada_raft::{Configuration, MemberChange, NodeId, Term};

use crate::handle::naming::Naming;
use crate::handle::operation::WatchFuture;
use crate::handle::{Handle, Proposed, block_on, lock};
use crate::machine::StateMachine;
use crate::machine::applied_state::Membership;
use crate::member::{ChangeError, Consent, Event, LeaderCallError, StopReason, TransferError};

struct ResponseSlot<T> {
    answer: Option<T>,
    waker: Option<Waker>,
}

/// The sending side of a [`ResponseFuture`].
pub(crate) struct Responder<T> {
    slot: Arc<Mutex<ResponseSlot<T>>>,
}

impl<T> Responder<T> {
    /// Whether the future was dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.slot) == 1
    }

    pub(crate) fn answer(self, answer: T) {
        let mut slot = lock(&self.slot);
        slot.answer = Some(answer);
        let waker = slot.waker.take();
        drop(slot);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The response to a request, which is in flight even if this is never polled.
///
/// # Cancel safety
/// Dropping this does not cancel the request.
pub struct ResponseFuture<T> {
    slot: Arc<Mutex<ResponseSlot<T>>>,
}

impl<T> ResponseFuture<T> {
    pub(crate) fn new() -> (ResponseFuture<T>, Responder<T>) {
        let slot = Arc::new(Mutex::new(ResponseSlot { answer: None, waker: None }));
        (ResponseFuture { slot: slot.clone() }, Responder { slot })
    }

    /// A response that is there from the start.
    pub(crate) fn ready(answer: T) -> ResponseFuture<T> {
        let slot = ResponseSlot { answer: Some(answer), waker: None };
        ResponseFuture { slot: Arc::new(Mutex::new(slot)) }
    }

    /// Blocks until the response arrives.
    #[must_use = "the answer says whether it happened"]
    pub fn wait(self) -> T {
        block_on(self)
    }
}

impl<T> Future for ResponseFuture<T> {
    type Output = T;

    /// # Panics
    /// If polled after completion.
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let mut slot = lock(&self.slot);
        match slot.answer.take() {
            Some(answer) => Poll::Ready(answer),
            None => {
                slot.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// An admin request or a leader call that has no response yet.
pub(crate) enum PendingRequest {
    Change(Responder<Result<Configuration, ChangeError>>),
    Transfer(Responder<Result<NodeId, TransferError>>, Naming),
    LeaderCall(Responder<Result<Bytes, LeaderCallError>>),
}

impl PendingRequest {
    /// Fails the request, because the member is stopping.
    pub(crate) fn stopped(self) {
        match self {
            PendingRequest::Change(responder) => responder.answer(Err(ChangeError::Stopped)),
            PendingRequest::Transfer(responder, _) => responder.answer(Err(TransferError::Stopped)),
            PendingRequest::LeaderCall(responder) => {
                responder.answer(Err(LeaderCallError::Stopped))
            }
        }
    }
}

impl<M: StateMachine> Handle<M> {
    /// Changes the membership to the complete one that `change` lists. Any member accepts the
    /// request, and the leader carries it out.
    ///
    /// Resolves with the configuration in force once this member has applied the change. New voters
    /// that must catch up ([`CatchUp::First`](crate::raw::CatchUp)) count as added when they are
    /// learners. Removals wait until the new voters are promoted, so start those first.
    pub fn change_members(
        &self,
        change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>> {
        self.change_members_if_match(ConfigurationTag::ANY, change)
    }

    /// As [`Handle::change_members`], but fails with [`ChangeError::Conflict`] unless the
    /// membership still matches `tag`. A change lists all members, so without this check the later
    /// of two concurrent changes would undo the earlier one.
    pub fn change_members_if_match(
        &self,
        tag: ConfigurationTag,
        change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>> {
        if self.shared().is_hosted() {
            return ResponseFuture::ready(Err(ChangeError::HostedGroup));
        }
        self.request_change(tag, change)
    }

    /// As [`Handle::change_members_if_match`], but also in a hosted group.
    pub(crate) fn request_change(
        &self,
        tag: ConfigurationTag,
        mut change: MemberChange,
    ) -> ResponseFuture<Result<Configuration, ChangeError>> {
        change.voters.sort_unstable();
        change.learners.sort_unstable();
        let (response, responder) = ResponseFuture::new();
        self.submit_request(PendingRequest::Change(responder), |request_id| Event::ChangeMembers {
            request_id,
            change,
            tag,
        });
        response
    }

    /// Makes this running member the only voter of a cluster that has lost its quorum for good.
    /// **Committed entries that it lacks are lost.** The other `members` stay as learners at these
    /// addresses, and all others are removed and must never run again.
    ///
    /// This is for a program that has examined all remaining members. It must choose the one with
    /// the highest commit index, or those that know more stop. `after` is the highest of their
    /// terms, and the cluster continues in the [history](Term::history) after it.
    ///
    /// Nothing happens if the member has had contact with a leader within three election timeouts,
    /// cannot lead, or belongs to a hosted group. The [status](Handle::status) shows the
    /// result, as a [forced](Configuration::forced) configuration.
    pub fn force(&self, after: Term, members: BTreeMap<NodeId, Vec<String>>) {
        self.shared().push(Event::Force { after, members });
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and resolves with the new
    /// leader. Any member accepts the request. Proposals wait for at most an election timeout.
    ///
    /// In a hosted group, `to` and the result are the IDs of hosts.
    pub fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> ResponseFuture<Result<NodeId, TransferError>> {
        let naming = self.naming();
        let member =
            |public_id| self.with_status(|status| naming.member(public_id, &status.configuration));
        self.request_transfer(to.map(member), naming)
    }

    /// Transfers leadership to the member with the ID `to`, and names the new leader by `naming`.
    pub(crate) fn request_transfer(
        &self,
        to: Option<NodeId>,
        naming: Naming,
    ) -> ResponseFuture<Result<NodeId, TransferError>> {
        let (response, responder) = ResponseFuture::new();
        self.submit_request(PendingRequest::Transfer(responder, naming), |request_id| {
            Event::TransferLeadership { request_id, to }
        });
        response
    }

    /// As [`Handle::stop`], but a leader first tries to transfer leadership, for at most an
    /// election timeout. The other members then need not detect that their leader is gone.
    ///
    /// A member that has just led keeps running for a tenth of an election timeout after it has
    /// learnt of its successor. Its application can pass on what it knows meanwhile.
    pub fn transfer_leadership_and_stop(&self) {
        self.begin_leaving(Event::LeaveLeadership);
    }

    /// Announces that this member will stop soon, so that its
    /// [priority](crate::raw::Options::priority) no longer draws leadership to it. A leader also
    /// begins a transfer. The member keeps serving until it is stopped.
    pub fn prepare_to_stop(&self) {
        self.shared().push(Event::LeaveLeadership);
    }

    /// Gives or withdraws the consent to a first start, for which a member waits if its
    /// [`Witnesses`](crate::raw::Witnesses) say so.
    pub fn set_consent(&self, consent: Option<Consent>) {
        self.shared().push(Event::Consent(consent));
    }

    /// The membership as of the last applied entry.
    #[must_use]
    pub fn membership(&self) -> Arc<Membership> {
        self.with_status(|status| status.applied_state.membership.clone())
    }

    /// Watches the membership for changes.
    #[must_use]
    pub fn watch_membership(&self) -> MembershipWatch<M> {
        let (place, membership) = self.begin_watch();
        MembershipWatch { handle: self.clone(), place, seen: membership }
    }

    /// Why the member has stopped on its own, if it has.
    #[must_use]
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.own_stop_reason()
    }

    /// Whether the cluster version is known to have reached `level`. It never falls.
    #[must_use]
    pub fn supports_version(&self, level: u16) -> bool {
        level <= self.with_status(|status| status.applied_state.versions().feature_level)
    }

    /// The highest [`StateMachine::COMMAND_VERSION`] that every member supports, as of the last
    /// applied entry. It begins at 1 and only rises.
    #[must_use]
    pub fn command_version(&self) -> u16 {
        self.with_status(|status| status.applied_state.versions().commands)
    }

    /// As [`Handle::propose`], but rejected while `version` is above [`Handle::command_version`].
    pub fn propose_version(&self, command: &[u8], version: u16) -> Proposed<M> {
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(command);
        self.propose_buffer(buffer, version)
    }
}

/// Watches the membership for changes.
pub struct MembershipWatch<M: StateMachine> {
    handle: Handle<M>,
    place: u64,
    seen: Arc<Membership>,
}

impl<M: StateMachine> MembershipWatch<M> {
    /// The membership that was last seen.
    #[must_use]
    pub fn seen(&self) -> &Arc<Membership> {
        &self.seen
    }

    /// Waits for a change, and may skip intermediate ones. `None` once the member has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub fn changed(&mut self) -> WatchFuture<'_, Arc<Membership>> {
        let MembershipWatch { handle, place, seen } = self;
        WatchFuture::new(std::future::poll_fn(move |context| {
            let next = handle.poll_watch(*place, seen, context);
            if let Poll::Ready(Some(membership)) = &next {
                seen.clone_from(membership);
            }
            next
        }))
    }
}

impl<M: StateMachine> Drop for MembershipWatch<M> {
    fn drop(&mut self) {
        self.handle.end_watch(self.place);
    }
}
