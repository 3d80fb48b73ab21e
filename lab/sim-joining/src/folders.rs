//! Folders in memory: ZooKeeper's on one server, or a server's own data directory. The process may
//! crash before each change. Each change is kept for the checks, because ZooKeeper could be started
//! after any of them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, Bytes};
use jangada_ops::life_cycle::{Content, FileKind, FileSystem};
use jangada_sim::Fault;
use jangada_sim::runtime::executor::{inject, one_in};
use jangada_zookeeper::moving::{Files, Trust};
use tokio::sync::Notify;

/// The `dataDir`, and the `dataLogDir` of the servers that have one.
pub(crate) const DATA: &str = "/data";
pub(crate) const LOGS: &str = "/logs";

/// How many times a crash is drawn before each change, since a run has only a few changes.
const CRASH_DRAWS: usize = 8;

/// All files with their contents, and all folders with `None`.
pub(crate) type Entries = BTreeMap<PathBuf, Option<Bytes>>;

/// Clones share the files.
#[derive(Clone, Default)]
pub(crate) struct Folders {
    disk: Arc<Mutex<Disk>>,
    /// Notified of each change, and of a crash.
    changed: Arc<Notify>,
    log_dir: &'static str,
    trust: Trust,
}

#[derive(Default)]
struct Disk {
    entries: Entries,
    /// The entries before and after each change that has not been checked yet.
    changes: Vec<[Entries; 2]>,
    /// Whether the process has crashed, and so changes nothing more.
    has_crashed: bool,
}

impl Folders {
    pub(crate) fn new(
        files: BTreeMap<PathBuf, Vec<u8>>,
        log_dir: &'static str,
        trust: Trust,
    ) -> Folders {
        let folders = files.keys().filter_map(|path| Some((path.parent()?.to_owned(), None)));
        let mut entries: Entries = folders.collect();
        entries.extend(files.into_iter().map(|(path, content)| (path, Some(content.into()))));
        Folders { log_dir, trust, ..Folders::default() }.with(entries)
    }

    /// Other files under the same `zoo.cfg`.
    pub(crate) fn with(&self, entries: Entries) -> Folders {
        let disk = Arc::new(Mutex::new(Disk { entries, ..Disk::default() }));
        Folders { disk, changed: Arc::default(), ..*self }
    }

    pub(crate) fn files(&self) -> Files<Folders> {
        Files::new(self.clone(), DATA.as_ref(), self.log_dir.as_ref(), self.trust)
    }

    pub(crate) fn entries(&self) -> Entries {
        self.disk().entries.clone()
    }

    /// The files among `entries` with which ZooKeeper starts; `None` if it refuses to.
    pub(crate) fn seen_by_zookeeper(&self, entries: &Entries) -> Option<Vec<Bytes>> {
        let folders = [DATA, self.log_dir].map(|folder| Path::new(folder).join("version-2"));
        let inside =
            entries.iter().filter(|(path, _)| folders.iter().any(|it| path.starts_with(it)));
        let is_fenced = folders.iter().any(|folder| matches!(entries.get(folder), Some(Some(_))));
        (!is_fenced).then(|| inside.filter_map(|(_, content)| content.clone()).collect())
    }

    /// Passes each change to `check`, until the process crashes.
    pub(crate) async fn watch(&self, check: impl Fn(&[Entries; 2])) {
        while !std::mem::take(&mut self.disk().has_crashed) {
            self.changed.notified().await;
            let changes = std::mem::take(&mut self.disk().changes);
            changes.iter().for_each(&check);
        }
    }

    /// Adds a file and its folders, as a part of the server that does not use the file system.
    pub(crate) fn insert(&self, path: &Path, content: Bytes) {
        let entries = &mut self.disk().entries;
        entries.extend(path.ancestors().skip(1).map(|folder| (folder.to_owned(), None)));
        entries.insert(path.to_owned(), Some(content));
    }

    /// Lets the next process change the files, which nobody watches.
    pub(crate) fn restart(&self) {
        let mut disk = self.disk();
        disk.has_crashed = false;
        disk.changes.clear();
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().expect("a panic ends the run")
    }

    fn change(&self, change: impl FnOnce(&mut Entries)) -> io::Result<()> {
        let disk = &mut *self.disk();
        self.changed.notify_one();
        if disk.has_crashed || (0..CRASH_DRAWS).any(|_| inject(Fault::ProcessKilled)) {
            disk.has_crashed = true;
            return Err(io::Error::other("the process has crashed"));
        }
        let before = disk.entries.clone();
        change(&mut disk.entries);
        disk.changes.push([before, disk.entries.clone()]);
        Ok(())
    }

    fn add(&self, path: &Path, content: Option<Bytes>) -> io::Result<()> {
        match self.kind(path)? {
            FileKind::Missing => self.change(|all| drop(all.insert(path.to_owned(), content))),
            _ => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

impl FileSystem for Folders {
    fn kind(&self, path: &Path) -> io::Result<FileKind> {
        Ok(match self.disk().entries.get(path) {
            None => FileKind::Missing,
            Some(None) => FileKind::Folder,
            Some(Some(_)) => FileKind::File,
        })
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        if self.kind(folder)? != FileKind::Folder {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let inside = self.entries().into_keys().filter(|path| path.parent() == Some(folder));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn open(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read>> {
        let content = self.disk().entries.get(path).cloned().flatten();
        let content = content.ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(content.slice(content.len().min(offset as usize)..).reader()))
    }

    fn create(&self, path: &Path, _mode: u32, content: Content<'_>) -> io::Result<()> {
        let mut whole = Vec::new();
        content(&mut whole)?;
        let whole = Bytes::from(whole);
        self.add(path, Some(whole.slice(..if one_in(2) { 0 } else { whole.len() / 2 })))?;
        self.change(|entries| drop(entries.insert(path.to_owned(), Some(whole))))
    }

    fn create_private_folder(&self, path: &Path) -> io::Result<()> {
        if self.exists(path)? {
            return Ok(());
        }
        path.parent().map_or(Ok(()), |parent| self.create_private_folder(parent))?;
        self.add(path, None)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let content = self.disk().entries.get(from).cloned().flatten();
        self.add(to, Some(content.ok_or(io::ErrorKind::NotFound)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert!(self.exists(from)?, "{} is missing", from.display());
        assert!(self.kind(to)? != FileKind::Folder, "{} is in the way", to.display());
        self.change(|entries| {
            let moved: Entries = entries.extract_if(.., |path, _| path.starts_with(from)).collect();
            for (path, content) in moved {
                let rest = path.strip_prefix(from).expect("it was chosen by that");
                entries.insert(to.components().chain(rest.components()).collect(), content);
            }
        })
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        if [self.kind(one)?, self.kind(other)?].contains(&FileKind::Missing) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let renamed = |path: PathBuf| match (path.strip_prefix(one), path.strip_prefix(other)) {
            (Ok(rest), _) => other.join(rest),
            (_, Ok(rest)) => one.join(rest),
            _ => path,
        };
        self.change(|entries| {
            let old = std::mem::take(entries).into_iter();
            entries.extend(old.map(|(path, content)| (renamed(path), content)));
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut inside = self.entries().into_keys().rev().filter(|entry| entry.starts_with(path));
        inside.try_for_each(|entry| self.change(|entries| drop(entries.remove(&entry))))
    }
}
