//! How a cluster gets its first tree: an empty one, ZooKeeper's, or that of a backup.
//!
//! One member sends the tree through the log, in numbered parts. Clients wait until the last part,
//! so a sender that fails has changed nothing that anyone has seen, and another can start afresh.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::{Command, Effects, Moment, Outcome, Part, Password, Phase, Session, State};
use crate::ensemble::Ensemble;
use crate::tree::{Node, Stored, Tree};
use crate::wire::{Malformed, Put, Reader, put_acl};

/// The size of a part. Applying one takes about a millisecond, so heartbeats are not held up.
const PART_BYTES: usize = 512 << 10;

/// What a cluster begins with.
#[derive(Debug)]
pub(crate) struct FirstTree {
    pub(crate) tree: Tree,
    /// The timeout in milliseconds and the password of each session.
    pub(crate) sessions: BTreeMap<i64, (i32, Password)>,
    /// All new zxids are above this one.
    pub(crate) base: i64,
}

impl FirstTree {
    /// An empty tree, without sessions.
    pub(crate) fn empty(base: i64) -> FirstTree {
        let mut tree = Tree::bare();
        tree.add_built_in_nodes();
        FirstTree { tree, sessions: BTreeMap::new(), base }
    }

    /// Passes the commands of one attempt to `propose`, in order, until that fails.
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
    /// Takes a part if it is the next one of the present attempt, or the first of another.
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
            self.tree.restore(&path, Node::new(data, acl, Stored::decode(&mut reader)?))?;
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
