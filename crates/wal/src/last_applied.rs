//! The state machine's progress, which a log needs for its recovery.

use jangada_raft::{Configuration, LogId};

/// The state machine's durable progress. Applied entries are committed, so the log can do without
/// them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LastApplied {
    /// The last applied entry.
    pub applied: LogId,
    /// The configuration in force there. Before any entry is applied, this is the configuration
    /// with which the log was created.
    pub configuration: Configuration,
}
