//! Reads and changes the keys below `/consul/`, and remembers what was read.
//!
//! The store has no command for "acquire this lock" or "register this service". So the member that
//! receives such a request runs it against its own copy of the store, and records the keys that the
//! request reads. The member then proposes only the resulting writes, on the condition that those
//! keys are unchanged (optimistic concurrency control). The same record of reads tells a blocking
//! query which changes concern it.
//!
//! Invariants:
//! 1. A transaction sees one revision of the store, plus its own writes.
//! 2. Every key that a result depends on is recorded, unless the caller reads it with `peek` or
//!    `peek_list`.

mod access;
mod ages;
mod index;
mod json;
mod plan;
mod spans;
mod transaction;

use bytes::Bytes;
use jangada_kv::ReadHandle;

pub(crate) use access::{Identity, Right};
pub(crate) use ages::{AGE_MAX, AGE_PRECISION, Ages};
pub(crate) use index::{Group, Indexed, Indexes, Wanted};
pub(crate) use json::{count_json_values, render, write_indented};
pub(crate) use plan::Plan;
pub(crate) use spans::{Span, Spans};
pub(crate) use transaction::{
    Budget, INLINE_BYTES_MAX, Record, Row, Stored, Transaction, UNCOMMITTED,
};

/// The prefix of all keys. The layers above name a key by its *path*, which is the part after this
/// prefix: the key `/consul/node/n1` has the path `node/n1`.
const ROOT: &str = "/consul/";

fn key_of(path: &str) -> Bytes {
    [ROOT, path].concat().into()
}

/// Whether the store has checks or running TTLs, which need a leader that serves Consul's API.
#[must_use]
pub fn is_in_use(store: &ReadHandle) -> bool {
    ["check/", "timer/"].into_iter().any(|prefix| {
        let count = jangada_kv::RangeRequest { count_only: true, ..Span::below(prefix).request() };
        store.range(&count).1.is_ok_and(|response| response.count > 0)
    })
}
