//! Carries out membership changes, tells the driver which peers to connect to, and stops a member
//! that was removed. What a configuration means for quorums belongs to the consensus module.
//!
//! Invariants:
//! 1. A change is complete when its entry is committed and applied.
//! 2. The membership in the applied state is that of the last applied configuration entry.
//! 3. A member stops only when its removal is certain: a committed entry says so, or a peer that
//!    has applied one. A later entry of its log may take that back (see [`is_removed`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jangada_net::{AdminError, AdminRequest, AdminResponse, ConfigurationTag};
use jangada_raft::{
    ChangeMembershipError, Configuration, Index, Input, LogId, MemberChange, NodeId, Term,
};

use crate::machine::StateMachine;
use crate::machine::applied_state::{AppliedState, Membership, members_of};
use crate::member::clients::admin::AdminCaller;
use crate::member::{Effect, Member, Options, PeerRejection, Peers, StopReason};

/// For how many election timeouts a removed member stays connected, so that it can learn of its
/// removal. The leader sends it entries for two quorum checks at most, and the last need time to
/// arrive.
const DEPARTING_TIMEOUTS: u64 = 3;

/// A membership change that the leader has begun.
#[derive(Debug)]
struct PendingChange {
    caller: AdminCaller,
    wanted: MemberChange,
    /// The entry that must be applied before the change is complete.
    log_id: LogId,
}

/// A removed member that may not know of its removal yet.
#[derive(Debug)]
struct DepartingPeer {
    addresses: Vec<String>,
    until_us: u64,
}

/// The consensus module's response to a change: the entry that it appended, or its refusal.
#[derive(Debug)]
pub(in crate::member) enum Configured {
    As(LogId),
    Refused(ChangeMembershipError),
}

/// What a member tracks about the membership.
#[derive(Debug, Default)]
pub(in crate::member) struct Members {
    /// The configuration in force. Shared with each status.
    pub(in crate::member) configuration: Arc<Configuration>,
    /// The peers that the driver received last.
    peers_reported: Peers,
    /// The last applied entry that may have changed the membership.
    pub(in crate::member) index: Index,
    departing: BTreeMap<NodeId, DepartingPeer>,
    /// On the leader: the change in progress.
    change: Option<PendingChange>,
    /// The consensus module's response to the change that it was just given.
    configured: Option<Configured>,
    /// The peers according to which this member has lost its data directory.
    rejected_by: BTreeSet<NodeId>,
    /// When this member stops after its removal, in monotonic microseconds.
    stops_us: Option<u64>,
    pub(in crate::member) stop_reason: Option<StopReason>,
}

impl Members {
    pub(in crate::member) fn new(index: Index) -> Members {
        Members { index, ..Members::default() }
    }

    /// Whether no change waits for its completion, and this member is not about to stop.
    pub(in crate::member) fn is_at_rest(&self) -> bool {
        self.change.is_none() && self.stops_us.is_none() && self.stop_reason.is_none()
    }

    pub(in crate::member) fn next_us(&self, now_us: u64, options: &Options) -> Option<u64> {
        let departed = self.departing.values().map(|departing| departing.until_us).min();
        let late_us = |us: u64| {
            if us <= now_us { us + options.election_timeout_us } else { us }
        };
        let ends = self.stops_us.filter(|_| self.stop_reason.is_none()).map(late_us);
        [departed, ends].into_iter().flatten().min()
    }
}

/// Whether a change that has reached this configuration is complete. New voters may still have to
/// catch up, but all voters that the change removes must be gone.
fn is_done(configuration: &Configuration) -> bool {
    let Configuration { voters, pending_voters, .. } = configuration;
    !configuration.is_joint()
        && (pending_voters.is_empty() || voters.iter().all(|voter| pending_voters.contains(voter)))
}

/// Whether a member has applied its removal for good. `newest` is the last configuration in its
/// log, with the index. A member can be forced while its removal is in its log, and then applies
/// that first. It must not stop there, because it may have the last copy of the state.
pub(crate) fn is_removed(
    id: NodeId,
    state: &AppliedState,
    newest: Option<(Index, &Configuration)>,
) -> bool {
    state.membership.removed().contains(&id)
        && !newest.is_some_and(|(at, newest)| state.applied.index < at && newest.is_member(id))
}

impl<M: StateMachine> Member<M> {
    /// Begins a change as the leader. On success, the caller gets its response when the change is
    /// complete.
    pub(in crate::member) fn change_members(
        &mut self,
        caller: AdminCaller,
        wanted: &MemberChange,
        tag: ConfigurationTag,
    ) -> Result<(), AdminError> {
        // Removals are known only once applied, and a pending configuration may hold more.
        if self.raft.configuration_index().is_some_and(|at| self.applier.applied() < at) {
            return Err(AdminError::InProgress);
        }
        if !tag.is(self.raft.configuration()) {
            return Err(AdminError::Conflict);
        }
        let removed = self.applier.state().membership.removed();
        if wanted.voters.iter().chain(&wanted.learners).any(|id| removed.contains(id)) {
            return Err(AdminError::RemovedBefore);
        }
        self.check_hosted_change(wanted)?;
        self.members.configured = None;
        self.input(Input::ChangeMembers(wanted.clone()));
        let log_id = match self.members.configured.take() {
            Some(Configured::As(log_id)) => log_id,
            Some(Configured::Refused(refused)) => return Err(refusal(refused)),
            // The membership is already as requested, once the log is committed up to here.
            None => self.raft.last_log_id(),
        };
        // A change that only waits for new voters to catch up may be replaced by another.
        self.fail_change();
        self.members.change = Some(PendingChange { caller, wanted: wanted.clone(), log_id });
        Ok(())
    }

    pub(in crate::member) fn configured(&mut self, configured: Configured) {
        // The final configuration follows the joint one, and completes the change.
        if let (Configured::As(log_id), Some(change)) = (&configured, &mut self.members.change) {
            change.log_id = *log_id;
        }
        self.members.configured = Some(configured);
    }

    /// Responds to the caller of a complete change (invariant 1).
    pub(in crate::member) fn settle_change(&mut self) {
        let configuration = self.applier.state().membership.configuration();
        let applied = self.applier.applied();
        let done =
            |change: &mut PendingChange| change.log_id.index <= applied && is_done(configuration);
        let Some(change) = self.members.change.take_if(done) else { return };
        let (index, configuration) = (change.log_id.index, configuration.clone());
        self.answer_change(&change, AdminResponse::Changed { index, configuration });
    }

    /// Reports an uncommitted change as in doubt, because this member has lost leadership.
    pub(in crate::member) fn mark_change_in_doubt(&mut self) {
        let commit = self.raft.commit_index();
        let is_committed = |log_id: LogId| {
            log_id.index <= commit && self.raft.term_at(log_id.index) == Some(log_id.term)
        };
        if self.members.change.as_ref().is_some_and(|change| !is_committed(change.log_id)) {
            self.fail_change();
        }
    }

    fn fail_change(&mut self) {
        if let Some(change) = self.members.change.take() {
            self.answer_change(&change, AdminResponse::Refused(AdminError::InDoubt));
        }
    }

    fn answer_change(&mut self, change: &PendingChange, response: AdminResponse) {
        match change.caller {
            AdminCaller::Own(request_id) => self.admin_response_arrived(request_id, response),
            caller @ AdminCaller::Peer { .. } => {
                let (change, tag) = (change.wanted.clone(), ConfigurationTag::ANY);
                self.respond_to_admin(
                    caller,
                    &AdminRequest::ChangeMembers { change, tag },
                    response,
                );
            }
        }
    }

    /// Records an applied configuration entry, and the members that it removed.
    /// [`Member::members_changed`] must follow.
    pub(in crate::member) fn configuration_applied(
        &mut self,
        index: Index,
        before: &Membership,
        after: &Membership,
    ) {
        self.members.index = index;
        let until_us =
            self.now.monotonic_us + DEPARTING_TIMEOUTS * self.options.election_timeout_us;
        for removed in after.removed() {
            if !before.removed().contains(removed) {
                let addresses = before.configuration().addresses.get(removed);
                let addresses = addresses.cloned().unwrap_or_default();
                self.members.departing.insert(*removed, DepartingPeer { addresses, until_us });
            }
        }
    }

    /// Tells the driver about the peers, if they have changed.
    pub(in crate::member) fn members_changed(&mut self) {
        self.refresh_configuration();
        let peers = self.peers();
        if self.members.peers_reported != peers {
            self.members.peers_reported.clone_from(&peers);
            self.effects.push(Effect::Peers(peers));
        }
    }

    /// Records the first peers. No effect is needed, because a driver asks for them at the start.
    pub(in crate::member) fn start_with_members(&mut self) {
        self.refresh_configuration();
        self.members.peers_reported = self.peers();
    }

    fn refresh_configuration(&mut self) {
        if *self.members.configuration != *self.raft.configuration() {
            self.members.configuration = Arc::new(self.raft.configuration().clone());
            if !self.is_hosted() {
                self.pings.results().follow_root(&self.members.configuration);
            }
        }
    }

    /// The peers to connect to: the members of the configuration in force and of the last applied
    /// one, and members that were removed a moment ago.
    #[must_use]
    pub fn peers(&self) -> Peers {
        let (in_force, applied) =
            (self.raft.configuration(), self.applier.state().membership.configuration());
        let mut peers = Peers {
            membership: self.applier.state().membership.clone(),
            membership_index: self.members.index,
            version: self.applier.state().versions().encode(),
            ..Peers::default()
        };
        let departing =
            self.members.departing.iter().map(|(id, departing)| (*id, &departing.addresses));
        peers.addresses.extend(departing.map(|(id, addresses)| (id, addresses.clone())));
        for configuration in [applied, in_force] {
            for id in members_of(configuration) {
                let addresses = configuration.addresses.get(&id).cloned().unwrap_or_default();
                peers.addresses.insert(id, addresses);
            }
        }
        peers.addresses.remove(&self.id);
        let removed = self.applier.state().membership.removed().iter();
        let gone = removed.filter(|id| !self.members.departing.contains_key(id));
        peers.removed = gone.copied().collect();
        peers
    }

    /// Makes this member the only voter, unless it is in contact with a leader or cannot lead.
    pub(in crate::member) fn force(
        &mut self,
        after: Term,
        mut addresses: BTreeMap<NodeId, Vec<String>>,
    ) {
        let is_alone =
            self.raft.configuration().voters == [self.id] && self.raft.recovering().is_none();
        if !self.has_lost_contact() || !self.may_lead() || is_alone || self.is_hosted() {
            return;
        }

        tracing::warn!(
            "forcing this member to be the only voter; what only lost members held is gone"
        );
        let own = self.raft.configuration().addresses.get(&self.id).cloned();
        addresses.entry(self.id).or_insert(own.unwrap_or_default());
        let learners = addresses.keys().copied().filter(|id| *id != self.id).collect();
        self.input(Input::Force { after, learners, addresses });
    }

    /// Whether this member was forced to go on without `peer`. Such a peer may still run in the
    /// earlier history, where it may even have a leader, so nothing that it says counts. This
    /// member cannot name them all, because they may have added further members.
    pub(in crate::member) fn has_given_up(&self, peer: NodeId) -> bool {
        let configuration = self.raft.configuration();
        configuration.forced && configuration.voters == [self.id] && !configuration.is_member(peer)
    }

    /// Handles a peer's rejection of this member, and stops if its reason is certain (invariant 3).
    pub(in crate::member) fn rejected(&mut self, by: NodeId, reason: PeerRejection) {
        if self.has_given_up(by) {
            return;
        }
        let is_stranger = self.identities.known.of(by).is_none();
        let stop_reason = match reason {
            // A server from before a restore remembers the old cluster's removals. A member that
            // was really removed soon has no leader.
            PeerRejection::Removed if is_stranger && self.leader().is_some() => return,
            PeerRejection::Removed => StopReason::Removed(self.id),
            PeerRejection::Wiped => {
                self.members.rejected_by.insert(by);
                let voters = &self.raft.configuration().voters;
                let reporters =
                    voters.iter().filter(|id| self.members.rejected_by.contains(id)).count();
                // The reporter may be mistaken, so one is not enough against a member with a log.
                let certain = self.raft.commit_index() == Index(0) || reporters > voters.len() / 2;
                if !certain {
                    return;
                }
                StopReason::Wiped { id: self.id, reporter: by }
            }
            // Any program may listen at the address of a member that has not started yet.
            PeerRejection::ClonedDirectory | PeerRejection::OlderImage { .. }
                if is_stranger && self.may_ignore_clone_report(by) =>
            {
                return;
            }
            PeerRejection::OlderImage { boots } => return self.boot_count_rejected(by, boots),
            // One reporter is enough, or two copies could vote in one term.
            PeerRejection::ClonedDirectory => {
                StopReason::ClonedDirectory { id: self.id, reporter: by }
            }
        };
        self.stop_with(stop_reason);
    }

    /// Whether the reporter has no vote, and a voter other than this member has accepted this
    /// process. A real reporter repeats its rejection, so a copy acts on it once either has
    /// changed.
    fn may_ignore_clone_report(&self, reporter: NodeId) -> bool {
        let configuration = self.raft.configuration();
        let is_accepted = self.leader().is_some() && configuration.voters != [self.id];
        is_accepted && !configuration.is_voter(reporter)
    }

    /// Stops this member if it was removed. It first waits an election timeout, so that a leader
    /// can transfer leadership and the others receive what they still need.
    pub(super) fn stop_if_removed(&mut self) {
        let newest = self.raft.configuration_index().map(|at| (at, self.raft.configuration()));
        if !is_removed(self.id, self.applier.state(), newest) {
            self.members.stops_us = None;
            return;
        }
        let at = self.now.monotonic_us + self.options.election_timeout_us;
        let stops_us = *self.members.stops_us.get_or_insert(at);
        let late_us = stops_us + self.options.election_timeout_us;
        let now_us = self.now.monotonic_us;
        if late_us <= now_us || (stops_us <= now_us && !self.leads()) {
            self.stop_with(StopReason::Removed(self.id));
        }
    }

    pub(in crate::member) fn stop_with(&mut self, stop_reason: StopReason) {
        if self.members.stop_reason.is_none() {
            self.members.stop_reason = Some(stop_reason);
            self.effects.push(Effect::Stop(stop_reason));
        }
    }

    /// Forgets departing members whose time is over, and stops this member if it was removed.
    pub(in crate::member) fn expire_membership(&mut self) {
        let now_us = self.now.monotonic_us;
        let is_over = |departing: &DepartingPeer| departing.until_us <= now_us;
        if self.members.departing.values().any(is_over) {
            let gone = self.members.departing.iter().filter(|(_, departing)| is_over(departing));
            let gone: Vec<NodeId> = gone.map(|(id, _)| *id).collect();
            self.members.departing.retain(|_, departing| !is_over(departing));
            self.identities.known.forget(&gone);
            self.recovery.peer_boots.retain(|peer, _| !gone.contains(peer));
            self.snapshots.forget(&gone);
            gone.iter().for_each(|id| self.connections.down(*id));
            if !self.is_hosted() {
                self.queue_metadata();
            }
            self.members_changed();
        }
        self.stop_if_removed();
    }
}

fn refusal(refused: ChangeMembershipError) -> AdminError {
    match refused {
        ChangeMembershipError::NotLeader(_) => AdminError::NotLeader,
        ChangeMembershipError::InProgress => AdminError::InProgress,
        ChangeMembershipError::NoOpNotCommitted => AdminError::NoOpNotCommitted,
        ChangeMembershipError::TransferInProgress => AdminError::TransferInProgress,
        ChangeMembershipError::InvalidMembership => AdminError::InvalidMembership,
        ChangeMembershipError::Recovering => AdminError::Recovering,
    }
}
