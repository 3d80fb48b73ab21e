//! Decides when a client sends which request to which member. [`super::oracle`] checks the
//! responses.
//!
//! Like etcd's client, clients retry a request at another member if it was not accepted or changes
//! nothing. If a write may have taken effect, most move on and some repeat it as a new request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use jangada_etcd::errors::ApiError;
use jangada_raft::{Configuration, Index, NodeId, RoleKind};
use jangada_sim::choices::Choices;
use jangada_sim::clients::Clients;
use jangada_sim::faults::{FAULTS, Fault, FaultCounts};
use jangada_sim::invariants::Violation;
use jangada_sim::world::{Happened, World};

use super::convergence::compare_members;
use super::coverage::{Coverage, Feature, Features, Outcome, Role};
use super::credentials::{Credential, TokenCache};
use super::grammar::{Grammar, Mixture};
use super::lease_clients::LeaseClients;
use super::oracle::Oracle;
use super::request::{Kind, Request};
use super::service::{Answered, CallEvent, CallId, Service, StreamUpdate};
use super::users::{self, Change, PASSWORDS};
use super::watchers::{WatchContext, Watchers};
use crate::store::StoreApplication;

/// The least and the greatest delay before a client tries another member.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// How long an impatient client waits for a response.
const PATIENCE_US: (u64, u64) = (500, 3_000_000);

/// One call in this many is impatient.
const IMPATIENT: u64 = 20;

/// One call in this many goes to another member than the client's last one.
const WANDERING: u64 = 4;

/// One call in this many requires that the member knows a leader.
const DEMANDING: u64 = 40;

/// How often it is drawn whether a burst begins, in which clients hardly pause between requests.
const BURST_PERIOD_US: u64 = 1_000_000;
/// One draw in this many begins a burst.
const BURST_ONE_IN: u64 = 10;
/// The least and the greatest duration of a burst.
const BURST_US: (u64, u64) = (50_000, 300_000);

/// The longest delay between requests during a burst.
const BURST_THINK_US: u64 = 10_000;

/// How often a client sends one request before it gives up.
const ATTEMPTS_MAX: u32 = 4;

/// How long a fault counts as present after it happened.
const FAULT_RECENT_US: u64 = 2_000_000;

/// After this many applied commands the oracle drops the state that no pending request can see.
const FORGET_COMMANDS: u64 = 512;

/// The timer that draws bursts. A token below all of these constants is the slot of a client.
const BURST_TOKEN: u64 = u64::MAX;
/// The timer that wakes the service when its next timeout is due.
const CLOCK_TOKEN: u64 = u64::MAX - 1;
/// The timer for the checks of free disk space.
const SPACE_TOKEN: u64 = u64::MAX - 2;
/// The first timer for the timeouts of impatient calls. The call's ID is added to it.
const PATIENCE_TOKENS: u64 = 1 << 40;
/// The first timer of the watching clients. The client's slot is added to it.
const WATCH_TOKENS: u64 = 1 << 50;
/// The first timer of the lease clients. The client's slot is added to it.
const KEEP_TOKENS: u64 = 1 << 60;

/// How often servers check their free disk space.
const SPACE_PERIOD_US: u64 = 1_000_000;

/// The slot of requests that servers send themselves.
const NO_CLIENT: u64 = u64::MAX;

/// The label of the clients' random stream. Each kind of decision has a stream of its own, so that
/// adding or removing a fault does not change the decisions.
const LABEL: u64 = 0x636c_6965_6e74;

const LEASE_LABEL: u64 = 0x6c65_6173_6573;

const WATCH_LABEL: u64 = 0x7761_7463_6865;

const KEEP_LABEL: u64 = 0x6b65_6570;
const LESSOR_LABEL: u64 = 0x6c65_7373_6f72;

const USER_LABEL: u64 = 0x0075_7365_7273;

/// Authentication is enabled in one run of this many.
const USERS_ONE_IN: u64 = 4;

/// The number of clients that change users and roles.
const ADMINISTRATORS: u64 = 2;
/// The longest delay between an administrator's requests.
const ADMIN_THINK_US_MAX: u64 = 1_500_000;
/// The longest such delay while the requests that enable authentication remain to be sent.
const SETUP_THINK_US_MAX: u64 = 60_000;

/// The clients' behaviour.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// The number of clients, each with one request in flight at a time.
    pub clients: u64,
    /// The number of keys that they share, in addition to a dozen unusual ones.
    pub keys: u64,
    /// The longest delay between a response and the client's next request, in microseconds.
    pub think_us_max: u64,
    /// The mixture of requests.
    pub mixture: Mixture,
    /// Ends the run after this many responses.
    pub requests_max: u64,
}

impl Default for WorkloadOptions {
    /// About 200 requests per second without faults, and more than 100 with them.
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
    /// The member that it used last, as a position among the members.
    member: usize,
    /// Its user, once authentication is enabled.
    name: Option<&'static str>,
    /// Whether it uses a password instead of a certificate.
    logs_in: bool,
    /// Whether a member has asked it to authenticate.
    needs_login: bool,
    /// The request to repeat, and how often it was sent.
    again: Option<(Arc<Request>, u32)>,
}

/// A call in flight.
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

/// The faults that have happened recently, for the coverage tables.
#[derive(Clone, Debug)]
struct RecentFaults {
    counts: FaultCounts,
    /// Until when each fault counts as present.
    until_us: [u64; FAULTS.len()],
}

impl Default for RecentFaults {
    fn default() -> RecentFaults {
        RecentFaults { counts: FaultCounts::default(), until_us: [0; FAULTS.len()] }
    }
}

impl RecentFaults {
    fn update(&mut self, counts: &FaultCounts, now_us: u64) {
        if self.counts == *counts {
            return;
        }
        for fault in FAULTS {
            if self.counts.of(fault) != counts.of(fault) {
                self.until_us[fault as usize] = now_us + FAULT_RECENT_US;
            }
        }
        self.counts = counts.clone();
    }

    fn present(&self, now_us: u64) -> impl Iterator<Item = Fault> {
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
    recent_faults: RecentFaults,
    /// The index up to which each member's storage engine is known to be durable. A restart never
    /// goes back further.
    durable: BTreeMap<NodeId, Index>,
    commands: u64,
    answered: u64,
    alarms_raised: u64,
    burst_until_us: u64,
    /// When the world is scheduled to wake the service.
    wakes_at_us: u64,
    finished: bool,
    /// A buffer for the events of calls, reused in each turn.
    call_events: Vec<(CallId, CallEvent)>,
    /// A buffer for the updates of streams, reused in each turn.
    told: Vec<(CallId, StreamUpdate)>,
    watchers: Watchers,
    lease_clients: LeaseClients,
    /// The first requests of the administrators.
    first: VecDeque<Change>,
    /// Makes the decisions about their later requests.
    admin_choices: Choices,
    /// The clients' tokens, and the users that are logging in.
    token_cache: TokenCache,
    logging_in: BTreeSet<&'static str>,
    /// During the calm phase, the expected members.
    expected_members: Vec<NodeId>,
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
            recent_faults: RecentFaults::default(),
            durable: BTreeMap::new(),
            commands: 0,
            answered: 0,
            alarms_raised: 0,
            burst_until_us: 0,
            wakes_at_us: 0,
            finished: false,
            call_events: Vec::new(),
            told: Vec::new(),
            watchers: Watchers::default(),
            lease_clients: LeaseClients::default(),
            first: VecDeque::new(),
            admin_choices: Choices::of_seed(0),
            token_cache: TokenCache::default(),
            logging_in: BTreeSet::new(),
            expected_members: Vec::new(),
        }
    }

    /// The counts of requests and results.
    #[must_use]
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// How many alarms servers have raised for lack of space.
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

    /// Schedules a client's next request after a response.
    fn think(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if place == NO_CLIENT {
            return;
        }
        let bursts = world.now_us() < self.burst_until_us;
        if place >= self.options.clients {
            let hurries = !self.first.is_empty();
            let longest = if hurries { SETUP_THINK_US_MAX } else { ADMIN_THINK_US_MAX };
            let after = self.admin_choices.below(longest);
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

    /// Sends a client's next request: a login if it needs one, else a retry or a new request.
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
        let needs_login = std::mem::take(&mut client.needs_login);
        if let Some(name) = client.name.filter(|_| needs_login)
            && self.token_cache.lacks(name)
            && !self.logging_in.contains(name)
        {
            return self.log_in(world, place, member, name);
        }
        let (request, attempts) = match client.again.take() {
            Some((request, attempts)) => (request, attempts + 1),
            None if place >= self.options.clients => {
                let change = self.first.pop_front();
                let change = change.unwrap_or_else(|| Change::draw(&mut self.admin_choices));
                (Arc::new(Request::Auth(change)), 1)
            }
            None => (Arc::new(self.grammar.next(choices)), 1),
        };
        let credential = match client.name {
            None => Credential::Nothing,
            Some(name) if client.logs_in => self.token_cache.take(choices, name),
            Some(name) => Credential::Certificate(name),
        };
        self.call(world, place, member, request, attempts, credential);
    }

    /// Requests a token for a client, usually with the right password.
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
        let any = *self.admin_choices.pick(&PASSWORDS);
        let password = right.filter(|_| self.admin_choices.below(8) != 0).unwrap_or(any);
        self.logging_in.insert(name);
        let request = Arc::new(Request::Login(name, password));
        self.call(world, place, member, request, ATTEMPTS_MAX, Credential::Nothing);
    }

    /// Sends a request to a member, and registers it with the oracle and the coverage tables.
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
        self.recent_faults.update(world.counts(), now_us);
        self.coverage.asked(
            kind,
            Workload::role(world, member),
            self.recent_faults.present(now_us),
        );
        self.calls += 1;
        let id = CallId(self.calls);
        if !self.service.call(world, id, member, &request, demands_leader, &credential) {
            self.coverage.ended(kind, features, Outcome::Unreachable);
            return self.retry(world, place, request, attempts);
        }
        self.oracle.asked(id, member, Arc::clone(&request), demands_leader);
        self.oracle.set_credential(id, credential.clone(), world.process(member));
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

    /// Repeats the request at another member, unless the client has tried often enough.
    fn retry(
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
            client.needs_login = true;
        } else {
            client.again = (attempts < ATTEMPTS_MAX).then_some((request, attempts));
        }
        self.pause(world, place, BACK_OFF_US);
    }

    /// Handles a call that failed or whose outcome is in doubt.
    fn failed(&mut self, world: &mut World<StoreApplication>, pending: Pending, outcome: Outcome) {
        let Pending { place, request, kind, features, attempts, .. } = pending;
        self.coverage.ended(kind, features, outcome);
        let promised_nothing = matches!(
            outcome,
            Outcome::Refused(
                ApiError::NoLeader | ApiError::NotProposed | ApiError::TooManyRequests
            )
        );
        // After a write in doubt most clients move on, and some repeat it.
        if !kind.is_logged() || promised_nothing || self.choices.below(3) == 0 {
            return self.retry(world, place, request, attempts);
        }
        self.pause(world, place, BACK_OFF_US);
    }

    fn unanswered(&mut self, world: &mut World<StoreApplication>, id: CallId, outcome: Outcome) {
        let Some(pending) = self.pending.remove(&id) else { return };
        self.oracle.gave_up(id);
        self.failed(world, pending, outcome);
    }

    /// Has the oracle check a response, and then lets the client log in, retry or continue.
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
        pending.features.join(learned.response_features);
        if answered.slices && matches!(*pending.request, Request::Range(_)) {
            pending.features.add(Feature::Sliced);
        }
        if let Request::Login(name, _) = &*pending.request {
            self.logging_in.remove(name);
        }
        learned.token.into_iter().for_each(|token| self.token_cache.put(token));
        let unavailable = ApiError::NoLeader.code();
        match learned.outcome {
            Outcome::Refused(ApiError::InvalidAuthToken | ApiError::UserEmpty)
                if pending.place != NO_CLIENT && self.clients[pending.place as usize].logs_in =>
            {
                self.coverage.ended(pending.kind, pending.features, learned.outcome);
                self.token_cache.refused(&pending.credential);
                let client = &mut self.clients[pending.place as usize];
                client.needs_login = true;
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

    /// Applies new commands of the log to the oracle.
    fn apply_new_commands(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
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
            SPACE_TOKEN => self.check_space(world),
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

    /// Lets a watching client act. If its token was rejected, a new one is requested first.
    fn watch(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if let Some((name, credential)) = self.watchers.needs_token(place as usize) {
            self.token_cache.refused(credential);
            let members = world.expected_members();
            if self.token_cache.lacks(name)
                && !self.logging_in.contains(name)
                && !members.is_empty()
            {
                let member = *self.admin_choices.pick(&members);
                self.log_in(world, NO_CLIENT, member, name);
            }
        }
        let Workload { service, oracle, grammar, calls, watchers, token_cache, .. } = self;
        let mut context = WatchContext { world, service, oracle, grammar, calls, token_cache };
        watchers.act(&mut context, place as usize);
        world.set_timer(self.watchers.pause(), WATCH_TOKENS + place);
    }

    /// Enables authentication: clients get users, and some of them change permissions.
    fn begin_users(&mut self, world: &mut World<StoreApplication>, choices: Choices) {
        self.admin_choices = choices;
        self.first = Change::first().into();
        self.grammar.has_users = true;
        self.watchers.enable_auth(&mut self.admin_choices);
        for place in 0..self.options.clients {
            let client = &mut self.clients[place as usize];
            client.name = users::user_of_slot(place);
            // Of each ten clients with the same user, every other one logs in.
            client.logs_in = client.name.is_some() && place / 10 % 2 == 1;
        }
        for place in self.options.clients..self.options.clients + ADMINISTRATORS {
            let (name, logs_in) = (Some(users::ROOT), place % 2 == 1);
            self.clients.push(Client { name, logs_in, ..Client::default() });
            self.think(world, place);
        }
    }

    /// Lets every server check the free space on its disk, and raise or clear the alarm.
    fn check_space(&mut self, world: &mut World<StoreApplication>) {
        world.set_timer(SPACE_PERIOD_US, SPACE_TOKEN);
        for member in world.expected_members() {
            let looked = self.service.alarm_for_space(world, member);
            let Some((request, command)) = looked else { continue };
            let (request, kind, features) =
                (Arc::new(request), Kind::AlarmChange, Features::default());
            let now_us = world.now_us();
            self.recent_faults.update(world.counts(), now_us);
            self.coverage.asked(
                kind,
                Workload::role(world, member),
                self.recent_faults.present(now_us),
            );
            self.calls += 1;
            let id = CallId(self.calls);
            let asked = Workload::alarm_proposer(world, member);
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

    /// The member through which a server's alarm is proposed. A real server proposes it internally,
    /// even as a learner, but the API rejects requests at a learner, so its leader stands in.
    fn alarm_proposer(world: &World<StoreApplication>, member: NodeId) -> NodeId {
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
        self.service.set_lessor_choices(world.choices().apart(LESSOR_LABEL));
        if self.grammar.uses_leases {
            self.lease_clients = LeaseClients::draw(world.choices().apart(KEEP_LABEL));
            if self.grammar.has_users {
                self.lease_clients.enable_auth();
            }
        }
        for place in 0..self.lease_clients.len() {
            world.set_timer(self.lease_clients.pause(place), KEEP_TOKENS + place as u64);
        }
    }

    fn turn(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        self.lease_clients.begin_turn(world);
        self.apply_new_commands(world)?;
        if self.finished {
            self.expected_members = world.expected_members();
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
        let mut call_events = std::mem::take(&mut self.call_events);
        let mut told = std::mem::take(&mut self.told);
        let wake_us = self.service.turn(world, &mut self.choices, &mut call_events, &mut told);
        for ordered in self.service.take_lessor_proposals() {
            self.lease_clients.ordered(&mut self.service, &ordered.command, world.now_us());
            self.oracle.ordered(ordered);
        }
        for (id, told) in told.drain(..) {
            self.lease_clients.told(id, &told, world.now_us())?;
            self.watchers.told(id, told, &mut self.grammar, &mut self.oracle)?;
        }
        self.told = told;
        for (id, call_events) in call_events.drain(..) {
            match call_events {
                CallEvent::Proposed(proposal_id) => self.oracle.proposed(id, proposal_id)?,
                CallEvent::Answered(answered) => {
                    let now_us = world.now_us();
                    if !self.lease_clients.answered(id, &answered, &self.oracle, now_us)? {
                        self.answered(world, id, &answered)?;
                    }
                }
                CallEvent::Lost => {
                    self.lease_clients.lost(id);
                    self.unanswered(world, id, Outcome::Lost);
                }
            }
        }
        self.call_events = call_events;
        for (proposal_id, caller) in self.service.take_callers() {
            self.oracle.check_caller(proposal_id, caller)?;
        }
        self.lease_clients.check_expiry(world.now_us(), &mut self.service)?;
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

    /// Whether no request is in flight, no alarm is raised, and watchers have received all events.
    fn is_idle(&self) -> bool {
        self.service.is_idle()
            && !self.oracle.model().is_alarmed()
            && self.lease_clients.are_done()
            && self.watchers.have_all_events(&self.expected_members, &self.oracle)
    }

    fn wait_for(&self) -> String {
        let parts = [
            ("answers", !self.service.is_idle()),
            ("the end of an alarm", self.oracle.model().is_alarmed()),
            ("leases to end", !self.lease_clients.are_done()),
            ("events", !self.watchers.have_all_events(&self.expected_members, &self.oracle)),
        ];
        let waits = parts.into_iter().filter_map(|(what, waits)| waits.then_some(what));
        waits.collect::<Vec<_>>().join(" and ")
    }

    /// Includes requests that the API rejected.
    fn requests(&self) -> u64 {
        self.answered
    }

    /// Checks that all members equal the model, now and at past revisions.
    fn judge(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        self.apply_new_commands(world)?;
        self.coverage.saw(self.watchers.counts());
        self.coverage.saw(self.lease_clients.counts());
        compare_members(world, self.oracle.model())
    }
}
