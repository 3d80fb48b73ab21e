//! Implements [`Cluster`] over the library's [`Handle`], and proposes commands.

mod changes;
mod clock;
mod disk_driver;
mod disks;
mod exposition;
mod health;
mod tasks;
mod transfers;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jangada::raw::{Handle, LeaderCallError, NodeMetrics, StateMachine};
use jangada::{NodeId, ProposeError, ReadError, TransferError};
use jangada_listen::{Pause, ShutdownSignal};
use jangada_raft::RoleKind;

use crate::application::Application;
use crate::cluster::{Cluster, Startup, Status};
use crate::errors::{MembershipError, RequestError};
use crate::health::Health;
use crate::membership::{self, Change, Connectivity, Member, Rules};
use crate::metrics::Metrics;
use crate::prometheus::Exposition;
use crate::runtime::{Runtime, TokioRuntime};
use crate::traces::{self, ProposalSpans};
use clock::{ClusterClock, EntryTime};
use disks::{DiskReport, DiskResponse, Disks, Shortage};
pub(crate) use health::report;
pub use tasks::cluster_tasks;

/// The reply to a command of the application `A`.
type Reply<A> = <<A as Application>::Machine as StateMachine>::Reply;

/// The member that runs in this process, with its application. Clones share the same state.
pub struct LocalMember<A: Application, R = TokioRuntime> {
    inner: Arc<Inner<A, R>>,
}

impl<A: Application, R> Clone for LocalMember<A, R> {
    fn clone(&self) -> Self {
        LocalMember { inner: Arc::clone(&self.inner) }
    }
}

impl<A: Application, R> std::fmt::Debug for LocalMember<A, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalMember").finish_non_exhaustive()
    }
}

struct Inner<A: Application, R> {
    member: LocalMemberOptions<A::Machine>,
    application: A,
    runtime: R,
    shutdown: ShutdownSignal,
    /// See [`Status::is_starting`].
    starting_until: Duration,
    /// Whether a status has shown that this member can serve.
    has_served: AtomicBool,
    /// The library's lease time at the last reading, and the [lease time](LocalMember::lease_time).
    lease_time: Mutex<(Duration, Duration)>,
    counts: Counts,
    disks: Mutex<Disks>,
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
}

/// A running member and its settings.
pub struct LocalMemberOptions<M: StateMachine> {
    /// The library's handle to this member.
    pub handle: Handle<M>,
    /// Metrics that the library keeps.
    pub node_metrics: Arc<NodeMetrics>,
    /// Metrics that the monitors and the fronts keep.
    pub metrics: Arc<Metrics>,
    /// What the member may lack after its start.
    pub startup: Startup,
    /// The cluster ID.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The minimum election timeout.
    pub election_timeout: Duration,
    /// The request timeout. Must equal the library's `Options::leader_wait_us`, after which reads
    /// and writes fail.
    pub request_timeout: Duration,
    /// The largest command that is copied for a retry after a leadership transfer; 0 disables
    /// retries.
    pub retry_bytes_max: usize,
}

impl<M: StateMachine> std::fmt::Debug for LocalMemberOptions<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalMemberOptions")
            .field("cluster_id", &self.cluster_id)
            .field("member_id", &self.member_id)
            .finish_non_exhaustive()
    }
}

fn lock(disks: &Mutex<Disks>) -> MutexGuard<'_, Disks> {
    disks.lock().expect("the rules about disks do not panic")
}

#[derive(Debug, Default)]
struct Counts {
    /// Proposals in flight.
    pending: AtomicU64,
    /// Proposals that have failed since the start.
    failed: AtomicU64,
}

/// Counts a proposal as in flight until it is dropped.
struct Pending<'a>(&'a AtomicU64);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<A: Application, R: Runtime> LocalMember<A, R> {
    /// Wraps a running member. `runtime` measures timeouts.
    #[must_use]
    pub fn new(member: LocalMemberOptions<A::Machine>, application: A, runtime: R) -> Self {
        let (clock, caught_up, changing) = Default::default();
        let disks = Disks::default();
        let counts = Counts::default();
        LocalMember {
            inner: Arc::new(Inner {
                starting_until: runtime.now() + STARTING_TIMEOUTS * member.election_timeout,
                has_served: AtomicBool::new(false),
                lease_time: Mutex::default(),
                is_store_hung: AtomicBool::new(false),
                member,
                application,
                runtime,
                shutdown: ShutdownSignal::default(),
                counts,
                is_disk_cut_off: disks.cut_off_flag(),
                disks: Mutex::new(disks),
                silent: Mutex::default(),
                clock,
                caught_up,
                changing,
            }),
        }
    }

    /// The replicated state.
    #[must_use]
    pub fn application(&self) -> &A {
        &self.inner.application
    }

    /// The library's handle to this member.
    #[must_use]
    pub fn handle(&self) -> &Handle<A::Machine> {
        &self.inner.member.handle
    }

    /// How long a request may take.
    #[must_use]
    pub fn request_timeout(&self) -> Duration {
        self.inner.member.request_timeout
    }

    /// The minimum election timeout.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.inner.member.election_timeout
    }

    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        &self.inner.member.metrics
    }

    pub(crate) fn node_metrics(&self) -> &NodeMetrics {
        &self.inner.member.node_metrics
    }

    /// The term in which this member leads and has applied an entry of its own. From then on it has
    /// applied all that earlier leaders committed.
    #[must_use]
    pub fn leads_in(&self) -> Option<u64> {
        let (soft_state, applied) =
            self.handle().with_status(|status| (status.soft_state, status.applied_state.applied));
        let leads = soft_state.role == RoleKind::Leader && applied.term == soft_state.term;
        leads.then_some(soft_state.term.0)
    }

    /// The clock by which a leader ends leases and sessions. It advances with the library's
    /// [lease time](jangada::raw::Status::lease_time_us), so only within one term of leadership is
    /// a difference meaningful. Read it after the read barrier of a renewal.
    ///
    /// The task that takes renewals must read it several times a second. A longer gap counts as one
    /// election timeout, because that task was held up and has taken no renewals meanwhile.
    #[must_use]
    pub fn lease_time(&self) -> Duration {
        let mut state = self.inner.lease_time.lock().expect("nothing panics under the lock");
        let (last, total) = &mut *state;
        let now = Duration::from_micros(self.handle().with_status(|status| status.lease_time_us));
        *total += now.saturating_sub(std::mem::replace(last, now)).min(self.election_timeout());
        *total
    }

    /// Whether a restart would replace a corrupt store with a peer's state.
    #[must_use]
    pub fn can_be_repaired(&self) -> bool {
        !self.are_files_missing() && self.handle().membership().configuration().voters.len() > 1
    }

    /// How many snapshots this member has installed since its start.
    #[must_use]
    pub fn snapshots_installed(&self) -> u64 {
        self.handle().status().snapshots_installed
    }

    /// Records that this member's data was deleted or moved. Its disk counts as full from then on.
    pub fn set_files_missing(&self) {
        lock(&self.inner.disks).set_files_missing();
    }

    /// Whether this member leads, and refuses writes because no quorum has space.
    #[must_use]
    pub fn is_quorum_full(&self) -> bool {
        lock(&self.inner.disks).is_quorum_full()
    }

    /// Whether a full or hung disk keeps this member from applying entries. Requests then fail at
    /// once instead of timing out, so that their clients try another member.
    pub(crate) fn is_cut_off(&self) -> bool {
        let follows = |status: &jangada::raw::Status| status.soft_state.role != RoleKind::Leader;
        let is_blocked = self.node_metrics().log_blocked.load(Ordering::Relaxed);
        is_blocked && self.handle().with_status(follows)
            || self.is_store_hung()
            || self.inner.is_disk_cut_off.load(Ordering::Relaxed)
    }

    fn is_store_hung(&self) -> bool {
        self.inner.is_store_hung.load(Ordering::Relaxed)
    }

    pub(crate) fn set_store_hung(&self, is_hung: bool) {
        self.inner.is_store_hung.store(is_hung, Ordering::Relaxed);
    }

    pub(crate) fn set_silent(&self, peers: Vec<NodeId>) {
        *self.inner.silent.lock().expect("nothing panics under the lock") = peers;
    }

    pub(crate) fn node_status(&self) -> jangada::raw::Status {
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

    /// Proposes a command and waits until this member has applied it. After a timeout or
    /// [`RequestError::InDoubt`], the command may still take effect. `version` is that of the
    /// command's encoding.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn propose_and_wait(
        &self,
        buffer: BytesMut,
        version: u16,
    ) -> Result<Reply<A>, RequestError> {
        let Inner { member, runtime, counts, .. } = &*self.inner;
        let LocalMemberOptions { handle, request_timeout, .. } = member;
        if self.is_cut_off() {
            let is_hung = self.is_store_hung();
            return Err(if is_hung { RequestError::NotProposed } else { RequestError::DiskFull });
        }
        counts.pending.fetch_add(1, Ordering::Relaxed);
        let _pending = Pending(&counts.pending);
        let retry_copy = (buffer.len() <= member.retry_bytes_max).then(|| buffer.clone());
        let began = runtime.now();
        let is_late = || runtime.now() + EXPIRY_MARGIN >= began + *request_timeout;
        // The library times out each attempt, so no timer is needed.
        let answer = match traces::is_traced() {
            false => handle.propose_buffer(buffer, version).await,
            true => Box::pin(self.propose_traced(buffer, version)).await,
        };
        let answer = match (answer, retry_copy) {
            // Boxed to keep every put's future small.
            (Err(ProposeError::NoLeader), Some(copy)) if !is_late() => {
                Box::pin(self.retry_proposal(copy, version, &is_late)).await
            }
            (answer, _) => answer,
        };
        let answer = answer.map_err(|error| match error {
            ProposeError::NoLeader | ProposeError::TermEnded => RequestError::NotProposed,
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
            // The applied entry follows all that were committed before this member started.
            Ok(_) => self.set_caught_up(),
            Err(_) => {
                counts.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        answer
    }

    /// Proposes a command, and adds its stages to the call's trace.
    async fn propose_traced(
        &self,
        buffer: BytesMut,
        version: u16,
    ) -> Result<Reply<A>, ProposeError> {
        let mut spans = ProposalSpans::default();
        let answer = self.handle().propose_observed(buffer, version, &spans.stages).await;
        spans.is_applied = answer.is_ok();
        answer
    }

    /// Repeats a proposal that was rejected during a leadership transfer. Such a proposal never
    /// takes effect, so a retry cannot apply it twice.
    async fn retry_proposal(
        &self,
        buffer: BytesMut,
        version: u16,
        is_late: impl Fn() -> bool,
    ) -> Result<Reply<A>, ProposeError> {
        let Inner { member, .. } = &*self.inner;
        for _ in 0..PROPOSAL_RETRIES_MAX {
            self.pause(LEADER_PAUSE).await;
            match member.handle.propose_buffer(buffer.clone(), version).await {
                Err(ProposeError::NoLeader) if !is_late() => {}
                answer => return answer,
            }
        }
        Err(ProposeError::NoLeader)
    }
}

/// A write that fails within this time before the request timeout counts as timed out. The library
/// measures from the start of its iteration, so its timeout can end slightly before ours.
const EXPIRY_MARGIN: Duration = Duration::from_millis(250);

/// For how many election timeouts a member counts as starting: long enough for members that are
/// started together to elect a leader.
const STARTING_TIMEOUTS: u32 = 5;

/// The delay before a proposal is retried. A leadership transfer takes some milliseconds.
const LEADER_PAUSE: Duration = Duration::from_millis(5);

/// The most retries of a proposal. Together they last a second, the default election timeout.
/// A transfer takes at most one election timeout.
const PROPOSAL_RETRIES_MAX: usize = 200;

/// The delay before a failed leader call is retried: shorter than an election, and about as long as
/// a leadership transfer.
const LEADER_CALL_PAUSE: Duration = Duration::from_millis(20);

/// For how many election timeouts a request waits for the leader's time, by which tokens expire. An
/// ordinary election takes less than one.
const LEADER_TIMEOUTS: u32 = 2;

impl<A: Application, R: Runtime> LocalMember<A, R> {
    /// Sets the cluster clock to the leader's time, with a single leader call.
    ///
    /// # Errors
    /// The call failed, or its response is malformed.
    pub async fn learn_time(&self) -> Result<(), LeaderCallError> {
        let Inner { member, runtime, clock, .. } = &*self.inner;
        let answer = member.handle.call_leader(Bytes::from_static(clock::QUESTION)).await?;
        let time_ms = clock::decode(&answer).ok_or(LeaderCallError::InDoubt)?;
        clock.set(time_ms, runtime.now());
        Ok(())
    }
}

impl<A: Application, R: Runtime> Runtime for LocalMember<A, R> {
    fn within<F>(
        &self,
        after: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + Send
    where
        F: Future<Output: Send> + Send,
    {
        self.inner.runtime.within(after, future)
    }

    fn pause(&self, time: Duration) -> Pause {
        self.inner.runtime.pause(time)
    }

    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send {
        self.inner.runtime.compute(work)
    }

    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        self.inner.runtime.draw_secret(secret)
    }

    fn now(&self) -> Duration {
        self.inner.runtime.now()
    }
}

impl<A: Application, R: Runtime> Cluster for LocalMember<A, R> {
    async fn read_barrier(&self) -> Result<(), RequestError> {
        if self.is_cut_off() {
            // Clients retry this error on another endpoint.
            return Err(RequestError::TimeoutApplied);
        }
        let barrier = match traces::is_traced() {
            false => self.handle().read_barrier().await,
            true => Box::pin(traces::read_index(self.handle().read_barrier())).await,
        };
        match barrier {
            Ok(()) => {
                self.set_caught_up();
                Ok(())
            }
            Err(ReadError::Quarantined) => Err(RequestError::Corrupt),
            Err(ReadError::Stopped) => Err(RequestError::Stopped),
            Err(_) => Err(RequestError::Timeout),
        }
    }

    fn health(&self) -> Health {
        health::health(self)
    }

    fn status(&self) -> Status {
        let Inner { member, counts, runtime, starting_until, has_served, .. } = &*self.inner;
        let is_cut_off = self.is_cut_off();
        let is_starting = |can_serve: bool| {
            if has_served.load(Ordering::Relaxed) {
                return false;
            }
            has_served.fetch_or(can_serve, Ordering::Relaxed);
            !can_serve && runtime.now() < *starting_until
        };
        member.handle.with_status(|status| Status {
            cluster_id: member.cluster_id,
            member_id: member.member_id,
            term: status.soft_state.term.0,
            leader: status.soft_state.leader.map(|leader| leader.0),
            can_serve: status.can_serve && !is_cut_off,
            had_leader_lately: status.leader_contact_us.is_some_and(|contact_us| {
                Duration::from_micros(status.now_us - contact_us) < member.election_timeout
            }),
            commit_index: status.commit.0,
            applied_index: status.applied_state.applied.index.0,
            startup: self.startup(),
            is_starting: is_starting(status.can_serve),
            is_learner: membership::is_learner(
                status.applied_state.membership.configuration(),
                member.member_id,
            ),
            is_removed: status
                .applied_state
                .membership
                .removed()
                .contains(&NodeId(member.member_id)),
            is_quarantined: status.refuses_requests(),
            is_recovering: status.is_recovering,
            holds_version: status.holds_version,
            leader_changes: status.leader_changes,
            proposals_pending: counts.pending.load(Ordering::Relaxed),
            proposals_failed: counts.failed.load(Ordering::Relaxed),
        })
    }

    fn first_start_wait(&self) -> Option<String> {
        self.metrics().journal.get()?.own_wait()
    }

    fn time_ms(&self) -> u64 {
        let Inner { member, runtime, clock, .. } = &*self.inner;
        let entry = member.handle.with_status(|status| {
            let (soft_state, applied_state) = (status.soft_state, &status.applied_state);
            let leads = soft_state.role == RoleKind::Leader;
            EntryTime {
                ms: applied_state.time_ms,
                is_own: leads && applied_state.applied.term == soft_state.term,
            }
        });
        clock.time_ms(entry, runtime.now())
    }

    async fn know_time(&self) -> Result<(), RequestError> {
        if self.inner.clock.is_known() { Ok(()) } else { self.renew_time().await }
    }

    async fn renew_time(&self) -> Result<(), RequestError> {
        let Inner { member, runtime, .. } = &*self.inner;
        let learnt = async {
            loop {
                match self.learn_time().await {
                    Ok(()) => return Ok(()),
                    Err(LeaderCallError::Stopped) => return Err(RequestError::Stopped),
                    Err(LeaderCallError::NoLeader) => return Err(RequestError::NoLeader),
                    Err(_) => {
                        self.pause(LEADER_CALL_PAUSE).await;
                        // The leader may have just died. This waits until one is confirmed.
                        self.read_barrier().await?;
                    }
                }
            }
        };
        let timeout = member.election_timeout * LEADER_TIMEOUTS;
        runtime.within(timeout, learnt).await.unwrap_or(Err(RequestError::NoLeader))
    }

    fn is_disk_full(&self) -> bool {
        lock(&self.inner.disks).shortage() == Some(Shortage::Disk)
    }

    fn lacks_space(&self) -> bool {
        lock(&self.inner.disks).shortage().is_some()
    }

    fn are_files_missing(&self) -> bool {
        lock(&self.inner.disks).are_files_missing()
    }

    async fn full_disks(&self) -> Vec<u64> {
        let Inner { member, runtime, disks, .. } = &*self.inner;
        let shortage = lock(disks).shortage();
        let response = member.handle.call_leader(DiskReport { shortage }.encode());
        let answered = runtime.within(member.election_timeout, response).await;
        let response = answered.and_then(Result::ok).and_then(|bytes| DiskResponse::decode(&bytes));
        let mut full = response.map_or_else(Vec::new, |response| response.full);
        if shortage.is_some() && !full.contains(&member.member_id) {
            full.push(member.member_id);
        }
        full
    }

    async fn change_members(&self, change: Change, rules: Rules) -> Result<(), MembershipError> {
        let Inner { member, runtime, .. } = &*self.inner;
        let changed = runtime.within(member.request_timeout, self.change(&change, rules)).await;
        changed.unwrap_or(Err(RequestError::Timeout.into()))
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), MembershipError> {
        let Inner { member, runtime, disks, .. } = &*self.inner;
        // Writes would pause for an election timeout, and the member would not lead for long.
        if lock(disks).full().contains(&to) {
            let to = NodeId(to);
            tracing::warn!(%to, "refused to transfer leadership to a member that lacks space");
            return Err(MembershipError::BadTransferee);
        }
        let transferred = member.handle.transfer_leadership(Some(NodeId(to)));
        match runtime.within(member.request_timeout, transferred).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(TransferError::NoLeader)) => Err(RequestError::NoLeader.into()),
            Some(Err(TransferError::BadTransferee)) => Err(MembershipError::BadTransferee),
            Some(Err(TransferError::TimedOut | TransferError::Replaced)) | None => {
                Err(MembershipError::TransferTimeout)
            }
            Some(Err(TransferError::Busy)) => Err(RequestError::Busy.into()),
            Some(Err(TransferError::Stopped)) => Err(RequestError::Stopped.into()),
            Some(Err(_)) => Err(RequestError::LeaderChanged.into()),
        }
    }

    fn members(&self) -> Vec<Member> {
        let LocalMemberOptions { handle, member_id, .. } = &self.inner.member;
        self.members_by(&handle.with_status(|status| Connectivity::of(*member_id, status)))
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.inner.shutdown
    }

    fn expose(&self, exposition: &mut Exposition) {
        self.expose_log(exposition);
        self.application().expose(exposition);
        self.expose_full_disks(exposition);
        self.expose_membership(exposition);
        self.expose_version(exposition);
        self.expose_clock(exposition);
        self.expose_snapshots(exposition);
        self.expose_peers(exposition);
    }
}
