//! Replicate any state machine with Raft.
//!
//! You implement a deterministic [`StateMachine`]. The members of a cluster agree on one order of
//! its commands, and survive the loss of any minority.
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
//! - [`LocalCluster`]: all members in this process, with logs in memory. [`LocalMembers`] run on
//!   your own event loop.
//! - [`Node`]: one member of a networked cluster, with its log on disk and its own threads.
//! - [`open`] and [`Opened::run`]: the same member on your own event loop, which saves a thread
//!   switch per request.
//!
//! A [`Handle`] proposes and reads, with any async runtime or none ([`Proposed::wait`]). By
//! default, the state machine has its own thread ([`Placement`]).
//!
//! # Guarantees
//!
//! - An acknowledged proposal is durable on a majority, and applied on the member that responded.
//! - After [`ProposeError::Busy`], [`ProposeError::NoLeader`] or [`ProposeError::TooLarge`], a
//!   proposal is never applied. After [`ProposeError::InDoubt`] or [`ProposeError::Stopped`], it
//!   may be applied once. If *you* propose it again, it may be applied twice, unless you use a
//!   session.
//! - [`Handle::read`] and [`Handle::read_barrier`] are linearizable. Waiting reads share one round
//!   of heartbeats. [`Handle::read_at`] offers weaker levels that need no quorum.
//! - A persistent state machine stores the member's [`AppliedState`] with every batch. After a
//!   restart, only later entries are applied.
//!
//! # State on disk, backups and upgrades
//!
//! A [`DurableStateMachine`] keeps its state in SQLite, RocksDB or its own files.
//! [`Handle::backup`] and [`restore`] copy it into a new cluster. [`StateMachine::COMMAND_VERSION`]
//! holds new commands back until all members are upgraded. See `docs/library/production.md`.
//!
//! # Exactly once
//!
//! [`Sessions`] wraps a state machine and stores its replies. A [`Session`] retries a command until
//! it has the reply, and the command is applied once (thesis section 6.3).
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
//! The crate `jangada-sim` runs clusters of your state machine with simulated faults, and reports
//! diverging states and lost commands. See `examples/simulate_yours.rs`.
//!
//! # Architecture
//!
//! [`Member`] joins the consensus module ([`raft`]), the log ([`wal`]), the state machine and the
//! transport ([`net`]) as a sans-I/O component, which your own runtime can run with a [`driver`].
//! A [`Node`] also takes your own [`LogStore`] and [`PeerTransport`].

#![warn(missing_debug_implementations)]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub mod driver;
mod handle;
mod host;
mod log;
mod machine;
mod member;
pub mod raw;

pub use driver::network::{Metrics, NodeError, RestoreError};
pub use handle::ReadError;
pub use handle::admin::ResponseFuture;
pub use handle::backup::{BackupError, BackupSummary};
pub use handle::leadership::Leadership;
pub use handle::queries::{ReadContext, ReadLevel};
pub use handle::readers::ReaderKind;
pub use handle::session::SessionError;
pub use jangada_raft::{Index, NodeId, Term};
pub use machine::durable::StorageError;
pub use machine::sessions::{SessionId, SessionLimits};
pub use member::{ChangeError, ProposeError, StopReason, TransferError};

use driver::{MachineWork, Member, PendingRequests};
use raw::{
    Handle, LeaderCallStream, LeadershipWatch, LocalCluster, LocalMembers, MembershipWatch, Node,
    Opened, Proposed, Read, ReadBarrier, Readers, Session, StateMachine, StoredReply,
};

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

/// The crates that a member consists of.
pub use {jangada_entry as entry, jangada_net as net, jangada_raft as raft, jangada_wal as wal};

/// TLS between members: see [`tls::PeerSecurity::mutual`] and [`Config::security`].
#[cfg(feature = "tls")]
pub use jangada_tls as tls;
