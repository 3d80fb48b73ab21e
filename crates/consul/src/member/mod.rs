//! Runs transactions on a member.
//!
//! A transaction first runs on the thread of its connection, where it may use only data that is in
//! memory. Nearly all transactions finish there. One that needs another thread, more memory or the
//! cluster time fails with [`Error::Needs`]. The member then obtains that resource, and runs the
//! transaction again from its start.

mod audit;
mod reserve;
mod turns;
mod views;
mod writes;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use jangada_kv::KvError;
use jangada_listen::{Grant, Limiter, Limits, Resource, ResponseMemory, Share, ShutdownSignal};
use jangada_ops::audit::AuditLog;
use jangada_ops::backup::Lineage;
use jangada_ops::{RequestError, Startup};
use jangada_store::MemberApi;
use tokio::sync::Notify;

use crate::error::{Error, Need, Result};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::state::agents::MemberUrls;
use crate::storage::{Ages, Budget, Identity, Indexes, Plan, Transaction};
#[cfg(test)]
pub(crate) use views::View;
use views::Views;
pub(crate) use views::Wait;

/// The most attempts to run a transaction to its end. Obtaining a thread, memory and the time can
/// each cost an attempt, and so does each compaction or change of roles that overtakes the
/// transaction.
const RUNS_MAX: usize = 16;

/// The least time between two warnings of a kind. Every probe could cause one.
const WARNING_INTERVAL_MS: u64 = 30_000;

/// The state that the requests and the background tasks of a member share.
pub(crate) struct Member<B> {
    pub(crate) api: B,
    pub(crate) settings: Arc<Settings>,
    pub(crate) metrics: Arc<Metrics>,
    /// The caller of the leader's background work, which no role restricts. It has a limiter of its
    /// own, so that no client can keep a session from expiring.
    pub(crate) itself: Caller,
    spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
    audit_log: Option<AuditLog>,
    views: Views,
    indexes: Arc<Indexes>,
    /// When this member last knew a leader, in milliseconds of its own clock.
    leader_seen_ms: AtomicU64,
    /// Whether this member could not serve at the last [tick](Member::tick).
    is_cut_off: AtomicBool,
    /// Wakes the blocking queries when the member becomes cut off, because they would hear of no
    /// further change.
    cut_off: Notify,
    ages: Mutex<Ages>,
    reserve: Mutex<reserve::Ledger>,
    /// What this member has heard of the others' URLs.
    urls: Mutex<MemberUrls>,
    failed_updates: Warnings,
    /// The cluster's origin, once this member has read it. It never changes.
    origin: OnceLock<u64>,
}

impl<B> std::fmt::Debug for Member<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// A process that serves Consul's clients: a member, or an agent.
pub(crate) trait Server: Send + Sync + 'static {
    fn settings(&self) -> &Settings;

    fn shutdown(&self) -> &ShutdownSignal;
}

impl<B: MemberApi> Server for Member<B> {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn shutdown(&self) -> &ShutdownSignal {
        self.api.shutdown()
    }
}

/// Limits one kind of warning to one in [`WARNING_INTERVAL_MS`].
#[derive(Default)]
pub(crate) struct Warnings {
    quiet_until_ms: AtomicU64,
}

impl Warnings {
    /// Whether to log the warning `now`.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        let now_ms = now.as_millis() as u64;
        let next = |until_ms| (until_ms <= now_ms).then_some(now_ms + WARNING_INTERVAL_MS);
        self.quiet_until_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}

/// The client on whose behalf a transaction runs, or the member itself.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) identity: Identity,
    pub(crate) remote: Option<SocketAddr>,
    /// The limiter's share that the caller's memory and work are charged to.
    pub(crate) share: Share,
}

impl Caller {
    /// Returns an anonymous caller. A request with a token replaces the identity later.
    pub(crate) fn new(remote: SocketAddr, share: Share) -> Caller {
        Caller { identity: Identity::Anonymous, remote: Some(remote), share }
    }

    /// Fails if a blocking query would take one of the last connections, which agents need for
    /// their leases, and other clients for their first requests.
    pub(crate) fn require_lasting_connection(&self) -> Result<()> {
        if self.share.may_stay() {
            return Ok(());
        }
        let text = "Too many blocking queries wait here, and this client has its share; try later";
        Err(Error::Refused(http::StatusCode::TOO_MANY_REQUESTS, text.to_owned()))
    }
}

/// How recent the state must be that a read sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consistency {
    /// The read sees all writes that were acknowledged before it began.
    Linearizable,
    /// The read sees whatever this member has applied.
    Stale,
    /// Linearizable, or stale without a leader if this member lost that so recently (`max_stale`).
    NoOlderThan(Duration),
}

/// For how long a member that is cut off may still believe in its leader, at the default timers.
const LEADER_LOSS_NOTICED: Duration = Duration::from_secs(6);

/// The body of a transaction. It may run several times, so it must have no other effects.
pub(crate) type Work<T> = Arc<dyn Fn(&mut Transaction<'_>) -> Result<T> + Send + Sync>;

/// Wraps a closure as a [`Work`]. Unlike `Arc::new`, this lets the compiler infer the type of the
/// closure's argument.
pub(crate) fn work<T>(
    body: impl Fn(&mut Transaction<'_>) -> Result<T> + Send + Sync + 'static,
) -> Work<T> {
    Arc::new(body)
}

impl<B: MemberApi> Member<B> {
    pub(crate) fn new(
        api: B,
        settings: Settings,
        spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
        audit_log: Option<AuditLog>,
        metrics: Arc<Metrics>,
    ) -> Member<B> {
        let views = Views::new(settings.cache_bytes);
        let indexes = Arc::new(Indexes::new(settings.cache_bytes as usize));
        let leader_seen_ms = AtomicU64::new(api.now().as_millis() as u64);
        let share = Limiter::new(&Limits::least()).local_share();
        Member {
            itself: Caller { identity: Identity::Member, remote: None, share },
            api,
            settings: Arc::new(settings),
            metrics,
            spawn,
            audit_log,
            views,
            indexes,
            leader_seen_ms,
            is_cut_off: AtomicBool::new(false),
            cut_off: Notify::new(),
            ages: Mutex::default(),
            reserve: Mutex::default(),
            urls: Mutex::default(),
            failed_updates: Warnings::default(),
            origin: OnceLock::new(),
        }
    }

    /// Tracks whether this member has a leader and how old its revisions are, and drops the cached
    /// views during a quarantine. Must be called several times a second.
    pub(crate) fn tick(&self) {
        let status = self.api.status();
        let revision = self.api.store().read().revision();
        self.ages().note(revision, self.api.now());
        if status.has_leader() {
            self.leader_seen_ms.store(self.api.now().as_millis() as u64, Ordering::Relaxed);
        }
        let is_cut_off = status.is_unavailable();
        if !self.is_cut_off.swap(is_cut_off, Ordering::Relaxed) && is_cut_off {
            self.cut_off.notify_waiters();
        }
        // A quarantined member's store is wrong. The repair replaces the store without a new
        // revision, so a view of the wrong data would still look current.
        if status.is_quarantined {
            self.views.clear();
        }
    }

    /// Returns for how long this member has known no leader, or `None` if it knows one. Clients
    /// that allow stale reads use this time to limit the age of an answer.
    pub(crate) fn time_without_leader(&self) -> Option<Duration> {
        let seen = || Duration::from_millis(self.leader_seen_ms.load(Ordering::Relaxed));
        (!self.api.status().has_leader()).then(|| self.api.now().saturating_sub(seen()))
    }

    fn ages(&self) -> MutexGuard<'_, Ages> {
        self.ages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a transaction the ages of all revisions so far, after the pause that it has asked for.
    async fn update_ages(&self, budget: &mut Budget, pause: Duration) {
        if !pause.is_zero() {
            self.api.pause(pause).await;
        }
        let revision = self.api.store().read().revision();
        let ages = budget.ages.get_or_insert_with(|| Box::new(self.ages().clone()));
        ages.note_exactly(revision, self.api.now());
    }

    /// Records the URLs that another member has told, and returns those of all present members.
    ///
    /// They are not in the store, where a client could forge them and so collect the agents'
    /// tokens, and where a restore would bring back old ones.
    pub(crate) fn merge_urls(&self, mut heard: MemberUrls) -> MemberUrls {
        heard.insert(self.api.status().member_id, self.settings.own_urls.clone());
        heard.retain(|_, urls| !urls.is_empty());
        let members = self.api.members();

        let mut known = self.urls.lock().unwrap_or_else(PoisonError::into_inner);
        known.append(&mut heard);
        let urls_of = |id| known.get(&id).cloned().unwrap_or_default();
        *known = members.iter().map(|member| (member.id, urls_of(member.id))).collect();
        known.clone()
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    /// The cluster's [origin](Lineage::origin), unless this member has yet to apply it.
    pub(crate) fn origin(&self) -> Option<u64> {
        if let Some(origin) = self.origin.get() {
            return Some(*origin);
        }
        let origin = Lineage::decode(&self.api.store().read().lineage()).ok()?.origin?;
        Some(*self.origin.get_or_init(|| origin))
    }

    /// Logs why the leader cannot update checks or sessions, at most once in
    /// [`WARNING_INTERVAL_MS`].
    pub(crate) fn warn_of_failed_update(&self, reason: &dyn std::fmt::Display) {
        if self.failed_updates.is_due(self.api.now()) {
            tracing::warn!(%reason, "the leader cannot update Consul's checks or sessions");
        }
    }

    /// Returns the current term if this member is the leader. A standby cluster takes no writes, so
    /// its leader gets `None` too.
    pub(crate) fn leads_in(&self) -> Option<u64> {
        let status = self.api.status();
        let leads = status.leader == Some(status.member_id);
        (leads && self.api.store().read().standby_epoch().is_none()).then_some(status.term)
    }

    /// Whether a read needs no quorum now.
    fn may_be_stale(&self, consistency: Consistency) -> bool {
        match consistency {
            Consistency::Linearizable => false,
            Consistency::Stale => true,
            Consistency::NoOlderThan(age_max) => {
                self.time_without_leader().is_some_and(|time| time + LEADER_LOSS_NOTICED <= age_max)
            }
        }
    }

    /// Waits until this member's state is recent enough for a read.
    pub(crate) async fn catch_up(&self, consistency: Consistency) -> Result<()> {
        if self.may_be_stale(consistency) {
            let status = self.api.status();
            if status.is_quarantined {
                return Err(RequestError::Corrupt.into());
            }
            // A member that is still catching up after its start needs a barrier even for a stale
            // read. It may lack writes that it has shown before, or not know yet that
            // authentication is enabled.
            if matches!(status.startup, Startup::CaughtUp | Startup::Complete) {
                return Ok(());
            }
        }
        self.api.read_barrier().await.map_err(|error| match self.api.status().has_leader() {
            false => RequestError::NoLeader.into(),
            true => error.into(),
        })
    }

    /// Runs a transaction against this member's state, without a read barrier, and discards its
    /// writes.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
    ) -> Result<T> {
        self.run(caller, work).await.0
    }

    /// As [`Member::read`], but also returns the plan with the transaction's reads, writes and
    /// memory. Repeats the transaction with a larger budget for as long as it needs one, up to
    /// [`RUNS_MAX`] attempts.
    async fn run<T: Send + 'static>(&self, caller: &Caller, work: &Work<T>) -> (Result<T>, Plan) {
        let mut runs = 1;
        let memory = ResponseMemory::new(&caller.share);
        let is_limited = caller.identity != Identity::Member;
        let indexes = Arc::clone(&self.indexes);
        let mut budget =
            Budget { has_thread: false, memory, is_limited, time_ms: None, ages: None, indexes };
        loop {
            let (result, plan);
            (result, plan, budget) = match budget.has_thread {
                true => Box::pin(self.run_on_thread(caller, work, budget)).await,
                false => run_once(self.api.store(), &caller.identity, work, budget),
            };
            match result {
                _ if runs == RUNS_MAX => return (result, plan),
                Err(Error::Needs(Need::Thread)) => budget.has_thread = true,
                Err(Error::Needs(Need::Memory)) => {
                    drop(plan);
                    Box::pin(budget.memory.wait()).await;
                }
                Err(Error::Needs(Need::Time)) => match Box::pin(self.api.know_time()).await {
                    Ok(()) => budget.time_ms = Some(self.api.time_ms()),
                    Err(error) => return (Err(error.into()), plan),
                },
                Err(Error::Needs(Need::Ages { pause })) => {
                    Box::pin(self.update_ages(&mut budget, pause)).await;
                }
                // The next attempt begins at the current revision, and with the current roles.
                Err(Error::Store(KvError::Compacted | KvError::AuthOldRevision)) => {}
                result => return (result, plan.with_memory(budget.memory)),
            }
            runs += 1;
        }
    }

    /// Runs one attempt on a thread that may block, once the limiter has a slot for a disk read.
    async fn run_on_thread<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
        budget: Budget,
    ) -> (Result<T>, Plan, Budget) {
        let thread = caller.share.reserve(Resource::DiskReads, 1).await;
        self.compute_once(caller.identity.clone(), work.clone(), budget, thread).await
    }

    /// Passes one attempt to a thread. This is not part of [`Member::run_on_thread`], because Rust
    /// 1.90 cannot prove that an `async fn` which holds the closure is `Send`.
    fn compute_once<T: Send + 'static>(
        &self,
        identity: Identity,
        work: Work<T>,
        budget: Budget,
        thread: Grant,
    ) -> impl Future<Output = (Result<T>, Plan, Budget)> + Send {
        let store = self.api.store().clone();
        // The thread continues even if the request is cancelled, so the closure owns the slot.
        self.api.compute(move || (run_once(&store, &identity, &work, budget), thread).0)
    }

    /// Returns the name of the caller's user, or `None` unless authentication is enabled and the
    /// caller has a token that this member knows.
    pub(crate) async fn user_of(&self, caller: &Caller) -> Option<String> {
        if !matches!(caller.identity, Identity::Token(_)) || !self.api.store().is_auth_enabled() {
            return None;
        }

        // Every transaction begins by looking up its user, so an empty one will do.
        let (_, plan) = Box::pin(self.run(caller, &work(|_| Ok(())))).await;
        plan.user.map(|auth| auth.user)
    }
}

/// Runs one attempt of a transaction as `identity`. Returns the budget too, for the next attempt.
fn run_once<T>(
    store: &jangada_kv::ReadHandle,
    identity: &Identity,
    work: &Work<T>,
    mut budget: Budget,
) -> (Result<T>, Plan, Budget) {
    let mut txn = Transaction::begin(store, &mut budget);
    let result = txn.identify(identity).and_then(|()| work(&mut txn));
    // The last writes have not been counted yet.
    let result = result.and_then(|result| txn.check_budget().map(|()| result));
    let plan = txn.finish();
    (result, plan, budget)
}

/// Returns the host and the port of a member's first peer URL.
pub(crate) fn peer_address(member: &jangada_ops::membership::Member) -> Option<(String, u16)> {
    let url: jangada_ops::Url = member.peer_urls.first()?.parse().ok()?;
    let host = if url.host() == "localhost" { "127.0.0.1" } else { url.host() };
    Some((host.to_owned(), url.port()))
}
