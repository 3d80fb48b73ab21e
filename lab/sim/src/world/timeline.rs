//! The timeline of a failed run for human readers: changes of leadership, faults, and responses.
//! The [`Trace`](crate::Trace) contains all events.
//!
//! Client responses would displace everything else, so their newest lines are kept separately.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use jangada_entry::ProposalId;
use jangada_raft::{NodeId, RoleKind, SoftState, Term};

use crate::faults::{FAULTS, Fault, FaultCounts};
use crate::world::observer::{Observation, emit};

/// The most lines kept about members and faults: a few minutes of a run with many faults.
const LINES_MAX: usize = 2_000;

/// The most lines kept about responses to clients.
const CLIENT_LINES_MAX: usize = 40;

/// The most characters shown of a command or a reply.
const TEXT_CHARS_MAX: usize = 72;

/// The subject of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Who {
    /// The whole cluster, or the network.
    World,
    /// A member or its host.
    Member(NodeId),
    /// The clients of a member.
    Clients(NodeId),
}

/// One line of a timeline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// When, in simulated microseconds.
    pub at_us: u64,
    /// The subject.
    pub who: Who,
    /// Describes the event.
    pub text: String,
    number: u64,
}

/// The timeline of a run so far.
#[derive(Clone, Debug)]
pub struct Timeline {
    is_kept: bool,
    lines: VecDeque<Line>,
    client_lines: VecDeque<Line>,
    numbered: u64,
    /// The last role and term of each running member.
    roles: BTreeMap<NodeId, (RoleKind, Term)>,
    /// The time and the text of each unanswered proposal, by boot ID and sequence number.
    proposed: BTreeMap<(u64, u64), (u64, String)>,
    /// The faults that already have a line, or wait in `grouped`.
    counted: FaultCounts,
    /// Faults of single messages and syncs since the last line. They share one line.
    grouped: FaultCounts,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at_us as f64 / 1e6;
        let who = match self.who {
            Who::World => String::new(),
            Who::Member(member) => format!("member {member}"),
            Who::Clients(member) => format!("client of {member}"),
        };
        write!(f, "{seconds:>10.6} s  {who:<12} {}", self.text)
    }
}

/// Shortens a text for display.
#[must_use]
pub fn shortened(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

impl Timeline {
    /// An empty timeline. It stays empty unless `is_kept` is set.
    #[must_use]
    pub fn new(is_kept: bool) -> Timeline {
        Timeline {
            is_kept,
            lines: VecDeque::new(),
            client_lines: VecDeque::new(),
            numbered: 0,
            roles: BTreeMap::new(),
            proposed: BTreeMap::new(),
            counted: FaultCounts::default(),
            grouped: FaultCounts::default(),
        }
    }

    /// Whether it records lines.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.is_kept
    }

    /// Adds a line.
    pub fn record(&mut self, at_us: u64, who: Who, what: fmt::Arguments<'_>) {
        if !self.is_kept {
            return;
        }
        if matches!(who, Who::Clients(_)) {
            return self.push(at_us, who, what.to_string());
        }
        if self.grouped.total() > 0 {
            let grouped = std::mem::take(&mut self.grouped);
            self.push(at_us, Who::World, format!("until here: {grouped}"));
        }
        self.push(at_us, who, what.to_string());
    }

    /// A change of role adds a line.
    pub(crate) fn record_role(&mut self, at_us: u64, member: NodeId, soft_state: &SoftState) {
        if !self.is_kept {
            return;
        }
        let new = (soft_state.role, soft_state.term);
        let old = self.roles.insert(member, new);
        if old == Some(new) {
            return;
        }
        let (role, term) = new;
        let who = Who::Member(member);
        match (old.map(|(role, _)| role), role) {
            (_, RoleKind::Leader) => {
                self.record(at_us, who, format_args!("becomes leader of term {term}"));
            }
            (_, RoleKind::Candidate) => {
                self.record(at_us, who, format_args!("campaigns in term {term}"));
            }
            (Some(RoleKind::Leader), _) => {
                self.record(at_us, who, format_args!("is no longer leader; its term is {term}"));
            }
            _ => {}
        }
    }

    /// Forgets a member's role, because its next process begins as a follower.
    pub(crate) fn ended(&mut self, member: NodeId) {
        self.roles.remove(&member);
    }

    pub(crate) fn proposed(
        &mut self,
        at_us: u64,
        proposal_id: ProposalId,
        describe: impl FnOnce() -> String,
    ) {
        if self.is_kept {
            let place = (proposal_id.boot_id, proposal_id.sequence);
            self.proposed.insert(place, (at_us, shortened(&describe())));
        }
    }

    pub(crate) fn answered(
        &mut self,
        at_us: u64,
        member: NodeId,
        proposal_id: ProposalId,
        answer: fmt::Arguments<'_>,
    ) {
        if !self.is_kept {
            return;
        }
        let proposed = self.proposed.remove(&(proposal_id.boot_id, proposal_id.sequence));
        if let Some((asked_us, command)) = proposed {
            let answer = shortened(&answer.to_string());
            let after_ms = (at_us - asked_us) as f64 / 1e3;
            let text = format!("{command}: {answer} (asked {after_ms:.1} ms ago)");
            self.push(at_us, Who::Clients(member), text);
        }
    }

    /// Records the faults so far. Faults without a line of their own get their description. Those
    /// of single messages and syncs share a line before the next one.
    pub(crate) fn record_faults(&mut self, at_us: u64, counts: &FaultCounts) {
        if !self.is_kept || self.counted == *counts {
            return;
        }
        for fault in FAULTS {
            let fresh = counts.of(fault) - self.counted.of(fault);
            match kind(fault) {
                _ if fresh == 0 => {}
                Kind::OwnLine => {}
                Kind::Grouped => (0..fresh).for_each(|_| self.grouped.count(fault)),
                Kind::Description => {
                    self.record(at_us, Who::World, format_args!("{}", fault.description()))
                }
            }
        }
        self.counted = counts.clone();
    }

    /// All recorded lines, in order.
    #[must_use]
    pub fn lines(&self) -> Vec<Line> {
        let mut lines: Vec<Line> = self.lines.iter().chain(&self.client_lines).cloned().collect();
        lines.sort_by_key(|line| line.number);
        lines
    }

    fn push(&mut self, at_us: u64, who: Who, text: String) {
        emit(at_us, || match who {
            Who::World => Observation::Note { member: None, text: text.clone() },
            Who::Member(id) => Observation::Note { member: Some(id), text: format!("{id} {text}") },
            Who::Clients(id) => {
                Observation::Response { member: id, text: format!("client of {id}: {text}") }
            }
        });
        self.numbered += 1;
        let line = Line { at_us, who, text, number: self.numbered };
        let (lines, lines_max) = match who {
            Who::Clients(_) => (&mut self.client_lines, CLIENT_LINES_MAX),
            Who::World | Who::Member(_) => (&mut self.lines, LINES_MAX),
        };
        if lines.len() == lines_max {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

/// How the timeline shows a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// The code that injects it adds a line.
    OwnLine,
    /// In one line with others of its type.
    Grouped,
    /// With its description.
    Description,
}

fn kind(fault: Fault) -> Kind {
    match fault {
        Fault::Partition
        | Fault::PartitionOneWay
        | Fault::PairCut
        | Fault::PartitionBridge
        | Fault::PartitionChain
        | Fault::ProcessKilled
        | Fault::PowerLost
        | Fault::Paused
        | Fault::ClockJumped
        | Fault::ClockDrifted
        | Fault::PausedLong
        | Fault::Suspended
        | Fault::ClockWrong
        | Fault::DialBlocked
        | Fault::ClassCut
        | Fault::LargeLost
        | Fault::BitFlipped => Kind::OwnLine,
        Fault::MessageLost
        | Fault::MessageDuplicated
        | Fault::MessageReordered
        | Fault::MessageDelayed
        | Fault::ConnectionReset
        | Fault::LinkSlow
        | Fault::SyncSlow => Kind::Grouped,
        _ => Kind::Description,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disabled_timeline_records_nothing() {
        let mut timeline = Timeline::new(false);
        timeline.record(1, Who::World, format_args!("the network heals"));
        let proposal_id = ProposalId { boot_id: 1, sequence: 1 };
        timeline.proposed(1, proposal_id, || panic!("it is not kept"));
        assert_eq!(timeline.lines(), []);
    }

    #[test]
    fn lines_name_member_and_time_and_group_small_faults() {
        let mut timeline = Timeline::new(true);
        let mut counts = FaultCounts::default();
        for at_us in 1..=3 {
            counts.count(Fault::MessageLost);
            timeline.record_faults(at_us, &counts);
        }
        counts.count(Fault::SyncFailed);
        timeline.record_faults(2_113_000, &counts);
        let proposal_id = ProposalId { boot_id: 1, sequence: 1 };
        timeline.proposed(2_200_000, proposal_id, || "put a".to_owned());
        timeline.answered(2_201_500, NodeId(3), proposal_id, format_args!("revision 2"));
        let lines: Vec<String> = timeline.lines().iter().map(ToString::to_string).collect();
        let expect = [
            "  2.113000 s               until here: message-lost 3",
            "  2.113000 s               a sync fails",
            "  2.201500 s  client of 3  put a: revision 2 (asked 1.5 ms ago)",
        ];
        assert_eq!(lines, expect);
    }

    #[test]
    fn client_lines_displace_no_other_lines() {
        let mut timeline = Timeline::new(true);
        timeline.record(1, Who::Member(NodeId(1)), format_args!("starts"));
        for at_us in 2..5_000 {
            timeline.record(at_us, Who::Clients(NodeId(1)), format_args!("an answer"));
        }
        let lines = timeline.lines();
        assert_eq!((lines.len(), lines[0].text.as_str()), (CLIENT_LINES_MAX + 1, "starts"));
        assert_eq!(lines[CLIENT_LINES_MAX].at_us, 4_999);
    }

    #[test]
    fn role_changes_are_recorded() {
        let mut timeline = Timeline::new(true);
        let soft_state = |role, term| SoftState { role, term: Term(term), leader: None };
        for (role, term) in [
            (RoleKind::Follower, 1),
            (RoleKind::Candidate, 2),
            (RoleKind::Leader, 2),
            (RoleKind::Leader, 2),
            (RoleKind::Follower, 3),
            (RoleKind::Follower, 4),
        ] {
            timeline.record_role(1, NodeId(1), &soft_state(role, term));
        }
        let said: Vec<String> = timeline.lines().into_iter().map(|line| line.text).collect();
        let expect = [
            "campaigns in term 2",
            "becomes leader of term 2",
            "is no longer leader; its term is 3",
        ];
        assert_eq!(said, expect);
    }
}
