//! The tree of nodes, in memory. The tree checks neither ACLs nor versions; its callers do.
//!
//! Taking a snapshot must neither stop writes nor double the memory. So each node is in an `Arc`,
//! and a *view* of the tree is just one more reference to the root. A write copies the nodes on its
//! path that a view still shares, and changes the others in place. For example, the first write to
//! `/a/b` during a snapshot copies `/`, `/a` and `/a/b`, while `/c` stays shared.
//!
//! Invariant: the totals and the two indexes describe exactly the nodes in the tree. Only
//! [`Tree::insert`], [`Tree::remove`] and [`Tree::modify`] change nodes, and each of them updates
//! the totals and the indexes.

pub(crate) mod image;
mod node;
pub(crate) mod quota;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use node::{Lifetime, Node, Stored, TTL_MS_MAX};
use smol_str::SmolStr;

use crate::acl::{self, Acl};
use crate::wire::{AclEntry, Malformed};

/// The path of the node whose data is the text of the ensemble.
pub(crate) const CONFIG: &str = "/zookeeper/config";

/// The nodes that every tree has, parents first. None can be deleted.
pub(crate) const BUILT_IN: [&str; 4] = ["/", "/zookeeper", quota::ROOT, CONFIG];

/// The measured memory of a node, without its path and data.
const NODE_BYTES: u64 = 192;

/// The smallest size at which the table of ACLs is swept for those that no node uses. The next
/// sweep happens when the table has doubled, so sweeping takes constant time per new ACL on
/// average.
const ACLS_SWEPT_MIN: usize = 64;

/// All nodes, with indexes that answer common questions without a walk of the tree.
#[derive(Debug)]
pub(crate) struct Tree {
    root: Arc<Node>,
    index: Index,
    /// One shared copy of each distinct ACL. A million nodes usually have only a handful.
    acls: BTreeSet<Acl>,
    /// The size of `acls` at which unused ACLs are dropped next.
    acls_swept_at: usize,
}

/// The totals and the lists of paths that are derived from the nodes.
#[derive(Debug, Default)]
struct Index {
    totals: Totals,
    /// The paths of each session's ephemeral nodes.
    ephemerals: BTreeMap<i64, BTreeSet<SmolStr>>,
    /// The paths of containers and of nodes with a TTL, which the leader deletes when they are due.
    collectable: BTreeSet<SmolStr>,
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
}

impl Totals {
    /// Estimates the memory that the nodes take, in bytes.
    pub(crate) fn memory_bytes(self) -> u64 {
        self.bytes + self.nodes * NODE_BYTES
    }

    fn add(&mut self, path: &str, node: &Node) {
        self.nodes += 1;
        self.bytes += (path.len() + node.data_bytes()) as u64;
        self.digest = self.digest.wrapping_add(node.digest(path));
    }

    fn subtract(&mut self, path: &str, node: &Node) {
        self.nodes -= 1;
        self.bytes -= (path.len() + node.data_bytes()) as u64;
        self.digest = self.digest.wrapping_sub(node.digest(path));
    }
}

impl Index {
    fn add(&mut self, path: &str, node: &Node) {
        self.totals.add(path, node);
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
        self.collectable.remove(path);
        if let Some(paths) = self.ephemerals.get_mut(&node.stored.owner) {
            paths.remove(path);
            if paths.is_empty() {
                self.ephemerals.remove(&node.stored.owner);
            }
        }
    }
}

impl Tree {
    /// A tree with nothing but an empty root, to be filled by [`Tree::restore`].
    pub(crate) fn bare() -> Tree {
        let acl = Arc::new(acl::for_anyone(acl::ALL));
        let root = Node::new(Some(b""), Arc::clone(&acl), Stored::default());
        let mut index = Index::default();
        index.add("", &root);
        Tree { root: Arc::new(root), index, acls: [acl].into(), acls_swept_at: ACLS_SWEPT_MIN }
    }

    /// Adds those of the [built-in nodes](BUILT_IN) that are missing.
    pub(crate) fn add_built_in_nodes(&mut self) {
        for path in BUILT_IN {
            let (permissions, aversion) =
                if path == CONFIG { (acl::READ, -1) } else { (acl::ALL, 0) };
            let acl = self.share(acl::for_anyone(permissions));
            self.insert(
                path,
                Arc::new(Node::new(Some(b""), acl, Stored { aversion, ..Stored::default() })),
            );
        }
    }

    /// Adds a node from a snapshot. An empty path stands for the root, whose content is replaced.
    /// Fails if the path is taken or has no parent yet, or if the root is not persistent.
    pub(crate) fn restore(&mut self, path: &str, node: Node) -> Result<(), Malformed> {
        if !path.is_empty() {
            return if self.insert(path, Arc::new(node)) { Ok(()) } else { Err(Malformed) };
        }
        if node.stored.owner != 0 {
            return Err(Malformed);
        }
        self.modify(path, |root| {
            root.data = node.data.clone();
            root.acl = node.acl.clone();
            root.stored = node.stored;
        });
        Ok(())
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

    /// Adds a leaf. Returns false if the path is taken, or has no parent.
    pub(crate) fn insert(&mut self, path: &str, node: Arc<Node>) -> bool {
        let Some((parent, name)) = split(path) else { return false };
        let parent = find_mut(&mut self.root, parent).filter(|parent| parent.child(name).is_none());
        let Some(parent) = parent else { return false };
        self.index.add(path, &node);
        parent.attach(name, node);
        true
    }

    /// Removes a node, and all below it.
    pub(crate) fn remove(&mut self, path: &str) -> Option<Arc<Node>> {
        let (parent, name) = split(path)?;
        let node = find_mut(&mut self.root, parent)?.detach(name)?;
        node.walk(path, |path, node| self.index.subtract(path, node));
        Some(node)
    }

    /// Lets `change` alter a node's data, ACL or Stat; returns `None` if the node does not exist.
    /// `change` must not alter the node's lifetime, because only the totals are updated.
    pub(crate) fn modify<T>(
        &mut self,
        path: &str,
        change: impl FnOnce(&mut Node) -> T,
    ) -> Option<T> {
        let path = if path == "/" { "" } else { path };
        let node = find_mut(&mut self.root, path)?;
        self.index.totals.subtract(path, node);
        let result = change(node);
        self.index.totals.add(path, node);
        Some(result)
    }

    /// Returns the shared copy of the ACL with these entries, and creates it if there is none.
    pub(crate) fn share(&mut self, entries: Vec<AclEntry>) -> Acl {
        if let Some(known) = self.acls.get(&entries) {
            return Arc::clone(known);
        }
        if self.acls.len() >= self.acls_swept_at {
            self.acls.retain(|acl| Arc::strong_count(acl) > 1);
            self.acls_swept_at = ACLS_SWEPT_MIN.max(2 * self.acls.len());
        }
        let acl = Arc::new(entries);
        self.acls.insert(Arc::clone(&acl));
        acl
    }
}

/// The path of a node's parent, which is `/` for a child of the root.
pub(crate) fn parent_of(path: &str) -> Option<&str> {
    path.rfind('/').map(|end| &path[..end.max(1)])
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
    let mut names = if path == "/" { "" } else { path }.split('/');
    (names.next() == Some("")).then_some(names)
}

/// Splits a path into the parent's path and the node's name; `None` for the root.
fn split(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once('/').filter(|(parent, name)| *parent != "/" && !name.is_empty())
}

/// Returns a node for writing, after copying each node on its path that a view shares.
fn find_mut<'a>(root: &'a mut Arc<Node>, path: &str) -> Option<&'a mut Node> {
    names(path)?.try_fold(Arc::make_mut(root), Node::child_mut)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(tree: &mut Tree, path: &str, lifetime: Lifetime) -> bool {
        let acl = tree.share(acl::for_anyone(acl::ALL));
        tree.insert(path, Arc::new(Node::new(Some(b"data"), acl, Stored::new(1, 2, lifetime))))
    }

    #[test]
    fn a_view_keeps_its_content() {
        let mut tree = Tree::bare();
        assert!(
            add(&mut tree, "/a", Lifetime::Persistent)
                && add(&mut tree, "/a/b", Lifetime::Persistent)
        );
        let view = Arc::clone(tree.root());
        tree.modify("/a/b", |node| node.data = None);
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
        let leaf = || Node::new(None, Acl::default(), Stored::default());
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
        (0..10_000).for_each(|permissions| drop(tree.share(acl::for_anyone(permissions))));
        assert!(tree.acls.len() <= ACLS_SWEPT_MIN);
    }
}
