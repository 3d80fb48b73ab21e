//! The library's rows in the application's storage.
//!
//! | key | value |
//! |---|---|
//! | 0 | the mark |
//! | a session's ID | that session |
//!
//! The application stores the rows, so a bug in the application can lose some, and a lost update of
//! a session would let a command be applied twice. The mark therefore holds a checksum of all other
//! rows, which is compared whenever the rows are read.
//!
//! For example, a batch closes Bob's session 9 and leaves only Alice's session 7, so the new mark
//! holds the checksum of row 7 alone. If the application ignores the deletion, `records` later
//! returns rows 7 and 9. The sum of their checksums differs from the mark's, and the member stops.
//!
//! | bytes of the mark | field, little-endian |
//! |---|---|
//! | 2 | version: 1 |
//! | 8 | the index of the last applied entry |
//! | 8 | the sum of the checksums of the other rows |
//! | | the member's applied state |

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_raft::Index;

use super::StorageError;
use crate::machine::BatchEnd;
use crate::machine::applied_state::mix;
use crate::typed::machine::Replicated;
use crate::typed::sessions::SessionTable;

/// The key of the mark. No session has this ID.
pub(super) const MARK_KEY: u64 = 0;

/// The version of the mark's format.
const MARK_VERSION: u16 = 1;

/// The key of a row that a batch has changed, with the new value, or `None` to delete the row.
pub(super) type ChangedRow = (u64, Option<Vec<u8>>);

/// The record that names the last entry whose effects the storage holds. Every transaction replaces
/// the mark.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mark {
    /// The last applied entry, and the member's applied state at that entry.
    pub(super) end: BatchEnd,
    /// [`RowChecksums::sum`] of the sessions after that entry.
    pub(super) sessions_checksum: u64,
}

impl Mark {
    pub(super) fn encode(&self) -> Vec<u8> {
        let version = MARK_VERSION.to_le_bytes();
        let applied = self.end.applied.0.to_le_bytes();
        let checksum = self.sessions_checksum.to_le_bytes();
        [&version[..], &applied, &checksum, &self.end.applied_state].concat()
    }

    /// Decodes a mark. Returns `None` if the bytes are too short or have another version.
    fn decode(bytes: &[u8]) -> Option<Mark> {
        let rest = bytes.strip_prefix(&MARK_VERSION.to_le_bytes())?;
        let (applied, rest) = rest.split_first_chunk::<8>()?;
        let (checksum, rest) = rest.split_first_chunk::<8>()?;
        let applied = Index(u64::from_le_bytes(*applied));
        let end = BatchEnd { applied, applied_state: Bytes::copy_from_slice(rest) };
        Some(Mark { end, sessions_checksum: u64::from_le_bytes(*checksum) })
    }
}

/// The checksum of each session's row, and the sum of these checksums. A batch updates the sum from
/// the rows that it has changed, without reading the other rows.
#[derive(Default)]
pub(super) struct RowChecksums {
    rows: BTreeMap<u64, u64>,
    sum: u64,
}

impl RowChecksums {
    /// Updates the sum for a row that now has `value`, or that was deleted if `value` is `None`.
    pub(super) fn set(&mut self, key: u64, value: Option<&[u8]>) {
        let checksum = value.map(|value| mix(key, crc32c::crc32c(value).into()));
        let before = match checksum {
            Some(checksum) => self.rows.insert(key, checksum),
            None => self.rows.remove(&key),
        };
        self.sum = self.sum.wrapping_sub(before.unwrap_or(0)).wrapping_add(checksum.unwrap_or(0));
    }

    pub(super) fn contains(&self, key: u64) -> bool {
        self.rows.contains_key(&key)
    }

    pub(super) fn sum(&self) -> u64 {
        self.sum
    }
}

/// The records that a state machine has returned, after the check that the sessions match the mark.
pub(super) struct StoredRows {
    /// `None` if the state machine has applied nothing.
    pub(super) mark: Option<Mark>,
    pub(super) sessions: Vec<(u64, Vec<u8>)>,
    pub(super) checksums: RowChecksums,
}

impl StoredRows {
    /// Separates the mark from the sessions. Fails if a key occurs twice, if the mark is
    /// unreadable, or if the checksum of the sessions is not the one in the mark.
    pub(super) fn check(mut rows: Vec<(u64, Vec<u8>)>) -> Result<StoredRows, StorageError> {
        rows.sort_unstable_by_key(|(key, _)| *key);
        if rows.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err("`records` returns a key twice; in `apply`, let each record replace the \
                        earlier one with its key"
                .into());
        }
        let has_mark = rows.first().is_some_and(|(key, _)| *key == MARK_KEY);
        let decode = |(_, value): (u64, Vec<u8>)| {
            Mark::decode(&value).ok_or(
                "the mark (the record with key 0) is unreadable; let `records` return the bytes \
                 that `apply` has received, and run a program that is at least as new as the \
                 program that wrote them",
            )
        };
        let mark = has_mark.then(|| rows.remove(0)).map(decode).transpose()?;
        let mut checksums = RowChecksums::default();
        rows.iter().for_each(|(key, value)| checksums.set(*key, Some(value)));
        if checksums.sum() != mark.as_ref().map_or(0, |mark| mark.sessions_checksum) {
            return Err("the stored sessions do not belong to the stored mark; in `apply`, store \
                        every record that has a value and delete every record that has none, all \
                        in one transaction, and let `records` return all of them"
                .into());
        }
        Ok(StoredRows { mark, sessions: rows, checksums })
    }
}

/// Decodes the sessions' rows.
pub(super) fn decode_sessions<D: Replicated>(
    rows: Vec<(u64, Vec<u8>)>,
) -> Result<SessionTable, StorageError> {
    Ok(SessionTable::from_rows(D::SESSION_LIMITS, rows)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_do_not_belong_to_the_mark_are_rejected() {
        let mut checksums = RowChecksums::default();
        for (key, value) in [(5, Some(&b"old"[..])), (7, Some(b"b")), (5, Some(b"a")), (7, None)] {
            checksums.set(key, value);
        }
        let end = BatchEnd { applied: Index(9), applied_state: Bytes::from_static(b"state") };
        let mark = Mark { end, sessions_checksum: checksums.sum() };
        let row = |key, value: &[u8]| (key, value.to_vec());
        let marked = row(MARK_KEY, &mark.encode());
        let session = row(5, b"a");

        let stored = StoredRows::check(vec![session.clone(), marked.clone()]).expect("they match");
        assert_eq!((stored.mark, stored.sessions), (Some(mark), vec![session.clone()]));
        assert_eq!(StoredRows::check(Vec::new()).expect("it is empty").mark, None);
        for (rows, expected) in [
            (vec![marked.clone()], "do not belong"),
            (vec![session.clone()], "do not belong"),
            (vec![marked.clone(), row(5, b"old")], "do not belong"),
            (vec![marked.clone(), session.clone(), row(7, b"b")], "do not belong"),
            (vec![marked.clone(), marked, session], "twice"),
            (vec![row(MARK_KEY, b"\x02\x00 of a later program")], "unreadable"),
        ] {
            let error = StoredRows::check(rows).err().expect("they are rejected").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
