//! The interface between a front and its member.
//!
//! Invariants:
//! 1. A proposal completes when *this member* has applied it (read your writes, §8).
//! 2. Every future completes within the request timeout. A front sets no timer of its own.
//! 3. A command may still take effect after its future is dropped.

use bytes::BytesMut;
use jangada_entry::EntryBuilder;
use jangada_kv::{Command, Export, KvError, ReadHandle, Reply};
use jangada_ops::membership::Member;
use jangada_ops::{Cluster, RequestError, Runtime};

/// The initial size of a command's buffer. It grows for larger commands.
const COMMAND_BYTES: usize = 512;

/// Sizes of the store, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    /// The size of the storage engine's files.
    pub allocated: u64,
    /// The part in use, which counts towards the quota.
    pub in_use: u64,
    /// The quota; 0 for none.
    pub quota: u64,
}

/// A consistent copy of the store and the members, for a backup.
pub struct Exported {
    /// The store's state.
    pub state: Export,
    /// The term of the last applied entry.
    pub term: u64,
    /// The members at that entry.
    pub members: Vec<Member>,
    /// The IDs of removed members.
    pub removed: Vec<u64>,
}

impl std::fmt::Debug for Exported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exported").field("term", &self.term).finish_non_exhaustive()
    }
}

/// Why the store could not be copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExportError {
    /// This member's disk has stayed full for the request timeout.
    #[error("this member's disk is full; use another member")]
    DiskFull,
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] KvError),
}

/// All that a front needs of its member.
pub trait MemberApi: Runtime + Cluster + Store {}

impl<B: Runtime + Cluster + Store> MemberApi for B {}

/// A member's replicated key-value store.
pub trait Store {
    /// Proposes a command of [the first version](jangada_kv::FIRST_COMMAND_VERSION) that is encoded
    /// into an [`EntryBuilder::buffer`], and returns its result once applied here.
    ///
    /// # Errors
    /// See [`RequestError`].
    fn propose_encoded(
        &self,
        buffer: BytesMut,
    ) -> impl Future<Output = Result<Reply, RequestError>> + Send;

    /// Encodes and proposes a command.
    ///
    /// # Errors
    /// See [`RequestError`].
    fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Reply, RequestError>> + Send {
        let mut buffer = EntryBuilder::buffer(COMMAND_BYTES);
        command.encode_into(&mut buffer);
        self.propose_encoded(buffer)
    }

    /// This member's store. A read is linearizable after [`Cluster::read_barrier`].
    fn store(&self) -> &ReadHandle;

    /// Runs a long read, on another thread if possible.
    fn offload<R: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        let store = self.store().clone();
        async move { work(&store) }
    }

    /// A consistent copy of the store and the members at the applied index.
    ///
    /// # Errors
    /// See [`ExportError`].
    fn export(&self) -> impl Future<Output = Result<Exported, ExportError>> + Send;

    /// The store's sizes.
    fn sizes(&self) -> Sizes;

    /// The quota in bytes, if any.
    fn quota(&self) -> Option<u64>;

    /// Renews leases on the leader, linearizably. Returns each full TTL in seconds, or `None` for
    /// an unknown lease.
    ///
    /// # Errors
    /// See [`RequestError`]. Some leases may have been renewed.
    fn renew_leases(
        &self,
        ids: Vec<i64>,
    ) -> impl Future<Output = Result<Vec<Option<i64>>, RequestError>> + Send;

    /// Each lease's remaining seconds, or `None` for an unknown lease.
    ///
    /// # Errors
    /// See [`RequestError`].
    fn leases_remaining(
        &self,
        ids: Vec<i64>,
    ) -> impl Future<Output = Result<Vec<Option<i64>>, RequestError>> + Send;

    /// The minimum TTL of a lease, in seconds.
    fn lease_ttl_min(&self) -> i64;

    /// A positive lease ID, very likely unused.
    fn new_lease_id(&self) -> i64;
}
