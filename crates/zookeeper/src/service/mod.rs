//! Serves the clients of one member, without sockets, clocks or consensus.
//!
//! The [`Service`] holds the replicated state and the member's connections behind one lock. A
//! *driver* passes in the frames that clients send, and carries out what each [`Step`] asks for.
//! The server has one driver, and the simulator has another for the same code.
//!
//! After each command, the service queues the command's events, then its reply, and then runs the
//! reads that were waiting behind the command. The end of the batch would be too late for those
//! reads. For example, a client sends `setData /a 1`, `getData /a` with a watch, and
//! `setData /a 2`, and both writes commit in one batch. The read must return 1, and its watch must
//! fire for the second write.
//!
//! Invariants:
//! 1. A connection's replies have the order of its requests, and each read sees exactly those of
//!    its connection's writes that came before it.
//! 2. An event precedes every reply that shows the change.
//! 3. A connection sends only within a third of its session's timeout after a request whose touch
//!    the leader has confirmed (`liveness.rs`).

pub(crate) mod audit;
mod auth;
mod bursts;
mod connection;
mod liveness;
mod pipeline;
mod reads;
mod sasl;
mod statistics;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::task::Waker;

pub(crate) use auth::Authentication;
use bursts::SharedEvents;
use bytes::BufMut;
pub(crate) use connection::Connection;
pub use connection::{Client, ConnectionId};
use liveness::{Countdown, Touches};
pub use liveness::{TAG_TOUCHES, TouchRound};
pub use pipeline::{Quorum, Receipt, Refusal, Step, Wait};
pub(crate) use statistics::{Measurements, Statistics, Summary};
use watches::{EventKind, Watches};

use crate::acl::{self, Acl, AclId, Rules};
use crate::ensemble::ServerId;
use crate::state::{
    Change, ChangeKind, Command, Effects, FirstTree, Origin, Outcome, Phase, State,
};
use crate::tree;
use crate::wire::Malformed;

/// The most entries in [`Verdicts`], which starts afresh when it is full.
const VERDICTS_MAX: usize = 4096;

/// Whether a watcher may read the nodes with an ACL. This is remembered during one command, because
/// a multi can change a node with a long ACL thousands of times.
type Verdicts = BTreeMap<(ConnectionId, AclId), bool>;

/// The settings of a service.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The timeouts that a session may have, in milliseconds.
    pub session_timeout_ms: RangeInclusive<i32>,
    /// Whether every read waits until the member has all writes that were complete before it.
    pub has_linearizable_reads: bool,
    pub(crate) server: ServerId,
    pub(crate) rules: Rules,
    pub(crate) authentication: Authentication,
    /// Whether connections note their changes and refusals for the audit log.
    pub(crate) is_audited: bool,
}

impl Default for Settings {
    /// Returns the settings of ZooKeeper's sample configuration.
    fn default() -> Settings {
        Settings {
            session_timeout_ms: 4_000..=40_000,
            has_linearizable_reads: false,
            server: 1,
            rules: Rules::default(),
            authentication: Authentication::default(),
            is_audited: false,
        }
    }
}

/// Decides which clients a member accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The member expects to serve soon, and lets new clients wait.
    Starting,
    /// The member accepts all clients.
    Serving,
    /// The member cannot serve, and accepts only clients that allow read-only mode.
    ReadOnly,
    /// The member accepts no clients, so that they try other members.
    Down,
}

/// What decides the [`Mode`] of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// Whether the member [can serve](jangada::Status::can_serve).
    pub can_serve: bool,
    /// Whether it knows a leader at this moment.
    pub knows_leader: bool,
    /// Whether it has only just started, or waits for its tree.
    pub is_starting: bool,
    /// Whether it may serve the clients that accept read-only mode.
    pub allows_read_only: bool,
}

impl Mode {
    /// The mode that follows this one. It stays the same during an ordinary election, so that
    /// clients keep their connections.
    #[must_use]
    pub fn next(self, health: Health) -> Mode {
        match health {
            Health { can_serve: true, knows_leader: false, .. } => self,
            Health { can_serve: true, is_starting: true, .. } => Mode::Starting,
            Health { can_serve: true, .. } => Mode::Serving,
            Health { is_starting: true, .. } if self == Mode::Starting => self,
            Health { allows_read_only: true, .. } => Mode::ReadOnly,
            Health { .. } => Mode::Down,
        }
    }
}

/// The replicated state, and the connections of one member.
#[derive(Debug)]
pub struct Service {
    settings: Settings,
    state: State,
    mode: Mode,
    connections: BTreeMap<ConnectionId, Connection>,
    /// The ID of the newest connection.
    connection_last: ConnectionId,
    watches: Watches,
    shared_events: SharedEvents,
    /// The touches that this member has to send to the leader.
    touches: Touches,
    /// The deadlines of all sessions, while this member leads.
    countdown: Countdown,
    statistics: Statistics,
    pub(crate) measurements: Measurements,
    /// The buffers for applying a command, which are kept to avoid allocations.
    effects: Effects,
    /// The tasks to wake once the lock is released.
    woken: Vec<Waker>,
}

/// A [`Service`] behind its lock. Clones share the same one.
#[derive(Clone, Debug)]
pub struct Shared(Arc<Mutex<Service>>);

impl Shared {
    /// Creates a service with an empty state. `entropy` must be random, because the IDs of
    /// connections count up from it, and must differ from those in all other processes.
    #[must_use]
    pub fn new(settings: Settings, entropy: u64) -> Shared {
        Shared(Arc::new(Mutex::new(Service {
            settings,
            state: State::default(),
            mode: Mode::Starting,
            connections: BTreeMap::new(),
            connection_last: ConnectionId(entropy >> 1),
            watches: Watches::default(),
            shared_events: SharedEvents::default(),
            touches: Touches::default(),
            countdown: Countdown::default(),
            statistics: Statistics::default(),
            measurements: Measurements::default(),
            effects: Effects::default(),
            woken: Vec::new(),
        })))
    }

    /// Runs `act` under the lock. After releasing the lock, wakes the tasks for which `act` has
    /// produced work.
    ///
    /// # Panics
    /// If an earlier call has panicked.
    pub fn with<T>(&self, act: impl FnOnce(&mut Service) -> T) -> T {
        let mut service = self.0.lock().expect("a panic stops the process");
        let result = act(&mut service);
        let woken = std::mem::take(&mut service.woken);
        drop(service);
        woken.into_iter().for_each(Waker::wake);
        result
    }
}

/// Returns the commands that give a new cluster an empty tree. Propose them in order. If the
/// service does not [open](Service::is_open), try again with another `attempt`.
#[must_use]
pub fn empty_tree(attempt: u64) -> Vec<bytes::BytesMut> {
    FirstTree::empty(0).commands(attempt, &Default::default(), Origin::Empty).collect()
}

impl Service {
    /// Whether the cluster has its first tree, and has not been closed to hand it back.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.state.is_open()
    }

    /// Whether the cluster has its first tree, which may have been closed since.
    #[must_use]
    pub fn has_tree(&self) -> bool {
        !matches!(self.state.phase(), Phase::Loading { .. })
    }

    /// Whether a node exists as of the last applied command.
    #[must_use]
    pub fn has_node(&self, path: &str) -> bool {
        self.state.tree().get(path).is_some()
    }

    /// Whether a session exists as of the last applied command.
    #[must_use]
    pub fn has_session(&self, session: i64) -> bool {
        self.state.sessions().contains_key(&session)
    }

    /// Changes the mode. A change closes all connections that have a session, because a session of
    /// read-only mode is not valid in normal mode, and the other way round.
    pub fn set_mode(&mut self, mode: Mode) {
        if std::mem::replace(&mut self.mode, mode) != mode {
            self.close_sessions();
        }
    }

    /// Passes on the beginning of a history; see [`State::begin_history`].
    pub(crate) fn begin_history(&mut self, date_ms: u64) {
        self.state.begin_history(date_ms);
    }

    /// Applies the command of the entry at `index`, which has the time `time_ms`. Returns a digest
    /// of the whole tree and of the reply, by which the members compare their states.
    ///
    /// # Errors
    /// If `command` is malformed, which no member's proposal is.
    pub fn apply(&mut self, command: &[u8], index: u64, time_ms: u64) -> Result<u64, Malformed> {
        let mut effects = std::mem::take(&mut self.effects);
        let outcome = self.state.apply(Command::decode(command)?, index, time_ms, &mut effects)?;
        if let Outcome::Ended { session, owner, is_requested } = outcome {
            while self.state.remove_ephemerals(session, &mut effects) {
                self.announce_all(&effects.changes);
                if is_requested && let Some(own) = self.connections.get_mut(&ConnectionId(owner)) {
                    own.audit_part(&effects, self.state.zxid());
                }
                effects.changes.clear();
            }
        }
        self.announce_all(&effects.changes);
        match outcome {
            Outcome::Nothing => {}
            Outcome::Opened | Outcome::Closed => {
                self.countdown = Countdown::default();
                self.close_sessions();
            }
            Outcome::Attached { session, owner, previous } => {
                self.countdown.restart(session);
                self.close(ConnectionId(previous));
                self.attached(ConnectionId(owner), session);
            }
            Outcome::NotAttached(owner) => self.close(ConnectionId(owner)),
            Outcome::Written { owner, error } => self.written(ConnectionId(owner), error, &effects),
            Outcome::Ended { session, owner, is_requested } => {
                self.countdown.forget(session);
                if is_requested {
                    self.written(ConnectionId(owner), 0, &effects);
                }
                self.close(ConnectionId(owner));
            }
        }
        let digest = self.digest(outcome, &effects.reply);
        // The changes hold what the command has replaced, which no longer counts as the tree's.
        effects.changes.clear();
        self.effects = effects;
        Ok(digest)
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Which clients the member accepts.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.connections.values()
    }

    pub(crate) fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    pub(crate) fn reset_statistics(&mut self) {
        self.statistics = Statistics::default();
    }

    pub(crate) fn reset_connection_statistics(&mut self) {
        self.connections
            .values_mut()
            .for_each(|connection| connection.statistics = Statistics::default());
    }

    /// Returns each pair of a watched path and a session that watches it, ordered by path.
    pub(crate) fn watches_by_path(&self) -> impl Iterator<Item = (&str, i64)> {
        self.watches.all().filter_map(|(path, id)| Some((path, self.connections.get(&id)?.session)))
    }

    /// Returns the same pairs, with those of each connection together.
    pub(crate) fn watches_by_session(&self) -> impl Iterator<Item = (i64, &str)> {
        let of = |(id, connection): (&ConnectionId, &Connection)| (*id, connection.session);
        let sessions = self.connections.iter().map(of);
        sessions.flat_map(|(id, session)| self.watches.of(id).map(move |path| (session, path)))
    }

    /// How many connections have watches, on how many paths, and how many pairs of both there are.
    pub(crate) fn watch_counts(&self) -> [usize; 3] {
        self.watches.counts()
    }

    /// Installs the state from a snapshot, and returns the previous state. The watches have missed
    /// the changes in between, so the connections are closed. Their clients then reconnect, and
    /// learn of those changes through setWatches.
    pub(crate) fn replace_state(&mut self, state: State) -> State {
        self.close_sessions();
        self.countdown = Countdown::default();
        std::mem::replace(&mut self.state, state)
    }

    /// Closes the connections that have a session or have asked for one. Wakes the other
    /// connections too, because their handshakes may be able to begin now.
    fn close_sessions(&mut self) {
        for connection in self.connections.values_mut() {
            if !connection.is_new() {
                connection.close();
            }
            connection.wake(&mut self.woken);
        }
    }

    /// Closes a connection, if it is one of this member's.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.close();
            connection.wake(&mut self.woken);
        }
    }

    fn announce_all(&mut self, changes: &[Change]) {
        if !self.watches.is_empty() {
            let mut verdicts = Verdicts::new();
            changes.iter().for_each(|change| self.announce(change, &mut verdicts));
        }
    }

    /// Sends the events for a change: first the event of the node, and then that of its parent.
    fn announce(&mut self, Change { path, acl, kind, .. }: &Change, verdicts: &mut Verdicts) {
        let (own, parent) = match kind {
            ChangeKind::Created { parent } => (EventKind::Created, Some(parent)),
            ChangeKind::Deleted { parent, .. } => (EventKind::Deleted, Some(parent)),
            ChangeKind::DataSet { .. } => (EventKind::DataChanged, None),
        };
        self.fire(own, path, acl, verdicts);
        if let Some((parent, path)) = parent.zip(tree::parent_of(path)) {
            self.fire(EventKind::ChildrenChanged, path, &parent.acl, verdicts);
        }
    }

    /// Sends an event to the connections that watch `path`. A watcher that may not read the node
    /// gets no event, but its one-shot watch is removed all the same.
    fn fire(&mut self, kind: EventKind, path: &str, acl: &Acl, verdicts: &mut Verdicts) {
        let watchers = self.watches.trigger(kind, path);
        if !watchers.is_empty() {
            self.measurements.fired_watches[kind as usize - 1].observe(watchers.len() as f64);
        }
        let (zxid, mut shared) = (self.state.zxid(), None);
        let bytes = connection::EVENT_BYTES + path.len();
        for id in watchers {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            if verdicts.len() == VERDICTS_MAX {
                verdicts.clear();
            }
            let rules = self.settings.rules;
            let check = || connection.identities.caller(rules).check(acl, acl::READ).is_ok();
            // Most ACLs admit everybody, and need no entry in `verdicts`.
            let may_read =
                acl.is_public(acl::READ) || *verdicts.entry((id, *acl.id())).or_insert_with(check);
            if may_read {
                let put = |out: &mut Vec<u8>| connection::put_event(out, kind, path, zxid);
                let store = || self.shared_events.store(bytes, put);
                let is_shared = connection.has_backlog_with(bytes)
                    && connection.send_shared_event(shared.get_or_insert_with(store));
                if !is_shared && connection.make_room_now(bytes) {
                    connection.put_event(kind, path, zxid);
                }
                connection.wake(&mut self.woken);
            }

            // The rest of a long multi need not visit a watcher whose output has overflowed.
            if connection.is_closed() {
                self.watches.remove_all(id);
            }
        }
    }

    /// Combines the tree's digest with the zxid, the number of sessions and the result of the last
    /// command. Members that have applied the same log get the same value.
    fn digest(&self, outcome: Outcome, reply: &[u8]) -> u64 {
        let mut facts = [0; 20];
        let mut out = &mut facts[..];
        out.put_i64(self.state.zxid());
        out.put_u64(self.state.sessions().len() as u64);
        out.put_i32(if let Outcome::Written { error, .. } = outcome { error } else { 0 });
        let mut crc = crc32fast::Hasher::new();
        crc.update(&facts);
        crc.update(reply);
        self.state.tree().totals().digest ^ u64::from(crc.finalize()) << 32
    }
}
