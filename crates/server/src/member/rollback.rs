//! Starts on a data directory over which an older copy of it was copied, as in kubeadm's rollback
//! (`docs/adr/020-data-directory.md`).
//!
//! The copy replaces the store and some segments of the log, and the later segments remain. They
//! hold acknowledged writes and votes. Only a sole member may give these up, because no other
//! member relies on them, and only if the copy is whole. It then begins a new history.
//!
//! Invariants:
//! 1. No entry and no value is deleted. A refusal moves nothing.
//! 2. The directory stays an overlay until the last newer file has been moved, so a start after a
//!    crash goes on with the rollback.

use std::io;
use std::path::{Path, PathBuf};

use jangada::driver::AppliedState;
use jangada::identity::Boots;
use jangada_kv::{EngineError, Options, VALUES_DIRECTORY};
use jangada_ops::life_cycle::FileSystem;
use jangada_raft::{Configuration, Index, LogId};
use jangada_wal::{FileDisk, LastApplied, LogSummary, OpenError, Overlay};

use super::{CleanShutdown, RunError, machine, open_record};
use crate::config::{Config, ConfigError};

/// What the copy's store holds.
struct StoreSummary {
    last_applied: LastApplied,
    /// The files of the value log that it uses.
    segments: Vec<String>,
}

/// Why a member does not start.
enum Refusal {
    /// The copy could be served, but that may not be what the operator wants.
    Unsure(&'static str),
    /// The copy cannot be served.
    Corrupt(String),
    Failed(RunError),
}

impl<E: Into<RunError>> From<E> for Refusal {
    fn from(error: E) -> Refusal {
        Refusal::Failed(error.into())
    }
}

/// Prepares the directories for an ordinary start, if they hold an overlay. Call it under their
/// locks, before the store and the log are opened.
pub(super) fn resolve(
    files: &impl FileSystem,
    config: &Config,
    log: &FileDisk,
    options: Options,
) -> Result<(), RunError> {
    let Some(overlay) = Overlay::find(log)? else { return Ok(()) };
    let advice = match resolve_overlay(files, config, log, &overlay, options) {
        Ok(()) => return Ok(()),
        Err(Refusal::Failed(error)) => return Err(error),
        Err(Refusal::Unsure(reason)) => format!(
            "{reason}. If the copying was incomplete, repeat it. To give up the newer log and \
             start from what was copied, with --force-new-cluster for one start, run: {}",
            move_command(&config.wal_dir, &overlay)
        ),
        Err(Refusal::Corrupt(reason)) => format!(
            "the copy is incomplete, or was taken while its files changed ({reason}). If the \
             copying was interrupted, repeat it. Otherwise keep this directory, and run: jangada \
             snapshot restore BACKUP --data-dir NEW_DIRECTORY"
        ),
    };
    let problem = format!("an older copy of a data directory was copied over it, and {advice}");
    Err(ConfigError::Directory { name: "data-dir", path: config.data_dir.clone(), problem }.into())
}

/// Reports a copy that has replaced every segment, because the log had begun none since. Only the
/// record of a later clean shutdown, which the copy of a running member lacks, shows it.
pub(super) fn warn_if_behind(clean_shutdown: &CleanShutdown, status: &jangada::raw::Status) {
    // A sole member has just begun a new history, whose first entry may have the recorded index.
    let last = LogId { index: status.last, term: status.last_term };
    let is_lost = |recorded: &LogId| recorded.index >= last.index && *recorded != last;
    if let Some(recorded) = clean_shutdown.recorded().filter(is_lost) {
        tracing::warn!(
            last = %last.index,
            at_shutdown = %recorded.index,
            "the log ends before the entry at which this member last stopped: an older copy of the \
             data directory was copied over it, or the log has lost entries"
        );
    }
}

/// Keeps the newer log if the member has peers. A sole member rolls back to the copy if that is
/// whole.
fn resolve_overlay(
    files: &impl FileSystem,
    config: &Config,
    log: &FileDisk,
    overlay: &Overlay,
    options: Options,
) -> Result<(), Refusal> {
    if !overlay.has_one_owner(log).map_err(corrupt_log)? {
        return Err(Refusal::Unsure("that copy may be of another member or cluster"));
    }
    let own = jangada_wal::owner(log)?.map(|identity| identity.member);
    let is_alone = |configuration: &Configuration| {
        let mut members = configuration
            .voters
            .iter()
            .chain(&configuration.outgoing)
            .chain(&configuration.learners);
        !configuration.voters.is_empty() && members.all(|member| Some(member.0) == own)
    };
    let newer = match overlay.newer_log(log) {
        Ok(newer) if !is_alone(&newer.configuration) => {
            // The copy has put the count of starts back, but the member has forgotten nothing.
            let record = open_record(config, log, true)?;
            Boots::add_starts(&record, overlay.segments_begun())?;
            // The copy may be from before a forced start, so the flag may only be left over.
            if config.force_new_cluster {
                record.update(|state| state.was_forced = true)?;
            }
            return Ok(keep_newer_log(files, config, log, options)?);
        }
        Ok(newer) if newer.is_whole => Some(newer),
        // An interrupted rollback has moved the segments.
        Err(OpenError::NoLog) => None,
        Ok(_) | Err(_) => {
            return Err(Refusal::Unsure("the newer log is corrupt, and may name other members"));
        }
    };
    jangada_kv::request_verification(&config.store_file())?;
    let store = summarise_store(files, config, options)?;
    let last_applied = store.as_ref().map(|store| store.last_applied.clone()).unwrap_or_default();
    let older = overlay.older_log(log, &last_applied).map_err(corrupt_log)?;
    if !is_alone(&older.configuration) {
        return Err(Refusal::Unsure("the copy names peers that this member no longer has"));
    }
    check_copy(&older, newer.as_ref(), store.as_ref())?;
    // A log that ends before the recorded shutdown makes the member begin a new history. The record
    // is written before anything moves, so that no crash lets the rollback go unnoticed.
    if let Some(newer) = newer.filter(|newer| newer.last.index > older.last.index) {
        CleanShutdown::in_directory(files.clone(), &config.member_dir()).write(newer.last)?;
    }
    Ok(set_aside(files, config, overlay, store.ok())?)
}

/// Describes an error in the copy's log, whose own text would give advice that does not fit a copy.
fn corrupt_log(error: OpenError) -> Refusal {
    Refusal::Corrupt(match error {
        OpenError::Alone { lsn, .. } | OpenError::Corruption { lsn, .. } => {
            format!("its log is corrupt at {lsn}")
        }
        OpenError::Missing { .. } => "its log begins after the end of its store".to_owned(),
        OpenError::SegmentMissing { name } => format!("{name} is missing"),
        other => other.to_string(),
    })
}

/// Checks that the copy's log and the store make one state, and that the store is the copy's.
fn check_copy(
    older: &LogSummary,
    newer: Option<&LogSummary>,
    store: Result<&StoreSummary, &EngineError>,
) -> Result<(), Refusal> {
    if !older.is_whole {
        return Err(Refusal::Corrupt("its log has lost entries".to_owned()));
    }
    // A corrupt store is rebuilt, if the log still has all entries.
    let applied = store.map_or(Index(0), |store| store.last_applied.applied.index);
    if applied < older.base.index {
        let reason = store.map_or_else(ToString::to_string, |_| "its store is empty".to_owned());
        return Err(Refusal::Corrupt(reason));
    }
    // A running member's store may have been copied after its log, and be a little ahead.
    if applied > older.last.index && newer.is_some_and(|newer| applied >= newer.base.index) {
        return Err(Refusal::Unsure("the store is newer than the copy's log"));
    }
    Ok(())
}

/// Opens the store to see what it holds. The inner error means that the store is corrupt.
fn summarise_store(
    files: &impl FileSystem,
    config: &Config,
    options: Options,
) -> Result<Result<StoreSummary, EngineError>, RunError> {
    files.create_private_folder(&config.store_dir())?;
    let store = match machine::open_store(&config.store_file(), options) {
        Err(error) if error.is_corruption() => return Ok(Err(error)),
        opened => opened?,
    };
    let state = store.recovered().map(|record| AppliedState::decode(&record)).transpose();
    let state = state.map_err(jangada::raw::NodeError::from)?.unwrap_or_default();
    let configuration = state.membership.configuration().clone();
    let last_applied = LastApplied { applied: state.applied, configuration };
    let segments = store.reader().read().segment_names();
    Ok(Ok(StoreSummary { last_applied, segments }))
}

/// Continues with the newer log, because the other members rely on the votes and acknowledgements
/// in it. The log's recovery treats any part that the copy has overwritten as corruption.
fn keep_newer_log(
    files: &impl FileSystem,
    config: &Config,
    log: &FileDisk,
    options: Options,
) -> Result<(), RunError> {
    tracing::warn!(
        directory = %config.data_dir.display(),
        "an older copy of the data directory was copied over it; this member has peers, so it \
         keeps its newer log and returns to their state; to take the whole cluster back, stop \
         all members, move their directories away, and then restore a snapshot or the copies"
    );
    // The ordinary start sets a corrupt store aside.
    let Ok(store) = summarise_store(files, config, options)? else { return Ok(()) };
    let opened = jangada_wal::configuration_at(log, &store.last_applied);
    if let Err(OpenError::Missing { .. }) = opened {
        let aside = jangada_kv::rename_corrupt_file(&config.store_file())?;
        tracing::warn!(
            aside = %aside.display(),
            "the copy's store ends before the log begins; moved it aside; the other members will \
             send their state"
        );
    }
    Ok(())
}

/// Moves the newer files away, and a corrupt store if `store` is `None`.
fn set_aside(
    files: &impl FileSystem,
    config: &Config,
    overlay: &Overlay,
    store: Option<StoreSummary>,
) -> io::Result<()> {
    match store {
        // The store would delete the files that it does not use.
        Some(StoreSummary { segments, .. }) => {
            let mut unused = files.files_in(&config.store_dir().join(VALUES_DIRECTORY))?;
            unused.retain(|path| !segments.iter().any(|name| path.ends_with(name)));
            files.move_into(&unused, &free_folder(&config.store_dir()))?;
        }
        None => {
            let aside = jangada_kv::rename_corrupt_file(&config.store_file())?;
            tracing::warn!(
                aside = %aside.display(),
                "the copy's store is inconsistent; moved it aside; rebuilding it from the log"
            );
        }
    }
    let aside = free_folder(&config.wal_dir);
    let newer: Vec<_> = overlay.newer_files.iter().map(|name| config.wal_dir.join(name)).collect();
    files.move_into(&newer, &aside)?;
    tracing::warn!(
        directory = %config.data_dir.display(),
        aside = %aside.display(),
        "ROLLED BACK: an older copy of the data directory was copied over it; serving the copy's \
         state, without the later writes; set the newer files aside"
    );
    Ok(())
}

/// A folder for the files of one rollback. Those of an earlier one may have the same names.
fn free_folder(parent: &Path) -> PathBuf {
    let mut folders = (1..u64::MAX).map(|number| parent.join(format!("set-aside-{number}")));
    folders.find(|folder| !folder.exists()).expect("a directory has fewer entries")
}

/// The shell's command that does to the log what [`set_aside`] does.
fn move_command(log: &Path, overlay: &Overlay) -> String {
    let log = std::path::absolute(log).unwrap_or_else(|_| log.to_owned());
    let folder = free_folder(&log);
    let folder = folder.file_name().expect("the directory has a name").to_string_lossy();
    let quoted = log.to_string_lossy().replace('\'', r"'\''");
    format!("(cd '{quoted}' && mkdir {folder} && mv {} {folder})", overlay.newer_files.join(" "))
}
