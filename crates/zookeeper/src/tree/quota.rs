//! Quotas, which clients set by creating nodes.
//!
//! The quota of `/a` consists of two nodes below `/zookeeper/quota/a`. A client writes the limits
//! into one, and the server keeps the present usage in the other. Only the nearest quota above a
//! node counts for it.

use super::{Node, Tree, names};
use crate::wire::Code;

/// The parent of all quotas.
pub(crate) const ROOT: &str = "/zookeeper/quota";

const LIMITS: &str = "zookeeper_limits";
const USAGE: &str = "zookeeper_stats";

/// A number of nodes and of bytes of their data, or a change of both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) count: i64,
    pub(crate) bytes: i64,
}

impl Usage {
    /// The change when data of one size takes the place of another; `None` is no node.
    pub(crate) fn between(before: Option<usize>, after: Option<usize>) -> Usage {
        let bytes = |size: Option<usize>| size.unwrap_or(0) as i64;
        let count = i64::from(after.is_some()) - i64::from(before.is_some());
        Usage { count, bytes: bytes(after) - bytes(before) }
    }

    fn of(node: &Node) -> Usage {
        Usage { count: field(node, "count"), bytes: field(node, "bytes") }
    }

    fn plus(self, change: Usage) -> Usage {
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

/// Counts a change at `path`. As in ZooKeeper, that raises no version and fires no watch.
pub(crate) fn count(tree: &mut Tree, path: &str, change: Usage) {
    let Some((limited, quota)) = nearest(tree, path) else { return };
    if let Some(usage) = quota.child(USAGE).map(Usage::of) {
        write(tree, limited, usage.plus(change));
    }
}

/// If `path` is the usage of a quota, counts the subtree that it is for.
pub(crate) fn start(tree: &mut Tree, path: &str) {
    let limited =
        path.strip_prefix(ROOT).and_then(|rest| rest.strip_suffix(USAGE)?.strip_suffix('/'));
    let Some(limited) = limited else { return };
    let mut usage = Usage::default();
    if let Some(top) = tree.get(limited) {
        top.walk("", |_, node| usage = usage.plus(Usage::between(None, Some(node.data_bytes()))));
    }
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

/// The longest part of `path` that has limits, and the parent of those.
fn nearest<'t, 'p>(tree: &'t Tree, path: &'p str) -> Option<(&'p str, &'t Node)> {
    let mut quota = tree.get(ROOT)?;
    let mut length = 0;
    let mut found = None;
    for name in names(path)? {
        let Some(child) = quota.child(name) else { break };
        quota = child;
        length = length + 1 + name.len();
        if quota.child(LIMITS).is_some() {
            found = Some((&path[..length], quota));
        }
    }
    found
}

fn write(tree: &mut Tree, limited: &str, Usage { count, bytes }: Usage) {
    let text = format!("count={count},bytes={bytes}");
    tree.modify(&format!("{ROOT}{limited}/{USAGE}"), |node| {
        node.data = Some(text.as_bytes().into())
    });
}

/// A number from data such as `count=-1,bytes=-1=;countHardLimit=3`; -1 if it is not there.
fn field(node: &Node, name: &str) -> i64 {
    let text = std::str::from_utf8(node.data.as_deref().unwrap_or_default()).unwrap_or_default();
    let mut values =
        text.split([',', ';']).filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    values.next().and_then(|value| value.trim_end_matches('=').parse().ok()).unwrap_or(-1)
}
