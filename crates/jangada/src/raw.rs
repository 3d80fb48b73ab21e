//! **Unstable.** The lower layer: commands as bytes, applied in batches.
//!
//! The crate's root is built on this layer, and suits most applications. Use this one if you encode
//! commands yourself, if your storage engine commits in the background, or to bring your own event
//! loop ([`open`], [`LocalMembers`]). In return, your [`StateMachine`] computes its own digests and
//! writes its own snapshots, there are no sessions, and any release may change this module.
//!
//! A name that the root has too means the same thing here, on bytes or in more detail.
//!
//! ```
//! use jangada::raw::{ApplyResult, Entry, LocalCluster, Options, StateMachine};
//!
//! struct Length(u64);
//!
//! impl StateMachine for Length {
//!     type Reply = u64;
//!
//!     fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
//!         for command in commands {
//!             self.0 += command.payload().len() as u64;
//!             results.push(ApplyResult { reply: self.0, digest: self.0 });
//!         }
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = LocalCluster::start(3, Options::default(), |_| Length(0))?;
//! assert_eq!(cluster.handles()[0].propose(b"hello").wait()?, 5);
//! # Ok(())
//! # }
//! ```
//!
//! The layers also combine: [`IntoReplica`](crate::IntoReplica) turns a typed state machine into
//! one of this layer, and [`crate::Handle::from`] turns its [`Handle`] into a typed one.

pub use crate::handle::admin::MembershipWatch;
pub use crate::handle::backup::BackupView;
pub use crate::handle::leader_calls::LeaderCallStream;
pub use crate::handle::leadership::LeadershipWatch;
pub use crate::handle::members::MemberGoal;
pub use crate::handle::queries::Read;
pub use crate::handle::readers::Readers;
pub use crate::handle::{Handle, Proposed, ReadBarrier};
pub use crate::host::operations::Groups;
pub use crate::identity::config::{Config, InitialClusterState, MemberAddress, SyncObserver};
pub use crate::identity::forced::ForceError;
pub use crate::identity::record::OwnStateError;
pub use crate::machine::applied_state::Membership;
pub use crate::machine::saved::SavedError;
pub use crate::machine::snapshot::{
    CHUNK_BYTES_MAX, Chunk, DigestView, RESUME_BYTES_MAX, SnapshotError, SnapshotReader,
    SnapshotStage, SnapshotSupport, SnapshotView, StateDigest, StepResult,
};
pub use crate::machine::versions::{
    COMMAND_VERSION_MAX, DATED_HISTORIES_LEVEL, FEATURE_LEVEL, QUICK_ELECTIONS_LEVEL, Versions,
};
pub use crate::machine::{ApplyResult, BatchEnd, NextTimer, Placement, StateMachine, is_timer};
pub use crate::member::log::metadata::{Divergence, DivergenceCause, Quarantine};
pub use crate::member::{
    ChangeError, Consent, Election, FirstStartWait, LeaderCall, LeaderCallError, LeaderCaller,
    Options, SpaceReport, Stage, StageObserver, StartError, StartupWarning, Status, StopReason,
    Witnesses,
};
pub use crate::runtime::local::{LocalCluster, LocalMembers};
pub use crate::runtime::{
    LogWriteMetrics, Node, NodeError, NodeMetrics, Opened, RestoreError, open, restore,
};
pub use bytes::Bytes;
pub use jangada_entry::Entry;
pub use jangada_raft::{CatchUp, Configuration, MemberChange};
