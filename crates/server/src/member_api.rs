//! The interface between the API and the member that serves it.
//!
//! Invariants an implementation keeps:
//! 1. A proposal completes when *this member* has applied it, so a later read here sees it (read
//!    your writes, §8).
//! 2. A linearizable read joins the next read-index round, never one already sent (§8, thesis
//!    §6.4).
//! 3. Every future completes within the request timeout, 5 s plus two election timeouts. It fails
//!    with a timeout error unless the cause is known. The API sets no timer of its own.
//! 4. Dropping a future stops the wait, not the command, which may still take effect.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::BytesMut;
use jangada_entry::EntryBuilder;
use jangada_kv::{Command, ReadHandle, Reply};

use crate::errors::{ApiError, RequestError};
use crate::etcd_file::Exported;
use crate::membership::{Change, Member, Rules};
use crate::prometheus::Exposition;

/// Initial buffer size for a command. Larger commands allocate their own.
const COMMAND_BYTES: usize = 512;

/// What a member may lack after a restart, until a leader confirms the commit index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Startup {
    /// Nothing: the member has applied everything that was committed when it started.
    #[default]
    CaughtUp,
    /// Entries that the others committed while it was stopped. It has everything that it had
    /// applied before.
    Complete,
    /// All but the beginning of the log, because the member is new. It may not know yet that
    /// authentication is enabled.
    Joining,
    /// Entries that it had applied: it was killed before they were persisted.
    Crashed,
}

/// The member's current status. Cheap to read, since every response needs it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The cluster ID.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The current term.
    pub term: u64,
    /// The leader's ID, if known.
    pub leader: Option<u64>,
    /// The commit index.
    pub commit_index: u64,
    /// The last applied index.
    pub applied_index: u64,
    /// What this member may lack after its start.
    pub startup: Startup,
    /// Whether this member has started a moment ago, and has not found a leader yet.
    pub is_starting: bool,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// Whether this member has been removed from its cluster, and is about to stop.
    pub is_removed: bool,
    /// Whether this member is quarantined, because its state differs from the majority's.
    pub is_quarantined: bool,
    /// Leader changes that this member has seen since it started.
    pub leader_changes: u64,
    /// This member's proposals in flight.
    pub proposals_pending: u64,
    /// This member's proposals that failed since it started.
    pub proposals_failed: u64,
}

/// Sizes of the store, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    /// The size of the storage engine's file.
    pub allocated: u64,
    /// The part of the file in use.
    pub in_use: u64,
    /// The quota; 0 for none.
    pub quota: u64,
}

/// A future that resolves after some time.
pub type Pause = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The member behind the API.
pub trait MemberApi: Clone + Send + Sync + 'static {
    /// Proposes an encoded command and returns its result once this member has applied it (§8).
    /// `buffer` comes from [`EntryBuilder::buffer`] and leaves room for the entry's header before
    /// the command.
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

    /// Resolves when this member has applied everything that was committed before the call. A read
    /// of [`MemberApi::store`] is linearizable from then on (thesis §6.4).
    ///
    /// # Errors
    /// See [`RequestError`].
    fn read_barrier(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// This member's store, up to its applied index.
    fn store(&self) -> &ReadHandle;

    /// Runs a long read of the store on another thread, if the runtime has any.
    fn offload<R: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        let store = self.store().clone();
        async move { work(&store) }
    }

    /// Runs CPU-intensive work that needs none of the member's state on another thread, if the
    /// runtime has any. Callers limit its concurrency.
    fn compute<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        async move { work() }
    }

    /// Fills `secret` with cryptographically random bytes. A simulation draws them from its seed.
    ///
    /// # Errors
    /// The operating system's random source fails.
    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        getrandom::fill(secret).map_err(std::io::Error::other)
    }

    /// Waits by the member's clock: the runtime's, or that of a simulation.
    fn pause(&self, time: Duration) -> Pause;

    /// A consistent copy of the store, up to the applied index at the time of the call, and the
    /// members at that index.
    ///
    /// # Errors
    /// [`ApiError::DiskFull`] or [`ApiError::Corrupt`] if it cannot be read.
    fn export(&self) -> impl Future<Output = Result<Exported, ApiError>> + Send;

    /// The member's current status.
    fn status(&self) -> Status;

    /// The cluster's time in milliseconds since the Unix epoch: that of the last applied entry,
    /// advanced by this member's own clock.
    fn time_ms(&self) -> u64;

    /// Resolves once [`MemberApi::time_ms`] follows the leader's clock. After a restart, a member
    /// knows only the time of its last entry, which may be long past.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn know_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// Sets [`MemberApi::time_ms`] to the time that the leader has now.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn renew_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// Whether this member's disk is full.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Whether this member's data was deleted or moved while it runs. Its disk then counts as full.
    fn are_files_missing(&self) -> bool {
        false
    }

    /// The IDs of members whose disk is full, as the leader knows them.
    fn full_disks(&self) -> impl Future<Output = Vec<u64>> + Send {
        async { Vec::new() }
    }

    /// The store's sizes.
    fn sizes(&self) -> Sizes;

    /// The quota in bytes for the space in use; `None` for none.
    fn quota(&self) -> Option<u64>;

    /// The members of the cluster, ordered by ID, as of this member's applied index.
    fn members(&self) -> Vec<Member>;

    /// Changes the membership if [`membership::check`](crate::membership::check) allows it. Returns
    /// once the change is in force and applied on this member. A new voter first catches up as a
    /// learner, and the call waits for it.
    ///
    /// # Errors
    /// Those of the check and of [`RequestError`].
    fn change_members(
        &self,
        change: Change,
        rules: Rules,
    ) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Transfers leadership from this member to the voter `to`, and returns once that member leads.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`], [`ApiError::BadLeaderTransferee`],
    /// [`ApiError::TimeoutLeaderTransfer`] or those of [`RequestError`].
    fn transfer_leadership(&self, to: u64) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Renews these leases on the leader. Returns each lease's full TTL in seconds, or `None` if
    /// the lease does not exist. The leader confirms its leadership after the call and takes all
    /// entries committed before it into account.
    ///
    /// # Errors
    /// See [`RequestError`]. Some of the leases may have been renewed.
    fn renew_leases(
        &self,
        ids: Vec<i64>,
    ) -> impl Future<Output = Result<Vec<Option<i64>>, RequestError>> + Send;

    /// The remaining TTL of these leases in whole seconds, as the leader counts it; `None` for a
    /// lease that does not exist.
    ///
    /// # Errors
    /// See [`RequestError`].
    fn leases_remaining(
        &self,
        ids: Vec<i64>,
    ) -> impl Future<Output = Result<Vec<Option<i64>>, RequestError>> + Send;

    /// The minimum TTL of a lease, in seconds.
    fn lease_ttl_min(&self) -> i64;

    /// A new lease ID for a client that has not chosen one; above 0, and very likely unused.
    fn new_lease_id(&self) -> i64;

    /// Adds the metrics of the components behind the member, when metrics are scraped.
    fn expose(&self, exposition: &mut Exposition);
}
