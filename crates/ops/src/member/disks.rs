//! Limits the effect of full disks and full memory on the cluster, as a sans-I/O component.
//!
//! One full disk must not stop the cluster's writes, as a replicated alarm would. So a member with
//! a full disk reports that to the leader, and a leader with a full disk transfers leadership. The
//! leader rejects commands that need space only if no quorum has any. Reports are not replicated,
//! and expire unless they are repeated.
//!
//! A member whose state has reached the limit of its memory is *full* in the same way. Unlike one
//! with a full disk, it goes on applying entries.
//!
//! ```text
//!   full member -- report, each step --> leader
//!   full member <- applied index, full members -- leader
//! ```
//!
//! Invariants:
//! 1. While no member is full, members send nothing.
//! 2. Only the leader knows the other members' disks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada::NodeId;
use jangada::raw::{Configuration, SpaceReport};

/// How long the leader keeps a report. Reports are sent at least each second, so a few may be lost.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The time between attempts to transfer leadership. A failed attempt takes an election timeout.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(2);

/// How long a leader that is short of memory waits for the others' reports before it transfers
/// leadership. All members hold the same state, so members of equal size become full together.
const MEMORY_TRANSFER_DELAY: Duration = Duration::from_secs(1);

/// The first byte of a disk report, which tells it from other leader calls
/// (`docs/internals/wire-format.md`).
pub(super) const TAG_DISK: u8 = 5;

/// What a full member lacks. The numbers are those of a report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shortage {
    /// The disk of the log or of the storage engine is full. Memory may be short too.
    Disk = 1,
    /// The application's state has reached the limit of its memory.
    Memory = 2,
}

/// A member's report to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DiskReport {
    pub(super) shortage: Option<Shortage>,
}

impl DiskReport {
    pub(super) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&[TAG_DISK, self.shortage.map_or(0, |shortage| shortage as u8)])
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<DiskReport> {
        let shortage = match bytes {
            [TAG_DISK, 0] => None,
            [TAG_DISK, 1] => Some(Shortage::Disk),
            [TAG_DISK, 2] => Some(Shortage::Memory),
            _ => return None,
        };
        Some(DiskReport { shortage })
    }
}

/// The leader's response to a [`DiskReport`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct DiskResponse {
    /// The leader's applied index.
    pub(super) applied: u64,
    /// The members that are full.
    pub(super) full: Vec<u64>,
}

impl DiskResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(8 + 8 * self.full.len());
        bytes.put_u64_le(self.applied);
        self.full.iter().for_each(|id| bytes.put_u64_le(*id));
        bytes.freeze()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<DiskResponse> {
        let (numbers, rest) = bytes.as_chunks::<8>();
        let (applied, full) = numbers.split_first().filter(|_| rest.is_empty())?;
        Some(DiskResponse {
            applied: u64::from_le_bytes(*applied),
            full: full.iter().map(|id| u64::from_le_bytes(*id)).collect(),
        })
    }
}

/// What the driver has measured for one step.
#[derive(Debug)]
pub(super) struct DiskObservation<'a> {
    pub(super) own: u64,
    pub(super) leads: bool,
    pub(super) shortage: Option<Shortage>,
    pub(super) is_engine_full: bool,
    pub(super) configuration: &'a Configuration,
    /// The members that are not connected to this one.
    pub(super) disconnected: &'a [u64],
}

/// What the driver must do after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct DiskActions {
    /// Log that this member's disk has become full (`true`) or has space again. The application
    /// logs its memory itself.
    pub(super) changed: Option<bool>,
    /// Pass this report to the library.
    pub(super) space: Option<SpaceReport>,
    /// Send this report to the leader.
    pub(super) report: Option<DiskReport>,
    /// Transfer leadership to this voter.
    pub(super) transfer_to: Option<u64>,
}

/// What a member knows about full disks.
#[derive(Debug, Default)]
pub(super) struct Disks {
    /// What this member lacks.
    shortage: Option<Shortage>,
    /// Since when this member has been leading while short of memory.
    leads_short_since: Option<Duration>,
    /// Whether the leader may still consider this member full.
    is_reported: bool,
    /// On the leader: the full members, with the time of each one's last report.
    full: BTreeMap<u64, (Shortage, Duration)>,
    /// The last report to the library.
    space: SpaceReport,
    /// The last transfer's target, and when it began.
    transfer: Option<(u64, Duration)>,
    /// The leader's applied index in its last response.
    leader_applied: Option<u64>,
    is_cut_off: Arc<AtomicBool>,
    are_files_missing: bool,
}

impl Disks {
    pub(super) fn shortage(&self) -> Option<Shortage> {
        self.shortage
    }

    /// A flag that is set while this member has no space to follow the log. It then applies no
    /// committed entries, so requests would only time out.
    pub(super) fn cut_off_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_cut_off)
    }

    /// Whether this member leads, and refuses writes because no quorum has space.
    pub(super) fn is_quorum_full(&self) -> bool {
        self.space.quorum_is_full
    }

    pub(super) fn are_files_missing(&self) -> bool {
        self.are_files_missing
    }

    pub(super) fn set_files_missing(&mut self) {
        self.are_files_missing = true;
    }

    /// Whether [`Disks::step`] has nothing to do while this member has space.
    pub(super) fn is_idle(&self) -> bool {
        self.shortage.is_none()
            && !self.is_reported
            && self.full.is_empty()
            && self.space == SpaceReport::default()
    }

    pub(super) fn full(&self) -> Vec<u64> {
        self.full.keys().copied().collect()
    }

    /// On the leader: the members that have reported this shortage.
    pub(super) fn short_of(&self, shortage: Shortage) -> Vec<u64> {
        self.full.iter().filter(|(_, (of, _))| *of == shortage).map(|(id, _)| *id).collect()
    }

    /// Decides what is due. The driver calls it each second, and more often while memory is tight.
    pub(super) fn step(&mut self, now: Duration, observed: &DiskObservation<'_>) -> DiskActions {
        let mut actions = DiskActions::default();
        let shortage = observed.shortage;
        let is_disk_full = shortage == Some(Shortage::Disk);
        let is_memory_full = shortage == Some(Shortage::Memory);
        let was_disk_full = std::mem::replace(&mut self.shortage, shortage) == Some(Shortage::Disk);
        if was_disk_full != is_disk_full {
            actions.changed = Some(is_disk_full);
        }
        let since = self.leads_short_since.unwrap_or(now);
        self.leads_short_since = (observed.leads && is_memory_full).then_some(since);
        if !is_disk_full {
            self.is_cut_off.store(false, Ordering::Relaxed);
            self.leader_applied = None;
        }
        let mut space = SpaceReport {
            machine_is_full: observed.is_engine_full,
            memory_is_full: is_memory_full,
            quorum_is_full: false,
        };
        if observed.leads {
            self.is_cut_off.store(false, Ordering::Relaxed);
            self.reported(now, observed.own, DiskReport { shortage });
            let lasts = |id: &u64, (_, at): &mut (Shortage, Duration)| {
                now < *at + REPORT_LIFETIME && observed.configuration.is_member(NodeId(*id))
            };
            self.full.retain(lasts);
            self.is_reported = false;
            let is_there = |id: NodeId| !observed.disconnected.contains(&id.0);
            let has_space = |id: NodeId| is_there(id) && !self.full.contains_key(&id.0);
            // Without a quorum of connected voters, space is not the problem.
            space.quorum_is_full = observed.configuration.is_quorum(is_there)
                && !observed.configuration.is_quorum(has_space);
            actions.transfer_to = self.successor(now, observed);
        } else {
            self.full.clear(); // invariant 2
            if shortage.is_some() || self.is_reported {
                actions.report = Some(DiskReport { shortage });
                self.is_reported = true;
            }
        }
        if std::mem::replace(&mut self.space, space) != space {
            actions.space = Some(space);
        }
        actions
    }

    /// The voter to transfer leadership to, if a transfer is due. Voters with space are tried in
    /// turn, because one of them may lag.
    fn successor(&mut self, now: Duration, observed: &DiskObservation<'_>) -> Option<u64> {
        let is_recent = |(_, at): (u64, Duration)| now < at + TRANSFER_INTERVAL;
        let waits = self.leads_short_since.is_some_and(|since| now < since + MEMORY_TRANSFER_DELAY);
        if observed.shortage.is_none() || waits || self.transfer.is_some_and(is_recent) {
            return None;
        }
        let voters = observed.configuration.voters.iter().map(|voter| voter.0);
        let fits = |id: &u64| !self.full.contains_key(id) && !observed.disconnected.contains(id);
        let fit: Vec<u64> = voters.filter(fits).collect();
        let last = self.transfer.map_or(0, |(id, _)| id);
        let to = fit.iter().find(|id| last < **id).or(fit.first()).copied()?;
        self.transfer = Some((to, now));
        Some(to)
    }

    /// On the leader: records a member's report, and returns whether it differs from the last one.
    pub(super) fn reported(&mut self, now: Duration, member: u64, report: DiskReport) -> bool {
        let before = match report.shortage {
            Some(shortage) => self.full.insert(member, (shortage, now)),
            None => self.full.remove(&member),
        };
        before.map(|(shortage, _)| shortage) != report.shortage
    }

    /// Records the leader's response to the report `sent`. `applied` is this member's applied
    /// index.
    pub(super) fn responded(&mut self, sent: DiskReport, response: &DiskResponse, applied: u64) {
        self.is_reported &= sent.shortage.is_some();
        if self.shortage != Some(Shortage::Disk) {
            return;
        }
        // This member has had a second to reach the index of the previous response.
        let lags = self.leader_applied.is_some_and(|before| applied < before);
        self.is_cut_off.store(lags, Ordering::Relaxed);
        self.leader_applied = Some(response.applied);
    }
}

#[cfg(test)]
#[path = "disks_tests.rs"]
mod tests;
