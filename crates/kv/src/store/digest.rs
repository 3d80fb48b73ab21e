//! The digest of a command's effects, which the node chains into the running hash. It covers the
//! response and the checksums of the rows written and removed.

use crate::data::api::{KeyValue, KvError, RangeResponse, ResponseOp, TxnResponse};
use crate::data::lease::LeaseResponse;
use crate::data::reply::CommandResponse;

/// A 64-bit accumulator. It detects accidents, not malice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Digest(u64);

/// The fractional part of the golden ratio, odd: multiplying by it spreads every bit upwards.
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

    pub(crate) fn mix_result(&mut self, revision: i64, result: &Result<CommandResponse, KvError>) {
        self.mix(revision as u64);
        match result {
            Err(error) => self.mix(0x100 | *error as u64),
            Ok(CommandResponse::Put(put)) => self.mix_optional(put.prev_kv.as_ref()),
            Ok(CommandResponse::DeleteRange(delete)) => {
                self.mix(delete.deleted as u64);
                self.mix_all(&delete.prev_kvs);
            }
            Ok(CommandResponse::Txn(txn)) => self.mix_txn(txn),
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
                ResponseOp::Range(range) => self.mix_range(range),
                ResponseOp::Put(put) => self.mix_optional(put.prev_kv.as_ref()),
                ResponseOp::DeleteRange(delete) => {
                    self.mix(delete.deleted as u64);
                    self.mix_all(&delete.prev_kvs);
                }
                ResponseOp::Txn(txn) => self.mix_txn(txn),
            }
        }
    }

    fn mix_range(&mut self, range: &RangeResponse) {
        self.mix(range.count as u64);
        self.mix(u64::from(range.more));
        self.mix_all(&range.kvs);
    }

    fn mix_all(&mut self, kvs: &[KeyValue]) {
        self.mix(kvs.len() as u64);
        for kv in kvs {
            self.mix_kv(kv);
        }
    }

    fn mix_optional(&mut self, kv: Option<&KeyValue>) {
        match kv {
            None => self.mix(0),
            Some(kv) => self.mix_kv(kv),
        }
    }

    fn mix_kv(&mut self, kv: &KeyValue) {
        self.mix(u64::from(crc32c::crc32c(&kv.key)) << 32 | u64::from(crc32c::crc32c(&kv.value)));
        for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
            self.mix(number as u64);
        }
    }
}
