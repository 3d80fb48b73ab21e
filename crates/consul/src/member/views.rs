//! Shares answers between equal queries, and makes blocking queries wait.
//!
//! A thousand load balancers may watch one service. If each had its answer computed, a change would
//! cost a thousand times the size of the service. So an answer is kept as a *view*, together with
//! the spans of keys that it was made from. It is reused for as long as none of them has changed,
//! which a look at the store's index tells.
//!
//! Blocking queries do not watch the store themselves, because a watch may wake without a reason.
//! One task *follows* each distinct query. It computes the next view, and hands it to all who wait.
//!
//! Invariants:
//! 1. A change after a view's revision has a revision above the view's index. So a client that has
//!    seen that index misses nothing, whichever member it asks next.
//! 2. A follower arms its watches before it looks for changes.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use jangada_kv::ReadHandle;
use jangada_listen::NotServing;
use jangada_ops::RequestError;
use jangada_store::MemberApi;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::watch;

use super::{Caller, Consistency, Member, work};
use crate::error::Result;
use crate::queries::{Answer, Query};
use crate::storage::{Identity, Spans};

/// What a view takes besides its answer, its spans and the texts of its query, in bytes.
const VIEW_BYTES: usize = 512;

/// The size of the largest views that the cache is laid out for. It divides its memory into fewer
/// parts then, each of which must hold a whole view.
const LARGE_VIEW_BYTES: u64 = 256 << 10;

/// An answer, and what tells whether it is still right.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) answer: Answer,
    /// Consul's `X-Consul-Index`.
    pub(crate) index: i64,
    revision: i64,
    auth_version: u64,
    spans: Spans,
    /// Nothing in the spans has changed up to this revision.
    verified: AtomicI64,
}

impl View {
    /// Whether a client that has seen `index` may have missed something.
    fn is_news(&self, index: i64, store: &ReadHandle) -> bool {
        // A restore from a backup takes keys back to older revisions, and compacts beyond all that
        // clients have seen. That raises the index of a range, but not the key's own.
        let has_own_index = matches!(self.answer, Answer::Http { index: Some(_), .. });
        let is_rolled_back =
            has_own_index && self.index < index && index < store.read().compact_revision();
        self.index > index || is_rolled_back
    }

    fn is_current(&self, store: &ReadHandle) -> bool {
        let (guard, verified) = (store.read(), self.verified.load(Ordering::Relaxed));
        let is_current = store.auth_version() == self.auth_version
            && (guard.revision() == verified || !self.spans.have_changed(&guard, verified));
        if is_current {
            self.verified.store(guard.revision(), Ordering::Relaxed);
        }
        is_current
    }
}

/// What a blocking query waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wait {
    /// The index that the client knows.
    pub(crate) index: i64,
    pub(crate) timeout: Duration,
}

/// Equal keys get equal answers.
type Key = Arc<(Query, Identity)>;

/// A follower's newest view; `None` before the first change.
type Update = Option<Result<Arc<View>>>;

pub(super) struct Views {
    recent: Cache<Key, Arc<View>, ByMemory>,
    followed: Mutex<BTreeMap<Key, watch::Sender<Update>>>,
}

#[derive(Clone)]
struct ByMemory;

impl Weighter<Key, Arc<View>> for ByMemory {
    fn weight(&self, key: &Key, view: &Arc<View>) -> u64 {
        (VIEW_BYTES + key.0.bytes() + view.answer.bytes() + view.spans.bytes()) as u64
    }
}

impl Views {
    pub(super) fn new(cache_bytes: u64) -> Views {
        let views = (cache_bytes / LARGE_VIEW_BYTES).max(1) as usize;
        let recent = Cache::with_weighter(views, cache_bytes, ByMemory);
        Views { recent, followed: Mutex::default() }
    }

    pub(super) fn forget(&self) {
        self.recent.clear();
    }

    fn followed(&self) -> MutexGuard<'_, BTreeMap<Key, watch::Sender<Update>>> {
        self.followed.lock().expect("nothing panics under the lock")
    }
}

impl<B: MemberApi> Member<B> {
    /// Answers a query. With `wait`, that is once its index exceeds the client's, or after the
    /// timeout.
    pub(crate) async fn query(
        self: &Arc<Self>,
        caller: &Caller,
        query: Query,
        consistency: Consistency,
        wait: Option<Wait>,
    ) -> Result<Arc<View>> {
        self.catch_up(consistency).await?;
        let key = Arc::new((query, caller.identity.clone()));
        let view = self.view(caller, &key).await?;
        let Some(wait) = wait.filter(|wait| !view.is_news(wait.index, self.api.store())) else {
            return Ok(view);
        };
        if let Some(changed) = Box::pin(self.wait(caller, &key, view, wait)).await {
            return changed;
        }
        // A member that has lost its leader says so, and the client turns to another.
        self.catch_up(consistency).await?;
        self.view(caller, &key).await
    }

    /// The view of this member's present state.
    async fn view(&self, caller: &Caller, key: &Key) -> Result<Arc<View>> {
        let (store, is_cached) = (self.api.store(), key.0.is_cached());
        if is_cached
            && let Some(view) = self.views.recent.get(key).filter(|it| it.is_current(store))
        {
            return Ok(view);
        }
        self.metrics.renders.increment();
        let (asked, settings) = (Arc::clone(key), Arc::clone(&self.settings));
        let (answer, plan) =
            self.run(caller, &work(move |txn| asked.0.answer(txn, &settings))).await;
        let (answer, spans, revision) = (answer?, plan.spans(), plan.revision);
        let index = match answer {
            Answer::Http { index: Some(index), .. } => index,
            // The store may have moved on, and the answer does not show that (invariant 1).
            _ => spans.last_change(store).min(revision),
        };
        let (auth_version, verified) = (plan.auth_version, AtomicI64::new(revision));
        let view = Arc::new(View { answer, index, revision, auth_version, spans, verified });
        if is_cached {
            self.views.recent.insert(Arc::clone(key), Arc::clone(&view));
        }
        Ok(view)
    }

    /// Waits for a view after `seen` with a higher index than the client's. Returns `None` after
    /// the timeout, and when the member stops or is cut off.
    async fn wait(
        self: &Arc<Self>,
        caller: &Caller,
        key: &Key,
        seen: Arc<View>,
        wait: Wait,
    ) -> Update {
        let _waiting = self.metrics.count_waiting();
        let revision = seen.revision;
        let mut updates = self.subscribe(caller, key, seen);
        let is_news = |update: &Update| match update {
            Some(Ok(view)) => view.index > wait.index && view.revision >= revision,
            Some(Err(_)) => true,
            None => false,
        };
        let news = async { updates.wait_for(is_news).await.ok().and_then(|update| update.clone()) };
        let mut ended = self.api.shutdown().watch();
        tokio::select! {
            biased;
            update = self.api.within(wait.timeout, news) => update.flatten(),
            () = self.cut_off.notified() => None,
            reason = poll_fn(|task| ended.poll(task)) => match reason {
                NotServing::Stopped => None,
                NotServing::Unhealthy => Some(Err(RequestError::NoLeader.into())),
            },
        }
    }

    /// Joins the follower of a query, or starts it at the view `seen`.
    fn subscribe(
        self: &Arc<Self>,
        caller: &Caller,
        key: &Key,
        seen: Arc<View>,
    ) -> watch::Receiver<Update> {
        let mut followed = self.views.followed();
        if let Some(sender) = followed.get(key) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(None);
        followed.insert(Arc::clone(key), sender.clone());
        drop(followed);
        let (member, caller, key) = (Arc::clone(self), caller.clone(), Arc::clone(key));
        (self.spawn)(Box::pin(async move { member.follow(&caller, &key, seen, &sender).await }));
        receiver
    }

    /// Sends each new view of a query, until nobody waits for it any more.
    async fn follow(
        &self,
        caller: &Caller,
        key: &Key,
        mut view: Arc<View>,
        sender: &watch::Sender<Update>,
    ) {
        let store = self.api.store();
        loop {
            let watches = view.spans.watch(store);
            let changed = poll_fn(|task| {
                watches.iter().for_each(|watch| watch.arm(task.waker())); // invariant 2
                if view.is_current(store) { Poll::Pending } else { Poll::Ready(()) }
            });
            tokio::select! {
                biased;
                () = self.until_unwanted(key, sender) => return,
                () = changed => {}
            }
            // Boxed, because most followers only wait.
            match Box::pin(self.view(caller, key)).await {
                Ok(next) => view = next,
                Err(error) => {
                    self.views.followed().remove(key);
                    return drop(sender.send_replace(Some(Err(error))));
                }
            }
            sender.send_replace(Some(Ok(Arc::clone(&view))));
        }
    }

    /// Resolves once the last query has gone, and no other can join.
    async fn until_unwanted(&self, key: &Key, sender: &watch::Sender<Update>) {
        loop {
            sender.closed().await;
            let mut followed = self.views.followed();
            if sender.is_closed() {
                followed.remove(key);
                return;
            }
        }
    }
}
