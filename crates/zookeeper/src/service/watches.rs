//! The watches of this member's connections. A watch asks for an event when a node changes.
//!
//! Watches are not replicated. A client that reconnects sends its watches again with setWatches
//! (`reads.rs`).
//!
//! For example, connection A has a data watch on `/a/b`, B has a child watch on `/a`, and C has a
//! recursive watch on `/`. When `/a/b` is deleted, A and C get `Deleted` for `/a/b`, and then B
//! gets `ChildrenChanged` for `/a`. The watches of A and B are removed, and that of C stays.

use std::collections::btree_map::{Entry, Range};
use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::connection::ConnectionId;
use crate::tree;

/// A set of kinds of watches, with one bit for each of the four constants below.
pub(super) type Kinds = u8;

/// Fires once, when the node is created, changed or deleted.
pub(super) const DATA: Kinds = 1;
/// Fires once, when a child is created or deleted, or the node is deleted.
pub(super) const CHILDREN: Kinds = 2;
/// Fires for the events of both [`DATA`] and [`CHILDREN`], and is not removed by firing.
pub(super) const PERSISTENT: Kinds = 4;
/// Fires for the events of [`DATA`] on the node and on all nodes below it, and is not removed by
/// firing.
pub(super) const RECURSIVE: Kinds = 8;

/// The measured memory of a watch in both maps, without the bytes of its path.
const WATCH_BYTES: usize = 144;

/// What has happened to a node, with its number on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EventKind {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

/// All watches on this member, indexed by path and by connection.
#[derive(Debug, Default)]
pub(super) struct Watches {
    /// One map for all, because a map for each path would take more memory than its one watch.
    by_path: BTreeMap<(SmolStr, ConnectionId), Kinds>,
    /// The watched paths of each connection, so that its watches can be removed without a search.
    by_connection: BTreeMap<ConnectionId, WatchedPaths>,
    /// How many recursive watches there are on paths of each length. A change looks only for those
    /// ancestors of its node that have one of these lengths.
    recursive: BTreeMap<usize, usize>,
    /// How many distinct paths are watched.
    paths: usize,
}

/// The paths that one connection watches, and the estimated memory of those watches.
#[derive(Debug, Default)]
struct WatchedPaths {
    paths: BTreeSet<SmolStr>,
    bytes: usize,
}

/// Translates the watcher type in a checkWatches or removeWatches request; `None` if it is unknown.
pub(super) fn kinds_of(number: i32) -> Option<Kinds> {
    let kinds = [CHILDREN, DATA, DATA | CHILDREN | PERSISTENT | RECURSIVE, PERSISTENT, RECURSIVE];
    kinds.get(usize::try_from(number).ok()?.checked_sub(1)?).copied()
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, ConnectionId)> {
        self.by_path.keys().map(|(path, id)| (&**path, *id))
    }

    /// Returns the paths that a connection watches.
    pub(super) fn of(&self, id: ConnectionId) -> impl Iterator<Item = &str> {
        self.by_connection.get(&id).into_iter().flat_map(|own| &own.paths).map(|path| &**path)
    }

    /// Returns the numbers of watching connections, of watched paths, and of pairs of the two.
    pub(super) fn counts(&self) -> [usize; 3] {
        [self.by_connection.len(), self.paths, self.by_path.len()]
    }

    /// Returns the estimated memory of a connection's watches, in bytes.
    pub(super) fn bytes_of(&self, id: ConnectionId) -> usize {
        self.by_connection.get(&id).map_or(0, |own| own.bytes)
    }

    /// Whether the connection has a watch of any of these `kinds` on `path`.
    pub(super) fn has(&self, id: ConnectionId, path: &str, kinds: Kinds) -> bool {
        self.by_path.get(&(path.into(), id)).is_some_and(|own| own & kinds != 0)
    }

    pub(super) fn add(&mut self, id: ConnectionId, path: &str, kind: Kinds) {
        let path = SmolStr::new(path);
        // The watchers of a path share its bytes.
        let known = self.of_path(&path).next().map(|((known, _), _)| known.clone());
        self.paths += usize::from(known.is_none());
        let path = known.unwrap_or(path);
        let kinds = self.by_path.entry((path.clone(), id)).or_default();
        if kind & !*kinds & RECURSIVE != 0 {
            *self.recursive.entry(path.len()).or_default() += 1;
        }
        if *kinds == 0 {
            let own = self.by_connection.entry(id).or_default();
            own.bytes += WATCH_BYTES + path.len();
            own.paths.insert(path);
        }
        *kinds |= kind;
    }

    /// Removes a connection's watches of the kinds `removed` on `path`, and any map entries that
    /// become empty.
    pub(super) fn remove(&mut self, id: ConnectionId, path: &SmolStr, removed: Kinds) {
        let key = (path.clone(), id);
        let Some(kinds) = self.by_path.get_mut(&key) else { return };
        if removed & *kinds & RECURSIVE != 0
            && let Entry::Occupied(mut count) = self.recursive.entry(path.len())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        *kinds &= !removed;
        if *kinds != 0 {
            return;
        }
        self.by_path.remove(&key);
        self.paths -= usize::from(self.of_path(path).next().is_none());
        if let Some(own) = self.by_connection.get_mut(&id) {
            own.paths.remove(path);
            own.bytes -= WATCH_BYTES + path.len();
            if own.paths.is_empty() {
                self.by_connection.remove(&id);
            }
        }
    }

    pub(super) fn remove_all(&mut self, id: ConnectionId) {
        for path in self.by_connection.remove(&id).unwrap_or_default().paths {
            self.remove(id, &path, Kinds::MAX);
        }
    }

    /// Returns the connections that must be told of an event at `path`, each once, and removes the
    /// one-shot watches that the event fires.
    pub(super) fn trigger(&mut self, event: EventKind, path: &str) -> Vec<ConnectionId> {
        let (one_shot, lasting) = match event {
            EventKind::Created | EventKind::DataChanged => (DATA, PERSISTENT | RECURSIVE),
            EventKind::Deleted => (DATA | CHILDREN, PERSISTENT | RECURSIVE),
            EventKind::ChildrenChanged => (CHILDREN, PERSISTENT),
        };
        let key = SmolStr::new(path);
        let mut ids: Vec<ConnectionId> = self.watchers(&key, one_shot | lasting).collect();
        ids.iter().for_each(|id| self.remove(*id, &key, one_shot));
        if !self.recursive.is_empty() && lasting & RECURSIVE != 0 {
            let above = |path| tree::parent_of(path).filter(|parent| *parent != path);
            for ancestor in std::iter::successors(above(path), |path| above(*path)) {
                if self.recursive.contains_key(&ancestor.len()) {
                    ids.extend(self.watchers(&ancestor.into(), RECURSIVE));
                }
            }
            ids.sort_unstable();
            ids.dedup();
        }
        ids
    }

    /// Returns the connections that have a watch of any of these `kinds` on exactly `path`.
    fn watchers(
        &self,
        path: &SmolStr,
        kinds: Kinds,
    ) -> impl Iterator<Item = ConnectionId> + use<'_> {
        self.of_path(path).filter(move |(_, own)| *own & kinds != 0).map(|((_, id), _)| *id)
    }

    fn of_path(&self, path: &SmolStr) -> Range<'_, (SmolStr, ConnectionId), Kinds> {
        let key = |id| (path.clone(), ConnectionId(id));
        self.by_path.range(key(0)..=key(u64::MAX))
    }
}
