//! The text form of the interface types, for scenario scripts, timelines and counterexamples. It is
//! never parsed, and the module itself prints nothing. `5/2` is the entry with index 5 and term 2,
//! and `4/1 + [5/2 6/2]` is a range after 4/1.

use std::fmt::{Display, Formatter, Result};

use crate::contract::{
    AppendOutcome, ChangeMembershipError, Configuration, Index, LogId, LogIdRange, Message, NodeId,
    Output, RecoveryNonce, RejectReason, RoleKind, SoftState, Timer, TransferAborted,
};

impl Display for LogId {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}/{}", self.index, self.term)
    }
}

impl Display for LogIdRange {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{} + [", self.prev)?;
        for index in self.first().0..=self.last.0 {
            let index = Index(index);
            let term = self.term_at(index).expect("within the range");
            let space = if index == self.first() { "" } else { " " };
            write!(f, "{space}{}", LogId { index, term })?;
        }
        write!(f, "]")
    }
}

impl Display for Timer {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self {
            Timer::Heartbeat => "heartbeat",
            Timer::QuorumCheck => "quorum-check",
            Timer::MinElectionTimeout => "min-election",
            Timer::Election => "election",
            Timer::FastElectionTimeout => "fast-election",
            Timer::Transfer => "transfer",
        })
    }
}

impl Display for RoleKind {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self {
            RoleKind::Follower => "follower",
            RoleKind::PreCandidate => "pre-candidate",
            RoleKind::Candidate => "candidate",
            RoleKind::Leader => "leader",
        })
    }
}

impl Display for SoftState {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.leader {
            Some(leader) if self.role != RoleKind::Leader => {
                write!(f, "{} of {leader} in term {}", self.role, self.term)
            }
            _ => write!(f, "{} in term {}", self.role, self.term),
        }
    }
}

impl Display for RejectReason {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            RejectReason::NotLeader(Some(leader)) => write!(f, "{leader} leads"),
            RejectReason::NotLeader(None) => write!(f, "no leader is known"),
            RejectReason::Busy => write!(f, "busy"),
            RejectReason::TransferInProgress => write!(f, "leadership transfer in progress"),
        }
    }
}

impl Display for Message {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let answer = |granted| if granted { "yes" } else { "no" };
        match self {
            Message::PreVoteRequest(m) => {
                write!(f, "PreVoteRequest term {} last {}", m.term, m.last)
            }
            Message::PreVoteResponse(m) => {
                write!(f, "PreVoteResponse term {} {}", m.term, answer(m.granted))
            }
            Message::VoteRequest(m) => {
                let asked = if m.transfer { " on transfer" } else { "" };
                write!(f, "VoteRequest term {} last {}{asked}", m.term, m.last)
            }
            Message::VoteResponse(m) => {
                write!(f, "VoteResponse term {} {}", m.term, answer(m.granted))
            }
            Message::AppendRequest(m) => {
                write!(f, "AppendRequest term {} {} commit {}", m.term, m.range, m.commit)?;
                write_configurations(f, &m.configurations)
            }
            Message::AppendResponse(m) => {
                match &m.outcome {
                    AppendOutcome::Match(index) => {
                        write!(f, "AppendResponse term {} match {index}", m.term)
                    }
                    AppendOutcome::Conflict { rejected_index, hint } => {
                        write!(
                            f,
                            "AppendResponse term {} conflict at {rejected_index} hint {hint}",
                            m.term
                        )
                    }
                }?;
                write_recovering(f, m.recovering)
            }
            Message::Heartbeat(m) => {
                write!(f, "Heartbeat term {} commit {} round {}", m.term, m.commit, m.round.0)?;
                m.recover_to
                    .map_or(Ok(()), |to| write!(f, " recovery {} to {}", to.nonce.0, to.last))
            }
            Message::HeartbeatResponse(m) => {
                write!(f, "HeartbeatResponse term {} round {}", m.term, m.round.0)?;
                write_recovering(f, m.recovering)
            }
            Message::TimeoutNow(m) => write!(f, "TimeoutNow term {}", m.term),
        }
    }
}

fn write_recovering(f: &mut Formatter<'_>, recovering: Option<RecoveryNonce>) -> Result {
    recovering.map_or(Ok(()), |nonce| write!(f, " recovering {}", nonce.0))
}

fn write_configurations(
    f: &mut Formatter<'_>,
    configurations: &[(Index, Configuration)],
) -> Result {
    configurations.iter().try_for_each(|(index, members)| write!(f, " with {index}: {members}"))
}

impl Display for Configuration {
    /// For example: `{1 2 3} leaving {1 2 4} learners {5} target {1 2 3 5}`.
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let list = |f: &mut Formatter<'_>, what: &str, members: &[NodeId]| {
            if members.is_empty() && !what.is_empty() {
                return Ok(());
            }
            write!(f, "{what}{{")?;
            for (at, member) in members.iter().enumerate() {
                let space = if at == 0 { "" } else { " " };
                write!(f, "{space}{member}")?;
            }
            write!(f, "}}")
        };
        list(f, "", &self.voters)?;
        list(f, " leaving ", &self.outgoing)?;
        list(f, " learners ", &self.learners)?;
        list(f, " target ", &self.pending_voters)
    }
}

impl Display for ChangeMembershipError {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            ChangeMembershipError::NotLeader(Some(leader)) => write!(f, "{leader} leads"),
            ChangeMembershipError::NotLeader(None) => write!(f, "no leader is known"),
            ChangeMembershipError::InProgress => write!(f, "another change is in progress"),
            ChangeMembershipError::NoOpNotCommitted => {
                write!(f, "the leader has committed nothing in its term yet")
            }
            ChangeMembershipError::TransferInProgress => {
                write!(f, "leadership transfer in progress")
            }
            ChangeMembershipError::InvalidMembership => write!(f, "no such membership is possible"),
            ChangeMembershipError::Recovering => write!(f, "too many of the voters are recovering"),
        }
    }
}

impl std::error::Error for ChangeMembershipError {}

impl Display for TransferAborted {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TransferAborted::NotLeader(Some(leader)) => write!(f, "{leader} leads"),
            TransferAborted::NotLeader(None) => write!(f, "no leader is known"),
            TransferAborted::BadTransferee => write!(f, "there is no such voter"),
            TransferAborted::TimedOut => write!(f, "the target did not take over in time"),
            TransferAborted::Replaced => write!(f, "another transfer replaced it"),
        }
    }
}

impl Display for Output {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Output::Write(write) => {
                write!(f, "writes #{}: term {}", write.number.0, write.hard_state.term)?;
                if let Some(vote) = write.hard_state.vote {
                    write!(f, " vote {vote}")?;
                }
                write.range.as_ref().map_or(Ok(()), |range| write!(f, " {range}"))?;
                write.reset.as_ref().map_or(Ok(()), |members| write!(f, " reset with {members}"))
            }
            Output::Send { to, message } => write!(f, "-> {to}: {message}"),
            Output::SendAfter { after, to, message } => {
                write!(f, "-> {to} after #{}: {message}", after.0)
            }
            Output::SendCredit(credit) => write!(f, "may send {} to {}", credit.range, credit.peer),
            Output::ConfigurationAppended { log_id, configuration } => {
                write!(f, "configures {log_id}: {configuration}")
            }
            Output::MembersChanged => write!(f, "changes members"),
            Output::ChangeRejected(refused) => write!(f, "refuses the change: {refused}"),
            Output::TransferAborted(aborted) => write!(f, "ends the transfer: {aborted}"),
            Output::SendSnapshot { peer, at_least } => {
                write!(f, "needs a snapshot of {at_least} or later for {peer}")
            }
            Output::Recovered => write!(f, "has recovered"),
            Output::LogIdsAssigned { range } => write!(f, "assigns {range}"),
            Output::NoOp { log_id } => write!(f, "appends no-op {log_id}"),
            Output::ProposalRejected(refused) => write!(f, "refuses the proposal: {refused}"),
            Output::ReadQueued(round) => write!(f, "queues the read for round {}", round.0),
            Output::ReadRejected(refused) => write!(f, "refuses the read: {refused}"),
            Output::ReadsReady { round, index } => {
                write!(f, "reads up to round {} at index {index}", round.0)
            }
            Output::Commit(index) => write!(f, "commits {index}"),
            Output::SoftStateChanged(to) => write!(f, "becomes {to}"),
            Output::ResetTimer(timer) => write!(f, "restarts {timer}"),
        }
    }
}
