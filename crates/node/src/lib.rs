//! Replicate any state machine with Raft.
//!
//! You implement [`StateMachine`], which applies commands deterministically. The members of a
//! cluster agree on one order of all commands. A cluster survives the loss of any minority of its
//! members. A client gets its result once its command is durable on a majority and applied on the
//! member that it asked.
//!
//! ```
//! use jangada::{Entry, LocalCluster, Options, ApplyResult, StateMachine};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Reply = u64;
//!     fn apply(&mut self, commands: &[Entry], outcomes: &mut Vec<ApplyResult<u64>>) {
//!         for command in commands {
//!             self.0 += u64::from(command.payload()[0]);
//!             outcomes.push(ApplyResult { reply: self.0, digest: self.0 });
//!         }
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = LocalCluster::start(3, Options::default(), |_| Counter::default())?;
//! assert_eq!(cluster.handles()[0].propose(&[40]).wait()?, 40);
//! assert_eq!(cluster.handles()[2].propose(&[2]).wait()?, 42);
//! assert_eq!(cluster.handles()[1].read(|counter| counter.0).wait()?, 42);
//! # Ok(())
//! # }
//! ```
//!
//! # Three ways to run it
//!
//! - [`LocalCluster`]: all members in this process, with logs in memory. For tests, and where only
//!   the replicated code path matters. [`LocalMembers`] run as a task of your own event loop.
//! - [`Node`]: one member of a networked cluster, with its log on disk and its own threads.
//! - [`open`] and [`Opened::run`]: the same member on your own event loop, next to your
//!   connections. Requests then reach the member without a thread switch.
//!
//! In each case, a [`Handle`] proposes and reads. It is cheap to clone and works with any async
//! runtime, or without one ([`Proposed::wait`]). The state machine runs on a thread of its own and
//! may take any time, unless it asks for another [`Placement`].
//!
//! # Guarantees
//!
//! - An acknowledged proposal is durable on a majority, has one position in the log, and is applied
//!   on the member that responded. It is never lost.
//! - A proposal that fails with [`ProposeError::Busy`], [`ProposeError::NoLeader`] or
//!   [`ProposeError::TooLarge`] is never applied. One that fails with [`ProposeError::InDoubt`] or
//!   [`ProposeError::Stopped`] may or may not be applied. The members never put a proposal into a
//!   log twice. If *you* propose it again, it may be applied twice, unless you use a session.
//! - A read ([`Handle::read`], [`Handle::read_barrier`]) sees every write that any member
//!   acknowledged before the read began (linearizable). It costs one round of heartbeats, which all
//!   waiting reads share. [`Handle::read_at`] offers weaker levels that need no quorum.
//! - A state machine that persists its state receives the node's [`AppliedState`] with every batch,
//!   and stores both in one transaction. After a restart, only later entries are applied again.
//!
//! # State on disk, backups and upgrades
//!
//! A [`DurableStateMachine`] keeps its state in SQLite, RocksDB or files of its own.
//! [`Handle::backup`] and [`restore`] copy the state into a new cluster.
//! [`StateMachine::COMMAND_VERSION`] holds new commands back until all members are upgraded, and
//! members compare their [`StateMachine::checksum`]. The guide `docs/library.md` explains each.
//!
//! # Exactly once
//!
//! [`Sessions`] wraps a state machine and stores its replies. A [`Session`] repeats a command
//! through leader changes and lost responses until it has the reply. The command is applied once
//! (thesis section 6.3). The stored replies are bounded and part of snapshots. Sessions expire by
//! the time stamped on log entries, and therefore at the same entry on every member.
//!
//! ```
//! # use jangada::{Entry, LocalCluster, Options, ApplyResult, StateMachine};
//! use jangada::{Session, Sessions};
//! # #[derive(Default)]
//! # struct Counter(u64);
//! # impl StateMachine for Counter {
//! #     type Reply = u64;
//! #     fn apply(&mut self, commands: &[Entry], outcomes: &mut Vec<ApplyResult<u64>>) {
//! #         for _ in commands {
//! #             self.0 += 1;
//! #             outcomes.push(ApplyResult { reply: self.0, digest: self.0 });
//! #         }
//! #     }
//! # }
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let machine = |_| Sessions::new(Counter::default()).expect("it starts empty");
//! let cluster = LocalCluster::start(3, Options::default(), machine)?;
//! let session = Session::open(cluster.handles().to_vec()).wait()?;
//! assert_eq!(session.propose(b"increment").wait()?, 1);
//! assert_eq!(session.propose(b"increment").wait()?, 2);
//! # Ok(())
//! # }
//! ```
//!
//! # Test your state machine
//!
//! The crate `jangada-sim` runs clusters of your state machine on simulated disks, networks and
//! clocks with injected faults. It reports members whose states differ, and lost commands. It needs
//! no crates other than those of this library. `examples/simulate_yours.rs` is a complete program.
//!
//! # Architecture
//!
//! The consensus module ([`raft`]), the log ([`wal`]), the state machine ([`StateMachine`]) and the
//! transport ([`net`]) are separate. A [`Node`] takes your own log ([`LogStore`]) and your own
//! transport ([`PeerTransport`]), too. [`Member`] joins the parts as a sans-I/O component, without
//! threads, clocks or sockets. Your own runtime can drive it, as the simulator does.

#![warn(missing_debug_implementations)]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod admin;
mod applied_state;
mod backup;
mod clock;
mod driver;
mod durable;
mod entry_cache;
mod handle;
mod leader_calls;
mod leadership;
mod local;
mod log;
mod log_store;
mod machine;
mod member;
mod metadata;
mod node;
mod pending_requests;
mod queries;
mod readers;
mod saved;
mod sessions;
mod snapshot;
mod spans;
mod versions;
mod worker;

pub use admin::{MembershipWatch, ResponseFuture};
pub use applied_state::{AppliedState, Membership, MetadataError, PeerIncarnations, REMOVED_MAX};
pub use backup::{BackupError, BackupSummary};
pub use durable::{Durable, DurableStateMachine, StorageError};
pub use handle::{Handle, Proposed, ReadBarrier, ReadError};
pub use leader_calls::LeaderCallStream;
pub use leadership::{Leadership, LeadershipWatch};
pub use local::{LocalCluster, LocalMembers};
pub use log::{Log, MemoryLog, last_time_ms};
pub use log_store::{LogStore, LogWrite};
pub use machine::{ApplyResult, Placement, StateMachine};
pub use member::{
    Bound, ChangeError, Effect, Event, LeaderCall, LeaderCallError, LeaderCaller, LogBatch,
    LogPurge, LogRead, LogReader, LogWritten, MachineWork, Member, MemberStart, Now, Options,
    Overshoot, PeerRejection, PeerSnapshots, Peers, ProposeError, ReadBatch, RepairCommand,
    RepairResult, RequestId, SnapshotWork, SpaceReport, StartError, StartupWarning, Status,
    StopReason, TransferError, ViewRequest,
};
pub use metadata::{MemberMetadata, Quarantine};
pub use node::{
    Config, ForceError, InitialClusterState, LogWrites, MemberAddress, Metrics, Node, NodeError,
    NodeMetrics, Opened, RestoreError, SyncObserver, open, restore,
};
pub use pending_requests::PendingRequests;
pub use queries::{Read, ReadContext, ReadLevel};
pub use readers::{ReaderKind, Readers};
pub use saved::{SavedError, SavedState, StateSaved, UnsavedState};
pub use sessions::{
    Session, SessionAnswer, SessionCommand, SessionError, SessionId, SessionLimits, SessionRefusal,
    SessionReply, Sessions, SessionsError, StoredReply,
};
pub use snapshot::{
    CHUNK_BYTES_MAX, Chunk, RESUME_BYTES_MAX, SnapshotError, SnapshotReader, SnapshotStage,
    SnapshotSupport, StateView, StepResult, WholeState,
};
pub use versions::{COMMAND_VERSION_MAX, FEATURE_LEVEL, Versions};

/// Implements `Debug` with the type's name alone, for types that hold a state machine or a waker.
macro_rules! debug_by_name {
    ($($name:ident<$($parameter:ident $(: $bound:path)?),*>,)*) => { $(
        impl<$($parameter $(: $bound)?),*> std::fmt::Debug for $name<$($parameter),*> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )* };
}

debug_by_name! {
    ResponseFuture<T>,
    LeaderCallStream<M: StateMachine>,
    Handle<M: StateMachine>,
    LeadershipWatch<M: StateMachine>,
    LocalCluster<M: StateMachine>,
    LocalMembers<M: StateMachine>,
    MachineWork<M: StateMachine>,
    Member<M: StateMachine>,
    MembershipWatch<M: StateMachine>,
    Node<M: StateMachine>,
    Opened<M: StateMachine>,
    Proposed<M: StateMachine>,
    Read<M: StateMachine, T>,
    ReadBarrier<M: StateMachine>,
    Readers<M: StateMachine, R>,
    Session<M: StateMachine<Reply: StoredReply>>,
    PendingRequests<M: StateMachine>,
}

/// Decisions of the networked runtime outside the member. The simulator runs them, too.
#[doc(hidden)]
pub mod runtime {
    pub use crate::node::{
        Boots, Contacts, Directory, Move, Moves, OwnAddresses, continue_alone, own_list_entry,
    };
}

pub use bytes::Bytes;
pub use jangada_entry::Entry;
pub use jangada_net::custom::{DeliverError, Inbox, PeerTransport, QueueFull};
pub use jangada_net::{ConnectionClass, Peer};
pub use jangada_raft::{CatchUp, Configuration, Index, MemberChange, NodeId, Term};

/// The crates that a member consists of, for programs that drive or replace them.
pub use {jangada_entry as entry, jangada_net as net, jangada_raft as raft, jangada_wal as wal};

/// TLS between members: see [`tls::PeerSecurity::mutual`] and [`Config::security`].
#[cfg(feature = "tls")]
pub use jangada_tls as tls;
