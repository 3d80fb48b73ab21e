//! The refinement mapping from a member's step to facts. Equal steps give equal facts, so they can
//! be cached.

use jangada_raft::{
    AppendOutcome, HardState, Index, InitialState, Input, Message, NodeId, Output, Raft, ReadRound,
    RoleKind, Term, WriteNumber,
};

use super::membership::Halves;
use super::names::{Name, Splice};

/// A member's action.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Fact {
    /// All writes up to this one are durable.
    Persists {
        /// The write.
        write: WriteNumber,
        /// The last entry after it.
        last: Name,
    },
    /// It adopts a higher term as a follower.
    RaisesTerm(Term),
    /// It becomes a candidate.
    Stands(Term),
    /// It votes.
    Votes {
        /// The candidate.
        candidate: NodeId,
        /// The last entry in the candidate's request, if there was one.
        last: Option<Name>,
    },
    /// It becomes leader.
    Leads(Term),
    /// It becomes a follower in the same term.
    StepsDown,
    /// It requests a write.
    Writes {
        /// The write.
        number: WriteNumber,
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The log change.
        splice: Option<Splice>,
    },
    /// It sends vote requests.
    AsksForVotes {
        /// The term.
        term: Term,
        /// Its last entry.
        last: Name,
    },
    /// It sends a granted vote.
    GivesVote {
        /// The term.
        term: Term,
        /// The candidate.
        to: NodeId,
    },
    /// It sends an append request.
    Offers {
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
        /// The match index.
        index: Index,
    },
    /// It sends a heartbeat.
    Beats {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
        /// The newest read round.
        round: ReadRound,
        /// The index up to which the receiver may commit.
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
    /// It creates a configuration for its next write.
    Configures {
        /// The entry.
        name: Name,
        /// The new voters.
        halves: Halves,
    },
    /// It uses this configuration.
    GoesBy {
        /// The entry's index; `None` if purged or absent.
        at: Option<Index>,
        /// The last purged index.
        start: Index,
    },
    /// It sends TimeoutNow.
    Summons {
        /// The term.
        term: Term,
        /// The receiver.
        to: NodeId,
    },
    /// It commits up to this index.
    Commits(Index),
    /// A read waits for this round.
    QueuesRead(ReadRound),
    /// Reads up to this round may run.
    ServesReads {
        /// The round.
        round: ReadRound,
        /// The read index.
        index: Index,
    },
    /// Its state after the step.
    Is {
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
    /// It resets its log to a snapshot.
    Begins {
        /// The write.
        number: WriteNumber,
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The snapshot's last entry.
        last: Name,
    },
    /// It learns the commit index from a snapshot.
    LearnsCommit(Index),
    /// It restarts with a log that may have lost durable entries.
    RecoversLess {
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The remaining log.
        log: Splice,
        /// The commit index.
        commit: Index,
    },
    /// Its log is complete again.
    Regains,
    /// It restarts from its disk.
    Recovers {
        /// The term.
        term: Term,
        /// The vote.
        vote: Option<NodeId>,
        /// The unpurged log.
        log: Splice,
        /// The commit index.
        commit: Index,
    },
}

/// The facts of a step. `released` are the messages that waited for a write which this input
/// completes.
#[must_use]
pub fn facts(
    before: &Raft,
    input: &Input,
    outputs: &[Output],
    released: &[(NodeId, Message)],
    after: &Raft,
) -> Vec<Fact> {
    let mut facts = Vec::new();
    observe(&Glimpse::of(before), input, outputs, released, after, &mut facts);
    facts
}

/// The fact of a restart.
#[must_use]
pub fn recovery(start: &InitialState) -> Fact {
    let HardState { term, vote } = start.hard_state;
    let (log, commit) = (Splice::from(&start.log), start.commit);
    match start.recovering {
        None => Fact::Recovers { term, vote, log, commit },
        Some(_) => Fact::RecoversLess { term, vote, log, commit },
    }
}

/// A cheap copy of a member's state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Glimpse {
    term: Term,
    vote: Option<NodeId>,
    role: RoleKind,
    last: Name,
    commit: Index,
    configured_at: Option<Index>,
}

impl Glimpse {
    /// Reads a member's state.
    #[must_use]
    pub fn of(raft: &Raft) -> Glimpse {
        Glimpse {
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
    before: &Glimpse,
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
        says(*to, message, facts);
    }
    let now = Glimpse::of(after);
    moves(before, &now, input, facts);
    for output in outputs {
        match output {
            Output::Write(write) if write.reset.is_some() => facts.push(Fact::Begins {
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
            Output::Send { to, message } => says(*to, message, facts),
            Output::SendCredit(credit) => facts.push(Fact::Offers {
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
            Output::Recovered => facts.push(Fact::Regains),
            Output::ReadQueued(round) => facts.push(Fact::QueuesRead(*round)),
            Output::ReadsReady { round, index } => {
                facts.push(Fact::ServesReads { round: *round, index: *index });
            }
            Output::SendAfter { .. }
            | Output::LogIdsAssigned { .. }
            | Output::NoOp { .. }
            | Output::MembersChanged
            | Output::ChangeRejected(_)
            | Output::TransferAborted(_)
            | Output::SendSnapshot { .. } => {}
            Output::SoftStateChanged(_) | Output::ResetTimer(_) => {}
            Output::ProposalRejected(_) | Output::ReadRejected(_) => {}
        }
    }
    if *before != now {
        let Glimpse { term, vote, role, last, commit, configured_at: at } = now;
        let start = after.last_purged_log_id().index;
        facts.push(Fact::GoesBy { at, start });
        facts.push(Fact::Is { term, vote, role, last, commit });
    }
}

fn moves(before: &Glimpse, now: &Glimpse, input: &Input, facts: &mut Vec<Fact>) {
    let stands = now.role == RoleKind::Candidate
        && (before.role != RoleKind::Candidate || before.term != now.term);
    if stands {
        return facts.push(Fact::Stands(now.term));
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

fn says(to: NodeId, message: &Message, facts: &mut Vec<Fact>) {
    let fact = match message {
        Message::VoteRequest(request) => {
            Fact::AsksForVotes { term: request.term, last: request.last.into() }
        }
        Message::VoteResponse(response) if response.granted => {
            Fact::GivesVote { term: response.term, to }
        }
        Message::AppendRequest(request) => Fact::Offers {
            term: request.term,
            splice: Splice::from(&request.range),
            commit: request.commit,
        },
        Message::AppendResponse(response) => match response.outcome {
            AppendOutcome::Match(index) => Fact::Acknowledges { term: response.term, to, index },
            AppendOutcome::Conflict { .. } => return, // A refusal promises nothing.
        },
        Message::Heartbeat(heartbeat) => Fact::Beats {
            term: heartbeat.term,
            to,
            round: heartbeat.round,
            commit: heartbeat.commit,
        },
        Message::HeartbeatResponse(response) if ReadRound(0) < response.round => {
            Fact::Confirms { term: response.term, to, round: response.round }
        }
        // Rejections and pre-votes promise nothing, and round 0 confirms nothing.
        Message::VoteResponse(_)
        | Message::HeartbeatResponse(_)
        | Message::PreVoteRequest(_)
        | Message::PreVoteResponse(_) => return,
        Message::TimeoutNow(summons) => Fact::Summons { term: summons.term, to },
    };
    if facts.last() != Some(&fact) {
        facts.push(fact);
    }
}
