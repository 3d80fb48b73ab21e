//! Quotas, which limit the number of nodes and bytes in a subtree. Clients set them by creating
//! nodes.
//!
//! The quota of `/a` consists of two nodes below `/zookeeper/quota/a`. A client writes the limits
//! into `zookeeper_limits`, and the server keeps the present usage in `zookeeper_stats`. A change
//! counts only for the nearest quota: if both `/a` and `/a/b` have one, a write to `/a/b/c` is
//! checked and counted for `/a/b` alone.

use super::{Node, Tree, names};
use crate::wire::Code;

/// The parent of all quotas.
pub(crate) const ROOT: &str = "/zookeeper/quota";

/// The name of the node that holds a quota's limits.
const LIMITS: &str = "zookeeper_limits";
/// The name of the node that holds a quota's present usage.
const USAGE: &str = "zookeeper_stats";

/// How much of the data of those two nodes is parsed, which happens for every write below their
/// quota. The longest text that ZooKeeper writes has half as many bytes.
const TEXT_BYTES_MAX: usize = 256;

/// A number of nodes and of bytes of their data, or a change of both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) count: i64,
    pub(crate) bytes: i64,
}

impl Usage {
    /// Returns the change in usage when a node's data goes from `before` to `after` bytes. `None`
    /// means that the node does not exist.
    pub(crate) fn between(before: Option<usize>, after: Option<usize>) -> Usage {
        let bytes = |size: Option<usize>| size.unwrap_or(0) as i64;
        let count = i64::from(after.is_some()) - i64::from(before.is_some());
        Usage { count, bytes: bytes(after) - bytes(before) }
    }

    /// Parses the usage that a node `zookeeper_stats` holds.
    fn of(node: &Node) -> Usage {
        Usage { count: field(node, "count"), bytes: field(node, "bytes") }
    }

    pub(super) fn negated(self) -> Usage {
        Usage { count: -self.count, bytes: -self.bytes }
    }

    pub(super) fn plus(self, change: Usage) -> Usage {
        let count = self.count.saturating_add(change.count);
        Usage { count, bytes: self.bytes.saturating_add(change.bytes) }
    }
}

/// Fails if a change at `path` would exceed a hard limit. Soft limits refuse nothing.
pub(crate) fn check(tree: &Tree, path: &str, change: Usage) -> Result<(), Code> {
    let Some((_, quota)) = nearest(tree, path) else { return Ok(()) };
    let Some((limits, usage)) = quota.child(LIMITS).zip(quota.child(USAGE)) else { return Ok(()) };
    let after = Usage::of(usage).plus(change);
    let exceeds = |limit, change, after| change != 0 && (0..after).contains(&field(limits, limit));
    if exceeds("countHardLimit", change.count, after.count)
        || exceeds("byteHardLimit", change.bytes, after.bytes)
    {
        return Err(Code::QuotaExceeded);
    }
    Ok(())
}

/// Adds a change at `path` to the usage of the nearest quota. As in ZooKeeper, the update raises no
/// version and fires no watch.
pub(crate) fn count(tree: &mut Tree, path: &str, change: Usage) {
    let Some((limited, quota)) = nearest(tree, path) else { return };
    if let Some(usage) = quota.child(USAGE).map(Usage::of) {
        write(tree, limited, usage.plus(change));
    }
}

/// Initialises a quota's usage with that of its subtree, if `path` is the quota's node
/// `zookeeper_stats`. Does nothing for any other path.
pub(crate) fn start(tree: &mut Tree, path: &str) {
    let limited =
        path.strip_prefix(ROOT).and_then(|rest| rest.strip_suffix(USAGE)?.strip_suffix('/'));
    let Some(limited) = limited else { return };
    let usage = tree.get(limited).map_or(Usage::default(), Node::usage);
    write(tree, limited, usage);
}

/// Counts the subtrees of all quotas anew.
pub(crate) fn restart_all(tree: &mut Tree) {
    let mut paths = Vec::new();
    if let Some(root) = tree.get(ROOT) {
        root.walk(ROOT, |path, _| paths.push(path.to_owned()));
    }
    paths.iter().for_each(|path| start(tree, path));
}

/// Finds the longest prefix of `path` that has limits. Returns the prefix and its quota's node,
/// such as `/a` and the node `/zookeeper/quota/a`.
fn nearest<'t, 'p>(tree: &'t Tree, path: &'p str) -> Option<(&'p str, &'t Node)> {
    let mut quota = tree.get(ROOT)?;
    let mut length = 0;
    let mut found = None;
    for name in names(path)? {
        let Some(child) = quota.child(name) else { break };
        quota = child;
        length += 1 + name.len();
        if quota.child(LIMITS).is_some() {
            found = Some((&path[..length], quota));
        }
    }
    found
}

/// Stores the usage of the subtree `limited` in its quota.
fn write(tree: &mut Tree, limited: &str, Usage { count, bytes }: Usage) {
    let text = format!("count={count},bytes={bytes}");
    tree.set_data(&format!("{ROOT}{limited}/{USAGE}"), Some(text.as_bytes().into()));
}

/// Parses the number called `name` from a node's data, such as
/// `count=-1,bytes=-1=;countHardLimit=3`. Returns -1 if the number is missing.
fn field(node: &Node, name: &str) -> i64 {
    let data = node.data.as_deref().unwrap_or_default();
    let text = std::str::from_utf8(&data[..data.len().min(TEXT_BYTES_MAX)]).unwrap_or_default();
    let mut values =
        text.split([',', ';']).filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    values.next().and_then(|value| value.trim_end_matches('=').parse().ok()).unwrap_or(-1)
}
