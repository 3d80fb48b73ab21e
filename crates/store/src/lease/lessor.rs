//! Counts down leases while this member leads, as a sans-I/O component.
//!
//! Renewals are not logged, so a new leader does not know when each lease was last renewed. To end
//! no lease early, it counts from the remaining TTL in the store plus one election timeout, during
//! which the previous leader may have confirmed renewals. Frequent elections would then keep a long
//! lease alive for ever, so the leader regularly writes the remaining TTL to the log as a
//! *checkpoint*. A former leader that still runs also passes on what remains ([`Handover`]).
//!
//! Invariants:
//! 1. The lessor counts only after applying an entry of its own term. Until then, its store may
//!    lack the last checkpoint.
//! 2. A renewal waits once the lease's expiry has been proposed.
//! 3. A renewal writes no log entry if the store has the lease's full TTL and no checkpoint in
//!    flight would reduce that.
//! 4. At most one batch of expiries and one batch of checkpoints are in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jangada_kv::{Lease, LeaseChange, LeaseCommand, LeaseUid, ReadHandle};
use jangada_ops::{Handover, Remainder};

/// The most leases that one entry revokes. With one key each, that blocks other writes for about a
/// millisecond. The next batch waits for the commit, so that other writes can go in between.
const EXPIRY_BATCH_LEASES_MAX: usize = 512;

/// A batch of expiries takes no further lease once it deletes this many keys, because one lease may
/// have many.
const EXPIRY_BATCH_KEYS_MAX: usize = 2048;

/// How often remaining TTLs are checkpointed, as in etcd. A leader change extends a lease by at
/// most this much.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The most leases in one checkpoint entry, which then takes some 20 KB.
const CHECKPOINTS_MAX: usize = 1024;

/// The delay before a failed proposal is repeated.
const RETRY_DELAY_US: u64 = 500_000;

const SECOND_US: u64 = 1_000_000;

/// A command that the driver must propose.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LeaseProposal {
    /// Identifies the proposal in [`Lessor::done`].
    pub(crate) number: u64,
    /// The only term in which it may enter the log.
    pub(crate) term: u64,
    pub(crate) command: LeaseCommand,
}

/// The result of an attempt to renew a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Renewal {
    /// The lease has this many seconds left.
    Renewed(i64),
    /// The lease does not exist.
    Gone,
    /// A command is in flight; retry after the next step.
    Wait,
    /// This member does not lead, or has applied no entry of its term.
    NotLeading,
}

/// The lessor of one member.
#[derive(Debug)]
pub struct Lessor {
    election_timeout_us: u64,
    checkpoint_interval_us: u64,
    /// The countdowns, while this member leads.
    leading: Option<Leading>,
    /// What remained when this member last stopped counting, until the driver takes it.
    handover: Option<Handover>,
    /// The number of the newest proposal.
    last_proposal: u64,
    expired: u64,
}

/// The lessor's state for one term of leadership.
#[derive(Debug)]
struct Leading {
    term: u64,
    /// The lease time of the last step.
    now_us: u64,
    checkpoint_interval_us: u64,
    /// All leases, by ID.
    leases: BTreeMap<i64, CountedLease>,
    /// Deadline in microseconds and ID of each lease whose expiry is not proposed yet.
    due: BTreeSet<(u64, i64)>,
    /// Time in microseconds and lease ID of each scheduled checkpoint.
    checkpoints: BTreeSet<(u64, i64)>,
    /// Leases whose renewal waits for a checkpoint of the full TTL.
    awaiting_full_ttl: BTreeSet<i64>,
    expiries_in_flight: InFlight,
    checkpoints_in_flight: InFlight,
}

/// A lease with its countdown.
#[derive(Clone, Debug)]
struct CountedLease {
    /// The lease as the store has it.
    lease: Lease,
    deadline_us: u64,
    /// When its next checkpoint is due; `None` if it expires before that.
    checkpoint_us: Option<u64>,
    /// Whether its expiry has been proposed (invariant 2).
    ending: bool,
    /// Whether it is from an earlier term, and this leader has not renewed it.
    is_inherited: bool,
    /// The number of a checkpoint proposal with an unknown outcome.
    checkpoint_in_flight: Option<u64>,
}

/// The one batch of expiries or checkpoints that may be in flight (invariant 4).
#[derive(Debug, Default)]
struct InFlight {
    /// The proposal's number, and the IDs of its leases.
    proposal: Option<(u64, Vec<i64>)>,
    /// The earliest time for the next proposal.
    not_before_us: u64,
}

impl InFlight {
    fn may_propose(&self, now_us: u64) -> bool {
        self.proposal.is_none() && now_us >= self.not_before_us
    }
}

impl Lessor {
    /// Creates an idle lessor.
    #[must_use]
    pub fn new(election_timeout: Duration) -> Lessor {
        Lessor {
            election_timeout_us: micros(election_timeout),
            checkpoint_interval_us: micros(CHECKPOINT_INTERVAL),
            leading: None,
            handover: None,
            last_proposal: 0,
            expired: 0,
        }
    }

    /// Overrides how often remaining TTLs are checkpointed.
    #[must_use]
    pub fn checkpoint_every(mut self, interval: Duration) -> Lessor {
        self.checkpoint_interval_us = micros(interval);
        self
    }

    /// Expiries since the member started.
    #[must_use]
    pub(crate) fn expired(&self) -> u64 {
        self.expired
    }

    /// Appends the commands that are due to `proposals`. `now_us` is the lease time, here and in
    /// all other methods. `leads_in` is this member's term as leader, once it has applied an entry
    /// of that term.
    pub(crate) fn step(
        &mut self,
        now_us: u64,
        leads_in: Option<u64>,
        store: &ReadHandle,
        proposals: &mut Vec<LeaseProposal>,
    ) {
        if self.leading.as_ref().map(|leading| leading.term) != leads_in {
            self.lead(now_us, leads_in, store);
        }
        let Some(leading) = &mut self.leading else { return };
        leading.now_us = now_us;
        match store.lease_changes() {
            Some(changes) => {
                changes.into_iter().for_each(|change| leading.apply_change(now_us, change))
            }
            None => leading.resync(now_us, store.subscribe_to_leases()),
        }
        if let Some(proposal) = leading.propose_expiries(now_us, self.last_proposal + 1, store) {
            self.last_proposal += 1;
            proposals.push(proposal);
        }
        if let Some(proposal) = leading.propose_checkpoints(now_us, self.last_proposal + 1) {
            self.last_proposal += 1;
            proposals.push(proposal);
        }
    }

    /// Reports a proposal's outcome. `applied` is false if it failed or is in doubt.
    pub(crate) fn done(&mut self, now_us: u64, number: u64, applied: bool) {
        let Some(leading) = &mut self.leading else { return };
        let not_before_us = if applied { now_us } else { now_us + RETRY_DELAY_US };
        if let Some((_, ids)) =
            leading.expiries_in_flight.proposal.take_if(|(in_flight, _)| *in_flight == number)
        {
            leading.expiries_in_flight.not_before_us = not_before_us;
            if applied {
                self.expired += ids.len() as u64;
            }
            for id in ids {
                leading.requeue_expiry(id);
            }
        }
        if let Some((_, ids)) =
            leading.checkpoints_in_flight.proposal.take_if(|(in_flight, _)| *in_flight == number)
        {
            leading.checkpoints_in_flight.not_before_us = not_before_us;
            for id in ids.iter().filter(|_| applied) {
                if let Some(counted) = leading.leases.get_mut(id) {
                    counted
                        .checkpoint_in_flight
                        .take_if(|checkpoint_in_flight| *checkpoint_in_flight == number);
                }
            }
        }
    }

    /// Renews a lease. Since the request arrived, the caller must have confirmed this member's
    /// leadership, applied everything committed by then, and called [`Lessor::step`].
    pub(crate) fn renew(&mut self, now_us: u64, id: i64) -> Renewal {
        let Some(leading) = &mut self.leading else { return Renewal::NotLeading };
        let Some(counted) = leading.leases.get_mut(&id) else { return Renewal::Gone };
        if counted.ending {
            return Renewal::Wait; // invariant 2
        }
        let ttl = counted.lease.ttl;
        if counted.lease.remaining < ttl || counted.checkpoint_in_flight.is_some() {
            leading.awaiting_full_ttl.insert(id); // invariant 3
            return Renewal::Wait;
        }
        counted.is_inherited = false;
        leading.set_deadline(now_us, id, ttl, 0);
        Renewal::Renewed(ttl)
    }

    /// What remained of the leases when this member stopped leading, once.
    pub(crate) fn take_handover(&mut self) -> Option<Handover> {
        self.handover.take()
    }

    /// Shortens the leases in a former leader's call. Returns whether this leader may accept it.
    pub(crate) fn take_over(&mut self, now_us: u64, call: &[u8]) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        let Some(remainders) = Handover::accept(call, leading.term) else { return false };
        for Remainder { id, instance, left } in remainders {
            let left_us = micros(left).saturating_add(self.election_timeout_us);
            let is_shorter = |counted: &CountedLease| {
                let is_untouched = counted.is_inherited && counted.lease.uid.granted == instance;
                is_untouched && now_us.saturating_add(left_us) < counted.deadline_us
            };
            if leading.leases.get(&id).is_some_and(is_shorter) {
                leading.set_deadline(now_us, id, 0, left_us);
            }
        }
        true
    }

    /// The remaining seconds; `None` for an unknown lease, or if this member does not lead.
    #[must_use]
    pub(crate) fn remaining(&self, now_us: u64, id: i64) -> Option<i64> {
        let counted = self.leading.as_ref()?.leases.get(&id)?;
        let left = counted.deadline_us.saturating_sub(now_us) / SECOND_US;
        Some(i64::try_from(left).unwrap_or(i64::MAX).min(counted.lease.ttl))
    }

    #[must_use]
    pub(crate) fn leads_in(&self) -> Option<u64> {
        self.leading.as_ref().map(|leading| leading.term)
    }

    /// Starts counting for the term `leads_in`, or stops if that is `None`.
    fn lead(&mut self, now_us: u64, leads_in: Option<u64>, store: &ReadHandle) {
        let former = self.leading.take();
        let Some(term) = leads_in else {
            self.handover = former.map(|former| former.into_handover(self.election_timeout_us));
            store.unsubscribe_from_leases();
            return;
        };
        let mut leading = Leading {
            term,
            now_us,
            checkpoint_interval_us: self.checkpoint_interval_us,
            leases: BTreeMap::new(),
            due: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            awaiting_full_ttl: BTreeSet::new(),
            expiries_in_flight: InFlight::default(),
            checkpoints_in_flight: InFlight::default(),
        };
        for lease in store.subscribe_to_leases() {
            leading.add(lease);
            leading.set_deadline(now_us, lease.uid.id, lease.remaining, self.election_timeout_us);
        }
        leading.leases.values_mut().for_each(|counted| counted.is_inherited = true);
        self.leading = Some(leading);
    }
}

impl Leading {
    /// Leaves out the `grace_us` that inherited leases have had, which would otherwise add up.
    fn into_handover(self, grace_us: u64) -> Handover {
        let remainder = |counted: CountedLease| {
            let LeaseUid { id, granted } = counted.lease.uid;
            let spent_us = self.now_us + if counted.is_inherited { grace_us } else { 0 };
            let left = Duration::from_micros(counted.deadline_us.saturating_sub(spent_us));
            Remainder { id, instance: granted, left }
        };
        let mut remainders: Vec<Remainder> = self.leases.into_values().map(remainder).collect();
        remainders.sort_by_key(|remainder| remainder.left);
        Handover { term: self.term, remainders }
    }

    fn add(&mut self, lease: Lease) {
        let counted = CountedLease {
            lease,
            deadline_us: 0,
            checkpoint_us: None,
            ending: false,
            is_inherited: false,
            checkpoint_in_flight: None,
        };
        self.leases.insert(lease.uid.id, counted);
    }

    /// Sets a lease's deadline to `seconds` plus `more_us` from now.
    fn set_deadline(&mut self, now_us: u64, id: i64, seconds: i64, more_us: u64) {
        let Some(counted) = self.leases.get_mut(&id) else { return };
        self.due.remove(&(counted.deadline_us, id));
        let seconds = u64::try_from(seconds).unwrap_or_default();
        let left_us = seconds.saturating_mul(SECOND_US).saturating_add(more_us);
        counted.deadline_us = now_us.saturating_add(left_us);
        self.due.insert((counted.deadline_us, id));
        self.plan_checkpoint(now_us, id);
    }

    /// Schedules a lease's next checkpoint, unless the lease expires before it.
    fn plan_checkpoint(&mut self, now_us: u64, id: i64) {
        let Some(counted) = self.leases.get_mut(&id) else { return };
        if let Some(at_us) = counted.checkpoint_us.take() {
            self.checkpoints.remove(&(at_us, id));
        }
        let at_us = now_us + self.checkpoint_interval_us;
        if at_us < counted.deadline_us {
            counted.checkpoint_us = Some(at_us);
            self.checkpoints.insert((at_us, id));
        }
    }

    fn apply_change(&mut self, now_us: u64, change: LeaseChange) {
        match change {
            LeaseChange::Removed(lease) => {
                if self.knows(lease.uid) {
                    self.remove(lease.uid.id);
                }
            }
            LeaseChange::Updated(lease) if self.knows(lease.uid) => {
                let counted = self.leases.get_mut(&lease.uid.id);
                counted.expect("a known lease is counted").lease = lease;
            }
            LeaseChange::Updated(lease) => {
                self.remove(lease.uid.id);
                self.add(lease);
                self.set_deadline(now_us, lease.uid.id, lease.ttl, 0);
            }
        }
    }

    fn knows(&self, uid: LeaseUid) -> bool {
        self.leases.get(&uid.id).is_some_and(|counted| counted.lease.uid == uid)
    }

    fn remove(&mut self, id: i64) {
        if let Some(counted) = self.leases.remove(&id) {
            self.due.remove(&(counted.deadline_us, id));
            if let Some(at_us) = counted.checkpoint_us {
                self.checkpoints.remove(&(at_us, id));
            }
        }
        self.awaiting_full_ttl.remove(&id);
    }

    /// Replaces the known leases with a full list, after more changes than the store keeps. New
    /// leases get their full TTL.
    fn resync(&mut self, now_us: u64, leases: Vec<Lease>) {
        let existing: BTreeSet<LeaseUid> = leases.iter().map(|lease| lease.uid).collect();
        let known = self.leases.values().map(|counted| counted.lease.uid);
        let gone: Vec<i64> =
            known.filter(|uid| !existing.contains(uid)).map(|uid| uid.id).collect();
        gone.into_iter().for_each(|id| self.remove(id));
        leases.into_iter().for_each(|lease| self.apply_change(now_us, LeaseChange::Updated(lease)));
    }

    /// Builds a proposal that revokes the leases past their deadline (invariant 4).
    fn propose_expiries(
        &mut self,
        now_us: u64,
        number: u64,
        store: &ReadHandle,
    ) -> Option<LeaseProposal> {
        let is_due = self.due.first().is_some_and(|(deadline_us, _)| *deadline_us <= now_us);
        if !is_due || !self.expiries_in_flight.may_propose(now_us) {
            return None;
        }
        let guard = store.read();
        let (mut leases, mut keys) = (Vec::new(), 0);
        while leases.len() < EXPIRY_BATCH_LEASES_MAX && keys < EXPIRY_BATCH_KEYS_MAX {
            let Some((deadline_us, id)) = self.due.first().copied() else { break };
            if now_us < deadline_us {
                break;
            }
            self.due.pop_first();
            let counted = self.leases.get_mut(&id).expect("what is due is counted");
            counted.ending = true;
            keys += guard.lease_keys(id).map_or(0, |keys| keys.len());
            leases.push(counted.lease.uid);
        }
        let ids = leases.iter().map(|uid| uid.id).collect();
        self.expiries_in_flight.proposal = Some((number, ids));
        let term = self.term;
        Some(LeaseProposal { number, term, command: LeaseCommand::Expire { term, leases } })
    }

    /// Schedules an expiry again if its lease still exists. The lease cannot be renewed meanwhile,
    /// because the first proposal may still take effect.
    fn requeue_expiry(&mut self, id: i64) {
        if let Some(counted) = self.leases.get(&id)
            && counted.ending
        {
            self.due.insert((counted.deadline_us, id));
        }
    }

    /// Builds a proposal of checkpoints. Full TTLs that a renewal waits for come before the
    /// periodic checkpoints of long leases.
    fn propose_checkpoints(&mut self, now_us: u64, number: u64) -> Option<LeaseProposal> {
        if !self.checkpoints_in_flight.may_propose(now_us) {
            return None;
        }
        let mut leases = Vec::new();
        while leases.len() < CHECKPOINTS_MAX
            && let Some(id) = self.awaiting_full_ttl.pop_first()
        {
            let counted = self.leases.get_mut(&id).expect("a removed lease is not in the queue");
            // An earlier checkpoint may have written the full TTL already.
            let is_full = counted.lease.remaining == counted.lease.ttl
                && counted.checkpoint_in_flight.is_none();
            if !counted.ending && !is_full {
                counted.checkpoint_in_flight = Some(number);
                leases.push((counted.lease.uid, counted.lease.ttl));
            }
        }
        while leases.len() < CHECKPOINTS_MAX
            && let Some((at_us, id)) = self.checkpoints.first().copied()
            && at_us <= now_us
        {
            self.checkpoints.pop_first();
            let counted = self.leases.get_mut(&id).expect("a scheduled lease is counted");
            counted.checkpoint_us = None;
            if counted.ending || counted.checkpoint_in_flight == Some(number) {
                continue;
            }
            let left = counted.deadline_us.saturating_sub(now_us).div_ceil(SECOND_US);
            let left = i64::try_from(left).unwrap_or(i64::MAX).clamp(1, counted.lease.ttl);
            counted.checkpoint_in_flight = Some(number);
            leases.push((counted.lease.uid, left));
            self.plan_checkpoint(now_us, id);
        }
        if leases.is_empty() {
            return None;
        }
        let ids = leases.iter().map(|(uid, _)| uid.id).collect();
        self.checkpoints_in_flight.proposal = Some((number, ids));
        let term = self.term;
        Some(LeaseProposal { number, term, command: LeaseCommand::Checkpoint { term, leases } })
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
#[path = "lessor_tests.rs"]
mod tests;
