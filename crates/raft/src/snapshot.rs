//! Snapshots (§7, thesis §5).
//!
//! The driver creates, sends and installs snapshots, and purges the log ([`Raft::purge`]).
//!
//! Unlike in figure 13, a snapshot has its own connection, and may take minutes while heartbeats
//! continue:
//!
//! ```text
//! leader                          its driver           the peer's driver        peer
//!   (the peer needs purged entries)
//!   SendSnapshot{peer, 7} ------>  creates one of 9
//!                                  -------------------> installs it, durably,
//!                                                       in the state machine
//!                                                       SnapshotInstalled{9} -> Write{reset to 9}
//!   SnapshotDelivered{peer, 9} <-- <------------------- done
//!   SendCredit{after 9, ...}                                                    Commit(9)
//! ```
//!
//! # The log after an installation
//!
//! There are three cases. The first two are rules 6 and 7 of figure 13:
//!
//! ```text
//!   snapshot up to (4, term 2)
//!
//!   log   1 1 2 2 3      holds the entry: nothing is dropped, since 5 may have been acknowledged;
//!                        only the commit index rises to 4
//!   log   1 1            ends earlier, or
//!   log   1 1 1 1 1      has another entry there, so later entries are useless, too:
//!                        reset to start after 4
//!   log   1 1 2 2 3      has already committed 4 or more: ignored
//! ```
//!
//! The state machine holds the snapshot durably *before* the module receives the report. If a crash
//! prevents the log's write, the driver resets the log at the next start.
//!
//! # The term comes first
//!
//! A member that knows an entry to be committed must not follow a leader that was deposed before
//! that commit. It would acknowledge the entry to a leader that has a different one in its place.
//!
//! ```text
//!   5 members; 1 leads term 5 and has written (7, term 5), which no other member has
//!   2 leads term 7 and commits (7, term 4) with 3 and 4
//!   5 learns of term 7, receives a snapshot up to (7, term 4), crashes before its term is durable,
//!   and restarts in term 5: its log up to 7 differs from 1's
//! ```
//!
//! Therefore a driver installs a snapshot only when the term of its sender, or a later one, is
//! durable at the receiver ([`Raft::is_hard_state_durable`]).
//!
//! Invariants:
//!
//! 1. At most one snapshot per peer is in progress, until the driver reports its end.
//! 2. A snapshot never replaces or contradicts an entry that is committed here.
//! 3. A leader never resets its log: it holds all committed entries (Leader Completeness).

use crate::contract::{Configuration, Index, LogId, LogIdRange, NodeId, Output, Write};
use crate::log::Log;
use crate::raft::Raft;
use crate::role::{Leader, Role};

impl Raft {
    /// The peer has installed a snapshot that covers `last`, so replication continues right after
    /// it. If the log was purged past that meanwhile, the next flush requests another snapshot.
    ///
    /// The peer's log counts only after an acknowledgement, as always.
    pub(crate) fn snapshot_delivered(&mut self, peer: NodeId, last: Index) {
        assert!(last <= self.commit_index, "a snapshot covers only what is committed");
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.peers.get_mut(&peer) {
            progress.deliver(last);
        }
    }

    /// The driver could not deliver the snapshot, or cannot tell.
    pub(crate) fn snapshot_failed(&mut self, peer: NodeId) {
        let start = self.log.start().index;
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.peers.get_mut(&peer) {
            progress.fail(start);
        }
    }
}

impl Raft {
    /// The state machine holds a snapshot that covers `last`.
    pub(crate) fn snapshot_installed(
        &mut self,
        last: LogId,
        configuration: Configuration,
        out: &mut Vec<Output>,
    ) {
        if last.index <= self.commit_index {
            mark!(snapshot_without_news_ignored);
            // The terms of purged entries are no longer known.
            let term = self.log.term_at(last.index);
            assert!(term.is_none_or(|term| term == last.term), "snapshot invariant 2");
            return;
        }
        assert!(last.term <= self.term(), "invariant 1: the term of a snapshot comes first");
        if self.log.holds(last) {
            mark!(snapshot_of_what_is_held);
            return self.commit_installed(last.index, out);
        }
        assert!(!matches!(self.role, Role::Leader(_)), "snapshot invariant 3");
        mark!(log_reset);
        // A candidate must not continue with a log other than the one for which it requested votes.
        if !matches!(self.role, Role::Follower(_)) {
            self.become_follower(self.term(), None, out);
        }
        self.reset_log(last, configuration, out);
        self.commit_installed(last.index, out);
    }

    /// Drops the whole log and starts a new one after `last`.
    fn reset_log(&mut self, last: LogId, configuration: Configuration, out: &mut Vec<Output>) {
        let range = LogIdRange::empty(last);
        self.log = Log::new(&range);
        let number = self.stable.write_reset(self.hard_state, last.index);
        out.push(Output::Write(Write {
            number,
            hard_state: self.hard_state,
            range: Some(range),
            reset: Some(Box::new(configuration.clone())),
        }));
        if self.membership.restart(configuration) {
            out.push(Output::MembersChanged);
        }
    }

    /// The log holds `last`, which is committed. Every later leader has that entry, and so has the
    /// current one (Leader Completeness, §5.4.3).
    fn commit_installed(&mut self, last: Index, out: &mut Vec<Output>) {
        match &mut self.role {
            Role::Follower(follower) => {
                follower.verified = match self.log.start().index == last {
                    true => last,
                    false => follower.verified.max(last),
                };
            }
            Role::Leader(Leader { uncommitted, .. }) => uncommitted.commit(last),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        self.commit_to(last, out);
    }
}
