//! The replicated state: the tree, the sessions and the ensemble. This module does no I/O, and
//! reads no clock.
//!
//! Clients send writes without waiting for replies, and rely on their order. The library promises
//! no order among proposals: one may be lost with a leader while the next commits. So a session
//! belongs to one connection, its *owner*, which numbers its writes. The state applies only the
//! write with the next number, and the owner proposes its unanswered writes again
//! (`service/pipeline.rs`).
//!
//! A client that loses its connection can move its session to another one. Writes of the old
//! connection may still be on their way, and must not take effect after those of the new one. For
//! example, session S moves from connection A to connection B:
//!
//! ```text
//! Write  { S, owner A, serial 1 }      applied
//! Attach { S, previous A, owner B }    B owns S, and counts from 1 again
//! Write  { S, owner A, serial 2 }      ignored, because A no longer owns S
//! Expire { S, owner A }                ignored for the same reason
//! Write  { S, owner B, serial 1 }      applied
//! ```
//!
//! A *zxid* is the number by which ZooKeeper's clients order changes. A client must never go back
//! in time, so new zxids lie above all zxids of the first tree. For example, after the import of
//! a ZooKeeper in epoch 3 the base is `0x4_0000_0000`, and the command at index 18 has the zxid
//! `0x4_0000_0012`. The zxids have gaps, because some entries change nothing.
//!
//! Invariants:
//! 1. A write takes effect at most once, and only after all earlier ones of its connection.
//! 2. No write of a connection takes effect after its session has moved on, or has ended.
//! 3. The zxid of a command is the state's base plus the command's index in the log.
//! 4. Once the state is closed, neither the tree nor the sessions change.

mod command;
mod first_tree;
mod origin;
mod snapshot;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use command::Part;
pub(crate) use command::{Command, Content, Owner, Password, SessionWrite};
pub use first_tree::FirstTree;
pub(crate) use origin::Surplus;
pub use origin::{Origin, Position};
use writes::Transaction;
pub(crate) use writes::{Change, ChangeKind};

use jangada_ops::revisions::RevisionScale;

use crate::acl::{self, Caller};
use crate::ensemble::{Ensemble, ServerId};
use crate::tree::image::{Digest, Image};
use crate::tree::{self, Lifetime, Node, Tree};
use crate::wire::{Code, Malformed, Operation, Put, Reconfig, Request, Write, acl_bytes};

/// The memory of a session in the state and in the leader's countdown, with the first block of its
/// list of ephemeral nodes.
const SESSION_BYTES: u64 = 640;

/// How many ephemeral nodes of an ended session are deleted between two looks at the changes.
const EPHEMERALS_AT_ONCE: usize = 1024;

/// The state that every member builds by applying the log.
#[derive(Debug)]
pub(crate) struct State {
    tree: Tree,
    sessions: BTreeMap<i64, Session>,
    ensemble: Arc<Ensemble>,
    phase: Phase,
    origin: Origin,
    /// What the cluster remembers of its backups.
    lineage: String,
    /// The servers that have handed the closed tree back to ZooKeeper.
    handed_back: BTreeSet<ServerId>,
    /// The zxid of the last command that has taken effect.
    zxid: i64,
}

/// The stages of a cluster's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The first tree is on its way, and clients wait. `parts` counts the parts of the sender's
    /// `attempt` that have been applied.
    Loading { attempt: u64, parts: u64 },
    /// The first tree is complete. A command's zxid is `base` plus its index in the log.
    Open { base: i64 },
    /// The tree is final, and no client is served.
    Closed,
}

/// The replicated part of a client's session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) timeout_ms: i32,
    pub(crate) password: Password,
    /// The connection that owns the session; 0 for a session that was imported from ZooKeeper and
    /// whose client has not reconnected yet.
    pub(crate) owner: Owner,
    /// How many writes of the owner have taken effect.
    writes: u64,
}

/// Tells the service what an applied command means for the connections. Changes of nodes are
/// reported separately, in [`Effects`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// No session is concerned, or the command was ignored.
    Nothing,
    /// The first tree is complete.
    Opened,
    /// The tree is final.
    Closed,
    /// A session was opened, or has moved to a new owner. `previous` is 0 if it had no owner.
    Attached { session: i64, owner: Owner, previous: Owner },
    /// The session that this connection wanted has moved on, or has ended.
    NotAttached(Owner),
    /// The next write of the connection `owner` is done. If `error` is 0, the body of the reply is
    /// in [`Effects`].
    Written { owner: Owner, error: i32 },
    /// A session has ended: at its client's request if `is_requested`, and otherwise by expiry.
    /// The caller must [remove its nodes](State::remove_ephemerals) before anything else happens.
    Ended { session: i64, owner: Owner, is_requested: bool },
}

/// The changes and the reply that a command has produced. The buffers are reused for each command.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) changes: Vec<Change>,
    /// The body of the reply.
    pub(crate) reply: Vec<u8>,
    /// The error of the part at which a multi has failed. The multi itself then has no error.
    pub(crate) failed_part: Option<Code>,
}

impl Session {
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unsigned_abs().into())
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("owner", &self.owner).finish_non_exhaustive()
    }
}

impl Default for State {
    fn default() -> State {
        State {
            tree: Tree::bare(),
            sessions: BTreeMap::new(),
            ensemble: Arc::default(),
            phase: Phase::Loading { attempt: 0, parts: 0 },
            origin: Origin::Empty,
            lineage: String::new(),
            handed_back: BTreeSet::new(),
            zxid: 0,
        }
    }
}

impl State {
    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    pub(crate) fn sessions(&self) -> &BTreeMap<i64, Session> {
        &self.sessions
    }

    pub(crate) fn ensemble(&self) -> &Arc<Ensemble> {
        &self.ensemble
    }

    /// The zxid at which the ensemble was last set.
    pub(crate) fn ensemble_zxid(&self) -> i64 {
        self.tree.get(tree::CONFIG).map_or(0, |node| node.stored.mzxid)
    }

    pub(crate) fn zxid(&self) -> i64 {
        self.zxid
    }

    /// Estimates the memory that the state takes, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.tree.totals().memory_bytes() + self.sessions.len() as u64 * SESSION_BYTES
    }

    /// Estimates whether `write` would free more memory than it adds, or add none. If not, an
    /// ensemble without space spares its log the request. The estimate may be wrong, because the
    /// state checks such a write again when it applies it.
    pub(crate) fn is_likely_to_free(&self, write: &Write<'_>) -> bool {
        let node_bytes = |path: &str| tree::NODE_BYTES as usize + path.len();
        let data_bytes = |data: Option<&[u8]>| data.map_or(0, <[u8]>::len);
        let present = |path: &str| self.tree.get(path).map(Node::data_bytes);
        let (mut added, mut freed) = (0, 0);
        if let Write::SetAcl { path, acl, .. } = write {
            added = acl_bytes(acl);
            freed = self.tree.get(path).map_or(0, |node| node.acl.encoded_bytes());
        }
        for operation in write.operations() {
            match operation {
                Operation::Create(new) => added += node_bytes(&new.path) + data_bytes(new.data),
                Operation::Delete { path, .. } => {
                    freed += present(path).map_or(0, |bytes| node_bytes(path) + bytes);
                }
                Operation::SetData { path, data, .. } => {
                    added += data_bytes(*data);
                    freed += present(path).unwrap_or(0);
                }
                Operation::Check { .. } => {}
            }
        }
        added == 0 || added < freed
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// What the cluster began with, once it has its first tree.
    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn lineage(&self) -> &str {
        &self.lineage
    }

    pub(crate) fn handed_back(&self) -> &BTreeSet<ServerId> {
        &self.handed_back
    }

    /// Whether clients can be served.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// Returns a view of the present tree and sessions, which later commands do not change.
    pub(crate) fn image(&self) -> Image {
        Image {
            root: Arc::clone(self.tree.root()),
            sessions: self.sessions.iter().map(|(id, session)| (*id, session.timeout_ms)).collect(),
            digest: Digest { zxid: self.zxid, value: self.tree.totals().digest },
        }
    }

    /// Applies the command of the entry at `index`, which the leader has appended at `time_ms`.
    ///
    /// # Errors
    /// If the command holds something that no member proposes.
    pub(crate) fn apply(
        &mut self,
        command: Command<'_>,
        index: u64,
        time_ms: u64,
        effects: &mut Effects,
    ) -> Result<Outcome, Malformed> {
        effects.changes.clear();
        effects.reply.clear();
        effects.failed_part = None;
        let time_ms = time_ms.cast_signed();
        let Phase::Open { base } = self.phase else {
            match (self.phase, command) {
                (Phase::Loading { .. }, Command::Load { attempt, number, part }) => {
                    return self.load(attempt, number, part, time_ms);
                }
                (Phase::Closed, Command::HandedBack(server)) => {
                    self.handed_back.insert(server);
                }
                _ => {}
            }
            return Ok(Outcome::Nothing);
        };
        let zxid = base.wrapping_add_unsigned(index);
        let now = Moment { zxid, time_ms };
        let outcome = match command {
            Command::Begin { owner, prefix, timeout_ms, password } => {
                self.begin(prefix, zxid, Session { timeout_ms, password, owner, writes: 0 })
            }
            Command::Attach { session, previous, owner, timeout_ms } => {
                self.attach(session, previous, owner, timeout_ms)
            }
            Command::Write(write) => self.write(&write, now, effects)?,
            Command::Expire { session, owner } if self.is_owner(session, owner) => {
                self.sessions.remove(&session);
                Outcome::Ended { session, owner, is_requested: false }
            }
            Command::Collect { path, unused_ms } => {
                if self
                    .tree
                    .get(&path)
                    .is_some_and(|node| is_due_for_collection(node, time_ms, unused_ms))
                {
                    Transaction::new(&mut self.tree, now, effects).remove_all([&*path]);
                }
                Outcome::Nothing
            }
            Command::Declare(text) => {
                self.set_ensemble(text.parse().map_err(|_| Malformed)?, now, effects);
                Outcome::Nothing
            }
            Command::Lineage { expected, lineage } => {
                if self.lineage == expected {
                    self.lineage = lineage.into();
                }
                self.zxid = zxid;
                Outcome::Nothing
            }
            Command::Close => {
                self.phase = Phase::Closed;
                Outcome::Closed
            }
            // The session has moved on, or the command belongs to another phase.
            Command::Expire { .. } | Command::Load { .. } | Command::HandedBack(_) => {
                Outcome::Nothing
            }
        };
        if outcome != Outcome::Nothing || !effects.changes.is_empty() {
            self.zxid = zxid;
        }
        Ok(outcome)
    }

    /// Skips the zxids that the entries which a forced recovery has lost may have used. Clients
    /// that have seen those can then connect again.
    pub(crate) fn begin_history(&mut self, date_ms: u64) {
        let Phase::Open { base } = &mut self.phase else { return };
        // The next command's zxid is the base plus its index, and so above the base.
        *base =
            RevisionScale::ZXIDS.first_revision(self.zxid.unsigned_abs(), date_ms).cast_signed();
        self.zxid = *base;
    }

    /// Whether the session exists and belongs to the connection `owner`.
    pub(crate) fn is_owner(&self, session: i64, owner: Owner) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.owner == owner)
    }

    /// The containers and nodes with a TTL that are due for deletion at `time_ms`.
    pub(crate) fn due_for_collection(
        &self,
        time_ms: i64,
        unused_ms: i64,
    ) -> impl Iterator<Item = &str> {
        let is_due = move |path: &&str| {
            self.tree.get(path).is_some_and(|node| is_due_for_collection(node, time_ms, unused_ms))
        };
        self.tree.collectable().iter().map(|path| &**path).filter(is_due)
    }

    /// Checks a reconfig against the present state and the caller's permissions, and returns the
    /// ensemble that it asks for. Changes nothing.
    pub(crate) fn plan_reconfig(
        &self,
        request: &Reconfig<'_>,
        caller: &Caller<'_>,
    ) -> Result<Ensemble, Code> {
        if !caller.rules.has_reconfig {
            return Err(Code::ReconfigDisabled);
        }
        if self.ensemble.servers.is_empty() {
            return Err(Code::Unimplemented);
        }
        if request.version != -1 && request.version != self.ensemble.version {
            return Err(Code::BadVersion);
        }
        let voters_min = if caller.rules.allows_one_voter { 1 } else { 2 };
        let next = self.ensemble.reconfigured(request);
        let next = next
            .filter(|ensemble| ensemble.participants().count() >= voters_min)
            .ok_or(Code::BadArguments)?;
        caller.check(&self.tree.get(tree::CONFIG).ok_or(Code::NoNode)?.acl, acl::WRITE)?;
        Ok(next)
    }

    /// Opens a session. Its ID is the byte `prefix` followed by the low 56 bits of `zxid`, so that
    /// no later session gets the same ID.
    fn begin(&mut self, prefix: u8, zxid: i64, new: Session) -> Outcome {
        let mut session = i64::from(prefix) << 56 | zxid & ((1 << 56) - 1);
        // Only a session that was imported from ZooKeeper can have this ID already.
        while self.sessions.contains_key(&session) {
            session = session.wrapping_add(1);
        }
        self.sessions.insert(session, new);
        Outcome::Attached { session, owner: new.owner, previous: 0 }
    }

    /// Moves a session to the connection `owner`, if `previous` still owns it. The condition keeps
    /// a delayed command from taking the session away from a newer connection.
    fn attach(&mut self, session: i64, previous: Owner, owner: Owner, timeout_ms: i32) -> Outcome {
        match self.sessions.get_mut(&session) {
            // A repetition must not reset the count of writes (state invariant 1).
            Some(known) if known.owner == owner => Outcome::Nothing,
            Some(known) if known.owner == previous => {
                *known = Session { timeout_ms, owner, writes: 0, ..*known };
                Outcome::Attached { session, owner, previous }
            }
            _ => Outcome::NotAttached(owner),
        }
    }

    /// Applies a client's write if it comes from the session's owner and has the next serial
    /// number, and otherwise ignores it (state invariants 1 and 2). A write that fails uses up its
    /// number too.
    fn write(
        &mut self,
        write: &SessionWrite<'_>,
        now: Moment,
        effects: &mut Effects,
    ) -> Result<Outcome, Malformed> {
        let &SessionWrite { session, owner, serial, ref caller, content } = write;
        match self.sessions.get_mut(&session) {
            Some(known) if known.owner == owner && serial == known.writes + 1 => {
                known.writes = serial
            }
            _ => return Ok(Outcome::Nothing),
        }
        let request = match content {
            Content::Request(request) | Content::Freeing(request) => Request::decode(request)?,
            Content::Refusal(error) => return Ok(Outcome::Written { owner, error }),
        };
        let Request::Write(request) = request else { return Err(Malformed) };
        let mut transaction = Transaction::new(&mut self.tree, now, effects);
        if let Content::Freeing(_) = content {
            transaction.forbid_growth();
        }
        let result = match request {
            Write::Single(operation) => transaction.single(&operation, session, caller),
            Write::Multi(operations) => transaction.multi(&operations, session, caller),
            Write::SetAcl { path, acl, version } => {
                transaction.set_acl(&path, &acl, version, caller)
            }
            Write::Reconfig(request) => self.reconfig(&request, caller, now, effects),
            Write::CloseSession => {
                self.sessions.remove(&session);
                return Ok(Outcome::Ended { session, owner, is_requested: true });
            }
        };
        Ok(Outcome::Written { owner, error: result.err().map_or(0, |code| code as i32) })
    }

    /// Deletes up to [`EPHEMERALS_AT_ONCE`] ephemeral nodes of the `session` that the last command
    /// has ended, under that command's zxid. Returns whether more are left.
    ///
    /// A session can own most of the tree, and the changes of all its nodes would double that
    /// memory. So the caller takes the changes out of `effects` between two calls.
    pub(crate) fn remove_ephemerals(&mut self, session: i64, effects: &mut Effects) -> bool {
        let owned = self.tree.ephemerals().get(&session).into_iter().flatten();
        let paths: Vec<_> = owned.take(EPHEMERALS_AT_ONCE).cloned().collect();
        // A deletion stores no time.
        let now = Moment { zxid: self.zxid, time_ms: 0 };
        Transaction::new(&mut self.tree, now, effects).remove_all(paths.iter().map(|path| &**path));
        self.tree.ephemerals().contains_key(&session)
    }

    /// Applies a reconfig, and replies with the new data and Stat of `/zookeeper/config`.
    fn reconfig(
        &mut self,
        request: &Reconfig<'_>,
        caller: &Caller<'_>,
        now: Moment,
        effects: &mut Effects,
    ) -> Result<(), Code> {
        let ensemble = Ensemble { version: now.zxid, ..self.plan_reconfig(request, caller)? };
        self.set_ensemble(ensemble, now, effects);
        let node = self.tree.get(tree::CONFIG).ok_or(Code::NoNode)?;
        effects.reply.put_buffer(node.data.as_deref());
        effects.reply.put_stat(&node.stat());
        Ok(())
    }

    /// Replaces the ensemble, and writes its text to `/zookeeper/config`, unless nothing changes.
    fn set_ensemble(&mut self, ensemble: Ensemble, now: Moment, effects: &mut Effects) {
        if ensemble != *self.ensemble {
            Transaction::new(&mut self.tree, now, effects).write_config_node(&ensemble.to_string());
            self.ensemble = Arc::new(ensemble);
        }
    }
}

/// The zxid and the time at which a command takes effect.
#[derive(Clone, Copy, Debug)]
struct Moment {
    zxid: i64,
    /// The cluster's time, in Unix milliseconds.
    time_ms: i64,
}

/// Whether `node` is a container or a TTL node that should be deleted at `time_ms`. A container
/// that never had a child is due only after `unused_ms`, and never if that is 0.
fn is_due_for_collection(node: &Node, time_ms: i64, unused_ms: i64) -> bool {
    let age_ms = time_ms.saturating_sub(node.stored.mtime);
    node.child_count() == 0
        && match node.stored.lifetime() {
            Lifetime::Container => node.stored.created != 0 || unused_ms > 0 && age_ms > unused_ms,
            Lifetime::Ttl(ttl_ms) => age_ms > ttl_ms,
            Lifetime::Persistent | Lifetime::Ephemeral(_) => false,
        }
}
