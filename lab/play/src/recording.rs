//! A run as the page shows it: frames, and the flights of messages.
//!
//! A frame holds only what has changed. The page folds the frames up to an instant, so it can show
//! any instant, in any order. All times are simulated microseconds. Member IDs are strings, because
//! a number in JavaScript has only 53 bits.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{AppendOutcome, Index, Input, LogIdRange, Message, NodeId, Raft};
use jangada_sim::world::observer::{Conditions, Observation, Observer, Payload, Step};
use serde::{Serialize, Serializer};

use crate::reasons::{Level, Reason, explain};

/// The newest frames that a recording keeps: about 10 MB of JSON, which a browser reads at once.
pub(crate) const FRAMES_MAX: usize = 20_000;

/// The most messages per link that are remembered while their fate is not reported. This bounds the
/// search for a received message. No window holds as many.
const UNCONFIRMED_MAX: usize = 256;

/// The newest entries of a message that the page draws.
const CARRIED_MAX: u64 = 4;

/// What has happened in a run, with the reason for each decision.
#[derive(Debug, Default, Serialize)]
pub struct Recording {
    pub(crate) title: String,
    /// The script as it ran, with the duration of each wait. Empty for a seed of the simulator.
    pub(crate) script: Vec<Ran>,
    /// Why the script has not run to its end.
    pub(crate) failure: Option<String>,
    pub(crate) end: u64,
    /// How many frames have come before `frames`.
    pub(crate) dropped: usize,
    /// The state that the dropped frames have left.
    earlier_members: BTreeMap<Id, Member>,
    earlier_faults: Faults,
    pub(crate) frames: VecDeque<Frame>,
    pub(crate) flights: VecDeque<Flight>,
    /// The first one, even if its frame was dropped.
    pub(crate) violation: Option<String>,
    #[serde(skip)]
    recorder: Recorder,
}

/// A line of a script that has run.
#[derive(Debug, Serialize)]
pub(crate) struct Ran {
    pub(crate) at: u64,
    /// How many frames had been recorded before it.
    pub(crate) frame: usize,
    pub(crate) text: String,
}

/// The state that is needed to make the next frame, and that the page does not receive.
#[derive(Debug, Default)]
struct Recorder {
    members: BTreeMap<NodeId, Member>,
    conditions: Conditions,
    /// Whether a note has described the next change of the conditions.
    has_note: bool,
    /// The messages in flight on each link, oldest first, with the numbers of their flights.
    in_flight: BTreeMap<(NodeId, NodeId), VecDeque<(usize, Payload)>>,
    dropped_flights: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Id(pub(crate) NodeId);

/// What has changed at one instant, usually at one member.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Frame {
    pub(crate) at: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<Id>,
    /// The text of a story.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) caption: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) reasons: Vec<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<Member>,
    /// When the member's election timer fires.
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    faults: Option<Faults>,
}

/// A member's state, as in figure 2 of the paper.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Member {
    role: String,
    term: u64,
    vote: Option<Id>,
    leader: Option<Id>,
    purged: u64,
    commit: u64,
    durable: u64,
    last: u64,
    /// The first index and the term of each run of entries.
    terms: Vec<(u64, u64)>,
    voters: Vec<Id>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    outgoing: Vec<Id>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<Id>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending: Vec<Id>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    configurations: BTreeMap<u64, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    matches: BTreeMap<Id, u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    recovering: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Faults {
    down: Vec<Id>,
    paused: Vec<Id>,
    slow: Vec<Id>,
    cut: Vec<(Id, Id)>,
}

/// A message on its way from one member to another.
#[derive(Debug, Serialize)]
pub(crate) struct Flight {
    from: Id,
    to: Id,
    kind: &'static str,
    text: String,
    /// The terms of the last entries in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    entries: Vec<u64>,
    sent: u64,
    /// How many frames had been recorded when it was sent.
    frame: usize,
    /// When it reaches the receiver's host, if that is known.
    due: Option<u64>,
    /// When it was received or lost.
    end: Option<u64>,
    pub(crate) fate: Fate,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fate {
    Unknown,
    Received,
    Lost,
    /// Sent on a link that is cut, or on a connection that is broken.
    Blocked,
}

impl Observer for Recording {
    fn observe(&mut self, at: u64, observation: Observation) {
        self.end = at;
        match observation {
            Observation::Step(step) => self.step(at, &step),
            Observation::Stored(raft) => {
                let state = self.changed(raft.id(), &raft);
                let frame = self.frame_of(at, raft.id());
                frame.state = state.or(frame.state.take());
            }
            Observation::ElectionTimer { member, due_us } => {
                self.frame_of(at, member).timeout = Some(due_us);
            }
            Observation::Sent { from, to, message, due_us, is_blocked } => {
                let fate = if is_blocked { Fate::Blocked } else { Fate::Unknown };
                self.send(at, (from, to), message, due_us, fate);
            }
            Observation::Landed { from, to, position, is_lost } => {
                let fate = if is_lost { Fate::Lost } else { Fate::Received };
                self.land(at, (from, to), position, fate);
            }
            Observation::Conditions(conditions) => self.conditions(at, conditions),
            Observation::Note { member, text } => {
                self.recorder.has_note = true;
                self.note(at, member, Level::Fault, text);
            }
            Observation::Response { member, text } => {
                self.note(at, Some(member), Level::Detail, text);
            }
            Observation::Violation(text) => self.note(at, None, Level::Violation, text),
        }
    }
}

impl Recording {
    /// Whether the run has reached its end without a violation.
    ///
    /// # Errors
    /// The first violation, or else the line of the script that has failed.
    pub fn check(&self) -> Result<(), String> {
        self.violation.clone().or_else(|| self.failure.clone()).map_or(Ok(()), Err)
    }

    /// The recording as the web UI reads it. Each frame has a line of its own, so that two
    /// recordings can be compared by lines.
    #[must_use]
    pub fn to_json(&self) -> String {
        let json = serde_json::to_string(self).expect("all keys are strings or numbers");
        // Within a string, a quotation mark is escaped.
        json.replace("{\"at\":", "\n{\"at\":").replace("{\"from\":", "\n{\"from\":")
    }

    /// How many frames were recorded, including dropped ones.
    pub(crate) fn frame_count(&self) -> usize {
        self.dropped + self.frames.len()
    }

    /// The reasons in the frames from this number on.
    pub(crate) fn reasons_since(&self, frame: usize) -> impl Iterator<Item = &Reason> {
        self.frames.range(frame.saturating_sub(self.dropped)..).flat_map(|frame| &frame.reasons)
    }

    pub(crate) fn caption(&mut self, at: u64, text: String) {
        self.push(Frame { at, caption: Some(text), ..Frame::default() });
    }

    fn step(&mut self, at: u64, step: &Step) {
        if let Input::Receive { from, message } = &step.input {
            self.receive(at, (*from, step.before.id()), message);
        }
        let (mut reasons, state) = (explain(step), self.changed(step.member, &step.after));
        if reasons.is_empty() && state.is_none() {
            return;
        }
        // A flush completes the input before it.
        if step.input != Input::Flush {
            self.push(Frame { at, member: Some(Id(step.member)), ..Frame::default() });
        }
        self.keep_violation(&reasons);
        let frame = self.frame_of(at, step.member);
        frame.reasons.append(&mut reasons);
        frame.state = state.or(frame.state.take());
    }

    /// The member's state, unless it is the one that was recorded last.
    fn changed(&mut self, member: NodeId, raft: &Raft) -> Option<Member> {
        let state = Member::of(raft);
        let is_new = self.recorder.members.get(&member) != Some(&state);
        is_new.then(|| {
            self.recorder.members.insert(member, state.clone());
            state
        })
    }

    fn send(
        &mut self,
        at: u64,
        link: (NodeId, NodeId),
        payload: Payload,
        due: Option<u64>,
        fate: Fate,
    ) {
        let number = self.recorder.dropped_flights + self.flights.len();
        self.flights.push_back(Flight {
            from: Id(link.0),
            to: Id(link.1),
            kind: kind(&payload),
            text: describe(&payload),
            entries: match &payload {
                Payload::Raft(Message::AppendRequest(request)) => last_terms(&request.range),
                _ => Vec::new(),
            },
            sent: at,
            frame: self.frame_count(),
            due,
            end: None,
            fate,
        });
        if fate == Fate::Unknown {
            let in_flight = self.recorder.in_flight.entry(link).or_default();
            if due.is_none() && in_flight.len() == UNCONFIRMED_MAX {
                in_flight.pop_front();
            }
            in_flight.push_back((number, payload));
        }
    }

    /// Finds the flight of a message whose arrival is not reported. An older equal message was
    /// probably lost, so the newest counts.
    fn receive(&mut self, at: u64, link: (NodeId, NodeId), message: &Message) {
        let Some(in_flight) = self.recorder.in_flight.get(&link) else { return };
        let is_reported = self.flights.back().is_some_and(|flight| flight.due.is_some());
        let is_same = |(_, sent): &(_, _)| matches!(sent, Payload::Raft(raft) if raft == message);
        if !is_reported && let Some(position) = in_flight.iter().rposition(is_same) {
            self.land(at, link, position, Fate::Received);
        }
    }

    fn land(&mut self, at: u64, link: (NodeId, NodeId), position: usize, fate: Fate) {
        let in_flight = self.recorder.in_flight.get_mut(&link);
        let Some((number, _)) = in_flight.and_then(|queue| queue.remove(position)) else { return };
        if let Some(kept) = number.checked_sub(self.recorder.dropped_flights) {
            (self.flights[kept].end, self.flights[kept].fate) = (Some(at), fate);
        }
    }

    fn conditions(&mut self, at: u64, new: Conditions) {
        let has_note = std::mem::take(&mut self.recorder.has_note);
        if self.recorder.conditions == new {
            return;
        }
        let faults = Faults {
            down: ids(&new.down),
            paused: ids(&new.paused),
            slow: ids(&new.slow),
            cut: new.cut.iter().map(|(from, to)| (Id(*from), Id(*to))).collect(),
        };
        let old = std::mem::replace(&mut self.recorder.conditions, new);
        if !has_note || self.frames.back().is_none_or(|frame| frame.at < at) {
            let changes = self.recorder.changes_since(&old).into_iter();
            let reasons = changes.map(|text| Reason { level: Level::Fault, text, rule: None });
            self.push(Frame { at, reasons: reasons.collect(), ..Frame::default() });
        }
        self.frames.back_mut().expect("there is a frame").faults = Some(faults);
    }

    pub(crate) fn note(&mut self, at: u64, member: Option<NodeId>, level: Level, text: String) {
        let reasons = vec![Reason { level, text, rule: None }];
        self.keep_violation(&reasons);
        self.push(Frame { at, member: member.map(Id), reasons, ..Frame::default() });
    }

    fn keep_violation(&mut self, reasons: &[Reason]) {
        if let Some(reason) = reasons.iter().find(|reason| reason.level == Level::Violation) {
            self.violation.get_or_insert_with(|| reason.text.clone());
        }
    }

    /// The newest frame if it is of this instant and member, and otherwise a new one.
    fn frame_of(&mut self, at: u64, member: NodeId) -> &mut Frame {
        let member = Some(Id(member));
        if self.frames.back().is_none_or(|frame| (frame.at, frame.member) != (at, member)) {
            self.push(Frame { at, member, ..Frame::default() });
        }
        self.frames.back_mut().expect("there is a frame")
    }

    /// Appends a frame. Beyond [`FRAMES_MAX`], the oldest is folded into the earlier state.
    fn push(&mut self, frame: Frame) {
        self.frames.push_back(frame);
        if self.frames.len() <= FRAMES_MAX {
            return;
        }
        let oldest = self.frames.pop_front().expect("there are frames");
        self.dropped += 1;
        self.earlier_members.extend(oldest.member.zip(oldest.state));
        if let Some(faults) = oldest.faults {
            self.earlier_faults = faults;
        }
        while self.flights.front().is_some_and(|flight| flight.sent < oldest.at) {
            self.flights.pop_front();
            self.recorder.dropped_flights += 1;
        }
    }
}

impl Recorder {
    /// Sentences about the difference between `old` and the current conditions.
    fn changes_since(&self, old: &Conditions) -> Vec<String> {
        let new = &self.conditions;
        let mut changes = Vec::new();
        for (now, then, what) in [
            (&new.down, &old.down, "goes down"),
            (&old.down, &new.down, "starts"),
            (&new.paused, &old.paused, "is paused"),
            (&old.paused, &new.paused, "continues"),
            (&new.slow, &old.slow, "has a slow disk"),
            (&old.slow, &new.slow, "has a fast disk again"),
        ] {
            let changed = now.iter().filter(|id| !then.contains(id));
            let known = changed.filter(|id| self.members.contains_key(id));
            changes.extend(known.map(|id| format!("{id} {what}.")));
        }
        if new.cut.is_empty() && !old.cut.is_empty() {
            changes.push("All links work again.".to_owned());
            return changes;
        }
        for (now, then, what) in
            [(&new.cut, &old.cut, "Links cut"), (&old.cut, &new.cut, "Links restored")]
        {
            let changed: Vec<_> = now.iter().filter(|link| !then.contains(link)).collect();
            let links =
                changed.iter().filter_map(|(from, to)| match changed.contains(&&(*to, *from)) {
                    true => (from < to).then(|| format!("{from} \u{2194} {to}")),
                    false => Some(format!("{from} \u{2192} {to}")),
                });
            let links = links.collect::<Vec<_>>().join(", ");
            changes.extend((!links.is_empty()).then(|| format!("{what}: {links}.")));
        }
        changes
    }
}

impl Member {
    fn of(raft: &Raft) -> Member {
        let configuration = raft.configuration();
        let peers = configuration.members().filter(|id| *id != raft.id());
        let configurations = raft.configurations().iter();
        Member {
            role: raft.role().to_string(),
            term: raft.term().0,
            vote: raft.vote().map(Id),
            leader: raft.leader().map(Id),
            purged: raft.last_purged_log_id().index.0,
            commit: raft.commit_index().0,
            durable: raft.durable_index().0,
            last: raft.last_index().0,
            terms: term_runs(raft),
            voters: ids(&configuration.voters),
            outgoing: ids(&configuration.outgoing),
            learners: ids(&configuration.learners),
            pending: ids(&configuration.pending_voters),
            configurations: configurations
                .map(|(index, configuration)| (index.0, configuration.to_string()))
                .collect(),
            matches: peers.filter_map(|id| Some((Id(id), raft.match_index(id)?.0))).collect(),
            recovering: raft.recovering().is_some(),
        }
    }
}

/// The first index and the term of each run of entries with one term. Terms never decrease along a
/// log, so a binary search finds the end of each run.
fn term_runs(raft: &Raft) -> Vec<(u64, u64)> {
    let mut runs = Vec::new();
    let mut first = raft.last_purged_log_id().index.0 + 1;
    while let Some(term) = raft.term_at(Index(first)) {
        runs.push((first, term.0));
        let mut later = raft.last_index().0 + 1;
        while first < later {
            let middle = first + (later - first) / 2;
            match raft.term_at(Index(middle)) == Some(term) {
                true => first = middle + 1,
                false => later = middle,
            }
        }
    }
    runs
}

fn last_terms(range: &LogIdRange) -> Vec<u64> {
    let first = range.last.0 + 1 - range.len().min(CARRIED_MAX);
    (first..=range.last.0).filter_map(|index| Some(range.term_at(Index(index))?.0)).collect()
}

/// The class by which the page draws a message.
fn kind(payload: &Payload) -> &'static str {
    let Payload::Raft(message) = payload else { return "other" };
    let answer = |is_granted| if is_granted { "yes" } else { "no" };
    match message {
        Message::PreVoteRequest(_) => "pre-vote",
        Message::VoteRequest(_) => "vote",
        Message::PreVoteResponse(response) => answer(response.granted),
        Message::VoteResponse(response) => answer(response.granted),
        Message::AppendRequest(_) => "append",
        Message::AppendResponse(response) => {
            answer(matches!(response.outcome, AppendOutcome::Match(_)))
        }
        Message::Heartbeat(_) => "heartbeat",
        Message::HeartbeatResponse(_) => "heartbeat-response",
        Message::TimeoutNow(_) => "timeout-now",
    }
}

/// The text of a message. A long append is abbreviated, because it may have thousands of entries.
fn describe(message: &Payload) -> String {
    match message {
        Payload::Raft(Message::AppendRequest(request)) if request.range.len() > CARRIED_MAX => {
            let (term, prev, commit) = (request.term, request.range.prev, request.commit);
            let last = request.range.last_log_id();
            format!("AppendRequest term {term} {prev} + [... {last}] commit {commit}")
        }
        _ => message.to_string(),
    }
}

fn ids(members: &[NodeId]) -> Vec<Id> {
    members.iter().copied().map(Id).collect()
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}
