//! The digest of a command's outcome and rows, for the running hash.
//!
//! The keys that a command returns are left out. Which of them a member has at hand depends on its
//! cache, and only the member that answers reads the rest.

use crate::data::api::{KvError, ResponseOp, TxnResponse};
use crate::data::lease::LeaseResponse;
use crate::data::reply::CommandResponse;

/// A 64-bit hash that members compare to notice divergence. It detects accidents, not malice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Digest(u64);

/// The fractional part of the golden ratio. It is odd, so multiplying by it loses no bit.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

impl Digest {
    pub(crate) fn new() -> Digest {
        Digest(SPREAD)
    }

    pub(crate) fn mix(&mut self, word: u64) {
        let product = (self.0 ^ word).wrapping_mul(SPREAD);
        self.0 = product ^ (product >> 29);
    }

    pub(crate) fn finish(self) -> u64 {
        self.0
    }

    /// Adds a command's outcome. All members must compute the same, so the numbers here cannot
    /// change.
    pub(crate) fn mix_result(&mut self, revision: i64, result: &Result<CommandResponse, KvError>) {
        self.mix(revision as u64);
        match result {
            Err(error) => self.mix(0x100 | number_of(*error)),
            Ok(CommandResponse::Put(_)) => self.mix(0),
            Ok(CommandResponse::DeleteRange(delete)) => self.mix(delete.deleted as u64),
            Ok(CommandResponse::Txn(txn)) => self.mix_txn(txn),
            Ok(CommandResponse::Deferred(_)) => unreachable!("digest: it takes the outline"),
            Ok(CommandResponse::Compact) => self.mix(1),
            Ok(CommandResponse::Alarm(alarms)) => {
                for alarm in alarms {
                    self.mix(alarm.kind as u64);
                    self.mix(alarm.member);
                }
            }
            Ok(CommandResponse::Member) => self.mix(2),
            Ok(CommandResponse::Lease(answer)) => self.mix_lease(answer),
            Ok(CommandResponse::Auth) => self.mix(6),
            Ok(CommandResponse::Quota) => self.mix(7),
            Ok(CommandResponse::Standby(epoch)) => self.mix(epoch.unwrap_or_default()),
        }
    }

    fn mix_lease(&mut self, answer: &LeaseResponse) {
        match answer {
            LeaseResponse::Granted(lease) => {
                self.mix(3);
                self.mix(lease.uid.id as u64);
                self.mix(lease.ttl as u64);
            }
            LeaseResponse::Revoked => self.mix(4),
            LeaseResponse::Affected(count) => {
                self.mix(5);
                self.mix(*count);
            }
        }
    }

    fn mix_txn(&mut self, txn: &TxnResponse) {
        self.mix(u64::from(txn.succeeded));
        for response in &txn.responses {
            match response {
                ResponseOp::Range(_) | ResponseOp::Put(_) => {}
                ResponseOp::DeleteRange(delete) => self.mix(delete.deleted as u64),
                ResponseOp::Txn(txn) => self.mix_txn(txn),
            }
        }
    }
}

/// An error's number in the digest, which is the same in all releases.
fn number_of(error: KvError) -> u64 {
    match error {
        KvError::EmptyKey => 0,
        KvError::KeyNotFound => 1,
        KvError::ValueProvided => 2,
        KvError::LeaseProvided => 3,
        KvError::TooManyOps => 4,
        KvError::DuplicateKey => 5,
        KvError::Compacted => 6,
        KvError::FutureRevision => 7,
        KvError::LeaseNotFound => 8,
        KvError::NoSpace => 9,
        KvError::Corrupt => 10,
        KvError::LeaseExists => 11,
        KvError::LeaseTtlTooLarge => 12,
        KvError::RootUserNotExist => 13,
        KvError::RootRoleNotExist => 14,
        KvError::UserAlreadyExists => 15,
        KvError::UserEmpty => 16,
        KvError::UserNotFound => 17,
        KvError::RoleAlreadyExists => 18,
        KvError::RoleNotFound => 19,
        KvError::RoleEmpty => 20,
        KvError::PermissionDenied => 21,
        KvError::RoleNotGranted => 22,
        KvError::PermissionNotGranted => 23,
        KvError::InvalidAuthManagement => 24,
        KvError::AuthOldRevision => 25,
        KvError::Standby => 26,
        KvError::PrefixFull(_) => 27,
        KvError::QuotaNotFound => 28,
        KvError::QuotaPrefixInvalid => 29,
        KvError::TooManyQuotas => 30,
    }
}
