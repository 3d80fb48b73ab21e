//! Finds out which commands a change of leader has lost, so that they can be sent again.
//!
//! A leader appends a forwarded command only in the term that the message names. Terms never fall
//! along the log. So a member that applies an entry of a later term, and has not applied the
//! command by then, knows that it will never be committed:
//!
//! ```text
//! member 2 forwards a and b to member 1, for term 4; member 1 replicates a, and freezes
//! member 3 wins term 5, and commits:   ... (4, a) (5, no-op)
//! member 2 applies a, and then the no-op; it forwards b to member 3, for term 5
//! ```
//!
//! The same holds for the commands that a deposed leader has appended itself.
//!
//! Invariants:
//! 1. A command is lost only if this member has applied every entry since it was sent. A snapshot
//!    may hide it, so the member gives up then.
//! 2. Commands keep their order. New ones wait for the fate of those from an earlier term, and one
//!    that a later command has overtaken is not sent again.

use std::collections::{BTreeMap, BTreeSet};

use jangada_net::Proposal;
use jangada_raft::Term;

use crate::member::Effect;

/// This member's commands that may be in some log, and that it has not applied.
#[derive(Debug, Default)]
pub(in crate::member) struct Unresolved {
    /// The only term in which these commands can have been appended.
    term: Term,
    /// The commands by their sequence numbers.
    attempts: BTreeMap<u64, Attempt>,
    /// The sum of their payloads.
    bytes: u64,
    /// Whether an entry of a later term has been applied, so that they are all lost.
    is_lost: bool,
    /// The sequence numbers of recent commands that their callers have bound to a term.
    bound: BTreeSet<u64>,
    /// The callers of the commands up to this sequence number no longer wait.
    given_up: u64,
    /// The term in which this member leads.
    pub(super) leads_in: Option<Term>,
}

#[derive(Debug)]
struct Attempt {
    proposal: Proposal,
    /// Whether the receiver has answered that it does not lead.
    is_refused: bool,
}

impl Unresolved {
    pub(in crate::member) fn bind(&mut self, sequence: u64) {
        self.bound.insert(sequence);
    }

    pub(super) fn is_bound(&self, sequence: u64) -> bool {
        self.bound.contains(&sequence)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Keeps a copy of a command that can be appended only in `term`.
    pub(super) fn track(&mut self, term: Term, proposal: Proposal) {
        assert!(!self.has_lost(), "lost commands are taken before others are sent");
        let sequence = proposal.proposal_id.sequence;
        if sequence <= self.given_up {
            return;
        }
        self.term = self.term.max(term);
        self.is_lost = false;
        self.bytes += proposal.payload.len() as u64;
        let before = self.attempts.insert(sequence, Attempt { proposal, is_refused: false });
        assert!(before.is_none(), "member invariant 3: one attempt at a time");
    }

    /// Whether new commands must wait, although the member is in `term` (invariant 2).
    pub(super) fn precedes(&self, term: Term) -> bool {
        !self.attempts.is_empty() && self.term < term
    }

    /// Takes the replies of a batch, whose last entry has the term `applied`.
    pub(in crate::member) fn batch_applied<R>(&mut self, effects: &[Effect<R>], applied: Term) {
        if self.attempts.is_empty() {
            return;
        }
        for effect in effects {
            if let Effect::Reply { sequence, .. } = effect {
                while self.pop_up_to(*sequence).is_some() {}
            }
        }
        self.is_lost = self.term < applied;
    }

    pub(in crate::member) fn has_lost(&self) -> bool {
        self.is_lost && !self.attempts.is_empty()
    }

    /// Takes the commands that are known to be lost, in order.
    pub(super) fn take_lost(&mut self) -> Vec<Proposal> {
        let pop = || self.has_lost().then(|| self.pop_up_to(u64::MAX))?;
        std::iter::from_fn(pop).map(|attempt| attempt.proposal).collect()
    }

    /// Ends the attempt in `term`, which has had no effect. Returns false for an earlier attempt,
    /// whose failure says nothing about the present one.
    pub(super) fn withdraw(&mut self, term: Term, sequence: u64) -> bool {
        if term != self.term {
            return false;
        }
        let Some(attempt) = self.attempts.remove(&sequence) else { return false };
        self.bytes -= attempt.proposal.payload.len() as u64;
        true
    }

    /// Notes that the attempt in `term` has met no leader. The command waits for the next one.
    pub(super) fn refused(&mut self, term: Term, sequence: u64) {
        if let Some(attempt) = self.attempts.get_mut(&sequence).filter(|_| term == self.term) {
            attempt.is_refused = true;
        }
    }

    /// Drops the commands up to `sequence_max`, whose time is up. Returns those that are not in
    /// doubt.
    pub(super) fn expire(&mut self, sequence_max: u64) -> Vec<u64> {
        self.given_up = self.given_up.max(sequence_max);
        self.bound = self.bound.split_off(&(sequence_max + 1));
        let is_lost = self.is_lost;
        let expired = std::iter::from_fn(|| self.pop_up_to(sequence_max));
        let failed = expired.filter(|attempt| attempt.is_refused || is_lost);
        failed.map(|attempt| attempt.proposal.proposal_id.sequence).collect()
    }

    /// Drops all commands, because the member cannot follow their fate (invariant 1).
    pub(in crate::member) fn give_up(&mut self) {
        self.attempts.clear();
        self.bytes = 0;
    }

    fn pop_up_to(&mut self, sequence_max: u64) -> Option<Attempt> {
        let attempt = self.attempts.first_entry().filter(|first| *first.key() <= sequence_max)?;
        let attempt = attempt.remove();
        self.bytes -= attempt.proposal.payload.len() as u64;
        Some(attempt)
    }
}
