//! Runs transactions on a member.
//!
//! A transaction first runs on the thread of its connection, with only what is in memory. Nearly
//! all finish there. One that needs more says so, and runs again once it has it.

mod audit;
mod views;
mod writes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use jangada_kv::KvError;
use jangada_listen::{Resource, Share};
use jangada_ops::audit::AuditLog;
use jangada_ops::{RequestError, Startup};
use jangada_store::MemberApi;
use tokio::sync::Notify;

use crate::error::{Error, Need, Result};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::storage::{Identity, Means, Plan, Transaction};
use views::Views;
pub(crate) use views::Wait;

/// How often a transaction runs before it gives up. It needs three runs to get all its means, and
/// another for each compaction or change of roles that overtakes it.
const RUNS_MAX: usize = 16;

/// After how long without a leader a member counts as cut off: several elections at the default
/// timeout.
const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// The least time between two warnings about the leader's work.
const WARNING_INTERVAL_MS: u64 = 30_000;

/// What the requests and the background tasks of a member share.
pub(crate) struct Member<B> {
    pub(crate) api: B,
    pub(crate) settings: Arc<Settings>,
    pub(crate) metrics: Arc<Metrics>,
    spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
    audit_log: Option<AuditLog>,
    views: Views,
    /// When this member last knew a leader, in milliseconds of its own clock.
    leader_seen_ms: AtomicU64,
    /// Whether that is more than [`CUT_OFF_AFTER`] ago.
    is_cut_off: AtomicBool,
    /// Ends the waiting queries when it becomes so. They would hear of no change any more.
    cut_off: Notify,
    /// Before this time of its clock, in milliseconds, the leader logs no further warning.
    quiet_until_ms: AtomicU64,
}

impl<B> std::fmt::Debug for Member<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// For whom the member works.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) identity: Identity,
    pub(crate) remote: Option<SocketAddr>,
    /// Whom the work counts for in the limiter.
    pub(crate) share: Share,
}

impl Caller {
    pub(crate) const MEMBER: Caller =
        Caller { identity: Identity::Member, remote: None, share: Share::UNLIMITED };

    /// A client that has shown no token so far.
    pub(crate) fn new(remote: SocketAddr, share: Share) -> Caller {
        Caller { identity: Identity::Anonymous, remote: Some(remote), share }
    }
}

/// What a read must reflect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consistency {
    /// All writes that were acknowledged before it began.
    Linearizable,
    /// Whatever this member has applied.
    Stale,
}

/// The body of a transaction. It may run several times.
pub(crate) type Work<T> = Arc<dyn Fn(&mut Transaction<'_>) -> Result<T> + Send + Sync>;

/// Makes a [`Work`] of a closure, whose argument's type then follows by itself.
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
        let leader_seen_ms = AtomicU64::new(api.now().as_millis() as u64);
        Member {
            api,
            settings: Arc::new(settings),
            metrics,
            spawn,
            audit_log,
            views,
            leader_seen_ms,
            is_cut_off: AtomicBool::new(false),
            cut_off: Notify::new(),
            quiet_until_ms: AtomicU64::new(0),
        }
    }

    /// Follows the member's status. It must be called several times a second.
    pub(crate) fn tick(&self) {
        let status = self.api.status();
        if status.leader.is_some() {
            self.leader_seen_ms.store(self.api.now().as_millis() as u64, Ordering::Relaxed);
        }
        let is_cut_off = self.time_without_leader().is_some_and(|time| time > CUT_OFF_AFTER);
        if !self.is_cut_off.swap(is_cut_off, Ordering::Relaxed) && is_cut_off {
            self.cut_off.notify_waiters();
        }
        // Its store is wrong, and a repair replaces that without a new revision.
        if status.is_quarantined {
            self.views.forget();
        }
    }

    /// For how long this member has known no leader, if it knows none. A client that allows stale
    /// reads limits their age by this.
    pub(crate) fn time_without_leader(&self) -> Option<Duration> {
        let seen = || Duration::from_millis(self.leader_seen_ms.load(Ordering::Relaxed));
        self.api.status().leader.is_none().then(|| self.api.now().saturating_sub(seen()))
    }

    /// Logs why checks and sessions do not change as they should, unless it has just done so.
    pub(crate) fn warn_of_frozen_health(&self, reason: &dyn std::fmt::Display) {
        let now_ms = self.api.now().as_millis() as u64;
        if self.quiet_until_ms.load(Ordering::Relaxed) <= now_ms {
            self.quiet_until_ms.store(now_ms + WARNING_INTERVAL_MS, Ordering::Relaxed);
            tracing::warn!(%reason, "the leader cannot update Consul's checks or sessions");
        }
    }

    /// The term in which this member leads a cluster that takes writes.
    pub(crate) fn leads_in(&self) -> Option<u64> {
        let status = self.api.status();
        let leads = status.leader == Some(status.member_id);
        (leads && self.api.store().read().standby_epoch().is_none()).then_some(status.term)
    }

    /// Waits until this member's state is recent enough for a read.
    pub(crate) async fn catch_up(&self, consistency: Consistency) -> Result<()> {
        if consistency == Consistency::Stale {
            let status = self.api.status();
            if status.is_quarantined {
                return Err(RequestError::Corrupt.into());
            }
            // Otherwise it may lack what it has shown before, or not know that there are users.
            if matches!(status.startup, Startup::CaughtUp | Startup::Complete) {
                return Ok(());
            }
        }
        self.api.read_barrier().await.map_err(|error| match self.api.status().leader {
            None => RequestError::NoLeader.into(),
            Some(_) => error.into(),
        })
    }

    /// Runs a transaction against this member's state, and leaves its writes unmade.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
    ) -> Result<T> {
        self.run(caller, work).await.0
    }

    /// As [`Member::read`], but also returns what the transaction has read and would write.
    async fn run<T: Send + 'static>(&self, caller: &Caller, work: &Work<T>) -> (Result<T>, Plan) {
        let (share, mut runs) = (&caller.share, 1);
        let memory = share.nothing_of(Resource::Responses);
        let mut means = Means { has_thread: false, memory, time_ms: None };
        loop {
            let (result, plan);
            (result, plan, means) = match means.has_thread {
                true => Box::pin(self.run_on_thread(caller, work, means)).await,
                false => run_once(self.api.store(), &caller.identity, work, means),
            };
            match result {
                _ if runs == RUNS_MAX => return (result, plan),
                Err(Error::Needs(Need::Thread)) => means.has_thread = true,
                Err(Error::Needs(Need::Memory(bytes))) => {
                    // Nobody may wait for memory while holding some.
                    means.memory.resize(0);
                    means.memory = Box::pin(share.reserve(Resource::Responses, bytes)).await;
                }
                Err(Error::Needs(Need::Time)) => match Box::pin(self.api.know_time()).await {
                    Ok(()) => means.time_ms = Some(self.api.time_ms()),
                    Err(error) => return (Err(error.into()), plan),
                },
                Err(Error::Store(KvError::Compacted | KvError::AuthOldRevision)) => {}
                result => return (result, plan),
            }
            runs += 1;
        }
    }

    async fn run_on_thread<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
        means: Means,
    ) -> (Result<T>, Plan, Means) {
        let thread = caller.share.reserve(Resource::DiskReads, 1).await;
        let (store, identity, work) =
            (self.api.store().clone(), caller.identity.clone(), work.clone());
        // The work goes on even if its request is cancelled, and so must keep the grant.
        let run = move || (run_once(&store, &identity, &work, means), thread).0;
        self.api.compute(run).await
    }

    /// The name of the caller's user, if it has shown a token that this member knows.
    pub(crate) async fn user_of(&self, caller: &Caller) -> Option<String> {
        if !matches!(caller.identity, Identity::Token(_)) || !self.api.store().is_auth_enabled() {
            return None;
        }
        Box::pin(self.run(caller, &work(|_| Ok(())))).await.1.user.map(|it| it.user)
    }
}

fn run_once<T>(
    store: &jangada_kv::ReadHandle,
    identity: &Identity,
    work: &Work<T>,
    mut means: Means,
) -> (Result<T>, Plan, Means) {
    let mut txn = Transaction::begin(store, &mut means);
    let result = txn.identify(identity).and_then(|()| work(&mut txn));
    let plan = txn.finish();
    (result, plan, means)
}
