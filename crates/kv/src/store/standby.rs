//! A standby replays another cluster's history (`docs/adr/010-migration.md`).
//!
//! Invariants:
//! 1. Only an import creates a standby. An opened store never becomes one again.
//! 2. Only `Replay` changes a standby's keys, and each change gets the revision that it names.
//! 3. The epoch only rises. A command that names an earlier one has no effect.

use bytes::Bytes;

use super::effects::MetadataChange;
use super::{Changes, Store, Write};
use crate::data::api::KvError;
use crate::data::command::{Alarm, AlarmKind};
use crate::data::interval::Interval;
use crate::data::lease::{LEASE_TTL_MAX, Lease, LeaseUid};
use crate::data::reply::CommandResponse;
use crate::data::standby::{KeyChange, StandbyCommand};

impl Store {
    /// The epoch; `None` if the store is not a standby.
    pub(crate) fn standby_epoch(&self) -> Option<u64> {
        let mark = self.alarms().iter().find(|alarm| alarm.kind == AlarmKind::Standby);
        mark.map(|mark| mark.member)
    }

    /// Executes the standby command of the log entry at `index`.
    #[cold]
    pub(crate) fn apply_standby(
        &mut self,
        changes: &mut Changes,
        command: StandbyCommand,
        index: u64,
    ) -> Result<CommandResponse, KvError> {
        let Some(current) = self.standby_epoch() else {
            return Ok(CommandResponse::Standby(None));
        };
        match command {
            // No alarm may keep an operator from undoing the migration.
            StandbyCommand::Fence => {
                self.clear(Alarm::standby(current));
                self.raise(Alarm::standby(current.saturating_add(1)));
            }
            StandbyCommand::Report(report) => self.source_report = Some(report),
            _ if self.is_raised(AlarmKind::Corrupt) => return Err(KvError::Corrupt),
            StandbyCommand::Compact(revision) => {
                if self.compact_revision() < revision && revision <= self.revision() {
                    self.compact_to(revision);
                    changes.digest.mix(revision as u64);
                }
            }
            _ if self.is_raised(AlarmKind::NoSpace) => return Err(KvError::NoSpace),
            StandbyCommand::Replay { first, revisions } => {
                if revisions.iter().flatten().filter_map(KeyChange::key).any(Bytes::is_empty) {
                    return Err(KvError::EmptyKey);
                }
                for (number, revision) in (first..=i64::MAX).zip(revisions) {
                    if number == self.revision() + 1 {
                        revision.iter().for_each(|change| self.replay(changes, change, index));
                        self.end_part(changes);
                    }
                }
            }
            StandbyCommand::SetLeases { epoch, leases } if epoch == current => {
                leases.into_iter().for_each(|(id, ttl)| self.set_lease(changes, id, ttl, index));
            }
            StandbyCommand::Open { epoch, revision }
                if epoch == current && revision == self.revision() =>
            {
                self.clear(Alarm::standby(current));
            }
            StandbyCommand::SetLeases { .. } | StandbyCommand::Open { .. } => {}
        }
        Ok(CommandResponse::Standby(self.standby_epoch()))
    }

    /// Repeats one change of the source. A watch reports neither grants nor revocations, so a lease
    /// comes with its first key and goes with its last, until `SetLeases` brings the source's list.
    fn replay(&mut self, changes: &mut Changes, change: &KeyChange, index: u64) {
        let record = change.key().and_then(|key| self.keys().get(key));
        let previous_lease = record.map_or(0, |record| record.lease());
        match change {
            KeyChange::Put { key, value, lease } => {
                self.replay_put(changes, key, Some(value), *lease, index);
            }
            KeyChange::PutSameValue { key, lease } => {
                self.replay_put(changes, key, None, *lease, index);
            }
            KeyChange::Delete { key, range_end } => {
                self.delete(changes, Interval::new(key, range_end));
            }
            KeyChange::Revoke { lease } => {
                if let Some(lease) = self.leases().get(*lease) {
                    self.remove_lease(changes, lease.uid);
                }
            }
        }
        self.set_lease(changes, previous_lease, 0, index);
    }

    fn replay_put(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        value: Option<&[u8]>,
        lease: i64,
        index: u64,
    ) {
        if !self.leases().contains(lease) {
            self.set_lease(changes, lease, LEASE_TTL_MAX, index);
        }
        self.put(changes, Write { key, value, lease: Some(lease) });
    }

    /// Creates or changes a lease. A `ttl` of 0 removes it, unless it still has keys.
    fn set_lease(&mut self, changes: &mut Changes, id: i64, ttl: i64, index: u64) {
        if id == 0 {
            return;
        }
        if ttl > 0 {
            let ttl = ttl.min(LEASE_TTL_MAX);
            let lease = Lease { uid: LeaseUid { id, granted: index }, ttl, remaining: ttl };
            self.leases_mut().set(lease);
            self.open_mut().metadata_changes.push(MetadataChange::Lease(lease));
        } else if let Some(lease) = self.leases().get(id)
            && self.leases().keys(id).is_some_and(|keys| keys.is_empty())
        {
            self.leases_mut().remove(lease.uid);
            self.open_mut().metadata_changes.push(MetadataChange::LeaseGone(id));
        }
        changes.digest.mix(id as u64);
        changes.digest.mix(self.leases().get(id).map_or(0, |lease| lease.ttl) as u64);
    }
}
