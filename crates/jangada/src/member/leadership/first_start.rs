//! Keeps a member without data from beginning an empty cluster while there may be one already
//! (`docs/adr/051-first-start.md`).
//!
//! Nothing on an empty disk tells a first start from a lost volume. Raft lets any majority elect a
//! leader, so two of three members that start without their volumes would serve an empty state. A
//! member whose log is empty therefore asks *witnesses* before it campaigns:
//!
//! - **All other initial members** must grant their pre-votes, and not only a majority. A member
//!   grants one to an empty log only if its own log is empty too (§5.4.1).
//! - **No stranger may [claim](Claim) its address.** A member without peers listens for that first.
//! - **Its server**, if that has witnesses of its own such as backups, must give its [`Consent`].
//!
//! A member that waits for a claim or for its server also grants no pre-vote to an empty log, so
//! each initial member's witnesses count for all. It still follows a leader and votes for members
//! that have entries, because those begin nothing.
//!
//! Invariants:
//! 1. A member with an empty log becomes a candidate only if each voter has granted it a pre-vote
//!    since its election timer last fired, or was waived by the operator and is not connected.
//! 2. No timeout stands in for an answer.

use std::collections::{BTreeMap, BTreeSet};

use jangada_net::handshake::Claim;
use jangada_raft::{Index, Input, Message, NodeId, PreVoteResponse};

use crate::machine::StateMachine;
use crate::member::{Member, StopReason};

/// For how long a claim of a member that has never met this address counts. A cluster dials a
/// missing member at least once a second, so the claim lapses only once the address is corrected.
const CLAIM_LIFETIME_US: u64 = 5_000_000;

/// After this time a wait is logged. An ordinary first start is over by then.
const FIRST_REPORT_US: u64 = 3_000_000;

/// How often that line is repeated.
const REPORT_INTERVAL_US: u64 = 60_000_000;

/// Whom a member without data asks, besides the other initial members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Witnesses {
    /// For how many microseconds a member without peers listens for a cluster that dials it. By
    /// default 1.5 s, because a cluster dials a missing member at least once a second.
    pub listen_us: u64,
    /// Whether the member also waits for a [`Consent`]. Whoever gives that tells the operator about
    /// the wait, so the member then logs nothing. By default `false`.
    pub needs_consent: bool,
}

impl Default for Witnesses {
    fn default() -> Witnesses {
        Witnesses { listen_us: 1_500_000, needs_consent: false }
    }
}

/// A server's word that none of its own witnesses knows of a cluster.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Consent {
    /// The initial members that need not answer, by the operator's order.
    pub without: BTreeSet<NodeId>,
}

/// What keeps a member without data from beginning a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstStartWait {
    /// A member of some cluster expects a peer at this member's address.
    Claimed(Claim),
    /// It has no [`Consent`].
    Consent,
    /// It has no peers, and still listens for a claim.
    Listening,
    /// This initial member is not connected. Others may be missing too.
    Absent(NodeId),
    /// Only the election is left, in which all initial members must grant their pre-votes.
    Election,
}

/// What the witnesses have said. Times are monotonic microseconds.
#[derive(Debug)]
pub(in crate::member) struct FirstStart {
    listens_until_us: u64,
    needs_consent: bool,
    consent: Option<Consent>,
    /// The strongest claim that still counts, and when it was last made.
    claim: Option<(Claim, u64)>,
    /// The pre-votes of the present round, which the consensus module has not seen.
    grants: BTreeMap<NodeId, PreVoteResponse>,
    /// What the member waited for at its last step; `None` once it has entries.
    wait: Option<FirstStartWait>,
    /// When the wait is logged next.
    report_us: u64,
}

impl FirstStart {
    /// When a wait may end or must be logged without any event.
    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        match self.wait? {
            FirstStartWait::Listening => Some(self.listens_until_us),
            _ => (!self.needs_consent).then_some(self.report_us),
        }
    }
}

impl<M: StateMachine> Member<M> {
    /// Makes a root member ask its witnesses while its log is empty. Without this call a majority
    /// begins a cluster, which suits only a caller that has asked them itself.
    #[must_use]
    pub fn asking(mut self, witnesses: Option<Witnesses>) -> Member<M> {
        let now_us = self.now.monotonic_us;
        self.first_start = witnesses.map(|Witnesses { listen_us, needs_consent }| FirstStart {
            listens_until_us: now_us.saturating_add(listen_us),
            needs_consent,
            consent: (!needs_consent).then(Consent::default),
            claim: None,
            grants: BTreeMap::new(),
            wait: None,
            report_us: now_us + FIRST_REPORT_US,
        });
        self.tick_first_start();
        self
    }

    /// What keeps this member from beginning a cluster; `None` if it has entries, or could not
    /// begin one anyway because it joins.
    pub(in crate::member) fn first_start_wait(&self) -> Option<FirstStartWait> {
        let first_start = self.first_start.as_ref()?;
        if self.raft.last_index() > Index(0) || !self.raft.configuration().is_voter(self.id) {
            return None;
        }

        if let Some((claim, _)) = first_start.claim {
            return Some(FirstStartWait::Claimed(claim));
        }
        if first_start.consent.is_none() {
            return Some(FirstStartWait::Consent);
        }
        if self.has_no_peers() && self.now.monotonic_us < first_start.listens_until_us {
            return Some(FirstStartWait::Listening);
        }
        let absent = self.awaited_voters().find(|voter| !self.connections.is_answering(*voter));
        Some(absent.map_or(FirstStartWait::Election, FirstStartWait::Absent))
    }

    /// The claim to this member's address that still counts.
    pub(in crate::member) fn claim(&self) -> Option<Claim> {
        Some(self.first_start.as_ref()?.claim?.0)
    }

    /// Whether one of this member's own witnesses knows of a cluster, or has yet to answer.
    pub(super) fn objects_to_first_start(&self) -> bool {
        use FirstStartWait::{Claimed, Consent, Listening};
        matches!(self.first_start_wait(), Some(Claimed(_) | Consent | Listening))
    }

    pub(in crate::member) fn consent_changed(&mut self, consent: Option<Consent>) {
        if let Some(first_start) = &mut self.first_start {
            first_start.consent = consent;
        }
    }

    /// Handles the claim of a member that the transport has rejected.
    pub(in crate::member) fn claimed(&mut self, claim: Claim) {
        let is_waiting = self.first_start_wait().is_some();
        let has_no_peers = self.has_no_peers();
        let Some(first_start) = &mut self.first_start else { return };

        // Initial members whose lists differ dial each other too, but have never met. And a member
        // with peers and entries is one of their cluster, whatever a stranger expects.
        let counts = has_no_peers || is_waiting && claim.has_met;
        // A forced or restored member is meant to go on without the members that dial it.
        let has_parted = !is_waiting && self.raft.term().history() > 0;
        if !counts || has_parted {
            return;
        }
        if first_start.claim.is_none_or(|(known, _)| claim.has_met || !known.has_met) {
            first_start.claim = Some((claim, self.now.monotonic_us));
        }

        // This member has begun a cluster beside the one to which it belongs. Only a proven claim
        // stops it, because a stranger must never stop a member that serves.
        if !is_waiting && claim.has_met && claim.is_proven {
            self.stop_with(StopReason::Wiped { id: self.id, reporter: claim.by });
        }
    }

    /// Passes a message of the consensus module on, unless it would let an empty cluster begin too
    /// early (invariant 1).
    pub(in crate::member) fn raft_message_received(&mut self, from: NodeId, message: Message) {
        match message {
            Message::PreVoteRequest(request)
                if request.last.index == Index(0) && self.objects_to_first_start() => {}
            Message::PreVoteResponse(grant)
                if grant.granted && self.first_start_wait().is_some() =>
            {
                self.collect_grant(from, grant);
            }
            Message::PreVoteResponse(grant) if grant.granted && self.awaits_date() => {
                self.date_history_after_grant();
            }
            message => self.input(Input::Receive { from, message }),
        }
    }

    /// Forgets the pre-votes of an earlier round. Their senders may have got their data back since.
    pub(super) fn begin_pre_vote_round(&mut self) {
        if let Some(first_start) = &mut self.first_start {
            first_start.grants.clear();
        }
    }

    /// Lets claims lapse, begins the election once no witness is missing, and logs a wait.
    pub(in crate::member) fn tick_first_start(&mut self) {
        let now_us = self.now.monotonic_us;
        let Some(first_start) = &mut self.first_start else { return };
        // A member that has met this address stays a witness if it stops dialling, as it does once
        // the operator has removed the lost member.
        let is_waiting = first_start.wait.is_some();
        first_start.claim.take_if(|(claim, at_us)| {
            now_us >= *at_us + CLAIM_LIFETIME_US && !(claim.has_met && is_waiting)
        });

        let wait = self.first_start_wait();
        let Some(first_start) = &mut self.first_start else { return };
        let before = std::mem::replace(&mut first_start.wait, wait);
        let Some(wait) = wait else { return };
        if !first_start.needs_consent && now_us >= first_start.report_us {
            first_start.report_us = now_us + REPORT_INTERVAL_US;
            report(wait);
        }

        // The last round has failed, and the next would come only after an election timeout.
        if wait == FirstStartWait::Election && before != Some(wait) {
            let spread_us =
                if self.has_no_peers() { 1 } else { self.options.heartbeat_interval_us };
            self.timers.hasten_election(self.now, spread_us);
        }
    }

    /// Holds a pre-vote back until all that are needed have been granted.
    fn collect_grant(&mut self, from: NodeId, grant: PreVoteResponse) {
        let awaited: Vec<NodeId> = self.awaited_voters().collect();
        let objects = self.objects_to_first_start();
        let Some(FirstStart { grants, .. }) = &mut self.first_start else { return };
        grants.insert(from, grant);
        if objects || !awaited.iter().all(|voter| grants.contains_key(voter)) {
            return;
        }
        for (from, grant) in std::mem::take(grants) {
            self.input(Input::Receive { from, message: Message::PreVoteResponse(grant) });
        }
    }

    /// The other voters whose pre-votes are needed. The operator can waive only one that is
    /// missing, because one that is connected may know of a cluster.
    fn awaited_voters(&self) -> impl Iterator<Item = NodeId> {
        let consent = self.first_start.as_ref().and_then(|first| first.consent.as_ref());
        let is_waived = move |voter: NodeId| {
            consent.is_some_and(|consent| consent.without.contains(&voter))
                && !self.connections.is_answering(voter)
        };
        let voters = self.raft.configuration().voters.iter().copied();
        voters.filter(move |voter| *voter != self.id && !is_waived(*voter))
    }

    fn has_no_peers(&self) -> bool {
        let configuration = self.raft.configuration();
        configuration.is_voter(self.id) && configuration.members().all(|member| member == self.id)
    }
}

fn report(wait: FirstStartWait) {
    match wait {
        FirstStartWait::Claimed(Claim { by, cluster, .. }) => tracing::warn!(
            %by,
            cluster = format!("{cluster:x}"),
            "this member has no data, and begins no cluster, because a member of one dials it; give \
             it its data directory back, or let it join that cluster as a new member"
        ),
        FirstStartWait::Absent(member) => tracing::warn!(
            %member,
            "this member has no data, and waits for an initial member that may have some; start \
             that member, or check its address; a cluster begins only once all have answered"
        ),
        FirstStartWait::Election => tracing::warn!(
            "this member has no data, and not all initial members agree that there is no cluster \
             yet; read their logs"
        ),
        FirstStartWait::Consent | FirstStartWait::Listening => {}
    }
}
