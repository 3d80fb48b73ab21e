//! Replicate any state machine with Raft.
//!
//! You write a deterministic [`StateMachine`] in your own types. The members of a cluster agree on
//! one order of its commands, and survive the loss of any minority.
//!
//! ```
//! use jangada::{Context, LocalCluster, StateMachine};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64, _: &Context) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = LocalCluster::start(3, |_| Counter::default())?;
//! let handles = cluster.handles();
//! assert_eq!(handles[0].propose(40).wait()?, 40);
//! assert_eq!(handles[1].read(|counter| counter.0).wait()?, 40);
//!
//! // A session retries its commands, which are applied exactly once and in order.
//! let session = handles[2].session().wait()?;
//! let (first, second) = (session.propose(1), session.propose(1));
//! assert_eq!((first.wait()?, second.wait()?), (41, 42));
//! # Ok(())
//! # }
//! ```
//!
//! Every future works with any async runtime, or with none: `wait` blocks in place of `.await`.
//!
//! # Where to look
//!
//! - [`StateMachine`] is for a state in memory. Serde encodes its commands and its [`Snapshot`]s.
//!   [`DurableStateMachine`] is for a state in redb, SQLite or other storage.
//! - [`Node`] runs one member of a networked cluster from a [`Config`], with its log on disk.
//!   [`LocalCluster`] runs all members in this process.
//! - A [`Handle`] proposes, reads, [waits](Handle::wait_for), writes backups and changes the
//!   members.
//! - [`Groups`] creates, moves and splits further Raft groups on the same nodes, so that data and
//!   throughput grow with their number.
//! - [`StateMachine::COMMAND_VERSION`] holds new commands back during a rolling upgrade.
//! - The crate `jangada-sim` runs your state machine under simulated faults, and reports diverging
//!   states and lost commands.
//!
//! # Guarantees
//!
//! - An acknowledged proposal is durable on a majority, and applied on the member that responded.
//! - A proposal that fails with [`ProposeError::InDoubt`] or [`ProposeError::Stopped`] may be
//!   applied once, so proposing it again may apply it twice. After any other error it is never
//!   applied. A [`Session`] retries safely (thesis §6.3).
//! - [`Handle::read`] is linearizable. [`Handle::read_at`] offers weaker levels that need no
//!   quorum.
//! - Members compare the [`digest`] of every reply, and their states in memory. One that differs
//!   from the majority stops serving until a snapshot has replaced its state. Without a majority,
//!   all stop serving until you [name the state that counts](Handle::trust_state).
//!
//! # Stability
//!
//! The stable API is the crate's root, the module `tls` of the feature of that name, and
//! [`backend`], which takes your own log or transport. It follows semantic versioning.
//!
//! The layers below are public for servers, simulators and runtimes of your own. They are
//! **unstable**, as is every item whose documentation begins with that word. Any release may change
//! them, so depend on an exact version if you use them.
//!
//! | unstable module | has |
//! |---|---|
//! | [`raw`] | commands as bytes, applied in batches, and every setting and error in detail |
//! | [`replica`] | the adapter that runs a typed state machine on the other layers |
//! | [`driver`] | one member as a sans-I/O component |
//! | [`host`] | many such members in one process |

#![warn(missing_debug_implementations)]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub mod backend;
/// Mutual TLS between members, for [`ConfigBuilder::tls`]. Needs the feature `tls`.
#[cfg(feature = "tls")]
pub mod tls {
    pub use crate::typed::tls::PeerTls;
}

// The unstable modules.
pub mod driver;
pub mod host;
#[doc(hidden)]
pub mod identity;
pub mod raw;
pub mod replica;

mod handle;
mod log;
mod machine;
mod member;
mod runtime;
mod typed;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use handle::ReadError;
pub use handle::admin::ResponseFuture;
pub use handle::backup::{BackupError, BackupSummary};
pub use handle::latency::LatencyMetrics;
pub use handle::leadership::Leadership;
pub use handle::members::{ClusterMember, MemberError, MemberRole};
pub use handle::operation::{NodeFuture, WatchFuture};
pub use handle::queries::{ReadContext, ReadLevel};
pub use handle::readers::ReaderKind;
pub use host::operations::{GroupError, GroupState, GroupStatus, GroupsWatch};
pub use host::operations::{HostProblem, HostStatus, MemberProblem};
#[doc(inline)]
pub use jangada_raft::{Index, LogId, NodeId, Term};
pub use machine::Placement;
pub use machine::snapshot::SnapshotView;
pub use member::{GroupId, ParseGroupIdError, ProposeError, TransferError};
pub use runtime::stable_error::{NodeError, NodeErrorKind};
pub use runtime::{LogWriteMetrics, Metrics, NodeExit, PeerMetrics, RaftRole};
pub use typed::config::{Config, ConfigBuilder, ConfigError};
pub use typed::digest::digest;
pub use typed::durable::{CommandBatch, MetadataRecord, MetadataRecords};
pub use typed::durable::{Durable, DurableStateMachine, DurableView, StorageError};
pub use typed::groups::Groups;
pub use typed::handle::{Handle, LeadershipWatch, ProposeFuture};
pub use typed::local::{LocalCluster, LocalConfig};
pub use typed::machine::{CommandId, Context, FencingToken, Replicated, Snapshot, StateMachine};
pub use typed::node::Node;
pub use typed::reads::{ReadBarrier, ReadFuture, Readers};
pub use typed::replica::IntoReplica;
pub use typed::sessions::{Session, SessionError, SessionFuture, SessionId, SessionLimits};
pub use typed::status::Status;
pub use typed::waiters::ChangedKeys;

/// Implements `Debug` without asking it of the application's types.
macro_rules! debug_by_name {
    ($($module:ident::$name:ident<$($parameter:ident $(: $bound:path)?),*>,)*) => { $(
        impl<$($parameter $(: $bound)?),*> std::fmt::Debug for $module::$name<$($parameter),*> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )* };
}

debug_by_name! {
    crate::Groups<S: Replicated>,
    crate::Handle<S: Replicated>,
    crate::LeadershipWatch<S: Replicated>,
    crate::LocalCluster<S: Replicated>,
    crate::ProposeFuture<S: Replicated>,
    crate::ReadBarrier<S: Replicated>,
    crate::ReadFuture<S: Replicated, T>,
    crate::Readers<S: Replicated, R>,
    crate::ResponseFuture<T>,
    driver::MachineWork<M: raw::StateMachine>,
    driver::Member<M: raw::StateMachine>,
    driver::PendingRequests<M: raw::StateMachine>,
    raw::Groups<M: raw::StateMachine>,
    raw::Handle<M: raw::StateMachine>,
    raw::LeaderCallStream<M: raw::StateMachine>,
    raw::LeadershipWatch<M: raw::StateMachine>,
    raw::LocalCluster<M: raw::StateMachine>,
    raw::LocalMembers<M: raw::StateMachine>,
    raw::MembershipWatch<M: raw::StateMachine>,
    raw::Node<M: raw::StateMachine>,
    raw::Opened<M: raw::StateMachine>,
    raw::Proposed<M: raw::StateMachine>,
    raw::Read<M: raw::StateMachine, T>,
    raw::ReadBarrier<M: raw::StateMachine>,
    raw::Readers<M: raw::StateMachine, R>,
    replica::Replica<S: Replicated>,
}

/// Implements `Serialize` for errors whose causes, such as an `io::Error`, cannot be rebuilt.
macro_rules! serialize_as_text {
    ($($name:ty),*) => { $(
        /// Writes the error's text.
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    )* };
}

serialize_as_text!(BackupError, ConfigError, NodeError, NodeExit);
serialize_as_text!(raw::NodeError, raw::RestoreError, raw::StartError);
