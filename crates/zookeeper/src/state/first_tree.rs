//! Transfers a cluster's first tree through the log: an empty tree, ZooKeeper's, or that of a
//! backup.
//!
//! One member sends the tree in numbered parts, because the tree may be far larger than an entry.
//! No client is served before the last part. So if the sender fails halfway, nobody has seen its
//! parts, and a new attempt can simply start again with part 0.

use std::collections::BTreeMap;
use std::iter;

use bytes::{BufMut, BytesMut};
use jangada_ops::backup::{Lineage, TimelinePosition};

use super::{Command, Effects, Moment, Origin, Outcome, Part, Password, Phase, Session, State};
use crate::ensemble::Ensemble;
use crate::tree::{Loader, Node, Stored, Tree};
use crate::wire::{Malformed, Put, Reader, put_acl};

/// The size at which a part is full. Applying a part takes about a millisecond, so heartbeats are
/// not held up.
const PART_BYTES: usize = 512 << 10;

/// The tree and the sessions with which a new cluster begins.
#[derive(Debug)]
pub struct FirstTree {
    pub(crate) tree: Tree,
    /// The timeout in milliseconds and the password of each session.
    pub(crate) sessions: BTreeMap<i64, (i32, Password)>,
    /// The base of the new cluster's zxids, which is above every zxid in the tree.
    pub(crate) base: i64,
    /// The backup that it comes from, if that belongs to a backup timeline.
    pub(crate) parent: Option<TimelinePosition>,
}

impl FirstTree {
    /// An empty tree, without sessions.
    pub(crate) fn empty(base: i64) -> FirstTree {
        let mut tree = Tree::bare();
        tree.add_built_in_nodes();
        FirstTree { tree, sessions: BTreeMap::new(), base, parent: None }
    }

    /// Whether the tree has a node at `path`.
    #[must_use]
    pub fn has_node(&self, path: &str) -> bool {
        self.tree.get(path).is_some()
    }

    /// Splits the tree into commands, which must be applied in order. `attempt` tells them from
    /// those of other attempts.
    pub(crate) fn commands(
        &self,
        attempt: u64,
        ensemble: &Ensemble,
        origin: Origin,
    ) -> impl Iterator<Item = BytesMut> {
        let (base, digest) = (self.base, self.tree.totals().digest);
        let ensemble = ensemble.to_string().into();
        let lineage = Lineage::child_of(self.parent).encode().into();
        let mut last = Some(Part::Last { base, digest, ensemble, origin, lineage });
        let (mut nodes, mut sessions) = (self.tree.root().descendants(""), self.sessions.iter());
        let (mut numbers, mut records) = (0.., Vec::new());
        put_node(&mut records, "", self.tree.root());
        iter::from_fn(move || {
            while records.len() < PART_BYTES
                && let Some((path, node)) = nodes.advance()
            {
                put_node(&mut records, path, node);
            }
            let part = if records.is_empty() {
                while records.len() < PART_BYTES
                    && let Some((id, (timeout_ms, password))) = sessions.next()
                {
                    records.put_i64(*id);
                    records.put_i32(*timeout_ms);
                    records.put_slice(password);
                }
                if records.is_empty() { last.take()? } else { Part::Sessions(&records) }
            } else {
                Part::Nodes(&records)
            };
            let command = Command::Load { attempt, number: numbers.next()?, part }.encode();
            records.clear();
            Some(command)
        })
    }
}

fn put_node(records: &mut Vec<u8>, path: &str, node: &Node) {
    records.put_string(path);
    records.put_buffer(node.data.as_deref());
    put_acl(records, &node.acl);
    node.stored.encode(records);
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
            Part::Last { base, digest, ensemble, origin, lineage } => {
                if digest != self.tree.totals().digest {
                    return Err(Malformed);
                }
                self.phase = Phase::Open { base };
                self.zxid = base;
                (self.origin, self.lineage) = (origin, lineage.into());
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
        let mut loader = Loader::new(&mut self.tree);
        while !reader.0.is_empty() {
            let path = reader.string()?;
            let data = reader.buffer()?;
            let acl = loader.tree().share(reader.acl()?);
            loader.add(&path, Node::new(&path, data, acl, Stored::decode(&mut reader)?))?;
        }
        loader.finish()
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
