//! The backup from which a group is created.

use std::io::Read;

use jangada_raft::Configuration;
use jangada_wal::Disk;

use crate::driver::restore::{OpenBackup, Restart, RestoreError};
use crate::machine::StateMachine;

/// A backup on its way to the job that opens the initial member of a new group.
pub(crate) struct Backup {
    content: Box<dyn Read + Send>,
    restart: Restart,
}

impl Backup {
    pub(super) fn new(content: Box<dyn Read + Send>) -> Backup {
        Backup { content, restart: Restart::Undated }
    }

    /// Lets the group begin a dated history, which all hosts must support.
    pub(crate) fn set_dated(&mut self) {
        self.restart = Restart::Dated { earlier_restores: 0 };
    }

    /// Makes the backup the durable state of an empty state machine, whose saved states are on
    /// `disk`. This blocks. The error is a description for the caller of the operation.
    pub(crate) fn restore_into<M: StateMachine, D: Disk>(
        self,
        machine: &mut M,
        disk: &D,
        configuration: Configuration,
    ) -> Result<(), String> {
        let backup = OpenBackup::open(self.content, machine);
        match backup.and_then(|backup| backup.restore(machine, disk, configuration, self.restart)) {
            Ok(_) => Ok(()),
            // The text of this error advises emptying the data directories, which on a host would
            // destroy all other groups. So only the cause is reported.
            Err(RestoreError::Log(error)) => Err(format!("cannot write the state: {error}")),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Backup")
    }
}
