//! The refinement mapping: translates one step of one member into facts for the specification.
//! Equal steps give equal facts, so a checker can cache them.

use jangada_raft::{
    AppendOutcome, HardState, Index, InitialState, Input, Message, NodeId, Output, Raft, ReadRound,
    RoleKind, Term, WriteNumber,
};

use super::membership::Halves;
use super::names::{Name, Splice};

/// An action of a member, which the specification allows or rejects.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Fact {
    /// Its disk holds every write up to this one.
    Persists {
        /// The write.
        write: WriteNumber,
        /// The last entry of the log after that write.
        last: Name,
    },
    /// It adopts a higher term and becomes a follower.
    RaisesTerm(Term),
    /// It becomes a candidate of this term.
    Campaigns(Term),
    /// It votes for a candidate.
    Votes {
        /// The candidate.
        candidate: NodeId,
        /// The candidate's last entry, as in its request. `None` if the member received no request.
        last: Option<Name>,
    },
    /// It becomes the leader of this term.
    Leads(Term),
    /// It stops leading or campaigning, within the same term.
    StepsDown,
    /// It requests a write of its term, its vote and a change of the log. A leader appends entries,
    /// and a follower accepts them.
    Writes {
        /// The write.
        number: WriteNumber,
        /// The term that it writes.
        term: Term,
        /// The vote that it writes.
        vote: Option<NodeId>,
        /// The change of the log.
        splice: Option<Splice>,
    },
    /// It sends vote requests.
    AsksForVotes {
        /// The term.
        term: Term,
        /// The last entry in the request.
        last: Name,
    },
    /// It sends a granted vote.
    GivesVote {
        /// The term.
        term: Term,
        /// The candidate.
        to: NodeId,
    },
    /// It sends entries and its commit index in an append request.
    SendsAppend {
        /// The term.
        term: Term,
        /// The entries.
        splice: Splice,
        /// The commit index.
        commit: Index,
    },
    /// It sends an acknowledgement.
    Acknowledges {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
        /// Up to this index its durable log equals the leader's.
        index: Index,
    },
    /// It sends a heartbeat.
    SendsHeartbeat {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
        /// The newest read round.
        round: ReadRound,
        /// Up to which index the receiver may commit.
        commit: Index,
    },
    /// It confirms a read round.
    Confirms {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
        /// The round.
        round: ReadRound,
    },
    /// It creates a configuration, which its next write appends.
    Configures {
        /// The entry.
        name: Name,
        /// The voters from this entry on.
        halves: Halves,
    },
    /// It uses the configuration in this entry.
    UsesConfiguration {
        /// The entry's index. `None` if the entry was purged or does not exist.
        at: Option<Index>,
        /// The index up to which the log is purged.
        start: Index,
    },
    /// It sends a TimeoutNow request (leadership transfer).
    SendsTimeoutNow {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
    },
    /// It commits up to this index.
    Commits(Index),
    /// A read arrived and waits for this round.
    QueuesRead(ReadRound),
    /// Reads that wait for this round, or for an earlier one, may run at this index.
    ServesReads {
        /// The round.
        round: ReadRound,
        /// The read index.
        index: Index,
    },
    /// Its state at the end of the step.
    HasState {
        /// `currentTerm`.
        term: Term,
        /// `votedFor`.
        vote: Option<NodeId>,
        /// The role.
        role: RoleKind,
        /// The last entry.
        last: Name,
        /// `commitIndex`.
        commit: Index,
    },
    /// It resets its log to a snapshot, and requests that write.
    ResetsLog {
        /// The write.
        number: WriteNumber,
        /// The term that it writes.
        term: Term,
        /// The vote that it writes.
        vote: Option<NodeId>,
        /// The last entry that the snapshot covers.
        last: Name,
    },
    /// It learns the commit index from a snapshot.
    LearnsCommit(Index),
    /// It restarts with a log that may have lost durable entries.
    RestartsWithLoss {
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The remaining log.
        log: Splice,
        /// The index up to which it knows entries as committed.
        commit: Index,
    },
    /// Its log is complete again.
    FinishesRecovery,
    /// It restarts with the state of its disk.
    Restarts {
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The log after the purged entries. Those are unchanged.
        log: Splice,
        /// The index up to which it knows entries as committed.
        commit: Index,
    },
}

/// The facts of a step. `released` are the messages that waited for the write which this input
/// completes. Appends sent with a send credit are optional there, because the credits themselves
/// are checked.
#[must_use]
pub fn facts(
    before: &Raft,
    input: &Input,
    outputs: &[Output],
    released: &[(NodeId, Message)],
    after: &Raft,
) -> Vec<Fact> {
    let mut facts = Vec::new();
    observe(&StateSummary::of(before), input, outputs, released, after, &mut facts);
    facts
}

/// The fact with which a restarted member begins.
#[must_use]
pub fn recovery(start: &InitialState) -> Fact {
    let HardState { term, vote } = start.hard_state;
    let (log, commit) = (Splice::from(&start.log), start.commit);
    match start.recovering {
        None => Fact::Restarts { term, vote, log, commit },
        Some(_) => Fact::RestartsWithLoss { term, vote, log, commit },
    }
}

/// The state of a member before a step. It is much cheaper to copy than the member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct StateSummary {
    term: Term,
    vote: Option<NodeId>,
    role: RoleKind,
    last: Name,
    commit: Index,
    configured_at: Option<Index>,
}

impl StateSummary {
    /// Reads the state of a member.
    #[must_use]
    pub fn of(raft: &Raft) -> StateSummary {
        StateSummary {
            term: raft.term(),
            vote: raft.vote(),
            role: raft.role(),
            last: raft.last_log_id().into(),
            commit: raft.commit_index(),
            configured_at: raft.configuration_index(),
        }
    }
}

/// As [`facts`], with a reused vector.
pub fn observe(
    before: &StateSummary,
    input: &Input,
    outputs: &[Output],
    released: &[(NodeId, Message)],
    after: &Raft,
    facts: &mut Vec<Fact>,
) {
    if let Input::Persisted { write, last } = input {
        facts.push(Fact::Persists { write: *write, last: (*last).into() });
    }
    for (to, message) in released {
        push_message_fact(*to, message, facts);
    }
    let now = StateSummary::of(after);
    push_role_facts(before, &now, input, facts);
    for output in outputs {
        match output {
            Output::Write(write) if write.reset.is_some() => facts.push(Fact::ResetsLog {
                number: write.number,
                term: write.hard_state.term,
                vote: write.hard_state.vote,
                last: write.range.as_ref().map(|range| range.prev).unwrap_or_default().into(),
            }),
            Output::Write(write) => facts.push(Fact::Writes {
                number: write.number,
                term: write.hard_state.term,
                vote: write.hard_state.vote,
                splice: write.range.as_ref().map(Splice::from),
            }),
            Output::Send { to, message } => push_message_fact(*to, message, facts),
            Output::SendCredit(credit) => facts.push(Fact::SendsAppend {
                term: credit.term,
                splice: Splice::from(&credit.range),
                commit: credit.commit,
            }),
            Output::ConfigurationAppended { log_id, configuration } => {
                facts.push(Fact::Configures {
                    name: (*log_id).into(),
                    halves: (&**configuration).into(),
                })
            }
            Output::Commit(index) if matches!(input, Input::SnapshotInstalled { .. }) => {
                facts.push(Fact::LearnsCommit(*index));
            }
            Output::Commit(index) => facts.push(Fact::Commits(*index)),
            Output::Recovered => facts.push(Fact::FinishesRecovery),
            Output::ReadQueued(round) => facts.push(Fact::QueuesRead(*round)),
            Output::ReadsReady { round, index } => {
                facts.push(Fact::ServesReads { round: *round, index: *index });
            }
            // A held message becomes a fact when it leaves. The entries of `LogIdsAssigned` and
            // `NoOp` are in the write that follows, and the member's state shows a change of its
            // role.
            Output::SendAfter { .. }
            | Output::LogIdsAssigned { .. }
            | Output::NoOp { .. }
            | Output::MembersChanged
            | Output::ChangeRejected(_)
            | Output::TransferAborted(_)
            | Output::SendSnapshot { .. } => {}
            Output::SoftStateChanged(_) | Output::ResetTimer(_) => {}
            // These outputs change nothing.
            Output::ProposalRejected(_) | Output::ReadRejected(_) => {}
        }
    }
    if *before != now {
        let StateSummary { term, vote, role, last, commit, configured_at: at } = now;
        let start = after.last_purged_log_id().index;
        facts.push(Fact::UsesConfiguration { at, start });
        facts.push(Fact::HasState { term, vote, role, last, commit });
    }
}

/// Adds the facts for a change of term, vote or role.
fn push_role_facts(
    before: &StateSummary,
    now: &StateSummary,
    input: &Input,
    facts: &mut Vec<Fact>,
) {
    let stands = now.role == RoleKind::Candidate
        && (before.role != RoleKind::Candidate || before.term != now.term);
    if stands {
        return facts.push(Fact::Campaigns(now.term));
    }
    let raises = before.term != now.term;
    if raises {
        facts.push(Fact::RaisesTerm(now.term));
    }
    let vote_before = before.vote.filter(|_| !raises);
    if let Some(candidate) = now.vote.filter(|_| vote_before != now.vote) {
        let last = match input {
            Input::Receive { from, message: Message::VoteRequest(request) }
                if *from == candidate && request.term == now.term =>
            {
                Some(request.last.into())
            }
            _ => None,
        };
        facts.push(Fact::Votes { candidate, last });
    }
    let contends = |role| matches!(role, RoleKind::Candidate | RoleKind::Leader);
    if now.role == RoleKind::Leader && (raises || before.role != RoleKind::Leader) {
        facts.push(Fact::Leads(now.term));
    } else if !raises && contends(before.role) && !contends(now.role) {
        facts.push(Fact::StepsDown);
    }
}

/// Adds the fact for a message that leaves, if the message promises anything.
fn push_message_fact(to: NodeId, message: &Message, facts: &mut Vec<Fact>) {
    let fact = match message {
        Message::VoteRequest(request) => {
            Fact::AsksForVotes { term: request.term, last: request.last.into() }
        }
        Message::VoteResponse(response) if response.granted => {
            Fact::GivesVote { term: response.term, to }
        }
        Message::AppendRequest(request) => Fact::SendsAppend {
            term: request.term,
            splice: Splice::from(&request.range),
            commit: request.commit,
        },
        Message::AppendResponse(response) => match response.outcome {
            AppendOutcome::Match(index) => Fact::Acknowledges { term: response.term, to, index },
            AppendOutcome::Conflict { .. } => return, // A refusal promises nothing.
        },
        Message::Heartbeat(heartbeat) => Fact::SendsHeartbeat {
            term: heartbeat.term,
            to,
            round: heartbeat.round,
            commit: heartbeat.commit,
        },
        Message::HeartbeatResponse(response) if response.round > ReadRound(0) => {
            Fact::Confirms { term: response.term, to, round: response.round }
        }
        // Rejections and pre-votes promise nothing, and round 0 confirms nothing.
        Message::VoteResponse(_)
        | Message::HeartbeatResponse(_)
        | Message::PreVoteRequest(_)
        | Message::PreVoteResponse(_) => return,
        Message::TimeoutNow(summons) => Fact::SendsTimeoutNow { term: summons.term, to },
    };
    // Vote requests to several voters are one fact.
    if facts.last() != Some(&fact) {
        facts.push(fact);
    }
}
