//! Decides when a client sends which request to which member.
//!
//! Like etcd's client, clients retry at another member if that is safe. Some also repeat a write in
//! doubt.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use jangada_api::errors::ApiError;
use jangada_raft::{Configuration, Index, NodeId, RoleKind};
use jangada_sim::choices::Choices;
use jangada_sim::clients::Clients;
use jangada_sim::faults::{FAULTS, Fault, FaultCounts};
use jangada_sim::invariants::Violation;
use jangada_sim::world::{Happened, World};

use super::convergence::compare_members;
use super::coverage::{Coverage, Feature, Features, Outcome, Role};
use super::credentials::{Credential, Purse};
use super::grammar::{Grammar, Mixture};
use super::lease_clients::LeaseClients;
use super::oracle::Oracle;
use super::request::{Kind, Request};
use super::service::{Answered, Became, CallId, Service, StreamUpdate};
use super::users::{self, Change, PASSWORDS};
use super::watchers::{Around, Watchers};
use crate::store::StoreApplication;

const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

const PATIENCE_US: (u64, u64) = (500, 3_000_000);

const IMPATIENT: u64 = 20;

const WANDERING: u64 = 4;

const DEMANDING: u64 = 40;

const BURST_PERIOD_US: u64 = 1_000_000;
const BURST_ONE_IN: u64 = 10;
const BURST_US: (u64, u64) = (50_000, 300_000);

const BURST_THINK_US: u64 = 10_000;

const ATTEMPTS_MAX: u32 = 4;

const ABOUT_US: u64 = 2_000_000;

const FORGET_COMMANDS: u64 = 512;

const BURST_TOKEN: u64 = u64::MAX;
const CLOCK_TOKEN: u64 = u64::MAX - 1;
const SPACE_TOKEN: u64 = u64::MAX - 2;
const PATIENCE_TOKENS: u64 = 1 << 40;
const WATCH_TOKENS: u64 = 1 << 50;
const KEEP_TOKENS: u64 = 1 << 60;

const SPACE_PERIOD_US: u64 = 1_000_000;

const NO_CLIENT: u64 = u64::MAX;

/// Separate random streams, so that faults do not change the decisions.
const LABEL: u64 = 0x636c_6965_6e74;

const LEASE_LABEL: u64 = 0x6c65_6173_6573;

const WATCH_LABEL: u64 = 0x7761_7463_6865;

const KEEP_LABEL: u64 = 0x6b65_6570;
const LESSOR_LABEL: u64 = 0x6c65_7373_6f72;

const USER_LABEL: u64 = 0x0075_7365_7273;

const USERS_ONE_IN: u64 = 4;

const ADMINISTRATORS: u64 = 2;
const ADMINISTERS_US_MAX: u64 = 1_500_000;
const HURRIES_US_MAX: u64 = 60_000;

/// The clients' behaviour.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// The number of clients.
    pub clients: u64,
    /// The number of ordinary keys.
    pub keys: u64,
    /// The longest pause between requests.
    pub think_us_max: u64,
    /// The mixture of requests.
    pub mixture: Mixture,
    /// Ends the run after this many responses.
    pub requests_max: u64,
}

impl Default for WorkloadOptions {
    fn default() -> WorkloadOptions {
        WorkloadOptions {
            clients: 50,
            keys: 24,
            think_us_max: 400_000,
            mixture: Mixture::default(),
            requests_max: u64::MAX,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Client {
    member: usize,
    name: Option<&'static str>,
    logs_in: bool,
    turned_away: bool,
    /// The request, and its attempts so far.
    again: Option<(Arc<Request>, u32)>,
}

#[derive(Clone, Debug)]
struct Pending {
    place: u64,
    member: NodeId,
    request: Arc<Request>,
    kind: Kind,
    features: Features,
    attempts: u32,
    credential: Credential,
}

#[derive(Clone, Debug)]
struct Weather {
    counts: FaultCounts,
    until_us: [u64; FAULTS.len()],
}

impl Default for Weather {
    fn default() -> Weather {
        Weather { counts: FaultCounts::default(), until_us: [0; FAULTS.len()] }
    }
}

impl Weather {
    fn look(&mut self, counts: &FaultCounts, now_us: u64) {
        if self.counts == *counts {
            return;
        }
        for fault in FAULTS {
            if self.counts.of(fault) != counts.of(fault) {
                self.until_us[fault as usize] = now_us + ABOUT_US;
            }
        }
        self.counts = counts.clone();
    }

    fn about(&self, now_us: u64) -> impl Iterator<Item = Fault> {
        FAULTS.into_iter().filter(move |fault| now_us < self.until_us[*fault as usize])
    }
}

/// The clients, the server side and the checkers.
pub struct Workload {
    options: WorkloadOptions,
    choices: Choices,
    grammar: Grammar,
    clients: Vec<Client>,
    pending: BTreeMap<CallId, Pending>,
    calls: u64,
    service: Service,
    oracle: Oracle,
    coverage: Coverage,
    weather: Weather,
    /// Each member's durable index. A restart never goes back further.
    durable: BTreeMap<NodeId, Index>,
    commands: u64,
    answered: u64,
    alarms_raised: u64,
    burst_until_us: u64,
    wakes_at_us: u64,
    finished: bool,
    became: Vec<(CallId, Became)>,
    told: Vec<(CallId, StreamUpdate)>,
    watchers: Watchers,
    lease_clients: LeaseClients,
    first: VecDeque<Change>,
    administers: Choices,
    purse: Purse,
    logging_in: BTreeSet<&'static str>,
    standing: Vec<NodeId>,
}

impl std::fmt::Debug for Workload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Workload").field("calls", &self.calls).finish_non_exhaustive()
    }
}

impl Workload {
    /// Clients with these options.
    #[must_use]
    pub fn new(options: WorkloadOptions) -> Workload {
        Workload {
            choices: Choices::of_seed(0),
            grammar: Grammar::new(options.mixture, options.keys),
            clients: vec![Client::default(); options.clients as usize],
            options,
            pending: BTreeMap::new(),
            calls: 0,
            service: Service::new(),
            oracle: Oracle::new(),
            coverage: Coverage::default(),
            weather: Weather::default(),
            durable: BTreeMap::new(),
            commands: 0,
            answered: 0,
            alarms_raised: 0,
            burst_until_us: 0,
            wakes_at_us: 0,
            finished: false,
            became: Vec::new(),
            told: Vec::new(),
            watchers: Watchers::default(),
            lease_clients: LeaseClients::default(),
            first: VecDeque::new(),
            administers: Choices::of_seed(0),
            purse: Purse::default(),
            logging_in: BTreeSet::new(),
            standing: Vec::new(),
        }
    }

    /// The counts of requests and results.
    #[must_use]
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// Alarms raised for lack of space.
    #[must_use]
    pub fn alarms_raised(&self) -> u64 {
        self.alarms_raised
    }

    /// The model that checks the responses.
    #[must_use]
    pub fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    fn pause(&mut self, world: &mut World<StoreApplication>, place: u64, range: (u64, u64)) {
        let after = self.choices.between(range.0, range.1);
        world.set_timer(after, place);
    }

    fn think(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if place == NO_CLIENT {
            return;
        }
        let bursts = world.now_us() < self.burst_until_us;
        if self.options.clients <= place {
            let hurries = !self.first.is_empty();
            let longest = if hurries { HURRIES_US_MAX } else { ADMINISTERS_US_MAX };
            let after = self.administers.below(longest);
            return world.set_timer(after, place);
        }
        let longest = if bursts { BURST_THINK_US } else { self.options.think_us_max };
        self.pause(world, place, (0, longest.min(self.options.think_us_max)));
    }

    fn role(world: &World<StoreApplication>, member: NodeId) -> Role {
        match world.status(member).map(|status| status.soft_state) {
            None => Role::Down,
            Some(soft_state) if soft_state.role == RoleKind::Leader => Role::Leader,
            Some(soft_state) if soft_state.leader.is_some() => Role::Follower,
            Some(_) => Role::NoLeader,
        }
    }

    fn ask(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if self.finished {
            return;
        }
        let members = world.members();
        let choices = &mut self.choices;
        let client = &mut self.clients[place as usize];
        if choices.below(WANDERING) == 0 {
            client.member = choices.below(members.len() as u64) as usize;
        }
        let member = members[client.member % members.len()];
        let turned_away = std::mem::take(&mut client.turned_away);
        if let Some(name) = client.name.filter(|_| turned_away)
            && self.purse.lacks(name)
            && !self.logging_in.contains(name)
        {
            return self.log_in(world, place, member, name);
        }
        let (request, attempts) = match client.again.take() {
            Some((request, attempts)) => (request, attempts + 1),
            None if self.options.clients <= place => {
                let change = self.first.pop_front();
                let change = change.unwrap_or_else(|| Change::draw(&mut self.administers));
                (Arc::new(Request::Auth(change)), 1)
            }
            None => (Arc::new(self.grammar.next(choices)), 1),
        };
        let credential = match client.name {
            None => Credential::Nothing,
            Some(name) if client.logs_in => self.purse.take(choices, name),
            Some(name) => Credential::Certificate(name),
        };
        self.call(world, place, member, request, attempts, credential);
    }

    fn log_in(
        &mut self,
        world: &mut World<StoreApplication>,
        place: u64,
        member: NodeId,
        name: &'static str,
    ) {
        let model = self.oracle.model();
        let user = model.users_at(model.now()).users.get(name);
        let right = user.and_then(|user| user.password);
        let any = *self.administers.pick(&PASSWORDS);
        let password = right.filter(|_| self.administers.below(8) != 0).unwrap_or(any);
        self.logging_in.insert(name);
        let request = Arc::new(Request::Login(name, password));
        self.call(world, place, member, request, ATTEMPTS_MAX, Credential::Nothing);
    }

    fn call(
        &mut self,
        world: &mut World<StoreApplication>,
        place: u64,
        member: NodeId,
        request: Arc<Request>,
        attempts: u32,
        credential: Credential,
    ) {
        let kind = request.kind();
        let demands_leader = self.choices.below(DEMANDING) == 0;
        let mut features = Features::of(&request);
        if demands_leader {
            features.add(Feature::DemandsLeader);
        }
        if attempts > 1 {
            features.add(Feature::Retried);
        }
        let now_us = world.now_us();
        self.weather.look(world.counts(), now_us);
        self.coverage.asked(kind, Workload::role(world, member), self.weather.about(now_us));
        self.calls += 1;
        let id = CallId(self.calls);
        if !self.service.call(world, id, member, &request, demands_leader, &credential) {
            self.coverage.ended(kind, features, Outcome::Unreachable);
            return self.ask_again(world, place, request, attempts);
        }
        self.oracle.asked(id, member, Arc::clone(&request), demands_leader);
        self.oracle.shows(id, credential.clone(), world.process(member));
        if self.choices.below(IMPATIENT) == 0 {
            let after = self.choices.between(PATIENCE_US.0, PATIENCE_US.1);
            world.set_timer(after, PATIENCE_TOKENS + id.0);
        }
        if kind == Kind::Put {
            world.write_asked(member);
        }
        let pending = Pending { place, member, request, kind, features, attempts, credential };
        self.pending.insert(id, pending);
    }

    fn ask_again(
        &mut self,
        world: &mut World<StoreApplication>,
        place: u64,
        request: Arc<Request>,
        attempts: u32,
    ) {
        if let Request::Login(name, _) = &*request {
            self.logging_in.remove(name);
        }
        if place == NO_CLIENT {
            return; // The server checks its disk again later.
        }
        let client = &mut self.clients[place as usize];
        client.member = (client.member + 1) % world.members().len();
        if request.kind() == Kind::Login {
            client.turned_away = true;
        } else {
            client.again = (attempts < ATTEMPTS_MAX).then_some((request, attempts));
        }
        self.pause(world, place, BACK_OFF_US);
    }

    fn failed(&mut self, world: &mut World<StoreApplication>, pending: Pending, outcome: Outcome) {
        let Pending { place, request, kind, features, attempts, .. } = pending;
        self.coverage.ended(kind, features, outcome);
        let promised_nothing = matches!(
            outcome,
            Outcome::Refused(
                ApiError::NoLeader | ApiError::NotProposed | ApiError::TooManyRequests
            )
        );
        if !kind.is_logged() || promised_nothing || self.choices.below(3) == 0 {
            return self.ask_again(world, place, request, attempts);
        }
        self.pause(world, place, BACK_OFF_US);
    }

    fn unanswered(&mut self, world: &mut World<StoreApplication>, id: CallId, outcome: Outcome) {
        let Some(pending) = self.pending.remove(&id) else { return };
        self.oracle.gave_up(id);
        self.failed(world, pending, outcome);
    }

    fn answered(
        &mut self,
        world: &mut World<StoreApplication>,
        id: CallId,
        answered: &Answered,
    ) -> Result<(), Violation> {
        let learned = self.oracle.answered(id, answered)?;
        let mut pending = self.pending.remove(&id).expect("a call that is answered was pending");
        self.answered += 1;
        if let Some(revision) = learned.revision {
            self.grammar.revision = revision.max(self.grammar.revision);
            if let Request::Compact(compact) = &*pending.request {
                self.grammar.compacted = compact.revision.max(self.grammar.compacted);
            }
        }
        if let Request::Alarm(alarm) = &*pending.request
            && (pending.kind, alarm.action) == (Kind::AlarmChange, 1)
        {
            self.alarms_raised += u64::from(learned.outcome == Outcome::Ok);
        }
        if (pending.kind, learned.outcome) == (Kind::Put, Outcome::Ok) {
            world.write_succeeded(pending.member);
        }
        pending.features.join(learned.shown);
        if answered.slices {
            pending.features.add(Feature::Sliced);
        }
        if let Request::Login(name, _) = &*pending.request {
            self.logging_in.remove(name);
        }
        learned.token.into_iter().for_each(|token| self.purse.put(token));
        let unavailable = ApiError::NoLeader.code();
        match learned.outcome {
            Outcome::Refused(ApiError::InvalidAuthToken | ApiError::UserEmpty)
                if pending.place != NO_CLIENT && self.clients[pending.place as usize].logs_in =>
            {
                self.coverage.ended(pending.kind, pending.features, learned.outcome);
                self.purse.refused(&pending.credential);
                let client = &mut self.clients[pending.place as usize];
                client.turned_away = true;
                client.again = Some((pending.request, pending.attempts));
                self.pause(world, pending.place, BACK_OFF_US);
            }
            Outcome::Refused(error)
                if error.code() == unavailable
                    || matches!(error, ApiError::NotProposed | ApiError::TooManyRequests) =>
            {
                self.failed(world, pending, learned.outcome);
            }
            outcome => {
                self.coverage.ended(pending.kind, pending.features, outcome);
                self.think(world, pending.place);
            }
        }
        Ok(())
    }

    fn follow(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        while let Some(command) = world.new_command() {
            let leased = self.oracle.applied(&command)?;
            self.lease_clients.leased(&leased, &self.oracle, world.now_us())?;
            self.commands += 1;
            if !self.commands.is_multiple_of(FORGET_COMMANDS) {
                continue;
            }
            for member in world.members() {
                let known = self.durable.entry(member).or_default();
                if let Some(status) = world.status(member) {
                    *known = status.machine_durable.max(*known);
                }
            }
            let oldest = self.durable.values().min().copied();
            oldest.iter().for_each(|oldest| self.oracle.forget(*oldest));
        }
        Ok(())
    }

    fn timer(&mut self, world: &mut World<StoreApplication>, token: u64) {
        match token {
            BURST_TOKEN => self.draw_burst(world),
            CLOCK_TOKEN => self.wakes_at_us = 0,
            SPACE_TOKEN => self.look_at_space(world),
            KEEP_TOKENS.. => {
                let place = (token - KEEP_TOKENS) as usize;
                let Workload { service, oracle, calls, lease_clients, .. } = self;
                lease_clients.act(world, service, oracle, calls, place);
                world.set_timer(self.lease_clients.pause(place), token);
            }
            WATCH_TOKENS.. => self.watch(world, token - WATCH_TOKENS),
            PATIENCE_TOKENS.. => {
                let id = CallId(token - PATIENCE_TOKENS);
                if self.pending.contains_key(&id) {
                    self.service.leave(id);
                    self.unanswered(world, id, Outcome::GivenUp);
                }
            }
            place => self.ask(world, place),
        }
    }

    fn watch(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if let Some((name, credential)) = self.watchers.needs_token(place as usize) {
            self.purse.refused(credential);
            let members = world.standing_members();
            if self.purse.lacks(name) && !self.logging_in.contains(name) && !members.is_empty() {
                let member = *self.administers.pick(&members);
                self.log_in(world, NO_CLIENT, member, name);
            }
        }
        let Workload { service, oracle, grammar, calls, watchers, purse, .. } = self;
        let mut around = Around { world, service, oracle, grammar, calls, purse };
        watchers.act(&mut around, place as usize);
        world.set_timer(self.watchers.pause(), WATCH_TOKENS + place);
    }

    fn begin_users(&mut self, world: &mut World<StoreApplication>, choices: Choices) {
        self.administers = choices;
        self.first = Change::first().into();
        self.grammar.has_users = true;
        self.watchers.have_names(&mut self.administers);
        for place in 0..self.options.clients {
            let client = &mut self.clients[place as usize];
            client.name = users::at_place(place);
            client.logs_in = client.name.is_some() && place / 10 % 2 == 1;
        }
        for place in self.options.clients..self.options.clients + ADMINISTRATORS {
            let (name, logs_in) = (Some(users::ROOT), place % 2 == 1);
            self.clients.push(Client { name, logs_in, ..Client::default() });
            self.think(world, place);
        }
    }

    fn look_at_space(&mut self, world: &mut World<StoreApplication>) {
        world.set_timer(SPACE_PERIOD_US, SPACE_TOKEN);
        for member in world.standing_members() {
            let looked = self.service.looks_at_space(world, member);
            let Some((request, command)) = looked else { continue };
            let (request, kind, features) =
                (Arc::new(request), Kind::AlarmChange, Features::default());
            let now_us = world.now_us();
            self.weather.look(world.counts(), now_us);
            self.coverage.asked(kind, Workload::role(world, member), self.weather.about(now_us));
            self.calls += 1;
            let id = CallId(self.calls);
            let asked = Workload::asked_for_space(world, member);
            if !self.service.propose(world, id, asked, command) {
                continue;
            }
            self.oracle.asked(id, asked, Arc::clone(&request), false);
            let (place, attempts, credential) = (NO_CLIENT, ATTEMPTS_MAX, Credential::Nothing);
            let member = asked;
            let pending = Pending { place, member, request, kind, features, attempts, credential };
            self.pending.insert(id, pending);
        }
    }

    /// The API rejects requests at a learner, so its leader stands in.
    fn asked_for_space(world: &World<StoreApplication>, member: NodeId) -> NodeId {
        let Some(status) = world.status(member) else { return member };
        let Configuration { voters, outgoing, .. } = &*status.configuration;
        let votes = voters.contains(&member) || outgoing.contains(&member);
        if votes { member } else { status.soft_state.leader.unwrap_or(member) }
    }

    fn draw_burst(&mut self, world: &mut World<StoreApplication>) {
        if self.finished {
            return;
        }
        world.set_timer(BURST_PERIOD_US, BURST_TOKEN);
        if self.choices.below(BURST_ONE_IN) == 0 {
            let lasts = self.choices.between(BURST_US.0, BURST_US.1);
            self.burst_until_us = world.now_us() + lasts;
        }
    }
}

impl Clients<StoreApplication> for Workload {
    fn begin(&mut self, world: &mut World<StoreApplication>) {
        world.watch_commands();
        self.choices = world.choices().apart(LABEL);
        for place in 0..self.options.clients {
            self.clients[place as usize].member = place as usize % world.members().len();
            self.pause(world, place, (0, self.options.think_us_max));
        }
        world.set_timer(BURST_PERIOD_US, BURST_TOKEN);
        world.set_timer(SPACE_PERIOD_US, SPACE_TOKEN);
        self.grammar.uses_leases = world.choices().apart(LEASE_LABEL).below(4) != 0;
        self.watchers = Watchers::draw(world.choices().apart(WATCH_LABEL));
        let mut choices = world.choices().apart(USER_LABEL);
        if choices.below(USERS_ONE_IN) == 0 {
            self.begin_users(world, choices);
        }
        self.watchers.begin(&mut self.grammar);
        for place in 0..self.watchers.len() as u64 {
            world.set_timer(self.watchers.pause(), WATCH_TOKENS + place);
        }
        self.service.decide_lessors(world.choices().apart(LESSOR_LABEL));
        if self.grammar.uses_leases {
            self.lease_clients = LeaseClients::draw(world.choices().apart(KEEP_LABEL));
            if self.grammar.has_users {
                self.lease_clients.have_names();
            }
        }
        for place in 0..self.lease_clients.len() {
            world.set_timer(self.lease_clients.pause(place), KEEP_TOKENS + place as u64);
        }
    }

    fn turn(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        self.follow(world)?;
        if self.finished {
            self.standing = world.standing_members();
        }
        let mut ended = Vec::new();
        while let Some(happened) = world.happened() {
            if let Happened::Started { member } = happened {
                self.service.started(world, member);
                continue;
            }
            let token = self.service.happened(happened, &mut ended);
            for id in ended.drain(..) {
                self.watchers.lost(id);
                self.lease_clients.lost(id);
                self.unanswered(world, id, Outcome::Lost);
            }
            token.into_iter().for_each(|token| self.timer(world, token));
        }
        let mut became = std::mem::take(&mut self.became);
        let mut told = std::mem::take(&mut self.told);
        let wake_us = self.service.turn(world, &mut self.choices, &mut became, &mut told);
        for ordered in self.service.take_ordered() {
            self.lease_clients.ordered(&mut self.service, &ordered.command, world.now_us());
            self.oracle.ordered(ordered);
        }
        for (id, told) in told.drain(..) {
            self.lease_clients.told(id, &told, world.now_us())?;
            self.watchers.told(id, told, &mut self.grammar, &mut self.oracle)?;
        }
        self.told = told;
        for (id, became) in became.drain(..) {
            match became {
                Became::Proposed(proposal_id) => self.oracle.proposed(id, proposal_id)?,
                Became::Answered(answered) => {
                    let now_us = world.now_us();
                    if !self.lease_clients.answered(id, &answered, &self.oracle, now_us)? {
                        self.answered(world, id, &answered)?;
                    }
                }
                Became::Lost => {
                    self.lease_clients.lost(id);
                    self.unanswered(world, id, Outcome::Lost);
                }
            }
        }
        self.became = became;
        for (proposal_id, caller) in self.service.take_enclosed() {
            self.oracle.enclosed(proposal_id, caller)?;
        }
        self.lease_clients.look(world, &self.service)?;
        if let Some(wake_us) = wake_us
            && (self.wakes_at_us == 0 || wake_us < self.wakes_at_us)
        {
            self.wakes_at_us = wake_us;
            world.set_timer(wake_us.saturating_sub(world.now_us()), CLOCK_TOKEN);
        }
        Ok(())
    }

    fn have_enough(&self) -> bool {
        self.answered >= self.options.requests_max
    }

    fn finish(&mut self) {
        self.finished = true;
        self.watchers.finish();
        self.lease_clients.finish(&mut self.service);
    }

    fn is_idle(&self) -> bool {
        self.service.is_idle()
            && !self.oracle.model().is_alarmed()
            && self.lease_clients.are_done()
            && self.watchers.have_all_events(&self.standing, &self.oracle)
    }

    fn wait_for(&self) -> String {
        let parts = [
            ("answers", !self.service.is_idle()),
            ("the end of an alarm", self.oracle.model().is_alarmed()),
            ("leases to end", !self.lease_clients.are_done()),
            ("events", !self.watchers.have_all_events(&self.standing, &self.oracle)),
        ];
        let waits = parts.into_iter().filter_map(|(what, waits)| waits.then_some(what));
        waits.collect::<Vec<_>>().join(" and ")
    }

    fn requests(&self) -> u64 {
        self.answered
    }

    fn judge(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        self.follow(world)?;
        self.coverage.saw(self.watchers.counts());
        self.coverage.saw(self.lease_clients.counts());
        compare_members(world, self.oracle.model())
    }
}
