//! Finds the watched ranges that contain a key.
//!
//! A stream may have very many watchers, which come and go between its events. So adding one,
//! removing one and searching must each take logarithmic time. The ranges form an AVL tree, ordered
//! by their starts. Each node records which range in its subtree reaches furthest, so a search
//! skips the subtrees that end too early (Cormen et al., "Introduction to Algorithms", interval
//! trees).
//!
//! The nodes of several trees share one table, so a node keeps its slot when it changes trees.

use super::watched::Watched;

/// The position of a node in the table. A tree is named by the slot of its root.
pub(super) type Slot = u32;

const LEFT: usize = 0;
const RIGHT: usize = 1;

/// Ranges with a value each, in any number of trees.
pub(super) struct IntervalTrees<T> {
    nodes: Vec<Option<Node<T>>>,
    /// The unused slots.
    free: Vec<Slot>,
}

struct Node<T> {
    watched: Watched,
    value: T,
    children: [Option<Slot>; 2],
    /// The node of this subtree whose range reaches furthest.
    furthest: Slot,
    height: u8,
}

impl<T> Default for IntervalTrees<T> {
    fn default() -> IntervalTrees<T> {
        IntervalTrees { nodes: Vec::new(), free: Vec::new() }
    }
}

impl<T> IntervalTrees<T> {
    /// Adds a node that is in no tree yet.
    pub(super) fn add(&mut self, watched: Watched, value: T) -> Slot {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(None);
            Slot::try_from(self.nodes.len() - 1).expect("no memory holds 2^32 watchers")
        });
        let node = Node { watched, value, children: [None; 2], furthest: slot, height: 1 };
        self.nodes[slot as usize] = Some(node);
        slot
    }

    /// Removes a node that is in no tree any more.
    pub(super) fn remove(&mut self, slot: Slot) -> (Watched, T) {
        let node = self.nodes[slot as usize].take().expect("intervals: a slot has its node");
        self.free.push(slot);
        (node.watched, node.value)
    }

    pub(super) fn watched(&self, slot: Slot) -> &Watched {
        &self.node(slot).watched
    }

    pub(super) fn value(&self, slot: Slot) -> &T {
        &self.node(slot).value
    }

    pub(super) fn value_mut(&mut self, slot: Slot) -> &mut T {
        &mut self.node_mut(slot).value
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.nodes.iter_mut().flatten().map(|node| &mut node.value)
    }

    /// The memory of the table, without the keys.
    pub(super) fn table_bytes(&self) -> usize {
        self.nodes.capacity() * size_of::<Option<Node<T>>>()
            + self.free.capacity() * size_of::<Slot>()
    }

    /// Puts a node into a tree, or begins one. Returns the new root.
    pub(super) fn attach(&mut self, root: Option<Slot>, slot: Slot) -> Slot {
        let Some(root) = root else {
            self.node_mut(slot).children = [None; 2];
            return self.balance(slot);
        };
        let side = self.side(root, slot);
        let child = self.attach(self.node(root).children[side], slot);
        self.node_mut(root).children[side] = Some(child);
        self.balance(root)
    }

    /// Takes a node out of its tree. Returns the new root, unless the tree is empty.
    pub(super) fn detach(&mut self, root: Slot, slot: Slot) -> Option<Slot> {
        if root != slot {
            let side = self.side(root, slot);
            let child = self.detach(self.child(root, side), slot);
            self.node_mut(root).children[side] = child;
            return Some(self.balance(root));
        }
        let (left, right) = match self.node(root).children {
            [Some(left), Some(right)] => (left, right),
            [left, right] => return left.or(right),
        };
        let mut successor = right;
        while let Some(smaller) = self.node(successor).children[LEFT] {
            successor = smaller;
        }
        let right = self.detach(right, successor);
        self.node_mut(successor).children = [Some(left), right];
        Some(self.balance(successor))
    }

    /// The nodes of a tree, in no particular order.
    pub(super) fn members(&self, root: Slot) -> impl Iterator<Item = Slot> {
        let mut unvisited = vec![root];
        std::iter::from_fn(move || {
            let slot = unvisited.pop()?;
            unvisited.extend(self.node(slot).children.into_iter().flatten());
            Some(slot)
        })
    }

    /// Calls `hit` with each node of a tree whose range contains the key, for as long as it returns
    /// true. Returns whether the search was complete.
    pub(super) fn find(
        &self,
        root: Slot,
        key: &[u8],
        hit: &mut impl FnMut(Slot, &T) -> bool,
    ) -> bool {
        let node = self.node(root);
        if !self.watched(node.furthest).reaches(key) {
            return true;
        }
        let [left, right] = node.children;
        if left.is_some_and(|left| !self.find(left, key, hit)) {
            return false;
        }
        if key < node.watched.start() {
            return true;
        }
        if (node.furthest == root || node.watched.reaches(key)) && !hit(root, &node.value) {
            return false;
        }
        right.is_none_or(|right| self.find(right, key, hit))
    }

    /// On which side of `root` the node belongs.
    fn side(&self, root: Slot, slot: Slot) -> usize {
        let order = |slot| (self.watched(slot).start(), slot);
        if order(slot) < order(root) { LEFT } else { RIGHT }
    }

    /// Repairs a subtree whose children have changed, and returns its new root.
    fn balance(&mut self, root: Slot) -> Slot {
        let [left, right] = self.heights(root);
        if left.abs_diff(right) <= 1 {
            self.measure(root);
            return root;
        }
        let (high, low) = if left > right { (LEFT, RIGHT) } else { (RIGHT, LEFT) };
        let child = self.child(root, high);
        let heights = self.heights(child);
        if heights[low] > heights[high] {
            let lifted = self.rotate(child, low);
            self.node_mut(root).children[high] = Some(lifted);
        }
        self.rotate(root, high)
    }

    /// Makes the child on `side` the root of this subtree, and returns it.
    fn rotate(&mut self, root: Slot, side: usize) -> Slot {
        let child = self.child(root, side);
        let inner = self.node_mut(child).children[1 - side].replace(root);
        self.node_mut(root).children[side] = inner;
        self.measure(root);
        self.measure(child);
        child
    }

    /// Computes a node's `height` and `furthest` from its children.
    fn measure(&mut self, root: Slot) {
        let (mut height, mut furthest) = (1, root);
        for child in self.node(root).children.into_iter().flatten() {
            let child = self.node(child);
            height = height.max(child.height + 1);
            if !self.watched(furthest).reaches_as_far_as(self.watched(child.furthest)) {
                furthest = child.furthest;
            }
        }
        let node = self.node_mut(root);
        (node.height, node.furthest) = (height, furthest);
    }

    fn heights(&self, root: Slot) -> [u8; 2] {
        self.node(root).children.map(|child| child.map_or(0, |child| self.node(child).height))
    }

    fn child(&self, root: Slot, side: usize) -> Slot {
        self.node(root).children[side].expect("intervals: the subtree is not empty")
    }

    fn node(&self, slot: Slot) -> &Node<T> {
        self.nodes[slot as usize].as_ref().expect("intervals: a slot has its node")
    }

    fn node_mut(&mut self, slot: Slot) -> &mut Node<T> {
        self.nodes[slot as usize].as_mut().expect("intervals: a slot has its node")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_balanced_tree_finds_what_a_linear_scan_does(
            changes in prop::collection::vec((0u8..5, 0u8..20, 1u8..20), 0..120),
        ) {
            let (mut trees, mut root, mut slots) = (IntervalTrees::default(), None, Vec::new());
            for (kind, start, length) in changes {
                let watched = match kind {
                    0 if !slots.is_empty() => {
                        let slot = slots.swap_remove(usize::from(start) % slots.len());
                        root = trees.detach(root.expect("it has a node"), slot);
                        trees.remove(slot);
                        continue;
                    }
                    1 if length < 3 => Watched::span(&[start], None),
                    2 => Watched::span(&[start], Some(&[start + length])),
                    _ => Watched::one(&[start]),
                };
                let slot = trees.add(watched, ());
                root = Some(trees.attach(root, slot));
                slots.push(slot);
            }
            slots.sort_unstable();
            for slot in &slots {
                let [left, right] = trees.heights(*slot);
                prop_assert!(left.abs_diff(right) <= 1);
            }
            for key in (0..40).flat_map(|letter| [vec![letter], vec![letter, 0]]) {
                let mut found = Vec::new();
                if let Some(root) = root {
                    trees.find(root, &key, &mut |slot, ()| {
                        found.push(slot);
                        true
                    });
                }
                found.sort_unstable();
                let expected = slots.iter().filter(|slot| trees.watched(**slot).contains(&key));
                prop_assert_eq!(found, expected.copied().collect::<Vec<_>>());
            }
        }
    }
}
