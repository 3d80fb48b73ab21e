//! What a transaction has read and written, and the store's transaction that carries it out.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_kv::auth::AuthInfo;
use jangada_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};

use super::ROOT;
use super::spans::{Span, Spans};

/// The reads and the net effect of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The revision that it has seen.
    pub(crate) revision: i64,
    /// The auth revision that it has seen, or 0 while authentication is disabled.
    pub(crate) auth_version: u64,
    /// Whose roles limit it; `None` if nothing does.
    pub(crate) user: Option<AuthInfo>,
    /// The leases that no key needs once it is applied.
    pub(crate) unused_leases: Vec<i64>,
    pub(super) reads: Vec<Read>,
    /// These come after `cleared`.
    pub(super) writes: BTreeMap<Bytes, Write>,
    pub(super) cleared: Vec<Span>,
}

/// Something that the result depends on.
#[derive(Debug)]
pub(super) enum Read {
    /// A key, with its mod revision, or 0 if it is missing.
    Key(Bytes, i64),
    /// Only since when a key exists: its create revision, or 0.
    Existence(Bytes, i64),
    /// A range, and the keys that it held.
    Range(Span, Vec<Bytes>),
}

#[derive(Debug)]
pub(super) enum Write {
    Put(Bytes),
    /// An empty value, with a new lease of this many seconds.
    Leased(i64),
    /// A new revision of the same value.
    Touch,
    Delete,
}

impl Plan {
    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty() || !self.cleared.is_empty()
    }

    /// The keys that were read.
    pub(crate) fn spans(&self) -> Spans {
        let span = |read: &Read| match read {
            Read::Key(key, _) | Read::Existence(key, _) => Span::of_key(key.clone()),
            Read::Range(span, _) => span.clone(),
        };
        Spans::new(self.reads.iter().map(span).collect())
    }

    /// The written keys below any of `prefixes`, and whether each exists afterwards.
    pub(crate) fn written(&self, prefixes: &[&str]) -> impl Iterator<Item = (&Bytes, bool)> {
        let writes = self.writes.iter().filter(|(key, _)| is_below(key, prefixes));
        writes.map(|(key, write)| (key, !matches!(write, Write::Delete)))
    }

    /// The start and the end of each deleted range below any of `prefixes`.
    pub(crate) fn cleared(&self, prefixes: &[&str]) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let spans = self.cleared.iter().filter(|span| is_below(&span.start, prefixes));
        spans.map(|span| (&span.start, &span.end))
    }

    /// The TTLs in seconds of the leases that [`Plan::request`] needs.
    pub(crate) fn new_leases(&self) -> Vec<i64> {
        let ttl = |write: &Write| if let Write::Leased(ttl) = write { Some(*ttl) } else { None };
        self.writes.values().filter_map(ttl).collect()
    }

    /// The transaction that writes, unless something that was read has changed. `leases` are the
    /// IDs for [`Plan::new_leases`].
    pub(crate) fn request(&self, leases: &[i64]) -> TxnRequest {
        let mut leases = leases.iter();
        let mut success = self.deletions();
        success.extend(self.writes.iter().map(|(key, write)| {
            let put = PutRequest { key: key.clone(), ..PutRequest::default() };
            RequestOp::Put(match write {
                Write::Put(value) => PutRequest { value: value.clone(), ..put },
                Write::Touch => PutRequest { ignore_value: true, ..put },
                Write::Leased(_) => {
                    PutRequest { lease: *leases.next().expect("each lease is granted"), ..put }
                }
                Write::Delete => return delete(key.clone(), Bytes::new()),
            })
        }));
        TxnRequest { compare: self.conditions(), success, failure: Vec::new() }
    }

    fn conditions(&self) -> Vec<Compare> {
        use CompareResult::{Equal, Greater, Less};
        use CompareTarget::{Create, Mod};
        let of_key = |key: &Bytes, result, target| Compare {
            result,
            target,
            key: key.clone(),
            range_end: Bytes::new(),
        };
        let mut conditions = Vec::new();
        for read in &self.reads {
            match read {
                Read::Key(key, revision) => conditions.push(of_key(key, Equal, Mod(*revision))),
                Read::Existence(key, since) => conditions.push(of_key(key, Equal, Create(*since))),
                // The comparison of a range sees no deleted keys, so each needs one of its own.
                Read::Range(span, keys) => {
                    let none_is_newer = of_key(&span.start, Less, Mod(self.revision + 1));
                    conditions.push(Compare { range_end: span.end.clone(), ..none_is_newer });
                    conditions.extend(keys.iter().map(|key| of_key(key, Greater, Create(0))));
                }
            }
        }
        conditions
    }

    /// Deletes the cleared spans, except for the keys that are written afterwards, because a
    /// revision has at most one change of each key.
    fn deletions(&self) -> Vec<RequestOp> {
        let mut deletions = Vec::new();
        for Span { start, end } in &self.cleared {
            let mut from = start.clone();
            for (key, _) in self.writes.range(start.clone()..end.clone()) {
                deletions.push(delete(from, key.clone()));
                from = Span::of_key(key.clone()).end;
            }
            deletions.push(delete(from, end.clone()));
        }
        deletions
    }
}

fn is_below(key: &[u8], prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| key[ROOT.len()..].starts_with(prefix.as_bytes()))
}

fn delete(key: Bytes, range_end: Bytes) -> RequestOp {
    RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}
