//! Generates valid and invalid requests of the whole API.
//!
//! Options are drawn independently, so that all combinations occur. Most requests are valid,
//! because rejections prove little. The caller passes on the revisions of the last responses.

use bytes::Bytes;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_sim::choices::Choices;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;

use super::request::Request;
use super::rules::{LEASE_TTL_MAX, REQUEST_BYTES_MAX, TXN_OPS_MAX};
use super::users::AuthRead;

/// Unusual keys: prefixes of one another, the lowest and highest bytes, and invalid UTF-8.
const ODD_KEYS: [&[u8]; 12] = [
    b"a",
    b"aa",
    b"ab",
    b"a\x00",
    b"b",
    b"ba",
    b"c",
    b"cc",
    b"\x00",
    b"\xff",
    b"\xff\xff",
    b"\xc3(",
];

/// The deepest nesting of generated transactions.
const DEPTH_MAX: u64 = 3;

/// Streaming methods, which do not support unary calls.
const UNSERVED: [Method; 5] =
    [Method::Watch, Method::LeaseKeepAlive, Method::Observe, Method::Snapshot, Method::HealthWatch];

/// The methods that are also sent malformed messages.
const GARBLED: [Method; 5] =
    [Method::Range, Method::Put, Method::DeleteRange, Method::Txn, Method::Compact];

/// The frequency of each request, in parts per thousand. The rest are transactions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mixture {
    /// Writes of one key.
    pub puts: u64,
    /// Reads.
    pub ranges: u64,
    /// Deletions.
    pub deletes: u64,
    /// Compactions.
    pub compactions: u64,
    /// Requests that grant, revoke and list leases, if clients use any.
    pub leases: u64,
    /// Reads of users and roles, if authentication is enabled.
    pub auth_reads: u64,
    /// Maintenance requests, unsupported methods and malformed messages.
    pub others: u64,
    /// Requests of several megabytes, in parts per hundred thousand.
    pub oversized: u64,
}

impl Default for Mixture {
    fn default() -> Mixture {
        Mixture {
            puts: 330,
            ranges: 300,
            deletes: 80,
            compactions: 15,
            leases: 40,
            auth_reads: 20,
            others: 25,
            oversized: 40,
        }
    }
}

/// Generates requests.
#[derive(Clone, Debug)]
pub struct Grammar {
    mixture: Mixture,
    plain_keys: u64,
    /// The store's revision in the last response.
    pub revision: i64,
    /// The last compacted revision.
    pub compacted: i64,
    serial: u64,
    /// Whether clients use leases.
    pub uses_leases: bool,
    /// Whether authentication is enabled.
    pub has_users: bool,
}

/// The IDs of leases. There are few, so that each is granted and revoked often.
pub(super) const LEASES: [i64; 5] = [1, 2, 3, -1, 0x1234_5678];

impl Grammar {
    /// Generates requests for this many ordinary keys and a dozen unusual ones.
    #[must_use]
    pub fn new(mixture: Mixture, plain_keys: u64) -> Grammar {
        let (uses_leases, has_users) = (false, false);
        let (revision, compacted, serial) = (1, 0, 0);
        Grammar { mixture, plain_keys, revision, compacted, serial, uses_leases, has_users }
    }

    /// The next request.
    pub fn next(&mut self, choices: &mut Choices) -> Request {
        let mixture = self.mixture;
        if choices.below(100_000) < mixture.oversized {
            return self.oversized(choices);
        }
        let mut left = choices.below(1000);
        for (parts, ask) in [
            (mixture.puts, Grammar::any_put as fn(&mut Grammar, &mut Choices) -> Request),
            (mixture.ranges, Grammar::any_range),
            (mixture.deletes, Grammar::any_delete),
            (mixture.compactions, Grammar::any_compaction),
            (if self.uses_leases { mixture.leases } else { 0 }, Grammar::any_lease),
            (if self.has_users { mixture.auth_reads } else { 0 }, Grammar::any_auth_read),
            (mixture.others, Grammar::any_other),
        ] {
            if left < parts {
                return ask(self, choices);
            }
            left -= parts;
        }
        Request::Txn(without_undefined_puts(self.txn(choices, 0)))
    }

    fn any_put(&mut self, choices: &mut Choices) -> Request {
        Request::Put(self.put(choices))
    }

    fn any_range(&mut self, choices: &mut Choices) -> Request {
        let mut range = self.range(choices);
        if one_in(choices, 60) {
            match choices.below(2) {
                0 => range.sort_order = unknown(choices, 3),
                _ => range.sort_target = unknown(choices, 5),
            }
        }
        Request::Range(range)
    }

    fn any_delete(&mut self, choices: &mut Choices) -> Request {
        Request::DeleteRange(self.delete_range(choices))
    }

    fn any_compaction(&mut self, choices: &mut Choices) -> Request {
        let revision = match choices.below(10) {
            0 => self.any_revision(choices),
            1 => self.revision,
            2 => self.compacted,
            3 => self.revision + 1 + choices.below(1000) as i64,
            // Keeps some distance from the newest revision, so that reads of past revisions
            // succeed.
            _ => self.compacted + (self.revision - self.compacted) / 4,
        };
        Request::Compact(pb::CompactionRequest { revision, physical: choices.below(2) == 0 })
    }

    fn any_lease(&mut self, choices: &mut Choices) -> Request {
        let id = *choices.pick(&LEASES);
        match choices.below(10) {
            0..5 => {
                let ttl = *choices.pick(&[0, 3, 6, 60, LEASE_TTL_MAX, LEASE_TTL_MAX + 1]);
                Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })
            }
            5..8 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
            _ => Request::LeaseLeases,
        }
    }

    fn any_auth_read(&mut self, choices: &mut Choices) -> Request {
        Request::AuthRead(AuthRead::draw(choices))
    }

    fn any_other(&mut self, choices: &mut Choices) -> Request {
        match choices.below(10) {
            0..3 => {
                let linearizable = choices.below(2) == 0;
                Request::MemberList(pb::MemberListRequest { linearizable })
            }
            3..6 => {
                let member_id = choices.below(3);
                // A request without an alarm type has no effect. The simulated servers raise the
                // real alarms.
                let (action, kind) = (choices.below(10) / 8, choices.below(3));
                let alarm = if action == 0 { kind as i32 } else { 0 };
                let action = action as i32;
                Request::Alarm(pb::AlarmRequest { action, member_id, alarm })
            }
            6..8 => Request::Status,
            8 => Request::Unserved(*choices.pick(&UNSERVED)),
            _ => Request::Garbage(*choices.pick(&GARBLED)),
        }
    }

    /// A large put, or a request close to a limit on bytes or operations, on either side of it.
    fn oversized(&mut self, choices: &mut Choices) -> Request {
        match choices.below(8) {
            0 => {
                let bytes = REQUEST_BYTES_MAX - 200 + choices.below(400) as usize;
                let (key, value) = (self.key(choices), vec![b'x'; bytes].into());
                Request::Put(pb::PutRequest { key, value, ..pb::PutRequest::default() })
            }
            1..4 => {
                let bytes = 60_000 + choices.below(150_000) as usize;
                let (key, value) = (self.key(choices), vec![b'x'; bytes].into());
                Request::Put(pb::PutRequest { key, value, ..pb::PutRequest::default() })
            }
            _ => Request::Txn(self.crowded_txn(choices)),
        }
    }

    /// A key; rarely an empty one.
    pub fn key(&mut self, choices: &mut Choices) -> Bytes {
        if one_in(choices, 100) {
            return Bytes::new();
        }
        if one_in(choices, 3) {
            let key: &'static [u8] = ODD_KEYS[choices.below(ODD_KEYS.len() as u64) as usize];
            return Bytes::from_static(key);
        }
        let bound = choices.between(1, self.plain_keys);
        format!("key-{:02}", choices.below(bound)).into()
    }

    fn value(&mut self, choices: &mut Choices) -> Bytes {
        self.serial += 1;
        let mut value = format!("value-{}-", self.serial).into_bytes();
        match choices.below(20) {
            0 => return Bytes::new(),
            1 => return Bytes::from_static(b"same"),
            2 => value.resize(value.len() + choices.below(3_000) as usize, b'.'),
            3 if one_in(choices, 4) => value.resize(value.len() + 6_000, b'.'),
            _ => value.resize(value.len() + 40, b'.'),
        }
        value.into()
    }

    fn range_end(&mut self, choices: &mut Choices, key: &Bytes) -> Bytes {
        match choices.below(10) {
            0..4 => Bytes::new(),
            4 => Bytes::from_static(b"\x00"),
            5 | 6 => prefix_end(key),
            7 => key.clone(),
            _ => self.key(choices),
        }
    }

    /// A revision to read: usually a valid one, but also compacted, future and negative ones.
    fn any_revision(&mut self, choices: &mut Choices) -> i64 {
        let newest = self.revision;
        let kept = self.compacted.clamp(1, newest);
        match choices.below(16) {
            0..6 => 0,
            6..10 => kept + choices.below((newest - kept + 1) as u64) as i64,
            10 => newest,
            11 => newest + 1 + choices.below(1000) as i64,
            12 => self.compacted + choices.below(3) as i64 - 1,
            13 => 1 + choices.below(newest as u64) as i64,
            14 => -1 - choices.below(3) as i64,
            _ => *choices.pick(&[i64::MAX, i64::MIN, 1, 2]),
        }
    }

    fn bound(&mut self, choices: &mut Choices) -> i64 {
        if one_in(choices, 8) { self.any_revision(choices) } else { 0 }
    }

    fn lease(&self, choices: &mut Choices) -> i64 {
        let rare = if self.uses_leases { 4 } else { 40 };
        if one_in(choices, rare) { *choices.pick(&LEASES) } else { 0 }
    }

    fn range(&mut self, choices: &mut Choices) -> pb::RangeRequest {
        let key = self.key(choices);
        let sorted = one_in(choices, 3);
        pb::RangeRequest {
            range_end: self.range_end(choices, &key),
            key,
            limit: match choices.below(12) {
                0..7 => 0,
                7 => -1,
                8 => i64::MAX,
                _ => choices.between(1, 4) as i64,
            },
            revision: self.any_revision(choices),
            sort_order: if sorted { choices.below(3) as i32 } else { 0 },
            sort_target: if sorted { choices.below(5) as i32 } else { 0 },
            serializable: choices.below(2) == 0,
            keys_only: one_in(choices, 6),
            count_only: one_in(choices, 8),
            min_mod_revision: self.bound(choices),
            max_mod_revision: self.bound(choices),
            min_create_revision: self.bound(choices),
            max_create_revision: self.bound(choices),
        }
    }

    fn put(&mut self, choices: &mut Choices) -> pb::PutRequest {
        let ignore_value = one_in(choices, 10);
        let no_value = ignore_value && !one_in(choices, 4);
        pb::PutRequest {
            key: self.key(choices),
            value: if no_value { Bytes::new() } else { self.value(choices) },
            lease: self.lease(choices),
            prev_kv: one_in(choices, 3),
            ignore_value,
            ignore_lease: one_in(choices, 10),
        }
    }

    fn delete_range(&mut self, choices: &mut Choices) -> pb::DeleteRangeRequest {
        let key = self.key(choices);
        // Usually deletes one key. Otherwise the store would be almost empty all the time.
        let wide = one_in(choices, 5);
        let range_end = if wide { self.range_end(choices, &key) } else { Bytes::new() };
        pb::DeleteRangeRequest { range_end, key, prev_kv: choices.below(2) == 0 }
    }

    fn compare(&mut self, choices: &mut Choices) -> pb::Compare {
        let key = self.key(choices);
        let target = if one_in(choices, 40) { unknown(choices, 5) } else { below(choices, 5) };
        let result = if one_in(choices, 40) { unknown(choices, 4) } else { below(choices, 4) };
        let number = match choices.below(4) {
            0 => 0,
            1 => choices.below(4) as i64,
            2 => self.revision,
            _ => 1 + choices.below(self.revision as u64) as i64,
        };
        let operand = if one_in(choices, 20) { below(choices, 6) } else { target };
        let target_union = match operand {
            0 => Some(TargetUnion::Version(number.min(5))),
            1 => Some(TargetUnion::CreateRevision(number)),
            2 => Some(TargetUnion::ModRevision(number)),
            3 => Some(TargetUnion::Value(self.value(choices))),
            4 => Some(TargetUnion::Lease(self.lease(choices))),
            _ => None,
        };
        let wide = one_in(choices, 4);
        let range_end = if wide { self.range_end(choices, &key) } else { Bytes::new() };
        pb::Compare { result, target, range_end, key, target_union }
    }

    fn operation(&mut self, choices: &mut Choices, depth: u64) -> pb::RequestOp {
        let request = match choices.below(400) {
            0..140 => Some(Op::RequestRange(self.range_within(choices))),
            140..300 => Some(Op::RequestPut(self.put(choices))),
            300..352 => Some(Op::RequestDeleteRange(self.delete_range(choices))),
            352..398 if depth < DEPTH_MAX => Some(Op::RequestTxn(self.txn(choices, depth + 1))),
            352..398 => Some(Op::RequestRange(self.range_within(choices))),
            _ => None,
        };
        pb::RequestOp { request }
    }

    /// A range for a transaction. It usually reads the newest revision, because one invalid
    /// revision makes the whole transaction fail.
    fn range_within(&mut self, choices: &mut Choices) -> pb::RangeRequest {
        let range = self.range(choices);
        if one_in(choices, 6) { range } else { pb::RangeRequest { revision: 0, ..range } }
    }

    fn txn(&mut self, choices: &mut Choices, depth: u64) -> pb::TxnRequest {
        let compares = if one_in(choices, 4) { 0 } else { choices.between(1, 2) };
        let compare = (0..compares).map(|_| self.compare(choices)).collect();
        if depth == 0 && one_in(choices, 4) {
            return self.reading_txn(choices, compare);
        }
        let mut branch = |choices: &mut Choices| -> Vec<pb::RequestOp> {
            (0..choices.below(4)).map(|_| self.operation(choices, depth)).collect()
        };
        let (success, failure) = (branch(choices), branch(choices));
        pb::TxnRequest { compare, success, failure }
    }

    /// A read-only transaction, which needs no log entry. Half of them are serializable.
    fn reading_txn(&mut self, choices: &mut Choices, compare: Vec<pb::Compare>) -> pb::TxnRequest {
        let serializable = choices.below(2) == 0;
        let mut branch = |choices: &mut Choices| -> Vec<pb::RequestOp> {
            let reads = (0..choices.below(4)).map(|_| {
                let range = self.range_within(choices);
                let serializable = serializable || range.serializable;
                let range = pb::RangeRequest { serializable, ..range };
                pb::RequestOp { request: Some(Op::RequestRange(range)) }
            });
            reads.collect()
        };
        let (success, failure) = (branch(choices), branch(choices));
        pb::TxnRequest { compare, success, failure }
    }

    /// A transaction with about as many operations as the limit allows, flat or nested.
    fn crowded_txn(&mut self, choices: &mut Choices) -> pb::TxnRequest {
        let count = TXN_OPS_MAX - 1 + choices.below(3) as usize;
        let puts = |count: usize| -> Vec<pb::RequestOp> {
            let put = |number: usize| {
                let key = format!("crowd-{number:03}").into();
                let value = Bytes::from(format!("{}", self.serial + number as u64));
                let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
                pb::RequestOp { request: Some(Op::RequestPut(put)) }
            };
            (0..count).map(put).collect()
        };
        if choices.below(2) == 0 {
            let success = puts(count);
            return pb::TxnRequest { success, ..pb::TxnRequest::default() };
        }
        let inner = pb::TxnRequest { success: puts(count / 2), ..pb::TxnRequest::default() };
        let nothing = pb::DeleteRangeRequest { key: "none".into(), ..Default::default() };
        let nothing = pb::RequestOp { request: Some(Op::RequestDeleteRange(nothing)) };
        let outer = count / 2 + choices.below(3) as usize;
        let mut success = vec![nothing; outer];
        success.push(pb::RequestOp { request: Some(Op::RequestTxn(inner)) });
        pb::TxnRequest { success, ..pb::TxnRequest::default() }
    }
}

fn one_in(choices: &mut Choices, count: u64) -> bool {
    choices.below(count) == 0
}

fn below(choices: &mut Choices, count: u64) -> i32 {
    choices.below(count) as i32
}

/// A value outside an enum that has `count` variants.
fn unknown(choices: &mut Choices, count: i32) -> i32 {
    *choices.pick(&[count, -1, 77, i32::MAX])
}

fn prefix_end(key: &Bytes) -> Bytes {
    let mut end = key.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

/// Clears `ignore_value` and `ignore_lease` in transactions for which etcd defines no result that
/// the model could follow.
fn without_undefined_puts(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    fn deletes_without_end(txn: &pb::TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Op::RequestDeleteRange(delete)) => delete.range_end == b"\0"[..],
            Some(Op::RequestTxn(txn)) => deletes_without_end(txn),
            _ => false,
        })
    }
    fn keep_nothing(txn: &mut pb::TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Op::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
                Some(Op::RequestTxn(txn)) => keep_nothing(txn),
                _ => {}
            }
        }
    }
    if deletes_without_end(&txn) {
        keep_nothing(&mut txn);
    }
    txn
}
