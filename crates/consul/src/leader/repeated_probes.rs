//! Lets the other members repeat a probe that has failed on the leader.
//!
//! The fault may be the leader's own route. So a failure counts only if no follower succeeds with
//! the same probe. Only followers can call the leader, so each fetches the leader's failed probes
//! with a leader call, and brings its own results with a later one. Nothing is written to the log.
//!
//! The same calls spread the URLs of the members, which each member passes on to its agents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use jangada_store::MemberApi;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::checks::{Outcome, Pace, Runner};
use crate::member::{Consistency, Member, work};
use crate::state::agents::MemberUrls;
use crate::state::records::{Check, Source, Status};

/// The first byte of the leader calls with which a follower fetches failed probes and reports its
/// results (`docs/internals/wire-format.md`).
pub const REPEATED_PROBES_TAG: u8 = 9;

/// How often a follower calls the leader. A failure is written up to twice this much later.
const CALL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a member calls that may probe no network, and so only exchanges URLs.
const URLS_INTERVAL: Duration = Duration::from_secs(1);

/// The leader does not wait for a member that has not called for this long.
const ABSENT_AFTER: Duration = Duration::from_secs(2);

/// How much longer than a probe's timeout the leader waits for the followers' results.
const PATIENCE: Duration = Duration::from_secs(5);

/// A message takes no further item once it has this many bytes, which is half of what it may have.
const MESSAGE_BYTES: usize = 128 << 10;

/// Makes a leader call, and returns its response, or `None` if it has failed.
pub type CallLeader = Box<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// A follower's call to the leader.
#[derive(Serialize, Deserialize)]
struct FollowerReport {
    member: u64,
    urls: Vec<String>,
    /// The last failure that the follower has received.
    after: FailureId,
    /// For each failure, the outcome if the follower's own probe has succeeded.
    results: Vec<(FailureId, Option<Outcome>)>,
}

/// The response to a [`FollowerReport`].
#[derive(Default, Serialize, Deserialize)]
struct LeaderResponse {
    /// Further failures, each with the path of its check.
    #[serde(rename = "doubts")]
    failures: Vec<(FailureId, String)>,
    urls: MemberUrls,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
struct FailureId {
    term: u64,
    number: u64,
}

/// A probe that has failed on the leader, or is slow there, and that the followers are to repeat.
#[derive(Debug)]
struct Failure {
    path: String,
    /// The members that have not answered.
    awaited: BTreeSet<u64>,
    success: Option<Outcome>,
    answered: Arc<Notify>,
}

/// The failures for which the leader awaits the followers' results. Each check has at most one.
#[derive(Debug, Default)]
pub(crate) struct RepeatedProbes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    failures: BTreeMap<FailureId, Failure>,
    last: FailureId,
    /// When each member has last called. If it has not in this term, the time of the first failure.
    called: BTreeMap<u64, Duration>,
}

/// Withdraws a failure when it is dropped.
struct Open<'a>(&'a RepeatedProbes, FailureId);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.state().failures.remove(&self.1);
    }
}

impl RepeatedProbes {
    /// Has the other members probe the check at `path`. Returns the first success, or `None` once
    /// all who answer have failed.
    pub(super) async fn ask(
        &self,
        api: &impl MemberApi,
        path: &str,
        timeout: Duration,
    ) -> Option<Outcome> {
        let status = api.status();
        let began = api.now();
        let answered = Arc::new(Notify::new());
        let members = api.members().into_iter().map(|member| member.id);
        let awaited = members.filter(|id| *id != status.member_id).collect();
        let failure =
            Failure { path: path.to_owned(), awaited, success: None, answered: answered.clone() };
        let id = self.state().add(status.term, failure);
        let _open = Open(self, id);

        while api.now() < began + timeout + PATIENCE {
            {
                let State { failures, called, .. } = &mut *self.state();
                let failure = failures.get_mut(&id)?;
                // A member that is down must not delay the failure.
                failure.awaited.retain(|member| {
                    let called_at = *called.entry(*member).or_insert(began);
                    api.now() < called_at + ABSENT_AFTER
                });
                if failure.success.is_some() || failure.awaited.is_empty() {
                    return failure.success.take();
                }
            }
            api.within(ABSENT_AFTER / 2, answered.notified()).await;
        }
        None
    }

    /// Answers a follower's call, or returns `None` if it is malformed.
    pub(crate) fn answer(&self, leader: &Member<impl MemberApi>, call: &[u8]) -> Option<Bytes> {
        let FollowerReport { member, urls, after, results } =
            serde_json::from_slice(call.get(1..)?).ok()?;
        let urls = leader.merge_urls([(member, urls)].into());

        let mut state = self.state();
        state.called.insert(member, leader.api.now());
        for (id, success) in results {
            if let Some(failure) = state.failures.get_mut(&id) {
                failure.awaited.remove(&member);
                failure.success = failure.success.take().or(success);
                failure.answered.notify_one();
            }
        }

        let later = state.failures.range(after..).filter(|(id, _)| **id > after);
        let failures = fitting(later.map(|(id, failure)| (*id, failure.path.clone())));
        Some(encode(&LeaderResponse { failures, urls }).into())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn add(&mut self, term: u64, failure: Failure) -> FailureId {
        if term != self.last.term {
            self.called.clear();
        }
        self.last = FailureId { term, number: self.last.number + 1 };
        self.failures.insert(self.last, failure);
        self.last
    }
}

/// Repeats the leader's failed probes whenever another member leads. Never returns.
pub(super) async fn repeat_for_leader<B: MemberApi>(
    member: &Arc<Member<B>>,
    runner: &Arc<Runner<B>>,
    call_leader: CallLeader,
) {
    let api = &member.api;
    // The results that the leader has not received yet.
    let finished = Arc::new(Mutex::new(BTreeMap::new()));
    // The newest failure about each check, with its task.
    let mut running = BTreeMap::new();
    let mut after = FailureId::default();
    let probes_nothing = member.settings.check_networks.is_empty();
    let interval = if probes_nothing { URLS_INTERVAL } else { CALL_INTERVAL };
    loop {
        api.pause(interval).await;
        let status = api.status();
        if status.leader.is_none_or(|leader| leader == status.member_id) {
            continue;
        }

        // A result is sent again and again, until the leader has responded to a call with it.
        running.retain(|_, (id, _)| !lock(&finished).contains_key(id));
        let results = fitting(lock(&finished).clone().into_iter());
        let urls = member.settings.own_urls.clone();
        let report = FollowerReport { member: status.member_id, urls, after, results };
        let call = call_leader([vec![REPEATED_PROBES_TAG], encode(&report)].concat().into());
        let Some(response) = api.within(ABSENT_AFTER / 2, call).await.flatten() else { continue };
        for (id, _) in &report.results {
            lock(&finished).remove(id);
        }

        let LeaderResponse { failures, urls } =
            serde_json::from_slice(&response).unwrap_or_default();
        member.merge_urls(urls);
        for (id, path) in failures {
            after = id;
            let probing = repeat(Arc::clone(member), Arc::clone(runner), path.clone());
            let finished = Arc::clone(&finished);
            let task = runner.spawn(async move {
                let success = probing.await;
                lock(&finished).insert(id, success);
            });
            running.insert(path, (id, task));
        }
    }
}

/// Probes the check at `path`, and returns the outcome unless that is a failure.
async fn repeat<B: MemberApi>(
    member: Arc<Member<B>>,
    runner: Arc<Runner<B>>,
    path: String,
) -> Option<Outcome> {
    // The leader sends only the path, and this member may not have applied the check yet.
    member.catch_up(Consistency::Linearizable).await.ok()?;
    let find = work(move |txn| txn.record::<Check>(&path));
    let check = member.read(&member.itself, &find).await.ok()??;
    let Source::Probe(probe) = &check.source else { return None };

    let owner = check.owner_of_probes();
    let mut pace = Pace::Quick;
    let probing = runner.run(&owner, probe, &mut pace);
    let outcome = member.api.within(probe.timeout() + PATIENCE, probing).await?;
    outcome.filter(|outcome| outcome.status != Status::Critical)
}

/// Returns as many of the first `items` as fit into a message.
fn fitting<T: Serialize>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let fits = |item: &T| {
        let has_room = bytes < MESSAGE_BYTES;
        bytes += encode(item).len();
        has_room
    };
    items.take_while(fits).collect()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a message can be written as JSON")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under the lock")
}
