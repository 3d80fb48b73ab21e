//! Shares answers between equal queries, and makes blocking queries wait.
//!
//! A thousand load balancers may watch one service. If the member computed an answer for each, a
//! change would cost a thousand times the size of the service. So the member caches an answer as a
//! *view*, together with the spans of keys that it was computed from. The view is reused until the
//! store's key index shows a change in one of those spans.
//!
//! A view's *index*, Consul's `X-Consul-Index`, is the newest revision that has changed its spans.
//! A blocking query names the index that its client has seen, and waits for a higher one. For
//! example, a client watches `/v1/catalog/service/web`:
//!
//! ```text
//! revision 40   web-1 registers     the client asks, gets index 40, and asks with ?index=40
//! revision 41   db-1 registers      outside the spans, so the query keeps waiting
//! revision 42   web-1 deregisters   the query returns an empty list with index 42
//! ```
//!
//! Blocking queries do not watch the store themselves, because a watch may wake without a change.
//! Each distinct query has one *refresh task* instead, which watches the spans, computes the next
//! view, and hands it to all requests that wait. A list of the catalog that looks as before wakes
//! none of them.
//!
//! Equal queries that find no current view take turns. The first computes one, and the others use
//! that, unless they have arrived after a later change.
//!
//! Invariants:
//! 1. A change after a view's revision has a revision above the view's index. So a client that has
//!    seen that index misses nothing, whichever member it asks next.
//! 2. A refresh task arms its watches before it looks for changes, so no change falls in between.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Poll;
use std::time::Duration;

use jangada_kv::ReadHandle;
use jangada_listen::{NotServing, SMALL_BYTES};
use jangada_ops::RequestError;
use jangada_store::MemberApi;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::watch;

use super::turns::Turns;
use super::{Caller, Consistency, Member, work};
use crate::error::Result;
use crate::queries::{Answer, Query};
use crate::storage::{Identity, Spans};

/// The estimated memory of a view, in bytes, without its answer, its spans and the strings of its
/// query.
const VIEW_BYTES: usize = 512;

/// The size of view that the cache is laid out for. The cache divides its memory into shards, and a
/// view must fit into one shard. Expecting large views makes the cache use few, large shards.
const LARGE_VIEW_BYTES: u64 = 256 << 10;

/// An answer, with the information needed to tell whether it is still current.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) answer: Answer,
    /// Consul's `X-Consul-Index`.
    pub(crate) index: i64,
    /// The revision of the store at which the answer was computed.
    revision: i64,
    /// The auth revision at which the user's roles were checked.
    auth_version: u64,
    /// A compaction can raise the index, which must not differ from that of a new view.
    compaction_generation: u64,
    /// The keys that the answer was computed from.
    spans: Spans,
    /// The newest revision up to which the spans are known to be unchanged.
    verified: AtomicI64,
    /// The hash of the answer's body, once a blocking query has needed it.
    body_hash: OnceLock<u64>,
}

impl View {
    /// Estimates the memory that the view takes, in bytes.
    fn bytes(&self) -> usize {
        VIEW_BYTES + self.answer.bytes() + self.spans.bytes()
    }

    /// Whether the answer may differ from the one that a client has seen with `index`.
    fn has_changed_since(&self, index: i64, store: &ReadHandle) -> bool {
        // A restore from a backup takes keys back to older revisions, and compacts beyond every
        // index that clients have seen. The compaction raises the index of a range, but a single
        // key reports its own mod revision. A client that saw the key at 90 would wait in vain if
        // the restored key is at 50, so it gets the answer at once.
        let has_own_index = matches!(self.answer, Answer::Http { index: Some(_), .. });
        let is_rolled_back =
            has_own_index && self.index < index && index < store.read().compact_revision();
        self.index > index || is_rolled_back
    }

    /// Whether the roles are unchanged, and the view's keys have not changed up to `revision`. If
    /// they are still unchanged, the next check starts from the store's current revision.
    fn is_current_as_of(&self, revision: i64, store: &ReadHandle) -> bool {
        let guard = store.read();
        if store.auth_version() != self.auth_version
            || guard.compaction_generation() != self.compaction_generation
        {
            return false;
        }
        let verified = self.verified.load(Ordering::Relaxed);
        if verified >= revision {
            return true;
        }
        let is_current = guard.revision() == verified || !self.spans.have_changed(&guard, verified);
        if is_current {
            self.verified.store(guard.revision(), Ordering::Relaxed);
        }
        is_current
    }

    fn is_current(&self, store: &ReadHandle) -> bool {
        self.is_current_as_of(i64::MAX, store)
    }

    fn body_hash(&self, hasher: &RandomState) -> Option<u64> {
        let Answer::Http { page, .. } = &self.answer else { return None };
        Some(*self.body_hash.get_or_init(|| hasher.hash_one(&page.body)))
    }
}

/// The parameters of a blocking query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wait {
    /// The index of the last answer that the client has seen.
    pub(crate) index: i64,
    pub(crate) timeout: Duration,
}

/// The key of a view: a query, and who asks it. Users with different roles get different answers.
type Key = Arc<(Query, Identity)>;

/// The newest result of a refresh task, or `None` before the first change.
type Update = Option<Result<Arc<View>>>;

/// A member's cached views and running refresh tasks.
pub(super) struct Views {
    cache: Cache<Key, Arc<View>, ByMemory>,
    /// The queries whose view is being computed.
    computing: Turns<Key, Arc<View>>,
    hasher: RandomState,
    /// The channel of each running refresh task.
    refresh_tasks: Mutex<BTreeMap<Key, watch::Sender<Update>>>,
}

/// Weighs a cached view by its estimated memory, in bytes.
#[derive(Clone)]
struct ByMemory;

impl Weighter<Key, Arc<View>> for ByMemory {
    fn weight(&self, key: &Key, view: &Arc<View>) -> u64 {
        (key.0.bytes() + view.bytes()) as u64
    }
}

impl Views {
    pub(super) fn new(cache_bytes: u64) -> Views {
        let views = (cache_bytes / LARGE_VIEW_BYTES).max(1) as usize;
        let cache = Cache::with_weighter(views, cache_bytes, ByMemory);
        let (computing, hasher) = (Turns::new(), RandomState::new());
        Views { cache, computing, hasher, refresh_tasks: Mutex::default() }
    }

    /// Drops all cached views.
    pub(super) fn clear(&self) {
        self.cache.clear();
    }

    fn refresh_tasks(&self) -> MutexGuard<'_, BTreeMap<Key, watch::Sender<Update>>> {
        self.refresh_tasks.lock().expect("nothing panics under the lock")
    }
}

impl<B: MemberApi> Member<B> {
    /// Answers a query. With `wait`, the answer comes once its index exceeds the client's, or after
    /// the timeout.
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
        let Some(wait) = wait.filter(|wait| !view.has_changed_since(wait.index, self.api.store()))
        else {
            return Ok(view);
        };
        caller.require_lasting_connection()?;
        if let Some(changed) = Box::pin(self.wait(caller, &key, view, wait)).await {
            return changed;
        }
        // A member that has lost its leader says so, and the client turns to another.
        if !self.may_be_stale(consistency) && self.is_cut_off() {
            return Err(RequestError::NoLeader.into());
        }
        self.catch_up(consistency).await?;
        self.view(caller, &key).await
    }

    /// Returns the view of this member's current state: from the cache if that is still current,
    /// and otherwise newly computed.
    async fn view(&self, caller: &Caller, key: &Key) -> Result<Arc<View>> {
        let store = self.api.store();
        if !key.0.is_cached() {
            return self.compute_view(caller, key).await;
        }
        if let Some(view) = self.views.cache.get(key).filter(|view| view.is_current(store)) {
            return Ok(view);
        }

        // Only changes before its arrival must be in a query's answer. If a busy service had to be
        // unchanged until now, every query in the line would compute its own.
        let arrived = store.read().revision();
        let place = self.views.computing.join(key);
        let mut last_view = place.last_result.lock().await;
        if let Some(view) = last_view.as_ref().filter(|view| view.is_current_as_of(arrived, store))
        {
            return Ok(Arc::clone(view));
        }
        *last_view = None;
        let view = self.compute_view(caller, key).await?;
        self.views.cache.insert(Arc::clone(key), Arc::clone(&view));
        *last_view = Some(Arc::clone(&view));
        Ok(view)
    }

    async fn compute_view(&self, caller: &Caller, key: &Key) -> Result<Arc<View>> {
        let store = self.api.store();
        self.metrics.renders.increment();
        let compaction_generation = store.read().compaction_generation();
        let owned_key = Arc::clone(key);
        let settings = Arc::clone(&self.settings);
        let (answer, plan) =
            self.run(caller, &work(move |txn| owned_key.0.answer(txn, &settings))).await;
        let answer = answer?;
        let spans = plan.spans();
        let revision = plan.revision;
        let index = match answer {
            Answer::Http { index: Some(index), .. } => index,
            // The spans may have changed again since the transaction read them. The answer does not
            // show such a change, so the index must not include it (invariant 1).
            _ => spans.last_change(store).min(revision),
        };
        let auth_version = plan.auth_version;
        let verified = AtomicI64::new(revision);
        Ok(Arc::new(View {
            answer,
            index,
            revision,
            auth_version,
            compaction_generation,
            spans,
            verified,
            body_hash: OnceLock::new(),
        }))
    }

    /// Waits for a view that is no older than `seen`, and has a higher index than the client's.
    /// Returns `None` after the timeout, and when the member stops or is cut off.
    async fn wait(
        self: &Arc<Self>,
        caller: &Caller,
        key: &Key,
        seen: Arc<View>,
        wait: Wait,
    ) -> Update {
        let _waiting = self.metrics.count_waiting();
        let revision = seen.revision;
        // A client with another index has seen another view, whose body is not known.
        let knows_body = key.0.is_catalog_list() && seen.index == wait.index;
        let seen_hash = knows_body.then(|| seen.body_hash(&self.views.hasher)).flatten();
        let differs = |view: &View| !knows_body || view.body_hash(&self.views.hasher) != seen_hash;
        let mut updates = self.subscribe(caller, key, seen);
        let is_newer = |update: &Update| match update {
            Some(Ok(view)) => view.index > wait.index && view.revision >= revision && differs(view),
            Some(Err(_)) => true,
            None => false,
        };
        let next_update =
            async { updates.wait_for(is_newer).await.ok().and_then(|update| update.clone()) };
        let mut ended = self.api.shutdown().watch();
        tokio::select! {
            biased;
            update = self.api.within(wait.timeout, next_update) => update.flatten(),
            () = self.cut_off.notified() => None,
            reason = poll_fn(|task| ended.poll(task)) => match reason {
                NotServing::Stopped => None,
                NotServing::Unhealthy => Some(Err(RequestError::NoLeader.into())),
            },
        }
    }

    /// Subscribes to the refresh task of a query. If there is none, starts one from the view
    /// `seen`.
    fn subscribe(
        self: &Arc<Self>,
        caller: &Caller,
        key: &Key,
        seen: Arc<View>,
    ) -> watch::Receiver<Update> {
        let mut refresh_tasks = self.views.refresh_tasks();
        if let Some(sender) = refresh_tasks.get(key) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(None);
        refresh_tasks.insert(Arc::clone(key), sender.clone());
        drop(refresh_tasks);
        let member = Arc::clone(self);
        let caller = caller.clone();
        let key = Arc::clone(key);
        (self.spawn)(Box::pin(async move { member.refresh(&caller, &key, seen, &sender).await }));
        receiver
    }

    /// Runs a refresh task: sends a new view of the query after each change, until no request waits
    /// for it any more, or a view cannot be computed or kept.
    async fn refresh(
        &self,
        caller: &Caller,
        key: &Key,
        mut view: Arc<View>,
        sender: &watch::Sender<Update>,
    ) {
        let store = self.api.store();
        let error = loop {
            // The cache may drop the view, which this task keeps for as long as a query waits.
            let is_large = view.bytes() >= SMALL_BYTES;
            let counted = is_large.then(|| caller.share.claim_shared(view.clone(), view.bytes()));
            if counted.as_ref().is_some_and(Option::is_none) {
                break RequestError::Busy.into();
            }
            let watches = view.spans.watch(store);
            let changed = poll_fn(|task| {
                watches.iter().for_each(|watch| watch.arm(task.waker())); // invariant 2
                if view.is_current(store) { Poll::Pending } else { Poll::Ready(()) }
            });
            tokio::select! {
                biased;
                () = self.until_no_subscribers(key, sender) => return,
                () = changed => {}
            }
            // The future is boxed to keep the task small, because most refresh tasks only wait.
            match Box::pin(self.view(caller, key)).await {
                Ok(next) => view = next,
                Err(error) => break error,
            }
            sender.send_replace(Some(Ok(Arc::clone(&view))));
        };
        self.views.refresh_tasks().remove(key);
        sender.send_replace(Some(Err(error)));
    }

    /// Waits until a refresh task has no subscribers, and then unregisters the task. A request may
    /// subscribe at the last moment, so the final check is made under the lock.
    async fn until_no_subscribers(&self, key: &Key, sender: &watch::Sender<Update>) {
        loop {
            sender.closed().await;
            let mut refresh_tasks = self.views.refresh_tasks();
            if sender.is_closed() {
                refresh_tasks.remove(key);
                return;
            }
        }
    }
}
