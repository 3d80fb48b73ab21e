//! Rebuilds the index from rows at a restart.
//!
//! A search per row would miss the cache, so rows are sorted by key and merged in one walk.
//!
//! Invariants:
//! 1. Rows of one key come in revision order, and keep it.

use super::hints::{shared, word};
use super::key_index::{KeyIndex, VersionId};
use super::mvcc_index::MvccIndex;
use crate::data::row::RowView;

/// Rows are collected up to at least this many bytes before a merge. That keeps the number of
/// merges low, and is little memory for a store with so many rows.
const MERGE_BYTES_MIN: u64 = 16 << 20;

/// Rows are merged once they amount to the index's memory divided by this number. Each merge moves
/// all keys, so the size of merges must grow with the index.
const MERGE_PART: u64 = 4;

/// Runs of up to this many rows are sorted by their whole keys.
const SHORT_RUN: usize = 16;

/// Rows that wait to be merged into the index.
#[derive(Default)]
pub(crate) struct Bulk {
    /// One record per row, in revision order.
    rows: Vec<KeyIndex>,
    /// The memory that `rows` take.
    bytes: u64,
    /// The memory of the index after the last merge.
    merged_bytes: u64,
    /// The memory for the index and the rows together. Merges get smaller as the index nears it.
    pub(crate) bytes_max: Option<u64>,
}

impl Bulk {
    pub(crate) fn add(&mut self, version_id: VersionId, row: &RowView<'_>) {
        let deletion = RowView { key: row.key, ..RowView::default() };
        self.push(KeyIndex::new(version_id, if version_id.tombstone { &deletion } else { row }));
    }

    /// Adds a put without its value, which has `value_bytes` bytes.
    pub(crate) fn add_out_of_line(
        &mut self,
        version_id: VersionId,
        row: &RowView<'_>,
        value_bytes: usize,
    ) {
        self.push(KeyIndex::out_of_line(version_id, row, value_bytes));
    }

    fn push(&mut self, record: KeyIndex) {
        self.bytes += record.footprint();
        self.rows.push(record);
    }

    pub(crate) fn is_full(&self) -> bool {
        // A merge holds a second copy of the rows' records.
        let fitting = self.bytes_max.unwrap_or(u64::MAX).saturating_sub(self.merged_bytes) / 2;
        self.bytes >= MERGE_BYTES_MIN.max(fitting.min(self.merged_bytes / MERGE_PART))
    }

    /// Moves the collected rows into the index. They must be newer than all versions in it.
    pub(crate) fn merge<const MAX: usize>(&mut self, keys: &mut MvccIndex<MAX>) {
        let order = order(&self.rows);
        let mut records: Vec<KeyIndex> = Vec::new();
        for at in order {
            let record = std::mem::take(&mut self.rows[at]);
            match records.last_mut() {
                Some(last) if last.key() == record.key() => last.append(record),
                _ => records.push(record),
            }
        }
        self.rows.clear();
        keys.merge(records);
        (self.bytes, self.merged_bytes) = (0, keys.footprint());
    }
}

/// Returns the row numbers, stably sorted by key (invariant 1).
///
/// Comparing whole keys would miss the cache each time. So the sort compares eight bytes of each
/// key, stored next to the row's number, and reads further bytes only for keys that tie.
fn order(rows: &[KeyIndex]) -> Vec<usize> {
    let mut words: Vec<(u64, u32)> = Vec::with_capacity(rows.len());
    words.extend((0..rows.len()).map(|at| (0, u32::try_from(at).expect("rows fit in memory"))));
    let key = |at: u32| rows[at as usize].key();
    // Unsorted runs, each with the length of its shared prefix.
    let mut runs = vec![(0..rows.len(), 0)];
    while let Some((run, known)) = runs.pop() {
        let words = &mut words[run.clone()];
        let Some(&(_, first)) = words.first() else { continue };
        let first = key(first);
        let skip = words.iter().fold(first.len(), |skip, &(_, at)| {
            known + shared(&first[known..skip], &key(at)[known..])
        });
        let by_key = |a: &(u64, u32), b: &(u64, u32)| {
            key(a.1)[skip..].cmp(&key(b.1)[skip..]).then(a.1.cmp(&b.1))
        };
        if words.len() <= SHORT_RUN {
            words.sort_unstable_by(by_key);
            continue;
        }
        for (of_key, at) in words.iter_mut() {
            *of_key = word(key(*at), skip);
        }
        words.sort_unstable();
        let mut start = 0;
        for tied in words.chunk_by_mut(|a, b| a.0 == b.0) {
            let (from, length) = (start, tied.len());
            start += length;
            // A short key can tie with a key that continues with zeros.
            if tied.iter().any(|&(_, at)| key(at).len() < skip + size_of::<u64>()) {
                tied.sort_unstable_by(by_key);
            } else if length > 1 {
                let from = run.start + from;
                runs.push((from..from + length, skip + size_of::<u64>()));
            }
        }
    }
    words.into_iter().map(|(_, at)| at as usize).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::data::row::Revision;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let head =
            prop_oneof![Just("a long prefix that many share/"), Just("a long pre"), Just("")];
        let tail = vec(prop_oneof![4 => Just(0u8), 2 => Just(1), 1 => Just(255)], 0..20);
        (head, tail).prop_map(|(head, tail)| [b"/", head.as_bytes(), &tail].concat())
    }

    proptest! {
        #[test]
        fn bulk_merge_equals_single_inserts(
            keys in vec(key(), 0..400),
            rows in vec((any::<prop::sample::Index>(), any::<bool>()), 0..800),
            merge_at in vec(0usize..800, 0..4),
        ) {
            let (mut bulk, mut merged, mut expected) =
                (Bulk::default(), MvccIndex::<8>::new(), MvccIndex::<8>::new());
            let rows = rows.into_iter().filter(|_| !keys.is_empty());
            for (at, (index, tombstone)) in rows.enumerate() {
                let key = index.get(&keys);
                let version_id = VersionId { revision: Revision { main: at as i64 + 2, sub: 1 }, tombstone };
                let lease = if at % 3 == 0 { 7 } else { 0 };
                let value = at.to_le_bytes();
                let row = RowView { key, create: 2, main: 2, version: 1, value: &value, lease };
                bulk.add(version_id, &row);
                let deletion = RowView { key, ..RowView::default() };
                let row = if tombstone { &deletion } else { &row };
                match expected.find(key) {
                    Ok(cursor) => drop(expected.change(cursor, |record| record.push(version_id, row))),
                    Err(cursor) => expected.insert(cursor, KeyIndex::new(version_id, row)),
                }
                if merge_at.contains(&at) {
                    bulk.merge(&mut merged);
                }
            }
            bulk.merge(&mut merged);
            merged.assert_invariants();
            prop_assert_eq!(merged.live(), expected.live());
            let all = |keys: &MvccIndex<8>| -> Vec<_> {
                let each = |record: &KeyIndex| {
                    (record.key().to_vec(), record.version_ids().collect::<Vec<_>>(), record.content())
                };
                keys.iter().map(each).collect()
            };
            prop_assert_eq!(all(&merged), all(&expected));
            for key in &keys {
                prop_assert_eq!(merged.get(key).is_some(), expected.get(key).is_some());
            }
        }
    }
}
