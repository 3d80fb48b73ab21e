//! The folder `jangada`, in which a server keeps all its own data.
//!
//! | path | content |
//! |---|---|
//! | `lock` | locked while a server runs |
//! | `member/identity.json` | the [`Identity`] |
//! | `member/log` | the library's log and snapshots |
//! | `member.former` | what `member` held when the member was last removed |
//! | `member.handed-back` | what it held when the tree was last handed back to ZooKeeper |
//! | `hand-back` | locked while `--hand-back` runs (`hand_back.rs`) |

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use jangada_ops::joining::{Admission, holds_data};
use jangada_ops::life_cycle::{DataDirectory, FileSystem, LocalFiles};
use jangada_wal::{FileDisk, Wal};
use serde::{Deserialize, Serialize};

use super::RunError;
use super::bootstrap::Terms;
use crate::ensemble::Ensemble;
use crate::state::Position;

/// The version of `identity.json`.
const VERSION: u32 = 2;

/// The folder with the present member's identity and log.
const MEMBER: &str = "member";
/// The folder to which `member` is renamed when the member is removed.
const FORMER: &str = "member.former";

/// Records which member of which cluster this server is. The identity is made durable before the
/// log is created.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Identity {
    version: u32,
    /// The admission that this server accepted, without its details.
    pub admission: Admission,
    /// Those details. Their ensemble is updated after each change.
    pub terms: Terms,
    /// The end of ZooKeeper's own data at the time of the admission; `None` if there was none.
    pub(crate) moved_from: Option<Position>,
    /// Whether a reconfig has given this server other ports than its file has.
    pub(crate) is_reassigned: bool,
    /// The last zxid of the closed tree, once this server is about to hand that back.
    pub closed_at: Option<i64>,
}

impl Identity {
    /// Fails if the admission's details are malformed.
    pub(crate) fn new(
        mut admission: Admission,
        moved_from: Option<Position>,
    ) -> io::Result<Identity> {
        let terms = Terms::take(&mut admission)?;
        Ok(Identity {
            version: VERSION,
            admission,
            terms,
            moved_from,
            is_reassigned: false,
            closed_at: None,
        })
    }

    pub(crate) fn ensemble(&self) -> &Ensemble {
        &self.terms.ensemble
    }
}

/// The folder `jangada`. Its lock keeps other processes out until this value is dropped.
#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    /// Creates the folder in `log_dir` if it is missing, and locks it.
    pub(crate) fn open(data_dir: &Path, log_dir: &Path) -> Result<Folder, RunError> {
        let path = log_dir.join("jangada");
        let create_lock = || {
            fs::create_dir_all(log_dir)?;
            LocalFiles.create_private_folder(&path)?;
            File::create(path.join("lock"))
        };
        let unusable = |problem| RunError::Folder { path: path.clone(), problem };
        let lock = create_lock().map_err(|error| unusable(format!("{error}; check its owner")))?;
        lock.try_lock().map_err(|_| unusable("another server runs on it".to_owned()))?;

        let folder = Folder { path, _lock: lock };
        folder.link_from(data_dir).map_err(|error| folder.unusable(error))?;
        Ok(folder)
    }

    /// Makes `data_dir/jangada` a symbolic link to this folder. Without the link, a server whose
    /// `dataLogDir` was changed would find no data, and would start as a newcomer. Fails if
    /// `data_dir/jangada` leads to another folder that has data.
    fn link_from(&self, data_dir: &Path) -> io::Result<()> {
        let link = data_dir.join("jangada");
        let own = fs::canonicalize(&self.path)?;
        match fs::canonicalize(&link) {
            Ok(other) if other == own => return Ok(()),
            Ok(other) if other.join(MEMBER).exists() || other.join(FORMER).exists() => {
                return Err(io::Error::other(format!(
                    "this server has data in {}; move that directory here, or set dataLogDir back",
                    other.display()
                )));
            }
            // No member's data can be found there. A link dangles if its target was moved here.
            _ if link.is_symlink() => fs::remove_file(&link)?,
            _ => LocalFiles.remove(&link)?,
        }
        fs::create_dir_all(data_dir)?;
        std::os::unix::fs::symlink(own, link)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.member().join("log")
    }

    /// The folder as the life cycle sees it, which moves and deletes `member`.
    pub(crate) fn directory(&self) -> DataDirectory {
        DataDirectory::new(LocalFiles, &self.path, &self.log())
    }

    /// Reads this server's identity; `None` for a newcomer.
    ///
    /// An identity without a log is ignored. The log may have been deleted, and a member must not
    /// return without its votes and entries (member invariant 1).
    pub(crate) fn identity(&self) -> Result<Option<Identity>, RunError> {
        if !self.has_log()? {
            return Ok(None);
        }

        let unreadable = |error: io::Error| {
            self.unusable(format!(
                "member/identity.json is unreadable ({error}); if a majority of the other servers \
                 runs, move the directory away, and this server will join them again"
            ))
        };
        let text = fs::read(self.identity_path()).map_err(unreadable)?;
        let json: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| unreadable(error.into()))?;

        // The version is checked first, because another one may have other fields.
        if let Some(version) = json["version"].as_u64()
            && version != u64::from(VERSION)
        {
            return Err(self.unusable(format!(
                "member/identity.json has the version {version}; start the program that wrote it"
            )));
        }
        let identity = serde_json::from_value(json).map_err(|error| unreadable(error.into()))?;
        Ok(Some(identity))
    }

    fn has_log(&self) -> Result<bool, RunError> {
        match FileDisk::read_only(self.log()) {
            Ok(disk) => Wal::exists(&disk).map_err(|error| self.unusable(error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(self.unusable(error)),
        }
    }

    /// Replaces the identity atomically and durably.
    pub(crate) fn save(&self, identity: &Identity) -> Result<(), RunError> {
        let save = || {
            LocalFiles.create_private_folder(&self.member())?;
            LocalFiles.replace(&self.identity_path(), &serde_json::to_vec_pretty(identity)?)
        };
        save().map_err(|error: io::Error| self.unusable(error))
    }

    /// Whether the member's log has an entry, a term or a vote.
    pub(crate) fn holds_data(&self) -> Result<bool, RunError> {
        let log = FileDisk::read_only(self.log()).map_err(|error| self.unusable(error))?;
        holds_data(&log).map_err(|error| self.unusable(error))
    }

    /// Returns the error that reports `problem` with this folder.
    pub(crate) fn unusable(&self, problem: impl std::fmt::Display) -> RunError {
        RunError::Folder { path: self.path.clone(), problem: problem.to_string() }
    }

    fn member(&self) -> PathBuf {
        self.path.join(MEMBER)
    }

    fn identity_path(&self) -> PathBuf {
        self.member().join("identity.json")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_log_directory_loses_no_data() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let [data, logs] = ["data", "logs"].map(|name| home.path().join(name));
        let open = |log_dir| Folder::open(&data, log_dir).map(|folder| folder.member());
        fs::create_dir(open(&data).expect("it is new")).expect("it is writable");
        assert!(open(&logs).expect_err("it was added").to_string().contains("has data in"));

        fs::remove_dir_all(logs.join("jangada")).expect("it is there");
        fs::rename(data.join("jangada"), logs.join("jangada")).expect("it is there");
        assert!(open(&logs).expect("the data has moved").exists());
        assert!(open(&data).expect("the link leads to it").exists());
    }
}
