//! Checks every message of every watch stream against the model's events.
//!
//! 1. A watcher receives each matching event from its start on: once, in revision order, and with
//!    the correct values.
//! 2. All events of a revision are in one response, unless the client has requested fragments.
//! 3. Progress notifications and header revisions cover only events that the watcher has received.
//!    They say nothing about watchers that start later.
//! 4. A watcher is cancelled for a compaction only if that removed events that it still needs.
//! 5. An idle stream has delivered all events that its member has applied, and has responded to all
//!    requests.
//! 6. A watcher is created only if the client may read its keys in some state that the member may
//!    have had since the request. It is cancelled when the client loses this permission, and not
//!    before. If the client's user was changed, the stream ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jangada_etcd::errors::{ApiError, WATCH_DUPLICATE_ID, WATCH_EMPTY_RANGE, status_text};
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb;
use jangada_raft::{Index, NodeId};
use jangada_sim::invariants::Violation;
use pb::watch_create_request::FilterType;
use prost::Message;

use super::credentials::Credential;
use super::events::{Event, EventPosition, Events};
use super::key_range::contains;
use super::model::{Model, Moment};
use super::service::{CLUSTER_ID, CallId};

/// The name of these invariants in reports and regression files.
const NAME: &str = "watchers receive every event once and in order";

/// The watcher ID that means no watcher, or all watchers of a stream.
const NO_WATCHER: i64 = -1;

/// The client's slot for a watcher; `None` for a request that is expected to fail.
pub type Slot = Option<usize>;

/// The information in a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchOutcome {
    /// A watcher was made.
    Created {
        /// Its slot.
        slot: Slot,
        /// The watcher ID.
        id: i64,
        /// The first revision that it covers.
        start: i64,
    },
    /// A watcher was rejected.
    Refused {
        /// Its slot.
        slot: Slot,
        /// Whether the reason is a missing or invalid token.
        unknown: bool,
    },
    /// Events.
    Events {
        /// The watcher's slot.
        slot: Slot,
        /// The number of events.
        count: usize,
        /// Whether more fragments follow.
        fragment: bool,
        /// Where the client can resume: after the last event, or after the revision that the
        /// response covers.
        next: (i64, i64),
    },
    /// These watchers have received all events up to a revision.
    Progress {
        /// Their slots.
        slots: Vec<usize>,
        /// The revision.
        revision: i64,
    },
    /// A watcher was cancelled because its client may no longer read its keys.
    Revoked {
        /// Its slot.
        slot: Slot,
    },
    /// A watcher was cancelled, by the client or for a compaction.
    Ended {
        /// Its slot.
        slot: Slot,
        /// The oldest available revision; 0 if the client cancelled it.
        compacted: i64,
    },
}

/// A watcher that exists. `at` is the position of the first event that it has not passed yet.
#[derive(Clone, Debug)]
struct Watcher {
    slot: Slot,
    wanted: pb::WatchCreateRequest,
    at: EventPosition,
}

/// A request for a watcher that has no response yet.
#[derive(Clone, Debug)]
struct Creating {
    slot: Slot,
    wanted: pb::WatchCreateRequest,
    /// The revision and the last entry that the process had shown at the time of the request.
    visible: (i64, Index),
}

/// The state that a member may have when it sends a message.
#[derive(Clone, Copy, Debug)]
pub struct MemberView<'a> {
    /// The model of the store.
    pub model: &'a Model,
    /// The last entry whose effects the member may have shown.
    pub last: Index,
    /// The cluster time of the last applied entry, in milliseconds.
    pub time_ms: u64,
}

#[derive(Debug)]
struct Stream {
    member: NodeId,
    credential: Credential,
    /// The last entry that the process had shown when the stream was opened.
    opened: Index,
    creating: VecDeque<Creating>,
    /// Watchers cancelled since the stream was last idle. An ID repeats if its watcher was created
    /// again.
    cancelling: Vec<i64>,
    /// Those of them that existed. They must have ended when the stream is next idle.
    ending: BTreeSet<i64>,
    watchers: BTreeMap<i64, Watcher>,
    /// The client has requested progress, and no event since then permits the server to ignore it.
    progress_due: bool,
}

/// Records what every watcher has received.
#[derive(Debug, Default)]
pub struct WatchChecker {
    streams: BTreeMap<CallId, Stream>,
}

fn require(holds: bool, seen: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { invariant: NAME, seen: seen() }) }
}

impl Watcher {
    fn wants(&self, event: &Event) -> bool {
        let left_out = |filter: FilterType| self.wanted.filters.contains(&(filter as i32));
        let filter = if event.kept.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        let key: &bytes::Bytes = &first_key(&self.wanted);
        contains(key, &self.wanted.range_end, &event.key) && !left_out(filter)
    }

    fn next<'a>(&self, events: &'a Events, through: i64) -> Option<(EventPosition, &'a Event)> {
        events.between(self.at, through).find(|(_, event)| self.wants(event))
    }

    /// Checks that the watcher has received all its events up to the revision `through`.
    fn require_delivered(&self, events: &Events, through: i64, why: &str) -> Result<(), Violation> {
        match self.next(events, through) {
            None => Ok(()),
            Some(((revision, _), event)) => require(false, || {
                format!(
                    "{why} up to {through}, but not {:?} of revision  {revision}",
                    event.as_message(revision, self.wanted.prev_kv)
                )
            }),
        }
    }

    fn pass(&mut self, revision: i64) {
        self.at = self.at.max((revision + 1, 0));
    }
}

pub(super) fn first_key(wanted: &pb::WatchCreateRequest) -> bytes::Bytes {
    if wanted.key.is_empty() { bytes::Bytes::from_static(b"\0") } else { wanted.key.clone() }
}

/// The error if a watch request is invalid for any store. Does not check for duplicate IDs.
fn rule(wanted: &pb::WatchCreateRequest) -> Result<(), &'static str> {
    if wanted.start_revision < 0 {
        return Err(ApiError::Compacted.text());
    }
    let (key, end) = (first_key(wanted), &wanted.range_end);
    if !end.is_empty() && end != &b"\0"[..] && *end <= key {
        return Err(WATCH_EMPTY_RANGE);
    }
    Ok(())
}

impl Stream {
    fn header(
        &self,
        response: &pb::WatchResponse,
        now: Moment,
    ) -> Result<pb::ResponseHeader, Violation> {
        let header = response.header.ok_or_else(|| Violation {
            invariant: NAME,
            seen: "a response without a header".to_owned(),
        })?;
        let from = (header.cluster_id, header.member_id);
        require(from == (CLUSTER_ID, self.member.0), || {
            "its header is another member's".to_owned()
        })?;
        require(header.revision <= now.revision, || {
            format!("its header names a revision behind {}", now.revision)
        })?;
        Ok(header)
    }

    fn take(
        &mut self,
        response: &pb::WatchResponse,
        view: MemberView<'_>,
    ) -> Result<WatchOutcome, Violation> {
        let (events, now) = (view.model.events(), view.model.now());
        let header = self.header(response, now)?;
        if response.created {
            return self.take_created(response, header.revision, view);
        }
        if response.canceled {
            return self.take_ended(response, view);
        }
        if response.events.is_empty() {
            return self.take_progress(response, events, header.revision);
        }
        let watcher = self.watchers.get_mut(&response.watch_id);
        let Some(watcher) = watcher else {
            return require(false, || "events for a watcher that is none".to_owned())
                .map(|()| unreachable!("just refused"));
        };
        let told = watcher_events(watcher, response, events, now)?;
        let slot = watcher.slot;
        let (count, fragment) = (response.events.len(), response.fragment);
        if fragment {
            require(watcher.wanted.fragment, || "a fragment without a request".to_owned())?;
            return Ok(WatchOutcome::Events { slot, count, fragment, next: (told, told) });
        }
        require(told <= header.revision, || format!("its header names a revision before {told}"))?;
        watcher.require_delivered(events, header.revision, "it receives events")?;
        watcher.pass(header.revision);
        Ok(WatchOutcome::Events { slot, count, fragment, next: (told + 1, header.revision + 1) })
    }

    /// Checks the response to a create request, which makes or refuses a watcher.
    fn take_created(
        &mut self,
        response: &pb::WatchResponse,
        revision: i64,
        view: MemberView<'_>,
    ) -> Result<WatchOutcome, Violation> {
        let Some(creating) = self.creating.pop_front() else {
            return require(false, || "a watcher without a request".to_owned())
                .map(|()| unreachable!("just refused"));
        };
        self.progress_due = false;
        let Creating { slot, wanted, visible } = creating;
        let is_used = wanted.watch_id != 0 && self.watchers.contains_key(&wanted.watch_id);
        let rule = rule(&wanted).and(if is_used { Err(WATCH_DUPLICATE_ID) } else { Ok(()) });
        let judged = self.judged(&wanted, visible.1, view);
        if response.canceled {
            let reason = response.cancel_reason.as_str();
            let refused = judged.iter().filter_map(|judged| judged.err());
            let denied = refused.clone().find(|error| status_text(*error) == reason);
            // The server checks the permission first, except for a negative start revision.
            let by_rule = rule == Err(reason) && judged.contains(&Ok(()));
            require(denied.is_some() || by_rule, || {
                format!("{wanted:?} is refused, by rule {rule:?}, judged {judged:?}")
            })?;
            require(response.watch_id == NO_WATCHER, || "a watcher that is none".to_owned())?;
            let unknown = [ApiError::InvalidAuthToken, ApiError::UserEmpty];
            return Ok(WatchOutcome::Refused {
                slot,
                unknown: denied.is_some_and(|e| unknown.contains(&e)),
            });
        }
        let id = response.watch_id;
        require(rule.is_ok(), || format!("{wanted:?} is made, by rule {rule:?}"))?;
        require(judged.contains(&Ok(())), || {
            format!("{wanted:?} is made for {:?}, judged {judged:?}", self.credential)
        })?;
        let is_right = if wanted.watch_id == 0 {
            !self.watchers.contains_key(&id) && id >= 0
        } else {
            id == wanted.watch_id
        };
        require(is_right, || format!("{wanted:?} is given an id that is taken"))?;
        require(visible.0 <= revision, || {
            format!("it begins at {revision}, and {} had been shown by its member", visible.0)
        })?;
        let start = if wanted.start_revision == 0 { revision + 1 } else { wanted.start_revision };
        self.watchers.insert(id, Watcher { slot, wanted, at: (start, 0) });
        Ok(WatchOutcome::Created { slot, id, start })
    }

    /// The possible results of the permission check (invariant 6).
    fn judged(
        &self,
        wanted: &pb::WatchCreateRequest,
        since: Index,
        view: MemberView<'_>,
    ) -> Vec<Result<(), ApiError>> {
        // The server rejects these requests before any other check.
        if wanted.start_revision < 0 {
            return vec![Ok(())];
        }
        let (credential, key) = (&self.credential, first_key(wanted));
        let over =
            credential.may_be_expired(view.time_ms).then_some(Err(ApiError::InvalidAuthToken));
        let Some(moments) = view.model.moments(since, view.last) else {
            let all = [ApiError::UserEmpty, ApiError::PermissionDenied, ApiError::InvalidAuthToken];
            return all.map(Err).into_iter().chain([Ok(())]).collect();
        };
        let judged =
            moments.map(|moment| view.model.may_watch(moment, credential, &key, &wanted.range_end));
        let mut judged: Vec<_> = judged.chain(over).collect();
        judged.dedup();
        judged
    }

    /// Checks that a watcher was cancelled by its client, for a compaction, or for a lost
    /// permission.
    fn take_ended(
        &mut self,
        response: &pb::WatchResponse,
        view: MemberView<'_>,
    ) -> Result<WatchOutcome, Violation> {
        let (events, now) = (view.model.events(), view.model.now());
        let (id, compacted) = (response.watch_id, response.compact_revision);
        self.progress_due = false;
        let Some(watcher) = self.watchers.remove(&id) else {
            return require(false, || "the end of a watcher that is none".to_owned())
                .map(|()| unreachable!("just refused"));
        };
        self.ending.remove(&id);
        let slot = watcher.slot;
        if !response.cancel_reason.is_empty() {
            let reason = status_text(ApiError::PermissionDenied);
            let denied = Err(ApiError::PermissionDenied);
            let right = response.cancel_reason == reason
                && self.held_at_some_moment(view, |moment| {
                    self.judged_at(&watcher, moment, view.model) == denied
                });
            require(right, || "the client may read what it watches".to_owned())?;
            return Ok(WatchOutcome::Revoked { slot });
        }
        if compacted == 0 {
            let asked = self.cancelling.iter().position(|asked| *asked == id);
            require(asked.is_some(), || "a watcher that its client has not ended".to_owned())?;
            asked.into_iter().for_each(|at| {
                self.cancelling.remove(at);
            });
            return Ok(WatchOutcome::Ended { slot, compacted });
        }
        // Invariant 4.
        let was = events.was_compacted(compacted) && compacted <= now.compacted;
        require(was, || format!("a compaction that was not, the last was {}", now.compacted))?;
        require(watcher.at.0 < compacted, || {
            format!("it has received everything below {}", watcher.at.0)
        })?;
        Ok(WatchOutcome::Ended { slot, compacted })
    }

    /// The result of a watcher's permission check at a moment (invariant 6).
    fn judged_at(&self, watcher: &Watcher, at: Moment, model: &Model) -> Result<(), ApiError> {
        let wanted = &watcher.wanted;
        model.may_keep_watching(at, &self.credential, &first_key(wanted), &wanted.range_end)
    }

    /// Whether a condition held in some state that the member may have had since the stream was
    /// opened.
    fn held_at_some_moment(&self, view: MemberView<'_>, so: impl Fn(Moment) -> bool) -> bool {
        view.model.moments(self.opened, view.last).is_none_or(|mut moments| moments.any(so))
    }

    /// Checks that a progress notification covers only events that were received (invariant 3).
    fn take_progress(
        &mut self,
        response: &pb::WatchResponse,
        events: &Events,
        revision: i64,
    ) -> Result<WatchOutcome, Violation> {
        let id = response.watch_id;
        let all = id == NO_WATCHER;
        if all {
            self.progress_due = false;
        } else {
            let asked =
                self.watchers.get(&id).is_some_and(|watcher| watcher.wanted.progress_notify);
            require(asked, || "progress of a watcher that has not asked".to_owned())?;
        }
        let mut slots = Vec::new();
        for (_, watcher) in self.watchers.iter_mut().filter(|(own, _)| all || **own == id) {
            require(watcher.wanted.start_revision <= revision, || {
                format!("progress up to {revision} of {:?}", watcher.wanted)
            })?;
            watcher.require_delivered(events, revision, "it receives progress")?;
            watcher.pass(revision);
            slots.extend(watcher.slot);
        }
        Ok(WatchOutcome::Progress { slots, revision })
    }
}

/// Checks that a response has the watcher's next events (invariants 1 and 2). Returns the revision
/// of the last one.
fn watcher_events(
    watcher: &mut Watcher,
    response: &pb::WatchResponse,
    events: &Events,
    now: Moment,
) -> Result<i64, Violation> {
    let (with_replaced, mut last) = (watcher.wanted.prev_kv, 0);
    for told in &response.events {
        let Some((place, event)) = watcher.next(events, i64::MAX) else {
            return require(false, || format!("{told:?}, behind everything that happened"))
                .map(|()| unreachable!("just refused"));
        };
        let expected = event.as_message(place.0, with_replaced);
        // The previous value may already be compacted.
        let is_whole = *told == expected;
        let right = is_whole
            || place.0 <= now.compacted
                && *told == mvccpb::Event { prev_kv: None, ..expected.clone() };
        require(right, || format!("{told:?}, where {expected:?} is next"))?;
        watcher.at = (place.0, place.1 + 1);
        last = place.0;
    }
    // Invariant 2.
    let is_split = watcher.next(events, last).is_some();
    require(response.fragment || !is_split, || format!("a part of revision {last}"))?;
    Ok(last)
}

impl WatchChecker {
    /// Records a new stream.
    pub fn opened(&mut self, id: CallId, member: NodeId, credential: Credential, visible: Index) {
        let stream = Stream {
            member,
            credential,
            opened: visible,
            creating: VecDeque::new(),
            cancelling: Vec::new(),
            ending: BTreeSet::new(),
            watchers: BTreeMap::new(),
            progress_due: false,
        };
        self.streams.insert(id, stream);
    }

    /// Whether a stream may end because the client's user was changed (invariant 6).
    #[must_use]
    pub fn may_end(&self, id: CallId, view: MemberView<'_>) -> bool {
        let Some(stream) = self.streams.get(&id) else { return false };
        stream.held_at_some_moment(view, |moment| {
            let users = view.model.users_at(moment);
            let is_void = users
                .recognise(&stream.credential)
                .and(users.identify(&stream.credential))
                .is_err();
            let is_anonymous = stream.credential == Credential::Nothing;
            users.enabled
                && (is_void || is_anonymous || stream.credential.may_be_expired(view.time_ms))
        })
    }

    /// Records a request for a watcher. `visible` contains the revision and the last entry that the
    /// member's process has shown.
    pub fn create(
        &mut self,
        id: CallId,
        slot: Slot,
        wanted: pb::WatchCreateRequest,
        visible: (i64, Index),
    ) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.progress_due = false;
            stream.creating.push_back(Creating { slot, wanted, visible });
        }
    }

    /// Records that a client cancels a watcher.
    pub fn cancel(&mut self, id: CallId, watcher: i64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.progress_due = false;
            stream.cancelling.push(watcher);
            if stream.watchers.contains_key(&watcher) {
                stream.ending.insert(watcher);
            }
        }
    }

    /// Records a request for progress. `visible` is the revision that the process has shown.
    pub fn ask_progress(&mut self, id: CallId, visible: i64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let begun = |watcher: &Watcher| watcher.wanted.start_revision <= visible;
        stream.progress_due |= stream.creating.is_empty()
            && stream.cancelling.is_empty()
            && !stream.watchers.is_empty()
            && stream.watchers.values().all(begun);
    }

    /// Records the end of a stream.
    pub fn closed(&mut self, id: CallId) {
        self.streams.remove(&id);
    }

    /// Checks a message.
    ///
    /// # Errors
    /// If it is wrong.
    pub fn take(
        &mut self,
        id: CallId,
        message: bytes::Bytes,
        view: MemberView<'_>,
    ) -> Result<WatchOutcome, Violation> {
        let stream = self.streams.get_mut(&id).expect("a stream that is read is open");
        let response = pb::WatchResponse::decode(message).map_err(|error| Violation {
            invariant: NAME,
            seen: format!("a response that cannot be decoded: {error}"),
        })?;
        stream.take(&response, view).map_err(|violation| {
            let (member, watcher) = (stream.member, stream.watchers.get(&response.watch_id));
            let said = format!("{response:?}").chars().take(2_000).collect::<String>();
            let seen = format!("{}; told by {member} to {watcher:?}: {said}", violation.seen);
            Violation { seen, ..violation }
        })
    }

    /// Checks an idle stream. Its member has applied everything up to an entry, and so up to a
    /// revision (invariants 5 and 6).
    ///
    /// # Errors
    /// If a message is missing.
    pub fn waits(
        &mut self,
        id: CallId,
        view: MemberView<'_>,
        (applied, revision): (Index, i64),
    ) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(()) };
        let (member, events) = (stream.member, view.model.events());
        for watcher in stream.watchers.values() {
            let goes_on = |at| stream.judged_at(watcher, at, view.model).is_ok();
            let moments = view.model.moments(applied, view.last);
            require(moments.is_none_or(|mut moments| moments.any(goes_on)), || {
                format!(
                    "{member} goes on with {watcher:?} for {:?}, who may not",
                    stream.credential
                )
            })?;
        }
        require(stream.creating.is_empty() && stream.ending.is_empty(), || {
            format!("{member} does not answer {:?}, nor end {:?}", stream.creating, stream.ending)
        })?;
        stream.cancelling.clear();
        require(!stream.progress_due, || format!("{member} does not tell of progress"))?;
        for (watcher_id, watcher) in &mut stream.watchers {
            let why = format!("{member} waits with watcher {watcher_id}");
            watcher.require_delivered(events, revision, &why)?;
            watcher.pass(revision);
        }
        Ok(())
    }

    /// Whether every watcher of a stream has received all events.
    #[must_use]
    pub fn has_all_events(&self, id: CallId, events: &Events) -> bool {
        let Some(stream) = self.streams.get(&id) else { return false };
        stream.creating.is_empty()
            && stream.watchers.values().all(|watcher| watcher.next(events, i64::MAX).is_none())
    }
}
