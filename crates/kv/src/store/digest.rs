//! The digest of a command's response and rows, for the running hash.

use std::collections::BTreeMap;

use crate::data::api::{KeyValue, KvError, RangeResponse, ResponseOp, TxnResponse};
use crate::data::lease::LeaseResponse;
use crate::data::reply::CommandResponse;

/// Detects accidents, not malice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Digest(u64);

const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Cached by address: a transaction can return the same large value thousands of times.
#[derive(Default)]
struct Checksums(BTreeMap<(*const u8, usize), u32>);

impl Checksums {
    const BYTES_MIN: usize = 8 << 10;

    fn of(&mut self, bytes: &[u8]) -> u64 {
        if bytes.len() < Checksums::BYTES_MIN {
            return crc32c::crc32c(bytes).into();
        }
        let known = self.0.entry((bytes.as_ptr(), bytes.len()));
        (*known.or_insert_with(|| crc32c::crc32c(bytes))).into()
    }
}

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
            Ok(CommandResponse::Txn(txn)) => self.mix_txn(txn, &mut Checksums::default()),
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

    fn mix_txn(&mut self, txn: &TxnResponse, checksums: &mut Checksums) {
        self.mix(u64::from(txn.succeeded));
        for response in &txn.responses {
            match response {
                ResponseOp::Range(range) => self.mix_range(range, checksums),
                ResponseOp::Put(put) => self.mix_optional(put.prev_kv.as_ref()),
                ResponseOp::DeleteRange(delete) => {
                    self.mix(delete.deleted as u64);
                    self.mix_all(&delete.prev_kvs);
                }
                ResponseOp::Txn(txn) => self.mix_txn(txn, checksums),
            }
        }
    }

    fn mix_range(&mut self, range: &RangeResponse, checksums: &mut Checksums) {
        self.mix(range.count as u64);
        self.mix(u64::from(range.more));
        self.mix(range.kvs.len() as u64);
        for kv in &range.kvs {
            self.mix_checked(kv, checksums.of(&kv.key) << 32 | checksums.of(&kv.value));
        }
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
        let [key, value] = [&kv.key, &kv.value].map(|bytes| u64::from(crc32c::crc32c(bytes)));
        self.mix_checked(kv, key << 32 | value);
    }

    fn mix_checked(&mut self, kv: &KeyValue, checksums: u64) {
        self.mix(checksums);
        for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
            self.mix(number as u64);
        }
    }
}
