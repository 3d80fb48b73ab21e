//! What the schedule of backups needs of a member and of its state machine.

use std::io::{self, Write};

use bytes::{Bytes, BytesMut};

use super::{BackupError, Repository, RestorePlan};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::membership::Connection;
use crate::runtime::Runtime;

/// A member, as far as backups concern it.
pub trait Consensus {
    /// The cluster's ID.
    fn cluster_id(&self) -> u64;

    /// The member's ID.
    fn member_id(&self) -> u64;

    /// The member's term.
    fn term(&self) -> u64;

    /// Whether the member leads, and has applied an entry of its term.
    fn is_leader(&self) -> bool;

    /// Whether the cluster has no other member.
    fn is_alone(&self) -> bool;

    /// Whether `member` is this one, or is connected to it.
    fn is_connected(&self, member: u64) -> bool;

    /// The time of the member's machine, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// Completes once the member has applied all that was committed before the call.
    fn catch_up(&self) -> impl Future<Output = io::Result<()>>;

    /// Proposes a command, given with its version, and completes once the member has applied it.
    /// After an error, the command may still be committed.
    fn commit(&self, command: (BytesMut, u16)) -> impl Future<Output = io::Result<()>>;
}

/// Tests a full backup and its incremental backups: restores them and throws the result away, on a
/// thread that may block.
pub type Restorer = Box<dyn FnMut(&Repository, &RestorePlan) -> Result<(), BackupError> + Send>;

/// A state machine that is backed up.
pub trait Subject {
    /// A copy of its state.
    type State: State;

    /// The [index](State::index) of the present state.
    fn index(&self) -> u64;

    /// The encoded [`Lineage`](super::Lineage) in the present state.
    fn lineage(&self) -> Bytes;

    /// The command that replaces the lineage if it still is `expected`, and the command's version.
    /// The command must raise the index in either case, because the schedule relies on it to give
    /// an idle cluster a new state to back up.
    fn lineage_command(&self, expected: Bytes, lineage: String) -> (BytesMut, u16);

    /// Takes a view of the present state that later commands do not change. Its content is read
    /// only when a backup is written.
    fn export(&self) -> impl Future<Output = io::Result<Self::State>>;

    /// Prepares the restore test of a chain whose objects have `stored_bytes` together.
    ///
    /// # Errors
    /// The member lacks the disk space or the memory.
    fn restorer(&self, stored_bytes: u64) -> io::Result<Restorer>;
}

/// An earlier state: its revision, and its [summary](State::Summary) if this member has backed that
/// state up and still has the summary.
pub type Earlier<'a, S> = (u64, Option<&'a <S as State>::Summary>);

/// One committed state. All methods but `index` and `revision` are called on a thread that may
/// block. The defaults are for a state machine that has only full backups.
pub trait State: Send + Sync + 'static {
    /// What is kept of a state in order to find the later changes that have no revision, such as
    /// those of etcd's leases and users.
    type Summary: Default + Send + Sync + 'static;

    /// A number that is the same on all members, and higher for each later state.
    fn index(&self) -> u64;

    /// The revision, as clients know it.
    fn revision(&self) -> u64;

    /// Writes a full backup.
    ///
    /// # Errors
    /// The state cannot be read, or `out` fails.
    fn write(&self, out: &mut dyn Write) -> io::Result<()>;

    /// The summary of this state.
    fn summary(&self) -> Self::Summary {
        Self::Summary::default()
    }

    /// Whether anything that a backup holds may have changed since an earlier state.
    fn has_changed_since(&self, _earlier: Earlier<'_, Self>) -> bool {
        true
    }

    /// Writes the changes since an earlier state.
    ///
    /// # Errors
    /// As [`State::write`].
    fn write_changes(&self, _earlier: Earlier<'_, Self>, _out: &mut dyn Write) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl<A: Application, R: Runtime> Consensus for LocalMember<A, R> {
    fn cluster_id(&self) -> u64 {
        self.status().cluster_id
    }

    fn member_id(&self) -> u64 {
        self.status().member_id
    }

    fn term(&self) -> u64 {
        self.status().term
    }

    fn is_leader(&self) -> bool {
        self.leads_in().is_some()
    }

    fn is_alone(&self) -> bool {
        self.handle().with_status(|status| status.configuration.members().eq([status.id]))
    }

    fn is_connected(&self, id: u64) -> bool {
        self.members().iter().any(|member| member.id == id && member.connection != Connection::None)
    }

    fn unix_ms(&self) -> u64 {
        crate::timestamp::unix_ms()
    }

    async fn catch_up(&self) -> io::Result<()> {
        self.read_barrier().await.map_err(io::Error::other)
    }

    async fn commit(&self, (command, version): (BytesMut, u16)) -> io::Result<()> {
        self.handle().propose_buffer(command, version).await.map(drop).map_err(io::Error::other)
    }
}
