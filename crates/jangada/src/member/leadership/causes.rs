//! Logs why each election happens: on the candidate, or for a transfer on the former leader.

use std::fmt;

use jangada_raft::{NodeId, Term};

use crate::machine::StateMachine;
use crate::member::Member;

/// An election that a member has begun, as the candidate or as the leader that hands over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Election {
    /// The term in which the candidate campaigns.
    pub term: Term,
    /// The candidate.
    pub candidate: NodeId,
    cause: Cause,
}

impl Election {
    /// Why it has begun, in words.
    #[must_use]
    pub fn cause(&self) -> impl fmt::Display + use<> {
        self.cause
    }

    /// Whether an operator's action or setting has caused it, and no fault.
    #[must_use]
    pub fn is_planned(&self) -> bool {
        matches!(
            self.cause,
            Cause::Requested { .. } | Cause::Stopping | Cause::Removed | Cause::Priority
        )
    }
}

/// Why an election begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::member) enum Cause {
    NoLeaderYet,
    Silence { leader: NodeId, silent_us: u64 },
    Disconnected { leader: NodeId },
    SteppedDown,
    Requested { by: NodeId },
    Stopping,
    Removed,
    Priority,
    Quarantined,
    StalledDisk,
    FullDisk,
    StalledMachine,
    SlowDisk { own_us: u64, others_us: u64 },
    SlowAnswers { leader_us: u64, quorum_us: u64 },
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Cause::NoLeaderYet => write!(f, "this member has had no leader since its start"),
            Cause::Silence { leader, silent_us } => {
                write!(f, "the leader {leader} has been silent for {} ms", silent_us / 1000)
            }
            Cause::Disconnected { leader } => {
                write!(f, "the connection to the leader {leader} has broken")
            }
            Cause::SteppedDown => write!(f, "this member has stepped down, and has no successor"),
            Cause::Requested { by } => {
                write!(f, "a caller on member {by} has asked for a transfer")
            }
            Cause::Stopping => write!(f, "the leader is about to stop"),
            Cause::Removed => write!(f, "the leader is no voter any more"),
            Cause::Priority => write!(f, "a member has a higher priority than the leader"),
            Cause::Quarantined => write!(f, "the leader is quarantined"),
            Cause::StalledDisk => write!(f, "a write to the leader's log has stalled"),
            Cause::FullDisk => write!(f, "the leader's disk is full"),
            Cause::StalledMachine => write!(f, "the leader's state machine has stalled"),
            Cause::SlowDisk { own_us, others_us } => write!(
                f,
                "the leader's disk is slow: it syncs in {} ms, and the others in {} ms",
                own_us / 1000,
                others_us / 1000
            ),
            Cause::SlowAnswers { leader_us, quorum_us } => write!(
                f,
                "the leader's CPU or network is slow: it answers in {} ms, and the others in {} ms",
                leader_us / 1000,
                quorum_us / 1000
            ),
        }
    }
}

impl<M: StateMachine> Member<M> {
    /// Logs why this member has become a candidate, unless its leader has asked for that.
    pub(in crate::member) fn report_campaign(&mut self) {
        if self.transfers.was_asked_for(self.raft.term()) {
            return;
        }
        let contact_us = self.connections.leader_contact_us.unwrap_or(self.now.monotonic_us);
        let cause = match self.leader_last {
            None => Cause::NoLeaderYet,
            Some((_, leader)) if leader == self.id => Cause::SteppedDown,
            Some((_, leader)) if !self.connections.is_answering(leader) => {
                Cause::Disconnected { leader }
            }
            Some((_, leader)) => {
                Cause::Silence { leader, silent_us: self.now.monotonic_us - contact_us }
            }
        };
        self.report_election(self.id, self.raft.term(), cause);
    }

    /// Logs why this leader asks `to` to campaign, unless it only repeats that.
    pub(in crate::member) fn report_transfer(&mut self, to: NodeId) {
        if let Some(cause) = self.transfers.take_cause(to) {
            self.report_election(to, Term(self.raft.term().0 + 1), cause);
        }
    }

    /// One failed host causes thousands of elections in hosted groups, so those are details.
    fn report_election(&mut self, candidate: NodeId, term: Term, cause: Cause) {
        self.last_election = Some(Election { term, candidate, cause });
        let term = term.0;
        match self.group_name() {
            None => tracing::info!(%candidate, term, %cause, "an election begins"),
            Some(group) => tracing::debug!(group, %candidate, term, %cause, "an election begins"),
        }
    }
}
