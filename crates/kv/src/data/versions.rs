//! Which commands may be proposed while members run different builds.
//!
//! A member stops at a command version that it does not know. So each command is proposed with the
//! version that introduced it, and is refused until all members know that version.

use super::command::Command;

/// The version of the commands that every build knows.
pub const FIRST_COMMAND_VERSION: u16 = 1;

/// The version that has introduced quotas for prefixes.
const QUOTA_VERSION: u16 = 2;

impl Command {
    /// The lowest encoding version that includes this command.
    #[must_use]
    pub fn version(&self) -> u16 {
        match self {
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact { .. }
            | Command::BumpRevision { .. }
            | Command::Alarm { .. }
            | Command::Member(_)
            | Command::RemoveMemberAttributes(_)
            | Command::Lineage { .. }
            | Command::Lease(_)
            | Command::Auth(_)
            | Command::Standby(_) => FIRST_COMMAND_VERSION,
            Command::Quota(_) => QUOTA_VERSION,
            Command::Reserved(command) | Command::Authenticated(_, command) => command.version(),
        }
    }
}
