//! What has happened to a cluster, as `jangada events` lists it.
//!
//! Each member keeps what it has seen itself. Only the member that begins an election knows its
//! cause, but all members learn who has won, so the lists of all members are [merged](merge).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The path at which a member serves its [`MemberEvents`].
pub const EVENTS_PATH: &str = "/jangada/events";

/// The file in a member's folder that keeps its events, as a JSON array.
pub(crate) const EVENTS_FILE: &str = "events.json";

/// The most events of one kind that a member keeps. A flood of elections so displaces no restore.
const KEPT_OF_A_KIND: usize = 200;

/// Equal events without an ID are one if their times differ by less. Members notice a change up to
/// a second late, and their clocks differ.
const SAME_EVENT_MS: u64 = 5_000;

/// One thing that has happened.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When the member has noticed it, in Unix milliseconds by its own clock.
    pub time_ms: u64,
    /// Its kind, such as `election`. Later releases may add kinds.
    pub kind: String,
    /// What has happened.
    pub text: String,
    /// Why, if this member knows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Equal on all members that report this event, however late they notice it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// The events of one member, the oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberEvents {
    /// The member's name.
    pub member: String,
    /// The events.
    pub events: Vec<Event>,
}

/// Adds an event to a member's list, unless that has it. Returns whether it was new.
pub(crate) fn keep(events: &mut Vec<Event>, event: Event) -> bool {
    let is_same = |known: &Event| {
        let has_same_id = event.id.is_some() && known.id == event.id;
        *known == event || has_same_id && known.cause.is_some() == event.cause.is_some()
    };
    if events.iter().any(is_same) {
        return false;
    }

    let mut of_kind = (0..events.len()).filter(|at| events[*at].kind == event.kind);
    if let Some(oldest) = of_kind.next().filter(|_| of_kind.count() + 1 >= KEPT_OF_A_KIND) {
        events.remove(oldest);
    }
    events.insert(events.partition_point(|known| known.time_ms <= event.time_ms), event);
    true
}

/// An event of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MergedEvent {
    /// The event, with the earliest time that any member reports.
    pub event: Event,
    /// The members that report it.
    pub members: Vec<String>,
    /// Whether the text is that of a member that has seen the outcome.
    has_outcome: bool,
}

/// Joins the events of several members, so that each stands once. The oldest comes first.
#[must_use]
pub fn merge(lists: Vec<MemberEvents>) -> Vec<MergedEvent> {
    let of_member = |MemberEvents { member, events }| {
        events.into_iter().map(move |event: Event| (String::clone(&member), event))
    };
    let mut reports: Vec<(String, Event)> = lists.into_iter().flat_map(of_member).collect();
    reports.sort_by_key(|(_, event)| event.time_ms);

    let mut merged: Vec<MergedEvent> = Vec::new();
    let mut places = BTreeMap::<String, usize>::new();
    for (member, event) in reports {
        let key = event.id.clone().unwrap_or_else(|| format!("{} {}", event.kind, event.text));
        let is_same = |known: &MergedEvent| {
            let is_near = event.time_ms < known.event.time_ms + SAME_EVENT_MS;
            event.id.is_some() || is_near && !known.members.contains(&member)
        };
        match places.get(&key).copied().filter(|at| is_same(&merged[*at])) {
            Some(at) => merged[at].add(member, event),
            None => {
                places.insert(key, merged.len());
                let has_outcome = event.cause.is_none();
                merged.push(MergedEvent { event, members: vec![member], has_outcome });
            }
        }
    }
    merged
}

impl MergedEvent {
    /// Whoever knows the cause has reported the beginning, and the others report the outcome.
    fn add(&mut self, member: String, Event { kind, text, cause, .. }: Event) {
        match cause {
            Some(cause) => (self.event.kind, self.event.cause) = (kind, Some(cause)),
            None if !self.has_outcome => (self.event.text, self.has_outcome) = (text, true),
            None => {}
        }
        if let Err(at) = self.members.binary_search(&member) {
            self.members.insert(at, member);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(time_ms: u64, kind: &str, text: &str) -> Event {
        Event { time_ms, kind: kind.into(), text: text.into(), ..Event::default() }
    }

    fn of(member: &str, events: impl IntoIterator<Item = Event>) -> MemberEvents {
        MemberEvents { member: member.into(), events: events.into_iter().collect() }
    }

    #[test]
    fn an_election_has_the_cause_of_one_member_and_the_outcome_of_the_others() {
        let id = Some("term 5".to_owned());
        let won = |time_ms| Event { id: id.clone(), ..event(time_ms, "election", "b leads") };
        let cause = Some("a stops".to_owned());
        let begun =
            Event { id: id.clone(), cause: cause.clone(), ..event(7, "handover", "b runs") };

        let merged = merge(vec![of("c", [won(900_000)]), of("b", [won(5)]), of("a", [begun])]);
        let event = Event { id, cause, ..event(5, "handover", "b leads") };
        let members = ["a", "b", "c"].map(String::from).into();
        assert_eq!(merged, [MergedEvent { event, members, has_outcome: true }]);
    }

    #[test]
    fn equal_events_without_an_id_are_one_only_if_different_members_report_them_together() {
        let alarm = |time_ms| event(time_ms, "alarm", "NOSPACE is raised");
        let merged = merge(vec![of("a", [0, 2_000, 60_000].map(alarm)), of("b", [alarm(900)])]);
        let found: Vec<_> =
            merged.iter().map(|one| (one.event.time_ms, one.members.len())).collect();
        assert_eq!(found, [(0, 2), (2_000, 1), (60_000, 1)]);
    }

    #[test]
    fn many_elections_displace_no_other_event_and_a_known_one_is_not_added_again() {
        let mut events = vec![event(0, "restore", "restored")];
        let election =
            |term: u64| Event { id: Some(term.to_string()), ..event(term, "election", "") };
        assert!((1..=1000).all(|term| keep(&mut events, election(term))));
        assert!(!keep(&mut events, Event { time_ms: 5_000, ..election(1000) }));
        assert_eq!((events.len(), &*events[0].kind), (KEPT_OF_A_KIND + 1, "restore"));
    }
}
