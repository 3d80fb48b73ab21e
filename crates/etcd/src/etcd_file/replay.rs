//! Passes on the changes of keys in a snapshot or a chain of backups, in their order.
//!
//! Unlike a merge, this keeps nothing in memory. The receiver keeps the keys that it wants.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};

use jangada_kv::Revision;
use jangada_ops::backup::{BackupError, Repository, RestorePlan};
use prost::Message;

use super::buckets::KEY;
use super::incremental::{MAGIC, tag};
use super::merge::{COMPACTED, check_not_compacted, malformed, number, record, walk};
use crate::proto::mvccpb::KeyValue;

/// Receives the changes, and so ends up with the keys that exist after the last.
#[expect(clippy::missing_errors_doc, reason = "all errors are the receiver's own")]
pub trait Rows {
    /// A key has got this value.
    fn put(&mut self, revision: Revision, row: KeyValue) -> io::Result<()>;

    /// A key was deleted.
    fn delete(&mut self, key: &[u8]) -> io::Result<()>;

    /// The put with this revision outlasts the next [`Rows::compact`].
    fn remains(&mut self, revision: Revision) -> io::Result<()>;

    /// The keys whose last puts were not said to remain are deleted or changed. A compaction has
    /// removed those changes before they were backed up.
    fn compact(&mut self) -> io::Result<()>;
}

/// Passes on the changes in a snapshot file, up to the revision `stop` if there is one.
///
/// # Errors
/// The file is malformed, or `rows` fails.
pub fn replay_snapshot(file: &File, stop: Option<u64>, rows: &mut impl Rows) -> io::Result<()> {
    walk((file, file.metadata()?.len()), |bucket, row_key, message| {
        if bucket == KEY { replay_row(row_key, message, stop, rows) } else { Ok(()) }
    })
}

/// Passes on the changes in the backups of `plan`. They pass through `scratch` one at a time, so
/// that none is used before its checksum is known. `progress` is told how many are done.
///
/// # Errors
/// An object cannot be fetched or is damaged, or `rows` fails.
pub fn replay_backups(
    repository: &Repository,
    plan: &RestorePlan,
    (scratch, rows): (&mut File, &mut impl Rows),
    progress: impl Fn(usize),
) -> Result<(), BackupError> {
    let mut digest = repository.get_full(&plan.full, scratch)?;
    replay_snapshot(scratch, None, rows)?;
    for (done, backup) in plan.incrementals.iter().enumerate() {
        progress(done);
        scratch.set_len(0).and_then(|()| scratch.rewind())?;
        digest = repository.get_incremental(*backup, &digest, scratch)?;
        scratch.rewind()?;

        let stop = plan.stop.filter(|_| done + 1 == plan.incrementals.len());
        match replay_incremental(&mut BufReader::new(&*scratch), stop, rows) {
            Err(error) if error.kind() == COMPACTED => return Err(error.into()),
            replayed => replayed.map_err(|error| BackupError::of_content(backup.name, error))?,
        }
    }
    Ok(())
}

fn replay_incremental(
    input: &mut impl Read,
    stop: Option<u64>,
    rows: &mut impl Rows,
) -> io::Result<()> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Err(malformed());
    }
    loop {
        let (tag, key, value) = record(input, &mut 0)?;
        match tag {
            tag::REMAINS => {
                let (revision, is_deletion) = Revision::of_row(&key).ok_or_else(malformed)?;
                if !is_deletion {
                    rows.remains(revision)?;
                }
            }
            tag::COMPACTED => {
                check_not_compacted(stop, number(&key)?).and_then(|()| rows.compact())?
            }
            tag::ROW => replay_row(&key, &value, stop, rows)?,
            // The rest is about leases and users.
            _ => return Ok(()),
        }
    }
}

fn replay_row(
    row_key: &[u8],
    message: &[u8],
    stop: Option<u64>,
    rows: &mut impl Rows,
) -> io::Result<()> {
    let (revision, is_deletion) = Revision::of_row(row_key).ok_or_else(malformed)?;
    if stop.is_some_and(|stop| revision.main.unsigned_abs() > stop) {
        return Ok(());
    }
    let row = KeyValue::decode(message).map_err(|_| malformed())?;
    if is_deletion { rows.delete(&row.key) } else { rows.put(revision, row) }
}
