//! Tells in advance whether applying a batch may take long, because it changes or compares very
//! many keys.

use bytes::Bytes;

use super::read_handle::{ReadGuard, ReadHandle};
use crate::data::api::{RequestOp, TxnRequest};
use crate::data::command::{Command, CommittedCommand, view_put};
use crate::data::lease::LeaseCommand;
use crate::data::prefix_quota::QuotaCommand;
use crate::data::standby::{KeyChange, StandbyCommand};

/// So many keys take some milliseconds, or on a starved machine a part of an election timeout.
const LONG_KEYS: u64 = 10_000;

impl ReadHandle {
    /// Whether these commands may visit very many keys. Each comes with the buffer that holds its
    /// payload.
    #[must_use]
    pub fn is_long<'a>(
        &self,
        commands: impl Iterator<Item = (&'a Bytes, CommittedCommand<'a>)>,
    ) -> bool {
        let (mut guard, mut keys) = (None, 0);
        for (buffer, CommittedCommand { payload, version, .. }) in commands {
            if view_put(payload, version) == Ok(None)
                && let Ok(command) = Command::decode(&buffer.slice_ref(payload), version)
            {
                keys += guard.get_or_insert_with(|| self.read()).keys_visited(&command);
            }
        }
        keys >= LONG_KEYS
    }
}

impl ReadGuard<'_> {
    fn keys_visited(&self, command: &Command) -> u64 {
        let of_lease = |id| self.store().leases().keys(id).map_or(0, |keys| keys.len() as u64);
        match command {
            Command::DeleteRange(delete) => self.keys_in(&delete.key, &delete.range_end),
            Command::Txn(txn) => self.keys_visited_by(txn),
            Command::Lease(LeaseCommand::Revoke { id }) => of_lease(*id),
            Command::Lease(LeaseCommand::Expire { leases, .. }) => {
                leases.iter().map(|uid| of_lease(uid.id)).sum()
            }
            Command::Standby(StandbyCommand::Replay { revisions, .. }) => {
                let each = revisions.iter().flatten().map(|change| match change {
                    KeyChange::Delete { key, range_end } => self.keys_in(key, range_end),
                    KeyChange::Revoke { lease } => of_lease(*lease),
                    KeyChange::Put { .. } | KeyChange::PutSameValue { .. } => 1,
                });
                each.sum()
            }
            // No key of the prefix is above this one, except in a binary keyspace.
            Command::Quota(QuotaCommand::Set(prefix, _)) => {
                self.keys_in(prefix, &[&prefix[..], &[u8::MAX]].concat())
            }
            Command::Reserved(command) | Command::Authenticated(_, command) => {
                self.keys_visited(command)
            }
            _ => 0,
        }
    }

    /// Counts both branches, but no ranges, which are read later.
    fn keys_visited_by(&self, txn: &TxnRequest) -> u64 {
        let compared = txn.compare.iter().map(|of| self.keys_in(&of.key, &of.range_end));
        let changed = txn.success.iter().chain(&txn.failure).map(|op| match op {
            RequestOp::DeleteRange(delete) => self.keys_in(&delete.key, &delete.range_end),
            RequestOp::Txn(nested) => self.keys_visited_by(nested),
            RequestOp::Put(_) | RequestOp::Range(_) => 0,
        });
        compared.chain(changed).sum()
    }
}
