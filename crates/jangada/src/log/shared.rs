//! The log that all members of a host share.
//!
//! [`SharedLog`] serves the requests of a host on a [`Wal`]. It has no thread and no clock, so the
//! log thread and the simulator run the same code.
//!
//! Invariants:
//! 1. Requests take effect in order, and a response follows the sync of what it reports.
//! 2. A member's log is never replaced by that of the same or an earlier member, and a removed
//!    member is never created again. Either would forget votes.

use std::collections::{BTreeSet, VecDeque};

use jangada_raft::{Index, Term};
use jangada_wal::{
    BATCH_ENTRIES_MAX, Batch, Change, Disk, LastApplied, Space, Tombstone, Wal, WalError,
};

use super::forced::force_hosted;
use super::requests::{HostedGroups, LogRequest, LogResponse, OpenedLog, Origin};
use super::{BATCH_ENTRY_BYTES_MAX, Log, append, last_time_ms, read, repair, up_to};
use crate::member::hosted::group::{GroupEvent, GroupId, Place};
use crate::member::log::entry_cache::bytes_of;
use crate::member::{Event, LogBatch, LogPurge, LogWritten};

/// The most groups in one batch. Even with the largest metadata for each, the batch then stays
/// within the log's limit.
const BATCH_GROUPS_MAX: usize = 4096;

/// The log of all members of a host. One thread makes all calls.
///
/// The root member's [`Place`] has the group and the member of the log's
/// [`Identity`](jangada_wal::Identity). The caller keeps segments prepared, through
/// [`SharedLog::wal_mut`].
pub struct SharedLog<D: Disk> {
    wal: Wal<D>,
    /// What was last reported about space.
    is_full: bool,
}

impl<D: Disk> std::fmt::Debug for SharedLog<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLog").field("is_full", &self.is_full).finish_non_exhaustive()
    }
}

/// The requests at the front of the queue that share one batch.
#[derive(Default)]
struct Merged<'a> {
    changes: Vec<Change<'a>>,
    /// A batch has one section for each group, so a second request of a group waits.
    groups: BTreeSet<GroupId>,
    entries: usize,
    bytes: u64,
    /// The number of requests that the batch serves completely.
    requests: usize,
    /// The number of writes that it serves of the next request.
    writes: usize,
}

impl Merged<'_> {
    /// Reserves room for a group's section, if the batch has any.
    fn admit(&mut self, group: GroupId, batch: Option<&LogBatch>) -> bool {
        self.entries += batch.map_or(0, |batch| batch.entries.len());
        self.bytes += batch.map_or(0, |batch| bytes_of(&batch.entries));
        self.entries <= BATCH_ENTRIES_MAX
            && self.bytes <= BATCH_ENTRY_BYTES_MAX
            && self.groups.len() < BATCH_GROUPS_MAX
            && self.groups.insert(group)
    }
}

impl<D: Disk> SharedLog<D> {
    /// Serves requests on an open log.
    #[must_use]
    pub fn new(wal: Wal<D>) -> SharedLog<D> {
        SharedLog { wal, is_full: false }
    }

    /// The hosted members and the tombstones that the log holds.
    #[must_use]
    pub fn groups(&self) -> HostedGroups {
        let place = |group, member| Place { group: GroupId(group), member };
        let with_term = |(group, member)| {
            let log = self.wal.group(group).expect("a listed member has a log");
            (place(group, member), log.hard_state().term)
        };
        let tombstones = self.wal.tombstones();
        HostedGroups {
            members: self.wal.members().map(with_term).collect(),
            tombstones: tombstones
                .map(|(at, tombstone)| (place(at, tombstone.member), tombstone.is_deleted))
                .collect(),
            has_lost: self.wal.has_lost(),
        }
    }

    /// The log itself.
    #[must_use]
    pub fn wal(&self) -> &Wal<D> {
        &self.wal
    }

    /// The log itself, to prepare its segments.
    pub fn wal_mut(&mut self) -> &mut Wal<D> {
        &mut self.wal
    }

    /// Whether the last [`LogResponse::Space`] said that the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Serves the first request, if there is one. Writes, creations and removals that follow it
    /// share its batch and its sync.
    ///
    /// # Errors
    /// [`WalError::Full`] leaves the unserved requests in the queue; call this again once there may
    /// be space. After any other error the process must stop.
    pub fn serve(
        &mut self,
        requests: &mut VecDeque<LogRequest>,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        let served = self.serve_first(requests, responses);
        let is_full = matches!(served, Err(WalError::Full)) || self.wal.space() == Space::Reserve;
        self.report(is_full, responses);
        served
    }

    /// Serves the reads and purges in the queue while an earlier request waits for space. They need
    /// none, and a purge may free some.
    ///
    /// # Errors
    /// If the log is broken. The process must then stop.
    pub fn serve_without_space(
        &mut self,
        requests: &mut VecDeque<LogRequest>,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        // What follows the opening or the removal of a member is meant for its next life.
        let mut changing = BTreeSet::new();
        for _ in 0..requests.len() {
            let Some(request) = requests.pop_front() else { break };
            match &request {
                LogRequest::Read(place, _) | LogRequest::Purge(place, _)
                    if !changing.contains(&place.group) =>
                {
                    self.serve_alone(&request, responses)?;
                    continue;
                }
                LogRequest::Open { place, .. } | LogRequest::Remove { place, .. } => {
                    changing.insert(place.group);
                }
                _ => {}
            }
            requests.push_back(request);
        }
        Ok(())
    }

    /// Does one bounded piece of the work that keeps the log within its limit: asks members to
    /// persist, rewrites entries, or releases a segment. Returns whether there may be more to do.
    /// Call it after each [`SharedLog::serve`]; it costs next to nothing if nothing is due.
    ///
    /// # Errors
    /// If the log is broken. The process must then stop. A full disk is no error.
    pub fn reclaim(&mut self, responses: &mut Vec<LogResponse>) -> Result<bool, WalError> {
        let reclaimed = self.wal.reclaim()?;
        let purged = reclaimed.purged.into_iter().map(|(at, base)| (at, Event::LogPurged(base)));
        let asked = reclaimed.asked.into_iter().map(|at| (at, Event::Group(GroupEvent::Persist)));
        for (group, event) in purged.chain(asked) {
            if let Some(log) = self.wal.group(group) {
                let place = Place { group: GroupId(group), member: log.member() };
                responses.push(LogResponse::Event(place, event));
            }
        }
        Ok(reclaimed.has_more)
    }

    /// Adds a [`LogResponse::Space`] if the space of the log has changed since the last one. Call
    /// it after [`Wal::prepared`].
    pub fn report_space(&mut self, responses: &mut Vec<LogResponse>) {
        self.report(self.wal.space() == Space::Reserve, responses);
    }

    fn report(&mut self, is_full: bool, responses: &mut Vec<LogResponse>) {
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            responses.push(LogResponse::Space { is_full });
        }
    }

    fn holds(&self, place: Place) -> bool {
        self.wal.group(place.group.0).is_some_and(|log| log.member() == place.member)
    }

    fn serve_first(
        &mut self,
        requests: &mut VecDeque<LogRequest>,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        let is_single =
            |request: &LogRequest| matches!(request, LogRequest::Write(all) if all.len() == 1);
        let (mut served, mut writes) = (0, 0);
        // A host with one group has one write at a time, and is spared the merging.
        if requests.len() > 1 || !requests.iter().all(is_single) {
            let merged = self.merge(requests);
            if !merged.changes.is_empty() {
                self.wal.append_changes(&merged.changes)?;
            }
            (served, writes) = (merged.requests, merged.writes);
        }
        if (served, writes) == (0, 0) {
            match requests.front() {
                // It is the only one, or needs several batches.
                Some(LogRequest::Write(batches)) => {
                    let (place, batch) = &batches[0];
                    if self.holds(*place) {
                        append(&mut self.wal, place.group.0, batch)?;
                    }
                    (served, writes) = if batches.len() == 1 { (1, 0) } else { (0, 1) };
                }
                Some(request) => {
                    self.serve_alone(request, responses)?;
                    requests.pop_front();
                }
                None => {}
            }
        }
        for _ in 0..served {
            match requests.pop_front().expect("it was served") {
                LogRequest::Write(batches) => self.acknowledge(&batches, responses),
                LogRequest::Remove { place, .. } => responses.push(LogResponse::Removed(place)),
                // The new log fits its state machine, so opening it writes nothing.
                created => self.serve_alone(&created, responses)?,
            }
        }
        if let Some(LogRequest::Write(batches)) = requests.front_mut().filter(|_| writes > 0) {
            self.acknowledge(&batches[..writes], responses);
            batches.drain(..writes);
        }
        Ok(())
    }

    /// Collects the requests at the front of the queue that fit into one batch.
    fn merge<'a>(&self, requests: &'a VecDeque<LogRequest>) -> Merged<'a> {
        let mut merged = Merged::default();
        for request in requests {
            match request {
                LogRequest::Write(batches) => {
                    for (place, batch) in batches {
                        if !merged.admit(place.group, Some(batch)) {
                            return merged;
                        }
                        merged.changes.extend(self.holds(*place).then(|| change_of(*place, batch)));
                        merged.writes += 1;
                    }
                }
                LogRequest::Open { place, last_applied, origin } => {
                    match self.creation(*place, last_applied, origin) {
                        Some(change) if merged.admit(place.group, None) => {
                            merged.changes.push(change)
                        }
                        _ => break,
                    }
                }
                LogRequest::Remove { place, is_deleted } if merged.admit(place.group, None) => {
                    merged.changes.extend(self.removal(*place, *is_deleted));
                }
                _ => break,
            }
            (merged.requests, merged.writes) = (merged.requests + 1, 0);
        }
        merged
    }

    fn acknowledge(&self, batches: &[(Place, LogBatch)], responses: &mut Vec<LogResponse>) {
        for (place, batch) in batches.iter().filter(|(place, _)| self.holds(*place)) {
            let written = LogWritten { number: batch.number, last: batch.last };
            responses.push(LogResponse::Event(*place, Event::LogWritten(written)));
        }
    }

    /// The change that creates the log of a member, if it needs one and may get it (invariant 2).
    fn creation(
        &self,
        Place { group: GroupId(group), member }: Place,
        last_applied: &LastApplied,
        origin: &Origin,
    ) -> Option<Change<'static>> {
        let (term, is_recovering) = match *origin {
            Origin::Empty { term, is_recovering } => (term, is_recovering),
            Origin::Bootstrap => (Term(0), false),
            Origin::Existing | Origin::Forced { .. } => return None,
        };
        let is_new = group != self.wal.identity().group
            && self.wal.group(group).is_none_or(|log| log.member() < member)
            && self
                .wal
                .tombstone(group)
                .is_none_or(|tombstone| tombstone.member < member && !tombstone.is_deleted);
        // A member that the log has forgotten may still have its state machine.
        let start = match *origin == Origin::Bootstrap || last_applied.applied.index > Index(0) {
            true => Box::new(last_applied.clone()),
            false => Box::default(),
        };
        is_new.then_some(Change::Create { group, member, start, term, is_recovering })
    }

    /// The change that records a removal, unless the log has that already, or a later member.
    fn removal(&self, place: Place, is_deleted: bool) -> Option<Change<'static>> {
        let group = place.group.0;
        let (living, old) =
            (self.wal.group(group).map(|log| log.member()), self.wal.tombstone(group));
        if !is_deleted && living.is_some_and(|living| living > place.member) {
            return None;
        }
        let known = living.or(old.map(|old| old.member));
        let tombstone = Tombstone {
            member: known.map_or(place.member, |known| known.max(place.member)),
            is_deleted: is_deleted || old.is_some_and(|old| old.is_deleted),
        };
        (old != Some(tombstone)).then_some(Change::Remove { group, tombstone })
    }

    /// Serves a request that is no part of a shared batch.
    fn serve_alone(
        &mut self,
        request: &LogRequest,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        let (place, event) = match request {
            LogRequest::Write(_) | LogRequest::Remove { .. } => unreachable!("it is in a batch"),
            LogRequest::MarkLoss => return self.wal.mark_loss(),
            LogRequest::Open { place, last_applied, origin } => {
                let opened = self.open(*place, last_applied, origin)?;
                responses.push(LogResponse::Opened(*place, opened));
                return Ok(());
            }
            LogRequest::Read(place, _)
            | LogRequest::Purge(place, _)
            | LogRequest::Repair(place, _)
                if !self.holds(*place) =>
            {
                return Ok(());
            }
            LogRequest::Read(place, request) => {
                let entries = read(&self.wal, place.group.0, request)?;
                (place, Event::LogRead { reader: request.reader, entries })
            }
            LogRequest::Purge(place, purge) => (place, self.purge(place.group.0, purge)?),
            LogRequest::Repair(place, command) => {
                (place, Event::Repaired(repair(&mut self.wal, place.group.0, command)?))
            }
        };
        responses.push(LogResponse::Event(*place, event));
        Ok(())
    }

    /// With several groups, this only records what may be purged, and `reclaim` does the rest.
    fn purge(&mut self, group: u64, purge: &LogPurge) -> Result<Event, WalError> {
        if !self.wal.is_shared() {
            Log::purge(&mut self.wal, purge)?;
        }
        let log = self.wal.group(group).expect("the group has a member");
        let base = log.base();
        // Otherwise the log is about to be reset to a snapshot.
        if log.holds(purge.up_to) {
            let index = up_to(purge, purge.up_to.index, self.wal.bytes(), || self.wal.free_bytes());
            self.wal.allow_purge(group, index, purge.trailing_bytes);
        }
        Ok(Event::LogPurged(base))
    }

    fn open(
        &mut self,
        place: Place,
        last_applied: &LastApplied,
        origin: &Origin,
    ) -> Result<Result<Box<OpenedLog>, String>, WalError> {
        if !self.holds(place) || place.group.0 == self.wal.identity().group {
            return Ok(Err(
                "the log does not hold this member, which was removed or never began; \
                           move the group to another host"
                    .to_owned(),
            ));
        }
        let mut recovered = match self.wal.open_group(place.group.0, last_applied)? {
            Ok(recovered) => recovered,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let applied = last_applied.applied.index;
        if let Origin::Forced { time_ms, clock_ms, command } = origin
            && let Err(reason) = force_hosted(
                &mut self.wal,
                &mut recovered,
                applied,
                (*time_ms, *clock_ms),
                command.clone(),
            )?
        {
            return Ok(Err(reason));
        }
        let time_ms = last_time_ms(&self.wal, &recovered)?;
        Ok(Ok(Box::new(OpenedLog { recovered, time_ms })))
    }
}

fn change_of(place: Place, batch: &LogBatch) -> Change<'_> {
    let LogBatch { hard_state, after, metadata, entries, reset, .. } = batch;
    let batch =
        Batch { hard_state: *hard_state, metadata: metadata.clone(), after: *after, entries };
    Change::Append { group: place.group.0, reset: reset.as_deref(), batch }
}

#[cfg(test)]
#[path = "shared_tests.rs"]
mod tests;
