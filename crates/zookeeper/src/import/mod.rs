//! Reads the data of a stopped ZooKeeper server from its folders `version-2`.
//!
//! They hold snapshots and a log, each file named after a zxid. A snapshot is *fuzzy*: it was
//! written while writes went on, so it has some changes after the zxid in its name. The log is
//! replayed from that zxid, and the result is compared with the digest that ZooKeeper has stored
//! with the last transaction.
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

/// The folders of one server.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    snapshots: PathBuf,
    logs: PathBuf,
    verification: Verification,
}

/// How far a server has come. Among any majority, the server with the highest position has every
/// committed transaction. ZooKeeper elects its leader by the same rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The epoch of the last leader that it has followed.
    pub(crate) epoch: i64,
    /// Its last transaction.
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

/// Whether to compare the tree with ZooKeeper's digest, and to look behind the end of each log.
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

    /// `None` if ZooKeeper has no data here. It reads only the newest log that has a transaction.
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

    /// Rebuilds the tree and the sessions as of `position`.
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
        // The end of a session may have missed a node that the fuzzy snapshot had.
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

    /// Passes each transaction of a log to `take`, and makes sure that none is left behind.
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

    /// The newest snapshot that is whole, and its zxid. A server that was killed leaves a part of
    /// one.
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

/// The first tree of a cluster that is restored from a snapshot. Its sessions are dropped, because
/// their clients have seen later states.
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

/// Reads `snapshot`, and replays `log` on it, whatever they hold. For fuzzing.
///
/// # Errors
/// If either is not a file of ZooKeeper.
pub fn check_files(mut snapshot: &[u8], mut log: &[u8]) -> io::Result<()> {
    let mut replay = log::Replay::new(image::read(&mut snapshot)?, 0);
    log::read(&mut log, |transaction| replay.apply(transaction))?;
    quota::restart_all(&mut replay.loaded.tree);
    Ok(())
}

/// The files whose names begin with `prefix`, ordered by the zxid that follows it.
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

/// The stream format of snappy-java: a header, and then blocks that each follow their length.
struct SnappyBlocks {
    file: BufReader<File>,
    block: io::Cursor<Vec<u8>>,
}

impl SnappyBlocks {
    /// Far above the 32 KiB that its writer uses.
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

/// ZooKeeper stores no passwords. It derives them from the session's ID with `java.util.Random`,
/// whose generator Java's documentation specifies.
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

fn unreadable(path: &Path) -> impl Fn(io::Error) -> ImportError + '_ {
    move |error| ImportError::File { path: path.to_owned(), error }
}
