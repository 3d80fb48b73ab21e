//! Watchers that wait for the same revision. They are indexed by key and by range, so that an event
//! is not compared with each of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::interval_tree::IntervalTree;

/// The keys that a watcher watches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Watched {
    One(Bytes),
    /// The end is exclusive; `None` means no end.
    Span(Bytes, Option<Bytes>),
}

impl Watched {
    /// The key and the range end, as in a request.
    pub(super) fn range(&self) -> (&[u8], &[u8]) {
        match self {
            Watched::One(key) => (key, b""),
            Watched::Span(key, None) => (key, b"\0"),
            Watched::Span(key, Some(end)) => (key, end),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Watched::One(own) => own == key,
            Watched::Span(start, end) => {
                **start <= *key && end.as_ref().is_none_or(|end| *key < **end)
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Watched::One(key) => key.len(),
            Watched::Span(key, end) => key.len() + end.as_ref().map_or(0, Bytes::len),
        }
    }
}

/// A set of watchers, each identified by its slot in the stream.
#[derive(Default, Debug)]
pub(super) struct WatcherGroup {
    /// The watchers of single keys.
    keys: BTreeMap<Bytes, Vec<usize>>,
    spans: IntervalTree,
    len: usize,
    /// Identifies the group, whichever revision it waits for.
    id: u64,
}

impl WatcherGroup {
    pub(super) fn new(id: u64) -> WatcherGroup {
        WatcherGroup { id, ..WatcherGroup::default() }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn watchers(&self) -> impl Iterator<Item = usize> + '_ {
        self.keys.values().flatten().copied().chain(self.spans.watchers())
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn add(&mut self, watched: &Watched, watcher: usize) {
        self.len += 1;
        match watched {
            Watched::One(key) => self.keys.entry(key.clone()).or_default().push(watcher),
            Watched::Span(start, end) => self.spans.add(start.clone(), end.clone(), watcher),
        }
    }

    /// Removes many watchers at once, so that the others are visited only once.
    pub(super) fn remove(&mut self, removed: &BTreeMap<usize, Watched>) {
        self.len -= removed.len();
        let mut keys: BTreeSet<&Bytes> = BTreeSet::new();
        keys.extend(removed.values().filter_map(|watched| match watched {
            Watched::One(key) => Some(key),
            Watched::Span(..) => None,
        }));
        for key in keys {
            let watchers = self.keys.get_mut(key).expect("group: a watcher stands in its own");
            watchers.retain(|watcher| !removed.contains_key(watcher));
            if watchers.is_empty() {
                self.keys.remove(key);
            }
        }
        if removed.values().any(|watched| matches!(watched, Watched::Span(..))) {
            self.spans.remove(|watcher| removed.contains_key(&watcher));
        }
    }

    /// Takes in a smaller group that has reached the same revision.
    pub(super) fn merge(&mut self, mut other: WatcherGroup) {
        self.len += other.len;
        for (key, mut watchers) in other.keys {
            self.keys.entry(key).or_default().append(&mut watchers);
        }
        self.spans.append(&mut other.spans);
    }

    /// Makes the group ready for [`WatcherGroup::find`].
    pub(super) fn prepare(&mut self) {
        self.spans.sort();
    }

    /// Calls `hit` with each watcher of the key.
    pub(super) fn find(&self, key: &[u8], hit: &mut impl FnMut(usize)) {
        if let Some(watchers) = self.keys.get(key) {
            watchers.iter().copied().for_each(&mut *hit);
        }
        if !self.spans.is_empty() {
            self.spans.find(key, hit);
        }
    }
}
