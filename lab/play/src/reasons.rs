//! Says what a step of the consensus module decided, and why.
//!
//! This file decides nothing. Each decision is read from the step's outputs and from the state
//! after it. The reason is a fact about the state before it. If that fact contradicts the decision,
//! as in a build with a mutant, the sentence says so.

use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Configuration, Index, Input, LogId, Message,
    NodeId, Output, Raft, RoleKind, Term, Timer,
};
use jangada_sim::world::observer::Step;
use serde::Serialize;

use crate::rules::{self, Rule};

/// A sentence about a step, with the rule that it follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Reason {
    pub(crate) level: Level,
    pub(crate) text: String,
    #[serde(flatten)]
    pub(crate) rule: Option<Rule>,
}

/// How much a reason matters. The page hides the lowest levels unless the reader asks for them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    /// Heartbeats, and messages without an effect.
    Routine,
    /// Bookkeeping on the way to a decision.
    Detail,
    Decision,
    /// A fault, or an action of the reader.
    Fault,
    Violation,
}

use Level::{Decision, Detail, Routine, Violation};

/// The reasons of a step, in the order of its decisions.
pub(crate) fn explain(step: &Step) -> Vec<Reason> {
    let Step { before, input, outputs, after, .. } = step;
    let mut explanation =
        Explanation { me: before.id(), before, input, outputs, after, reasons: vec![] };
    explanation.input();
    explanation.campaign();
    outputs.iter().for_each(|output| explanation.output(output));
    explanation.configuration();
    explanation.reasons
}

/// Collects the reasons of one step, from its input, its outputs and the states around it.
struct Explanation<'a> {
    me: NodeId,
    before: &'a Raft,
    input: &'a Input,
    outputs: &'a [Output],
    after: &'a Raft,
    reasons: Vec<Reason>,
}

/// Adds a sentence whose subject is the member.
macro_rules! say {
    ($explanation:ident, $level:expr, $rule:expr, $($text:tt)*) => {{
        let text = format!("{} {}", $explanation.me, format_args!($($text)*));
        $explanation.reasons.push(Reason { level: $level, text, rule: Some($rule) })
    }};
}

impl<'a> Explanation<'a> {
    fn input(&mut self) {
        let (before, after) = (self.before, self.after);
        let lost_leader = before.leader().filter(|_| after.leader().is_none());
        match self.input {
            Input::Timer(timer) => self.timer(*timer),
            Input::Receive { from, message } => self.receive(*from, message),
            Input::Persisted { .. } => self.persisted(),
            Input::PeerDown(peer) if lost_leader.is_some() => say!(
                self,
                Decision,
                rules::PEER_DOWN,
                "cannot reconnect to its leader {peer}, and stops waiting for it."
            ),
            Input::PeerUp(peer) if before.leader() != after.leader() => {
                say!(self, Decision, rules::PEER_UP, "reaches {peer} again, and follows it.");
            }
            Input::StepDown if lost_leader.is_some() => {
                say!(self, Decision, rules::STEP_DOWN, "steps down, as its driver requests.");
            }
            Input::ForgetLeader if lost_leader.is_some() => {
                say!(self, Decision, rules::FORGET_LEADER, "forgets its leader, on request.");
            }
            Input::SnapshotInstalled { last, .. } => {
                let last = entry(*last);
                say!(self, Decision, rules::INSTALL_SNAPSHOT, "has a snapshot up to {last}.");
            }
            _ => {}
        }
    }

    /// Explains the effect of an expired timer.
    fn timer(&mut self, timer: Timer) {
        let (before, after) = (self.before, self.after);
        let leads = before.role() == RoleKind::Leader;
        let term = before.term();
        let polls = self.sent().any(|message| matches!(message, Message::PreVoteRequest(_)));
        let next = Term(term.0 + 1);
        match timer {
            Timer::Election if polls && before.role() == RoleKind::Candidate => say!(
                self,
                Decision,
                rules::ELECTION_TIMEOUT,
                "times out without a majority in term {term}. It asks for pre-votes for term \
                 {next}."
            ),
            Timer::Election if polls => say!(
                self,
                Decision,
                rules::ELECTION_TIMEOUT,
                "times out. Before it raises its term, it asks for pre-votes: could it win term \
                 {next}?"
            ),
            Timer::Election if !leads && after.role() == RoleKind::Follower => {
                let why = if before.recovering().is_some() { "recovering" } else { "not a voter" };
                say!(self, Detail, rules::MAY_CAMPAIGN, "does not campaign: it is {why}.");
            }
            Timer::FastElectionTimeout if polls => say!(
                self,
                Decision,
                rules::FAST_ELECTION,
                "asks for pre-votes for term {next} early, since its leader seems to be gone."
            ),
            Timer::MinElectionTimeout if !leads && before != after => {
                if let Some(leader) = before.leader() {
                    say!(
                        self,
                        Detail,
                        rules::STICKINESS_ENDS,
                        "has not heard from {leader} for a while, and no longer withholds votes."
                    );
                }
            }
            Timer::Heartbeat if leads => say!(self, Routine, rules::HEARTBEAT, "sends heartbeats."),
            Timer::QuorumCheck if leads && after.role() == RoleKind::Leader => {
                say!(self, Routine, rules::CHECK_QUORUM, "has heard from a majority, and stays.");
            }
            Timer::QuorumCheck if leads => say!(
                self,
                Decision,
                rules::CHECK_QUORUM,
                "steps down: no majority has responded for an election timeout."
            ),
            Timer::Transfer if leads && after.role() != RoleKind::Leader => {
                say!(self, Decision, rules::ABORT_TRANSFER, "steps down: it is no longer a voter.");
            }
            _ => {}
        }
    }

    /// Explains what a message's term means for the member, and then the message itself.
    fn receive(&mut self, from: NodeId, message: &Message) {
        let (before, after) = (self.before, self.after);
        let (term, own) = (message.term(), before.term());
        match message {
            _ if term > before.accepted_term_max() => {
                return say!(
                    self,
                    Decision,
                    rules::RECEIVE,
                    "ignores {from}: term {term} is absurd."
                );
            }
            Message::PreVoteRequest(request) => return self.pre_vote(from, term, request.last),
            Message::PreVoteResponse(response) if response.granted || term <= own => {
                return self.pre_vote_response(from, term, response.granted);
            }
            Message::VoteRequest(_) if after.term() < term => {
                let why = self.live_leader();
                return say!(
                    self,
                    Decision,
                    rules::STICKINESS,
                    "ignores the vote request of {from}, and even its term {term}: {why}."
                );
            }
            _ if term < own => {
                let (level, verb) = match self.sent().next() {
                    Some(_) => (Decision, "rejects a request"),
                    None => (Routine, "ignores a message"),
                };
                return say!(
                    self,
                    level,
                    rules::OLDER_TERM,
                    "{verb} from {from}: it is of term {term}, and term {own} has begun."
                );
            }
            _ if own < term => {
                let (level, then) = match before.role() {
                    RoleKind::Leader => (Decision, ", and steps down"),
                    RoleKind::Candidate | RoleKind::PreCandidate => {
                        (Decision, ", and gives up its campaign")
                    }
                    RoleKind::Follower => (Detail, ""),
                };
                say!(self, level, rules::HIGHER_TERM, "learns of term {term} from {from}{then}.");
            }
            _ => {}
        }
        self.receive_in_term(from, message);
    }

    /// Explains a message of the member's term, which the member may have just adopted.
    fn receive_in_term(&mut self, from: NodeId, message: &Message) {
        let (before, after) = (self.before, self.after);
        let (term, own) = (message.term(), before.term());
        if after.leader() == Some(from) && (own < term || before.leader() != Some(from)) {
            say!(self, Detail, rules::FOLLOW, "follows {from}, the leader of term {term}.");
        }
        let stays = |role| own == term && before.role() == role;
        match message {
            Message::VoteRequest(request) => self.vote(from, term, request.last),
            Message::VoteResponse(response) if stays(RoleKind::Candidate) => match response.granted
            {
                true => say!(self, Detail, rules::COUNT_VOTE, "counts the vote of {from}."),
                false => say!(self, Detail, rules::COUNT_REJECTION, "lacks the vote of {from}."),
            },
            Message::AppendRequest(request) => self.append(from, request),
            Message::AppendResponse(response) if stays(RoleKind::Leader) => {
                self.append_response(from, response);
            }
            Message::Heartbeat(_) => {
                say!(self, Routine, rules::HANDLE_HEARTBEAT, "answers the heartbeat of {from}.");
            }
            Message::HeartbeatResponse(response) if stays(RoleKind::Leader) => {
                match response.recovering {
                    Some(_) => self.recovering_peer(from, Routine),
                    None => say!(self, Routine, rules::HEARTBEAT_RESPONSE, "hears from {from}."),
                }
            }
            Message::TimeoutNow(_) if after.term() == term => {
                say!(
                    self,
                    Detail,
                    rules::TIMEOUT_NOW,
                    "ignores the request of {from} to campaign."
                );
            }
            Message::TimeoutNow(_) => {
                say!(self, Decision, rules::TIMEOUT_NOW, "is asked by {from} to campaign at once.");
            }
            _ if own < term => {}
            _ => say!(self, Routine, rules::LATE, "ignores a late response from {from}."),
        }
    }

    fn pre_vote(&mut self, from: NodeId, term: Term, last: LogId) {
        let is_grant = |message: &Message| match message {
            Message::PreVoteResponse(response) => response.granted,
            _ => false,
        };
        if self.sent().any(is_grant) {
            return say!(
                self,
                Decision,
                rules::PRE_VOTE,
                "would vote for {from}: it hears from no leader, and the log of {from} is not \
                 behind its own."
            );
        }
        // Stickiness is the one condition that the module does not show, so it is what remains.
        let (rule, why) =
            self.objection(from, term, last).unwrap_or((rules::STICKINESS, self.live_leader()));
        say!(self, Decision, rule, "would not vote for {from}: {why}.");
    }

    fn pre_vote_response(&mut self, from: NodeId, term: Term, is_granted: bool) {
        let polls = self.before.role() == RoleKind::PreCandidate;
        if polls && !is_granted {
            say!(self, Detail, rules::COUNT_REJECTION, "lacks the pre-vote of {from}.");
        } else if polls && term.0 == self.before.term().0 + 1 {
            say!(self, Detail, rules::COUNT_PRE_VOTE, "counts the pre-vote of {from}.");
        } else {
            say!(self, Routine, rules::COUNT_PRE_VOTE, "ignores a late response from {from}.");
        }
    }

    /// Explains a vote or its refusal. Reports a violation if the facts contradict the decision.
    fn vote(&mut self, from: NodeId, term: Term, last: LogId) {
        let is_grant = |message: &Message| match message {
            Message::VoteResponse(response) => response.granted,
            _ => false,
        };
        let is_sent =
            |output: &Output| matches!(output, Output::Send { message, .. } if is_grant(message));
        match (self.sent().any(is_grant), self.objection(from, term, last)) {
            (true, None) => say!(
                self,
                Decision,
                rules::VOTE,
                "votes for {from}: it has voted for no other in term {term}, and the log of {from} \
                 is not behind its own."
            ),
            (false, Some((rule, why))) => {
                say!(self, Decision, rule, "refuses to vote for {from}: {why}.");
            }
            (true, Some((rule, why))) => {
                say!(self, Violation, rule, "votes for {from}, but {why}.")
            }
            (false, None) => say!(self, Violation, rules::VOTE, "refuses {from} without a reason."),
        }
        if self.outputs.iter().any(is_sent) && !self.after.is_hard_state_durable() {
            say!(self, Violation, rules::DURABLE_VOTE, "responds before its vote is on disk.");
        }
    }

    /// A fact that forbids a vote for `candidate` in `term`, whose log ends with `last`.
    fn objection(&self, candidate: NodeId, term: Term, last: LogId) -> Option<(Rule, String)> {
        let before = self.before;
        let own = before.last_log_id();
        let is_current = before.term() == term;
        let vote = before.vote().filter(|_| is_current);
        let leader = before.leader().filter(|_| is_current && vote.is_none());
        Some(if before.recovering().is_some() {
            (rules::RECOVERING, "it is recovering, and may have lost committed entries".into())
        } else if term < before.term() {
            (rules::PRE_VOTE, format!("term {term} is over, and it is in term {}", before.term()))
        } else if let Some(vote) = vote.filter(|vote| *vote != candidate) {
            let vote = if vote == self.me { "itself".into() } else { vote.to_string() };
            (rules::ONE_VOTE, format!("it has voted for {vote} in term {term}"))
        } else if let Some(leader) = leader {
            (rules::ONE_VOTE, format!("{leader} already leads term {term}"))
        } else if last.term < own.term {
            let (own, other) = (own.term, last.term);
            (
                rules::UP_TO_DATE,
                format!("its log ends in term {own}, the candidate's in term {other}"),
            )
        } else if last.term == own.term && last.index < own.index {
            let (term, own, other) = (own.term, own.index, last.index);
            let why = format!(
                "both logs end in term {term}, but its own at index {own} and the candidate's at \
                 {other}"
            );
            (rules::UP_TO_DATE, why)
        } else {
            return None;
        })
    }

    fn live_leader(&self) -> String {
        match self.before.leader().filter(|leader| *leader != self.me) {
            Some(leader) => format!("it has recently heard from its leader {leader}"),
            None => "it is the leader".into(),
        }
    }

    /// Explains which entries a follower has rejected, dropped or appended.
    fn append(&mut self, from: NodeId, request: &AppendRequest) {
        let (before, after) = (self.before, self.after);
        let prev = request.range.prev;
        if self.sent().any(|message| matches!(message, Message::AppendResponse(_))) {
            let held = match before.term_at(prev.index) {
                Some(term) => format!("its own entry {} is of term {term}", prev.index),
                None => format!("its log ends at index {}", before.last_index()),
            };
            return say!(
                self,
                Decision,
                rules::CONFLICT,
                "rejects entries from {from}: they follow {}, but {held}.",
                entry(prev)
            );
        }
        let written = self.outputs.iter().find_map(|output| match output {
            Output::Write(write) => write.range.as_ref(),
            _ => None,
        });
        let Some(range) = written else {
            return say!(self, Routine, rules::APPEND, "takes no new entry from {from}.");
        };
        let first = range.first();
        if let (Some(own), Some(new)) = (before.term_at(first), after.term_at(first)) {
            say!(
                self,
                Decision,
                rules::TAKE_ENTRIES,
                "drops {}: at index {first} it has term {own}, and its leader has term {new}.",
                entries(first, before.last_index())
            );
        }
        let new = entries(first, range.last);
        match range.prev.index {
            Index(0) => say!(self, Decision, rules::TAKE_ENTRIES, "appends {new} from {from}."),
            prev => say!(
                self,
                Decision,
                rules::TAKE_ENTRIES,
                "appends {new} from {from}: both logs agree up to index {prev}."
            ),
        }
    }

    fn append_response(&mut self, from: NodeId, response: &AppendResponse) {
        let rule = rules::APPEND_RESPONSE;
        match response.outcome {
            AppendOutcome::Match(_) if response.recovering.is_some() => {
                self.recovering_peer(from, Decision);
            }
            AppendOutcome::Match(index) if self.match_index(from) < index => {
                // A removed member is dropped from the peers in the step that takes its response.
                match self.after.match_index(from).is_none_or(|now| index <= now) {
                    true => say!(self, Detail, rule, "learns that {from} holds up to {index}."),
                    false => say!(self, Detail, rule, "does not count a response from {from}."),
                }
                self.older_term_on_a_quorum();
            }
            AppendOutcome::Match(_) => say!(self, Routine, rule, "learns nothing new from {from}."),
            AppendOutcome::Conflict { rejected_index, hint } => say!(
                self,
                Detail,
                rule,
                "learns that {from} lacks its entry {rejected_index}. The logs may agree up to \
                 index {}.",
                hint.index
            ),
        }
    }

    fn match_index(&self, peer: NodeId) -> Index {
        self.before.match_index(peer).unwrap_or_default()
    }

    fn recovering_peer(&mut self, from: NodeId, level: Level) {
        say!(self, level, rules::RECOVERY_REPORTED, "does not count {from}, which is recovering.");
    }

    fn persisted(&mut self) {
        let (before, after) = (self.before, self.after);
        if !before.is_hard_state_durable() && after.is_hard_state_durable() {
            let term = after.term();
            match before.vote() {
                Some(_) => say!(
                    self,
                    Detail,
                    rules::DURABLE_VOTE,
                    "has its vote for term {term} on disk. Only now may it tell the others."
                ),
                None => say!(self, Routine, rules::PERSISTED, "has term {term} on disk."),
            }
        }
        let durable = after.durable_index();
        if before.durable_index() < durable {
            say!(self, Detail, rules::PERSISTED, "has its log on disk up to index {durable}.");
            self.older_term_on_a_quorum();
        }
    }

    /// Explains why a leader has not committed an entry that a majority holds (figure 8).
    fn older_term_on_a_quorum(&mut self) {
        let on_quorum = |raft: &Raft| {
            let held = |id| raft.match_index(id).unwrap_or_default().0;
            Index(raft.configuration().quorum_value(held))
        };
        let (after, index) = (self.after, on_quorum(self.after));
        if index <= after.commit_index() || index <= on_quorum(self.before) {
            return;
        }
        if let Some(term) = after.term_at(index).filter(|term| *term < after.term()) {
            say!(
                self,
                Decision,
                rules::OWN_TERM,
                "does not commit entry {index}, although a majority holds it: the entry is of term \
                 {term}, and a leader counts only entries of its own term {}.",
                after.term()
            );
        }
    }

    fn campaign(&mut self) {
        let (before, after) = (self.before, self.after);
        let term = after.term();
        if after.role() == RoleKind::Candidate && before.term() < term {
            let why = match self.input {
                Input::Receive { message: Message::TimeoutNow(_), .. } => "",
                _ => " A majority would vote for it.",
            };
            say!(self, Decision, rules::CAMPAIGN, "starts term {term} and votes for itself.{why}");
        }
        if before.transfer_target() != after.transfer_target()
            && let Some(to) = after.transfer_target()
        {
            let (rule, why) = match self.input {
                Input::TransferLeadership { .. } => (rules::TRANSFER, "on request"),
                _ => (rules::TRANSFER_AFTER_REMOVAL, "since it is no longer a voter"),
            };
            say!(self, Decision, rule, "begins to transfer leadership to {to}, {why}.");
        }
    }

    fn output(&mut self, output: &Output) {
        match output {
            Output::NoOp { log_id } if self.before.role() == RoleKind::Leader => say!(
                self,
                Decision,
                rules::RECOVERY_REPORTED,
                "appends a no-op as entry {}, which the others must commit for the recovering \
                 member.",
                log_id.index
            ),
            Output::NoOp { log_id: LogId { index, term } } => say!(
                self,
                Decision,
                rules::BECOME_LEADER,
                "becomes leader of term {term}: it has the votes of {}. It appends a no-op as \
                 entry {index}.",
                majority(self.before.configuration())
            ),
            Output::LogIdsAssigned { range } => {
                let new = entries(range.first(), range.last);
                say!(self, Decision, rules::PROPOSE, "appends {new} for a client.");
            }
            Output::ProposalRejected(why) => {
                say!(self, Decision, rules::PROPOSE, "cannot append a write: {why}.");
            }
            Output::Commit(index) => self.commit(*index),
            Output::ReadQueued(round) => say!(
                self,
                Decision,
                rules::READ,
                "holds a read back until heartbeat round {} confirms that it still leads.",
                round.0
            ),
            Output::ReadRejected(why) => {
                say!(self, Decision, rules::READ, "rejects a read: {why}.")
            }
            Output::ReadsReady { round, index } => self.reads_ready(round.0, *index),
            Output::ConfigurationAppended { log_id, configuration } => {
                self.configuration_appended(log_id.index, configuration);
            }
            Output::ChangeRejected(why) => {
                say!(self, Decision, rules::CHANGE, "rejects the membership change: {why}.");
            }
            Output::TransferAborted(why) => {
                let is_timer = matches!(self.input, Input::Timer(_));
                let rule = if is_timer { rules::ABORT_TRANSFER } else { rules::TRANSFER };
                say!(self, Decision, rule, "gives up a leadership transfer: {why}.");
            }
            Output::SendSnapshot { peer, .. } => say!(
                self,
                Decision,
                rules::SEND_SNAPSHOT,
                "needs a snapshot for {peer}, which lacks purged entries."
            ),
            Output::Recovered => say!(
                self,
                Decision,
                rules::RECOVERED,
                "has recovered: it holds an entry that a majority has committed without it since \
                 the restart."
            ),
            Output::Send { to, message: Message::TimeoutNow(_) } => say!(
                self,
                Decision,
                rules::SEND_TIMEOUT_NOW,
                "asks {to} to campaign: {to} holds its whole log."
            ),
            Output::Send { to, message: Message::AppendResponse(response) } => {
                if let AppendOutcome::Match(index) = response.outcome {
                    say!(self, Detail, rules::ACKNOWLEDGE, "acknowledges index {index} to {to}.");
                }
            }
            _ => {}
        }
    }

    /// Explains a commit. Reports a violation if it lacks a majority, or counts an older term.
    fn commit(&mut self, index: Index) {
        let (before, after) = (self.before, self.after);
        let new = entries(before.commit_index().next(), index);
        if matches!(self.input, Input::SnapshotInstalled { .. }) {
            return;
        }
        if after.role() != RoleKind::Leader {
            return say!(self, Detail, rules::LEARN_COMMIT, "commits {new}, as its leader has.");
        }
        // The same step may have changed the configuration, before or after this commit.
        let holds = |id| {
            [before, after].iter().any(|raft| raft.match_index(id).is_some_and(|at| at >= index))
        };
        let configurations = [before.configuration(), after.configuration()];
        let Some(counted) =
            configurations.into_iter().find(|configuration| configuration.is_quorum(holds))
        else {
            return say!(self, Violation, rules::COMMIT, "commits {new} without a majority.");
        };
        if let Some(term) = after.term_at(index).filter(|term| *term < after.term()) {
            return say!(
                self,
                Violation,
                rules::OWN_TERM,
                "commits {new} because a majority holds it, but it is of the older term {term}."
            );
        }
        let mut holders: Vec<NodeId> = counted.members().collect();
        holders.retain(|id| counted.is_voter(*id) && holds(*id));
        holders.sort_unstable();
        holders.dedup();
        say!(
            self,
            Decision,
            rules::COMMIT,
            "commits {new}: index {index} is on the disks of {}, {}.",
            set(&holders),
            majority(counted)
        );
    }

    fn reads_ready(&mut self, round: u64, index: Index) {
        let is_of_round = |message: &Message| match message {
            Message::Heartbeat(heartbeat) => heartbeat.round.0 == round,
            _ => false,
        };
        let is_new = self.before.open_read_rounds() == 0 && self.sent().any(is_of_round);
        if is_new && !self.after.configuration().is_quorum(|id| id == self.me) {
            return say!(
                self,
                Violation,
                rules::CONFIRM_READ,
                "serves reads at index {index}, before a majority has confirmed its leadership."
            );
        }
        say!(
            self,
            Decision,
            rules::CONFIRM_READ,
            "is confirmed as leader by a majority in round {round}. Waiting reads may run at index \
             {index}."
        );
    }

    fn configuration_appended(&mut self, index: Index, new: &Configuration) {
        let is_requested = matches!(self.input, Input::ChangeMembers(_));
        let (voters, old) = (set(&new.voters), set(&new.outgoing));
        let (rule, what) = if new.is_joint() {
            let rule = if is_requested { rules::CHANGE } else { rules::CATCH_UP };
            (rule, format!("is joint: each decision needs majorities of both {old} and {voters}"))
        } else if !is_requested {
            let what = format!("has the voters {voters} alone, since the joint one is committed");
            (rules::ADVANCE_CHANGE, what)
        } else if new.pending_voters.is_empty() {
            (rules::CHANGE, format!("is {new}"))
        } else {
            let learners = set(&new.learners);
            (rules::CHANGE, format!("has the learners {learners}, which catch up before they vote"))
        };
        say!(self, Decision, rule, "appends a configuration as entry {index}. It {what}.");
    }

    fn configuration(&mut self) {
        let new = self.after.configuration();
        let is_append =
            matches!(self.input, Input::Receive { message: Message::AppendRequest(_), .. });
        if is_append && self.before.configuration() != new {
            say!(
                self,
                Detail,
                rules::ADOPT_CONFIGURATION,
                "now uses the newest configuration in its log, committed or not: {new}."
            );
        }
    }

    /// The messages of the step, including those that wait for a write.
    fn sent(&self) -> impl Iterator<Item = &'a Message> + use<'a> {
        self.outputs.iter().filter_map(|output| match output {
            Output::Send { message, .. } | Output::SendAfter { message, .. } => Some(message),
            _ => None,
        })
    }
}

fn entry(LogId { index, term }: LogId) -> String {
    format!("entry {index} of term {term}")
}

fn entries(first: Index, last: Index) -> String {
    if first == last { format!("entry {last}") } else { format!("entries {first} to {last}") }
}

pub(crate) fn set(members: &[NodeId]) -> String {
    let members: Vec<String> = members.iter().map(ToString::to_string).collect();
    format!("{{{}}}", members.join(" "))
}

fn majority(configuration: &Configuration) -> String {
    let (voters, outgoing) = (set(&configuration.voters), set(&configuration.outgoing));
    match configuration.is_joint() {
        true => format!("a majority of both {outgoing} and {voters}"),
        false => format!("a majority of {voters}"),
    }
}
