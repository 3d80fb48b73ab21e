//! The error of a node in the stable API.
//!
//! A start can fail in dozens of ways, and the detailed error names types of the log and the
//! member, which change between releases. An application can react in only a few ways. So it gets
//! the detailed text, and a kind for each reaction.

use std::io;
use std::sync::Arc;

use jangada_wal::{OpenError, WalError};

use super::error::NodeError as Detail;
use super::restore::RestoreError;
use crate::identity::forced::ForceError;
use crate::identity::record::OwnStateError;
use crate::machine::saved::SavedError;
use crate::member::{StartError, StopReason};

/// Why a node cannot start, or cannot go on.
///
/// The text says what has failed, and what to do about it. A program decides by
/// [`kind`](NodeError::kind).
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct NodeError(Arc<Detail>);

/// The kinds of [`NodeError`], by the reaction that they need.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// The settings are invalid, or a host with groups was started without them. Correct the call.
    Config,
    /// Another node or process holds the directory or the address, or a member that a forced
    /// recovery would give up may still run. Retry once it has stopped.
    InUse,
    /// The operating system or your [log store](crate::backend::LogStore) has failed, for example
    /// because a disk is full. Retry once the cause is gone.
    Io,
    /// Your state machine cannot be opened, rejects its saved state, or has panicked.
    StateMachine,
    /// The cluster, the log or the backup needs a newer version of your program.
    Version,
    /// The member was removed from its cluster, and can return only under a new ID.
    Removed,
    /// The member's data is lost, damaged, cloned or another member's. Retrying does not help. Keep
    /// the directory, because it may hold the last copy of some writes, and follow the text.
    Data,
    /// [`Node::restore`](crate::Node::restore) has found a log or a state, and has changed nothing.
    NotEmpty,
    /// The backup cannot be read, or the state machine rejects it.
    Backup,
}

impl NodeError {
    pub(crate) fn new(detail: impl Into<Detail>) -> NodeError {
        NodeError(Arc::new(detail.into()))
    }

    /// Which reaction the error needs.
    #[must_use]
    pub fn kind(&self) -> NodeErrorKind {
        match self.raw() {
            Detail::Config(_)
            | Detail::NotAMember(_)
            | Detail::HasGroups { .. }
            | Detail::Foreign { .. } => NodeErrorKind::Config,
            Detail::Listen { error, .. } if error.kind() == io::ErrorKind::AddrInUse => {
                NodeErrorKind::InUse
            }
            Detail::Listen { .. } | Detail::LogStore(_) | Detail::Read(_) | Detail::System(_) => {
                NodeErrorKind::Io
            }
            Detail::Storage(_) | Detail::Panicked(_) => NodeErrorKind::StateMachine,
            Detail::ForeignState { .. } | Detail::ForeignGroups { .. } => NodeErrorKind::Data,
            Detail::OwnState { error, .. } => kind_of_own_state(error),
            Detail::Saved(error) => kind_of_saved(error),
            Detail::Force(error) => kind_of_forced_recovery(error),
            Detail::Log { error, .. } | Detail::Groups { error, .. } => kind_of_open(error),
            Detail::Start(error) => kind_of_start(error),
            Detail::Restore(error) => kind_of_restore(error),
            Detail::Ended(reason) => kind_of_stop(reason),
        }
    }

    /// **Unstable.** The same error in the lower layer, with all its details.
    #[must_use]
    pub fn raw(&self) -> &Detail {
        &self.0
    }
}

fn kind_of_open(error: &OpenError) -> NodeErrorKind {
    match error {
        OpenError::Options(_) => NodeErrorKind::Config,
        OpenError::Locked { .. } => NodeErrorKind::InUse,
        OpenError::Full | OpenError::Io(_) => NodeErrorKind::Io,
        OpenError::Format { .. } | OpenError::UnknownEntry { .. } => NodeErrorKind::Version,
        _ => NodeErrorKind::Data,
    }
}

fn kind_of_own_state(error: &OwnStateError) -> NodeErrorKind {
    match error {
        OwnStateError::Io(_) => NodeErrorKind::Io,
        OwnStateError::Version(_) => NodeErrorKind::Version,
        OwnStateError::Missing | OwnStateError::Damaged => NodeErrorKind::Data,
    }
}

fn kind_of_saved(error: &SavedError) -> NodeErrorKind {
    match error {
        SavedError::Io(_) => NodeErrorKind::Io,
        SavedError::Version { .. } => NodeErrorKind::Version,
        SavedError::Corrupted { .. } => NodeErrorKind::Data,
    }
}

fn kind_of_forced_recovery(error: &ForceError) -> NodeErrorKind {
    match error {
        ForceError::OthersRun { .. } | ForceError::OtherIsSilent { .. } => NodeErrorKind::InUse,
        ForceError::Removed => NodeErrorKind::Removed,
        ForceError::Log(WalError::Full | WalError::Reserved | WalError::Io(_)) => NodeErrorKind::Io,
        ForceError::Log(_)
        | ForceError::NoLog
        | ForceError::Corrupted { .. }
        | ForceError::MachineBehind { .. }
        | ForceError::Quarantined
        | ForceError::Vetoed(_)
        | ForceError::Metadata(_) => NodeErrorKind::Data,
    }
}

fn kind_of_start(error: &StartError) -> NodeErrorKind {
    match error {
        StartError::Options(_) => NodeErrorKind::Config,
        StartError::Storage(_) | StartError::Saved(_) => NodeErrorKind::StateMachine,
        StartError::Version { .. } => NodeErrorKind::Version,
        StartError::Removed(_) | StartError::Deleted => NodeErrorKind::Removed,
        StartError::Gap { .. }
        | StartError::NoLog { .. }
        | StartError::Metadata(_)
        | StartError::Alone { .. } => NodeErrorKind::Data,
    }
}

fn kind_of_restore(error: &RestoreError) -> NodeErrorKind {
    match error {
        RestoreError::Config(_) => NodeErrorKind::Config,
        RestoreError::Log(_) => NodeErrorKind::Io,
        RestoreError::Version { .. } => NodeErrorKind::Version,
        RestoreError::NotEmpty => NodeErrorKind::NotEmpty,
        RestoreError::Backup(_) | RestoreError::StateMachine(_) => NodeErrorKind::Backup,
    }
}

fn kind_of_stop(reason: &StopReason) -> NodeErrorKind {
    match reason {
        StopReason::Version { .. } => NodeErrorKind::Version,
        StopReason::Removed(_) | StopReason::Deleted => NodeErrorKind::Removed,
        StopReason::Wiped { .. }
        | StopReason::ClonedDirectory { .. }
        | StopReason::OtherBackup { .. }
        | StopReason::EntriesLost { .. } => NodeErrorKind::Data,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damage_counts_as_lost_data() {
        let kind = |error| NodeError::new(Detail::OwnState { directory: "d".into(), error }).kind();
        assert_eq!(kind(OwnStateError::Damaged), NodeErrorKind::Data);
        assert_eq!(kind(OwnStateError::Version(9)), NodeErrorKind::Version);
        assert_eq!(kind(OwnStateError::Io(io::ErrorKind::StorageFull.into())), NodeErrorKind::Io);
    }
}
