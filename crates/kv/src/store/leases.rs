//! Executes the lease commands.

use super::effects::MetadataChange;
use super::{Changes, Store};
use crate::data::api::KvError;
use crate::data::command::CommittedCommand;
use crate::data::interval::Interval;
use crate::data::lease::{LEASE_TTL_MAX, Lease, LeaseCommand, LeaseResponse, LeaseUid};
use crate::data::reply::CommandResponse;

impl Store {
    pub(crate) fn apply_lease(
        &mut self,
        changes: &mut Changes,
        command: LeaseCommand,
        entry: &CommittedCommand<'_>,
    ) -> Result<CommandResponse, KvError> {
        let answer = match command {
            LeaseCommand::Grant { id, ttl } => {
                let uid = LeaseUid { id, granted: entry.index };
                self.grant(Lease { uid, ttl, remaining: ttl })?
            }
            LeaseCommand::Revoke { id } => self.revoke_by_id(changes, id)?,
            LeaseCommand::Expire { term, leases } => {
                let due =
                    if self.is_in_proposed_term(term, entry) { leases } else { Default::default() };
                let ended = due.into_iter().filter(|uid| self.revoke_lease(changes, *uid)).count();
                LeaseResponse::Affected(ended as u64)
            }
            LeaseCommand::Checkpoint { term, leases } => {
                let due =
                    if self.is_in_proposed_term(term, entry) { leases } else { Default::default() };
                let mut counted = 0;
                for (uid, remaining) in due {
                    if let Some(lease) = self.leases_mut().set_remaining(uid, remaining) {
                        self.open_mut().metadata_changes.push(MetadataChange::Lease(lease));
                        changes.digest.mix(uid.id as u64);
                        changes.digest.mix(remaining as u64);
                        counted += 1;
                    }
                }
                LeaseResponse::Affected(counted)
            }
        };
        Ok(CommandResponse::Lease(answer))
    }

    /// Whether the log has the lessor's proposal in the term in which it was made. A deposed leader
    /// has missed renewals, so it must not end leases (lease invariant 3).
    fn is_in_proposed_term(&self, term: u64, entry: &CommittedCommand<'_>) -> bool {
        term == entry.term
    }

    fn grant(&mut self, lease: Lease) -> Result<LeaseResponse, KvError> {
        if lease.uid.id == 0 {
            return Err(KvError::LeaseNotFound);
        }
        if lease.ttl <= 0 || lease.ttl > LEASE_TTL_MAX {
            return Err(KvError::LeaseTtlTooLarge);
        }
        if !self.leases_mut().add(lease) {
            return Err(KvError::LeaseExists);
        }
        self.open_mut().metadata_changes.push(MetadataChange::Lease(lease));
        Ok(LeaseResponse::Granted(lease))
    }

    fn revoke_by_id(&mut self, changes: &mut Changes, id: i64) -> Result<LeaseResponse, KvError> {
        let lease = self.leases().get(id).ok_or(KvError::LeaseNotFound)?;
        self.revoke_lease(changes, lease.uid);
        Ok(LeaseResponse::Revoked)
    }

    /// Deletes the lease's keys in one revision. Returns whether the lease existed.
    fn revoke_lease(&mut self, changes: &mut Changes, uid: LeaseUid) -> bool {
        let existed = self.remove_lease(changes, uid);
        self.end_part(changes);
        existed
    }

    /// Like [`Store::revoke_lease`], but the caller ends the revision.
    pub(super) fn remove_lease(&mut self, changes: &mut Changes, uid: LeaseUid) -> bool {
        let Some(keys) = self.leases_mut().remove(uid) else {
            return false;
        };
        self.open_mut().metadata_changes.push(MetadataChange::LeaseGone(uid.id));
        changes.digest.mix(uid.id as u64);
        for key in keys {
            self.delete(changes, Interval::One(&key));
        }
        true
    }
}
