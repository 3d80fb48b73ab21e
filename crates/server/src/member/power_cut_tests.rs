//! Cuts the power before each step of the procedures that build a member's store and log. They need
//! real files, which the simulated worlds do not have.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use jangada_ops::life_cycle::{Content, FileKind, FileSystem, LocalFiles};
use prost::encoding::{bytes, int64, uint64};
use tempfile::TempDir;

use super::adopt::adopt;
use super::restore::{Restoration, restore_on};
use super::restore_tests::{Source, config, open};
use super::start::has_data;
use crate::config::Config;

/// The revision of [`Source::filled`].
const REVISION: i64 = 207;

/// This machine's files, until so many changes have been made.
#[derive(Clone)]
struct PowerCut(Arc<AtomicIsize>);

impl PowerCut {
    fn step(&self) -> io::Result<()> {
        let has_power = self.0.fetch_sub(1, Ordering::Relaxed) > 0;
        if has_power { Ok(()) } else { Err(io::Error::other("the power is cut")) }
    }
}

impl FileSystem for PowerCut {
    fn kind(&self, path: &Path) -> io::Result<FileKind> {
        LocalFiles.kind(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        LocalFiles.list(folder)
    }

    fn open(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read>> {
        LocalFiles.open(path, offset)
    }

    fn create(&self, path: &Path, mode: u32, content: Content<'_>) -> io::Result<()> {
        self.step()?;
        LocalFiles.create(path, mode, &|out| self.step().and_then(|()| content(out)))
    }

    fn create_private_folder(&self, path: &Path) -> io::Result<()> {
        self.step().and_then(|()| LocalFiles.create_private_folder(path))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step().and_then(|()| LocalFiles.link(from, to))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step().and_then(|()| LocalFiles.rename(from, to))
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        self.step().and_then(|()| LocalFiles.exchange(one, other))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if self.kind(path)? == FileKind::Folder {
            self.list(path)?.iter().try_for_each(|name| self.remove(&path.join(name)))?;
        }
        self.step().and_then(|()| LocalFiles.remove(path))
    }
}

/// Calls `attempt` with power for no step, for one, and so on, until it needs no more. Its log is
/// in the data directory, and then on a volume of its own.
fn at_each_step(attempt: impl Fn(&PowerCut, &Config)) {
    for has_separate_log in [false, true] {
        for steps in 0.. {
            let folder = TempDir::new().expect("a temporary folder can be made");
            let mut config = config(&folder.path().join("data"));
            if has_separate_log {
                config.wal_dir = folder.path().join("log");
            }
            let files = PowerCut(Arc::new(steps.into()));
            attempt(&files, &config);
            if files.0.load(Ordering::Relaxed) >= 0 {
                assert!(steps > 1, "the procedure has not used the file system");
                break;
            }
        }
    }
}

fn restoration(snapshot: &Path) -> Restoration {
    let snapshot = snapshot.to_owned();
    Restoration {
        snapshot,
        skip_hash_check: false,
        bump_revision: Some(0),
        revision_min: 0,
        standby: false,
    }
}

fn assert_whole(config: &Config) {
    assert!(has_data(config).expect("the member starts"));
    config.check_restored().expect("the restore is complete");
    assert_eq!(open(&config.data_dir).reader().read().revision(), REVISION);
}

#[test]
fn an_interrupted_restore_never_starts_and_can_be_repeated() {
    let folder = TempDir::new().expect("a temporary folder can be made");
    let what = restoration(&Source::filled().save(&folder));
    at_each_step(|files, config| {
        if restore_on(files, config, &what).is_err() {
            let is_refused = config.check_restored().is_err();
            assert!(is_refused || !config.store_dir().exists(), "half a member could start");
            restore_on(&LocalFiles, config, &what).expect("the restore can be repeated");
        }
        assert_whole(config);
    });
}

#[test]
fn an_interrupted_restore_is_installed_whole_or_not_at_all() {
    let folder = TempDir::new().expect("a temporary folder can be made");
    let what = restoration(&Source::filled().save(&folder));
    at_each_step(|files, config| {
        let directory = config.directory(LocalFiles).expect("the paths are absolute");
        let (staging, log) = directory.staging();
        let mut staged = super::restore_tests::config(&staging.join("data"));
        staged.wal_dir = log.unwrap_or(staged.wal_dir);
        restore_on(&LocalFiles, &staged, &what).expect("there is space");

        let failing = config.directory(files.clone()).expect("the paths are absolute");
        let _ = failing.install(&staged.member_dir());
        directory.finish_interrupted().expect("the power is back");
        if staged.member_dir().exists() {
            assert!(!has_data(config).expect("the directory is empty"));
        } else {
            assert_whole(config);
        }
    });
}

/// The log that `etcdutl snapshot restore` writes for the member 1 of the cluster 9.
fn etcd_log() -> Vec<u8> {
    let (mut owner, mut change, mut entry) = (Vec::new(), Vec::new(), Vec::new());
    uint64::encode(1, &1, &mut owner);
    uint64::encode(2, &9, &mut owner);
    bytes::encode(4, &br#"{"id":1,"peerURLs":["http://10.0.0.1:2380"]}"#.to_vec(), &mut change);
    (1..=3).for_each(|field| uint64::encode(field, &1, &mut entry));
    bytes::encode(4, &change, &mut entry);

    let mut log = Vec::new();
    for (kind, data) in [(1, owner), (2, entry)] {
        let mut record = Vec::new();
        int64::encode(1, &kind, &mut record);
        bytes::encode(3, &data, &mut record);
        log.extend((record.len() as u64).to_le_bytes().into_iter().chain(record));
    }
    log
}

#[test]
fn an_interrupted_conversion_of_etcds_files_is_completed_at_the_next_start() {
    let folder = TempDir::new().expect("a temporary folder can be made");
    let snapshot = Source::filled().save(&folder);
    at_each_step(|files, config| {
        for folder in [&config.store_dir(), &config.wal_dir] {
            fs::create_dir_all(folder).expect("there is space");
        }
        fs::copy(&snapshot, config.store_file()).expect("there is space");
        let segment = config.wal_dir.join("0000000000000000-0000000000000000.wal");
        fs::write(segment, etcd_log()).expect("there is space");

        let _ = adopt(files, config);
        assert_whole(config);
    });
}
