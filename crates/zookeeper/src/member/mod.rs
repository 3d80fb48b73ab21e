//! Makes a server a member of its cluster, and runs the member's background tasks.
//!
//! ZooKeeper's operators expect the same `zoo.cfg` to bootstrap an ensemble, to join one, and to
//! repair a server whose disk was wiped. But Raft is unsafe if a member returns without its votes
//! and entries. So `myid` only names a server, and a server becomes a new member with a new ID
//! whenever it starts without data. For example, server 2 is the member `0x9a41_77c3_0000_0002`
//! until its disk is wiped. The leader then removes that member, and adds server 2 again as
//! `0x1be0_5d0f_0000_0002`.
//!
//! A server without data is a *newcomer*, which waits until another server admits it: either the
//! one that bootstraps a cluster (`bootstrap.rs`), or the leader of an existing one (`roster.rs`).
//! The mechanism is that of `jangada_ops::joining`, with ZooKeeper's policy (`servers.rs`).
//!
//! Invariants:
//! 1. A member ID is given to one process only.
//! 2. A newcomer accepts one admission. Of two concurrent bootstraps, at most one gets a majority.
//! 3. Data with log entries is never deleted, only set aside.

mod application;
pub(crate) mod bootstrap;
pub(crate) mod first_tree;
pub(crate) mod folder;
pub(crate) mod hand_back;
pub(crate) mod moving;
pub(crate) mod roster;
pub(crate) mod servers;
pub(crate) mod tasks;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

pub use application::TreeApplication;
use jangada::NodeId;
use jangada::raw::{Handle, NodeMetrics};
use jangada_listen::Limiter;
use jangada_ops::audit::AuditLog;
use jangada_ops::backup::BackupError;
use jangada_ops::joining::ExitCause;
use jangada_ops::{LocalMember, Metrics, Runtime, TokioRuntime};
use jangada_tls::{PeerSecurity, TlsError};

use crate::config::Config;
use crate::ensemble::ServerId;
use crate::import::ImportError;
use crate::machine::Machine;
use crate::service::Shared;
use crate::service::audit::Audited;

/// The version of the commands that every build knows. A new command is proposed with a higher one,
/// which the state machine must declare as its `COMMAND_VERSION`.
pub(crate) const FIRST_COMMAND_VERSION: u16 = 1;

/// Why a server has failed to start, or has stopped on its own. No data is lost.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A port cannot be used.
    #[error(
        "cannot listen on {address}: {error}; stop what listens there, such as ZooKeeper, or \
         correct the address"
    )]
    Listen {
        /// The address.
        address: String,
        /// The system's error.
        error: io::Error,
    },
    /// The server's own directory cannot be used, or does not fit the configuration.
    #[error("cannot use {}: {problem}", path.display())]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// ZooKeeper's data cannot be taken over.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// ZooKeeper's directories cannot be renamed.
    #[error(
        "cannot rename ZooKeeper's directory version-2: {0}; dataDir and dataLogDir must be \
         writable, and version-2 must not be a mount point"
    )]
    Fence(io::Error),
    /// The backups cannot be used.
    #[error("cannot use the backups: {0}")]
    Backup(#[from] BackupError),
    /// The audit log cannot be opened.
    #[error("cannot open the audit log: {0}; create its directory, or correct jangada.audit.file")]
    AuditLog(io::Error),
    /// A key store cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The member cannot be opened, or cannot go on.
    #[error(transparent)]
    Stopped(#[from] ExitCause),
    /// The operating system has refused a resource.
    #[error("the operating system refused a resource: {0}")]
    System(#[from] io::Error),
}

/// What the tasks and the connections of a running server share.
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) service: Shared,
    pub(crate) servers: servers::Servers,
    /// The TLS settings of both ports for peers.
    pub(crate) security: Arc<PeerSecurity>,
    /// Whether the declared servers have shown nothing that keeps the member from serving.
    pub(crate) is_checked: AtomicBool,
    /// Whether the member has [moved in](moving::Mover::move_in) since.
    pub(crate) has_moved_in: AtomicBool,
    /// The limiter of all ports for clients.
    pub(crate) limiter: Limiter,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) audit_log: Option<AuditLog>,
    /// The running member. It is unset while the server is a newcomer.
    pub(crate) member: OnceLock<LocalMember<TreeApplication>>,
    /// The library's metrics, which are set together with `member`.
    pub(crate) node_metrics: OnceLock<Arc<NodeMetrics>>,
}

impl Context {
    /// Returns the running member.
    ///
    /// # Panics
    /// If the server is still a newcomer. A newcomer has no sessions, and runs no task that calls
    /// this.
    pub(crate) fn member(&self) -> &LocalMember<TreeApplication> {
        self.member.get().expect("only a member serves")
    }

    /// Writes the lines of requests from `remote` to the audit log, if there is one.
    pub(crate) fn audit(&self, remote: SocketAddr, requests: &[Audited]) {
        if let Some(log) = &self.audit_log {
            requests.iter().for_each(|request| request.record(log, remote));
        }
    }

    pub(crate) fn handle(&self) -> &Handle<Machine> {
        self.member().handle()
    }
}

/// Makes a new member ID. The high 32 bits are random and never zero. The low 32 bits are the
/// server's ID, so Raft's configuration alone tells which server each member runs on.
fn member_id(server: ServerId, random: u64) -> u64 {
    (random | 1) << 32 | u64::from(server)
}

/// Returns the ID of the server on which `member` runs.
#[must_use]
pub fn server_of(member: NodeId) -> ServerId {
    (member.0 & u64::from(ServerId::MAX)) as ServerId
}

/// Returns 64 bits from the operating system's source of randomness.
pub(crate) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    TokioRuntime.draw_secret(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}
