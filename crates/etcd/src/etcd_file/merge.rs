//! Turns a full backup and its incremental backups into one snapshot file, which has no history.
//!
//! All objects are fetched into one scratch file. Memory holds the existing keys, each with the
//! place of its row. The result is compared with the hashes that the store itself had for that
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};

use jangada_kv::Revision;
use jangada_ops::backup::{BackupError, Repository, RestorePlan, Scratch};
use prost::Message;
use ring::digest::{Context, SHA256};

use super::buckets::{
    CONSISTENT_INDEX, FINISHED, KEY, KEY_HASH, LeaseRow, META, SCHEDULED, revision_bytes,
};
use super::incremental::{BUCKETS, Entries, MAGIC, entry_key, hash_of, tag};
use crate::bolt::{self, Content, Item, Reader, Source};

/// The number of the leases among the [`BUCKETS`].
const LEASES: usize = 3;

/// The number of the quotas among the [`BUCKETS`].
const QUOTAS: usize = 4;

/// The TTL of a lease that began and ended within one incremental backup, in seconds.
const BRIEF_LEASE_TTL: i64 = 10;

/// The kind of the error for a revision that an intact backup does not have.
pub(super) const COMPACTED: io::ErrorKind = io::ErrorKind::InvalidInput;

/// The fields of `mvccpb.KeyValue` that a merge needs.
#[derive(Message)]
struct RowHead {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// The newest row of an existing key.
#[derive(Clone, Copy)]
struct Row {
    revision: Revision,
    lease: i64,
    /// The offset and the length of its message; `None` if it is in the full backup.
    place: Option<(u64, usize)>,
}

/// One state of the store.
#[derive(Clone, Default)]
struct Merged {
    rows: BTreeMap<Vec<u8>, Row>,
    key_hash: u64,
    entries: Entries,
}

/// Fetches what `plan` names, and writes it to `out` as a snapshot file. `scratch` must be empty,
/// and needs room for all objects if there are incremental backups. `progress` is told how many of
/// those are done.
///
/// # Errors
/// An object cannot be fetched, is damaged, or does not lead to the state that was recorded. The
/// error names it.
pub fn fetch<F: Read + Write + Seek + Source>(
    repository: &Repository,
    plan: &RestorePlan,
    (scratch, out): (&mut F, &mut dyn Write),
    progress: impl FnMut(usize),
) -> Result<(), BackupError> {
    if plan.incrementals.is_empty() {
        return repository.get_full(&plan.full, out).map(drop);
    }
    merge(repository, plan, (scratch, out), progress)
}

/// Does all that [`fetch`] does, and also reads a full backup that stands alone. It keeps nothing.
///
/// # Errors
/// As [`fetch`].
pub fn test_restore<F: Read + Write + Seek + Source>(
    repository: &Repository,
    plan: &RestorePlan,
    scratch: &mut F,
) -> Result<(), BackupError> {
    merge(repository, plan, (scratch, &mut io::sink()), drop)
}

fn merge<F: Read + Write + Seek + Source>(
    repository: &Repository,
    plan: &RestorePlan,
    (scratch, out): (&mut F, &mut dyn Write),
    mut progress: impl FnMut(usize),
) -> Result<(), BackupError> {
    let mut digest = repository.get_full(&plan.full, scratch)?;
    let full_bytes = scratch.stream_position()?;
    let (mut merged, mut meta) = Merged::of_full(scratch, full_bytes)
        .map_err(|error| BackupError::of_content(&plan.full, error))?;

    for (done, backup) in plan.incrementals.iter().enumerate() {
        progress(done);
        let start = scratch.seek(SeekFrom::End(0))?;
        digest = repository.get_incremental(*backup, &digest, scratch)?;
        scratch.seek(SeekFrom::Start(start))?;

        let is_last = done + 1 == plan.incrementals.len();
        let stop = plan.stop.filter(|_| is_last);
        match merged.apply(&mut BufReader::new(&mut *scratch), start, stop, is_last) {
            Err(error) if error.kind() == COMPACTED => return Err(error.into()),
            applied => applied.map_err(|error| BackupError::of_content(backup.name, error))?,
        }
    }

    if let Some(last) = plan.incrementals.last() {
        let revision = revision_bytes(plan.stop.unwrap_or(last.name.revision).cast_signed());
        let index = last.name.index().to_be_bytes().to_vec();
        let changed =
            [(CONSISTENT_INDEX, index), (FINISHED, revision.clone()), (SCHEDULED, revision)];
        meta.extend(changed.map(|(key, value)| (key.to_vec(), value)));
    }
    Ok(merged.write((scratch, full_bytes), &meta, out)?)
}

/// Applies arbitrary bytes as an incremental backup of an empty store, up to the revision `stop`.
///
/// # Errors
/// Why they are none.
#[cfg(feature = "fuzz")]
pub fn fuzz_incremental(mut bytes: &[u8], stop: Option<u64>) -> io::Result<()> {
    Merged::default().apply(&mut bytes, 0, stop, false)
}

impl Source for Scratch {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("its format is unknown")
}

pub(super) fn number(bytes: &[u8]) -> io::Result<u64> {
    bytes.try_into().map(u64::from_be_bytes).map_err(|_| malformed())
}

/// Passes the bucket, the key and the value of each entry in a full backup to `visit`.
pub(super) fn walk(
    (file, bytes): (&impl Source, u64),
    mut visit: impl FnMut(&[u8], &[u8], &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (reader, mut bucket) = (Reader::open(file, bytes).map_err(io::Error::other)?, Vec::new());
    let walked = reader.walk(&mut |item| match item {
        Item::Bucket(name) => {
            name.clone_into(&mut bucket);
            Ok(())
        }
        Item::Entry { key, value } => visit(&bucket, key, value),
    });
    walked.map_err(io::Error::other)
}

/// Reads the tag, the key and the value of the next record, and advances `offset` past it.
pub(super) fn record(
    input: &mut impl Read,
    offset: &mut u64,
) -> io::Result<(u8, Vec<u8>, Vec<u8>)> {
    let mut head = [0; 9];
    input.read_exact(&mut head)?;
    let (lengths, mut fields) = (number(&head[1..])?, [Vec::new(), Vec::new()]);
    *offset += head.len() as u64;
    for (field, length) in fields.iter_mut().zip([lengths >> 32, lengths & 0xffff_ffff]) {
        *offset += input.by_ref().take(length).read_to_end(field)? as u64;
    }
    let [key, value] = fields;
    Ok((head[0], key, value))
}

/// Fails if the revision `stop` is gone, because an incremental backup is compacted `at` a later
/// one.
pub(super) fn check_not_compacted(stop: Option<u64>, at: u64) -> io::Result<()> {
    if stop.is_none_or(|stop| stop >= at) {
        return Ok(());
    }
    let problem = format!(
        "a client has compacted the revisions below {at} before they were backed up; restore \
         revision {at}, or an earlier time"
    );
    Err(io::Error::new(COMPACTED, problem))
}

impl Merged {
    /// Reads a full backup. Also returns its bucket `meta`.
    fn of_full(file: &impl Source, bytes: u64) -> io::Result<(Merged, Entries)> {
        let (mut merged, mut meta) = (Merged::default(), Entries::new());
        walk((file, bytes), |bucket, key, value| {
            match (bucket, BUCKETS.iter().position(|name| *name == bucket)) {
                (KEY, _) => merged.add_row(key, value, None)?,
                (META, _) => drop(meta.insert(key.to_vec(), value.to_vec())),
                (_, Some(at)) => drop(merged.entries.insert(entry_key(at, key), value.to_vec())),
                _ => {}
            }
            Ok(())
        })?;
        merged.key_hash = number(&meta.remove(KEY_HASH).unwrap_or_default())?;
        Ok((merged, meta))
    }

    fn add_row(&mut self, row_key: &[u8], message: &[u8], end: Option<u64>) -> io::Result<()> {
        let (revision, is_deletion) = Revision::of_row(row_key).ok_or_else(malformed)?;
        let RowHead { key, lease } = RowHead::decode(message).map_err(|_| malformed())?;
        let old = if is_deletion {
            self.rows.remove(&key)
        } else {
            self.key_hash ^= revision.key_hash();
            let place = end.map(|end| (end - message.len() as u64, message.len()));
            self.rows.insert(key, Row { revision, lease, place })
        };
        self.key_hash ^= old.map_or(0, |old| old.revision.key_hash());
        Ok(())
    }

    /// Applies the incremental backup that begins at `offset`, and checks the result. Then goes
    /// back to the revision `stop`, if there is one.
    fn apply(
        &mut self,
        input: &mut impl Read,
        mut offset: u64,
        stop: Option<u64>,
        is_last: bool,
    ) -> io::Result<()> {
        let mut magic = [0; MAGIC.len()];
        input.read_exact(&mut magic)?;
        (magic == MAGIC).then(|| offset += magic.len() as u64).ok_or_else(malformed)?;
        let (mut remaining, mut stopped) = (BTreeSet::new(), None);
        let (key_hash, entries_hash) = loop {
            let (tag, key, value) = record(input, &mut offset)?;
            let revision = Revision::of_row(&key).map(|(revision, _)| revision);
            let is_later = revision.map(|revision| revision.main.unsigned_abs()) > stop;
            if stop.is_some() && (tag > tag::ROW || tag == tag::ROW && is_later) {
                stopped.get_or_insert_with(|| self.clone());
            }
            match tag {
                tag::REMAINS => remaining.extend(revision),
                tag::COMPACTED => self.compact(number(&key)?, &remaining, stop)?,
                tag::ROW => self.add_row(&key, &value, Some(offset))?,
                tag::CLEAR => self.entries.clear(),
                tag::REMOVE => drop(self.entries.remove(&key)),
                tag::SET => drop(self.entries.insert(key, value)),
                tag::END => break (number(&key)?, value),
                _ => return Err(malformed()),
            }
        };
        if key_hash != self.key_hash || is_last && entries_hash != hash_of(&self.entries) {
            return Err(io::Error::other("the result differs from the recorded hash"));
        }
        if let Some(stopped) = stopped {
            let later = std::mem::replace(self, stopped);
            self.add_leases(&later.entries);
        }
        Ok(())
    }

    /// Removes the keys whose rows a compaction has removed.
    fn compact(
        &mut self,
        at: u64,
        remaining: &BTreeSet<Revision>,
        stop: Option<u64>,
    ) -> io::Result<()> {
        check_not_compacted(stop, at)?;
        self.rows.retain(|_, row| {
            let remains = remaining.contains(&row.revision);
            self.key_hash ^= if remains { 0 } else { row.revision.key_hash() };
            remains
        });
        Ok(())
    }

    /// Adds the leases that keys have gained since the last backup. A grant has no revision.
    fn add_leases(&mut self, later: &Entries) {
        for id in self.rows.values().map(|row| row.lease).filter(|id| *id != 0) {
            let brief = || LeaseRow { id, ttl: BRIEF_LEASE_TTL, remaining: 0 }.encode_to_vec();
            let entry = self.entries.entry(entry_key(LEASES, &id.to_be_bytes()));
            entry.or_insert_with_key(|key| later.get(key).cloned().unwrap_or_else(brief));
        }
    }

    /// Writes the snapshot file with its checksum.
    fn write(
        self,
        full: (&impl Source, u64),
        meta: &Entries,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let rows: BTreeMap<_, _> =
            self.rows.into_values().map(|it| (it.revision, it.place)).collect();
        let fill = |content: &mut Content<'_, io::Error>| {
            let entries_of =
                |number| self.entries.range(entry_key(number, &[])..entry_key(number + 1, &[]));
            let copy = |number: usize, content: &mut Content<'_, io::Error>| {
                content.bucket(BUCKETS[number])?;
                entries_of(number).try_for_each(|(key, value)| content.put(&key[1..], value))
            };

            // The buckets must come in the order of their names.
            (0..LEASES).try_for_each(|number| copy(number, content))?;
            if entries_of(QUOTAS).next().is_some() {
                copy(QUOTAS, content)?;
            }
            write_rows(full, &rows, content)?;
            copy(LEASES, content)?;
            content.bucket(META)?;
            meta.iter().try_for_each(|(key, value)| content.put(key, value))
        };
        let (mut out, mut sum) = (BufWriter::new(out), Context::new(&SHA256));
        let mut send = |bytes: &[u8]| out.write_all(bytes).map(|()| sum.update(bytes));
        bolt::write(&bolt::plan(fill)?, &mut send, fill)?;
        out.write_all(sum.finish().as_ref())?;
        out.flush()
    }
}

fn write_rows(
    full @ (scratch, _): (&impl Source, u64),
    rows: &BTreeMap<Revision, Option<(u64, usize)>>,
    content: &mut Content<'_, io::Error>,
) -> io::Result<()> {
    content.bucket(KEY)?;
    let (mut rows, mut message) = (rows.iter().peekable(), Vec::new());
    walk(full, |bucket, row_key, value| {
        let own = Revision::of_row(row_key).filter(|_| bucket == KEY);
        let next =
            rows.next_if(|(revision, place)| own == Some((**revision, false)) && place.is_none());
        next.map_or(Ok(()), |_| content.put(row_key, value))
    })?;
    rows.try_for_each(|(revision, place)| {
        let (offset, length) = place.ok_or_else(malformed)?;
        message.resize(length, 0);
        scratch.read_at(offset, &mut message)?;
        content.put(&revision.row_key(), &message)
    })
}
