//! What has happened in a run: a hash over all events, counts, and lines for a human reader.
//!
//! Formatting costs more than the simulation, so lines are kept only when a failed run is repeated.
//! Every line about a group names it in the same way, so that a search finds all of them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use jangada::driver::{Place, host_of};
use jangada::{GroupId, NodeId};
use jangada_sim::choices::mix;
use jangada_sim::world::timeline::{Line, Timeline, Who};

/// The most lines that are kept: all of a run of the default length, with its calm phase.
const LINES_MAX: usize = 500_000;

/// The most characters of a line. Commands and chunks would make some far longer.
const LINE_CHARS_MAX: usize = 300;

/// A group as reports name it: by the last six digits of its ID.
pub(crate) struct Name(pub(crate) GroupId);

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            GroupId::ROOT => f.write_str("group root"),
            GroupId(id) => write!(f, "group {:06x}", id & 0xff_ffff),
        }
    }
}

/// What a line is about. The default is the whole cluster.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subject {
    pub(crate) host: Option<NodeId>,
    pub(crate) group: Option<GroupId>,
}

impl From<NodeId> for Subject {
    fn from(host: NodeId) -> Subject {
        Subject { host: Some(host), group: None }
    }
}

impl From<(NodeId, GroupId)> for Subject {
    fn from((host, group): (NodeId, GroupId)) -> Subject {
        Subject { host: Some(host), group: Some(group) }
    }
}

impl From<Place> for Subject {
    fn from(place: Place) -> Subject {
        (host_of(place.member), place.group).into()
    }
}

struct Entry {
    at_us: u64,
    group: Option<GroupId>,
    /// Whether it is about a single message, write, job or request, which timelines leave out.
    is_detail: bool,
    text: String,
}

/// The record of a run so far.
#[derive(Default)]
pub(crate) struct Journal {
    /// The time of the current event.
    pub(crate) now_us: u64,
    pub(crate) hash: u64,
    pub(crate) events: u64,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// `None` if no lines are kept.
    entries: Option<VecDeque<Entry>>,
}

impl Journal {
    pub(crate) fn new(keeps_lines: bool) -> Journal {
        Journal { entries: keeps_lines.then(VecDeque::new), ..Journal::default() }
    }

    /// Adds an event to the hash, by its time and a number that identifies it.
    pub(crate) fn chain(&mut self, number: u64) {
        self.events += 1;
        self.hash = mix(self.hash.wrapping_add(self.now_us) ^ mix(number));
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        self.add(what, 1);
    }

    pub(crate) fn add(&mut self, what: &'static str, count: u64) {
        if count > 0 {
            *self.counts.entry(what).or_default() += count;
        }
    }

    pub(crate) fn count_of(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    /// Adds a line to the timeline.
    pub(crate) fn note(&mut self, subject: impl Into<Subject>, what: fmt::Arguments<'_>) {
        self.push(subject.into(), false, what);
    }

    /// Adds a line that only the full trace shows.
    pub(crate) fn detail(&mut self, subject: impl Into<Subject>, what: fmt::Arguments<'_>) {
        self.push(subject.into(), true, what);
    }

    /// The lines about hosts and the network, and those about the groups that `is_shown` selects.
    pub(crate) fn timeline(&self, is_selected: impl Fn(GroupId) -> bool) -> Vec<Line> {
        let mut timeline = Timeline::new(true);
        for entry in self.entries.iter().flatten() {
            if !entry.is_detail && entry.group.is_none_or(&is_selected) {
                timeline.record(entry.at_us, Who::World, format_args!("{}", entry.text));
            }
        }
        timeline.lines()
    }

    /// All lines, oldest first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let line = |entry: &Entry| format!("{:>10.6} s  {}", entry.at_us as f64 / 1e6, entry.text);
        self.entries.iter().flatten().map(line).collect()
    }

    fn push(
        &mut self,
        Subject { host, group }: Subject,
        is_detail: bool,
        what: fmt::Arguments<'_>,
    ) {
        let Some(entries) = &mut self.entries else { return };
        let host_name = host.map(|host| format!("host {host} ")).unwrap_or_default();
        let group_name = group.map(|group| format!("{} ", Name(group))).unwrap_or_default();
        let mut text = format!("{host_name}{group_name}{what}");
        if let Some((end, _)) = text.char_indices().nth(LINE_CHARS_MAX) {
            text.truncate(end);
        }
        if entries.len() == LINES_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry { at_us: self.now_us, group, is_detail, text });
    }
}
