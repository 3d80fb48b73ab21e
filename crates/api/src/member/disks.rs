//! Limits the effect of full disks on the cluster, as a sans-I/O component.
//!
//! A leader with a full disk transfers leadership. It rejects commands that need space only if no
//! quorum has any. Reports are not replicated, and expire unless repeated.
//!
//! ```text
//!   full member -- report, each second --> leader
//!   full member <- applied index, full members -- leader
//! ```
//!
//! Invariants:
//! 1. While no disk is full, members send nothing.
//! 2. Only the leader knows the other members' disks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada::{Configuration, NodeId, SpaceReport};

const REPORT_LIFETIME: Duration = Duration::from_secs(5);

const TRANSFER_INTERVAL: Duration = Duration::from_secs(2);

/// See `docs/wire-format.md`. Other leader calls use 1 to 4.
const TAG_DISK: u8 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DiskReport {
    pub(super) is_full: bool,
}

impl DiskReport {
    pub(super) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&[TAG_DISK, u8::from(self.is_full)])
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<DiskReport> {
        match bytes {
            [TAG_DISK, full @ (0 | 1)] => Some(DiskReport { is_full: *full == 1 }),
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct DiskResponse {
    pub(super) applied: u64,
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

#[derive(Debug)]
pub(super) struct DiskObservation<'a> {
    pub(super) own: u64,
    pub(super) leads: bool,
    pub(super) is_full: bool,
    pub(super) is_engine_full: bool,
    pub(super) configuration: &'a Configuration,
    pub(super) disconnected: &'a [u64],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct DiskActions {
    /// The disk has become full (`true`) or has space again.
    pub(super) changed: Option<bool>,
    pub(super) space: Option<SpaceReport>,
    pub(super) report: Option<DiskReport>,
    pub(super) transfer_to: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Disks {
    is_full: bool,
    is_reported: bool,
    full: BTreeMap<u64, Duration>,
    space: SpaceReport,
    transfer: Option<(u64, Duration)>,
    leader_applied: Option<u64>,
    is_cut_off: Arc<AtomicBool>,
    are_files_missing: bool,
}

impl Disks {
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether this member has no space to follow the log, so that requests would only time out.
    pub(super) fn cut_off_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_cut_off)
    }

    pub(super) fn is_quorum_full(&self) -> bool {
        self.space.quorum_is_full
    }

    pub(super) fn are_files_missing(&self) -> bool {
        self.are_files_missing
    }

    pub(super) fn files_are_missing(&mut self) {
        self.are_files_missing = true;
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_full
            && !self.is_reported
            && self.full.is_empty()
            && self.space == SpaceReport::default()
    }

    pub(super) fn full(&self) -> Vec<u64> {
        self.full.keys().copied().collect()
    }

    pub(super) fn step(&mut self, now: Duration, observed: &DiskObservation<'_>) -> DiskActions {
        let mut actions = DiskActions::default();
        if std::mem::replace(&mut self.is_full, observed.is_full) != observed.is_full {
            actions.changed = Some(observed.is_full);
        }
        if !observed.is_full {
            self.is_cut_off.store(false, Ordering::Relaxed);
            self.leader_applied = None;
        }
        let mut space =
            SpaceReport { machine_is_full: observed.is_engine_full, quorum_is_full: false };
        if observed.leads {
            self.is_cut_off.store(false, Ordering::Relaxed);
            self.reported(now, observed.own, DiskReport { is_full: observed.is_full });
            let lasts = |id: &u64, at: &mut Duration| {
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
            if observed.is_full || self.is_reported {
                actions.report = Some(DiskReport { is_full: observed.is_full });
                self.is_reported = true;
            }
        }
        if std::mem::replace(&mut self.space, space) != space {
            actions.space = Some(space);
        }
        actions
    }

    /// Tries the voters in turn, because one may lag.
    fn successor(&mut self, now: Duration, observed: &DiskObservation<'_>) -> Option<u64> {
        let is_recent = |(_, at): (u64, Duration)| now < at + TRANSFER_INTERVAL;
        if !observed.is_full || self.transfer.is_some_and(is_recent) {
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

    /// Returns whether the member's state has changed.
    pub(super) fn reported(&mut self, now: Duration, member: u64, report: DiskReport) -> bool {
        match report.is_full {
            true => self.full.insert(member, now).is_none(),
            false => self.full.remove(&member).is_some(),
        }
    }

    /// `applied` is this member's own applied index.
    pub(super) fn responded(&mut self, sent: DiskReport, response: &DiskResponse, applied: u64) {
        self.is_reported &= sent.is_full;
        if !self.is_full {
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
