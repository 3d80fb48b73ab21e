//! The state machine's progress.

use jangada_raft::{Configuration, LogId};

/// The state machine's durable progress. The log can do without applied entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LastApplied {
    /// The last applied entry.
    pub applied: LogId,
    /// The configuration in force there, or else the initial one.
    pub configuration: Configuration,
}
