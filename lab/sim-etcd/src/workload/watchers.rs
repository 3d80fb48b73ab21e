//! Clients that watch. [`super::watch_checker`] checks the responses.
//!
//! They also request progress, cancel watchers, send invalid requests, read late and disconnect.
//! They retry after a rejected token or a missing permission.
//!
//! A client that has lost a watcher resumes after the last event, as etcd's client does, or after
//! the revision that a response covers.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_raft::{Index, NodeId};
use jangada_sim::choices::Choices;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message;

use super::credentials::{Credential, TokenCache};
use super::grammar::Grammar;
use super::model::Model;
use super::oracle::Oracle;
use super::service::{CallId, Ending, Service, StreamUpdate};
use super::users::{self, Caller};
use super::watch_checker::{MemberView, Slot, WatchChecker, WatchOutcome, first_key};
use crate::store::StoreApplication;

/// One run in this many has no watching clients.
const WITHOUT_WATCHERS_ONE_IN: u64 = 4;

/// The most watching clients in a run. Each has one stream.
const STREAMS_MAX: u64 = 6;
/// The most watchers that a client keeps on its stream.
const WATCHERS_MAX: u64 = 5;

/// The longest delay between a client's actions.
const ACT_US_MAX: u64 = 700_000;
/// The longest such delay in the calm phase, in which clients only resume lost watchers.
const CALM_ACT_US: u64 = 150_000;

/// How many revisions in the future a watcher may start.
const AHEAD_MAX: u64 = 25;

/// A client with one watch stream.
#[derive(Clone, Debug, Default)]
struct StreamClient {
    name: Option<&'static str>,
    credential: Credential,
    needs_login: bool,
    /// A position among the members.
    member: usize,
    call: Option<(CallId, NodeId)>,
    slots: Vec<Want>,
    stalls: bool,
}

/// A watcher that a client wants to have. Its request starts where the client would resume.
#[derive(Clone, Debug)]
struct Want {
    request: pb::WatchCreateRequest,
    state: State,
}

impl StreamClient {
    fn may_watch(&self, want: &Want, model: &Model) -> bool {
        let users = model.users_at(model.now());
        let name = self.name.unwrap_or_default();
        let has_password = users.users.get(name).is_some_and(|user| user.password.is_some());
        let caller = Caller { name: name.to_owned(), revision: users.revision };
        let (key, end) = (first_key(&want.request), &want.request.range_end);
        !users.enabled || has_password && users.check_range(&caller, false, &key, end).is_ok()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Lost,
    Requested,
    Active(i64),
}

/// All watching clients of a run.
#[derive(Debug)]
pub struct Watchers {
    choices: Choices,
    places: Vec<StreamClient>,
    checker: WatchChecker,
    counts: BTreeMap<&'static str, u64>,
    finished: bool,
}

/// The modules that the watching clients use.
pub struct WatchContext<'a> {
    /// The simulated world.
    pub world: &'a mut World<StoreApplication>,
    /// The server side.
    pub service: &'a mut Service,
    /// The checker of all other responses.
    pub oracle: &'a mut Oracle,
    /// Generates keys, and knows the store's revisions.
    pub grammar: &'a mut Grammar,
    /// The number of calls so far.
    pub calls: &'a mut u64,
    /// The clients' tokens.
    pub token_cache: &'a TokenCache,
}

impl std::fmt::Debug for WatchContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Around").finish_non_exhaustive()
    }
}

impl Default for Watchers {
    fn default() -> Watchers {
        Watchers {
            choices: Choices::of_seed(0),
            places: Vec::new(),
            checker: WatchChecker::default(),
            counts: BTreeMap::new(),
            finished: false,
        }
    }
}

impl Watchers {
    /// Draws the clients of a run; some runs have none.
    #[must_use]
    pub fn draw(mut choices: Choices) -> Watchers {
        if choices.below(WITHOUT_WATCHERS_ONE_IN) == 0 {
            return Watchers::default();
        }
        let places = (0..choices.between(1, STREAMS_MAX)).map(|place| StreamClient {
            member: place as usize,
            slots: (0..choices.between(1, WATCHERS_MAX))
                .map(|_| Want { request: pb::WatchCreateRequest::default(), state: State::Lost })
                .collect(),
            ..StreamClient::default()
        });
        let places = places.collect();
        Watchers { choices, places, ..Watchers::default() }
    }

    /// The number of clients.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether there are no clients.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Counts of watch events, by name.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// Makes the clients authenticate.
    pub fn enable_auth(&mut self, choices: &mut Choices) {
        for place in &mut self.places {
            place.name = users::user_of_slot(choices.below(10));
        }
    }

    /// The user that needs a new token, with the rejected credential; `None` if the client can
    /// continue.
    #[must_use]
    pub fn needs_token(&self, at: usize) -> Option<(&'static str, &Credential)> {
        let StreamClient { name, credential, needs_login, .. } = &self.places[at];
        name.filter(|_| *needs_login).map(|name| (name, credential))
    }

    /// Draws the watchers of all clients.
    pub fn begin(&mut self, grammar: &mut Grammar) {
        let choices = &mut self.choices;
        for place in &mut self.places {
            place.slots.iter_mut().for_each(|want| want.request = wanted(choices, grammar));
        }
    }

    /// The delay until a client's next action, in microseconds.
    pub fn pause(&mut self) -> u64 {
        self.choices.below(if self.finished { CALM_ACT_US } else { ACT_US_MAX })
    }

    /// Stops new requests. Clients still resume lost watchers.
    pub fn finish(&mut self) {
        self.finished = true;
    }

    /// Whether a stream belongs to one of these clients.
    #[must_use]
    pub fn owns(&self, id: CallId) -> bool {
        self.place_of(id).is_some()
    }

    /// Whether every watcher is active on an expected member and has received all events.
    #[must_use]
    pub fn have_all_events(&self, expected_members: &[NodeId], oracle: &Oracle) -> bool {
        let events = oracle.model().events();
        self.places.iter().all(|place| {
            let is_active = |want: &Want| match want.state {
                State::Active(_) => true,
                State::Lost => !place.may_watch(want, oracle.model()),
                State::Requested => false,
            };
            place.call.is_some_and(|(id, member)| {
                !place.stalls
                    && expected_members.contains(&member)
                    && place.slots.iter().all(is_active)
                    && self.checker.has_all_events(id, events)
            })
        })
    }

    fn count(&mut self, name: &'static str, number: u64) {
        *self.counts.entry(name).or_default() += number;
    }

    fn place_of(&self, id: CallId) -> Option<usize> {
        self.places.iter().position(|place| place.call.is_some_and(|(call, _)| call == id))
    }

    /// Lets a client act.
    pub fn act(&mut self, context: &mut WatchContext<'_>, at: usize) {
        let expected_members = context.world.expected_members();
        if let Some((id, member)) = self.places[at].call {
            if self.places[at].stalls {
                self.places[at].stalls = false;
                context.service.reads(id, true);
            }
            let token = self.needs_token(at).filter(|(name, _)| !context.token_cache.lacks(name));
            if token.is_some() || self.finished && !expected_members.contains(&member) {
                context.service.close(id);
                self.drop_stream(at);
            } else {
                return self.act_on_stream(context, at, id);
            }
        }
        self.open(context, at);
    }

    fn open(&mut self, context: &mut WatchContext<'_>, at: usize) {
        let members = match self.finished {
            true => context.world.expected_members(),
            false => context.world.members(),
        };
        let place = &mut self.places[at];
        let Some(member) = members.get(place.member % members.len().max(1)).copied() else {
            return;
        };
        let mut metadata = HeaderMap::new();
        if self.choices.below(4) == 0 && !self.finished {
            metadata.insert("hasleader", HeaderValue::from_static("true"));
        }
        let credential = match place.name {
            Some(name) => context.token_cache.take(&mut self.choices, name),
            None => Credential::Nothing,
        };
        credential.show(&mut metadata);
        *context.calls += 1;
        let id = CallId(*context.calls);
        let frames_max = *self.choices.pick(&[1, 64]);
        let service = &mut *context.service;
        if !service.open(context.world, id, member, Method::Watch, metadata, frames_max) {
            place.member += 1;
            return;
        }
        place.call = Some((id, member));
        (place.credential, place.needs_login) = (credential.clone(), false);
        let (_, visible) = self.visible(context, id);
        self.checker.opened(id, member, credential, visible);
        self.count("watch streams", 1);
        self.resume_lost(context, at, id);
    }

    /// Requests each of a client's watchers that is lost.
    fn resume_lost(&mut self, context: &mut WatchContext<'_>, at: usize, id: CallId) {
        for slot in 0..self.places[at].slots.len() {
            let place = &self.places[at];
            let asks =
                !self.finished || place.may_watch(&place.slots[slot], context.oracle.model());
            let want = &mut self.places[at].slots[slot];
            if want.state != State::Lost || !asks {
                continue;
            }
            if want.request.start_revision < 0 {
                let (newest, kept) = (context.grammar.revision, context.grammar.compacted);
                want.request.start_revision = start(&mut self.choices, newest, kept);
            }
            want.state = State::Requested;
            let request = want.request.clone();
            self.create(context, id, Some(slot), request);
        }
    }

    fn create(
        &mut self,
        context: &mut WatchContext<'_>,
        id: CallId,
        slot: Slot,
        request: pb::WatchCreateRequest,
    ) {
        let visible = self.visible(context, id);
        self.checker.create(id, slot, request.clone(), visible);
        send(context.service, id, RequestUnion::CreateRequest(request));
    }

    /// The revision and the last entry that the process of a stream has shown.
    fn visible(&self, context: &WatchContext<'_>, id: CallId) -> (i64, Index) {
        let Some(boot_id) = context.service.process_of(id) else { return Default::default() };
        (context.oracle.visible_revision(boot_id), context.oracle.visible_index(boot_id))
    }

    /// Resumes lost watchers, and then draws one action on an open stream.
    fn act_on_stream(&mut self, context: &mut WatchContext<'_>, at: usize, id: CallId) {
        self.resume_lost(context, at, id);
        if self.finished {
            return;
        }
        match self.choices.below(14) {
            0..3 => {
                let (visible, _) = self.visible(context, id);
                self.checker.ask_progress(id, visible);
                let asks = pb::WatchProgressRequest::default();
                send(context.service, id, RequestUnion::ProgressRequest(asks));
            }
            3 => {
                self.places[at].stalls = true;
                context.service.reads(id, false);
            }
            4 | 5 => self.cancel_one(context, at, id),
            6 | 7 => {
                let request = refused(&mut self.choices, context.grammar, &self.places[at].slots);
                self.create(context, id, None, request);
            }
            8 if self.choices.below(3) == 0 => {
                context.service.close(id);
                self.drop_stream(at);
                self.places[at].member += self.choices.below(2) as usize;
            }
            _ => {}
        }
    }

    fn cancel_one(&mut self, context: &mut WatchContext<'_>, at: usize, id: CallId) {
        let place = &self.places[at];
        let live = place.slots.iter().filter_map(|want| match want.state {
            State::Active(id) => Some(id),
            _ => None,
        });
        // Sometimes cancels an unknown watcher.
        let mut known: Vec<i64> = live.collect();
        known.push(77);
        let watch_id = *self.choices.pick(&known);
        self.checker.cancel(id, watch_id);
        let ends = pb::WatchCancelRequest { watch_id };
        send(context.service, id, RequestUnion::CancelRequest(ends));
    }

    fn drop_stream(&mut self, at: usize) {
        let place = &mut self.places[at];
        if let Some((id, _)) = place.call.take() {
            self.checker.closed(id);
        }
        place.stalls = false;
        place.slots.iter_mut().for_each(|want| want.state = State::Lost);
        self.count("watch streams lost", 1);
    }

    /// Records that a stream has ended with its process.
    pub fn lost(&mut self, id: CallId) {
        if let Some(at) = self.place_of(id) {
            self.drop_stream(at);
            self.places[at].member += 1;
        }
    }

    /// Checks the messages of a stream.
    ///
    /// # Errors
    /// The first wrong one.
    pub fn told(
        &mut self,
        id: CallId,
        mut told: StreamUpdate,
        grammar: &mut Grammar,
        oracle: &mut Oracle,
    ) -> Result<(), Violation> {
        let Some(at) = self.place_of(id) else { return Ok(()) };
        let (last, time_ms) = (told.visible, told.time_ms);
        for message in told.messages.drain(..) {
            let view = MemberView { model: oracle.model(), last, time_ms };
            let news = self.checker.take(id, message, view)?;
            let revision = self.learn(at, news, grammar);
            oracle.saw(told.boot_id, revision);
        }
        if let Some(ending) = told.ended.take() {
            if let Ending::Refused(refusal) = &ending {
                let error = ApiError::of_text(&refusal.text);
                let view = MemberView { model: oracle.model(), last, time_ms };
                let may = match error {
                    Some(ApiError::InvalidAuthToken | ApiError::UserEmpty) => {
                        self.places[at].needs_login = true;
                        self.checker.may_end(id, view)
                    }
                    error => error.is_some_and(|error| told.explains(error)),
                };
                if !may {
                    return Err(Violation {
                        invariant: "a stream ends for a reason",
                        seen: format!("{refusal:?}"),
                    });
                }
                self.count("watch streams refused or ended", 1);
            }
            self.lost(id);
            return Ok(());
        }
        if told.is_idle
            && let Some(revision) = oracle.model().revision_at(told.applied)
        {
            let view = MemberView { model: oracle.model(), last, time_ms };
            self.checker.waits(id, view, (told.applied, revision))?;
        }
        Ok(())
    }

    /// Updates a client's watchers after a message. Returns the revision that the message shows; 0
    /// if none.
    fn learn(&mut self, at: usize, news: WatchOutcome, grammar: &mut Grammar) -> i64 {
        let mut choices = self.choices.clone();
        let StreamClient { slots, needs_login, .. } = &mut self.places[at];
        let (name, number, seen) = match news {
            WatchOutcome::Created { slot, id, start } => {
                if let Some(slot) = slot {
                    slots[slot].state = State::Active(id);
                    slots[slot].request.start_revision = start;
                }
                ("watchers", 1, 0)
            }
            WatchOutcome::Refused { slot, unknown } => {
                *needs_login |= unknown;
                slot.into_iter().for_each(|slot| slots[slot].state = State::Lost);
                if let Some(slot) = slot {
                    // Another watcher has this ID.
                    slots[slot].request.watch_id = 0;
                }
                ("watchers refused", 1, 0)
            }
            WatchOutcome::Events { slot, count, fragment, next: (behind, through) } => {
                if !fragment && let Some(slot) = slot {
                    let next = if choices.below(2) == 0 { behind } else { through };
                    let start = &mut slots[slot].request.start_revision;
                    *start = next.max(*start);
                }
                let name = if fragment { "events in fragments" } else { "events" };
                (name, count as u64, behind - 1)
            }
            WatchOutcome::Progress { slots: told, revision } => {
                for slot in told {
                    let start = &mut slots[slot].request.start_revision;
                    *start = (revision + 1).max(*start);
                }
                ("progress", 1, revision)
            }
            WatchOutcome::Revoked { slot } => {
                slot.into_iter().for_each(|slot| slots[slot].state = State::Lost);
                ("watchers ended for want of a permission", 1, 0)
            }
            WatchOutcome::Ended { slot, compacted: 0 } => {
                if let Some(slot) = slot {
                    let request = wanted(&mut choices, grammar);
                    slots[slot] = Want { request, state: State::Lost };
                }
                ("watchers ended", 1, 0)
            }
            WatchOutcome::Ended { slot, compacted } => {
                if let Some(slot) = slot {
                    slots[slot].request.start_revision = compacted;
                    slots[slot].state = State::Lost;
                }
                ("watchers ended by a compaction", 1, 0)
            }
        };
        self.choices = choices;
        self.count(name, number);
        seen
    }
}

fn send(service: &mut Service, id: CallId, request: RequestUnion) {
    let request = pb::WatchRequest { request_union: Some(request) };
    service.send(id, &request.encode_to_vec());
}

/// Draws a watcher's request. Its start revision is -1 until the request is sent, because the start
/// depends on the store's state at that time.
fn wanted(choices: &mut Choices, grammar: &mut Grammar) -> pb::WatchCreateRequest {
    let (key, range_end) = match choices.below(4) {
        0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        1 => (Bytes::new(), Bytes::from_static(b"\0")),
        2 => (Bytes::from_static(b"key-"), Bytes::from_static(b"key.")),
        _ => (grammar.key(choices), Bytes::new()),
    };
    let filters = match choices.below(10) {
        0 => vec![FilterType::Noput as i32],
        1 => vec![FilterType::Nodelete as i32],
        2 => vec![FilterType::Noput as i32, FilterType::Nodelete as i32],
        _ => Vec::new(),
    };
    pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: -1,
        progress_notify: choices.below(3) == 0,
        filters,
        prev_kv: choices.below(2) == 0,
        watch_id: if choices.below(3) == 0 { choices.between(1, 6) as i64 } else { 0 },
        fragment: choices.below(3) == 0,
    }
}

fn start(choices: &mut Choices, newest: i64, compacted: i64) -> i64 {
    let oldest = compacted.clamp(1, newest.max(1));
    match choices.below(10) {
        0..4 => 0,
        4..7 => oldest + choices.below((newest - oldest).max(0) as u64 + 1) as i64,
        7 => oldest,
        8 => (oldest - 1).max(1),
        _ => newest + 1 + choices.below(AHEAD_MAX) as i64,
    }
}

/// A watch request that is, or once was, invalid.
fn refused(choices: &mut Choices, grammar: &mut Grammar, slots: &[Want]) -> pb::WatchCreateRequest {
    let mut request = wanted(choices, grammar);
    request.start_revision = 0;
    match choices.below(3) {
        0 => request.start_revision = -1 - choices.below(3) as i64,
        1 => {
            request.key = Bytes::from_static(b"key-2");
            request.range_end = Bytes::from_static(b"key-1");
        }
        _ => {
            let live = slots.iter().find_map(|want| match want.state {
                State::Active(id) => Some(id),
                _ => None,
            });
            request.watch_id = live.unwrap_or(request.watch_id);
        }
    }
    request
}
