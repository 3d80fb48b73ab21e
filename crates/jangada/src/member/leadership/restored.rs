//! The first election of a restored cluster (`docs/internals/histories.md`).
//!
//! Members are restored one by one, at different times. Their logs must begin with the same log ID,
//! so that ID follows from the backup alone, and carries the backup's fingerprint in its term. The
//! date of the new [history](jangada_raft::Term::history) comes from the clock of the first member
//! that can win an election.
//!
//! Invariants:
//! 1. No member becomes a candidate in the history of the backup's log ID.
//! 2. A member that has nothing but its backup neither votes for a member that has nothing but
//!    another, nor follows a leader that has begun with another.

use jangada_net::PeerMessage;
use jangada_raft::{Input, LogId, Message, NodeId, Timer};

use crate::machine::StateMachine;
use crate::member::{Member, StopReason};

impl<M: StateMachine> Member<M> {
    /// The log ID of this member's backup, while it has no entry after that.
    fn backup(&self) -> Option<LogId> {
        Some(self.raft.last_log_id()).filter(|last| last.is_restored())
    }

    /// Whether this member was restored, and knows of no member that has dated the history.
    pub(super) fn awaits_date(&self) -> bool {
        self.backup().is_some_and(|backup| backup.term.history() == self.raft.term().history())
    }

    /// Dates the history before a campaign that needs no other member's vote.
    pub(super) fn date_history_if_alone(&mut self) {
        if self.awaits_date() && self.raft.configuration().is_quorum(|voter| voter == self.id) {
            self.date_history();
        }
    }

    /// Dates the history and campaigns again, in place of counting a pre-vote. A member that is
    /// started late gets no pre-vote, so it keeps its low term and deposes no leader.
    pub(super) fn date_history_after_grant(&mut self) {
        self.date_history();
        self.timer(Timer::Election);
    }

    fn date_history(&mut self) {
        let term = self.raft.term().after_restore(Some(self.now.wall_ms));
        self.input(Input::RaiseTerm(term));
    }

    /// Whether the message comes from a member that was restored from another backup, and must be
    /// ignored (invariant 2). If that member leads, this one stops.
    pub(in crate::member) fn rejects_other_backup(
        &mut self,
        from: NodeId,
        message: &PeerMessage,
    ) -> bool {
        let Some(own) = self.backup() else { return false };
        let is_other = |last: LogId| last.is_restored() && last != own;
        match message {
            PeerMessage::Raft(Message::PreVoteRequest(request)) => is_other(request.last),
            PeerMessage::Raft(Message::VoteRequest(request)) => is_other(request.last),
            // A leader of this backup has committed an entry after it before it answers a read.
            PeerMessage::ReadIndexResponse { index: Some(index), .. } => *index <= own.index,
            PeerMessage::Append { request, .. }
                if is_other(request.range.prev) || request.range.last < own.index =>
            {
                self.stop_with(StopReason::OtherBackup { leader: from });
                true
            }
            _ => false,
        }
    }
}
