//! What sets a member of a hosted group apart from one of the root group.
//!
//! A host may run thousands of such members, so each must cost almost nothing while it is idle:
//!
//! - The host and its root member check the peers' identities and watch the disk for a stall. A
//!   hosted member does neither.
//! - Its periodic work falls on multiples of the heartbeat interval, so that the messages of all
//!   groups to one host leave in one write.
//! - Its memory and its snapshot transfers count towards the host's [`Budgets`].
//! - Once a second, an *upkeep* purges the log and frees memory. It stops when the member is idle.
//! - While the member is *quiet*, a heartbeat needs no full step ([`Member::step_quietly`]).
//!
//! Invariant: a quiet member's full step would do nothing beyond what the consensus module asks
//! for. A driver may therefore take the fast path or not, and the same messages are sent.

pub(crate) mod budgets;
pub(crate) mod group;
pub(super) mod split;

use std::sync::Arc;

use jangada_net::{PeerMessage, Trouble};
use jangada_raft::{Index, Input, Message, NodeId};

use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::clients::requests::earliest;
use crate::member::log::PURGE_INTERVAL_US;
use crate::member::options::UNLIMITED;
use crate::member::time::pings::Pings;
use crate::member::{Effect, Member, MemberStart, Now, StartError, StopReason};
use budgets::{Budgets, Resource, Shares};
use group::{GroupEvent, Hosting};
use split::Splits;

/// The state that only a hosted member has. The rest of the member sees only its methods.
#[derive(Debug)]
pub(super) struct Hosted {
    /// The member is quiet before this time, in monotonic microseconds; 0 if it is not quiet.
    quiet_until_us: u64,
    shares: Shares,
    recovered_at: Index,
    splits: Splits,
    upkeep: Upkeep,
}

/// The commit index, the version of the connections, whether the member can serve, and whether it
/// has lost contact.
type Published = (Index, u64, bool, bool);

/// What the last upkeep has found.
#[derive(Debug, Default)]
struct Upkeep {
    applied: Index,
    machine_durable: Index,
    /// Whether nothing had happened since the upkeep before it.
    is_idle: bool,
    /// The last purge: up to where, and what a snapshot's receiver needed. The log remembers it.
    purge: Option<(Index, Option<Index>)>,
}

impl Hosted {
    fn new(Hosting { budgets, recovered_at, .. }: Hosting) -> Hosted {
        Hosted {
            quiet_until_us: 0,
            shares: Shares::new(budgets),
            recovered_at,
            splits: Splits::default(),
            upkeep: Upkeep::default(),
        }
    }

    /// The member's part of the host's budgets.
    pub(super) fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Takes one of the host's slots for a transfer. Returns false if none is free.
    pub(super) fn take_slot(&mut self, resource: Resource) -> bool {
        self.shares.take_slot(resource)
    }

    /// When a quiet member has work again, in monotonic microseconds.
    pub(super) fn quiet_until_us(&self) -> Option<u64> {
        (self.quiet_until_us > 0).then_some(self.quiet_until_us)
    }

    pub(super) fn leadership_changed(&mut self) {
        self.splits.appended = None;
    }

    pub(super) fn split_appended(&mut self, index: Index) {
        self.splits.appended = Some(index);
    }

    /// Records the end of a recovery, with the log's last index.
    pub(super) fn recovered(&mut self, last: Index) {
        self.recovered_at = last;
    }

    /// Makes the next upkeep purge the log, even if it would repeat the last purge.
    pub(super) fn repeat_purge(&mut self) {
        self.upkeep.purge = None;
    }
}

impl<M: StateMachine> Member<M> {
    /// Starts a member of a hosted group. It ignores
    /// [`Options::stall_abort_us`](crate::raw::Options), because the host watches the log.
    ///
    /// # Errors
    /// As [`Member::new`], or if the state machine has applied the group's deletion.
    pub fn hosted(
        now: Now,
        start: MemberStart,
        machine: M,
        hosting: Hosting,
    ) -> Result<Member<M>, StartError> {
        Member::hosted_with_state(now, start, machine, hosting, false)
    }

    /// As [`Member::hosted`], with `is_loaded` as in [`Member::with_state`].
    pub(crate) fn hosted_with_state(
        now: Now,
        mut start: MemberStart,
        machine: M,
        hosting: Hosting,
        is_loaded: bool,
    ) -> Result<Member<M>, StartError> {
        start.options.stall_abort_us = UNLIMITED;
        let ping_results = Arc::clone(&hosting.ping_results);
        ping_results.note_hosted_member();
        let mut member = Member::start(now, start, machine, is_loaded, Some(Hosted::new(hosting)))?;
        member.pings = Pings::of_hosted(member.id, ping_results, &member.options);
        member.timers.is_aligned = true;
        member.connections.skips_heard_us = true;
        // No handshake causes a first step, which starts the election timer.
        member.log.purge_due_us = now.monotonic_us;
        Ok(member)
    }

    /// Whether nothing is in flight, so that [`Member::step_quietly`] can replace a full step.
    /// Always false for a member of the root group.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.is_quiet_at(self.now)
    }

    /// The fast path of a hosted member. It gives the consensus module a heartbeat or the response
    /// to one, or else the timers that are due, and passes what that sends to `send`. Call it only
    /// while no event waits for the member, since it would overtake them.
    ///
    /// Returns true if more has happened, or if the timers of a member that is not quiet were
    /// meant. A [full step](crate::driver::Driver::step) must then follow at once, and carries out
    /// all that is left. Otherwise only times have changed in the status, and
    /// [`Member::next_step_us`] says when to step again.
    ///
    /// # Errors
    /// Returns the message if it is of another kind, or if the member is not quiet. It then belongs
    /// into an [`Event::Received`](crate::member::Event::Received).
    pub fn step_quietly(
        &mut self,
        now: Now,
        received: Option<(NodeId, Message)>,
        send: &mut dyn FnMut(NodeId, PeerMessage),
    ) -> Result<bool, (NodeId, Message)> {
        assert!(self.now.monotonic_us <= now.monotonic_us, "the monotonic clock never goes back");
        let is_routine = matches!(
            received,
            None | Some((_, Message::Heartbeat(_) | Message::HeartbeatResponse(_)))
        );
        if !is_routine || !self.is_quiet_at(now) {
            return received.map_or(Ok(true), Err);
        }
        self.now = now;
        let before = self.published();
        let is_timer = received.is_none();
        if let Some((from, message)) = received {
            self.received(from, PeerMessage::Raft(message));
        }
        self.tick_time();
        self.tick_availability();
        if is_timer {
            self.tick_timers();
            self.tick_connections();
        }
        if self.has_only_sent(before) {
            self.tick_recovery();
            self.input(Input::Flush);
        }
        if !self.has_only_sent(before) {
            // The flush of the full step grants them again.
            self.replication.credits.clear();
            self.set_quiet_until(0);
            return Ok(true);
        }
        for effect in self.effects.drain(..) {
            if let Effect::Send { to, message } = effect {
                send(to, message);
            }
        }
        Ok(false)
    }

    /// The log's last index when this hosted member last ended a recovery; 0 if it never has. The
    /// member may have forgotten what it did because of entries up to there.
    #[must_use]
    pub fn recovered_at(&self) -> Index {
        self.hosted.as_ref().map_or(Index(0), |hosted| hosted.recovered_at)
    }

    /// The budgets of a hosted member.
    #[must_use]
    pub fn budgets(&self) -> Option<&Arc<Budgets>> {
        self.hosted.as_ref().map(|hosted| hosted.shares.budgets())
    }

    /// The applied state, as in the [status](Member::status).
    #[must_use]
    pub fn applied_state(&self) -> &AppliedState {
        self.applier.state()
    }

    /// Whether the peer is connected and, if this member leads, has responded within the last
    /// election timeout.
    #[must_use]
    pub fn is_answering(&self, peer: NodeId) -> bool {
        self.connections.is_answering(peer)
    }

    /// Why this member cannot serve properly, if it cannot.
    pub(crate) fn trouble(&self) -> Option<Trouble> {
        (self.is_blocked().then_some(Trouble::Blocked))
            .or(self.quarantine().map(|_| Trouble::Quarantined))
            .or(self.hashes.split().map(|_| Trouble::Diverged))
    }

    pub(super) fn is_hosted(&self) -> bool {
        self.hosted.is_some()
    }

    pub(super) fn group_event(&mut self, event: GroupEvent) {
        match event {
            // The root group shares the log, so it must make room too.
            GroupEvent::Persist => self.persist(),
            _ if !self.is_hosted() => {}
            GroupEvent::PeerLevel { peer, level } => self.levels.hosted_peer_reported(peer, level),
            GroupEvent::PeerSilent(peer) => self.suspect(peer),
            GroupEvent::PeerHeard(peer) => self.trust_again(peer),
            GroupEvent::AgreedLevel(level) => self.levels.ceiling = level,
            GroupEvent::DiskRolledBack { reporter } => self.rolled_back(reporter),
            GroupEvent::SplitEstablished(new_group) => self.split_established(new_group),
            GroupEvent::CampaignSoon => self.campaign_soon(),
            GroupEvent::Propose(change) => self.propose_change(change),
        }
    }

    /// Ends a full step of a hosted member.
    pub(super) fn finish_hosted_step(&mut self) {
        if self.applier.state().is_deleted() {
            self.stop_with(StopReason::Deleted);
        }
        self.tick_seed();
        self.hasten_election();
        self.shrink_hosted_cache();
        let (entry_bytes, held_bytes) = (self.log.entry_cache.bytes(), self.proposals.held_bytes);
        let [sending, receiving] = self.slots_held_until().map(|until| u64::from(until.is_some()));
        if let Some(Hosted { shares, .. }) = &mut self.hosted {
            shares.set(Resource::Unsettled, entry_bytes);
            shares.set(Resource::Held, held_bytes);
            shares.set(Resource::Sending, sending);
            shares.set(Resource::Receiving, receiving);
        }
        let until_us = if self.has_nothing_in_flight() { self.next_work_us() } else { 0 };
        self.set_quiet_until(until_us);
    }

    /// The deadlines that only a hosted member has.
    pub(super) fn hosted_next_us(&self, hosted: &Hosted) -> Option<u64> {
        let now_us = self.now.monotonic_us;
        let upkeep = &hosted.upkeep;
        let needs_upkeep = !upkeep.is_idle
            || upkeep.applied != self.applier.applied()
            || upkeep.machine_durable != self.machine_durable();
        // The second half of a step can enable work of the first, and no event need follow.
        let can_continue = self.can_begin_change() || self.can_save();
        earliest([
            needs_upkeep.then_some(self.log.purge_due_us),
            can_continue.then_some(now_us),
            self.seed_offer_us(),
            self.slot_retry_us(),
            earliest(self.slots_held_until()),
        ])
    }

    /// Purges the log, and frees the memory that the member no longer needs. Call it when the purge
    /// is due.
    pub(super) fn do_upkeep(&mut self) {
        let (applied, machine_durable) = (self.applier.applied(), self.machine_durable());
        // Such a state machine advances its durable index without an event.
        let persists_later = self.applier.offers() == SnapshotSupport::Streamed
            && !self.applier.commits_each_batch()
            && machine_durable < applied;
        let purge = (machine_durable, self.retained_for_transfers().map(|(after, _)| after));
        let Some(Hosted { upkeep, .. }) = &mut self.hosted else { return };
        let is_unchanged = (upkeep.applied, upkeep.machine_durable) == (applied, machine_durable);
        let is_new_purge = upkeep.purge.replace(purge) != Some(purge);
        if upkeep.is_idle && is_unchanged && !is_new_purge {
            return;
        }
        // The leader asks for a hash within a moment of applying its entry.
        self.applier.forget_hashes_before(upkeep.applied);
        upkeep.is_idle = is_unchanged && !persists_later && purge.1.is_none();
        (upkeep.applied, upkeep.machine_durable) = (applied, machine_durable);
        self.log.purge_due_us = self.timers.tick_from(self.now.monotonic_us + PURGE_INTERVAL_US);
        if is_new_purge {
            self.request_purge();
        }
        if is_unchanged {
            self.free_buffers();
        }
    }

    fn free_buffers(&mut self) {
        self.log.entry_cache.shrink(0, self.releasable());
        self.log.entry_cache.free_spare_capacity();
        self.log.incoming.shrink_to_fit();
        self.proposals.free_spare_capacity();
        self.applier.free_spare_capacity();
        self.replication.credits.shrink_to_fit();
    }

    /// Drops the entries that no follower still needs, and those beyond the budget. An entry is
    /// often a slice of a socket's buffer, and keeps all of that alive.
    fn shrink_hosted_cache(&mut self) {
        let releasable = self.releasable();
        let raft = &self.raft;
        let replicated = match self.leads() {
            true => raft.configuration().members().filter_map(|id| raft.match_index(id)).min(),
            false => None,
        };
        let cache = &mut self.log.entry_cache;
        cache.shrink(0, replicated.map_or(releasable, |replicated| replicated.min(releasable)));
        let Some(Hosted { shares, .. }) = &mut self.hosted else { return };
        let mut cached_bytes = 0;
        if replicated.is_some() && cache.bytes() > 0 {
            // Entries that are kept for a follower must leave room for new ones.
            let room = shares.allowance(Resource::Unsettled) / 2;
            let bytes_max = shares.allowance(Resource::Cached).min(room);
            cache.shrink(bytes_max, releasable);
            cached_bytes = cache.bytes().min(bytes_max);
        }
        shares.set(Resource::Cached, cached_bytes);
    }

    fn is_quiet_at(&self, now: Now) -> bool {
        self.hosted.as_ref().is_some_and(|hosted| now.monotonic_us < hosted.quiet_until_us)
    }

    fn set_quiet_until(&mut self, until_us: u64) {
        if let Some(hosted) = &mut self.hosted {
            hosted.quiet_until_us = until_us;
        }
    }

    /// Whether all work that is left has a deadline. Some parts of a member have none, because they
    /// rely on being polled in each step.
    fn has_nothing_in_flight(&self) -> bool {
        self.is_idle()
            && self.applier.state().pending_split().is_none()
            && self.replication.next_us().is_none()
            && self.transfers.next_us().is_none()
            && self.members.is_at_rest()
            && self.raft.recovering().is_none()
            && !self.refuses_requests()
            && !self.is_save_due()
            && !self.disk.is_full()
    }

    /// The parts of the status that a quiet step can change, and that only a full step publishes.
    fn published(&self) -> Published {
        (
            self.raft.commit_index(),
            self.connections.version(),
            self.availability.can_serve,
            self.has_lost_contact(),
        )
    }

    /// Whether a quiet step has had no result but messages. `before` is what was
    /// [published](Member::published) at its beginning.
    fn has_only_sent(&self, before: Published) -> bool {
        before == self.published()
            && !self.log.writer.is_busy()
            && self.replication.credits.is_empty()
            && self.transfers.aborted.is_empty()
            && self.snapshots.is_idle()
            && self.raft.recovering().is_none()
            && self.effects.iter().all(|effect| matches!(effect, Effect::Send { .. }))
    }
}
