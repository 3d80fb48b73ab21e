//! Transfers a cluster's first tree through the log: an empty tree, ZooKeeper's, or that of a
//! backup.
//!
//! One member sends the tree in numbered parts, because the tree may be far larger than an entry.
//! No client is served before the last part. So if the sender fails halfway, nobody has seen its
//! parts, and a new attempt can simply start again with part 0.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::{Command, Effects, Moment, Outcome, Part, Password, Phase, Session, State};
use crate::ensemble::Ensemble;
use crate::tree::{Node, Stored, Tree};
use crate::wire::{Malformed, Put, Reader, put_acl};

/// The size at which a part is full. Applying a part takes about a millisecond, so heartbeats are
/// not held up.
const PART_BYTES: usize = 512 << 10;

/// The tree and the sessions with which a new cluster begins.
#[derive(Debug)]
pub(crate) struct FirstTree {
    pub(crate) tree: Tree,
    /// The timeout in milliseconds and the password of each session.
    pub(crate) sessions: BTreeMap<i64, (i32, Password)>,
    /// The base of the new cluster's zxids, which is above every zxid in the tree.
    pub(crate) base: i64,
}

impl FirstTree {
    /// An empty tree, without sessions.
    pub(crate) fn empty(base: i64) -> FirstTree {
        let mut tree = Tree::bare();
        tree.add_built_in_nodes();
        FirstTree { tree, sessions: BTreeMap::new(), base }
    }

    /// Splits the tree into commands, and passes them to `propose` in order. Stops at the first
    /// error. `attempt` tells these commands from those of other attempts.
    pub(crate) fn send<E>(
        &self,
        attempt: u64,
        ensemble: &Ensemble,
        mut propose: impl FnMut(BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut numbers = 0..;
        let mut send = |part: Part<'_>| {
            let number = numbers.next().expect("the range has no end");
            propose(Command::Load { attempt, number, part }.encode())
        };
        let mut records = Vec::new();
        self.tree.root().try_walk("", |path, node| {
            if records.len() >= PART_BYTES {
                send(Part::Nodes(&records))?;
                records.clear();
            }
            records.put_string(path);
            records.put_buffer(node.data.as_deref());
            put_acl(&mut records, &node.acl);
            node.stored.encode(&mut records);
            Ok(())
        })?;
        send(Part::Nodes(&records))?;
        records.clear();
        for (id, (timeout_ms, password)) in &self.sessions {
            if records.len() >= PART_BYTES {
                send(Part::Sessions(&records))?;
                records.clear();
            }
            records.put_i64(*id);
            records.put_i32(*timeout_ms);
            records.put_slice(password);
        }
        send(Part::Sessions(&records))?;
        let base = self.base;
        let digest = self.tree.totals().digest;
        send(Part::Last { base, digest, ensemble: ensemble.to_string().into() })
    }
}

impl State {
    /// Applies a part of the first tree. Part 0 discards whatever an earlier attempt has loaded.
    /// Any other part is ignored unless it is the next one of the present attempt.
    pub(super) fn load(
        &mut self,
        attempt: u64,
        number: u64,
        part: Part<'_>,
        time_ms: i64,
    ) -> Result<Outcome, Malformed> {
        if number == 0 {
            *self = State::default();
        } else if self.phase != (Phase::Loading { attempt, parts: number }) {
            return Ok(Outcome::Nothing);
        }
        self.phase = Phase::Loading { attempt, parts: number + 1 };
        match part {
            Part::Nodes(records) => self.load_nodes(Reader(records))?,
            Part::Sessions(records) => self.load_sessions(Reader(records))?,
            Part::Last { base, digest, ensemble } => {
                if digest != self.tree.totals().digest {
                    return Err(Malformed);
                }
                self.phase = Phase::Open { base };
                self.zxid = base;
                let ensemble = ensemble.parse().map_err(|_| Malformed)?;
                self.set_ensemble(
                    ensemble,
                    Moment { zxid: base, time_ms },
                    &mut Effects::default(),
                );
                return Ok(Outcome::Opened);
            }
        }
        Ok(Outcome::Nothing)
    }

    fn load_nodes(&mut self, mut reader: Reader<'_>) -> Result<(), Malformed> {
        while !reader.0.is_empty() {
            let path = reader.string()?;
            let data = reader.buffer()?;
            let acl = self.tree.share(reader.acl()?);
            self.tree.restore(&path, Node::new(&path, data, acl, Stored::decode(&mut reader)?))?;
        }
        Ok(())
    }

    fn load_sessions(&mut self, mut reader: Reader<'_>) -> Result<(), Malformed> {
        while !reader.0.is_empty() {
            let id = reader.i64()?;
            let timeout_ms = reader.i32()?;
            let password = reader.array()?;
            self.sessions.insert(id, Session { timeout_ms, password, owner: 0, writes: 0 });
        }
        Ok(())
    }
}
