//! The interface between the API and its member.
//!
//! Invariants:
//! 1. A proposal completes when *this member* has applied it (read your writes, §8).
//! 2. A linearizable read joins the next read-index round, never one already sent (§8, thesis
//!    §6.4).
//! 3. Every future completes within the request timeout. The API sets no timer of its own.
//! 4. A command may still take effect after its future is dropped.

use std::future::Future;
use std::time::Duration;

use bytes::BytesMut;
use jangada_entry::EntryBuilder;
use jangada_kv::{Command, ReadHandle, Reply};
use jangada_listen::Pause;

use crate::errors::{ApiError, RequestError};
use crate::etcd_file::Exported;
use crate::membership::{Change, Member, Rules};
use crate::prometheus::Exposition;

/// The initial size of a command's buffer. It grows for larger commands.
const COMMAND_BYTES: usize = 512;

/// What a member may lack after its start, until a leader confirms the commit index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Startup {
    /// Nothing: it has applied everything that was committed when it started.
    #[default]
    CaughtUp,
    /// Entries that the others committed while it was stopped. It has all that it had applied
    /// before.
    Complete,
    /// Almost everything, because the member is new. It may not know that authentication is
    /// enabled.
    Joining,
    /// Entries that it had already applied, because it was killed before they were persisted.
    Crashed,
}

/// The member's current status. It is cheap to read, because every response needs it.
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
    /// What this member may lack.
    pub startup: Startup,
    /// Whether it has just started and knows no leader yet.
    pub is_starting: bool,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// Whether it was removed and is about to stop.
    pub is_removed: bool,
    /// Whether its state differs from the majority's.
    pub is_quarantined: bool,
    /// Whether it may have lost entries or votes, and does not count for a quorum yet.
    pub is_recovering: bool,
    /// Leader changes since the start.
    pub leader_changes: u64,
    /// Proposals in flight.
    pub proposals_pending: u64,
    /// Failed proposals since the start.
    pub proposals_failed: u64,
}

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

/// The member behind the API.
pub trait MemberApi: Clone + Send + Sync + 'static {
    /// Proposes a command encoded into an [`EntryBuilder::buffer`], and returns its result once
    /// applied here.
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

    /// This member's store.
    fn store(&self) -> &ReadHandle;

    /// Runs a long read, on another thread if possible.
    fn offload<R: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        let store = self.store().clone();
        async move { work(&store) }
    }

    /// Runs CPU-intensive work, on another thread if possible. Callers limit its concurrency.
    fn compute<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        async move { work() }
    }

    /// Fills `secret` with cryptographically random bytes.
    ///
    /// # Errors
    /// The operating system's random source fails.
    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        getrandom::fill(secret).map_err(std::io::Error::other)
    }

    /// Waits for `time` by the member's clock, which may be that of a simulation.
    fn pause(&self, time: Duration) -> Pause;

    /// A consistent copy of the store and the members at the applied index.
    ///
    /// # Errors
    /// [`ApiError::DiskFull`], [`ApiError::Corrupt`].
    fn export(&self) -> impl Future<Output = Result<Exported, ApiError>> + Send;

    /// The member's current status.
    fn status(&self) -> Status;

    /// The cluster's time in Unix milliseconds: the leader's, advanced by this member's own clock.
    fn time_ms(&self) -> u64;

    /// Resolves once [`MemberApi::time_ms`] follows the leader's clock. After a restart, a member
    /// knows only the time of its last entry, which may be long past.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn know_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// Sets [`MemberApi::time_ms`] to the leader's time.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn renew_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// Whether this member's disk is full.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Whether this member's data was deleted or moved.
    fn are_files_missing(&self) -> bool {
        false
    }

    /// The members with a full disk, according to the leader.
    fn full_disks(&self) -> impl Future<Output = Vec<u64>> + Send {
        async { Vec::new() }
    }

    /// The store's sizes.
    fn sizes(&self) -> Sizes;

    /// The quota in bytes, if any.
    fn quota(&self) -> Option<u64>;

    /// The members as of the applied index, ordered by ID.
    fn members(&self) -> Vec<Member>;

    /// Checks and makes a change, and returns once this member has applied it. A new voter first
    /// catches up as a learner.
    ///
    /// # Errors
    /// Those of the check and of [`RequestError`].
    fn change_members(
        &self,
        change: Change,
        rules: Rules,
    ) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Transfers leadership, and returns once the voter `to` leads.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`], [`ApiError::BadLeaderTransferee`],
    /// [`ApiError::TimeoutLeaderTransfer`] or those of [`RequestError`].
    fn transfer_leadership(&self, to: u64) -> impl Future<Output = Result<(), ApiError>> + Send;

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

    /// Adds the member's own metrics.
    fn expose(&self, exposition: &mut Exposition);
}
