//! Scheduled backups of the store: snapshot files of etcd, and the changes between them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jangada::raw::DATED_HISTORIES_LEVEL;
use jangada_entry::EntryBuilder;
use jangada_etcd::etcd_file::{StoreState, test_restore};
use jangada_kv::Command;
use jangada_ops::backup::{
    BackupWitness, Key, Lineage, Location, Repository, Restorer, Schedule, Scratch, Subject,
    TimelineId,
};
use jangada_ops::timestamp::unix_ms;
use jangada_ops::{Cluster, Runtime, TokioRuntime};
use jangada_store::{KvMember, Store};

use crate::config::{Config, ConfigError};

/// The shortest and the longest pause between two attempts to complete the lineage.
const LINEAGE_RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));

/// Prepares access to the `location` of the flag `name`, with the key of the configuration.
pub(super) fn open(
    config: &Config,
    name: &'static str,
    location: &Location,
) -> Result<Repository, ConfigError> {
    let key = config.backup_key_file.as_deref().map(Key::read).transpose();
    let key = key.map_err(|error| ConfigError::unusable("backup-key-file", &error))?;
    Repository::open(location, key).map_err(|error| ConfigError::unusable(name, &error))
}

/// The locations that would show an earlier cluster.
pub(super) fn witness(config: &Config) -> Result<BackupWitness, ConfigError> {
    repositories(config).map(BackupWitness::new)
}

/// The locations of the cluster's own backups.
pub(super) fn repositories(config: &Config) -> Result<Vec<Repository>, ConfigError> {
    let scheduled = config.backup.iter().map(|backup| ("backup-url", &backup.location));
    let external = config.external_backups.iter().map(|location| ("external-backup-url", location));
    scheduled.chain(external).map(|(name, location)| open(config, name, location)).collect()
}

/// Gives the store a timeline unless it has one, as a schedule would. The snapshots that a timer
/// saves then name it, and so can be told from those of another store with the same cluster ID.
pub(super) async fn begin_timeline(api: &KvMember) {
    let begin = |known: &Lineage, random: u64| {
        let id = TimelineId { cluster: api.status().cluster_id, number: random as u32 };
        known.timeline.is_none().then(|| known.begin(id, known.parent, unix_ms()))
    };
    complete_lineage(api, begin).await;
}

/// Draws the cluster's origin unless it has one. An older program would drop the origin when it
/// records a backup, so this waits until none can return.
pub(super) async fn draw_origin(api: KvMember) {
    let mut pause = LINEAGE_RETRY.0;
    while !api.handle().supports_version(DATED_HISTORIES_LEVEL) {
        tokio::time::sleep(pause).await;
        pause = LINEAGE_RETRY.1.min(2 * pause);
    }
    let draw = |known: &Lineage, random: u64| {
        let mut lineage = known.clone();
        lineage.origin.replace(random).is_none().then_some(lineage)
    };
    complete_lineage(&api, draw).await;
}

/// Replaces the lineage by what `complete` makes of it and of a random number, until that is
/// `None`.
async fn complete_lineage(api: &KvMember, complete: impl Fn(&Lineage, u64) -> Option<Lineage>) {
    let mut pause = Duration::ZERO;
    loop {
        let expected = api.store().read().lineage();
        let known = match Lineage::decode(&expected) {
            Ok(known) => known,
            Err(error) => return tracing::error!(%error, "cannot record the cluster's lineage"),
        };
        let mut random = [0; 8];
        if TokioRuntime.draw_secret(&mut random).is_ok() {
            let Some(lineage) = complete(&known, u64::from_le_bytes(random)) else { return };
            // The command has no effect if another member has come first.
            let lineage = lineage.encode().into();
            let _ = api.propose(Command::Lineage { expected, lineage }).await;
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).clamp(LINEAGE_RETRY.0, LINEAGE_RETRY.1);
    }
}

pub(super) type StoreSchedule = Schedule<KvMember, StoreSubject, TokioRuntime>;

/// The member's part in the backups; `None` if there are to be none.
pub(super) fn schedule(
    config: &Config,
    api: &KvMember,
    repository: Option<Repository>,
) -> Option<StoreSchedule> {
    let (settings, repository) = config.backup.clone().zip(repository)?;
    let store = StoreSubject { member: api.clone(), directory: config.store_dir() };
    Some(Schedule::of_member(api.clone(), store, settings, repository))
}

/// A member's store, and the directory of its files.
pub(super) struct StoreSubject {
    member: KvMember,
    directory: PathBuf,
}

impl Subject for StoreSubject {
    type State = StoreState;

    fn index(&self) -> u64 {
        self.member.handle().with_status(|status| status.applied_state.applied.index.0)
    }

    fn lineage(&self) -> Bytes {
        self.member.store().read().lineage()
    }

    fn lineage_command(&self, expected: Bytes, lineage: String) -> (BytesMut, u16) {
        let mut buffer = EntryBuilder::buffer(expected.len() + lineage.len());
        let command = Command::Lineage { expected, lineage: lineage.into() };
        command.encode_into(&mut buffer);
        (buffer, command.version())
    }

    fn restorer(&self, stored_bytes: u64) -> io::Result<Restorer> {
        // The merge of the backups keeps each key with its revision in memory, as the store's
        // index does, and sorts them anew, so it needs about twice the index's size.
        let index_bytes = self.member.store().index_bytes();
        let directory = self.directory.clone();
        Scratch::check_room(&directory, stored_bytes, 2 * index_bytes)?;
        Ok(Box::new(move |repository, plan| {
            test_restore(repository, plan, &mut Scratch::create(&directory)?)
        }))
    }

    async fn export(&self) -> io::Result<StoreState> {
        let directory = self.directory.clone();
        let free_at_first = OnceLock::new();
        let guard = move || check_free_space(&directory, &free_at_first);

        let exported = self.member.export().await.map_err(io::Error::other)?;
        Ok(StoreState::new(exported, Box::new(guard)))
    }
}

/// Fails if less than half of the space is free that was free at the first call, which
/// `free_at_first` remembers.
///
/// The store frees no space while an upload holds a copy of its state. A slow upload is therefore
/// given up before it lets the disk fill.
fn check_free_space(directory: &Path, free_at_first: &OnceLock<u64>) -> io::Result<()> {
    let free_blocks = rustix::fs::statvfs(directory).map_or(0, |disk| disk.f_bavail);
    let free_at_first = *free_at_first.get_or_init(|| free_blocks);
    if free_blocks < free_at_first / 2 {
        return Err(io::Error::other(
            "half of the disk's free space has gone during this upload, so it was given up; make \
             the disk larger, or the way to the backups faster",
        ));
    }
    Ok(())
}
