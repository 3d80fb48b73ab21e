//! A server's data directory. The shipped life cycle moves its files, and the power may fail before
//! each step. A member's log is on a simulated disk, for which three small files stand in here.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use jangada_ops::life_cycle::DataDirectory;

use crate::folders::Folders;
use crate::world::Data;

const ROOT: &str = "/jangada";

/// Where a server has its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum LogPlace {
    #[default]
    Inside,
    /// On a volume of its own, as with `--wal-dir`.
    Separate,
}

/// A data directory.
#[derive(Default)]
pub(crate) struct Volume {
    /// The member whose files were last seen in their place.
    pub(crate) data: Option<Data>,
    /// Whether that member has stopped for a reason that lets the server delete its entries.
    pub(crate) is_disposable: bool,
    pub(crate) files: Folders,
}

impl LogPlace {
    fn path(self) -> PathBuf {
        match self {
            LogPlace::Inside => Path::new(ROOT).join("member/wal"),
            LogPlace::Separate => "/wal".into(),
        }
    }

    /// The paths of a member's files while they are in the folder `name`.
    fn files_in(self, name: &str) -> [PathBuf; 3] {
        let member = Path::new(ROOT).join(name);
        let log = match self {
            LogPlace::Inside => member.join("wal"),
            LogPlace::Separate if name == "member" => self.path(),
            LogPlace::Separate => self.path().join(name),
        };
        [member.join("store"), log.join("segment-1"), log.join("segment-2")]
    }
}

impl Volume {
    /// A volume with nothing but the files of this member.
    pub(crate) fn of(data: Option<Data>, log: LogPlace) -> Volume {
        let mut volume = Volume::default();
        data.into_iter().for_each(|data| volume.create(data, log));
        volume
    }

    pub(crate) fn directory(&self, log: LogPlace) -> DataDirectory<Folders> {
        DataDirectory::new(self.files.clone(), ROOT.as_ref(), &log.path())
    }

    /// Creates the files of a new member.
    pub(crate) fn create(&mut self, data: Data, log: LogPlace) {
        log.files_in("member").iter().for_each(|path| self.files.insert(path, content_of(&data)));
        self.data = Some(data);
        self.is_disposable = false;
    }

    /// Which of the last member's files are in the folder `name`.
    pub(crate) fn files_in(&self, name: &str, log: LogPlace) -> [bool; 3] {
        let (entries, content) = (self.files.entries(), self.data.as_ref().map(content_of));
        log.files_in(name).map(|path| content.is_some() && entries.get(&path) == Some(&content))
    }
}

fn content_of(data: &Data) -> Bytes {
    data.id().to_string().into()
}
