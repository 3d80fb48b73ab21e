//! The interface through which request handlers reach their member's cluster.
//!
//! Invariants:
//! 1. A linearizable read joins the next read-index round, never one already sent (§8, thesis
//!    §6.4).
//! 2. Every future completes within the request timeout. A front sets no timer of its own.

use jangada_listen::ShutdownSignal;
use jangada_raft::Term;

use crate::errors::{MembershipError, RequestError};
use crate::membership::{Change, Member, Rules};
use crate::prometheus::Exposition;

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
    /// Whether requests to this member can be expected to succeed. This is the library's
    /// [`can_serve`](jangada::Status::can_serve), unless a disk keeps the member from applying
    /// entries. It stays true through an ordinary election.
    pub can_serve: bool,
    /// Whether it has heard from a leader within the last election timeout.
    pub had_leader_lately: bool,
    /// The commit index.
    pub commit_index: u64,
    /// The last applied index.
    pub applied_index: u64,
    /// What this member may lack.
    pub startup: Startup,
    /// Whether it has just started, and has not been able to serve yet.
    pub is_starting: bool,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// Whether it was removed and is about to stop.
    pub is_removed: bool,
    /// Whether its state differs from the majority's.
    pub is_quarantined: bool,
    /// Whether it may have lost entries or votes, and does not count for a quorum yet.
    pub is_recovering: bool,
    /// Whether it holds the cluster version.
    pub holds_version: bool,
    /// Leader changes since the start.
    pub leader_changes: u64,
    /// Proposals in flight.
    pub proposals_pending: u64,
    /// Failed proposals since the start.
    pub proposals_failed: u64,
}

impl Status {
    /// The cluster ID that clients see, which changes with each forced recovery.
    ///
    /// Clients such as Patroni reject a member whose term is below the highest that they have seen
    /// with the same ID. If a forced cluster is abandoned, the old one goes on in a far lower term.
    /// Among members the ID stays, so that an old member which meets the forced one stops.
    #[must_use]
    pub fn client_cluster_id(&self) -> u64 {
        let term = Term(self.term);
        let is_forced = term.date_ms().is_some() && term.is_forced_since(Term(0));
        if is_forced { self.cluster_id ^ term.history() } else { self.cluster_id }
    }

    /// Whether this member knows a leader, and [can serve](Status::can_serve) with it. That is what
    /// clients mean when they ask for a leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.can_serve && self.leader.is_some()
    }

    /// Whether this member has a leader, or is within a quick election. A request that requires a
    /// leader waits for that.
    #[must_use]
    pub fn expects_leader(&self) -> bool {
        self.can_serve && (self.leader.is_some() || self.had_leader_lately)
    }

    /// Whether clients should turn to another member: this one cannot serve, and not because it has
    /// only just started.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        !self.can_serve && !self.is_starting
    }
}

/// A member's part in its cluster: status, time, disks and membership.
pub trait Cluster {
    /// The member's current status.
    fn status(&self) -> Status;

    /// What `jangada doctor` checks of this member's state.
    fn health(&self) -> crate::health::Health;

    /// Resolves when this member has applied everything that was committed before the call. A read
    /// of its state is linearizable from then on (thesis §6.4).
    ///
    /// # Errors
    /// See [`RequestError`].
    fn read_barrier(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// The cluster's time in Unix milliseconds: the leader's, advanced by this member's own clock.
    fn time_ms(&self) -> u64;

    /// Resolves once [`Cluster::time_ms`] follows the leader's clock. After a restart, a member
    /// knows only the time of its last entry, which may be long past.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn know_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// Sets [`Cluster::time_ms`] to the leader's time.
    ///
    /// # Errors
    /// [`RequestError::NoLeader`], [`RequestError::Stopped`].
    fn renew_time(&self) -> impl Future<Output = Result<(), RequestError>> + Send;

    /// What this member waits for because it has no data yet, with advice for its operator.
    fn first_start_wait(&self) -> Option<String> {
        None
    }

    /// Whether this member's disk is full.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Whether this member's disk is full, or its state has reached the limit of its memory.
    fn lacks_space(&self) -> bool {
        self.is_disk_full()
    }

    /// Whether this member's data was deleted or moved.
    fn are_files_missing(&self) -> bool {
        false
    }

    /// The members that [lack space](Cluster::lacks_space), according to the leader.
    fn full_disks(&self) -> impl Future<Output = Vec<u64>> + Send {
        async { Vec::new() }
    }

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
    ) -> impl Future<Output = Result<(), MembershipError>> + Send;

    /// Transfers leadership, and returns once the voter `to` leads.
    ///
    /// # Errors
    /// [`MembershipError::BadTransferee`], [`MembershipError::TransferTimeout`] or those of
    /// [`RequestError`].
    fn transfer_leadership(
        &self,
        to: u64,
    ) -> impl Future<Output = Result<(), MembershipError>> + Send;

    /// Adds the member's own metrics.
    fn expose(&self, exposition: &mut Exposition);

    /// The signal that ends streams while this member is stopping or unhealthy.
    fn shutdown(&self) -> &ShutdownSignal;
}
