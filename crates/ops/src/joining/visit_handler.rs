//! What servers tell each other in a visit, and what the visited one makes of it.
//!
//! Request and response are JSON (`docs/internals/wire-format.md`). In both, the sender
//! describes itself with a [`VisitResponse`]. The request may also carry an admission, which makes
//! a *newcomer*, a server without data, a member:
//!
//! ```text
//! leader -> m3    member of cluster 9
//! m3 -> leader    newcomer with the ticket 77
//! leader -> m3    member of cluster 9; an admission for the ticket 77
//! m3 -> leader    member of cluster 9
//! ```
//!
//! m3 refuses any further admission. If it had restarted after its first answer, it would have a
//! new ticket, and would refuse this one too (joining invariant 1).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::{Handle, StateMachine};
use jangada_net::{MemberList, host_port};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::init::{Orders, ServerState};
use super::{
    Declaration, Declared, History, InitOrder, InitProgress, InitRequest, InitStage, Journal,
    Obstacle, Policy,
};
use crate::backup::BackupAnswer;
use crate::runtime::Runtime;

/// For how long a visit counts as contact with its visitor. Visits follow each other within a
/// second, or within their timeout.
const CONTACT_LIFETIME: Duration = Duration::from_secs(10);

/// The most visitors that are remembered. This and the limit on names only bound the memory. The
/// transport has authenticated each visitor, if the server has a secret or TLS.
const VISITORS_MAX: usize = 16;

/// The longest name of a visitor: that of a host in DNS.
const NAME_BYTES_MAX: usize = 253;

/// The least time before a new reason for a wait is logged. At an ordinary start, the reason
/// changes several times in a second.
const NEW_REASON_INTERVAL: Duration = Duration::from_secs(2);

/// The least time before the same reason is logged again.
const SAME_REASON_INTERVAL: Duration = Duration::from_secs(60);

/// What a server says about itself when it is visited. A visitor sends its own in the request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VisitResponse {
    /// Its name.
    pub name: String,
    /// The servers that it declares.
    pub declaration: Declaration,
    /// What data it has.
    pub occupant: Occupant,
}

/// Who runs on a server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Occupant {
    /// A member, which may be stopped.
    Member(History),
    /// A server without data.
    Newcomer(Newcomer),
}

/// What a server without data says about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Newcomer {
    /// A random number above zero that names this wait. The server has had no log since it drew it.
    pub ticket: u64,
    /// What it has nevertheless.
    #[serde(rename = "holdings")]
    pub local_data: LocalData,
    /// The name of a member that has visited it a moment ago.
    pub visitor: Option<String>,
    /// An order of `jangada init` that it has confirmed.
    pub init: Option<InitOrder>,
}

/// What a server without a log has, and what its operator allows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalData {
    /// What it could begin a cluster with.
    pub source: Source,
    /// Whether it still reads that source, which may turn out to be damaged.
    pub is_reading: bool,
    /// Whether it keeps the files of an earlier member aside.
    pub has_old_data: bool,
    /// What its backup location shows.
    pub backups: BackupAnswer,
    /// Whether it must never begin an empty cluster, as with ZooKeeper's `db.autocreate=false`.
    pub never_starts_empty: bool,
}

/// What a cluster may begin with. The server with the highest source bootstraps it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// Nothing.
    #[default]
    Empty,
    /// The files of the system that the server replaces.
    Import {
        /// The last epoch, or term, in those files.
        epoch: i64,
        /// The number of their last change.
        index: i64,
    },
    /// A backup.
    Backup,
}

impl Source {
    /// Whether these are the files of a server that has taken part in the system that it replaces.
    /// Among any majority of such servers, one has every acknowledged write.
    #[must_use]
    pub fn has_history(self) -> bool {
        matches!(self, Source::Import { epoch, index } if epoch > 0 || index > 0)
    }
}

/// The identity that a leader or a bootstrapping server gives to one newcomer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Admission {
    /// The newcomer's [ticket](Newcomer::ticket).
    pub ticket: u64,
    /// The cluster. Its [`member`](MemberList::member) is the newcomer, whose ID no other process
    /// has had.
    #[serde(with = "member_list")]
    pub members: MemberList,
    /// Whatever else this kind of server needs in order to start.
    pub details: String,
}

#[derive(Serialize, Deserialize)]
struct Request {
    /// The server that the visitor has meant.
    to: Declared,
    from: Option<VisitResponse>,
    admission: Option<Admission>,
}

/// The error says that the server is busy, or is not the newcomer that the visitor has meant.
type Response = Result<VisitResponse, String>;

pub(super) fn decode_response(bytes: &[u8]) -> Response {
    serde_json::from_slice(bytes).unwrap_or_else(|_| Err("its answer is malformed".to_owned()))
}

/// What a server shows to its visitors, and what they have shown to it.
pub struct VisitHandler {
    name: String,
    pub(super) policy: Policy,
    journal: Arc<Journal>,
    now: Box<dyn Fn() -> Duration + Send + Sync>,
    state: Mutex<State>,
    /// Notified when an admission has been accepted.
    admitted: Notify,
}

struct State {
    declaration: Declaration,
    role: Role,
    /// The accepted admission, until the server has taken it.
    admission: Option<Admission>,
    /// The peer URLs of each voter in the last admission. A learner whose log is still empty needs
    /// them to notice that all voters have lost their data, and so that the bootstrap has failed.
    admitting_voters: Vec<Vec<String>>,
    /// The members that have visited, by name, each with the time of its last visit.
    visitors: BTreeMap<String, (Duration, History)>,
    /// The IDs of members that visits have found, by server, each with the time of the last visit.
    /// The transport accepts them although the log may not list them, because a member that has
    /// missed the replacement of all its peers could otherwise never catch up.
    vouched: BTreeMap<Declared, (Duration, u64)>,
    orders: Orders,
    /// Whether the server's member belongs to a cluster that has begun without data.
    began_empty: bool,
    /// Why the server runs no member.
    reason: String,
    /// When a reason was last logged, and which one.
    logged: Option<(Duration, String)>,
    /// When the first reason was logged.
    waits_since: Option<Duration>,
}

enum Role {
    /// The server is reading or writing its data, and gives no answer that counts.
    Busy,
    Newcomer {
        ticket: u64,
        local_data: LocalData,
    },
    Member(Box<dyn Fn() -> History + Send>),
}

impl std::fmt::Debug for VisitHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VisitHandler").field("name", &self.name).finish_non_exhaustive()
    }
}

impl VisitHandler {
    /// The handler of the server `name`, which declares nothing yet and answers nobody.
    pub fn new(
        name: String,
        policy: Policy,
        journal: Journal,
        clock: impl Runtime,
    ) -> VisitHandler {
        let state = Mutex::new(State {
            declaration: Declaration::default(),
            role: Role::Busy,
            admission: None,
            admitting_voters: Vec::new(),
            visitors: BTreeMap::new(),
            vouched: BTreeMap::new(),
            orders: Orders::default(),
            began_empty: false,
            reason: String::new(),
            logged: None,
            waits_since: None,
        });
        let journal = Arc::new(journal);
        let now = Box::new(move || clock.now());
        VisitHandler { name, policy, journal, now, state, admitted: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }

    /// This server's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What this server has done and seen.
    #[must_use]
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// The servers that this one declares now.
    #[must_use]
    pub fn declaration(&self) -> Declaration {
        self.state().declaration.clone()
    }

    /// Replaces the declaration. Returns whether it has changed.
    pub fn declare(&self, declaration: Declaration) -> bool {
        let mut state = self.state();
        let has_changed = state.declaration != declaration;
        state.declaration = declaration;
        has_changed
    }

    /// Answers for this member from now on, and with its last history once it has stopped.
    pub fn host<M: StateMachine>(&self, cluster: u64, handle: Handle<M>) {
        let history = move || handle.with_status(|status| History::of(cluster, status));
        let mut state = self.state();
        state.role = Role::Member(Box::new(history));
        state.orders.server = ServerState::HasData;
        state.reason.clear();
    }

    /// Notes that this server has data, whether or not its member runs.
    pub(crate) fn keep_data(&self) {
        let mut state = self.state();
        // The member may have begun to serve before its server has noticed the first entry.
        if state.orders.server != ServerState::Serves {
            state.orders.server = ServerState::HasData;
        }
        state.reason.clear();
    }

    /// Notes that this server's member has begun to serve clients.
    pub fn set_serving(&self) {
        self.state().orders.server = ServerState::Serves;
    }

    /// Whether the cluster serves. A learner beside a single voter does not show that, because the
    /// servers begin again if that voter is lost.
    pub(super) fn serves(&self) -> bool {
        let state = self.state();
        let is_early_learner = match &state.role {
            Role::Member(history) => {
                let History { is_voter, voters, .. } = history();
                !is_voter && voters.len() <= 1
            }
            _ => false,
        };
        state.orders.server == ServerState::Serves && !is_early_learner
    }

    /// Notes that this server's member belongs to a cluster that has begun without data. A restored
    /// cluster is meant to take the place of another, so only an empty one gives way to a claim.
    pub fn set_began_empty(&self) {
        self.state().began_empty = true;
    }

    pub(super) fn began_empty(&self) -> bool {
        self.state().began_empty
    }

    /// Takes or repeats an order of `jangada init`, whose sender the caller has authenticated.
    pub fn receive_order(&self, order: InitOrder) -> InitProgress {
        let serves = self.serves();
        let mut state = self.state();
        let stage = match state.orders.receive(order, (self.now)()) {
            InitStage::Serving if !serves => InitStage::Begun,
            stage => stage,
        };
        let reason = match (stage, state.orders.server) {
            (InitStage::Refused, ServerState::HasData | ServerState::Serves) => {
                format!("{} is a member of a cluster already", self.name)
            }
            (InitStage::Begun, ServerState::HasData) if state.reason.is_empty() => {
                "the cluster has begun, and serves once it has a leader and a second voter".into()
            }
            _ => state.reason.clone(),
        };
        InitProgress { stage, reason }
    }

    /// As [`VisitHandler::receive_order`], but an order for an earlier wait has no effect.
    pub fn receive_request(&self, InitRequest { init, ticket }: InitRequest) -> InitProgress {
        if self.ticket() != Some(ticket) {
            return InitProgress { stage: InitStage::Waiting, reason: self.reason() };
        }
        self.receive_order(init)
    }

    /// The ticket of this server's wait; `None` unless it is a newcomer.
    #[must_use]
    pub fn ticket(&self) -> Option<u64> {
        match self.state().role {
            Role::Newcomer { ticket, .. } => Some(ticket),
            Role::Busy | Role::Member(_) => None,
        }
    }

    /// The order that this server has received, unless it has lapsed.
    pub(super) fn order(&self) -> Option<InitOrder> {
        self.state().orders.current((self.now)()).cloned()
    }

    /// Notes whether the witnesses agree to a first start, and under which order.
    pub(super) fn confirm_order(&self, order: Option<&InitOrder>) {
        self.state().orders.confirm(order);
    }

    /// Sets what keeps this server from beginning a cluster.
    pub(super) fn set_obstacle(&self, obstacle: &Obstacle) {
        self.state().orders.server =
            if obstacle.shows_cluster() { ServerState::KnowsCluster } else { ServerState::Unaware };
        self.set_reason(obstacle.to_string());
    }

    /// Notes that nothing keeps this server from beginning a cluster any more.
    pub(super) fn clear_obstacle(&self) {
        let mut state = self.state();
        state.orders.server = ServerState::Unaware;
        "it is about to bootstrap the cluster".clone_into(&mut state.reason);
    }

    /// Why this server runs no member, and what to do about that; empty if it runs one.
    #[must_use]
    pub fn reason(&self) -> String {
        self.state().reason.clone()
    }

    /// Sets the reason for the wait, and logs it unless that was done a moment ago.
    pub fn set_reason(&self, reason: String) {
        const NO_DATA: &str = "this server has no data, and waits";
        let mut state = self.state();
        let now = (self.now)();
        let is_due = match &state.logged {
            None => true,
            Some((at, logged)) if *logged == reason => now >= *at + SAME_REASON_INTERVAL,
            Some((at, _)) => now >= *at + NEW_REASON_INTERVAL,
        };

        if is_due {
            let has_lasted = now >= *state.waits_since.get_or_insert(now) + SAME_REASON_INTERVAL;
            let has_data = matches!(state.role, Role::Member(_))
                || matches!(state.orders.server, ServerState::HasData | ServerState::Serves);
            match state.role {
                _ if has_data => tracing::error!(reason, "this server keeps its data, and waits"),
                Role::Newcomer { local_data, .. } if local_data.source.has_history() => {
                    tracing::warn!(reason, "this server has data to move, and waits");
                }
                _ if has_lasted => tracing::warn!(reason, "{NO_DATA}"),
                // Every first start waits for a while.
                _ => tracing::info!(reason, "{NO_DATA}"),
            }
            state.logged = Some((now, reason.clone()));
        }
        state.reason = reason;
    }

    /// Answers as the newcomer with this ticket from now on.
    pub(super) fn await_admission(&self, ticket: u64, local_data: LocalData) {
        let mut state = self.state();
        state.role = Role::Newcomer { ticket, local_data };
        state.admission = None;
        state.orders.server = ServerState::Unaware;
        state.began_empty = false;
    }

    /// Changes the local data, if this server is still a newcomer.
    pub(super) fn set_local_data(&self, new: LocalData) {
        if let Role::Newcomer { local_data, .. } = &mut self.state().role {
            *local_data = new;
        }
    }

    /// Ends the wait in order to bootstrap a cluster. Returns false if an admission has come first.
    pub(super) fn begin_bootstrap(&self) -> bool {
        let role = &mut self.state().role;
        let is_waiting = matches!(role, Role::Newcomer { .. });
        if is_waiting {
            *role = Role::Busy;
        }
        is_waiting
    }

    /// Waits until an admission has been accepted.
    pub(super) async fn admission(&self) -> Admission {
        loop {
            if let Some(admission) = self.state().admission.take() {
                return admission;
            }
            self.admitted.notified().await;
        }
    }

    /// The peer URLs of each voter when this server was admitted; none if it has restarted since.
    pub(super) fn admitting_voters(&self) -> Vec<Vec<String>> {
        self.state().admitting_voters.clone()
    }

    /// The members that have visited a moment ago, with their names.
    pub(super) fn visitors(&self) -> Vec<(String, History)> {
        let state = self.state();
        let now = (self.now)();
        let recent = state.visitors.iter().filter(|(_, (at, _))| now < *at + CONTACT_LIFETIME);
        recent.map(|(name, (_, history))| (name.clone(), history.clone())).collect()
    }

    /// Lets the transport connect with the `member` that a visit has found on `server`.
    pub(super) fn vouch_for(&self, server: &Declared, member: u64) {
        let mut state = self.state();
        let now = (self.now)();
        state.vouched.retain(|_, (at, _)| now < *at + CONTACT_LIFETIME);
        state.vouched.insert(server.clone(), (now, member));
    }

    /// What this server says about itself; `None` while it is busy with its data.
    #[must_use]
    pub fn own_response(&self) -> Option<VisitResponse> {
        let visitor = self.visitors().pop().map(|(name, _)| name);
        let state = self.state();
        let occupant = match &state.role {
            Role::Busy => return None,
            &Role::Newcomer { ticket, local_data } => {
                let init = state.orders.confirmed((self.now)()).cloned();
                Occupant::Newcomer(Newcomer { ticket, local_data, visitor, init })
            }
            Role::Member(history) => Occupant::Member(history()),
        };
        Some(VisitResponse {
            name: self.name.clone(),
            declaration: state.declaration.clone(),
            occupant,
        })
    }

    pub(super) fn request(&self, to: &Declared, admission: Option<Admission>) -> Vec<u8> {
        let request = Request { to: to.clone(), from: self.own_response(), admission };
        serde_json::to_vec(&request).expect("a request has only text as keys")
    }

    /// Notes the visitor, and accepts the admission if it is meant for this newcomer. Fails if this
    /// server is a newcomer, but not the one that the visitor has meant.
    fn consider(&self, Request { to, from, admission }: Request) -> Result<(), String> {
        let mut state = self.state();
        state.note_visitor(from, (self.now)());

        // Only a newcomer takes an admission, so that no server gets a second identity.
        let Role::Newcomer { ticket, .. } = state.role else { return Ok(()) };

        // A leader that finds a newcomer removes the member of the server `to`. So a newcomer
        // must not answer for another server, whose member may well have its data.
        if to.name != self.name {
            return Err(format!("the server without data at its address is {}", self.name));
        }
        // Nor may it answer at an address that is not its own. Some kinds of server do not know at
        // which address the others reach them, and can compare only the name.
        let own = state.declaration.named(&self.name);
        let is_declared_there = own.is_some_and(|own| own.has_one_of(&to.peer_urls));
        if self.policy.knows_own_address && !is_declared_there {
            return Err("it has no data, but does not declare itself at this address".to_owned());
        }

        // An admission with another ticket was meant for an earlier wait (joining invariant 1).
        if let Some(admission) = admission
            && admission.ticket == ticket
        {
            state.accept(admission);
            self.admitted.notify_one();
        }
        Ok(())
    }
}

impl State {
    /// Forgets the visitors of long ago, and remembers this one if it is a member with entries.
    fn note_visitor(&mut self, visitor: Option<VisitResponse>, now: Duration) {
        self.visitors.retain(|_, (at, _)| now < *at + CONTACT_LIFETIME);

        let Some(VisitResponse { name, occupant: Occupant::Member(history), .. }) = visitor else {
            return;
        };
        // A remembered visitor shows that a cluster exists, and so keeps the newcomers from
        // bootstrapping another. But a member without entries may be left over from a bootstrap
        // that has failed.
        if history.last == 0 {
            return;
        }
        let has_room = self.visitors.len() < VISITORS_MAX || self.visitors.contains_key(&name);
        if has_room && name.len() <= NAME_BYTES_MAX {
            self.visitors.insert(name, (now, history));
        }
    }

    /// Ends the wait. The server answers as the admitted member at once, although that member has
    /// not started yet, so that it accepts no second admission.
    fn accept(&mut self, admission: Admission) {
        let MemberList { cluster, member, .. } = admission.members;
        // Decoding rejects an admission that names no member, so the default is never used.
        let member = member.map_or(0, |member| member.0);
        let history = History { cluster, member, ..History::default() };
        self.role = Role::Member(Box::new(move || history.clone()));

        let voters = admission.members.members.iter().filter(|member| member.is_voter);
        self.admitting_voters = voters.map(|voter| voter.addresses.clone()).collect();
        self.admission = Some(admission);
    }
}

impl jangada_net::visit::Handler for VisitHandler {
    fn declares(&self, address: &str) -> bool {
        let state = self.state();
        let mut urls = state.declaration.0.iter().flat_map(|server| &server.peer_urls);
        urls.any(|url| host_port(url) == host_port(address))
    }

    fn vouches_for(&self, member: NodeId, address: &str) -> bool {
        let state = self.state();
        let now = (self.now)();
        state.vouched.iter().any(|(server, (at, found))| {
            *found == member.0
                && now < *at + CONTACT_LIFETIME
                && server.peer_urls.iter().any(|url| url == address)
        })
    }

    fn receive(&self, request: &[u8]) -> Option<Vec<u8>> {
        let busy = || "it is busy with its data, as during a restore".to_owned();
        if self.policy.needs_init
            && let Ok(request) = serde_json::from_slice(request)
        {
            return serde_json::to_vec(&self.receive_request(request)).ok();
        }

        let request = serde_json::from_slice(request).ok()?;
        let response: Response = match self.consider(request) {
            Ok(()) => self.own_response().ok_or_else(busy),
            Err(problem) => Err(problem),
        };
        serde_json::to_vec(&response).ok()
    }
}

/// Serialises a member list as the Base64 of the library's own encoding.
mod member_list {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::MemberList;

    pub(super) fn serialize<S: Serializer>(list: &MemberList, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&STANDARD.encode(list.encode()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<MemberList, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(input)?).map_err(D::Error::custom)?;
        let lists_own =
            |list: &MemberList| list.members.iter().any(|member| Some(member.id) == list.member);
        let list = MemberList::decode(&bytes).filter(lists_own);
        list.ok_or_else(|| D::Error::custom("the member list is damaged"))
    }
}
