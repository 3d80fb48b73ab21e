//! Fills a tree with the nodes of a snapshot.
//!
//! Searching from the root for the place of each node would take most of a server's start. But a
//! snapshot lists each subtree in one piece. So the loader builds a subtree apart from the tree,
//! and gives each parent all its children at once when the next node lies outside of it.

use std::sync::Arc;

use smol_str::SmolStr;

use super::{Node, PARENT_BYTES, Tree, find_mut, split};
use crate::wire::Malformed;

/// Adds nodes to a tree, parents first. The tree is usable only once [`Loader::finish`] has
/// succeeded.
pub(crate) struct Loader<'a> {
    tree: &'a mut Tree,
    /// The path of the last node in `open`.
    path: String,
    /// The newest node and its ancestors that are not in the tree yet, from the top down.
    open: Vec<Open>,
}

/// A node that may get further children.
struct Open {
    node: Node,
    children: Vec<(SmolStr, Arc<Node>)>,
    /// The length of its parent's path.
    parent_bytes: usize,
}

impl<'a> Loader<'a> {
    pub(crate) fn new(tree: &'a mut Tree) -> Loader<'a> {
        Loader { tree, path: String::new(), open: Vec::new() }
    }

    pub(crate) fn tree(&self) -> &Tree {
        self.tree
    }

    /// Adds a leaf. An empty path stands for the root, whose content is replaced. This call or a
    /// later one fails if the path is taken or has no parent, or if the root is not persistent.
    pub(crate) fn add(&mut self, path: &str, node: Node) -> Result<(), Malformed> {
        if path.is_empty() && node.stored.owner == 0 {
            self.tree.set_data(path, node.data.clone());
            self.tree.set_acl(path, node.acl.clone());
            self.tree.set_stored(path, |stored| *stored = node.stored);
            return Ok(());
        }
        let (parent, _) = split(path).ok_or(Malformed)?;
        while self.path != parent && self.close_last()? {}
        self.tree.index.add(path, &node);
        self.open.push(Open { node, children: Vec::new(), parent_bytes: parent.len() });
        path.clone_into(&mut self.path);
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<(), Malformed> {
        while self.close_last()? {}
        Ok(())
    }

    /// Passes the last open node to its parent. Returns false if there is none.
    fn close_last(&mut self) -> Result<bool, Malformed> {
        let Some(Open { mut node, children, parent_bytes }) = self.open.pop() else {
            return Ok(false);
        };
        let Tree { root, index } = &mut *self.tree;
        if !children.is_empty() {
            index.totals.other_bytes += PARENT_BYTES;
            node.adopt(children).then_some(()).ok_or(Malformed)?;
        }
        let name = &self.path[parent_bytes + 1..];
        if let Some(parent) = self.open.last_mut() {
            parent.children.push((name.into(), Arc::new(node)));
        } else {
            let parent =
                find_mut(root, &self.path[..parent_bytes], node.usage()).ok_or(Malformed)?;
            if parent.child_count() == 0 {
                index.totals.other_bytes += PARENT_BYTES;
            }
            parent.attach(name, Arc::new(node)).then_some(()).ok_or(Malformed)?;
        }
        self.path.truncate(parent_bytes);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::{Lifetime, Stored};

    fn leaf(tree: &Tree, path: &str) -> Node {
        let stored = Stored::new(1, 2, Lifetime::Container);
        Node::new(path, Some(path.as_bytes()), tree.share(Vec::new()), stored)
    }

    fn load(tree: &mut Tree, paths: &[&str]) -> Result<(), Malformed> {
        let mut loader = Loader::new(tree);
        paths.iter().try_for_each(|path| loader.add(path, leaf(loader.tree(), path)))?;
        loader.finish()
    }

    #[test]
    fn loading_in_any_pieces_gives_the_same_tree_as_inserting() {
        let paths = ["/b", "/b/z", "/b/z/1", "/b/y", "/a", "/b/y/2", "/b/y/2/3", "/a/x", "/c"];
        let mut inserted = Tree::bare();
        for path in paths {
            assert!(inserted.insert(path, Arc::new(leaf(&inserted, path))));
        }
        for size in 1..=paths.len() {
            let mut loaded = Tree::bare();
            paths.chunks(size).for_each(|piece| load(&mut loaded, piece).expect("it is valid"));
            assert_eq!(format!("{loaded:?}"), format!("{inserted:?}"));
        }
    }

    #[test]
    fn a_repeated_path_and_a_missing_parent_are_refused() {
        for paths in [&["/a", "/a"][..], &["/a", "/a/b", "/a/b"], &["/a/b"], &["a"], &[""]] {
            assert_eq!(load(&mut Tree::bare(), paths), Err(Malformed), "{paths:?}");
        }
    }
}
