//! The watches of this member's connections. They are not replicated: a client that connects again
//! sends its lists.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::connection::ConnectionId;
use crate::tree;

/// A set of the four kinds of watches.
pub(super) type Kinds = u8;

/// Fires once, when the node is created, changed or deleted.
pub(super) const DATA: Kinds = 1;
/// Fires once, when a child is created or deleted, or the node is deleted.
pub(super) const CHILDREN: Kinds = 2;
/// Both of these, and stays.
pub(super) const PERSISTENT: Kinds = 4;
/// As [`DATA`] for the node and all below it, and stays.
pub(super) const RECURSIVE: Kinds = 8;

/// What a watch takes in memory besides its path, in both maps.
const WATCH_BYTES: usize = 256;

/// What has happened to a node, with its number on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EventKind {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

#[derive(Debug, Default)]
pub(super) struct Watches {
    by_path: BTreeMap<SmolStr, BTreeMap<ConnectionId, Kinds>>,
    /// The same pairs, so that the end of a connection needs no search.
    by_connection: BTreeMap<ConnectionId, WatchedPaths>,
    /// How many of the watches are recursive. Without any, a change needs no look at its ancestors.
    recursive: usize,
}

#[derive(Debug, Default)]
struct WatchedPaths {
    paths: BTreeSet<SmolStr>,
    bytes: usize,
}

/// The kinds that checkWatches and removeWatches mean by this number.
pub(super) fn kinds_of(number: i32) -> Option<Kinds> {
    let kinds = [CHILDREN, DATA, DATA | CHILDREN | PERSISTENT | RECURSIVE, PERSISTENT, RECURSIVE];
    kinds.get(usize::try_from(number).ok()?.checked_sub(1)?).copied()
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, ConnectionId)> {
        self.by_path.iter().flat_map(|(path, watchers)| watchers.keys().map(|id| (&**path, *id)))
    }

    /// The numbers of connections, of paths, and of pairs of both.
    pub(super) fn counts(&self) -> [usize; 3] {
        let pairs = self.by_connection.values().map(|own| own.paths.len()).sum();
        [self.by_connection.len(), self.by_path.len(), pairs]
    }

    /// About the memory of a connection's watches.
    pub(super) fn bytes_of(&self, id: ConnectionId) -> usize {
        self.by_connection.get(&id).map_or(0, |own| own.bytes)
    }

    pub(super) fn has(&self, id: ConnectionId, path: &str, kinds: Kinds) -> bool {
        self.by_path
            .get(path)
            .and_then(|watchers| watchers.get(&id))
            .is_some_and(|own| own & kinds != 0)
    }

    pub(super) fn add(&mut self, id: ConnectionId, path: &str, kind: Kinds) {
        let path = SmolStr::new(path);
        let kinds = self.by_path.entry(path.clone()).or_default().entry(id).or_default();
        if *kinds == 0 {
            let own = self.by_connection.entry(id).or_default();
            own.bytes += WATCH_BYTES + path.len();
            own.paths.insert(path);
        }
        self.recursive += usize::from(kind & !*kinds & RECURSIVE != 0);
        *kinds |= kind;
    }

    pub(super) fn remove(&mut self, id: ConnectionId, path: &str, removed: Kinds) {
        let Some(watchers) = self.by_path.get_mut(path) else { return };
        let Some(kinds) = watchers.get_mut(&id) else { return };
        self.recursive -= usize::from(removed & *kinds & RECURSIVE != 0);
        *kinds &= !removed;
        if *kinds != 0 {
            return;
        }
        watchers.remove(&id);
        if watchers.is_empty() {
            self.by_path.remove(path);
        }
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

    /// The connections that hear of an event, each once. Their one-shot watches for it are used up.
    pub(super) fn trigger(&mut self, event: EventKind, path: &str) -> Vec<ConnectionId> {
        let (one_shot, lasting) = match event {
            EventKind::Created | EventKind::DataChanged => (DATA, PERSISTENT | RECURSIVE),
            EventKind::Deleted => (DATA | CHILDREN, PERSISTENT | RECURSIVE),
            EventKind::ChildrenChanged => (CHILDREN, PERSISTENT),
        };
        let mut ids: Vec<ConnectionId> = self.watchers(path, one_shot | lasting).collect();
        ids.iter().for_each(|id| self.remove(*id, path, one_shot));
        if self.recursive > 0 && lasting & RECURSIVE != 0 {
            let above = |path| tree::parent_of(path).filter(|parent| *parent != path);
            for ancestor in std::iter::successors(above(path), |path| above(*path)) {
                ids.extend(self.watchers(ancestor, RECURSIVE));
            }
            ids.sort_unstable();
            ids.dedup();
        }
        ids
    }

    fn watchers(&self, path: &str, kinds: Kinds) -> impl Iterator<Item = ConnectionId> + use<'_> {
        let all = self.by_path.get(path).into_iter().flatten();
        all.filter(move |(_, own)| *own & kinds != 0).map(|(id, _)| *id)
    }
}
