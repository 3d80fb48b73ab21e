//! Groups the records below a prefix, so that a query need not read them all.
//!
//! The critical checks are few among all checks, and thousands of instances have the same name and
//! tags. An *index* tells which keys belong to which group. It is no replicated state: each member
//! builds its own in memory at the first query, and later reads only the keys that have changed.
//!
//! An index only names candidates. The query reads them at its own revision, and filters them as it
//! would filter all records.
//!
//! Invariants:
//! 1. A key that has not changed after the index's revision is in its group, if it has one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Mutex;

use bytes::Bytes;

use super::spans::Span;
use super::transaction::{Record, Stored, Transaction};
use crate::error::Result;

/// The memory that an index takes for a key, in bytes, besides the key itself.
const ENTRY_BYTES: usize = 192;

/// After more changes than this, an index is built again. They are listed under the store's lock.
const CHANGES_MAX: usize = 1024;

/// What the records of a group have in common.
pub(crate) type Group = u128;

/// A record that is indexed.
pub(crate) trait Indexed: Record {
    /// The prefix of the paths of all such records.
    const PREFIX: &str;

    /// The record's group, or `None` if no query looks for the record in the index.
    fn group(&self) -> Option<Group>;
}

/// The records that a query needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wanted {
    AllOf(Group),
    OneOfEachGroup,
}

/// A member's indexes.
#[derive(Debug)]
pub(crate) struct Indexes {
    /// The most memory for each index.
    bytes_max: usize,
    by_prefix: Mutex<BTreeMap<&'static str, Index>>,
}

impl Indexes {
    pub(crate) fn new(bytes_max: usize) -> Indexes {
        Indexes { bytes_max, by_prefix: Mutex::default() }
    }
}

#[derive(Debug, Default)]
struct Index {
    /// The [generation](jangada_kv::ReadGuard::generation) of the store.
    generation: u64,
    revision: i64,
    group_of: BTreeMap<Bytes, Group>,
    groups: BTreeMap<Group, BTreeSet<Bytes>>,
    bytes: usize,
}

impl Index {
    fn set(&mut self, key: &[u8], group: Option<Group>) {
        if let Some(old) = self.group_of.remove(key) {
            let keys = self.groups.get_mut(&old).expect("each key is in its group");
            keys.remove(key);
            if keys.is_empty() {
                self.groups.remove(&old);
            }
            self.bytes -= ENTRY_BYTES + key.len();
        }
        if let Some(group) = group {
            // The store's key may share its buffer with the value.
            let key = Bytes::copy_from_slice(key);
            self.bytes += ENTRY_BYTES + key.len();
            self.groups.entry(group).or_default().insert(key.clone());
            self.group_of.insert(key, group);
        }
    }

    /// The keys that may be wanted. Those in `changed` may have been in any group.
    fn candidates(&self, wanted: Wanted, changed: BTreeSet<Bytes>) -> BTreeSet<Bytes> {
        let known: Vec<Bytes> = match wanted {
            Wanted::AllOf(group) => {
                self.groups.get(&group).into_iter().flatten().cloned().collect()
            }
            Wanted::OneOfEachGroup => {
                let unchanged = |keys: &BTreeSet<Bytes>| keys.difference(&changed).next().cloned();
                self.groups.values().filter_map(unchanged).collect()
            }
        };
        changed.into_iter().chain(known).collect()
    }
}

impl Transaction<'_> {
    /// As [`Transaction::for_each_record`] for all records of this type, but it may leave out those
    /// that are not `wanted`.
    pub(crate) fn for_each_indexed<T: Indexed>(
        &mut self,
        wanted: Wanted,
        mut visit: impl FnMut(&mut Self, Stored<T>, usize) -> Result<usize>,
    ) -> Result<()> {
        let Some(keys) = self.look_up::<T>(wanted)? else {
            return self.for_each_record(T::PREFIX, visit);
        };
        self.watch(T::PREFIX);
        for key in &keys {
            if let Some(row) = self.stored(key)? {
                self.visit_record(&row, &mut visit)?;
            }
        }
        Ok(())
    }

    /// Returns the candidates, or `None` if they are so many that a scan is as quick.
    fn look_up<T: Indexed>(&mut self, wanted: Wanted) -> Result<Option<BTreeSet<Bytes>>> {
        // Another query may hold the lock for as long as a scan takes.
        self.require_thread()?;
        let indexes = self.indexes();
        let mut by_prefix = indexes.by_prefix.lock().expect("nothing panics under the lock");
        let index = by_prefix.entry(T::PREFIX).or_default();

        let revision = self.plan.revision;
        if index.revision < revision || index.generation != self.store.read().generation() {
            self.update::<T>(index, indexes.bytes_max)?;
        }
        if index.bytes > indexes.bytes_max {
            *index = Index::default();
            return Ok(None);
        }

        // Another query may have brought the index to a later revision than this one reads.
        let changed = self.changed_after::<T>(revision);
        let candidates = changed.map(|changed| index.candidates(wanted, changed));
        Ok(candidates.filter(|keys| keys.len() <= CHANGES_MAX.max(index.group_of.len() / 8)))
    }

    /// Brings an index to the transaction's revision, unless it outgrows `bytes_max`.
    fn update<T: Indexed>(&mut self, index: &mut Index, bytes_max: usize) -> Result<()> {
        let generation = self.store.read().generation();
        let group_of = |row: &Stored<Bytes>| row.parse::<T>().and_then(|record| record.group());
        let is_usable = index.revision > 0 && index.generation == generation;
        if let Some(changed) = is_usable.then(|| self.changed_after::<T>(index.revision)).flatten()
        {
            for key in changed {
                index.set(&key, self.stored(&key)?.as_ref().and_then(group_of));
            }
        } else {
            *index = Index { generation, ..Index::default() };
            let _ = self.scan(Span::below(T::PREFIX).request(), |txn, row| {
                txn.count_record(&row);
                txn.check_budget()?;
                index.set(row.key(), group_of(&row));
                let is_full = index.bytes > bytes_max;
                Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }
        index.revision = self.plan.revision;
        Ok(())
    }

    /// The keys that have changed after `revision`; `None` if they are many, or not all known.
    fn changed_after<T: Indexed>(&self, revision: i64) -> Option<BTreeSet<Bytes>> {
        let (Span { start, end }, store) = (Span::below(T::PREFIX), self.store.read());
        let keys = store.changed_after(&start, &end, revision)?.take(CHANGES_MAX + 1);
        Some(keys.map(Bytes::copy_from_slice).collect::<BTreeSet<_>>())
            .filter(|keys| keys.len() <= CHANGES_MAX)
    }
}
