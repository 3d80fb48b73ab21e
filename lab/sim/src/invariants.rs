//! **Unstable.** The safety invariants that must hold at every step, across all members: figure 3
//! of the paper, and the durability that figure 2 demands before a message is sent.

use std::collections::{BTreeMap, BTreeSet};

use jangada::driver::LogBatch;
use jangada_entry::ProposalId;
use jangada_raft::{
    AppendOutcome, Configuration, HardState, Index, LogId, LogIdRange, Message, NodeId, RoleKind,
    SoftState, Term,
};
use jangada_wal::Recovered;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{invariant} is violated: {seen}")]
pub struct Violation {
    /// The invariant.
    pub invariant: &'static str,
    /// The observed values.
    pub seen: String,
}

pub(crate) fn require(
    holds: bool,
    invariant: &'static str,
    seen: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { invariant, seen: seen() }) }
}

/// A command as a state machine applied it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppliedCommand {
    /// The entry's log ID.
    pub log_id: LogId,
    /// The checksum of the command.
    pub payload_crc: u32,
    /// The cluster time at which it was applied, in milliseconds.
    pub time_ms: u64,
    /// Identifies the proposal.
    pub proposal_id: ProposalId,
    /// The digest of its effects.
    pub digest: u64,
}

/// The state that a member's disk is known to hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Durable {
    /// Term and vote.
    pub hard_state: HardState,
    /// The last log ID.
    pub last: LogId,
}

/// The terms of all entries of a log, from index 1. Purged entries stay, because the state machine
/// holds their effects.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Names {
    terms: Vec<Term>,
}

impl Names {
    fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.get((index.0 as usize).checked_sub(1)?).copied()
    }

    /// Returns the first index whose entry was replaced or removed.
    fn splice(&mut self, after: Index, terms: &[Term]) -> Option<Index> {
        let after = (after.0 as usize).min(self.terms.len());
        let behind = &self.terms[after..];
        let same = behind.iter().zip(terms).take_while(|(one, other)| one == other).count();
        let lost = (same < behind.len()).then_some(Index((after + same) as u64 + 1));
        self.terms.truncate(after + same);
        self.terms.extend_from_slice(&terms[same..]);
        lost
    }
}

/// The contents of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Written {
    /// What its last completed write has made durable.
    pub durable: Durable,
    /// The batch first truncates the log after this entry.
    pub after: Index,
    /// The terms of the entries that the batch appends.
    pub terms: Vec<Term>,
    /// Set if the batch first resets the log to a snapshot: the snapshot's last index, which is
    /// committed.
    pub reset: Option<Index>,
}

impl Written {
    /// Returns the first index whose entry was replaced or removed. Entries that a snapshot covers
    /// stay, because the state machine holds them.
    fn splice_into(&self, names: &mut Names, committed: &[Term]) -> Option<Index> {
        let of_snapshot = self.reset.and_then(|last| {
            let covered = (last.0 as usize).min(committed.len());
            names.splice(Index(0), &committed[..covered])
        });
        let lost = names.splice(self.after, &self.terms);
        of_snapshot.into_iter().chain(lost).min()
    }
}

impl Written {
    /// The entries after `last` that were written before the member ran, if any.
    pub(crate) fn since(last: LogId, recovered: &Recovered) -> Option<Written> {
        let Recovered { hard_state, range, .. } = recovered;
        let durable = Durable { hard_state: *hard_state, last: range.last_log_id() };
        let terms =
            (last.index.0 + 1..=range.last.0).filter_map(|index| range.term_at(Index(index)));
        let terms: Vec<Term> = terms.collect();
        (durable.last != last).then_some(Written { durable, after: last.index, terms, reset: None })
    }

    /// The entry of `term` that the only voter appends after `last` before its member runs.
    pub(crate) fn alone(member: NodeId, term: Term, last: LogId) -> Written {
        let hard_state = HardState { term, vote: Some(member) };
        let durable = Durable { hard_state, last: LogId { index: last.index.next(), term } };
        Written { durable, after: last.index, terms: vec![term], reset: None }
    }
}

impl From<&LogBatch> for Written {
    fn from(batch: &LogBatch) -> Written {
        let durable = Durable { hard_state: batch.hard_state, last: batch.last };
        let terms = batch.entries.iter().map(|entry| entry.log_id().term).collect();
        let reset = batch.reset.as_ref().map(|reset| reset.0.index);
        Written { durable, after: batch.after, terms, reset }
    }
}

/// What the checks know about one member.
#[derive(Clone, Debug, Default)]
struct Known {
    durable: Durable,
    /// The terms of its durable log.
    names: Names,
    /// The batch that is being written, and may or may not be durable.
    in_flight: Option<Written>,
    /// Whether corruption may have destroyed durable data.
    corrupted: bool,
    /// The newest term of the current process. This field and the next two start again at a
    /// restart.
    term: Term,
    commit: Index,
    applied: Index,
}

/// The observations of a run so far.
#[derive(Clone, Debug, Default)]
pub struct Invariants {
    /// The leader of each term.
    leaders: BTreeMap<Term, NodeId>,
    /// The candidates for which each member has voted in each term. Only a copied member may have
    /// several.
    votes: BTreeMap<(NodeId, Term), BTreeSet<NodeId>>,
    /// The terms of the committed entries, from index 1.
    committed: Vec<Term>,
    /// The applied commands by index; `None` if the entry is not applied yet or is no command.
    commands: Vec<Option<AppliedCommand>>,
    commands_seen: usize,
    /// Indexes whose recorded digest comes from a diverged state machine, until another one applies
    /// the command.
    unsure: BTreeSet<Index>,
    /// The index at which each proposal was applied, by boot ID and sequence number.
    origins: BTreeMap<(u64, u64), Index>,
    /// The proposals that were rejected, and therefore must never be applied.
    refused: BTreeSet<(u64, u64)>,
    /// The index and the cluster time of the last command.
    time_last: (Index, u64),
    /// The running hash at each index, as the first member reported it.
    hashes: Vec<Option<u64>>,
    /// The highest index of a command that was acknowledged to a client.
    acknowledged: Index,
    members: BTreeMap<NodeId, Known>,
    /// The hosts that run a clone of a member, with that member.
    clones: BTreeMap<NodeId, NodeId>,
    /// Members that run, or ran, on a copy of their disk, and have not recovered since.
    copied: BTreeSet<NodeId>,
    /// The terms that members led before their disks were restored from older images.
    forgotten: BTreeSet<(NodeId, Term)>,
    /// The first term whose leader had no quorum without such a member.
    led_by_copies: Option<Term>,
    /// The newest configuration known to be committed, and the later ones in the logs of leaders.
    /// If empty, the quorum checks are skipped.
    configurations: Vec<(LogId, Configuration)>,
}

fn place_for<T>(list: &mut Vec<Option<T>>, index: Index) -> &mut Option<T> {
    let place = index.0 as usize;
    if list.len() <= place {
        list.resize_with(place + 1, || None);
    }
    &mut list[place]
}

impl Invariants {
    /// No observations yet, and an unknown configuration.
    #[must_use]
    pub fn new() -> Invariants {
        Invariants::default()
    }

    /// No observations yet of a cluster whose voters are these members.
    #[must_use]
    pub fn of(members: &[NodeId]) -> Invariants {
        let first = Configuration::of_voters(members.iter().copied());
        Invariants { configurations: vec![(LogId::default(), first)], ..Invariants::default() }
    }

    /// The observations for a new group whose log continues this one's after the entry `index`, as
    /// after a split. Its members are new, and have no entry yet.
    #[must_use]
    pub fn fork(&self, index: Index) -> Invariants {
        let entries = index.0 as usize;
        Invariants {
            committed: self.committed.iter().take(entries).copied().collect(),
            hashes: self.hashes.iter().take(entries + 1).copied().collect(),
            ..Invariants::default()
        }
    }

    /// Whether an entry is committed; `None` if that is undecided. It never will be if another term
    /// is committed at its index, or if a later term has committed entries.
    fn is_committed(&self, log_id: LogId) -> Option<bool> {
        let Some(place) = log_id.index.0.checked_sub(1) else { return Some(true) };
        match self.committed.get(place as usize) {
            Some(term) => Some(*term == log_id.term),
            None => self.committed.last().filter(|last| log_id.term < **last).map(|_| false),
        }
    }

    /// The configurations that may be in force: the newest committed one, and all later ones that
    /// may still commit.
    fn in_force(&self) -> impl Iterator<Item = &Configuration> {
        let log_ids = self.configurations.iter().map(|(at, _)| *at);
        let committed = log_ids.filter(|at| self.is_committed(*at) == Some(true));
        let newest = committed.map(|at| at.index).max().unwrap_or_default();
        let behind = self
            .configurations
            .iter()
            .filter(move |(at, _)| newest <= at.index && self.is_committed(*at) != Some(false));
        behind.map(|(_, configuration)| configuration)
    }

    /// Whether the member belongs to any configuration that may be in force.
    #[must_use]
    pub fn is_member(&self, member: NodeId) -> bool {
        self.in_force().any(|configuration| configuration.members().any(|id| id == member))
    }

    pub(crate) fn have_quorum(&self, holds: impl Fn(NodeId) -> bool) -> bool {
        let mut known = self.in_force().peekable();
        known.peek().is_some() && known.all(|configuration| configuration.is_quorum(&holds))
    }

    /// The newest configuration known to be committed.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        let committed =
            self.configurations.iter().filter(|(at, _)| self.is_committed(*at) == Some(true));
        committed.max_by_key(|(at, _)| at.index).map(|(_, configuration)| configuration)
    }

    /// Records that a leader uses this configuration, whose entry has this log ID. Returns whether
    /// it is new.
    pub fn record_configuration(&mut self, log_id: LogId, configuration: &Configuration) -> bool {
        if self.configurations.iter().any(|(known, _)| *known == log_id) {
            return false;
        }
        // Later terms have overwritten earlier configurations at this index and after it, unless
        // they are committed (§6).
        let rolled_back: Vec<LogId> = self
            .configurations
            .iter()
            .map(|(known, _)| *known)
            .filter(|known| log_id.index <= known.index && known.term < log_id.term)
            .filter(|known| self.is_committed(*known) != Some(true))
            .collect();
        self.configurations.retain(|(known, _)| !rolled_back.contains(known));
        self.configurations.push((log_id, configuration.clone()));
        true
    }

    /// The highest index known to be committed.
    #[must_use]
    pub fn committed(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// How many commands at least one member has applied.
    #[must_use]
    pub fn commands(&self) -> usize {
        self.commands_seen
    }

    /// The index of this proposal's command, if a member has applied it.
    #[must_use]
    pub fn place_of(&self, proposal_id: ProposalId) -> Option<Index> {
        self.origins.get(&(proposal_id.boot_id, proposal_id.sequence)).copied()
    }

    /// Records that a member begins to write a batch.
    pub fn begin_write(&mut self, member: NodeId, batch: Written) {
        self.members.entry(member).or_default().in_flight = Some(batch);
    }

    /// Records that the batch is durable.
    ///
    /// # Errors
    /// If it replaces an acknowledged entry that a quorum of the disks must keep.
    pub fn finish_write(&mut self, member: NodeId) -> Result<(), Violation> {
        let known = self.members.entry(member).or_default();
        let Some(in_flight) = known.in_flight.take() else { return Ok(()) };
        known.durable = in_flight.durable;
        let lost = in_flight.splice_into(&mut known.names, &self.committed);
        self.check_still_on_quorum(lost)
    }

    /// Records that a member's disk has lost durable data. The member still counts as a holder of
    /// its entries, and the [`Ledger`](crate::disk::ledger::Ledger) checks the consequences.
    pub fn corrupted(&mut self, member: NodeId) {
        self.members.entry(member).or_default().corrupted = true;
    }

    pub(crate) fn rolled_back(&mut self, member: NodeId) {
        self.copied(member);
        let led = self.leaders.iter().filter(|(_, leader)| **leader == member);
        self.forgotten.extend(led.map(|(term, _)| (member, *term)));
    }

    /// Records that a rolled-back member has recovered, so that what it forgot excuses nothing from
    /// now on. It may repeat a term's vote, because its earlier votes can no longer elect a leader.
    pub(crate) fn recovered(&mut self, member: NodeId) {
        if self.copied.remove(&member) {
            self.forgotten.retain(|(leader, _)| *leader != member);
            self.votes.retain(|(voter, _), _| *voter != member);
        }
    }

    /// Records that a member's disk was rolled back or cloned, so its earlier promises may no
    /// longer hold.
    pub fn copied(&mut self, member: NodeId) {
        self.copied.insert(member);
        self.corrupted(member);
    }

    /// The first term whose leader needed the vote of a copied member. Such a member may have voted
    /// twice in that term, or lost acknowledged entries. Peers cannot detect that before one of
    /// them has met both copies. No guarantee holds from this term on (`docs/adr/005`).
    pub(crate) fn led_by_copies(&self) -> Option<Term> {
        self.led_by_copies
    }

    /// Notes whether a leader could only have been elected with the vote of a copied member.
    fn record_election(&mut self, leader: NodeId, term: Term) {
        if self.forgotten.contains(&(leader, term)) {
            self.led_by_copies.get_or_insert(term);
        }
        // This term may already have another leader, which received the forgotten vote.
        if self.copied.is_empty() || self.leaders.get(&term) == Some(&leader) {
            return;
        }
        let leader = self.clones.get(&leader).copied().unwrap_or(leader);
        let votes = |voter: NodeId| {
            let voted = self.votes.get(&(voter, term)).is_some_and(|votes| votes.contains(&leader));
            !self.copied.contains(&voter) && (voted || voter == leader)
        };
        if !self.have_quorum(votes) {
            self.led_by_copies.get_or_insert(term);
        }
    }

    /// The state of a cluster that was restored from a backup, which its first entry represents.
    pub(crate) fn restored(members: &[NodeId], configuration: Configuration) -> Invariants {
        let first = LogId { index: Index(1), term: Term(1).after_restore(Some(0)) };
        let hard_state = HardState { term: first.term, vote: None };
        let known = Known {
            durable: Durable { hard_state, last: first },
            names: Names { terms: vec![first.term] },
            ..Known::default()
        };
        Invariants {
            committed: vec![first.term],
            configurations: vec![(first, configuration)],
            members: members.iter().map(|member| (*member, known.clone())).collect(),
            ..Invariants::default()
        }
    }

    /// Records that a member has opened this log after it was forced to be the only voter. The
    /// other members must not be checked any more. Returns the last committed entry that it holds.
    pub fn forced(&mut self, member: NodeId, hard_state: HardState, log: &LogIdRange) -> Index {
        let known = self.members.entry(member).or_default();
        // The forced entries were written outside any batch, so the log is taken as it is.
        let was_corrupted = std::mem::replace(&mut known.corrupted, true);
        self.check_recovery(member, hard_state, log).expect("a corrupted disk may hold any log");
        self.members.entry(member).or_default().corrupted = was_corrupted;
        self.keep_only(member)
    }

    /// Records that a running member was forced, and that others go on beside it. The committed
    /// entries that its log lacks are given up. Returns the last committed entry that it holds.
    pub fn forced_in_place(&mut self, log: &dyn Fn(Index) -> Option<Term>, start: Index) -> Index {
        let is_held = |(index, term): &(u64, &Term)| {
            Index(*index) <= start || log(Index(*index)) == Some(**term)
        };
        let held = (1..).zip(&self.committed).take_while(is_held).count();
        self.committed.truncate(held);
        self.hashes.truncate(held + 1);
        Index(held as u64)
    }

    /// Makes the survivor the only voter. Returns the last committed entry that it holds.
    pub(crate) fn keep_only(&mut self, survivor: NodeId) -> Index {
        let known = self.members.remove(&survivor).unwrap_or_default();
        let pairs = known.names.terms.iter().zip(&self.committed);
        let held = pairs.take_while(|(one, other)| one == other).count();
        let last = Index(held as u64);
        let mut past = std::mem::take(self);
        past.committed.truncate(held);
        past.commands.truncate(held + 1);
        past.hashes.truncate(held + 1);
        past.origins.retain(|_, index| *index <= last);
        let newest = past.commands.iter().rev().flatten().next();
        *self = Invariants {
            time_last: newest
                .map_or_else(Default::default, |command| (command.log_id.index, command.time_ms)),
            commands_seen: past.commands_seen,
            committed: past.committed,
            commands: past.commands,
            hashes: past.hashes,
            origins: past.origins,
            refused: past.refused,
            acknowledged: past.acknowledged.min(last),
            members: BTreeMap::from([(survivor, known)]),
            ..Invariants::default()
        };
        last
    }

    pub(crate) fn record_clone(&mut self, machine: NodeId, member: NodeId) {
        self.clones.insert(machine, member);
        self.corrupted(machine);
    }

    /// Checks the state that a member's disk would have if it lost all unsynced data now.
    ///
    /// # Errors
    /// If durable data is missing or differs.
    pub fn check_disk(
        &self,
        member: NodeId,
        hard_state: HardState,
        log: &LogIdRange,
    ) -> Result<(), Violation> {
        let Some(known) = self.members.get(&member).filter(|known| !known.corrupted) else {
            return Ok(());
        };
        let found = Durable { hard_state, last: log.last_log_id() };
        let base = log.prev.index.0 as usize;
        let is_behind = known.names.term_at(log.prev.index) != Some(log.prev.term);
        if base > 0 && is_behind && self.committed.get(base - 1) == Some(&log.prev.term) {
            // The state machine has installed a snapshot, and the log is not reset to it yet.
            return Ok(());
        }
        // The batch in flight may be durable as well. The log also reports a lack of space when the
        // batch itself fitted and only the space for later ones is missing.
        let there = known.in_flight.as_ref().filter(|batch| batch.durable == found);
        require(
            known.durable == found || there.is_some(),
            "what is durable is on the disk",
            || {
                format!(
                    "member {member} has made {:?} durable, its disk holds {found:?}",
                    known.durable
                )
            },
        )?;
        let mut names = known.names.clone();
        if let Some(batch) = there {
            batch.splice_into(&mut names, &self.committed);
        }
        let other = (log.prev.index.0 + 1..=log.last.0)
            .map(Index)
            .find(|index| log.term_at(*index) != names.term_at(*index));
        require(other.is_none(), "what is durable is on the disk", || {
            format!("member {member}'s disk holds another entry at {other:?} than was made durable")
        })
    }

    /// Checks that a quorum of the disks still holds every acknowledged entry from `lost` on.
    fn check_still_on_quorum(&self, lost: Option<Index>) -> Result<(), Violation> {
        let Some(lost) = lost else { return Ok(()) };
        for index in lost.0..=self.acknowledged.0 {
            self.check_on_quorum(Index(index))?;
        }
        Ok(())
    }

    /// Checks that a quorum of the disks holds an acknowledged entry, on which leader completeness
    /// rests (figure 3).
    fn check_on_quorum(&self, index: Index) -> Result<(), Violation> {
        let Some(command) = self.commands.get(index.0 as usize).and_then(Option::as_ref) else {
            return Ok(());
        };
        let term = Some(command.log_id.term);
        let holds = |member: NodeId| {
            let known = self.members.get(&member);
            known.is_some_and(|known| known.corrupted || known.names.term_at(index) == term)
        };
        // A configuration is in force once it is appended (§6). The leader may therefore have used
        // any configuration after the last committed one.
        let held = self.in_force().any(|members| members.is_quorum(holds));
        let asked = !self.configurations.is_empty();
        require(!asked || held, "what is acknowledged is on a quorum of disks", || {
            let holders: Vec<NodeId> =
                self.members.keys().copied().filter(|member| holds(*member)).collect();
            format!(
                "entry {index} is acknowledged and durable on {holders:?}, asked are {:?}",
                self.configurations
            )
        })
    }

    /// Checks the log that a member has recovered at its start.
    ///
    /// # Errors
    /// If durable entries are missing, or it contains an entry that was never written.
    pub fn check_recovery(
        &mut self,
        member: NodeId,
        hard_state: HardState,
        log: &LogIdRange,
    ) -> Result<(), Violation> {
        let known = self.members.entry(member).or_default();
        let found = Durable { hard_state, last: log.last_log_id() };
        let mut in_flight = known.in_flight.take();
        // The process crashed between the installation of a snapshot and the reset of its log.
        // Opening the log completes the reset.
        let base = log.prev.index.0 as usize;
        let is_behind = known.names.term_at(log.prev.index) != Some(log.prev.term);
        if base > 0 && is_behind && self.committed.get(base - 1) == Some(&log.prev.term) {
            known.names.splice(Index(0), &self.committed[..base]);
            known.durable.last = log.prev;
            // An earlier batch may have been written too. The reset leaves its term and vote.
            let is_replaced = |batch: &mut Written| {
                batch.durable.hard_state == hard_state && batch.durable.last.index < log.prev.index
            };
            if in_flight.take_if(is_replaced).is_some() {
                known.durable.hard_state = hard_state;
            }
        }
        let known_to_be = known.durable;
        let written = in_flight.as_ref().is_some_and(|batch| batch.durable == found);
        let expected = known_to_be == found || written;
        if known_to_be != found
            && let Some(batch) = in_flight.as_ref().filter(|_| written)
        {
            batch.splice_into(&mut known.names, &self.committed);
        }
        let terms: Vec<Term> = (log.prev.index.0 + 1..=log.last.0)
            .filter_map(|index| log.term_at(Index(index)))
            .collect();
        let lost = known.names.splice(log.prev.index, &terms);
        let (names, corrupted) = (std::mem::take(&mut known.names), known.corrupted);
        *known =
            Known { durable: found, names, corrupted, term: hard_state.term, ..Known::default() };
        // A member with a corrupted disk may have lost entries. It must get them back before it
        // counts again.
        require(
            corrupted || (expected && lost.is_none()),
            "durability before acknowledgement",
            || {
                format!(
                    "member {member} held {known_to_be:?} durably, was writing {in_flight:?}, and \
                 recovered {found:?}; first lost: {lost:?}"
                )
            },
        )
    }

    /// Checks a member's state after a step. `term_at` returns the terms of its log.
    ///
    /// # Errors
    /// If a property of figure 3 is violated.
    pub fn check_state(
        &mut self,
        member: NodeId,
        soft_state: SoftState,
        commit: Index,
        last: Index,
        term_at: &dyn Fn(Index) -> Option<Term>,
    ) -> Result<(), Violation> {
        let known = self.members.entry(member).or_default();
        let (term_before, commit_before) = (known.term, known.commit);
        known.term = soft_state.term;
        known.commit = commit;
        require(term_before <= soft_state.term, "terms never fall", || {
            format!("member {member} went from term {term_before} to {}", soft_state.term)
        })?;
        require(commit_before <= commit, "the commit index never falls", || {
            format!("member {member} went from {commit_before} to {commit}")
        })?;
        require(commit <= last, "only what is in the log is committed", || {
            format!("member {member} commits {commit} of a log that ends at {last}")
        })?;
        if soft_state.role == RoleKind::Leader {
            self.check_leader(member, soft_state.term, term_at)?;
        }
        for index in commit_before.0 + 1..=commit.0 {
            let Some(term) = term_at(Index(index)) else { continue };
            self.check_commit(member, LogId { index: Index(index), term })?;
        }
        Ok(())
    }

    /// Election safety (§5.2) and leader completeness (§5.4).
    fn check_leader(
        &mut self,
        member: NodeId,
        term: Term,
        term_at: &dyn Fn(Index) -> Option<Term>,
    ) -> Result<(), Violation> {
        self.record_election(member, term);
        let before = *self.leaders.entry(term).or_insert(member);
        require(before == member, "election safety", || {
            format!("members {before} and {member} both lead in term {term}")
        })?;
        let newest = self.committed();
        let Some(committed) = self.committed.last().copied() else { return Ok(()) };
        if term < committed {
            return Ok(()); // A deposed leader that does not know its successor yet.
        }
        let held = term_at(newest);
        require(held == Some(committed), "leader completeness", || {
            format!(
                "member {member} leads in term {term} and holds {held:?} where entry {newest} of \
                 term {committed} is committed"
            )
        })
    }

    /// State machine safety for entries (§5.4.3): all members commit the same entry at an index.
    fn check_commit(&mut self, member: NodeId, entry: LogId) -> Result<(), Violation> {
        let place = entry.index.0 as usize - 1;
        if place == self.committed.len() {
            self.committed.push(entry.term);
        }
        // A restarted member commits from its applied index. The entries before that were checked
        // earlier.
        let Some(known) = self.committed.get(place).copied() else { return Ok(()) };
        require(known == entry.term, "state machine safety", || {
            format!(
                "member {member} commits entry {} of term {}, elsewhere it is of term {known}",
                entry.index, entry.term
            )
        })
    }

    /// Checks a message that a member sends.
    ///
    /// # Errors
    /// If it depends on state that is not durable (figure 2), or contradicts an earlier message.
    pub fn check_message(
        &mut self,
        member: NodeId,
        to: NodeId,
        message: &Message,
    ) -> Result<(), Violation> {
        let durable = self.members.entry(member).or_default().durable;
        let stable = |term: Term| durable.hard_state.term >= term;
        const NAME: &str = "durability before answer";
        match message {
            Message::VoteResponse(response) if response.granted => {
                let voter = self.clones.get(&member).copied().unwrap_or(member);
                let votes = self.votes.entry((voter, response.term)).or_default();
                votes.insert(to);
                let is_one = votes.len() == 1 || self.copied.contains(&voter);
                require(is_one, "one vote in a term", || {
                    format!("member {member} voted for {votes:?} in term {}", response.term)
                })?;
                let voted = durable.hard_state == HardState { term: response.term, vote: Some(to) };
                require(voted || response.term < durable.hard_state.term, NAME, || {
                    format!("member {member} votes for {to}: {response:?}, durable is {durable:?}")
                })
            }
            Message::VoteRequest(request) => require(stable(request.term), NAME, || {
                format!("member {member} stands in term {}, durable is {durable:?}", request.term)
            }),
            // A rejection promises nothing, so a crash may forget it.
            Message::AppendResponse(response) => {
                let AppendOutcome::Match(index) = response.outcome else { return Ok(()) };
                let holds = index <= durable.last.index && stable(response.term);
                require(holds, NAME, || {
                    format!("member {member} answers {response:?}, durable is {durable:?}")
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks a command that a member's state machine has applied. If the state machine has
    /// diverged (`has_diverged`), the digest of the effects is not compared.
    ///
    /// # Errors
    /// If another member applied another command at this index, or if this one skipped or repeated
    /// a command.
    pub fn check_applied(
        &mut self,
        member: NodeId,
        mut command: AppliedCommand,
        has_diverged: bool,
    ) -> Result<(), Violation> {
        let known = self.members.entry(member).or_default();
        let index = command.log_id.index;
        let before = known.applied;
        known.applied = index;
        require(before < index, "entries are applied in order", || {
            format!("member {member} applied {index} after {before}")
        })?;
        let place = place_for(&mut self.commands, index);
        let is_new = place.is_none();
        self.commands_seen += usize::from(is_new);
        let first = place.get_or_insert(command);
        if has_diverged && is_new {
            self.unsure.insert(index);
        } else if has_diverged {
            command.digest = first.digest;
        } else if self.unsure.remove(&index) {
            first.digest = command.digest;
        }
        let first = *first;
        let (last, time_ms) = self.time_last;
        if last < index {
            self.time_last = (index, command.time_ms);
            require(time_ms <= command.time_ms, "the cluster's time never goes back", || {
                format!("{} ms at {last}, {} ms at {index}", time_ms, command.time_ms)
            })?;
        }
        require(first == command, "state machine safety", || {
            format!("member {member} applied {command:?}, elsewhere it was {first:?}")
        })?;

        // A leader's entry for a timer is no client's proposal, and all of them have this ID.
        if command.proposal_id == ProposalId::default() {
            return Ok(());
        }
        let origin = (command.proposal_id.boot_id, command.proposal_id.sequence);
        let place = *self.origins.entry(origin).or_insert(index);
        require(place == index, "a proposal happens at most once", || {
            format!("proposal {origin:?} stands at {place} and at {index}")
        })?;
        require(!self.refused.contains(&origin), "a refused proposal never happens", || {
            format!("proposal {origin:?} was refused and stands at {index}")
        })
    }

    /// Checks a member's running hash at its applied index.
    ///
    /// # Errors
    /// If another member has another hash there.
    pub fn check_hash(
        &mut self,
        member: NodeId,
        applied: Index,
        hash: u64,
    ) -> Result<(), Violation> {
        let first = *place_for(&mut self.hashes, applied).get_or_insert(hash);
        require(first == hash, "members are equal at equal indexes", || {
            format!("member {member} has hash {hash:x} at {applied}, another has {first:x}")
        })
    }

    /// Whether this is the running hash of the members whose state machine never made an error.
    #[must_use]
    pub fn is_the_hash(&self, applied: Index, hash: u64) -> bool {
        self.hashes.get(applied.0 as usize).copied().flatten() == Some(hash)
    }

    /// Checks an acknowledged proposal.
    ///
    /// # Errors
    /// If no member has applied it, or too few disks hold it.
    pub fn check_acknowledged(&mut self, proposal_id: ProposalId) -> Result<(), Violation> {
        let place = self.place_of(proposal_id);
        require(place.is_some(), "only what is applied is acknowledged", || {
            format!("{proposal_id:?} is acknowledged and was applied nowhere")
        })?;
        let place = place.unwrap_or_default();
        self.acknowledged = self.acknowledged.max(place);
        self.check_on_quorum(place)
    }

    /// Checks a rejected proposal, which must never take effect.
    ///
    /// # Errors
    /// If a member has applied it.
    pub fn check_rejected(&mut self, proposal_id: ProposalId) -> Result<(), Violation> {
        self.refused.insert((proposal_id.boot_id, proposal_id.sequence));
        let place = self.place_of(proposal_id);
        require(place.is_none(), "a refused proposal never happens", || {
            format!("{proposal_id:?} is refused and stands at {place:?}")
        })
    }
}

#[cfg(test)]
#[path = "invariants_tests.rs"]
mod tests;
