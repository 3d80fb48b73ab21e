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
//! Invariant: none of ZooKeeper's files is ever changed or deleted. Their folders are renamed once
//! the move is committed (`fence.rs`).

mod fence;
mod log;
#[cfg(test)]
mod tests;

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use jangada_ops::backup::RestorePlan;
pub(crate) use jangada_ops::life_cycle::{FileKind, FileSystem, LocalFiles};
use jangada_ops::revisions::{RevisionScale, date_of};

use crate::state::{FirstTree, Origin, Password, Position};
use crate::tree::image::{self, Loaded};
use crate::tree::quota;

/// What ZooKeeper mixes into a session's ID to derive its password.
const PASSWORD_SEED: i64 = 0xb341_5c00;

/// The file in which a server of an ensemble keeps the epoch of its last leader.
const EPOCH: &str = "currentEpoch";

/// The directories in which one ZooKeeper server keeps its snapshots and its log.
#[derive(Clone, Debug)]
pub struct Files<F = LocalFiles> {
    system: F,
    snapshots: PathBuf,
    logs: PathBuf,
    trust: Trust,
}

/// Why ZooKeeper's data cannot be taken over. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A file cannot be read, or is damaged.
    #[error(
        "cannot read ZooKeeper's {}: {error}; if other servers have the data, move this server's \
         directories version-2 away",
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
         servers have the data, move this server's directories version-2 away; to take the tree \
         as it is, set digest.enabled=false"
    )]
    Digest {
        /// The last transaction.
        zxid: i64,
    },
    /// There are logs, but no snapshot.
    #[error(
        "ZooKeeper has left logs, but {} has no snapshot; check dataDir; if the files are those of \
         ZooKeeper 3.4, which takes its first snapshot late, set snapshot.trust.empty=true",
        .0.display()
    )]
    NoSnapshot(PathBuf),
    /// A server of an ensemble has a snapshot, but no log.
    #[error(
        "ZooKeeper has left a snapshot, but {} has no log, so writes may be missing; check \
         dataLogDir and its volume; if no client has connected since that snapshot, remove the \
         file currentEpoch beside it",
        .0.display()
    )]
    NoLog(PathBuf),
    /// The server is to restore a backup, although it has files.
    #[error(
        "this server has ZooKeeper's files, which may be newer than the backup; leave \
         --restore-from out, or move the directories version-2 away on all servers"
    )]
    NotEmpty,
    /// Files of one kind lie in both directories.
    #[error(
        "both {} and {} have ZooKeeper's files {prefix}*; correct dataDir and dataLogDir, or move \
         away those files that ZooKeeper no longer used",
        folders[0].display(), folders[1].display()
    )]
    TwoFolders {
        /// How their names begin.
        prefix: &'static str,
        /// The folders.
        folders: [PathBuf; 2],
    },
    /// The ensemble has begun without writes that this server has.
    #[error(
        "this server does not join, because it has newer data: ZooKeeper's files in version-2 \
         reach the zxid {zxid:#x}, but the ensemble has begun with {origin}; to begin again with \
         these files, and lose the writes since, stop all servers, move `jangada` and `version-2` \
         away on the others, and start this one first; to give the files up, move them away"
    )]
    Newer {
        /// The last transaction in this server's files.
        zxid: i64,
        /// What the ensemble has begun with.
        origin: Origin,
    },
    /// Both programs have taken writes.
    #[error(
        "ZooKeeper has run here since Jangada took over, so the two have different data; on all \
         servers, move the directory jangada away to continue with ZooKeeper's data, or the \
         directories version-2 to continue with Jangada's"
    )]
    Diverged,
}

/// What an import takes on trust.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Trust {
    /// Whether it neither compares the tree with ZooKeeper's digest, nor searches for intact
    /// records after the apparent end of each log file (`digest.enabled=false`).
    pub skips_verification: bool,
    /// Whether a log without a snapshot begins with an empty tree (`snapshot.trust.empty`).
    pub needs_no_snapshot: bool,
}

impl<F: FileSystem> Files<F> {
    /// The files of a server with these `dataDir` and `dataLogDir`. If both are the same directory,
    /// the paths must be equal.
    pub fn new(system: F, data_dir: &Path, log_dir: &Path, trust: Trust) -> Files<F> {
        let snapshots = data_dir.join("version-2");
        let logs = log_dir.join("version-2");
        Files { system, snapshots, logs, trust }
    }

    /// Returns the end of ZooKeeper's data; `None` if there is no data. This is much cheaper than
    /// `read`, because it loads no snapshot, and stops at the newest log file with a transaction.
    ///
    /// # Errors
    /// A directory or that log file cannot be read.
    pub fn position(&self) -> Result<Option<Position>, ImportError> {
        if self.is_fenced() {
            return Ok(None);
        }
        let mut zxid = self.numbered("snapshot.")?.pop().map(|(zxid, _)| zxid);
        for (_, path) in self.numbered("log.")?.iter().rev() {
            let mut last = None;
            let note = |transaction: &[u8]| log::zxid_of(transaction).map(|zxid| last = Some(zxid));
            self.read_log(path, note).map_err(unreadable(path))?;
            zxid = zxid.max(last);
            if last.is_some() {
                break;
            }
        }
        let path = self.snapshots.join(EPOCH);
        let epoch = match self.system.open(&path, 0).and_then(io::read_to_string) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        let epoch = epoch.map_err(unreadable(&path))?;
        Ok(zxid.map(|zxid| Position { epoch: epoch.max(zxid >> 32), zxid }))
    }

    /// Rebuilds the tree and the sessions from the newest intact snapshot and the log.
    ///
    /// # Errors
    /// A file is damaged, the log does not reach `position`, or the tree differs from ZooKeeper's
    /// digest.
    pub fn read(&self, position: Position) -> Result<FirstTree, ImportError> {
        let (begin, loaded) = self.newest_snapshot()?;
        let mut replay = log::Replay::new(loaded, begin);
        let logs = self.numbered("log.")?;
        if logs.is_empty() {
            // A snapshot that was handed back, or copied here, comes without that file.
            if self.system.open(&self.snapshots.join(EPOCH), 0).is_ok() {
                return Err(ImportError::NoLog(self.logs.clone()));
            }
            tracing::warn!(
                folder = %self.logs.display(),
                "found a snapshot, but no log; a hand-back leaves that, but if ZooKeeper has taken \
                 writes since, then dataLogDir is wrong, or its volume is not mounted"
            );
        }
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
        let is_verified = zxid != 0 && !self.trust.skips_verification;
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
        let base = (position.epoch + 1) << 32;
        Ok(FirstTree { tree, sessions: sessions.collect(), base, parent: None })
    }

    /// Passes each transaction of a log file to `take`. With verification, fails if intact records
    /// follow the apparent end, because the file is then damaged in the middle.
    fn read_log(&self, path: &Path, take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut rest = Vec::new();
        let end = log::read(&mut self.system.open(path, 0)?, take)?;
        self.system.open(path, end)?.read_to_end(&mut rest)?;
        if !self.trust.skips_verification && log::has_record(&rest) {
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
        let snapshots = self.numbered("snapshot.")?;
        if snapshots.is_empty() {
            let tree = FirstTree::empty(0).tree;
            return match self.trust.needs_no_snapshot {
                true => Ok((0, Loaded { tree, sessions: Default::default(), digest: None })),
                false => Err(ImportError::NoSnapshot(self.snapshots.clone())),
            };
        }
        for (zxid, path) in snapshots.iter().rev() {
            let input = self.system.open(path, 0).and_then(|file| decompressed(path, file));
            match input.and_then(|mut input| image::read(&mut input)) {
                Ok(loaded) => return Ok((*zxid, loaded)),
                Err(error) => tracing::warn!(path = %path.display(), %error, "skipped a snapshot"),
            }
        }
        Err(unreadable(&self.snapshots)(io::Error::other("no snapshot in it is whole")))
    }

    /// Lists the files whose names are `prefix` and a zxid, in the order of those zxids. They may
    /// lie in either folder, because a move often comes with a new `zoo.cfg`.
    fn numbered(&self, prefix: &'static str) -> Result<Vec<(i64, PathBuf)>, ImportError> {
        let list = |folder: &Path| self.numbered_in(folder, prefix).map_err(unreadable(folder));
        match (list(&self.snapshots)?, list(&self.logs)?) {
            (files, others) if others.is_empty() || others == files => Ok(files),
            (files, others) if files.is_empty() => Ok(others),
            _ => {
                let folders = [self.snapshots.clone(), self.logs.clone()];
                Err(ImportError::TwoFolders { prefix, folders })
            }
        }
    }

    fn numbered_in(&self, folder: &Path, prefix: &str) -> io::Result<Vec<(i64, PathBuf)>> {
        if self.system.kind(folder)? == FileKind::Missing {
            return Ok(Vec::new());
        }
        let number = |name: String| {
            let digits = name.strip_prefix(prefix)?.split('.').next()?;
            Some((i64::from_str_radix(digits, 16).ok()?, folder.join(name)))
        };
        let mut files: Vec<_> = self.system.list(folder)?.into_iter().filter_map(number).collect();
        files.sort();
        Ok(files)
    }
}

/// Reads a backup as the first tree of a new cluster. The sessions and their ephemeral nodes are
/// dropped, because their clients may have seen later states than the backup has. The zxids go
/// on from the present time, `unix_ms`.
pub(crate) fn restored(
    input: &mut dyn Read,
    plan: &RestorePlan,
    unix_ms: u64,
) -> io::Result<FirstTree> {
    let Loaded { mut tree, digest, .. } = image::read(input)?;
    let mut zxid = digest.map_or(0, |digest| digest.zxid).max(plan.revision_max.cast_signed());
    tree.root().walk("", |_, node| zxid = zxid.max(node.stored.mzxid).max(node.stored.pzxid));
    for path in tree.ephemerals().values().flatten().cloned().collect::<Vec<_>>() {
        tree.remove(&path);
    }
    tree.add_built_in_nodes();
    quota::restart_all(&mut tree);
    let base = RevisionScale::ZXIDS.first_revision(zxid.unsigned_abs(), date_of(unix_ms));
    let (base, parent) = (base.cast_signed(), plan.last().and_then(|name| name.position));
    Ok(FirstTree { tree, sessions: Default::default(), base, parent })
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

/// Reads the snapshot at `path`, which may be compressed (`snapshot.compression.method`).
fn decompressed(path: &Path, file: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let file = BufReader::new(file);
    Ok(match path.extension().and_then(|extension| extension.to_str()) {
        Some("gz") => Box::new(flate2::bufread::GzDecoder::new(file)),
        Some("snappy") => Box::new(SnappyBlocks::open(file)?),
        _ => Box::new(file),
    })
}

/// Decompresses the stream format of snappy-java: a header of 16 bytes, and then blocks that are
/// each preceded by their length.
struct SnappyBlocks {
    file: BufReader<Box<dyn Read>>,
    block: io::Cursor<Vec<u8>>,
}

impl SnappyBlocks {
    /// Limits the memory that a damaged length can claim. snappy-java writes blocks of only 32 KiB.
    const BLOCK_BYTES_MAX: usize = 16 << 20;

    fn open(mut file: BufReader<Box<dyn Read>>) -> io::Result<SnappyBlocks> {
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
    for word in password.as_chunks_mut::<4>().0 {
        state = state.wrapping_mul(MULTIPLIER).wrapping_add(11);
        word.copy_from_slice(&state.to_le_bytes()[2..6]);
    }
    password
}

/// Returns a function that turns an I/O error into the error for the file at `path`.
fn unreadable(path: &Path) -> impl Fn(io::Error) -> ImportError + '_ {
    move |error| ImportError::File { path: path.to_owned(), error }
}
