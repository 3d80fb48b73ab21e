//! The lower layer: commands as bytes, applied in batches.

pub use crate::driver::local::{LocalCluster, LocalMembers};
pub use crate::driver::network::{LogWrites, Node, NodeMetrics, Opened, open, restore};
pub use crate::handle::admin::MembershipWatch;
pub use crate::handle::leader_calls::LeaderCallStream;
pub use crate::handle::leadership::LeadershipWatch;
pub use crate::handle::queries::Read;
pub use crate::handle::readers::Readers;
pub use crate::handle::session::{Session, SessionAnswer};
pub use crate::handle::{Handle, Proposed, ReadBarrier};
pub use crate::host::config::{Config, InitialClusterState, MemberAddress, SyncObserver};
pub use crate::host::forced::ForceError;
pub use crate::host::record::OwnStateError;
pub use crate::log::store::{LogStore, LogWrite};
pub use crate::machine::applied_state::Membership;
pub use crate::machine::durable::{Durable, DurableStateMachine};
pub use crate::machine::saved::SavedError;
pub use crate::machine::sessions::{
    SessionCommand, SessionRefusal, SessionReply, Sessions, SessionsError, StoredReply,
};
pub use crate::machine::snapshot::{
    CHUNK_BYTES_MAX, Chunk, RESUME_BYTES_MAX, SnapshotError, SnapshotReader, SnapshotStage,
    SnapshotSupport, StateView, StepResult,
};
pub use crate::machine::versions::{COMMAND_VERSION_MAX, FEATURE_LEVEL, Versions};
pub use crate::machine::{ApplyResult, Placement, StateMachine};
pub use crate::member::metadata::Quarantine;
pub use crate::member::{
    LeaderCall, LeaderCallError, LeaderCaller, Options, SpaceReport, StartError, StartupWarning,
    Status,
};
pub use bytes::Bytes;
pub use jangada_entry::Entry;
pub use jangada_net::custom::{DeliverError, Inbox, PeerTransport, QueueFull};
pub use jangada_net::{ConnectionClass, Peer};
pub use jangada_raft::{CatchUp, Configuration, MemberChange};
