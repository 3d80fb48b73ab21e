//! Moves a member's files into and out of its data directory, so that a power cut at any step
//! leaves either the whole member or none.
//!
//! The files are in the folder `member`. A log on a volume of its own cannot move with that folder,
//! so its files move one by one. Each procedure therefore begins by renaming the member's folder,
//! and the new name tells the next start what to [finish](DataDirectory::finish_interrupted):
//!
//! | name | the files are | and end up |
//! |---|---|---|
//! | `member.leaving` | being set aside | in `member.former`, in place of earlier ones |
//! | `member.unused` | being deleted | nowhere |
//! | `member.arriving` | restored completely | in `member` |
//!
//! Invariants:
//! 1. `member` exists only together with its whole log, or with none of it.
//! 2. Files that may hold a write are deleted only to make room for newer ones in `member.former`.

mod file_system;

use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub use file_system::{Content, FileKind, FileSystem, LocalFiles};

const MEMBER: &str = "member";
const LEAVING: &str = "member.leaving";
const FORMER: &str = "member.former";
const UNUSED: &str = "member.unused";
const RESTORING: &str = "member.restoring";
const ARRIVING: &str = "member.arriving";
const HANDED_BACK: &str = "member.handed-back";

/// The log's lock, which stays where it is.
const LOCK: &str = "lock";

/// A file in the member's folder with what a witness has said. The witness may fall silent, as a
/// cluster does once its operator has removed the lost member, so only the operator deletes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Testimony {
    /// A cluster has dialled this server while its log was empty, so it begins no cluster.
    Dialled,
    /// A cluster has claimed this server after it had begun one, so its member does not run.
    Claimed,
}

/// The directory in which a server keeps its member, and the files of an earlier one.
#[derive(Clone, Debug)]
pub struct DataDirectory<F = LocalFiles> {
    files: F,
    root: PathBuf,
    /// The log's directory, unless that is within the member's folder.
    separate_log: Option<PathBuf>,
}

#[expect(clippy::missing_errors_doc, reason = "all errors are those of the file system")]
impl<F: FileSystem> DataDirectory<F> {
    /// The directory `root`, whose member has its log in `log`. Nothing is created.
    pub fn new(files: F, root: &Path, log: &Path) -> DataDirectory<F> {
        let separate_log = (!log.starts_with(root.join(MEMBER))).then(|| log.to_owned());
        DataDirectory { files, root: root.to_owned(), separate_log }
    }

    /// The folder with the member's files.
    pub fn member(&self) -> PathBuf {
        self.root.join(MEMBER)
    }

    /// Whether the files of an earlier member are kept aside. An unreadable directory may have
    /// them.
    pub fn has_former(&self) -> bool {
        self.files.exists(&self.root.join(FORMER)).unwrap_or(true)
    }

    /// Completes what a crash has interrupted. Call it before looking at the member's files.
    pub fn finish_interrupted(&self) -> io::Result<()> {
        // A directory that cannot be read is reported when it is opened.
        let is_begun = |name| self.files.exists(&self.root.join(name)).unwrap_or(false);
        if is_begun(LEAVING) {
            self.finish_setting_aside()?;
        }
        if is_begun(UNUSED) {
            self.finish_discarding()?;
        }
        if is_begun(ARRIVING) {
            self.finish_installing()?;
        }
        Ok(())
    }

    /// Takes the member's files away. They may be the last copy of a write, so they replace those
    /// in `member.former`.
    pub fn set_aside(&self) -> io::Result<()> {
        self.begin(LEAVING)?;
        self.finish_setting_aside()
    }

    /// Deletes the files of a member that holds no client's write.
    pub fn discard(&self) -> io::Result<()> {
        self.begin(UNUSED)?;
        self.finish_discarding()
    }

    /// Takes the files of a member away whose data is all in the files of another system, so that
    /// nothing here keeps the server from bootstrapping a cluster from those.
    pub fn retire(&self) -> io::Result<()> {
        assert!(self.separate_log.is_none(), "only ZooKeeper's server retires a member");
        if self.has_former() {
            self.files.rename(&self.root.join(FORMER), &self.member().join(FORMER))?;
        }
        self.replace(&self.member(), &self.root.join(HANDED_BACK))
    }

    /// Where a backup is restored before it is [installed](DataDirectory::install), and where its
    /// log is meanwhile if that is separate.
    pub fn staging(&self) -> (PathBuf, Option<PathBuf>) {
        (self.root.join(RESTORING), self.separate_log.as_ref().map(|log| log.join(RESTORING)))
    }

    /// Deletes what a restore has left in the [staging](DataDirectory::staging) folders.
    pub fn clear_staging(&self) -> io::Result<()> {
        let (staging, log) = self.staging();
        log.into_iter().chain([staging]).try_for_each(|folder| self.files.remove(&folder))
    }

    /// Makes the `restored` folder the member's. From its first step on, the server has data.
    pub fn install(&self, restored: &Path) -> io::Result<()> {
        self.files.rename(restored, &self.root.join(ARRIVING))?;
        self.finish_installing()
    }

    /// The file of a testimony, for advice to the operator.
    pub fn path_of(&self, testimony: Testimony) -> PathBuf {
        self.member().join(match testimony {
            Testimony::Dialled => "dialled",
            Testimony::Claimed => "claimed",
        })
    }

    /// Keeps what a witness has said.
    pub fn keep(&self, testimony: Testimony, text: &str) -> io::Result<()> {
        self.files.replace(&self.path_of(testimony), text.as_bytes())
    }

    /// What a witness has said, unless the operator has deleted that.
    pub fn recall(&self, testimony: Testimony) -> io::Result<Option<String>> {
        let path = self.path_of(testimony);
        if !self.files.exists(&path)? {
            return Ok(None);
        }
        let mut text = String::new();
        self.files.open(&path, 0)?.read_to_string(&mut text)?;
        Ok(Some(text))
    }

    /// Gives the member's folder the name of a procedure. A separate log may exist without it.
    fn begin(&self, name: &str) -> io::Result<()> {
        self.files.create_private_folder(&self.member())?;
        self.files.rename(&self.member(), &self.root.join(name))
    }

    fn finish_setting_aside(&self) -> io::Result<()> {
        if let Some(log) = &self.separate_log {
            let leaving = log.join(LEAVING);
            self.files.move_into(&self.orphaned_log_files()?, &leaving)?;
            if self.files.exists(&leaving)? {
                self.replace(&leaving, &log.join(FORMER))?;
            }
        }

        let former = self.root.join(FORMER);
        self.replace(&self.root.join(LEAVING), &former)?;
        tracing::warn!(
            directory = %former.display(),
            "set the files of a former member aside; delete them once this server votes again, \
             unless there was a split brain or a forced recovery, whose lost writes they may hold"
        );
        Ok(())
    }

    fn finish_discarding(&self) -> io::Result<()> {
        self.orphaned_log_files()?.iter().try_for_each(|file| self.files.remove(file))?;
        self.files.remove(&self.root.join(UNUSED))
    }

    fn finish_installing(&self) -> io::Result<()> {
        if let Some(log) = &self.separate_log {
            self.files.move_into(&self.log_files(&log.join(RESTORING))?, log)?;
        }
        self.files.rename(&self.root.join(ARRIVING), &self.member())?;
        self.clear_staging()
    }

    /// The files of a separate log whose member has gone. If the operator has put a member back
    /// since the crash, they are that member's.
    fn orphaned_log_files(&self) -> io::Result<Vec<PathBuf>> {
        match &self.separate_log {
            Some(log) if !self.files.exists(&self.member())? => self.log_files(log),
            _ => Ok(Vec::new()),
        }
    }

    fn log_files(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let mut files = self.files.files_in(folder)?;
        files.retain(|file| !file.ends_with(LOCK));
        Ok(files)
    }

    /// Renames a folder, and deletes what has had that name.
    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files.remove(to)?;
        self.files.rename(from, to)
    }
}
