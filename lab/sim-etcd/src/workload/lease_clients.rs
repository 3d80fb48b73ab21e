//! Clients that keep leases alive and query remaining times. [`super::lease_checker`] checks the
//! responses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use http::{HeaderMap, HeaderValue};
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_kv::LeaseCommand;
use jangada_raft::{Index, NodeId};
use jangada_sim::choices::Choices;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use prost::Message;

use super::credentials::Credential;
use super::grammar::LEASES;
use super::lease_checker::{LeaseChecker, Span, TimeToLive};
use super::oracle::{LeaseEffect, Oracle};
use super::service::{Answered, CLUSTER_ID, CallId, Ending, Refusal, Service, StreamUpdate};
use super::users;
use crate::store::StoreApplication;

/// The most lease clients in a run.
const LEASE_CLIENTS_MAX: u64 = 4;

/// The longest delays between a client's actions, of which each client has one. With the first it
/// keeps its lease alive, and with the last it usually loses it.
const ACT_US_MAX: [u64; 3] = [400_000, 1_200_000, 4_000_000];

/// The longest TTL, in seconds, whose expiry the end of a run waits for. Waiting for longer leases
/// would take too long.
const AWAITED_TTL_MAX: i64 = 3;

/// How often the calm phase checks that leases expire.
const EXPIRY_CHECK_US: u64 = 100_000;

/// A client with one keep-alive stream.
#[derive(Clone, Debug, Default)]
struct LeaseClient {
    act_us_max: u64,
    /// The lease that it usually renews.
    favourite: i64,
    /// A position among the members.
    member: usize,
    call: Option<(CallId, NodeId)>,
    /// Its pending keep-alive requests with their times, in order.
    asked: VecDeque<(i64, u64)>,
    /// Whether it has stopped reading responses until its next action.
    stalls: bool,
}

impl LeaseClient {
    /// Sends a keep-alive, if the client has an open stream.
    fn renew(&mut self, service: &mut Service, lease: i64, now_us: u64) {
        let Some((id, _)) = self.call else { return };
        self.asked.push_back((lease, now_us));
        service.send(id, &pb::LeaseKeepAliveRequest { id: lease }.encode_to_vec());
    }
}

/// A query of the remaining time, with what was known when it was sent.
#[derive(Clone, Debug)]
struct SentRequest {
    member: NodeId,
    credential: Credential,
    id: i64,
    keys: bool,
    asked_us: u64,
    promised_us: u64,
    acknowledged: Index,
    /// The last entry whose effects the process had shown.
    visible: Index,
}

/// All lease clients of a run.
#[derive(Debug)]
pub struct LeaseClients {
    choices: Choices,
    lease_clients: Vec<LeaseClient>,
    uses_auth: bool,
    asked: BTreeMap<CallId, SentRequest>,
    checker: LeaseChecker,
    counts: BTreeMap<&'static str, u64>,
    is_finished: bool,
    checked_us: u64,
}

impl Default for LeaseClients {
    fn default() -> LeaseClients {
        LeaseClients {
            choices: Choices::of_seed(0),
            lease_clients: Vec::new(),
            uses_auth: false,
            asked: BTreeMap::new(),
            checker: LeaseChecker::default(),
            counts: BTreeMap::new(),
            is_finished: false,
            checked_us: 0,
        }
    }
}

impl SentRequest {
    /// Whether the member may have judged the client's permission in this way. It may have used any
    /// state since what the process had shown, or since everything known at the time, up to its
    /// last applied entry.
    fn could_be(
        &self,
        oracle: &Oracle,
        judged: Result<(), ApiError>,
        since: Index,
        last: Index,
    ) -> bool {
        let model = oracle.model();
        let Some(moments) = model.moments(since, last) else { return true };
        let mut revisions = BTreeSet::new();
        for moment in moments {
            if model.may_see_lease(moment, &self.credential, self.id, self.keys) == judged {
                return true;
            }
            revisions.insert(model.users_at(moment).revision);
        }
        judged == Err(ApiError::AuthOldRevision) && revisions.len() > 1
    }
}

fn wrong(invariant: &'static str, seen: String) -> Violation {
    Violation { invariant, seen }
}

/// The errors of the permission check.
const PERMISSION_ERRORS: [Option<ApiError>; 4] = [
    Some(ApiError::UserEmpty),
    Some(ApiError::UserNotFound),
    Some(ApiError::PermissionDenied),
    Some(ApiError::AuthOldRevision),
];

const ANSWER: &str = "lease responses match the model";

impl LeaseClients {
    /// Draws the clients of a run.
    #[must_use]
    pub fn draw(mut choices: Choices) -> LeaseClients {
        let lease_clients = (0..choices.below(LEASE_CLIENTS_MAX + 1)).map(|place| LeaseClient {
            act_us_max: *choices.pick(&ACT_US_MAX),
            favourite: *choices.pick(&LEASES),
            member: place as usize,
            ..LeaseClient::default()
        });
        let lease_clients = lease_clients.collect();
        LeaseClients { choices, lease_clients, ..LeaseClients::default() }
    }

    /// The number of clients.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lease_clients.len()
    }

    /// Whether there are no clients.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lease_clients.is_empty()
    }

    /// Counts of lease events, by name.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    fn count(&mut self, name: &'static str, number: u64) {
        if number > 0 {
            *self.counts.entry(name).or_default() += number;
        }
    }

    /// Makes clients authenticate.
    pub fn enable_auth(&mut self) {
        self.uses_auth = true;
    }

    /// The delay until a client's next action, in microseconds.
    pub fn pause(&mut self, at: usize) -> u64 {
        self.choices.below(self.lease_clients[at].act_us_max)
    }

    /// Ends all keep-alives.
    pub fn finish(&mut self, service: &mut Service) {
        self.is_finished = true;
        for lease_client in &mut self.lease_clients {
            if let Some((id, _)) = lease_client.call.take() {
                service.close(id);
            }
            lease_client.asked.clear();
        }
    }

    /// Records the effect of an entry on leases.
    ///
    /// # Errors
    /// If it breaks a promise.
    pub fn leased(
        &mut self,
        leased: &LeaseEffect,
        oracle: &Oracle,
        now_us: u64,
    ) -> Result<(), Violation> {
        match leased {
            LeaseEffect::Nothing => {}
            LeaseEffect::Granted(id) => {
                let lease = oracle.model().leases()[id];
                self.checker.granted(*id, lease.granted, lease.ttl, now_us);
                self.count("leases granted", 1);
            }
            LeaseEffect::Revoked(id) => {
                self.checker.ended(*id, false, now_us)?;
                self.count("leases revoked", 1);
            }
            LeaseEffect::LessorEffects(carried) => {
                for (id, lease) in &carried.ended {
                    self.checker.ended(*id, true, now_us)?;
                    self.count("leases expired", 1);
                    self.count("leases expired short", u64::from(lease.remaining < lease.ttl));
                }
                self.count("remainders noted", carried.noted);
                let late = carried.ended.is_empty() && carried.noted == 0;
                self.count("lessors' orders that came late", u64::from(late));
            }
        }
        Ok(())
    }

    /// Lets a client act.
    pub fn act(
        &mut self,
        world: &World<StoreApplication>,
        service: &mut Service,
        oracle: &Oracle,
        calls: &mut u64,
        at: usize,
    ) {
        if self.is_finished {
            return;
        }
        let members = world.members();
        let Some((id, _)) = self.lease_clients[at].call else {
            return self.open(world, service, calls, at, &members);
        };
        if std::mem::take(&mut self.lease_clients[at].stalls) {
            service.reads(id, true);
        }
        match self.choices.below(12) {
            0 => {
                self.lease_clients[at].stalls = true;
                service.reads(id, false);
            }
            1 if self.choices.below(3) == 0 => {
                service.close(id);
                self.drop_stream(at);
            }
            2..4 => self.ask(world, service, oracle, calls, &members),
            _ => {
                for _ in 0..self.choices.between(1, 3) {
                    let lease = match self.choices.below(4) {
                        0 => *self.choices.pick(&LEASES),
                        _ => self.lease_clients[at].favourite,
                    };
                    self.lease_clients[at].renew(service, lease, world.now_us());
                }
            }
        }
    }

    /// Lets a client renew a lease just as a lessor proposes its expiry. Clients would rarely hit
    /// these milliseconds by chance.
    pub fn ordered(&mut self, service: &mut Service, command: &LeaseCommand, now_us: u64) {
        let LeaseCommand::Expire { leases, .. } = command else { return };
        if !self.is_empty() && self.choices.below(2) == 0 {
            let at = self.choices.below(self.len() as u64) as usize;
            self.lease_clients[at].renew(service, self.choices.pick(leases).id, now_us);
        }
    }

    fn open(
        &mut self,
        world: &World<StoreApplication>,
        service: &mut Service,
        calls: &mut u64,
        at: usize,
        members: &[NodeId],
    ) {
        let lease_client = &mut self.lease_clients[at];
        let member = members[lease_client.member % members.len()];
        let mut metadata = HeaderMap::new();
        if self.choices.below(8) == 0 {
            metadata.insert("hasleader", HeaderValue::from_static("true"));
        }
        *calls += 1;
        let id = CallId(*calls);
        if service.open(world, id, member, Method::LeaseKeepAlive, metadata, 64) {
            lease_client.call = Some((id, member));
            self.count("keep-alive streams", 1);
        } else {
            lease_client.member += 1;
        }
    }

    fn ask(
        &mut self,
        world: &World<StoreApplication>,
        service: &mut Service,
        oracle: &Oracle,
        calls: &mut u64,
        members: &[NodeId],
    ) {
        let member = *self.choices.pick(members);
        let (id, keys) = (*self.choices.pick(&LEASES), self.choices.below(2) == 0);
        *calls += 1;
        let call = CallId(*calls);
        let message = pb::LeaseTimeToLiveRequest { id, keys }.encode_to_vec();
        let request = (Method::LeaseTimeToLive, message.into());
        let name = if self.uses_auth { users::user_of_slot(self.choices.below(10)) } else { None };
        let credential = name.map_or(Credential::Nothing, Credential::Certificate);
        if !service.call_method(world, call, member, request, false, &credential) {
            return;
        }
        let visible = world.process(member).map(|boot_id| oracle.visible_index(boot_id));
        let asked = SentRequest {
            member,
            credential,
            id,
            keys,
            asked_us: world.now_us(),
            promised_us: self.checker.promised_us(id),
            acknowledged: oracle.acknowledged(),
            visible: visible.unwrap_or_default(),
        };
        self.asked.insert(call, asked);
    }

    fn place_of(&self, id: CallId) -> Option<usize> {
        self.lease_clients
            .iter()
            .position(|lease_client| lease_client.call.is_some_and(|(call, _)| call == id))
    }

    fn drop_stream(&mut self, at: usize) {
        let lease_client = &mut self.lease_clients[at];
        lease_client.call = None;
        lease_client.asked.clear();
        lease_client.stalls = false;
        lease_client.member += 1;
        self.count("keep-alive streams lost", 1);
    }

    /// Records that a call or a stream has ended with its process.
    pub fn lost(&mut self, id: CallId) {
        if let Some(at) = self.place_of(id) {
            self.drop_stream(at);
        }
        self.asked.remove(&id);
    }

    /// Checks the messages of a stream.
    ///
    /// # Errors
    /// The first wrong one.
    pub fn told(&mut self, id: CallId, told: &StreamUpdate, now_us: u64) -> Result<(), Violation> {
        let Some(at) = self.place_of(id) else { return Ok(()) };
        let (_, member) =
            self.lease_clients[at].call.expect("a client is found by its open stream");
        for message in &told.messages {
            let answer = pb::LeaseKeepAliveResponse::decode(message.clone())
                .map_err(|error| wrong(ANSWER, error.to_string()))?;
            let Some((asked, asked_us)) = self.lease_clients[at].asked.pop_front() else {
                return Err(wrong(ANSWER, format!("no request matches {answer:?}")));
            };
            let header = answer.header.unwrap_or_default();
            let names = (header.cluster_id, header.member_id, answer.id);
            if names != (CLUSTER_ID, member.0, asked) {
                return Err(wrong(ANSWER, format!("{answer:?} of {member} for lease {asked}")));
            }
            let span = Span { asked_us, told_us: now_us };
            self.checker.renewed(asked, answer.ttl, span)?;
            let name = if answer.ttl == 0 { "renewals of what was gone" } else { "renewals" };
            self.count(name, 1);
        }
        if let Some(ending) = &told.ended {
            if let Ending::Refused(refusal) = ending {
                // These streams are anonymous. While authentication is enabled, anonymous clients
                // cannot renew leases.
                let is_anonymous = ApiError::of_text(&refusal.text) == Some(ApiError::UserEmpty);
                if !is_anonymous || !self.uses_auth {
                    self.may_refuse(refusal, told.is_faulty, told.is_removed)?;
                }
                self.count("keep-alive streams refused or ended", 1);
            }
            self.drop_stream(at);
        }
        Ok(())
    }

    /// Checks the response to a call, if one of these clients made it.
    ///
    /// # Errors
    /// If it is wrong.
    pub fn answered(
        &mut self,
        call: CallId,
        answered: &Answered,
        oracle: &Oracle,
        now_us: u64,
    ) -> Result<bool, Violation> {
        let Some(asked) = self.asked.remove(&call) else { return Ok(false) };
        let bytes = match &answered.result {
            Ok(bytes) => bytes.clone(),
            Err(refusal) if PERMISSION_ERRORS.contains(&ApiError::of_text(&refusal.text)) => {
                let error =
                    ApiError::of_text(&refusal.text).expect("the text is a permission error");
                if !asked.could_be(oracle, Err(error), asked.visible, answered.applied.1) {
                    return Err(wrong(ANSWER, format!("{asked:?} is refused: {error}")));
                }
                self.count("remainders not shown", 1);
                return Ok(true);
            }
            Err(refusal) => {
                self.may_refuse(
                    refusal,
                    answered.quarantined || answered.corrupted,
                    answered.removed,
                )?;
                self.count("remainders refused", 1);
                return Ok(true);
            }
        };
        let answer = pb::LeaseTimeToLiveResponse::decode(bytes)
            .map_err(|error| wrong(ANSWER, error.to_string()))?;
        let header = answer.header.unwrap_or_default();
        let names = (header.cluster_id, header.member_id, answer.id);
        if names != (CLUSTER_ID, asked.member.0, asked.id) {
            return Err(wrong(ANSWER, format!("{answer:?} for {asked:?}")));
        }
        let (id, ttl, granted_ttl) = (answer.id, answer.ttl, answer.granted_ttl);
        let told = TimeToLive { id, ttl, granted_ttl, keys: answer.keys };
        let span = Span { asked_us: asked.asked_us, told_us: now_us };
        self.checker.remains(&told, asked.promised_us, span)?;
        if !asked.could_be(oracle, Ok(()), asked.acknowledged, answered.applied.1) {
            return Err(wrong(
                ANSWER,
                format!("{told:?} is shown to {asked:?}, who may not see it"),
            ));
        }
        // The keys are those at some moment since everything known at the time of the request.
        let (_, last) = answered.applied;
        if ttl >= 0
            && let Some(moments) = oracle.model().moments(asked.acknowledged, last)
        {
            let matches_response = |keys: Option<Vec<bytes::Bytes>>| match (keys, asked.keys) {
                (None, _) => false,
                (Some(_), false) => told.keys.is_empty(),
                (Some(keys), true) => keys == told.keys,
            };
            let mut moments = moments.filter(|moment| moment.revision == header.revision);
            if !moments.any(|moment| matches_response(oracle.model().lease_keys(moment, id))) {
                return Err(wrong(ANSWER, format!("{told:?} at {}: {asked:?}", header.revision)));
            }
        }
        self.count("remainders told", 1);
        Ok(true)
    }

    /// Checks that the state of the member justifies the error of a lease request.
    fn may_refuse(
        &self,
        refusal: &Refusal,
        is_faulty: bool,
        is_removed: bool,
    ) -> Result<(), Violation> {
        let may = match ApiError::of_text(&refusal.text) {
            Some(
                ApiError::NoLeader
                | ApiError::NotSupportedForLearner
                | ApiError::Timeout
                | ApiError::TimeoutWaitingApplied
                | ApiError::Unhealthy,
            ) => true,
            Some(ApiError::Corrupt) => is_faulty,
            Some(ApiError::Stopped) => is_removed,
            _ => false,
        };
        if may {
            Ok(())
        } else {
            Err(wrong("who keeps a lease is refused for a reason", format!("{refusal:?}")))
        }
    }

    /// Reads the world's clocks. Call this first in each turn.
    pub fn begin_turn(&mut self, world: &World<StoreApplication>) {
        self.checker.set_clocks(world.now_us() - world.renewable_us(), world.served());
    }

    /// Checks that leases without keep-alives expire on time.
    ///
    /// # Errors
    /// If a lease does not.
    pub fn check_expiry(&mut self, now_us: u64, service: &mut Service) -> Result<(), Violation> {
        service.take_renewals().into_iter().for_each(|id| self.checker.touched(id));
        if now_us < self.checked_us + EXPIRY_CHECK_US {
            return Ok(());
        }
        self.checked_us = now_us;
        self.checker.check_overdue()
    }

    /// Whether no query is pending, and all leases with short TTLs are gone.
    #[must_use]
    pub fn are_done(&self) -> bool {
        self.asked.is_empty() && self.checker.are_gone(AWAITED_TTL_MAX)
    }
}
