//! What the schedule needs of a member and of its state machine.

use std::io::{self, Write};

use bytes::{Bytes, BytesMut};
use jangada::Term;

use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::runtime::Runtime;

/// A member, as far as backups concern it.
pub trait Consensus {
    /// The cluster's ID.
    fn cluster_id(&self) -> u64;

    /// The member's term, if it leads and has applied an entry of that term.
    fn leading_term(&self) -> Option<u64>;

    /// The time of the member's machine, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// Completes once the member has applied all that was committed before the call.
    fn catch_up(&self) -> impl Future<Output = io::Result<()>>;

    /// Completes once a command, with its version, is committed in `term` and applied.
    fn commit(&self, command: (BytesMut, u16), term: u64) -> impl Future<Output = io::Result<()>>;
}

/// A state machine that is backed up.
pub trait Subject {
    /// A copy of its state.
    type State: State;

    /// The [index](State::index) of the present state.
    fn index(&self) -> u64;

    /// The encoded [`Lineage`](super::Lineage) in the present state.
    fn lineage(&self) -> Bytes;

    /// The command that replaces the lineage and raises the index, and the command's version.
    fn lineage_command(&self, lineage: String) -> (BytesMut, u16);

    /// Takes a copy of the present state, without reading it.
    fn export(&self) -> impl Future<Output = io::Result<Self::State>>;
}

/// What has happened since an earlier state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Changes {
    /// Nothing that a backup holds.
    None,
    /// Something that fits into a piece.
    Known,
    /// It takes a full backup.
    Unknown,
}

/// An earlier state: its revision, and its summary if this member has backed it up.
pub type Earlier<'a, S> = (u64, Option<&'a <S as State>::Summary>);

/// One committed state. All methods but the first two are called on a thread that may block. The
/// defaults are for a state machine without continuous backups.
pub trait State: Send + Sync + 'static {
    /// What is kept of a state in order to find the changes after it.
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

    /// Compares this state with an earlier one.
    fn changes_since(&self, _earlier: Earlier<'_, Self>) -> Changes {
        Changes::Unknown
    }

    /// Writes the changes since an earlier state, which must not be [`Changes::Unknown`].
    ///
    /// # Errors
    /// As [`State::write`].
    fn write_piece(&self, _earlier: Earlier<'_, Self>, _out: &mut dyn Write) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl<A: Application, R: Runtime> Consensus for LocalMember<A, R> {
    fn cluster_id(&self) -> u64 {
        self.status().cluster_id
    }

    fn leading_term(&self) -> Option<u64> {
        self.leads_in()
    }

    fn unix_ms(&self) -> u64 {
        crate::timestamp::unix_ms()
    }

    async fn catch_up(&self) -> io::Result<()> {
        self.read_barrier().await.map_err(io::Error::other)
    }

    async fn commit(&self, (command, version): (BytesMut, u16), term: u64) -> io::Result<()> {
        let proposed = self.handle().propose_in_term(command, version, Term(term));
        proposed.await.map(drop).map_err(io::Error::other)
    }
}
