//! The directory in which a host keeps the states of its groups.
//!
//! | name | holds |
//! |---|---|
//! | `GROUP-GENERATION` | a durable state machine's files |
//! | other names that begin like that | the saved states of a state machine in memory |
//! | `owner-CLUSTER-HOST-INCARNATION` | nothing; it names the log to which the directory belongs |
//!
//! A start removes the files of members that its log does not know. With a wrong path, or beside a
//! new log, that would destroy what may be the last copy of some groups. So a start refuses a
//! directory that holds files and names another log as its owner.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;

use jangada_wal::{Disk, FileDisk, Identity, OpenError};

use super::error::NodeError;
use crate::host::{Factory, Machines, member_name, parse_member_name};
use crate::machine::StateMachine;
use crate::member::{GroupId, Place};

const OWNER_PREFIX: &str = "owner-";

/// Why an application cannot open the state machine of a group.
pub(super) type OpenFailure = Box<dyn Error + Send + Sync>;

/// An application's function that opens the state machines of its groups. It hides their type from
/// the runtime.
pub(crate) struct GroupMachines(Box<dyn FnOnce(FileDisk) -> io::Result<Factory> + Send>);

impl GroupMachines {
    pub(crate) fn new<M: StateMachine>(
        open: impl Fn(GroupId, &Path) -> Result<M, OpenFailure> + Send + Sync + 'static,
    ) -> GroupMachines {
        GroupMachines(Box::new(|disk: FileDisk| {
            Factory::new(InDirectories { disk: disk.clone(), open: Box::new(open) }, disk)
        }))
    }

    /// Opens and locks the directory for the log that has this identity.
    pub(super) fn open_in(self, directory: &Path, log: Identity) -> Result<Factory, NodeError> {
        let failed = |error| NodeError::Groups { directory: directory.to_owned(), error };
        let disk = FileDisk::open(directory).map_err(failed)?;
        if !claim(&disk, log).map_err(|error| failed(OpenError::Io(error)))? {
            return Err(NodeError::ForeignGroups { directory: directory.to_owned() });
        }
        (self.0)(disk).map_err(|error| failed(OpenError::Io(error)))
    }
}

/// Durably makes `log` the directory's owner. Returns false, and changes nothing, if it holds the
/// files of another owner.
fn claim(disk: &FileDisk, log: Identity) -> io::Result<bool> {
    let own = format!("{OWNER_PREFIX}{:x}-{:x}-{:016x}", log.cluster, log.member, log.incarnation);
    let (owners, files): (Vec<_>, Vec<_>) =
        disk.list()?.into_iter().partition(|name| name.starts_with(OWNER_PREFIX));
    if owners == [own.as_str()] {
        return Ok(true);
    }
    if !owners.is_empty() && !files.is_empty() {
        return Ok(false);
    }
    owners.iter().try_for_each(|owner| disk.remove(owner))?;
    disk.create(&own)?;
    disk.sync_directory()?;
    Ok(true)
}

type Open<M> = dyn Fn(GroupId, &Path) -> Result<M, OpenFailure> + Send + Sync;

/// State machines that may each keep a directory below that of the groups.
struct InDirectories<M> {
    disk: FileDisk,
    open: Box<Open<M>>,
}

impl<M: StateMachine> Machines for InDirectories<M> {
    type Machine = M;

    fn open(&self, place: Place) -> Result<M, String> {
        let directory = self.disk.path().join(member_name(place));
        (self.open)(place.group, &directory).map_err(|error| error.to_string())
    }

    fn remove(&self, place: Place) -> io::Result<()> {
        remove_directory(&self.disk, place)
    }

    fn list(&self) -> io::Result<Vec<(GroupId, u32)>> {
        Ok(self.disk.list()?.iter().filter_map(|name| parse_member_name(name)).collect())
    }
}

fn remove_directory(disk: &FileDisk, place: Place) -> io::Result<()> {
    let name = member_name(place);
    match std::fs::remove_dir_all(disk.path().join(&name)) {
        // A state machine in memory has none.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        // The application has used the path for a single file.
        Err(error) if error.kind() == ErrorKind::NotADirectory => disk.remove(&name)?,
        removed => removed?,
    }
    disk.sync_directory()
}
