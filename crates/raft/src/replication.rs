//! Log replication (§5.3) and commitment (§5.3, §5.4.2), for leader and follower.
//!
//! Invariants:
//!
//! 1. A leader never drops or replaces an entry of its own log (Leader Append-Only, figure 3).
//! 2. A follower truncates only from the first entry that *differs*. A delayed or duplicate request
//!    may end before the log does. Truncating there would drop entries that were acknowledged, and
//!    perhaps committed.
//! 3. No member drops a committed entry, nor an entry that the current leader is known to have.
//! 4. A follower acknowledges entries that are durable *and* verified against the current leader.
//! 5. A leader counts itself by its durable index, like any other voter. It may commit an entry
//!    before its own disk has it, because durability on a quorum is enough (thesis §10.2.1).
//! 6. Only entries of the leader's own term are counted (§5.4.2, figure 8).
//!
//! # Finding the last common entry
//!
//! A follower that does not hold the leader's `prev` responds with a hint: its last entry before
//! `prev` whose term is not above that of `prev`. Later entries cannot match, because terms never
//! decrease along a log:
//!
//! ```text
//! index      1  2  3  4  5  6  7  8
//! leader     1  1  1  3  3  3  3  6      prev = (7, term 3)
//! follower   1  1  1  2  2  5  5         (7, 5) conflicts; 6 is of term 5 too; hint = (5, term 2)
//! ```
//!
//! The leader does the same with the hint. Its last entry at or before 5 whose term is at most 2 is
//! (3, term 1), so the next probe starts at 4 and matches. Every round trip skips whole terms on
//! both sides.

use crate::contract::{
    AppendOutcome, AppendRequest, AppendResponse, Configuration, Heartbeat, HeartbeatResponse,
    Index, LogId, LogIdRange, Message, NodeId, Output, ReadRound, RejectReason, SendCredit,
    WriteNumber,
};
use crate::raft::Raft;
use crate::role::{Leader, PendingAck, Role};

/// The most terms in one send credit. Logs usually have few. The limit keeps the message's header
/// small for a peer that missed a thousand elections.
const CREDIT_TERM_STARTS_MAX: usize = 64;

/// The most configurations in one send credit. They are rare, and each may be as large as several
/// entries.
const CREDIT_CONFIGURATIONS_MAX: usize = 8;

impl Raft {
    /// Appends `entries` commands of `bytes` bytes to the log, or rejects them.
    pub(crate) fn propose(&mut self, entries: u64, bytes: u64, out: &mut Vec<Output>) {
        assert!(entries > 0, "a proposal holds a command");
        let term = self.term();
        let bytes_max = self.limits.uncommitted_bytes_max;
        let believed = self.leader();
        let rejection = self.rejects_proposals();
        let Role::Leader(Leader { uncommitted, .. }) = &mut self.role else {
            out.push(Output::ProposalRejected(RejectReason::NotLeader(believed)));
            return;
        };
        if let Some(refused) = rejection {
            out.push(Output::ProposalRejected(refused));
            return;
        }
        if !uncommitted.has_room_for(bytes, bytes_max) {
            mark!(proposal_refused_as_busy);
            out.push(Output::ProposalRejected(RejectReason::Busy));
            return;
        }
        let prev = self.log.last_log_id();
        let last = Index(prev.index.0 + entries);
        uncommitted.add(last, bytes, bytes_max);
        let range = LogIdRange::of_term(prev, term, last);
        out.push(Output::LogIdsAssigned { range: range.clone() });
        self.append(range, out);
    }

    /// The no-op that starts a term (§8) also commits the entries of earlier terms. A later one
    /// lets a peer recover (`recovery.rs`).
    pub(crate) fn append_no_op(&mut self, out: &mut Vec<Output>) {
        let prev = self.log.last_log_id();
        let log_id = LogId { index: prev.index.next(), term: self.term() };
        out.push(Output::NoOp { log_id });
        self.append(LogIdRange::of_term(prev, log_id.term, log_id.index), out);
    }

    /// Gives every peer a send credit for what it lacks.
    ///
    /// Called only on a flush. Proposals that arrive together are thus sent together, and a commit
    /// index that rises several times in one iteration is sent once.
    pub(crate) fn flush_credits(&mut self, out: &mut Vec<Output>) {
        let term = self.term();
        let Raft { role, log, limits, commit_index, membership, .. } = self;
        let Role::Leader(leader) = role else { return };
        let commit = *commit_index;
        for (peer, progress) in &mut leader.peers {
            let Some(offer) = progress.offer(log.last_index(), commit, limits) else { continue };
            // Purged entries cannot be sent: the peer needs a snapshot. A removed member is not
            // worth one, because the whole state would only tell it that it was removed.
            let start = log.start().index;
            if offer.prev < start && leader.departing.contains_key(peer) {
                mark!(departing_member_gets_no_snapshot);
                continue;
            }
            if offer.prev < start {
                progress.become_snapshot();
                out.push(Output::SendSnapshot { peer: *peer, at_least: start });
                continue;
            }
            let among = membership.within(offer.prev, offer.last);
            let last = among
                .get(CREDIT_CONFIGURATIONS_MAX)
                .map_or(offer.last, |(next, _)| next.previous());
            let range = log.range(offer.prev, last, CREDIT_TERM_STARTS_MAX);
            assert!(range.last <= log.last_index(), "a leader sends what it has");
            progress.granted(commit);
            let bytes_max = offer.bytes_max;
            out.push(Output::SendCredit(SendCredit {
                peer: *peer,
                term,
                bytes_max,
                commit,
                configurations: membership.within(offer.prev, range.last).to_vec(),
                range,
            }));
        }
    }

    pub(crate) fn sent(&mut self, peer: NodeId, last: Index, bytes: u64) {
        let end = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        assert!(last <= end, "a leader sends what it has");
        if let Some(progress) = leader.peers.get_mut(&peer) {
            progress.sent(last, bytes);
        }
    }

    pub(crate) fn unreachable(&mut self, peer: NodeId) {
        let start = self.log.start().index;
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.peers.get_mut(&peer) {
            progress.lose(start);
        }
    }

    pub(crate) fn hear_peer(&mut self, from: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.peers.get_mut(&from) {
            progress.hear();
        }
    }

    pub(crate) fn handle_append_response(
        &mut self,
        from: NodeId,
        outcome: &AppendOutcome,
        out: &mut Vec<Output>,
    ) {
        let Raft { role, log, .. } = self;
        let Role::Leader(leader) = role else { return };
        let Some(progress) = leader.peers.get_mut(&from) else { return };
        match *outcome {
            // A recovering peer may know more committed entries than a deposed leader has. Its
            // response does not count.
            AppendOutcome::Match(index) if progress.recovery().is_some() => {
                progress.advance(index.min(log.last_index()), log.start().index);
            }
            AppendOutcome::Match(index) => {
                assert!(index <= log.last_index(), "a follower acknowledges what the leader has");
                if progress.advance(index, log.start().index) {
                    self.advance_commit(out);
                }
            }
            AppendOutcome::Conflict { rejected_index, hint } => {
                // A hint before the log's start means that the peer does not hold the entry at the
                // start either. That entry's term is not above the probe's, so it would have been
                // the better hint.
                let is_purged = hint.index < log.start().index;
                let guess = if is_purged { hint } else { log.find_conflict_by_term(hint) };
                progress.regress(rejected_index, guess.index);
            }
        }
    }

    pub(crate) fn handle_heartbeat_response(
        &mut self,
        from: NodeId,
        round: ReadRound,
        out: &mut Vec<Output>,
    ) {
        let (start, last) = (self.log.start().index, self.log.last_index());
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&from) else { return };
        progress.answer(start, last);
        progress.confirm(round);
        self.advance_reads(out);
    }

    pub(crate) fn persisted(&mut self, write: WriteNumber, last: LogId, out: &mut Vec<Output>) {
        let before = self.stable.durable_index();
        self.stable.persisted(write, last, &self.log);
        self.count_own_vote(out);
        if before < self.stable.durable_index() {
            self.advance_commit(out);
        }
    }

    /// Raises the commit index to the last entry that is durable on a quorum.
    ///
    /// Only entries of the current term are counted (§5.4.2). An older entry on a quorum can still
    /// be overwritten by a leader that never had it. In figure 8, S1 leads term 4:
    ///
    /// ```text
    ///   index   1  2  3
    ///   S1      1  2  4      entry 2 of term 2 is on S1, S2 and S3 ...
    ///   S2      1  2
    ///   S3      1  2
    ///   S4      1
    ///   S5      1  3         ... but S5 may yet win term 5 with S3's vote, and overwrite it
    /// ```
    ///
    /// Once entry 3 of term 4 is on three members, S5 can no longer win, and entry 2 is committed
    /// as well.
    pub(crate) fn advance_commit(&mut self, out: &mut Vec<Output>) {
        let Role::Leader(Leader { peers, term_start, uncommitted, .. }) = &mut self.role else {
            return;
        };
        let own = self.stable.durable_index();
        let durable = Index(self.membership.current().quorum_value(|id| {
            if id == self.id {
                return own.0;
            }
            peers.get(&id).map_or(0, |peer| peer.match_index().0)
        }));
        if durable <= self.commit_index {
            return;
        }
        if durable < *term_start {
            mark!(older_term_not_committed_by_counting);
            return;
        }
        assert!(self.log.term_at(durable) == Some(self.hard_state.term), "invariant 10");
        uncommitted.commit(durable);
        self.commit_to(durable, out);
    }

    /// Whether the leader knows every entry that was committed before its term (thesis §6.4).
    pub(crate) fn has_committed_in_its_term(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.term_start <= self.commit_index
    }

    pub(crate) fn append(&mut self, range: LogIdRange, out: &mut Vec<Output>) {
        let last_before = self.log.last_index();
        assert!(range.prev.index == last_before, "invariant 11: a leader only appends");
        self.log.splice(&range);
        self.write(Some(range), last_before, out);
    }
}

impl Raft {
    /// `AppendEntries`, receiver rules 2 to 5 of figure 2, for equal terms.
    ///
    /// A request says that the leader's log holds this range, and how far the leader has committed.
    /// Both stay true throughout the term, however late and often the request arrives:
    ///
    /// ```text
    ///   index        1  2  3  4  5
    ///   log          1  1  1  2  2      the leader of term 2 has 1 1 1 2 2 2
    ///   late request       [1  2]       the log holds these entries, so nothing is dropped
    /// ```
    pub(crate) fn handle_append_request(
        &mut self,
        from: NodeId,
        request: AppendRequest,
        out: &mut Vec<Output>,
    ) {
        let AppendRequest { range, commit, configurations, .. } = request;
        assert!(range.is_well_formed(), "the range of an append is well-formed");
        assert!(range.last_log_id().term <= self.term(), "a leader has no later term's entries");
        // Every leader's log has the committed entries, so that part of the request is known to
        // match. This log may even have been purged there, and could not tell.
        let known = self.commit_index.min(range.last);
        let range = if range.prev.index < known { range.after(known) } else { range };
        if self.commit_index <= range.prev.index && !self.log.holds(range.prev) {
            if range.prev.index == self.commit_index && self.recovering.is_some() {
                mark!(former_leader_ignored_while_recovering);
                return;
            }
            return self.reject_append(from, range.prev, out);
        }
        if self.commit_index <= range.prev.index
            && let Some(first) = self.log.first_difference(&range)
        {
            self.take_entries(range.after(first.previous()), configurations, out);
        }
        let commit_before = self.commit_index;
        self.verify(range.last, commit, out);
        // An append that contains nothing new but the commit index needs no response, because
        // everything else in it was acknowledged. If that acknowledgement was lost, the leader asks
        // again. By then, the commit index is no longer new.
        let Role::Follower(follower) = &mut self.role else { return };
        let only_commit = range.is_empty() && range.last <= follower.acknowledged;
        if only_commit && commit_before < self.commit_index {
            mark!(piggybacked_commit_not_acknowledged);
            return;
        }
        follower.pending_ack = PendingAck::Due;
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: &Heartbeat,
        out: &mut Vec<Output>,
    ) {
        // A heartbeat's commit index covers only entries that this member has acknowledged, so it
        // verifies them. Otherwise a restarted member would learn of the commit only with the next
        // append.
        //
        // A member that may have lost acknowledged entries cannot rely on this. A disk restored
        // from an older image loses them silently, and may hold others at their indexes. An entry
        // of the leader's term rules that out (Log Matching, §5.3).
        let acknowledged = self.stable.durable_index();
        let lost = self.recovering.is_some();
        assert!(
            heartbeat.commit <= acknowledged || lost,
            "invariant 12: what was acknowledged is durable"
        );
        let may_differ = self.log.last_log_id().term != heartbeat.term;
        let verified = if lost || may_differ { Index(0) } else { heartbeat.commit };
        self.verify(verified, heartbeat.commit, out);
        self.note_recover_to(heartbeat.recover_to);
        let term = self.term();
        let message = Message::HeartbeatResponse(HeartbeatResponse {
            term,
            round: heartbeat.round,
            recovering: self.recovering,
        });
        out.push(Output::Send { to: from, message });
    }

    /// Acknowledges entries that are both verified and durable, because the leader counts them
    /// towards a commit. Durable entries that were not verified may be another leader's. Verified
    /// entries that are not durable may be lost in a crash. The response is sent if it is new to
    /// the leader, or if the leader waits for it. One message covers all appends and writes since
    /// the last flush.
    pub(crate) fn flush_acknowledgement(&mut self, out: &mut Vec<Output>) {
        let term = self.term();
        let durable = self.stable.durable_index();
        // An acknowledged entry must stay for the rest of the leader's term, so the term must be
        // durable first.
        let term_is_durable = self.stable.is_hard_state_durable();
        let Role::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader.filter(|_| term_is_durable) else { return };
        let index = follower.verified.min(durable);
        let settles = follower.pending_ack == PendingAck::Due && follower.verified <= durable;
        // Until a reset log is written, there is nothing that the leader could use.
        let is_begun = self.log.start().index <= index;
        let news =
            follower.pending_ack == PendingAck::Due && follower.acknowledged < index && is_begun;
        if !settles && !news {
            return;
        }
        if settles {
            follower.pending_ack = PendingAck::Sent;
        }
        assert!(follower.acknowledged <= index, "invariant 12: an acknowledgement is kept");
        follower.acknowledged = index;
        let outcome = AppendOutcome::Match(index);
        let message =
            Message::AppendResponse(AppendResponse { term, outcome, recovering: self.recovering });
        out.push(Output::Send { to: leader, message });
    }

    /// Rule 2: the log does not hold `probe`. The response is sent at once, with a hint (see
    /// above).
    fn reject_append(&mut self, to: NodeId, probe: LogId, out: &mut Vec<Output>) {
        assert!(self.commit_index < probe.index, "leader completeness: committed entries are held");
        let limit = LogId { index: probe.index.previous(), term: probe.term };
        let hint = self.log.find_conflict_by_term(limit);
        assert!(self.commit_index <= hint.index, "leader completeness: logs part after the commit");
        let outcome = AppendOutcome::Conflict { rejected_index: probe.index, hint };
        let message = Message::AppendResponse(AppendResponse {
            term: self.term(),
            outcome,
            recovering: self.recovering,
        });
        out.push(Output::Send { to, message });
    }

    /// Rules 3 and 4: drops conflicting entries and appends new ones.
    fn take_entries(
        &mut self,
        range: LogIdRange,
        configurations: Vec<(Index, Configuration)>,
        out: &mut Vec<Output>,
    ) {
        let Role::Follower(follower) = &self.role else { return };
        let last_before = self.log.last_index();
        if range.prev.index < last_before {
            mark!(conflicting_suffix_dropped);
            assert!(self.commit_index <= range.prev.index, "invariant 13: committed entries stay");
            assert!(follower.verified <= range.prev.index, "invariant 11: a leader only appends");
        }
        self.log.splice(&range);
        self.splice_configurations(&range, configurations, out);
        self.write(Some(range), last_before, out);
    }

    /// Rule 5: the log equals the leader's up to `index`, and the leader has committed up to
    /// `commit`.
    ///
    /// The commit index is limited by what was verified. The log's end would be wrong:
    ///
    /// ```text
    ///   index      1  2  3
    ///   leader     1  3  3      has committed 3
    ///   follower   1  2  2      receives prev = (1, term 1), no entries, commit 3
    /// ```
    ///
    /// The follower does have an entry 3, but the leader has a different one.
    fn verify(&mut self, index: Index, commit: Index, out: &mut Vec<Output>) {
        let Role::Follower(follower) = &mut self.role else { return };
        follower.verified = follower.verified.max(index);
        let commit = commit.min(follower.verified);
        self.commit_to(commit, out);
    }
}

impl Raft {
    pub(crate) fn commit_to(&mut self, index: Index, out: &mut Vec<Output>) {
        if index <= self.commit_index {
            return;
        }
        assert!(index <= self.log.last_index(), "invariant 3: what is committed is in the log");
        self.commit_index = index;
        out.push(Output::Commit(index));
    }
}
