//! The store's incremental backups: the changes between two states.
//! `docs/internals/snapshot-file.md` has the format.
//!
//! Such a backup holds effects, and no commands: the new rows, and the changed entries of the
//! buckets for leases, users and quotas. If a compaction has overtaken the earlier state, some
//! deletions may be gone from the history. The backup then lists the older rows that remain.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use jangada_ops::backup::{Earlier, State};
use jangada_store::Exported;
use ring::digest::{Context, SHA256};

use super::auth;
use super::buckets::{self, AUTH, LEASE, QUOTAS, ROLES, USERS, revision_of};

/// The first bytes of an incremental backup, of which the last is the version of its format.
pub(super) const MAGIC: [u8; 8] = *b"JGINCRE\x01";

/// The kinds of records, in the order in which they come.
pub(super) mod tag {
    pub(crate) const REMAINS: u8 = 1;
    pub(crate) const COMPACTED: u8 = 2;
    pub(crate) const ROW: u8 = 3;
    pub(crate) const CLEAR: u8 = 4;
    pub(crate) const REMOVE: u8 = 5;
    pub(crate) const SET: u8 = 6;
    pub(crate) const END: u8 = 7;
}

/// The buckets whose entries an incremental backup has besides the rows.
pub(super) const BUCKETS: [&[u8]; 5] = [AUTH, ROLES, USERS, LEASE, QUOTAS];

/// How much is written between two looks at the disk.
const BUFFER_BYTES: usize = 256 << 10;

/// The entries of the [`BUCKETS`]. Each key begins with the number of its bucket.
pub(super) type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// Fails if a backup must give its state up.
pub type Guard = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A state of the store that is to be backed up.
pub struct StoreState {
    /// One thread at a time reads it: first for an incremental backup, and then for a full one.
    exported: Mutex<Exported>,
    entries: OnceLock<Arc<Entries>>,
    guard: Guard,
}

impl std::fmt::Debug for StoreState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreState").finish_non_exhaustive()
    }
}

impl StoreState {
    /// The store frees no space while this exists, so `guard` is asked throughout each upload.
    #[must_use]
    pub fn new(exported: Exported, guard: Guard) -> StoreState {
        StoreState { exported: Mutex::new(exported), entries: OnceLock::new(), guard }
    }

    fn exported(&self) -> MutexGuard<'_, Exported> {
        self.exported.lock().expect("a panic stops the process")
    }

    /// The compacted revision, if that is above `revision`.
    fn compacted_beyond(&self, revision: u64) -> Option<u64> {
        let compacted = self.exported().state.compaction()?.0;
        u64::try_from(compacted).ok().filter(|compacted| *compacted > revision)
    }
}

impl State for StoreState {
    type Summary = Arc<Entries>;

    fn index(&self) -> u64 {
        self.exported().state.applied()
    }

    fn revision(&self) -> u64 {
        self.exported().state.revision().unsigned_abs()
    }

    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        super::write(&self.exported(), &mut Guarded(out, &self.guard))
    }

    fn summary(&self) -> Arc<Entries> {
        Arc::clone(self.entries.get_or_init(|| {
            let state = &self.exported().state;
            let (users, leases) = (state.auth(), state.leases());
            let leases = buckets::leases(leases).into_iter().map(|(id, row)| (id.to_vec(), row));
            let all = [
                auth::settings(users),
                auth::roles(users),
                auth::users(users),
                leases.collect(),
                buckets::quotas(state.quotas()),
            ];
            let numbered = all.into_iter().zip(0..).flat_map(|(entries, bucket)| {
                entries.into_iter().map(move |(key, value)| (entry_key(bucket, &key), value))
            });
            Arc::new(numbered.collect())
        }))
    }

    fn has_changed_since(&self, (revision, entries): Earlier<'_, Self>) -> bool {
        revision != self.revision() || entries.is_none_or(|old| *old != self.summary())
    }

    fn write_changes(
        &self,
        (revision, old): Earlier<'_, Self>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let (entries, compacted) = (self.summary(), self.compacted_beyond(revision));
        let (state, after) = (&self.exported().state, revision.cast_signed());
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, Guarded(out, &self.guard));
        out.write_all(&MAGIC)?;
        let mut put = |tag: u8, key: &[u8], value: &[u8]| {
            let lengths = [key, value].map(|field| (field.len() as u32).to_be_bytes());
            [&[tag], lengths.as_flattened(), key, value].iter().try_for_each(|it| out.write_all(it))
        };
        if let Some(compacted) = compacted {
            state.row_lengths(&mut |row_key, _| match revision_of(row_key) <= Some(after) {
                true => put(tag::REMAINS, row_key, &[]),
                false => Ok(()),
            })?;
            put(tag::COMPACTED, &compacted.to_be_bytes(), &[])?;
        }
        state.rows_after(after, &mut |row_key, message| put(tag::ROW, row_key, message))?;
        let nothing = Entries::new();
        let old: &Entries = match old {
            Some(old) => old,
            None => put(tag::CLEAR, &[], &[]).map(|()| &nothing)?,
        };
        for key in old.keys().filter(|key| !entries.contains_key(*key)) {
            put(tag::REMOVE, key, &[])?;
        }
        for (key, value) in entries.iter().filter(|(key, value)| old.get(*key) != Some(value)) {
            put(tag::SET, key, value)?;
        }
        put(tag::END, &state.key_hash().to_be_bytes(), &hash_of(&entries))?;
        out.flush()
    }
}

pub(super) fn entry_key(bucket: usize, key: &[u8]) -> Vec<u8> {
    [&[bucket as u8], key].concat()
}

pub(super) fn hash_of(entries: &Entries) -> Vec<u8> {
    let mut hash = Context::new(&SHA256);
    for field in entries.iter().flat_map(|(key, value)| [key, value]) {
        hash.update(&(field.len() as u32).to_be_bytes());
        hash.update(field);
    }
    hash.finish().as_ref().to_vec()
}

struct Guarded<'a>(&'a mut dyn Write, &'a Guard);

impl Write for Guarded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1().and_then(|()| self.0.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
