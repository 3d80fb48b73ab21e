//! The events of each revision, as watchers should receive them.
//!
//! The model keeps all events of a run, because a watch may start at any revision that some member
//! still has.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_etcd::proto::mvccpb::{self, KeyValue};

/// A change of one key.
#[derive(Clone, PartialEq, Debug)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The new value; `None` if the key was deleted.
    pub kept: Option<KeyValue>,
    /// The previous value.
    pub replaced: Option<KeyValue>,
}

/// The events of a run.
#[derive(Clone, Debug, Default)]
pub struct Events {
    by_revision: BTreeMap<i64, Vec<Event>>,
    compacted: BTreeSet<i64>,
}

/// A position among the events: a revision, and the number of its events before the position.
pub type EventPosition = (i64, usize);

impl Events {
    /// Records a change of a key.
    pub fn changed(&mut self, revision: i64, event: Event) {
        self.by_revision.entry(revision).or_default().push(event);
    }

    /// Records a compaction up to a revision.
    pub fn compact(&mut self, revision: i64) {
        self.compacted.insert(revision);
    }

    /// Whether this revision was ever compacted.
    #[must_use]
    pub fn was_compacted(&self, revision: i64) -> bool {
        self.compacted.contains(&revision)
    }

    /// The events from a position on, up to a revision, in order and with their positions.
    pub fn between(
        &self,
        from: EventPosition,
        through: i64,
    ) -> impl Iterator<Item = (EventPosition, &Event)> {
        let last = through.max(from.0);
        self.by_revision
            .range(from.0..=last)
            .flat_map(|(revision, events)| {
                events.iter().enumerate().map(|(at, event)| ((*revision, at), event))
            })
            .filter(move |(place, _)| from <= *place && place.0 <= through)
    }
}

impl Event {
    /// The event as the API returns it.
    #[must_use]
    pub fn as_message(&self, revision: i64, with_replaced: bool) -> mvccpb::Event {
        let deletion =
            || KeyValue { key: self.key.clone(), mod_revision: revision, ..KeyValue::default() };
        let created = self.kept.as_ref().is_some_and(|kv| kv.create_revision == revision);
        let kind = match self.kept {
            Some(_) => mvccpb::event::EventType::Put,
            None => mvccpb::event::EventType::Delete,
        };
        mvccpb::Event {
            r#type: kind as i32,
            kv: Some(self.kept.clone().unwrap_or_else(deletion)),
            prev_kv: self.replaced.clone().filter(|_| with_replaced && !created),
        }
    }
}
