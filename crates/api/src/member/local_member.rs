//! Implements [`MemberApi`] over the node: proposals, reads, leases, membership changes and
//! metrics.

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use jangada::entry::EntryBuilder;
use jangada::net::ConfigurationTag;
use jangada::raft::{Configuration, MemberChange, RoleKind};
use jangada::{
    ChangeError, Handle, LeaderCallError, NodeId, NodeMetrics, ProposeError, ReadError,
    TransferError,
};
use jangada_kv::{COMMAND_VERSION, Command, KvError, ReadHandle, Reply};
use jangada_listen::Pause;

use super::clock::{ClusterClock, EntryTime};
use super::disks::{DiskReport, DiskResponse, Disks};
use super::transfers;
use crate::errors::{ApiError, RequestError};
use crate::etcd_file::Exported;
use crate::lease::{self, LeaseInternalRequest};
use crate::machine::KvMachine;
use crate::member_api::{MemberApi, Sizes, Startup, Status};
use crate::membership::{self, Change, Connection, Connectivity, Member, Rules};
use crate::prometheus::{Exposition, Kind};

/// The runtime's clock, threads and randomness: tokio's, or the simulator's.
pub trait Timer: Clone + Send + Sync + 'static {
    /// The output of `future`; `None` if it takes longer than `after`.
    fn within<F>(
        &self,
        after: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + Send
    where
        F: Future<Output: Send> + Send;

    /// Runs long work, on another thread if possible.
    fn offload<R: Send + 'static>(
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

    /// Monotonic time.
    fn now(&self) -> Duration;
}

/// Tokio's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokioTimer;

impl Timer for TokioTimer {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        tokio::time::timeout(after, future).await.ok()
    }

    async fn offload<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        let done = tokio::task::spawn_blocking(work).await;
        done.expect("a panic ends the process, and the runtime outlives its requests")
    }

    fn now(&self) -> Duration {
        static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        BEGIN.elapsed()
    }
}

/// The API handlers' shared handle to the member.
#[derive(Clone)]
pub struct LocalMember<T = TokioTimer> {
    inner: Arc<Inner<T>>,
}

impl<T> std::fmt::Debug for LocalMember<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalMember").finish_non_exhaustive()
    }
}

struct Inner<T> {
    member: LocalMemberOptions,
    timer: T,
    /// See [`Status::is_starting`].
    starting_until: Duration,
    counts: Counts,
    disks: Arc<Mutex<Disks>>,
    /// See [`Disks::cut_off_flag`]. Requests read it without taking the lock.
    is_disk_cut_off: Arc<AtomicBool>,
    /// The peers whose connections are open, but that do not respond.
    silent: Mutex<Vec<NodeId>>,
    /// Whether this member applies nothing, because the disk of its store hangs.
    is_store_hung: AtomicBool,
    clock: ClusterClock,
    /// Whether everything committed before the start is known to be applied.
    caught_up: AtomicBool,
    /// Serialises this member's membership changes.
    changing: tokio::sync::Mutex<()>,
    /// Limits concurrent long reads to [`OFFLOADED_MAX`].
    offloaded: Arc<tokio::sync::Semaphore>,
}

/// A running member and its settings.
pub struct LocalMemberOptions {
    /// The node's handle.
    pub handle: Handle<KvMachine>,
    /// Metrics of the node.
    pub metrics: Arc<NodeMetrics>,
    /// The member's store.
    pub store: ReadHandle,
    /// What the member may lack after its start.
    pub startup: Startup,
    /// The cluster ID.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The minimum election timeout.
    pub election_timeout: Duration,
    /// The request timeout. Must equal the node's `leader_wait_us`, which ends reads and writes.
    pub request_timeout: Duration,
    /// The storage quota in bytes; 0 for none.
    pub quota_bytes: u64,
    /// The largest command that is copied for a retry after a leadership transfer; 0 disables
    /// retries.
    pub retry_bytes_max: usize,
    /// The minimum TTL of a lease, in seconds.
    pub lease_ttl_min: i64,
}

impl std::fmt::Debug for LocalMemberOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalMemberOptions")
            .field("cluster_id", &self.cluster_id)
            .field("member_id", &self.member_id)
            .finish_non_exhaustive()
    }
}

pub(super) fn lock(disks: &Mutex<Disks>) -> MutexGuard<'_, Disks> {
    disks.lock().expect("the rules about disks do not panic")
}

#[derive(Debug, Default)]
struct Counts {
    /// Proposals in flight.
    pending: AtomicU64,
    /// Proposals that have failed since the start.
    failed: AtomicU64,
    /// Lease IDs generated since the start.
    lease_ids: AtomicU64,
}

/// Counts a proposal as in flight until it is dropped.
struct Pending<'a>(&'a AtomicU64);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<T: Timer> LocalMember<T> {
    /// Wraps a running member. `timer` measures timeouts.
    #[must_use]
    pub fn new(member: LocalMemberOptions, timer: T) -> LocalMember<T> {
        let (clock, caught_up, changing) = Default::default();
        let disks = Disks::default();
        let counts = Counts::default();
        let offloaded = Arc::new(tokio::sync::Semaphore::new(OFFLOADED_MAX));
        LocalMember {
            inner: Arc::new(Inner {
                starting_until: timer.now() + STARTING_TIMEOUTS * member.election_timeout,
                is_store_hung: AtomicBool::new(false),
                member,
                timer,
                counts,
                is_disk_cut_off: disks.cut_off_flag(),
                disks: Arc::new(Mutex::new(disks)),
                silent: Mutex::default(),
                clock,
                caught_up,
                changing,
                offloaded,
            }),
        }
    }

    pub(super) fn handle(&self) -> &Handle<KvMachine> {
        &self.inner.member.handle
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.inner.member.election_timeout
    }

    pub(super) fn disks(&self) -> &Arc<Mutex<Disks>> {
        &self.inner.disks
    }

    pub(super) fn metrics(&self) -> &Arc<NodeMetrics> {
        &self.inner.member.metrics
    }

    /// Whether a full or hung disk keeps this member from applying entries. Requests then fail at
    /// once instead of timing out, so that their clients try another member.
    pub(super) fn is_cut_off(&self) -> bool {
        let follows = |status: &jangada::Status| status.soft_state.role != RoleKind::Leader;
        let is_blocked = self.metrics().log_blocked.load(Ordering::Relaxed);
        is_blocked && self.handle().with_status(follows)
            || self.is_store_hung()
            || self.inner.is_disk_cut_off.load(Ordering::Relaxed)
    }

    fn is_store_hung(&self) -> bool {
        self.inner.is_store_hung.load(Ordering::Relaxed)
    }

    pub(super) fn set_store_hung(&self, is_hung: bool) {
        self.inner.is_store_hung.store(is_hung, Ordering::Relaxed);
    }

    pub(super) fn set_silent(&self, peers: Vec<NodeId>) {
        *self.inner.silent.lock().expect("nothing panics under the lock") = peers;
    }

    pub(super) fn node_status(&self) -> jangada::Status {
        self.inner.member.handle.status()
    }

    /// Records that everything committed before the start is applied.
    fn set_caught_up(&self) {
        let caught_up = &self.inner.caught_up;
        if !caught_up.load(Ordering::Relaxed) {
            caught_up.store(true, Ordering::Release);
        }
    }

    fn startup(&self) -> Startup {
        match self.inner.caught_up.load(Ordering::Acquire) {
            true => Startup::CaughtUp,
            false => self.inner.member.startup,
        }
    }

    /// Proposes a command and waits until this member has applied it. After a timeout or an error
    /// in doubt, the command may still take effect.
    async fn propose_and_wait(&self, buffer: BytesMut) -> Result<Reply, RequestError> {
        let Inner { member, timer, counts, .. } = &*self.inner;
        let LocalMemberOptions { handle, request_timeout, .. } = member;
        if self.is_cut_off() {
            let is_hung = self.is_store_hung();
            return Err(if is_hung { RequestError::NotProposed } else { RequestError::DiskFull });
        }
        counts.pending.fetch_add(1, Ordering::Relaxed);
        let _pending = Pending(&counts.pending);
        let retry_copy = (buffer.len() <= member.retry_bytes_max).then(|| buffer.clone());
        let began = timer.now();
        let is_late = || timer.now() + EXPIRY_MARGIN >= began + *request_timeout;
        // The node times out each attempt, so no timer is needed.
        let answer = match (handle.propose_buffer(buffer, COMMAND_VERSION).await, retry_copy) {
            // Boxed to keep every put's future small.
            (Err(ProposeError::NoLeader), Some(copy)) if !is_late() => {
                Box::pin(self.retry_proposal(copy, &is_late)).await
            }
            (answer, _) => answer,
        };
        let answer = answer.map_err(|error| match error {
            ProposeError::NoLeader => RequestError::NotProposed,
            ProposeError::Busy if is_late() => RequestError::NotProposed,
            ProposeError::Busy => RequestError::Busy,
            ProposeError::TooLarge => RequestError::TooLarge,
            ProposeError::UnsupportedVersion => RequestError::NotCapable,
            ProposeError::NoSpace => RequestError::NoSpace,
            ProposeError::Quarantined => RequestError::Corrupt,
            ProposeError::Stopped => RequestError::Stopped,
            _ if is_late() => RequestError::Timeout,
            _ if self.is_disk_full() => RequestError::TimeoutApplied,
            _ => RequestError::InDoubt,
        });
        match answer {
            // The entry follows everything committed before the start.
            Ok(_) => self.set_caught_up(),
            Err(_) => {
                counts.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        answer
    }

    /// Repeats a proposal that was rejected during a leadership transfer. Such a proposal never
    /// takes effect, so a retry cannot apply it twice.
    async fn retry_proposal(
        &self,
        buffer: BytesMut,
        is_late: impl Fn() -> bool,
    ) -> Result<Reply, ProposeError> {
        let Inner { member, .. } = &*self.inner;
        for _ in 0..PROPOSAL_RETRIES_MAX {
            self.pause(LEADER_PAUSE).await;
            match member.handle.propose_buffer(buffer.clone(), COMMAND_VERSION).await {
                Err(ProposeError::NoLeader) if !is_late() => {}
                answer => return answer,
            }
        }
        Err(ProposeError::NoLeader)
    }
}

/// A write that fails this much before the request timeout counts as timed out, because the node
/// measures from the start of its iteration.
const EXPIRY_MARGIN: Duration = Duration::from_millis(250);

/// For how many election timeouts a member counts as starting: long enough for members that are
/// started together to elect a leader.
const STARTING_TIMEOUTS: u32 = 5;

/// Concurrent scans of the whole store. Each takes a processor and keeps the storage engine from
/// reusing pages.
const OFFLOADED_MAX: usize = 2;

/// The delay before an export is retried on a full disk. The storage engine takes some milliseconds
/// to find out whether the disk is still full.
const EXPORT_PAUSE: Duration = Duration::from_millis(5);

/// The delay before a proposal is retried. A leadership transfer takes some milliseconds.
const LEADER_PAUSE: Duration = Duration::from_millis(5);

/// The most retries of a proposal. Together they last about an election timeout, which is the
/// longest that a transfer takes.
const PROPOSAL_RETRIES_MAX: usize = 200;

/// The delay before a failed leader call is retried: shorter than an election, and about as long as
/// a leadership transfer.
const LESSOR_PAUSE: Duration = Duration::from_millis(20);

/// For how many election timeouts a request with a token waits for the leader's time. An ordinary
/// election takes less than one.
const LEADER_TIMEOUTS: u32 = 2;

impl<T: Timer> LocalMember<T> {
    /// Sets the cluster clock to the leader's time.
    pub(super) async fn learn_time(&self) -> Result<(), LeaderCallError> {
        let Inner { member, timer, clock, .. } = &*self.inner;
        let answer = member.handle.call_leader(LeaseInternalRequest::Time.encode()).await?;
        let response = lease::LeaseInternalResponse::decode(&answer, 1)
            .map_err(|_| LeaderCallError::InDoubt)?;
        let time_ms = response.0.first().copied().flatten().ok_or(LeaderCallError::InDoubt)?;
        clock.set(time_ms.unsigned_abs(), timer.now());
        Ok(())
    }

    /// Sends a request about `count` leases to the leader, and retries until the request timeout.
    /// That is safe because the requests are idempotent.
    async fn ask_lessor(
        &self,
        request: &LeaseInternalRequest,
        count: usize,
    ) -> Result<Vec<Option<i64>>, RequestError> {
        let Inner { member, timer, .. } = &*self.inner;
        let bytes = request.encode();
        let answered = async {
            loop {
                match member.handle.call_leader(bytes.clone()).await {
                    Ok(bytes) => match lease::LeaseInternalResponse::decode(&bytes, count) {
                        Ok(response) => return Ok(response.0),
                        Err(lease::Malformed) => return Err(RequestError::NotCapable),
                    },
                    Err(LeaderCallError::Stopped) => return Err(RequestError::Stopped),
                    Err(LeaderCallError::TooLarge) => return Err(RequestError::TooLarge),
                    Err(_) => self.pause(LESSOR_PAUSE).await,
                }
            }
        };
        let answered = timer.within(member.request_timeout, answered).await;
        answered.unwrap_or(Err(RequestError::Timeout))
    }
}

/// The delay before a membership change is retried while another is in progress.
const CHANGE_RETRY: Duration = Duration::from_millis(50);

/// For how many election timeouts a promotion waits. The learner must complete a round of
/// replication within one, and the leader checks once in each.
const PROMOTION_TIMEOUTS: u32 = 3;

impl<T: Timer> LocalMember<T> {
    /// The leader's view of the connections. Without a leader, this member's own view lets the
    /// checks reject a change that could not be committed anyway.
    async fn connectivity(&self) -> Connectivity {
        let Inner { member, timer, .. } = &*self.inner;
        let LocalMemberOptions { handle, member_id, election_timeout, .. } = member;
        if self.status().leader.is_some() {
            let response = handle.call_leader(Bytes::from_static(Connectivity::QUESTION));
            if let Some(Ok(bytes)) = timer.within(*election_timeout, response).await
                && let Some(connectivity) = Connectivity::decode(&bytes)
            {
                return connectivity;
            }
        }
        handle.with_status(|status| Connectivity::of(*member_id, status))
    }

    fn members_by(&self, connectivity: &Connectivity) -> Vec<Member> {
        let LocalMemberOptions { handle, store, .. } = &self.inner.member;
        let (membership, published) = (handle.membership(), store.read().members());
        membership::members_of(membership.configuration(), &published, |id| connectivity.to(id))
    }

    /// Makes a membership change, and recomputes it whenever another change has come first.
    async fn change(&self, change: &Change, rules: Rules) -> Result<(), ApiError> {
        let Inner { member, changing, .. } = &*self.inner;
        let _permit = changing.lock().await;
        loop {
            match self.change_once(change, rules).await {
                Ok(()) => break,
                Err(AttemptError::Retry) => self.pause(CHANGE_RETRY).await,
                Err(AttemptError::Failed(error)) => return Err(error),
            }
        }
        if let Change::Remove { id } = change
            && *id != member.member_id
        {
            let _ = self.propose(Command::RemoveMemberAttributes(*id)).await;
        }
        Ok(())
    }

    /// Checks a change and attempts it once. The checks run again after the read barrier, which may
    /// take seconds in which members change or fail.
    async fn change_once(&self, change: &Change, rules: Rules) -> Result<(), AttemptError> {
        let Inner { member, .. } = &*self.inner;
        let check = |connectivity: &Connectivity| {
            let members = self.members_by(connectivity);
            membership::check(change, member.member_id, &members, rules)
                .inspect_err(|error| log_refusal(*error, &members))
        };
        check(&self.connectivity().await)?;
        self.read_barrier().await.map_err(ApiError::from)?;
        let connectivity = self.connectivity().await;
        if self.status().leader.is_none() {
            return Err(AttemptError::Retry);
        }
        check(&connectivity)?;
        let before = member.handle.membership().configuration().clone();
        let steps = membership::steps(&before, change)?;
        if rules.strict && !membership::keeps_quorum(&before, &steps, &connectivity) {
            log_refusal(ApiError::Unhealthy, &self.members_by(&connectivity));
            return Err(ApiError::Unhealthy.into());
        }
        if let Change::Promote { id } = change {
            return self.promote(&before, steps, *id).await;
        }
        self.take_steps(&before, steps).await?;
        Ok(())
    }

    /// Makes the steps of a change, each based on the previous one's result. The first step is not
    /// retried, because its checks do not stay valid for long.
    async fn take_steps(
        &self,
        before: &Configuration,
        steps: Vec<MemberChange>,
    ) -> Result<Configuration, AttemptError> {
        let mut reached = before.clone();
        for (place, step) in steps.into_iter().enumerate() {
            let taken = match place {
                0 => self.propose_step(&reached, step).await,
                _ => self.take_step(&reached, step).await,
            };
            match taken {
                Ok(configuration) => reached = configuration,
                // Another change has built on the first step, which makes the second redundant.
                Err(ChangeError::Conflict) if place > 0 => break,
                Err(error) => return Err(AttemptError::of(error)),
            }
        }
        Ok(reached)
    }

    /// Makes one step, and retries while another change or a leadership transfer is in progress.
    async fn take_step(
        &self,
        before: &Configuration,
        step: MemberChange,
    ) -> Result<Configuration, ChangeError> {
        loop {
            match self.propose_step(before, step.clone()).await {
                Err(
                    ChangeError::InProgress | ChangeError::TransferInProgress | ChangeError::Busy,
                ) => {
                    self.pause(CHANGE_RETRY).await;
                }
                taken => return taken,
            }
        }
    }

    async fn propose_step(
        &self,
        before: &Configuration,
        step: MemberChange,
    ) -> Result<Configuration, ChangeError> {
        self.handle().change_members_if_match(ConfigurationTag::of(before), step).await
    }

    /// Promotes a learner. If it does not catch up in time the promotion is withdrawn, so that it
    /// does not take effect after the client was told of a failure.
    async fn promote(
        &self,
        before: &Configuration,
        steps: Vec<MemberChange>,
        id: u64,
    ) -> Result<(), AttemptError> {
        let Inner { member, timer, .. } = &*self.inner;
        if !member.store.read().members().iter().any(|published| published.id == id) {
            return Err(ApiError::LearnerNotReady.into()); // the learner has not started
        }
        let waits = self.take_steps(before, steps).await?;
        let votes = || member.handle.membership().configuration().voters.contains(&NodeId(id));
        let mut watch = member.handle.watch_membership();
        let promoted = async {
            while !votes() {
                if watch.changed().await.is_none() {
                    std::future::pending::<()>().await; // the member stops; the request's timeout ends the wait
                }
            }
        };
        let timeout = member.election_timeout * PROMOTION_TIMEOUTS;
        if timer.within(timeout, promoted).await.is_some() {
            return Ok(());
        }
        let mut reached = waits;
        // Withdraws the promotion, even if other changes were made meanwhile.
        while let Some(back) = membership::without_promotion(&reached, id) {
            match self.take_step(&reached, back).await {
                Ok(_) => break,
                Err(ChangeError::Conflict) => {
                    self.pause(CHANGE_RETRY).await;
                    reached = member.handle.membership().configuration().clone();
                }
                Err(error) => return Err(AttemptError::of(error)),
            }
        }
        if votes() { Ok(()) } else { Err(ApiError::LearnerNotReady.into()) }
    }
}

/// Logs which members made a change unhealthy. The error cannot name them, because clients compare
/// its text with etcd's.
fn log_refusal(error: ApiError, members: &[Member]) {
    let with = |connection: Connection| {
        let found = members.iter().filter(|member| member.connection == connection);
        found.map(|member| format!("{:x}", member.id)).collect::<Vec<_>>().join(", ")
    };
    if error == ApiError::Unhealthy {
        let (unreachable, just_connected) = (with(Connection::None), with(Connection::Fresh));
        tracing::warn!(
            unreachable,
            just_connected,
            "refused a membership change: unhealthy cluster"
        );
    }
}

/// Why an attempt at a membership change did not take effect.
enum AttemptError {
    /// The configuration is changing, so the change must be recomputed.
    Retry,
    Failed(ApiError),
}

impl AttemptError {
    fn of(error: ChangeError) -> AttemptError {
        AttemptError::Failed(match error {
            ChangeError::Conflict
            | ChangeError::InProgress
            | ChangeError::TransferInProgress
            | ChangeError::Busy => return AttemptError::Retry,
            ChangeError::NoLeader => ApiError::NoLeader,
            ChangeError::InvalidMembership => ApiError::MemberBadUrls,
            ChangeError::RemovedBefore => ApiError::MemberNotFound,
            // A recovering member counts as not started.
            ChangeError::Recovering => ApiError::MemberNotEnoughStarted,
            ChangeError::Stopped => ApiError::Stopped,
            _ => ApiError::TimeoutLeaderFailed,
        })
    }
}

impl From<ApiError> for AttemptError {
    fn from(error: ApiError) -> AttemptError {
        AttemptError::Failed(error)
    }
}

impl<T: Timer> MemberApi for LocalMember<T> {
    async fn propose(&self, command: Command) -> Result<Reply, RequestError> {
        let mut buffer = EntryBuilder::buffer(0);
        command.encode_into(&mut buffer);
        self.propose_and_wait(buffer).await
    }

    fn propose_encoded(
        &self,
        buffer: BytesMut,
    ) -> impl Future<Output = Result<Reply, RequestError>> + Send {
        self.propose_and_wait(buffer)
    }

    async fn read_barrier(&self) -> Result<(), RequestError> {
        if self.is_cut_off() {
            // etcd's clients retry this error on another endpoint.
            return Err(RequestError::TimeoutApplied);
        }
        match self.handle().read_barrier().await {
            Ok(()) => {
                self.set_caught_up();
                Ok(())
            }
            Err(ReadError::Quarantined) => Err(RequestError::Corrupt),
            Err(ReadError::Stopped) => Err(RequestError::Stopped),
            Err(_) => Err(RequestError::Timeout),
        }
    }

    fn store(&self) -> &ReadHandle {
        &self.inner.member.store
    }

    async fn offload<R: Send + 'static>(
        &self,
        work: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        let Inner { member, timer, offloaded, .. } = &*self.inner;
        let permit =
            Arc::clone(offloaded).acquire_owned().await.expect("the semaphore is never closed");
        let store = member.store.clone();
        let work = move || {
            let _permit = permit;
            work(&store)
        };
        timer.offload(work).await
    }

    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        self.inner.timer.offload(work).await
    }

    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        self.inner.timer.draw_secret(secret)
    }

    fn pause(&self, time: Duration) -> Pause {
        let timer = self.inner.timer.clone();
        Box::pin(async move {
            timer.within(time, std::future::pending::<()>()).await;
        })
    }

    async fn export(&self) -> Result<Exported, ApiError> {
        let Inner { member, timer, .. } = &*self.inner;
        let until = timer.now() + member.request_timeout;
        let mut state = loop {
            match self.offload(ReadHandle::export).await {
                Err(KvError::NoSpace) if timer.now() > until => return Err(ApiError::DiskFull),
                Err(KvError::NoSpace) => self.pause(EXPORT_PAUSE).await,
                exported => break exported?,
            }
        };
        if !self.can_be_repaired() {
            state.tolerate_corruption();
        }
        let applied_state = jangada::AppliedState::decode(state.record()).unwrap_or_default();
        let configuration = applied_state.membership.configuration();
        let unconnected = |_| Connection::None;
        let members = membership::members_of(configuration, state.members(), unconnected);
        let removed = applied_state.membership.removed().iter().map(|id| id.0).collect();
        Ok(Exported { term: applied_state.applied.term.0, members, removed, state })
    }

    fn status(&self) -> Status {
        let Inner { member, counts, timer, starting_until, .. } = &*self.inner;
        member.handle.with_status(|status| Status {
            cluster_id: member.cluster_id,
            member_id: member.member_id,
            term: status.soft_state.term.0,
            leader: status.soft_state.leader.map(|leader| leader.0),
            commit_index: status.commit.0,
            applied_index: status.applied_state.applied.index.0,
            startup: self.startup(),
            is_starting: status.leader_changes == 0 && timer.now() < *starting_until,
            is_learner: membership::is_learner(
                status.applied_state.membership.configuration(),
                member.member_id,
            ),
            is_removed: status
                .applied_state
                .membership
                .removed()
                .contains(&NodeId(member.member_id)),
            is_quarantined: status.quarantine.is_some(),
            is_recovering: status.is_recovering,
            leader_changes: status.leader_changes,
            proposals_pending: counts.pending.load(Ordering::Relaxed),
            proposals_failed: counts.failed.load(Ordering::Relaxed),
        })
    }

    fn time_ms(&self) -> u64 {
        let Inner { member, timer, clock, .. } = &*self.inner;
        let entry = member.handle.with_status(|status| {
            let (soft_state, applied_state) = (status.soft_state, &status.applied_state);
            let leads = soft_state.role == RoleKind::Leader;
            EntryTime {
                ms: applied_state.time_ms,
                is_own: leads && applied_state.applied.term == soft_state.term,
            }
        });
        clock.time_ms(entry, timer.now())
    }

    async fn know_time(&self) -> Result<(), RequestError> {
        if self.inner.clock.is_known() { Ok(()) } else { self.renew_time().await }
    }

    async fn renew_time(&self) -> Result<(), RequestError> {
        let Inner { member, timer, .. } = &*self.inner;
        let learnt = async {
            loop {
                match self.learn_time().await {
                    Ok(()) => return Ok(()),
                    Err(LeaderCallError::Stopped) => return Err(RequestError::Stopped),
                    Err(LeaderCallError::NoLeader) => return Err(RequestError::NoLeader),
                    Err(_) => {
                        self.pause(LESSOR_PAUSE).await;
                        // The leader may have just died. This waits until one is confirmed.
                        self.read_barrier().await?;
                    }
                }
            }
        };
        let timeout = member.election_timeout * LEADER_TIMEOUTS;
        timer.within(timeout, learnt).await.unwrap_or(Err(RequestError::NoLeader))
    }

    fn is_disk_full(&self) -> bool {
        lock(&self.inner.disks).is_full()
    }

    fn are_files_missing(&self) -> bool {
        lock(&self.inner.disks).are_files_missing()
    }

    async fn full_disks(&self) -> Vec<u64> {
        let Inner { member, timer, disks, .. } = &*self.inner;
        let is_full = lock(disks).is_full();
        let response = member.handle.call_leader(DiskReport { is_full }.encode());
        let answered = timer.within(member.election_timeout, response).await;
        let response = answered.and_then(Result::ok).and_then(|bytes| DiskResponse::decode(&bytes));
        let mut full = response.map_or_else(Vec::new, |response| response.full);
        if is_full && !full.contains(&member.member_id) {
            full.push(member.member_id);
        }
        full
    }

    fn sizes(&self) -> Sizes {
        let guard = self.inner.member.store.read();
        Sizes {
            allocated: guard.size(),
            in_use: guard.size_in_use(),
            quota: self.inner.member.quota_bytes,
        }
    }

    fn quota(&self) -> Option<u64> {
        Some(self.inner.member.quota_bytes).filter(|quota| *quota > 0)
    }

    async fn renew_leases(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        let count = ids.len();
        self.ask_lessor(&LeaseInternalRequest::Renew(ids), count).await
    }

    async fn leases_remaining(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        let count = ids.len();
        self.ask_lessor(&LeaseInternalRequest::Remaining(ids), count).await
    }

    fn lease_ttl_min(&self) -> i64 {
        self.inner.member.lease_ttl_min
    }

    /// Hashes the member ID, the applied index and a counter. The applied index keeps IDs distinct
    /// across restarts.
    fn new_lease_id(&self) -> i64 {
        let Inner { member, counts, .. } = &*self.inner;
        let number = counts.lease_ids.fetch_add(1, Ordering::Relaxed);
        let place = member.handle.with_status(|status| status.applied_state.applied.index.0);
        let mut id = member.member_id;
        for word in [place, number] {
            id = (id ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            id ^= id >> 32;
        }
        i64::try_from(id >> 1).expect("the highest bit is clear").max(1)
    }

    async fn change_members(&self, change: Change, rules: Rules) -> Result<(), ApiError> {
        let Inner { member, timer, .. } = &*self.inner;
        let changed = timer.within(member.request_timeout, self.change(&change, rules)).await;
        changed.unwrap_or(Err(ApiError::Timeout))
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), ApiError> {
        let Inner { member, timer, disks, .. } = &*self.inner;
        // Writes would pause for an election timeout, and the member would not lead for long.
        if lock(disks).full().contains(&to) {
            let to = NodeId(to);
            tracing::warn!(%to, "refused to transfer leadership to a member with a full disk");
            return Err(ApiError::BadLeaderTransferee);
        }
        let transferred = member.handle.transfer_leadership(Some(NodeId(to)));
        match timer.within(member.request_timeout, transferred).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(TransferError::NoLeader)) => Err(ApiError::NoLeader),
            Some(Err(TransferError::BadTransferee)) => Err(ApiError::BadLeaderTransferee),
            Some(Err(TransferError::TimedOut | TransferError::Replaced)) | None => {
                Err(ApiError::TimeoutLeaderTransfer)
            }
            Some(Err(TransferError::Busy)) => Err(ApiError::TooManyRequests),
            Some(Err(TransferError::Stopped)) => Err(ApiError::Stopped),
            Some(Err(_)) => Err(ApiError::LeaderChanged),
        }
    }

    fn members(&self) -> Vec<Member> {
        let LocalMemberOptions { handle, member_id, .. } = &self.inner.member;
        self.members_by(&handle.with_status(|status| Connectivity::of(*member_id, status)))
    }

    fn expose(&self, exposition: &mut Exposition) {
        self.expose_log_and_store(exposition);
        self.expose_full_disks(exposition);
        self.expose_snapshots(exposition);
        self.expose_peers(exposition);
    }
}

impl<T: Timer> LocalMember<T> {
    /// Whether a restart would replace a corrupt store with a peer's state.
    pub(super) fn can_be_repaired(&self) -> bool {
        !self.are_files_missing() && self.handle().membership().configuration().voters.len() > 1
    }

    pub(super) fn snapshots_installed(&self) -> u64 {
        self.handle().status().snapshots_installed
    }

    fn expose_log_and_store(&self, exposition: &mut Exposition) {
        let LocalMemberOptions { metrics, store, .. } = &self.inner.member;
        let log_bytes = metrics.log_bytes.load(Ordering::Relaxed);
        exposition
            .family(
                "jangada_wal_retained_bytes",
                Kind::Gauge,
                "Bytes of log entries kept for a restart or for followers that lag.",
            )
            .sample(&[], log_bytes);
        exposition
            .family(
                "jangada_backend_lag_bytes",
                Kind::Gauge,
                "Bytes of applied changes that the storage engine has not persisted yet.",
            )
            .sample(&[], store.engine_lag_bytes());
        let cache = store.read().value_cache();
        exposition
            .family(
                "jangada_value_cache_bytes",
                Kind::Gauge,
                "Bytes of evictable values in memory.",
            )
            .sample(&[], cache.bytes);
        exposition
            .family(
                "jangada_value_cache_limit_bytes",
                Kind::Gauge,
                "The part of the memory budget for values.",
            )
            .sample(&[], cache.bytes_max);
        exposition
            .family(
                "jangada_value_cache_evictions_total",
                Kind::Counter,
                "Values that did not fit into memory and were left to the storage engine.",
            )
            .sample(&[], cache.evictions);
        exposition
            .family(
                "jangada_wal_disk_full",
                Kind::Gauge,
                "1 while the log uses its reserve, or waits for disk space.",
            )
            .sample(&[], u8::from(metrics.log_full.load(Ordering::Relaxed)));
        exposition
            .family(
                "etcd_server_heartbeat_send_failures_total",
                Kind::Counter,
                "The total number of leader heartbeat send failures.",
            )
            .sample(&[], metrics.control_queue_full.load(Ordering::Relaxed));
    }

    fn expose_full_disks(&self, exposition: &mut Exposition) {
        let mut family = exposition.family(
            "jangada_disk_full",
            Kind::Gauge,
            "1 while the disk of a member is full. The leader reports all members.",
        );
        let (own, mut full) = (&self.inner.member.member_id, lock(&self.inner.disks).full());
        family.sample(&[("server_id", &format!("{own:x}"))], u8::from(self.is_disk_full()));
        full.retain(|id| id != own);
        for id in full {
            family.sample(&[("server_id", &format!("{id:x}"))], 1);
        }
    }

    fn expose_snapshots(&self, exposition: &mut Exposition) {
        let status = self.node_status();
        transfers::write(&status.snapshots_by_peer, exposition);
        exposition
            .family(
                "etcd_server_snapshot_apply_in_progress_total",
                Kind::Gauge,
                "1 while this member waits for a snapshot, or installs one.",
            )
            .sample(&[], u8::from(status.needs_snapshot));
        exposition
            .family("jangada_snapshots_sent_total", Kind::Counter, "Completed snapshots to peers.")
            .sample(&[], status.snapshots_sent);
        exposition
            .family(
                "jangada_snapshots_installed_total",
                Kind::Counter,
                "Installed snapshots from peers.",
            )
            .sample(&[], status.snapshots_installed);
        exposition
            .family(
                "jangada_needs_snapshot",
                Kind::Gauge,
                "1 while this member serves no requests until it receives a snapshot.",
            )
            .sample(&[], u8::from(status.needs_snapshot));
    }

    fn expose_peers(&self, exposition: &mut Exposition) {
        let local = format!("{:x}", self.inner.member.member_id);
        let mut peers: Vec<_> = self.inner.member.metrics.peers();
        let silent = self.inner.silent.lock().expect("nothing panics under the lock").clone();
        peers.iter_mut().for_each(|stats| stats.up &= !silent.contains(&stats.peer));
        let peers: Vec<_> = peers.iter().map(|stats| (format!("{}", stats.peer), stats)).collect();
        type Figure = fn(&jangada::net::PeerStats) -> u64;
        let by_pair: [(&str, &str, Kind, Figure); 3] = [
            ("etcd_network_known_peers", "The current number of known peers.", Kind::Gauge, |_| 1),
            (
                "etcd_network_active_peers",
                "The current number of active peer connections.",
                Kind::Gauge,
                |stats| u64::from(stats.up),
            ),
            (
                "etcd_network_disconnected_peers_total",
                "The total number of disconnected peers.",
                Kind::Counter,
                |stats| stats.connections_lost,
            ),
        ];
        for (name, help, kind, figure) in by_pair {
            let mut family = exposition.family(name, kind, help);
            for (remote, stats) in &peers {
                family.sample(&[("Local", &local), ("Remote", remote)], figure(stats));
            }
        }
        let by_peer: [(&str, &str, &str, Figure); 4] = [
            (
                "etcd_network_peer_sent_bytes_total",
                "The total number of bytes sent to peers.",
                "To",
                |stats| stats.sent_bytes,
            ),
            (
                "etcd_network_peer_received_bytes_total",
                "The total number of bytes received from peers.",
                "From",
                |stats| stats.received_bytes,
            ),
            (
                "etcd_network_peer_sent_failures_total",
                "The total number of send failures from peers.",
                "To",
                |stats| stats.send_failures,
            ),
            (
                "etcd_network_peer_received_failures_total",
                "The total number of receive failures from peers.",
                "From",
                |stats| stats.receive_failures,
            ),
        ];
        for (name, help, label, figure) in by_peer {
            let mut family = exposition.family(name, Kind::Counter, help);
            for (peer, stats) in &peers {
                family.sample(&[(label, peer)], figure(stats));
            }
        }
    }
}
