//! One node, with the subtree below it.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

use bytes::BufMut;
use smol_str::SmolStr;

use super::quota::Usage;
use crate::acl::Acl;
use crate::visits;
use crate::wire::{Malformed, Reader, Stat};

/// The longest TTL in milliseconds, which fills the low 40 bits of [`Stored::owner`].
pub(crate) const TTL_MS_MAX: i64 = (1 << 40) - 1;

/// The high bits of [`Stored::owner`] for a node with a TTL.
const TTL_MARK: i64 = -1 << 56;
/// The value of [`Stored::owner`] for a container.
const CONTAINER_MARK: i64 = i64::MIN;

/// A node's data. `None` is null, which clients can tell from empty data.
pub(crate) type Data = Option<Box<[u8]>>;

/// The children of a node, with sums that spare requests a walk through them.
#[derive(Clone, Debug, Default)]
struct Children {
    by_name: BTreeMap<SmolStr, Arc<Node>>,
    /// The bytes of all names in `by_name`.
    name_bytes: usize,
    /// The children and all nodes below them.
    usage: Usage,
}

/// A node. Cloning it copies its data and the list of its children, but no child.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// The node's data. The bytes are copied from the command, because a slice would keep a whole
    /// buffer of the log alive.
    pub(crate) data: Data,
    pub(crate) acl: Acl,
    pub(crate) stored: Stored,
    /// The CRC-32 of the path and the data. Each new child changes its parent's Stat, and so its
    /// digest, which must not cost a pass over the parent's data.
    checksum: u32,
    /// The children, which are boxed to keep leaves small, because most nodes are leaves.
    children: Option<Box<Children>>,
}

/// The part of a [`Stat`] that is stored, as in ZooKeeper's snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) czxid: i64,
    pub(crate) mzxid: i64,
    pub(crate) ctime: i64,
    pub(crate) mtime: i64,
    pub(crate) version: i32,
    /// How many children were ever created, which is also the next sequential suffix.
    pub(crate) created: i32,
    pub(crate) aversion: i32,
    /// The encoded [`Lifetime`].
    pub(crate) owner: i64,
    pub(crate) pzxid: i64,
}

/// Decides when the server deletes a node without a client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lifetime {
    /// The server never deletes the node.
    Persistent,
    /// The node is deleted when the session with this ID ends.
    Ephemeral(i64),
    /// The node is deleted after its last child has been deleted.
    Container,
    /// The node is deleted once it has no child, and its data has not changed for this many
    /// milliseconds.
    Ttl(i64),
}

impl Node {
    /// Creates a leaf that belongs at `path`, which is empty for the root.
    pub(crate) fn new(path: &str, data: Option<&[u8]>, acl: Acl, stored: Stored) -> Node {
        let checksum = checksum_of(path, data);
        Node { data: data.map(Box::from), acl, stored, checksum, children: None }
    }

    /// Replaces the data of this node, which is at `path`, and returns the old data.
    pub(super) fn replace_data(&mut self, path: &str, data: Data) -> Data {
        self.checksum = checksum_of(path, data.as_deref());
        std::mem::replace(&mut self.data, data)
    }

    pub(crate) fn data_bytes(&self) -> usize {
        self.data.as_deref().map_or(0, <[u8]>::len)
    }

    pub(crate) fn child_count(&self) -> usize {
        self.children.as_deref().map_or(0, |children| children.by_name.len())
    }

    /// The bytes of the names of all children.
    pub(crate) fn child_name_bytes(&self) -> usize {
        self.children.as_deref().map_or(0, |children| children.name_bytes)
    }

    /// The number of nodes in this node's subtree, including itself, and the bytes of their data.
    pub(crate) fn usage(&self) -> Usage {
        let below = self.children.as_deref().map_or(Usage::default(), |children| children.usage);
        below.plus(Usage::between(None, Some(self.data_bytes())))
    }

    /// The children, ordered by name.
    pub(crate) fn children(&self) -> impl Iterator<Item = (&SmolStr, &Arc<Node>)> {
        let all = self.children.iter().flat_map(|children| children.by_name.iter());
        all.inspect(|_| visits::count(1))
    }

    /// Returns the names of the children in order, starting at the name `first`.
    pub(crate) fn children_from(&self, first: &str) -> impl Iterator<Item = &SmolStr> {
        let range = (Bound::Included(first), Bound::Unbounded);
        self.children
            .iter()
            .flat_map(move |children| children.by_name.range::<str, _>(range))
            .map(|(name, _)| name)
    }

    pub(crate) fn child(&self, name: &str) -> Option<&Node> {
        visits::count(1);
        self.children.as_ref()?.by_name.get(name).map(|child| &**child)
    }

    /// Returns a child for writing, after copying the child if a view shares it. `change` is by how
    /// much the caller is about to change the usage of the child's subtree.
    pub(super) fn child_mut(&mut self, name: &str, change: Usage) -> Option<&mut Node> {
        let children = self.children.as_deref_mut()?;
        let child = children.by_name.get_mut(name)?;
        children.usage = children.usage.plus(change);
        Some(Arc::make_mut(child))
    }

    /// Gives a leaf all its children at once. Returns false if two have the same name.
    pub(super) fn adopt(&mut self, all: Vec<(SmolStr, Arc<Node>)>) -> bool {
        let count = all.len();
        let name_bytes = all.iter().map(|(name, _)| name.len()).sum();
        let usage = all.iter().fold(Usage::default(), |sum, (_, child)| sum.plus(child.usage()));
        let by_name = all.into_iter().collect();
        self.children = Some(Box::new(Children { by_name, name_bytes, usage }));
        self.child_count() == count
    }

    /// Adds a child. Returns false if the name was taken, and the sums are then wrong.
    pub(super) fn attach(&mut self, name: &str, child: Arc<Node>) -> bool {
        let children = self.children.get_or_insert_default();
        children.name_bytes += name.len();
        children.usage = children.usage.plus(child.usage());
        children.by_name.insert(name.into(), child).is_none()
    }

    pub(super) fn detach(&mut self, name: &str) -> Option<Arc<Node>> {
        let children = self.children.as_deref_mut()?;
        let child = children.by_name.remove(name)?;
        children.name_bytes -= name.len();
        children.usage = children.usage.plus(child.usage().negated());
        self.children.take_if(|children| children.by_name.is_empty());
        Some(child)
    }

    /// Returns the node's Stat as clients see it.
    pub(crate) fn stat(&self) -> Stat {
        let Stored { czxid, mzxid, ctime, mtime, version, created, aversion, pzxid, .. } =
            self.stored;
        let length = |length: usize| i32::try_from(length).unwrap_or(i32::MAX);
        let data_length = length(self.data_bytes());
        let num_children = length(self.child_count());
        Stat {
            czxid,
            mzxid,
            ctime,
            mtime,
            version,
            // `cversion` counts creations and deletions. The deletions are the children that were
            // created, less those that are still there.
            cversion: created.wrapping_mul(2).wrapping_sub(num_children),
            aversion,
            ephemeral_owner: match self.stored.lifetime() {
                Lifetime::Ephemeral(session) => session,
                _ => 0,
            },
            data_length,
            num_children,
            pzxid,
        }
    }

    /// Returns this node's summand in the tree's digest, as ZooKeeper computes it (version 2).
    /// Nodes below `/zookeeper` do not count, because ZooKeeper changes them without a transaction.
    pub(super) fn digest(&self, path: &str) -> u64 {
        if path.starts_with("/zookeeper/") {
            return 0;
        }
        let stored = &self.stored;
        let mut fields = [0; Stored::BYTES];
        let mut out = &mut fields[..];
        [stored.czxid, stored.mzxid, stored.pzxid, stored.ctime, stored.mtime]
            .into_iter()
            .for_each(|number| out.put_i64(number));
        [stored.version, stored.created, stored.aversion]
            .into_iter()
            .for_each(|number| out.put_i32(number));
        out.put_i64(stored.owner);
        let mut crc = crc32fast::Hasher::new_with_initial(self.checksum);
        crc.update(&fields);
        crc.finalize().into()
    }

    /// Calls `visit` for this node, whose path is `path`, and for all nodes below it, parents
    /// first. For the root, pass an empty path. The walk does not recurse, because clients can make
    /// the tree deep enough to overflow the stack.
    pub(crate) fn try_walk<E>(
        &self,
        path: &str,
        mut visit: impl FnMut(&str, &Node) -> Result<(), E>,
    ) -> Result<(), E> {
        visit(path, self)?;
        if self.children.is_none() {
            return Ok(());
        }
        let mut descendants = self.descendants(path);
        while let Some((path, node)) = descendants.advance() {
            visit(path, node)?;
        }
        Ok(())
    }

    /// The nodes below this one, whose path is `path`, in the order of [`Node::try_walk`].
    pub(crate) fn descendants(&self, path: &str) -> Descendants<'_> {
        let mut descendants = Descendants { path: path.to_owned(), ancestors: Vec::new() };
        descendants.enter(self);
        descendants
    }

    /// As [`Node::try_walk`], for a visitor that cannot fail.
    pub(crate) fn walk(&self, path: &str, mut visit: impl FnMut(&str, &Node)) {
        let Ok(()) = self.try_walk(path, |path, node| {
            visit(path, node);
            Ok::<(), std::convert::Infallible>(())
        });
    }
}

/// A walk through a subtree that can pause.
pub(crate) struct Descendants<'a> {
    path: String,
    /// The length of each ancestor's path, and its children that are yet to come.
    ancestors: Vec<(usize, btree_map::Iter<'a, SmolStr, Arc<Node>>)>,
}

impl<'a> Descendants<'a> {
    /// Returns the next node, with its path.
    pub(crate) fn advance(&mut self) -> Option<(&str, &'a Node)> {
        loop {
            let (length, children) = self.ancestors.last_mut()?;
            let Some((name, child)) = children.next() else {
                self.ancestors.pop();
                continue;
            };
            visits::count(1);
            self.path.truncate(*length);
            self.path.extend(["/", name]);
            self.enter(child);
            return Some((&self.path, child));
        }
    }

    fn enter(&mut self, node: &'a Node) {
        if let Some(children) = &node.children {
            self.ancestors.push((self.path.len(), children.by_name.iter()));
        }
    }
}

/// Returns the CRC-32 of the part of a node's digest that precedes its Stat.
fn checksum_of(path: &str, data: Option<&[u8]>) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(if path == "/" { b"" } else { path.as_bytes() });
    crc.update(data.unwrap_or_default());
    crc.finalize()
}

/// Frees a subtree level by level. The default would recurse, and overflow the stack.
impl Drop for Node {
    fn drop(&mut self) {
        let mut orphans: Vec<Children> =
            self.children.take().map(|boxed| *boxed).into_iter().collect();
        while let Some(children) = orphans.pop() {
            let unshared = children.by_name.into_values().filter_map(Arc::into_inner);
            orphans
                .extend(unshared.filter_map(|mut child| child.children.take()).map(|boxed| *boxed));
        }
    }
}

impl Stored {
    /// The size of an encoded `Stored`.
    pub(super) const BYTES: usize = 60;

    /// Returns the fields of a node that is created at `zxid` and `time_ms`.
    pub(crate) fn new(zxid: i64, time_ms: i64, lifetime: Lifetime) -> Stored {
        let owner = match lifetime {
            Lifetime::Persistent => 0,
            Lifetime::Ephemeral(session) => session,
            Lifetime::Container => CONTAINER_MARK,
            Lifetime::Ttl(ms) => TTL_MARK | ms,
        };
        let czxid = zxid;
        let mzxid = zxid;
        let pzxid = zxid;
        Stored { czxid, mzxid, pzxid, ctime: time_ms, mtime: time_ms, owner, ..Stored::default() }
    }

    /// Decodes the lifetime from `owner`.
    pub(crate) fn lifetime(&self) -> Lifetime {
        match self.owner {
            0 => Lifetime::Persistent,
            CONTAINER_MARK => Lifetime::Container,
            owner if owner & !TTL_MS_MAX == TTL_MARK => Lifetime::Ttl(owner & TTL_MS_MAX),
            session => Lifetime::Ephemeral(session),
        }
    }

    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        [self.czxid, self.mzxid, self.ctime, self.mtime]
            .into_iter()
            .for_each(|number| out.put_i64(number));
        [self.version, self.created, self.aversion]
            .into_iter()
            .for_each(|number| out.put_i32(number));
        [self.owner, self.pzxid].into_iter().for_each(|number| out.put_i64(number));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Stored, Malformed> {
        Ok(Stored {
            czxid: reader.i64()?,
            mzxid: reader.i64()?,
            ctime: reader.i64()?,
            mtime: reader.i64()?,
            version: reader.i32()?,
            created: reader.i32()?,
            aversion: reader.i32()?,
            owner: reader.i64()?,
            pzxid: reader.i64()?,
        })
    }
}
