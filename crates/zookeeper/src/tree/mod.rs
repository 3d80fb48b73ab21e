//! The tree of nodes, in memory. The tree checks neither ACLs nor versions; its callers do.
//!
//! Taking a snapshot must neither stop writes nor double the memory. So each node is in an `Arc`,
//! and a *view* of the tree is just one more reference to the root. A write copies the nodes on its
//! path that a view still shares, and changes the others in place. For example, the first write to
//! `/a/b` during a snapshot copies `/`, `/a` and `/a/b`, while `/c` stays shared.
//!
//! Invariant: the totals, the indexes and the sums in each parent describe exactly the nodes in the
//! tree. Only the methods of [`Tree`] change nodes, and each of them updates all three. None walks
//! through nodes that it does not change, except for the ancestors.

pub(crate) mod image;
mod loader;
mod node;
pub(crate) mod quota;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use loader::Loader;
pub(crate) use node::{Data, Lifetime, Node, Stored, TTL_MS_MAX};
use quota::Usage;
use smol_str::SmolStr;

use crate::acl::{self, Acl, AclId};
use crate::wire::AclEntry;

/// The path of the node whose data is the text of the ensemble.
pub(crate) const CONFIG: &str = "/zookeeper/config";

/// The nodes that every tree has, parents first. None can be deleted.
pub(crate) const BUILT_IN: [&str; 4] = ["/", "/zookeeper", quota::ROOT, CONFIG];

/// The measured memory of a node, without its path and data.
pub(crate) const NODE_BYTES: u64 = 208;

/// What a node takes in addition once it has a child: the first block of its map of children.
const PARENT_BYTES: u64 = 448;

/// What a node takes in addition, besides a copy of its path, if the server may delete it.
const LISTED_BYTES: u64 = 80;

/// With how many known ACLs a new one is compared before it is hashed, which takes far longer. Most
/// trees have no more.
const ACLS_COMPARED_MAX: usize = 8;

/// Separates the names in a path. As an array it is found without a call of `memchr`, which costs
/// more than it saves in texts this short.
const SLASH: [char; 1] = ['/'];

/// All nodes, with indexes that answer common questions without a walk of the tree.
#[derive(Debug)]
pub(crate) struct Tree {
    root: Arc<Node>,
    index: Index,
}

/// The totals and the lists of paths that are derived from the nodes.
#[derive(Debug, Default)]
struct Index {
    totals: Totals,
    /// The paths of each session's ephemeral nodes.
    ephemerals: BTreeMap<i64, BTreeSet<SmolStr>>,
    /// The paths of containers and of nodes with a TTL, which the leader deletes when they are due.
    collectable: BTreeSet<SmolStr>,
    /// One shared copy of each distinct ACL, with the number of nodes that have it. A million nodes
    /// usually have only a handful.
    acls: BTreeMap<AclId, (Acl, u64)>,
}

/// Sums over all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) nodes: u64,
    /// The bytes of all paths and data.
    pub(crate) bytes: u64,
    /// ZooKeeper's digest of the tree: the sum of each node's CRC-32. Members compare the digest
    /// after every command.
    pub(crate) digest: u64,
    /// The estimated memory of the ACLs, the maps of children and the lists of paths, in bytes.
    other_bytes: u64,
}

impl Totals {
    /// Estimates the memory that the tree takes, in bytes. Members with equal trees get the same
    /// number, whatever their history and their machine, so a command's result may depend on it.
    pub(crate) fn memory_bytes(self) -> u64 {
        self.bytes + self.nodes * NODE_BYTES + self.other_bytes
    }

    fn add(&mut self, path: &str, node: &Node) {
        self.nodes += 1;
        self.bytes += (path.len() + node.data_bytes()) as u64;
        self.digest = self.digest.wrapping_add(node.digest(path));
        self.other_bytes += other_bytes_of(path, node);
    }

    fn subtract(&mut self, path: &str, node: &Node) {
        self.nodes -= 1;
        self.bytes -= (path.len() + node.data_bytes()) as u64;
        self.digest = self.digest.wrapping_sub(node.digest(path));
        self.other_bytes -= other_bytes_of(path, node);
    }
}

/// The memory of a node's map of children and of its place in a list of paths, in bytes.
fn other_bytes_of(path: &str, node: &Node) -> u64 {
    let is_listed = node.stored.lifetime() != Lifetime::Persistent;
    let listed = if is_listed { LISTED_BYTES + path.len() as u64 } else { 0 };
    listed + if node.child_count() > 0 { PARENT_BYTES } else { 0 }
}

impl Index {
    fn add(&mut self, path: &str, node: &Node) {
        self.totals.add(path, node);
        self.add_acl(&node.acl);
        match node.stored.lifetime() {
            Lifetime::Persistent => false,
            Lifetime::Ephemeral(owner) => {
                self.ephemerals.entry(owner).or_default().insert(path.into())
            }
            Lifetime::Container | Lifetime::Ttl(_) => self.collectable.insert(path.into()),
        };
    }

    fn subtract(&mut self, path: &str, node: &Node) {
        self.totals.subtract(path, node);
        self.subtract_acl(&node.acl);
        self.collectable.remove(path);
        if let Some(paths) = self.ephemerals.get_mut(&node.stored.owner) {
            paths.remove(path);
            if paths.is_empty() {
                self.ephemerals.remove(&node.stored.owner);
            }
        }
    }

    /// Counts one more node with this ACL. The first one adds the ACL's memory.
    fn add_acl(&mut self, acl: &Acl) {
        let (_, nodes) = self.acls.entry(*acl.id()).or_insert_with(|| {
            self.totals.other_bytes += acl.memory_bytes() as u64;
            (acl.clone(), 0)
        });
        *nodes += 1;
    }

    fn subtract_acl(&mut self, acl: &Acl) {
        let Entry::Occupied(mut known) = self.acls.entry(*acl.id()) else {
            panic!("the table has the ACL of each node");
        };
        known.get_mut().1 -= 1;
        if known.get().1 == 0 {
            known.remove();
            self.totals.other_bytes -= acl.memory_bytes() as u64;
        }
    }
}

impl Tree {
    /// A tree with nothing but an empty root, to be filled by a [`Loader`].
    pub(crate) fn bare() -> Tree {
        let acl = Acl::new(acl::for_anyone(acl::ALL));
        let root = Node::new("", Some(b""), acl, Stored::default());
        let mut index = Index::default();
        index.add("", &root);
        Tree { root: Arc::new(root), index }
    }

    /// Adds those of the [built-in nodes](BUILT_IN) that are missing.
    pub(crate) fn add_built_in_nodes(&mut self) {
        for path in BUILT_IN {
            let (permissions, aversion) =
                if path == CONFIG { (acl::READ, -1) } else { (acl::ALL, 0) };
            let acl = self.share(acl::for_anyone(permissions));
            self.insert(
                path,
                Arc::new(Node::new(path, Some(b""), acl, Stored { aversion, ..Stored::default() })),
            );
        }
    }

    /// Returns the root. A clone of the `Arc` is a view that later writes do not change.
    pub(crate) fn root(&self) -> &Arc<Node> {
        &self.root
    }

    pub(crate) fn totals(&self) -> Totals {
        self.index.totals
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Node> {
        names(path)?.try_fold(&*self.root, Node::child)
    }

    /// The paths of the ephemeral nodes, by session.
    pub(crate) fn ephemerals(&self) -> &BTreeMap<i64, BTreeSet<SmolStr>> {
        &self.index.ephemerals
    }

    /// The paths of containers, and of nodes with a TTL.
    pub(crate) fn collectable(&self) -> &BTreeSet<SmolStr> {
        &self.index.collectable
    }

    /// Adds a leaf that was created for `path`. Returns false if the path is taken, or has no
    /// parent.
    pub(crate) fn insert(&mut self, path: &str, node: Arc<Node>) -> bool {
        let Some((parent, name)) = split(path) else { return false };
        if self.get(parent).is_none_or(|parent| parent.child(name).is_some()) {
            return false;
        }
        self.insert_new(path, node, |_| {});
        true
    }

    /// Adds a leaf whose parent is known to exist, and whose path is known to be free. `change`
    /// alters the parent as in [`Tree::set_stored`], whose result this returns.
    pub(crate) fn insert_new(
        &mut self,
        path: &str,
        node: Arc<Node>,
        change: impl FnOnce(&mut Stored),
    ) -> (Stored, &Node) {
        let (parent, name) = split(path).expect("the root is never created");
        self.index.add(path, &node);
        let modified = self.modify(parent, node.usage(), |parent| {
            let old = parent.stored;
            change(&mut parent.stored);
            assert!(parent.attach(name, node), "the path is free");
            old
        });
        modified.expect("the parent exists")
    }

    /// Removes a node, and all below it.
    pub(crate) fn remove(&mut self, path: &str) -> Option<Arc<Node>> {
        let (parent, name) = split(path)?;
        let change = self.get(path)?.usage().negated();
        let parent = find_mut(&mut self.root, parent, change)?;
        let node = parent.detach(name)?;
        if parent.child_count() == 0 {
            self.index.totals.other_bytes -= PARENT_BYTES;
        }
        node.walk(path, |path, node| self.index.subtract(path, node));
        Some(node)
    }

    /// Replaces a node's data. Returns the old data, or `None` if the node does not exist.
    pub(crate) fn set_data(&mut self, path: &str, data: Data) -> Option<Data> {
        let bytes = data.as_deref().map_or(0, <[u8]>::len);
        let change = Usage::between(Some(self.get(path)?.data_bytes()), Some(bytes));
        self.modify(path, change, |node| node.replace_data(path, data)).map(|(old, _)| old)
    }

    /// Replaces a node's ACL. Returns the old ACL, or `None` if the node does not exist.
    pub(crate) fn set_acl(&mut self, path: &str, acl: Acl) -> Option<Acl> {
        let replace = |node: &mut Node| std::mem::replace(&mut node.acl, acl.clone());
        let (old, _) = self.modify(path, Usage::default(), replace)?;
        self.index.add_acl(&acl);
        self.index.subtract_acl(&old);
        Some(old)
    }

    /// Lets `change` alter the stored part of a node's Stat, except for the node's lifetime.
    /// Returns that part as it was, and the node; `None` if the node does not exist.
    pub(crate) fn set_stored(
        &mut self,
        path: &str,
        change: impl FnOnce(&mut Stored),
    ) -> Option<(Stored, &Node)> {
        self.modify(path, Usage::default(), |node| {
            let old = node.stored;
            change(&mut node.stored);
            old
        })
    }

    /// Returns the ACL with these entries, which is the shared copy if a node has it already.
    pub(crate) fn share(&self, entries: Vec<AclEntry>) -> Acl {
        let mut first = self.index.acls.values().take(ACLS_COMPARED_MAX);
        if let Some((known, _)) = first.find(|(known, _)| **known == *entries) {
            return known.clone();
        }
        let acl = Acl::new(entries);
        self.index.acls.get(acl.id()).map_or(acl, |(known, _)| known.clone())
    }

    /// Lets `change` alter a node, and updates the totals. Returns the result and the node. `usage`
    /// is as in [`find_mut`].
    fn modify<T>(
        &mut self,
        path: &str,
        usage: Usage,
        change: impl FnOnce(&mut Node) -> T,
    ) -> Option<(T, &Node)> {
        let path = if path == "/" { "" } else { path };
        let node = find_mut(&mut self.root, path, usage)?;
        self.index.totals.subtract(path, node);
        let result = change(node);
        self.index.totals.add(path, node);
        Some((result, node))
    }
}

/// The path of a node's parent, which is `/` for a child of the root.
pub(crate) fn parent_of(path: &str) -> Option<&str> {
    path.rfind(SLASH).map(|end| &path[..end.max(1)])
}

/// Whether a node may have this path: it is absolute, has no empty or relative name, and has only
/// characters that Java's `PathUtils` accepts.
pub(crate) fn is_valid_path(path: &str) -> bool {
    let is_allowed =
        |letter| matches!(letter, ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{f900}'..='\u{ffef}');
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.chars().all(is_allowed);
    path.starts_with('/') && names(path).is_some_and(|mut names| names.all(is_name))
}

/// Returns the names from the root down to a node, such as `a` and `b` for `/a/b`; `None` if the
/// path is not absolute.
fn names(path: &str) -> Option<impl Iterator<Item = &str>> {
    let mut names = if path == "/" { "" } else { path }.split(SLASH);
    (names.next() == Some("")).then_some(names)
}

/// Splits a path into the parent's path and the node's name; `None` for the root.
pub(crate) fn split(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once(SLASH).filter(|(parent, name)| *parent != "/" && !name.is_empty())
}

/// Returns a node for writing, after copying each node on its path that a view shares. `change` is
/// by how much the caller is about to change the usage of the node's subtree. It is added to the
/// ancestors on the way down, so it must be zero unless the node is known to exist.
fn find_mut<'a>(root: &'a mut Arc<Node>, path: &str, change: Usage) -> Option<&'a mut Node> {
    names(path)?.try_fold(Arc::make_mut(root), |node, name| node.child_mut(name, change))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(tree: &mut Tree, path: &str, lifetime: Lifetime) -> bool {
        let acl = tree.share(acl::for_anyone(acl::ALL));
        tree.insert(
            path,
            Arc::new(Node::new(path, Some(b"data"), acl, Stored::new(1, 2, lifetime))),
        )
    }

    #[test]
    fn a_view_keeps_its_content() {
        let mut tree = Tree::bare();
        assert!(
            add(&mut tree, "/a", Lifetime::Persistent)
                && add(&mut tree, "/a/b", Lifetime::Persistent)
        );
        let view = Arc::clone(tree.root());
        tree.set_data("/a/b", None);
        assert!(add(&mut tree, "/a/c", Lifetime::Persistent));
        let mut seen = Vec::new();
        view.walk("", |path, node| seen.push(format!("{path}={}", node.data_bytes())));
        assert_eq!(seen, ["=0", "/a=4", "/a/b=4"]);
    }

    #[test]
    fn removing_a_subtree_takes_it_out_of_totals_and_indexes() {
        let mut tree = Tree::bare();
        let before = tree.totals();
        assert!(
            add(&mut tree, "/a", Lifetime::Container)
                && add(&mut tree, "/a/b", Lifetime::Ephemeral(7))
        );
        assert!(
            !add(&mut tree, "/a", Lifetime::Persistent)
                && !add(&mut tree, "/x/y", Lifetime::Ttl(1))
        );
        assert_eq!((tree.ephemerals().len(), tree.collectable().len()), (1, 1));
        tree.remove("/a");
        assert_eq!(
            (tree.totals(), tree.ephemerals().len(), tree.collectable().len()),
            (before, 0, 0)
        );
    }

    #[test]
    fn a_very_deep_tree_is_walked_and_freed_without_recursion() {
        let acl = Acl::new(Vec::new());
        let leaf = || Node::new("", None, acl.clone(), Stored::default());
        let mut root = leaf();
        for _ in 0..200_000 {
            let child = std::mem::replace(&mut root, leaf());
            root.attach("a", Arc::new(child));
        }
        let mut count = 0;
        root.walk("", |_, _| count += 1);
        assert_eq!(count, 200_001);
    }

    #[test]
    fn unused_acls_are_dropped() {
        let mut tree = Tree::bare();
        for permissions in 0..10_000 {
            tree.set_acl("/", tree.share(acl::for_anyone(permissions)));
        }
        assert_eq!(tree.index.acls.len(), 1);
    }
}
