//! Reads the data of a stopped ZooKeeper server from its folders `version-2`.
//!
//! The folders hold snapshots and log files, each named after a zxid in hexadecimal. A snapshot is
//! *fuzzy*: ZooKeeper wrote it while writes went on, so it also has some of the changes after the
//! zxid in its name. The import therefore replays the log from that zxid, and compares the result
//! with the digest that ZooKeeper stored with the last transaction.
//!
//! For example, a server has `snapshot.0`, `snapshot.15`, `log.1` and `log.16`. The import loads
//! `snapshot.15`, skips the transactions up to `0x15` in `log.1`, and applies the rest of the log.
//! If a crash has cut `snapshot.15` short, the import loads `snapshot.0` and applies both log
//! files. The sessions are imported too, so clients keep their ephemeral nodes.
//!
//! Invariant: nothing in these folders is ever written, so that ZooKeeper can start on them again.

mod log;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::state::{FirstTree, Password};
use crate::tree::image::{self, Loaded};
use crate::tree::quota;

/// What ZooKeeper mixes into a session's ID to derive its password.
const PASSWORD_SEED: i64 = 0xb341_5c00;

/// The folders in which one ZooKeeper server keeps its snapshots and its log.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    snapshots: PathBuf,
    logs: PathBuf,
    verification: Verification,
}

/// The end of a ZooKeeper server's data. Among any majority, the server with the highest position
/// has every committed transaction. ZooKeeper elects its leader by the same rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The epoch of the last leader that the server followed.
    pub(crate) epoch: i64,
    /// The zxid of the server's last transaction.
    pub(crate) zxid: i64,
}

/// Why ZooKeeper's data cannot be taken over. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A file cannot be read, or is damaged.
    #[error(
        "cannot read ZooKeeper's {}: {error}; if other servers have the data, move this server's \
         folders version-2 away",
        path.display()
    )]
    File {
        /// The file or folder.
        path: PathBuf,
        /// What is wrong.
        error: io::Error,
    },
    /// The files do not add up to the tree that ZooKeeper had.
    #[error(
        "the tree in ZooKeeper's files differs from its digest at the zxid {zxid:#x}; if other \
         servers have the data, move this server's folders version-2 away; to take the tree as it \
         is, set digest.enabled=false"
    )]
    Digest {
        /// The last transaction.
        zxid: i64,
    },
}

/// Whether the import compares the tree with ZooKeeper's digest, and searches for intact records
/// after the apparent end of each log file (`digest.enabled`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verification {
    Digest,
    None,
}

impl Files {
    pub(crate) fn new(data_dir: &Path, log_dir: &Path, verification: Verification) -> Files {
        let snapshots = data_dir.join("version-2");
        let logs = log_dir.join("version-2");
        Files { snapshots, logs, verification }
    }

    /// Returns the end of ZooKeeper's data; `None` if there is no data. This is much cheaper than
    /// `read`, because it loads no snapshot, and stops at the newest log file with a transaction.
    pub(crate) fn position(&self) -> Result<Option<Position>, ImportError> {
        let mut zxid = numbered(&self.snapshots, "snapshot.")?.pop().map(|(zxid, _)| zxid);
        for (_, path) in numbered(&self.logs, "log.")?.iter().rev() {
            let mut last = None;
            let note = |transaction: &[u8]| log::zxid_of(transaction).map(|zxid| last = Some(zxid));
            self.read_log(path, note).map_err(unreadable(path))?;
            zxid = zxid.max(last);
            if last.is_some() {
                break;
            }
        }
        let path = self.snapshots.join("currentEpoch");
        let epoch = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        let epoch = epoch.map_err(unreadable(&path))?;
        Ok(zxid.map(|zxid| Position { epoch: epoch.max(zxid >> 32), zxid }))
    }

    /// Rebuilds the tree and the sessions from the newest intact snapshot and the log. Fails if the
    /// log does not reach `position`, or if the tree differs from ZooKeeper's digest.
    pub(crate) fn read(&self, position: Position) -> Result<FirstTree, ImportError> {
        let (begin, loaded) = self.newest_snapshot()?;
        let mut replay = log::Replay::new(loaded, begin);
        let logs = numbered(&self.logs, "log.")?;
        let first = logs.iter().rposition(|(zxid, _)| *zxid <= begin).unwrap_or(0);
        for (_, path) in &logs[first..] {
            self.read_log(path, |transaction| replay.apply(transaction))
                .map_err(unreadable(path))?;
        }
        let log::Replay { loaded: Loaded { mut tree, sessions, digest }, zxid } = replay;
        if zxid != position.zxid {
            let problem = format!("the transactions after {zxid:#x} are missing");
            return Err(unreadable(&self.logs)(io::Error::other(problem)));
        }
        // Before the first transaction, ZooKeeper stores zeros in place of a digest.
        let is_verified = zxid != 0 && self.verification == Verification::Digest;
        let digest = digest.filter(|digest| digest.zxid == zxid && is_verified);
        if digest.is_some_and(|digest| digest.value != tree.totals().digest) {
            return Err(ImportError::Digest { zxid });
        }
        tree.add_built_in_nodes();
        quota::restart_all(&mut tree);
        // Remove ephemeral nodes whose session has ended. The fuzzy snapshot can hold a node that
        // the replay of the session's end did not delete.
        let is_orphaned = |(owner, _): &(&i64, _)| !sessions.contains_key(*owner);
        let orphans = tree.ephemerals().iter().filter(is_orphaned).flat_map(|(_, paths)| paths);
        for path in orphans.cloned().collect::<Vec<_>>() {
            tree.remove(&path);
        }
        tracing::info!(
            zxid = %format_args!("{zxid:#x}"),
            nodes = tree.totals().nodes,
            sessions = sessions.len(),
            matches_digest = digest.map(|_| true),
            "read ZooKeeper's data"
        );
        let sessions = sessions.into_iter().map(|(id, timeout)| (id, (timeout, password_of(id))));
        Ok(FirstTree { tree, sessions: sessions.collect(), base: (position.epoch + 1) << 32 })
    }

    /// Passes each transaction of a log file to `take`. With verification, fails if intact records
    /// follow the apparent end, because the file is then damaged in the middle.
    fn read_log(&self, path: &Path, take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut file = File::open(path)?;
        let mut rest = Vec::new();
        let end = log::read(&mut file, take)?;
        file.seek(SeekFrom::Start(end))?;
        file.read_to_end(&mut rest)?;
        if self.verification == Verification::Digest && log::has_record(&rest) {
            return Err(io::Error::other(format!(
                "the record at offset {end} is damaged, and intact ones follow it; with \
                 digest.enabled=false they are given up, as ZooKeeper would do"
            )));
        }
        Ok(())
    }

    /// Loads the newest intact snapshot, and returns it with the zxid in its name. Damaged
    /// snapshots are skipped, because a server that is killed can leave an incomplete one.
    fn newest_snapshot(&self) -> Result<(i64, Loaded), ImportError> {
        for (zxid, path) in numbered(&self.snapshots, "snapshot.")?.iter().rev() {
            match open_snapshot(path).and_then(|mut input| image::read(&mut input)) {
                Ok(loaded) => return Ok((*zxid, loaded)),
                Err(error) => tracing::warn!(path = %path.display(), %error, "skipped a snapshot"),
            }
        }
        Err(unreadable(&self.snapshots)(io::Error::other("no snapshot in it is whole")))
    }
}

/// Reads a backup as the first tree of a new cluster. The sessions and their ephemeral nodes are
/// dropped, because their clients may have seen later states than the backup has.
pub(crate) fn restored(input: &mut dyn Read) -> io::Result<FirstTree> {
    let Loaded { mut tree, digest, .. } = image::read(input)?;
    let mut zxid = digest.map_or(0, |digest| digest.zxid);
    tree.root().walk("", |_, node| zxid = zxid.max(node.stored.mzxid).max(node.stored.pzxid));
    for path in tree.ephemerals().values().flatten().cloned().collect::<Vec<_>>() {
        tree.remove(&path);
    }
    tree.add_built_in_nodes();
    quota::restart_all(&mut tree);
    // Skips at least 2^32 zxids, which the lost cluster may have used after the backup.
    Ok(FirstTree { tree, sessions: Default::default(), base: ((zxid >> 32) + 2) << 32 })
}

/// Reads `snapshot` and replays `log` on it, as an import would. This is the entry point for
/// fuzzing, and must not panic on any input.
///
/// # Errors
/// If either input is not a valid file of ZooKeeper.
pub fn check_files(mut snapshot: &[u8], mut log: &[u8]) -> io::Result<()> {
    let mut replay = log::Replay::new(image::read(&mut snapshot)?, 0);
    log::read(&mut log, |transaction| replay.apply(transaction))?;
    quota::restart_all(&mut replay.loaded.tree);
    Ok(())
}

/// Lists the files whose names are `prefix` and a zxid, in the order of those zxids. A missing
/// folder counts as empty.
fn numbered(folder: &Path, prefix: &str) -> Result<Vec<(i64, PathBuf)>, ImportError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let number = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let digits = name.to_str()?.strip_prefix(prefix)?.split('.').next()?;
        Some((i64::from_str_radix(digits, 16).ok()?, entry.path()))
    };
    let mut files: Vec<_> =
        entries.map_err(unreadable(folder))?.into_iter().filter_map(number).collect();
    files.sort();
    Ok(files)
}

/// Opens a snapshot, which may be compressed (`snapshot.compression.method`).
fn open_snapshot(path: &Path) -> io::Result<Box<dyn Read>> {
    let file = BufReader::new(File::open(path)?);
    Ok(match path.extension().and_then(|extension| extension.to_str()) {
        Some("gz") => Box::new(flate2::bufread::GzDecoder::new(file)),
        Some("snappy") => Box::new(SnappyBlocks::open(file)?),
        _ => Box::new(file),
    })
}

/// Decompresses the stream format of snappy-java: a header of 16 bytes, and then blocks that are
/// each preceded by their length.
struct SnappyBlocks {
    file: BufReader<File>,
    block: io::Cursor<Vec<u8>>,
}

impl SnappyBlocks {
    /// Limits the memory that a damaged length can claim. snappy-java writes blocks of only 32 KiB.
    const BLOCK_BYTES_MAX: usize = 16 << 20;

    fn open(mut file: BufReader<File>) -> io::Result<SnappyBlocks> {
        file.read_exact(&mut [0; 16])?;
        Ok(SnappyBlocks { file, block: io::Cursor::default() })
    }
}

impl Read for SnappyBlocks {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        use io::BufRead;
        while self.block.fill_buf()?.is_empty() && !self.file.fill_buf()?.is_empty() {
            let mut length = [0; 4];
            let mut compressed = Vec::new();
            self.file.read_exact(&mut length)?;
            let length = u64::from(u32::from_be_bytes(length)).min(Self::BLOCK_BYTES_MAX as u64);
            (&mut self.file).take(length).read_to_end(&mut compressed)?;
            if snap::raw::decompress_len(&compressed)? > Self::BLOCK_BYTES_MAX {
                return Err(crate::wire::Malformed.into());
            }
            self.block = io::Cursor::new(snap::raw::Decoder::new().decompress_vec(&compressed)?);
        }
        self.block.read(out)
    }
}

/// Returns the password of an imported session. ZooKeeper stores no passwords, but derives them
/// from the session's ID with `java.util.Random`, whose algorithm Java's documentation specifies.
fn password_of(session: i64) -> Password {
    const MULTIPLIER: i64 = 0x5_deec_e66d;
    let mut state = session ^ PASSWORD_SEED ^ MULTIPLIER;
    let mut password = Password::default();
    for word in password.chunks_exact_mut(4) {
        state = state.wrapping_mul(MULTIPLIER).wrapping_add(11);
        word.copy_from_slice(&state.to_le_bytes()[2..6]);
    }
    password
}

/// Returns a function that turns an I/O error into the error for the file at `path`.
fn unreadable(path: &Path) -> impl Fn(io::Error) -> ImportError + '_ {
    move |error| ImportError::File { path: path.to_owned(), error }
}
