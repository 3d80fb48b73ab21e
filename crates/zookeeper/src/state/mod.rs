//! The replicated state: the tree, the sessions and the ensemble. It knows no connection, and reads
//! no clock.
//!
//! Clients pipeline their writes, and rely on their order. The library promises none: one proposal
//! may be lost with a leader while the next commits. So a session belongs to one connection, its
//! *owner*, which numbers its writes. The state takes only the next number and ignores all others,
//! and the owner proposes again whatever has no answer.
//!
//! Invariants:
//! 1. A write takes effect at most once, and only after all earlier ones of its connection.
//! 2. No write of a connection takes effect after its session has moved on, or has ended.
//! 3. The zxid of a command is the state's base plus the command's index in the log.

mod command;
mod first_tree;
mod snapshot;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use command::Part;
pub(crate) use command::{Command, Content, Owner, Password, SessionWrite};
pub(crate) use first_tree::FirstTree;
use writes::Transaction;
pub(crate) use writes::{Change, ChangeKind};

use crate::acl::{self, Caller};
use crate::ensemble::Ensemble;
use crate::tree::image::{Digest, Image};
use crate::tree::{self, Lifetime, Node, Tree};
use crate::wire::{Code, Malformed, Put, Reconfig, Request, Write};

/// All that the members agree on.
#[derive(Debug)]
pub(crate) struct State {
    tree: Tree,
    sessions: BTreeMap<i64, Session>,
    ensemble: Arc<Ensemble>,
    phase: Phase,
    /// The zxid of the last command that has taken effect.
    zxid: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The first tree is on its way, and clients wait. `parts` of this attempt have arrived.
    Loading {
        attempt: u64,
        parts: u64,
    },
    Open {
        base: i64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) timeout_ms: i32,
    pub(crate) password: Password,
    /// 0 for a session from ZooKeeper whose client has not returned yet.
    pub(crate) owner: Owner,
    /// How many writes of the owner have taken effect.
    writes: u64,
}

/// What the connections must learn of an applied command, besides its [`Effects`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Nothing,
    /// The first tree is complete.
    Opened,
    /// A session has a new owner. `previous` is 0 if it had none.
    Attached {
        session: i64,
        owner: Owner,
        previous: Owner,
    },
    /// The session that this connection wanted has moved on, or has ended.
    NotAttached(Owner),
    /// The next write of this connection has its reply: an error, or 0 and a body.
    Written {
        owner: Owner,
        error: i32,
    },
    /// A session has ended: by a write of its owner, or by expiry.
    Ended {
        session: i64,
        owner: Owner,
        is_requested: bool,
    },
}

/// What a command has done. Its buffers are used again for the next command.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) changes: Vec<Change>,
    /// The body of the reply.
    pub(crate) reply: Vec<u8>,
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

    /// Whether the first tree is complete, so that clients can be served.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// The tree and the sessions as they are now.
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
        let time_ms = time_ms.cast_signed();
        let Phase::Open { base } = self.phase else {
            let Command::Load { attempt, number, part } = command else {
                return Ok(Outcome::Nothing);
            };
            return self.load(attempt, number, part, time_ms);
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
                self.end(session, now, effects);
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
            // The session has moved on, or the cluster has its first tree already.
            Command::Expire { .. } | Command::Load { .. } => Outcome::Nothing,
        };
        if outcome != Outcome::Nothing || !effects.changes.is_empty() {
            self.zxid = zxid;
        }
        Ok(outcome)
    }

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

    /// The ensemble that a reconfig asks for, if the caller may have it.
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

    /// The ID is made from the zxid, so that it is never used again.
    fn begin(&mut self, prefix: u8, zxid: i64, new: Session) -> Outcome {
        let mut session = i64::from(prefix) << 56 | zxid & ((1 << 56) - 1);
        // Only a session from ZooKeeper can have it already.
        while self.sessions.contains_key(&session) {
            session = session.wrapping_add(1);
        }
        self.sessions.insert(session, new);
        Outcome::Attached { session, owner: new.owner, previous: 0 }
    }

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
            Content::Request(request) => Request::decode(request)?,
            Content::Refusal(error) => return Ok(Outcome::Written { owner, error }),
        };
        let Request::Write(request) = request else { return Err(Malformed) };
        let transaction = Transaction::new(&mut self.tree, now, effects);
        let result = match request {
            Write::Single(operation) => transaction.single(&operation, session, caller),
            Write::Multi(operations) => transaction.multi(&operations, session, caller),
            Write::SetAcl { path, acl, version } => {
                transaction.set_acl(&path, &acl, version, caller)
            }
            Write::Reconfig(request) => self.reconfig(&request, caller, now, effects),
            Write::CloseSession => {
                self.end(session, now, effects);
                return Ok(Outcome::Ended { session, owner, is_requested: true });
            }
        };
        Ok(Outcome::Written { owner, error: result.err().map_or(0, |code| code as i32) })
    }

    /// Ends a session, and deletes all its ephemeral nodes under one zxid.
    fn end(&mut self, session: i64, now: Moment, effects: &mut Effects) {
        self.sessions.remove(&session);
        let paths = self.tree.ephemerals().get(&session).cloned().unwrap_or_default();
        Transaction::new(&mut self.tree, now, effects).remove_all(paths.iter().map(|path| &**path));
    }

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

    fn set_ensemble(&mut self, ensemble: Ensemble, now: Moment, effects: &mut Effects) {
        if ensemble != *self.ensemble {
            Transaction::new(&mut self.tree, now, effects).write_config_node(&ensemble.to_string());
            self.ensemble = Arc::new(ensemble);
        }
    }
}

/// When a command takes effect.
#[derive(Clone, Copy, Debug)]
struct Moment {
    zxid: i64,
    /// The cluster's time, in Unix milliseconds.
    time_ms: i64,
}

fn is_due_for_collection(node: &Node, time_ms: i64, unused_ms: i64) -> bool {
    let age_ms = time_ms.saturating_sub(node.stored.mtime);
    node.child_count() == 0
        && match node.stored.lifetime() {
            Lifetime::Container => node.stored.created != 0 || unused_ms > 0 && age_ms > unused_ms,
            Lifetime::Ttl(ttl_ms) => age_ms > ttl_ms,
            Lifetime::Persistent | Lifetime::Ephemeral(_) => false,
        }
}
