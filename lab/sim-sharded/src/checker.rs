//! What must hold at every step, for each group and across groups.
//!
//! Each group has its own [`Invariants`], as the one group of the other worlds has. They never
//! forget a member, so one that votes again after its removal is noticed. The log of a split's new
//! group continues that of the old one, and so do its invariants.

use std::collections::BTreeMap;

use jangada::driver::{
    AppliedState, Event, LogRequest, LogResponse, Origin, Place, generation_of, host_of, member_id,
};
use jangada::{GroupId, Index, NodeId, Term};
use jangada_net::{PeerMessage, Route};
use jangada_raft::{Configuration, Raft, RoleKind, SoftState};
use jangada_shards::Span;
use jangada_sim::invariants::{Durable, Invariants, Violation, Written};
use jangada_wal::Recovered;

use crate::journal::{Journal, Name};
use crate::restored::{real, small, small_batch, small_log, small_message};
use crate::world::Stopped;

/// A violation, with the group that it concerns.
pub(crate) struct Finding {
    pub(crate) group: Option<GroupId>,
    pub(crate) violation: Violation,
}

/// What a member showed when it was last inspected.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Seen {
    soft_state: SoftState,
    commit: Index,
    applied: Index,
    is_splitting: bool,
    is_recovering: bool,
}

#[derive(Default)]
struct MemberRecord {
    /// Whether its log has ever been opened.
    exists: bool,
    is_removed: bool,
    /// Whether another member was forced, so that this one belongs to a history that has ended.
    is_given_up: bool,
    /// `None` until its current process has stepped it.
    seen: Option<Seen>,
}

#[derive(Default)]
struct GroupRecord {
    invariants: Invariants,
    members: BTreeMap<NodeId, MemberRecord>,
    /// The group from which it was split.
    parent: Option<GroupId>,
    /// The members of that group which must wait at the split, until this one commits an entry.
    waiting: Vec<NodeId>,
    /// The host on which it was created, unless it was split off.
    founder: Option<NodeId>,
    /// For each host whose member counts only two voters at present: the other voter's host.
    partners: BTreeMap<NodeId, NodeId>,
    is_deleted: bool,
    /// Whether it has served a client, or a host has seen it in the directory.
    is_listed: bool,
    /// Its keys, and the entry with which it has dropped the others.
    span: Option<(Span, Index)>,
    /// The member that was forced to be its only voter.
    forced: Option<NodeId>,
    /// While it is suspended: the last entry that was written by force.
    suspended_at: Option<Index>,
    /// Its voters after the newest change that is complete, and the entry of that change.
    voters: Vec<NodeId>,
    changed_at: Index,
    /// Whether a later change has begun.
    is_changing: bool,
    /// The messages sent since [`Checker::take_busiest`].
    messages: u64,
}

/// The observations of a run so far.
#[derive(Default)]
pub(crate) struct Checker {
    groups: BTreeMap<GroupId, GroupRecord>,
    /// Every member that has become a leader, in the order in which they did.
    pub(crate) elections: Vec<(GroupId, Term, NodeId)>,
    /// How often a member was inspected: once in a quiet step, and twice in a full one.
    pub(crate) inspections: u64,
    /// The host whose disk has lost durable data.
    pub(crate) damaged: Option<NodeId>,
    /// The hosts that are lost for good.
    pub(crate) lost: Vec<NodeId>,
    /// Whether those may have been a quorum of the directory.
    pub(crate) is_directory_lost: bool,
    /// The root group's member that was last forced, and the history that it began.
    root_force: Option<(NodeId, u64)>,
    /// The first violation.
    pub(crate) finding: Option<Finding>,
}

impl Checker {
    /// Records a violation, which ends the run after the current event.
    pub(crate) fn fail(
        &mut self,
        group: Option<GroupId>,
        invariant: &'static str,
        seen: String,
    ) -> Stopped {
        self.finding.get_or_insert(Finding { group, violation: Violation { invariant, seen } });
        Stopped
    }

    /// Records that a host's disk has lost durable data, so its members may have forgotten votes
    /// and entries. What follows from that must still be safe.
    pub(crate) fn damage(&mut self, host: NodeId) {
        self.damaged = Some(host);
        for GroupRecord { invariants, members, .. } in self.groups.values_mut() {
            let on_host = members.keys().filter(|member| host_of(**member) == host);
            on_host.for_each(|member| invariants.copied(*member));
        }
    }

    /// Whether nothing is promised of a group. A new group begins with one voter and may grow to
    /// two first, so one damaged disk can take its quorum. That of the second voter counts only
    /// until the group has outgrown them. A range has grown before it is listed.
    pub(crate) fn is_excused(&self, group: GroupId) -> bool {
        self.groups.get(&group).zip(self.damaged).is_some_and(|(record, damaged)| {
            let is_partner = record.partners.values().any(|partner| *partner == damaged);
            let is_needed = |founder| founder == damaged || is_partner;
            !record.is_listed && record.founder.is_some_and(is_needed)
        })
    }

    /// Records that a group is a range of a shard.
    pub(crate) fn list(&mut self, group: GroupId) {
        self.record(group).is_listed = true;
    }

    /// Whether a range, or what may be about to become one, needs this host for its quorum because
    /// it has only two voters. That happens if a shard is created while most hosts are down.
    pub(crate) fn is_one_of_two(&self, host: NodeId) -> bool {
        let mut live = self.groups.values().filter(|record| !record.is_deleted);
        live.any(|GroupRecord { voters, partners, is_listed, .. }| {
            (*is_listed || voters.len() == 2) && partners.values().any(|partner| *partner == host)
        })
    }

    /// The groups that have keys and are not in the middle of a change, each with its voters.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (GroupId, &[NodeId])> {
        let is_steady = |record: &GroupRecord| {
            let has_keys = record.span.as_ref().is_some_and(|(span, _)| !span.is_empty());
            has_keys && !record.is_deleted && !record.is_changing
        };
        let steady = self.groups.iter().filter(move |(_, record)| is_steady(record));
        steady.map(|(group, record)| (*group, &record.voters[..]))
    }

    /// Whether two groups are the same, or one was split from the other.
    pub(crate) fn are_related(&self, one: GroupId, other: GroupId) -> bool {
        one == other || self.parent(one) == Some(other) || self.parent(other) == Some(one)
    }

    /// Whether a member's log has ever been opened.
    pub(crate) fn exists(&self, Place { group, member }: Place) -> bool {
        let record = self.groups.get(&group).and_then(|record| record.members.get(&member));
        record.is_some_and(|record| record.exists)
    }

    /// Whether a group's member on a host is being split, filled or removed.
    pub(crate) fn is_in_transition(&self, host: NodeId, group: GroupId) -> bool {
        let mut members = self.groups.get(&group).into_iter().flat_map(|record| &record.members);
        let newest = members.rfind(|(member, _)| host_of(**member) == host);
        newest.is_some_and(|(_, member)| {
            let is_changing = |seen: Seen| seen.is_splitting || seen.applied == Index(0);
            member.is_removed || member.seen.is_some_and(is_changing)
        })
    }

    /// The group that has sent most messages since the last call, with their number.
    pub(crate) fn take_busiest(&mut self) -> Option<(u64, GroupId)> {
        let groups = self.groups.iter_mut();
        groups.map(|(group, record)| (std::mem::take(&mut record.messages), *group)).max()
    }

    /// Checks a member after a part of a step. Returns whether it has begun or ended a split.
    pub(crate) fn inspect(
        &mut self,
        place: Place,
        raft: &Raft,
        applied: &AppliedState,
        journal: &mut Journal,
    ) -> bool {
        self.inspections += 1;
        let Place { group, member } = place;
        if group == GroupId::ROOT && is_forced_alone(raft.configuration(), member) {
            self.directory_forced(place, raft, journal);
        }
        let seen = Seen {
            soft_state: raft.soft_state(),
            commit: raft.commit_index(),
            applied: applied.applied.index,
            is_splitting: applied.pending_split().is_some(),
            is_recovering: raft.recovering().is_some(),
        };
        let record = self.groups.entry(group).or_default();
        let configuration = raft.configuration();
        let partner = match (&configuration.voters[..], &configuration.outgoing[..]) {
            (&[own, other] | &[other, own], _) | (_, &[own, other] | &[other, own])
                if own == member =>
            {
                Some(other)
            }
            _ => None,
        };
        match partner {
            Some(partner) => record.partners.insert(host_of(member), host_of(partner)),
            None => record.partners.remove(&host_of(member)),
        };
        let own = record.members.entry(member).or_default();
        let before = own.seen.replace(seen);
        if before == Some(seen) || own.is_given_up {
            return false;
        }

        raft.check_invariants();
        let (invariants, last) = (&mut record.invariants, raft.last_index());
        let term_at = |index| raft.term_at(real(index, last));
        let checked = invariants
            .check_state(member, seen.soft_state, small(seen.commit), small(last), &term_at)
            .and_then(|()| invariants.check_hash(member, small(seen.applied), applied.hash));
        record.follow_voters(place, applied, journal);
        self.judge(group, checked);
        self.follow_split(place, applied, journal);
        self.check_wait(place, seen, applied);
        self.note_changes(place, before, seen, journal);
        before.is_some_and(|before| before.is_splitting != seen.is_splitting)
    }

    /// Checks that a message promises nothing that its sender's disk does not hold.
    pub(crate) fn sent(
        &mut self,
        (from, to): (NodeId, NodeId),
        route: Route,
        message: &PeerMessage,
    ) {
        let group = GroupId(route.group);
        let Some(record) = self.groups.get_mut(&group) else { return };
        // Pulses follow a timer alone, and outnumber all other messages.
        record.messages += u64::from(!matches!(message, PeerMessage::Pulse { .. }));
        if let PeerMessage::Raft(message) = message {
            let from = member_id(route.from_generation, from);
            let to = member_id(route.to_generation, to);
            let checked = record.invariants.check_message(from, to, &small_message(message));
            self.judge_member(Place { group, member: from }, checked);
        }
    }

    /// Follows a request to a host's log.
    pub(crate) fn requested(&mut self, host: NodeId, request: &LogRequest, journal: &mut Journal) {
        match request {
            LogRequest::Write(batches) => {
                for (place, batch) in batches {
                    let written = small_batch(batch.into());
                    self.record(place.group).invariants.begin_write(place.member, written);
                    let (after, last, state) = (batch.after, batch.last, batch.hard_state);
                    journal
                        .detail(*place, format_args!("writes after #{after}: {last:?} {state:?}"));
                    if batch.reset.is_some() {
                        journal.count("snapshots installed");
                        journal.note(*place, format_args!("has installed a snapshot at #{after}"));
                    }
                }
            }
            LogRequest::Open { origin: Origin::Existing | Origin::Forced { .. }, .. } => {}
            LogRequest::Open { place, origin, .. } => self.created(host, *place, origin, journal),
            LogRequest::MarkLoss => journal.note(host, format_args!("marks a loss in its log")),
            _ => {}
        }
    }

    /// Follows a response of a host's log.
    pub(crate) fn responded(
        &mut self,
        host: NodeId,
        response: &LogResponse,
        journal: &mut Journal,
    ) {
        match response {
            LogResponse::Event(place, Event::LogWritten(_)) => {
                let checked = self.record(place.group).invariants.finish_write(place.member);
                self.judge_member(*place, checked);
            }
            LogResponse::Event(_, Event::LogRead { .. }) => {}
            LogResponse::Event(place, event) => journal.detail(*place, format_args!("{event:?}")),
            LogResponse::Opened(place, Ok(log)) => self.opened(*place, &log.recovered, journal),
            LogResponse::Opened(place, Err(error)) => {
                journal.note(*place, format_args!("cannot open its log: {error}"));
            }
            LogResponse::Removed(place) => {
                let members = &mut self.record(place.group).members;
                members.entry(place.member).or_default().is_removed = true;
                journal.count("removals");
                let generation = generation_of(place.member);
                journal.note(*place, format_args!("has a tombstone of generation {generation}"));
            }
            LogResponse::Space { is_full: true } => {
                journal.count("full logs");
                journal.note(host, format_args!("has a full log"));
            }
            LogResponse::Space { is_full: false } => {
                journal.note(host, format_args!("has space for its log"));
            }
        }
    }

    /// Checks that a member's log has kept its votes and entries.
    pub(crate) fn opened(&mut self, place: Place, recovered: &Recovered, journal: &mut Journal) {
        let Recovered { hard_state, range, recovering, .. } = recovered;
        let (member, last) = (place.member, range.last_log_id());
        let what =
            format_args!("opens its log: {hard_state:?}, {last:?}, recovering: {recovering}");
        journal.detail(place, what);
        let group = self.record(place.group);
        let record = group.members.entry(member).or_default();
        record.seen = None;
        let log = small_log(range);
        if !std::mem::replace(&mut record.exists, true) {
            // A new member begins with a term that no batch has written, and perhaps with a backup.
            let durable = Durable { hard_state: *hard_state, last: log.last_log_id() };
            let terms = Vec::from_iter((last.index > Index(0)).then_some(last.term));
            let first = Written { durable, after: Index(0), terms, reset: None };
            group.invariants.begin_write(member, first);
        }
        let is_alone = is_forced_alone(&recovered.configuration, member);
        if is_alone && place.group != GroupId::ROOT && group.forced != Some(member) {
            return self.forced(place, recovered, journal);
        }
        let checked = group.invariants.check_recovery(member, *hard_state, &log);
        self.judge_member(place, checked);
    }

    /// Begins a group's history anew from a forced member. No other member that remains may know of
    /// a committed entry that this one lacks.
    fn forced(&mut self, place: Place, recovered: &Recovered, journal: &mut Journal) {
        let Recovered { hard_state, range, .. } = recovered;
        let record = self.groups.entry(place.group).or_default();
        let committed = record.invariants.committed();
        // The forced entries have a new term. The lost members may have used that term for other
        // entries, so these are shown to the invariants only once the old history has ended.
        let (log, term) = (small_log(range), hard_state.term);
        let is_forced = |index: &u64| log.term_at(Index(*index)) == Some(term);
        let count = (1..=log.last.0).rev().take_while(is_forced).count();
        let after = Index(log.last.0 - count as u64);
        let held = record.invariants.forced(place.member, *hard_state, &log.prefix(after));
        let durable = Durable { hard_state: *hard_state, last: log.last_log_id() };
        let forced = Written { durable, after, terms: vec![term; count], reset: None };
        record.invariants.begin_write(place.member, forced);
        record.invariants.finish_write(place.member).expect("appending replaces no entry");
        journal.count("ranges forced");
        journal.add("ranges forced that lost entries", (held < committed).into());
        journal.note(place, format_args!("is forced, with {held} of {committed} entries"));
        let is_second = record.forced.replace(place.member).is_some();
        record.suspended_at = Some(range.last);
        record.changed_at = record.changed_at.min(real(held, range.last));
        record.span.take_if(|(_, index)| small(*index) > held);
        let mut ahead = None;
        for (id, other) in record.members.iter_mut().filter(|(id, _)| **id != place.member) {
            other.is_given_up = true;
            let remains = !other.is_removed && !self.lost.contains(&host_of(*id));
            if remains && other.seen.is_some_and(|seen| small(seen.commit) > held) {
                ahead = Some(host_of(*id));
            }
        }
        let host = host_of(place.member);
        if is_second || self.lost.is_empty() {
            let seen = format!("host {host} forces its member");
            self.fail(Some(place.group), "a group is forced once, and only after a loss", seen);
        } else if let Some(ahead) = ahead {
            let seen = format!("host {host} is forced, but host {ahead} has more");
            self.fail(Some(place.group), "a forced group loses only what the lost hosts had", seen);
        }
    }

    /// Begins the root group's next history, from the member that has appended its first entry.
    fn directory_forced(&mut self, place: Place, raft: &Raft, journal: &mut Journal) {
        // A member that crashes before its entry is durable leaves the history to another.
        let force = (place.member, raft.last_log_id().term.history());
        if self.root_force.replace(force) == Some(force) {
            return;
        }
        let record = self.groups.entry(GroupId::ROOT).or_default();
        let committed = record.invariants.committed();
        let log = |index| raft.term_at(index);
        let held = record.invariants.forced_in_place(&log, raft.commit_index());
        journal.count("directories forced");
        journal.add("directories forced that lost entries", (held < committed).into());
        journal.note(place, format_args!("is forced, with {held} of {committed} entries"));
        if !self.is_directory_lost {
            let seen = format!("host {} forces its member", place.member);
            self.fail(Some(GroupId::ROOT), "the directory is forced only after its loss", seen);
        }
    }

    /// Records that a member has dropped the keys outside `span`, at the entry `index`. Returns
    /// whether a suspended range thereby resumes.
    pub(crate) fn kept(&mut self, group: GroupId, index: Index, span: &Span) -> bool {
        let record = self.record(group);
        if record.span.as_ref().is_none_or(|(_, known)| *known <= index) {
            record.span = Some((span.clone(), index));
        }
        record.suspended_at.take_if(|forced| *forced < index).is_some()
    }

    /// Whether a group was forced, and has not resumed since.
    pub(crate) fn is_suspended(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|record| record.suspended_at.is_some())
    }

    /// The keys of a range, if it has applied a claim or a split.
    pub(crate) fn span(&self, group: GroupId) -> Option<&Span> {
        self.groups.get(&group)?.span.as_ref().map(|(span, _)| span)
    }

    /// The group that was created or restored for a shard, and from which this one descends.
    pub(crate) fn origin(&self, group: GroupId) -> GroupId {
        std::iter::successors(Some(group), |child| self.parent(*child)).last().unwrap_or(group)
    }

    fn record(&mut self, group: GroupId) -> &mut GroupRecord {
        self.groups.entry(group).or_default()
    }

    fn parent(&self, group: GroupId) -> Option<GroupId> {
        self.groups.get(&group)?.parent
    }

    fn judge_member(&mut self, Place { group, member }: Place, checked: Result<(), Violation>) {
        if checked.is_err() && !self.record(group).members.entry(member).or_default().is_given_up {
            self.judge(group, checked);
        }
    }

    fn judge(&mut self, group: GroupId, checked: Result<(), Violation>) {
        if let Err(Violation { invariant, seen }) = checked
            && !self.is_excused(group)
        {
            self.fail(Some(group), invariant, seen);
        }
    }

    /// Checks that a new member is none that has existed before, since that would have forgotten
    /// its votes. Only a damaged disk may have forgotten the member itself.
    fn created(&mut self, host: NodeId, place: Place, origin: &Origin, journal: &mut Journal) {
        let generation = generation_of(place.member);
        journal.count("members created");
        journal.note(place, format_args!("creates generation {generation}: {origin:?}"));
        if *origin == Origin::Bootstrap {
            self.record(place.group).founder = Some(host);
        }
        if self.exists(place) && self.damaged != Some(host) {
            let seen = format!("host {host} creates its member of generation {generation} again");
            self.fail(Some(place.group), "a member is created only once", seen);
        }
    }

    /// Begins the record of a split's new group, when the first member applies the split.
    fn follow_split(&mut self, place: Place, applied: &AppliedState, journal: &mut Journal) {
        let Some(split) = applied.last_split() else { return };
        let (new_group, index) = (GroupId(split.new_group), split.index);
        if self.groups.contains_key(&new_group) {
            return;
        }
        let old = self.record(place.group);
        let new = GroupRecord {
            invariants: old.invariants.fork(small(index)),
            parent: Some(place.group),
            waiting: applied.membership.configuration().members().collect(),
            // The half of a group that is still alone inherits the forced configuration.
            forced: old.forced.filter(|_| applied.membership.configuration().forced),
            voters: old.voters.clone(),
            changed_at: index,
            ..GroupRecord::default()
        };
        self.groups.insert(new_group, new);
        journal.count("splits");
        journal.note(place, format_args!("splits off {} at #{index}", Name(new_group)));
    }

    /// Checks that the old group keeps the right half for as long as nothing else holds it.
    fn check_wait(&mut self, place: Place, seen: Seen, applied: &AppliedState) {
        let Some(split) = applied.last_split() else { return };
        let new_group = GroupId(split.new_group);
        let new = self.record(new_group);
        if new_group == place.group {
            if seen.commit > split.index {
                new.waiting.clear();
            }
            return;
        }

        // A deletion by force needs no commit.
        let has_ended = new.members.values().any(|member| member.is_removed);
        if new.waiting.contains(&place.member) && seen.applied > split.index && !has_ended {
            let seen = format!("host {} is past #{}", host_of(place.member), split.index);
            let invariant = "the old group of a split waits until the new one has committed";
            self.judge(place.group, Err(Violation { invariant, seen }));
        }
    }

    fn note_changes(
        &mut self,
        place: Place,
        before: Option<Seen>,
        seen: Seen,
        journal: &mut Journal,
    ) {
        let SoftState { role, term, .. } = seen.soft_state;
        let was = before.map(|before| (before.soft_state.role, before.soft_state.term));
        match (was, role) {
            _ if was == Some((role, term)) => {}
            (_, RoleKind::Leader) => {
                self.elections.push((place.group, term, place.member));
                journal.count("elections");
                journal.note(place, format_args!("becomes leader of term {term}"));
            }
            (_, RoleKind::Candidate) => {
                journal.note(place, format_args!("campaigns in term {term}"))
            }
            (Some((RoleKind::Leader, _)), _) => journal.note(place, format_args!("steps down")),
            _ => {}
        }
        let index = seen.applied;
        match (before.is_some_and(|before| before.is_splitting), seen.is_splitting) {
            (false, true) => journal.note(place, format_args!("has a pending split at #{index}")),
            (true, false) => journal.note(place, format_args!("is past its split, at #{index}")),
            _ => {}
        }
        match (before.is_some_and(|before| before.is_recovering), seen.is_recovering) {
            (false, true) => journal.note(place, format_args!("is recovering")),
            (true, false) => {
                journal.count("recoveries");
                journal.note(place, format_args!("has recovered"));
            }
            _ => {}
        }
    }
}

fn is_forced_alone(configuration: &Configuration, member: NodeId) -> bool {
    configuration.forced && configuration.voters == [member]
}

impl GroupRecord {
    /// Notes a change of members or a deletion, when the first member applies it.
    fn follow_voters(&mut self, place: Place, applied: &AppliedState, journal: &mut Journal) {
        if applied.is_deleted() && !std::mem::replace(&mut self.is_deleted, true) {
            journal.count("deletions");
            journal.note(place, format_args!("applies the deletion of its group"));
        }
        if applied.changed_at() <= self.changed_at {
            return;
        }
        self.changed_at = applied.changed_at();
        let configuration = applied.membership.configuration();
        let hosts = |members: &[NodeId]| {
            members.iter().map(|member| host_of(*member).0).collect::<Vec<_>>()
        };
        journal.note(
            place,
            format_args!(
                "has the voters {:?}, outgoing {:?} and learners {:?} at #{}",
                hosts(&configuration.voters),
                hosts(&configuration.outgoing),
                hosts(&configuration.learners),
                self.changed_at
            ),
        );
        self.is_changing = !applied.membership.is_settled();
        if applied.membership.is_settled() && configuration.voters != self.voters {
            journal.add("moves", u64::from(self.voters.len() == configuration.voters.len()));
            self.voters.clone_from(&configuration.voters);
        }
    }
}
