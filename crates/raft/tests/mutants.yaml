# Mutants of the consensus module. `lab/mutants/src/mutant.rs` describes the form.
finders: [random schedules, core world, model checker, tally world, store world]
mutants:

- name: older_term_commits_by_counting
  bug: A leader commits an entry of an earlier term because a majority holds it
  seen: "LogCabin #44, many"
  edits:
  - file: crates/raft/src/replication.rs
    before: durable < *term_start
    after: "false"

- name: older_term_commits_by_counting_unseen
  bug: The same, without the assertion next to it
  seen: as above
  finders: [core world, model checker, tally world, store world]
  edits:
  - file: crates/raft/src/replication.rs
    before: durable < *term_start
    after: "false"
  - file: crates/raft/src/replication.rs
    before: assert!(self.log.term_at(durable) == Some(self.hard_state.term), "invariant 10");
    after: ""

- name: follower_commits_to_its_end
  bug: A follower commits up to its last entry instead of the last one verified
  seen: "Scylla #9965, copycat #266"
  edits:
  - file: crates/raft/src/replication.rs
    before: commit.min(follower.verified)
    after: commit.min(self.log.last_index())

- name: follower_trusts_its_whole_log
  bug: A follower takes its whole log as verified by an append of part of it
  seen: "Scylla #9965"
  edits:
  - file: crates/raft/src/replication.rs
    before: follower.verified.max(index)
    after: follower.verified.max(self.log.last_index())

- name: repeated_append_truncates
  bug: A repeated append truncates the entries after it
  seen: async-raft
  edits:
  - file: crates/raft/src/replication.rs
    before: self.log.first_difference(&range)
    after: (!range.is_empty()).then_some(range.first())

- name: half_is_a_quorum
  bug: Half of the voters count as a quorum
  seen: async-raft
  edits:
  - file: crates/raft/src/quorum.rs
    before: count / 2 + 1
    after: count / 2

- name: commit_below_a_quorum
  bug: One acknowledgement less than a majority commits
  seen: "openraft #1802"
  edits:
  - file: crates/raft/src/quorum.rs
    before: majority(voters.len()) <= voters.iter().filter(|id| bound
    after: majority(voters.len()) - 1 <= voters.iter().filter(|id| bound

- name: longer_log_is_newer
  bug: Logs are compared by index before term
  seen: async-raft
  slow: true
  edits:
  - file: crates/raft/src/log.rs
    before: (own.term, own.index) <= (other.term, other.index)
    after: (own.index, own.term) <= (other.index, other.term)

- name: vote_is_given_before_durable
  bug: A vote is answered before it is durable
  seen: classic, RedisRaft
  edits:
  - file: crates/raft/src/election.rs
    before: out.push(if self.stable.is_hard_state_durable() {
    after: |
      let is_response = !matches!(message, Message::VoteRequest(_));
      out.push(if is_response || self.stable.is_hard_state_durable() {

- name: configuration_is_not_rolled_back
  bug: A configuration is not rolled back with the entries that are truncated
  seen: hashicorp, LogCabin
  edits:
  - file: crates/raft/src/membership.rs
    before: self.logged.extend(news);
    after: |
      self.logged.extend(news);
      if self.logged.len() == kept
          && let Some((index, newest)) = dropped.last()
      {
          self.logged.push((last.min(*index), newest.clone()));
      }

- name: configuration_is_not_reloaded
  bug: The configuration is not reloaded from the log's tail at a restart
  seen: "camunda #57389"
  edits:
  - file: crates/raft/src/raft.rs
    before: let begins_at_first = log.prev.index == Index(0);
    after: |
      let begins_at_first = log.prev.index == Index(0);
      let configurations = Vec::new();

- name: learner_does_not_vote
  bug: A learner refuses to vote though an entry that it lacks has promoted it
  seen: "etcd, camunda #57386"
  edits:
  - file: crates/raft/src/election.rs
    before: let granted = term_permits && !sticky && up_to_date;
    after: |
      let is_voter = self.configuration().is_voter(self.id);
      let granted = term_permits && !sticky && up_to_date && is_voter;
  - file: crates/raft/src/election.rs
    before: let granted = self.may_vote_for(from) && up_to_date;
    after: |
      let is_voter = self.configuration().is_voter(self.id);
      let granted = self.may_vote_for(from) && up_to_date && is_voter;

- name: learner_is_counted
  bug: Learners are counted in the quorum
  seen: "async-raft, camunda #57387"
  edits:
  - file: crates/raft/src/quorum.rs
    before: let incoming = majority_value(&self.voters, &value);
    after: |
      let counted = [&self.voters[..], &self.learners].concat();
      let incoming = majority_value(&counted, &value);

- name: joint_needs_the_new_half_only
  bug: A joint decision needs the new half only
  seen: §6
  slow: true
  edits:
  - file: crates/raft/src/quorum.rs
    before: incoming && outgoing
    after: incoming
  - file: crates/raft/src/quorum.rs
    before: incoming.min(majority_value(&self.outgoing, &value))
    after: incoming

- name: removed_member_may_not_campaign
  bug: A leader removed by an uncommitted entry may not campaign, and no other member can win
  seen: "openraft #2091"
  edits:
  - file: crates/raft/src/membership.rs
    before: self.configuration().is_voter(self.id) || self.committed_configuration().is_voter(self.id)
    after: self.configuration().is_voter(self.id)

- name: joint_is_left_before_it_is_committed
  bug: A joint configuration is left before its entry is committed
  seen: "camunda #60086"
  edits:
  - file: crates/raft/src/membership.rs
    before: if !own_term || !self.is_configuration_committed() {
    after: if !current.is_joint() && (!own_term || !self.is_configuration_committed()) {
  - file: crates/raft/src/membership.rs
    before: |
      assert!(committed, "membership invariant 3: one change at a time");
    after: ""

- name: refused_pre_vote_teaches_no_term
  bug: A rejected pre-vote does not carry the newer term
  seen: "openraft #1796"
  edits:
  - file: crates/raft/src/election.rs
    before: if granted { request.term } else { self.term() }
    after: if granted { request.term } else { Term(request.term.0 - 1) }

- name: leader_without_quorum_stays
  bug: A leader that no quorum answers goes on sending heartbeats
  seen: "openraft #2080"
  edits:
  - file: crates/raft/src/election.rs
    before: "!self.membership.current().is_quorum(heard)"
    after: "false"

- name: late_pre_vote_counts_as_a_vote
  bug: A late pre-vote response counts as a vote
  seen: openraft 511f33c7
  edits:
  - file: crates/raft/src/election.rs
    before: let stands_for = Term(self.term().0 + 1);
    after: |
      let stands_for = Term(self.term().0 + 1);
      if term == self.term()
          && matches!(self.role, Role::Candidate(_))
          && self.stable.is_hard_state_durable()
      {
          return self.count_vote(from, out);
      }

- name: read_before_own_term_commit
  bug: A new leader reads before an entry of its term is committed
  seen: many
  edits:
  - file: crates/raft/src/replication.rs
    before: |
      let Role::Leader(leader) = &self.role else { return false };
      leader.term_start <= self.commit_index
    after: matches!(self.role, Role::Leader(_))

- name: read_round_number_is_reused
  bug: A read round gets the number of an earlier one
  seen: "etcd #20418"
  edits:
  - file: crates/raft/src/read_index.rs
    before: ReadRound(self.newest.0 + 1)
    after: ReadRound(1)

- name: read_quorum_commits
  bug: The quorum that confirms a read commits what the leader holds
  seen: "Scylla #10578"
  edits:
  - file: crates/raft/src/read_index.rs
    before: out.push(Output::ReadsReady { round, index });
    after: |
      out.push(Output::ReadsReady { round, index });
      self.commit_to(self.stable.durable_index(), out);

- name: follower_of_a_later_term_confirms
  bug: A follower's request for a read index counts although the follower is in a later term
  finders: [model checker]
  edits:
  - file: crates/raft/src/read_index.rs
    before: confirmation.term != self.term()
    after: confirmation.term < self.term()

- name: recovering_follower_confirms
  bug: A follower's request for a read index counts although the follower is recovering
  finders: [model checker]
  edits:
  - file: crates/raft/src/read_index.rs
    before: if self.is_recovering() {
    after: if false {

- name: follower_read_before_own_term_commit
  bug: A new leader answers a follower's read before it has committed an entry of its term
  finders: [model checker]
  edits:
  - file: crates/raft/src/read_index.rs
    before: if !self.has_committed_in_its_term() {
    after: if false {

- name: any_follower_is_a_quorum
  bug: A leader answers a follower's read at once although the two are no quorum
  find: cargo test --workspace --test raft the_scripts_hold
  prints: follower_read_needs_no_round
  edits:
  - file: crates/raft/src/read_index.rs
    before: id == self.id || id == from
    after: id == self.id || from != self.id

- name: follower_read_in_joint_configuration
  bug: A leader answers a follower's read at once in a joint configuration
  find: cargo test --workspace --test raft the_scripts_hold
  prints: follower_read_in_joint_configuration_needs_a_round
  edits:
  - file: crates/raft/src/read_index.rs
    before: is_quorum && !configuration.is_joint()
    after: is_quorum

- name: follower_with_lost_entries_confirms
  bug: A follower's request for a read index counts although it shows a rollback
  find: cargo test --workspace --test raft the_scripts_hold
  prints: follower_read_after_rollback_needs_a_round
  edits:
  - file: crates/raft/src/read_index.rs
    before: has_lost_entries || follower.recovery().is_some()
    after: follower.recovery().is_some()

- name: request_from_before_a_recovery_confirms
  bug: A leader counts the request of a follower that it knows to be recovering
  find: cargo test --workspace --test raft the_scripts_hold
  prints: follower_read_after_rollback_needs_a_round
  edits:
  - file: crates/raft/src/read_index.rs
    before: if has_lost_entries ||
    after: if has_lost_entries || false &&

- name: completion_of_overwritten_entries_counts
  bug: A late completion counts for entries that took the place of those written
  seen: etcd rawnode.go
  edits:
  - file: crates/raft/src/stable.rs
    before: write < number && kept < last.index
    after: "false"

- name: completion_names_no_term
  bug: A completion is taken by its index, whatever the term
  seen: etcd rawnode.go
  edits:
  - file: crates/raft/src/stable.rs
    before: let index = match self.overwritten {
    after: |
      let index = match self.overwritten {
          _ if true => last.index.min(log.last_index()),

- name: late_completion_is_taken
  bug: A completion that comes after a newer one is taken
  seen: "openraft #1960"
  edits:
  - file: crates/raft/src/stable.rs
    before: write <= self.durable
    after: "false"

- name: merged_completion_is_dropped
  bug: A completion that stands for several writes is dropped
  seen: "openraft #1960"
  edits:
  - file: crates/raft/src/stable.rs
    before: write <= self.durable
    after: write.0 != self.durable.0 + 1

- name: leader_counts_itself_before_its_disk
  bug: A leader counts itself before its disk is done; a single voter commits at once
  seen: "etcd #14370"
  edits:
  - file: crates/raft/src/replication.rs
    before: let own = self.stable.durable_index();
    after: let own = self.log.last_index();
  - file: crates/raft/src/replication.rs
    before: |
      self.log.splice(&range);
      self.write(Some(range), last_before, out);
    after: |
      self.log.splice(&range);
      self.write(Some(range), last_before, out);
      self.advance_commit(out);

- name: transfer_never_ends
  bug: A transfer of leadership that fails is never given up
  seen: hashicorp GH-570, GH-581
  edits:
  - file: crates/raft/src/transfer.rs
    before: leader.transfer.take().is_none()
    after: "true"

- name: replaced_transfer_target_is_kept
  bug: A transfer that is replaced keeps its first target
  seen: openraft, hashicorp GH-581 in kind
  slow: true
  edits:
  - file: crates/raft/src/transfer.rs
    before: out.push(Output::TransferAborted(TransferAborted::Replaced));
    after: return out.push(Output::TransferAborted(TransferAborted::Replaced));

- name: cut_log_sends_no_snapshot
  bug: The log is purged and no snapshot is sent
  seen: "openraft #1828"
  edits:
  - file: crates/raft/src/replication.rs
    before: |
      progress.become_snapshot();
      out.push(Output::SendSnapshot { peer: *peer, at_least: start });
    after: ""

- name: snapshot_replaces_what_is_committed
  bug: A snapshot is installed over what is committed, also where it is older
  seen: "openraft #1892"
  edits:
  - file: crates/raft/src/snapshot.rs
    before: if last.index <= self.commit_index {
    after: if false {
  - file: crates/raft/src/snapshot.rs
    before: if self.log.holds(last) {
    after: if false {
  - file: crates/raft/src/snapshot.rs
    before: self.reset_log(last, configuration, out);
    after: |
      self.reset_log(last, configuration, out);
      self.commit_index = last.index;

- name: reset_log_counts_at_once
  bug: A log that is reset to a snapshot counts before it is written
  seen: "etcd #18055 in kind"
  finders: [core world, model checker, random schedules]
  edits:
  - file: crates/raft/src/stable.rs
    before: |
      self.durable_index = self.durable_index.min(last.previous());
      self.overwritten = Some((number, self.durable_index));
    after: self.durable_index = last;

- name: lost_window_is_not_noticed
  bug: A full window that was lost is never sent again
  seen: etcd progress
  edits:
  - file: crates/raft/src/progress.rs
    before: State::Replicate(_) if self.match_index < last => {
    after: State::Replicate(_) if false => {

- name: entry_durable_before_its_term
  bug: An entry is durable before its term is
  seen: openraft io ordering
  edits:
  - file: crates/raft/src/raft.rs
    before: |
      let number = self.stable.write(self.hard_state, splice);
      out.push(Output::Write(Write { number, hard_state: self.hard_state, range, reset: None }));
      number
    after: |
      let is_append = range.is_some();
      let hard_state = if is_append { self.stable.hard_state() } else { self.hard_state };
      let number = self.stable.write(hard_state, splice);
      out.push(Output::Write(Write { number, hard_state, range, reset: None }));
      if is_append { self.write_hard_state(out) } else { number }

- name: summons_of_an_older_term_counts
  bug: A late TimeoutNow of an earlier term starts an election
  seen: thesis §3.10
  edits:
  - file: crates/raft/src/step.rs
    before: |
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)
      | Message::AppendResponse(_)
    after: |
      Message::TimeoutNow(_) if self.role() == RoleKind::Follower && self.may_campaign() => {
          return self.campaign_at_once(out);
      }
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)
      | Message::AppendResponse(_)

- name: successor_may_lag
  bug: Leadership is transferred to a member that lacks entries
  seen: thesis §3.10
  edits:
  - file: crates/raft/src/transfer.rs
    before: transfer.timeout_now == TimeoutNowState::Sent || !holds
    after: transfer.timeout_now == TimeoutNowState::Sent

- name: membership_is_older_than_the_snapshot
  bug: A snapshot is installed with a membership older than itself
  seen: "openraft #1808"
  slow: true
  edits:
  - file: crates/raft/src/snapshot.rs
    before: if self.membership.restart(configuration) {
    after: |
      let older = self.configuration().clone();
      if self.membership.restart(older) {

- name: vote_is_asked_for_before_durable
  bug: A candidate requests votes before its own vote is durable
  seen: TigerBeetle, etcd async writes
  edits:
  - file: crates/raft/src/election.rs
    before: out.push(if self.stable.is_hard_state_durable() {
    after: |
      let is_request = matches!(message, Message::VoteRequest(_));
      out.push(if is_request || self.stable.is_hard_state_durable() {

- name: own_vote_counts_before_durable
  bug: The own vote counts before it is durable
  seen: etcd async writes
  edits:
  - file: crates/raft/src/election.rs
    before: |
      let message = Message::VoteRequest(VoteRequest { term, last, transfer });
      self.send_after(after, to, message, out);
      }
    after: |
      let message = Message::VoteRequest(VoteRequest { term, last, transfer });
      self.send_after(after, to, message, out);
      }
      self.count_vote(self.id, out);

- name: two_votes_in_a_term
  bug: A member votes for each candidate that asks
  seen: classic
  edits:
  - file: crates/raft/src/election.rs
    before: Some(vote) => vote == candidate,
    after: Some(_) => true,

- name: vote_is_forgotten_on_stepping_down
  bug: Stepping down within a term forgets the vote
  seen: classic
  edits:
  - file: crates/raft/src/role.rs
    before: if self.hard_state.term < term {
    after: if true {

- name: pre_vote_for_another_term_counts
  bug: A pre-vote for an earlier term counts for the present one
  seen: "raft-rs #83"
  edits:
  - file: crates/raft/src/election.rs
    before: term != stands_for
    after: "false"

- name: pre_vote_raises_the_term
  bug: A pre-vote request raises the term of its receivers
  seen: thesis §9.6
  edits:
  - file: crates/raft/src/election.rs
    before: let sticky = self.withholds_votes();
    after: |
      if self.term() < request.term {
          self.become_follower(request.term, None, out);
      }
      let sticky = self.withholds_votes();

- name: live_leader_is_unprotected
  bug: A member votes although it hears from a leader
  seen: thesis §4.2.3
  edits:
  - file: crates/raft/src/election.rs
    before: follower.stickiness == Stickiness::Withheld
    after: "false"

- name: vote_of_an_older_term_counts
  bug: A vote of an earlier term is counted
  seen: classic
  edits:
  - file: crates/raft/src/step.rs
    before: |
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)
      | Message::AppendResponse(_)
    after: |
      Message::VoteResponse(response)
          if response.granted && self.role() == RoleKind::Candidate =>
      {
          return self.count_vote(to, out);
      }
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)
      | Message::AppendResponse(_)

- name: match_of_an_older_term_counts
  bug: An acknowledgement of an earlier term is counted
  seen: openraft cecb5de8
  slow: true
  edits:
  - file: crates/raft/src/step.rs
    before: |
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)
      | Message::AppendResponse(_)
    after: |
      Message::AppendResponse(response) => {
          return self.handle_append_response(to, &response.outcome, out);
      }
      Message::VoteResponse(_)
      | Message::TimeoutNow(_)

- name: round_of_an_older_term_counts
  bug: A response of an earlier term confirms a read round
  seen: "etcd #20418 in kind"
  finders: [core world, model checker, tally world, store world]
  slow: true
  edits:
  - file: crates/raft/src/step.rs
    before: |
      | Message::AppendResponse(_)
      | Message::HeartbeatResponse(_) => {
          mark!(answer_of_older_term_ignored);
          return;
      }
    after: |
      | Message::AppendResponse(_) => return,
      Message::HeartbeatResponse(response) => {
          return self.handle_heartbeat_response(to, response.round, out);
      }

- name: refusal_names_a_round_of_another_term
  bug: The response to a heartbeat of an earlier term names its read round
  finders: [core world, model checker, tally world, store world]
  slow: true
  edits:
  - file: crates/raft/src/step.rs
    before: |
      Message::Heartbeat(_) => Message::HeartbeatResponse(HeartbeatResponse {
          term,
          round: ReadRound(0),
    after: |
      Message::Heartbeat(heartbeat) => Message::HeartbeatResponse(HeartbeatResponse {
          term,
          round: heartbeat.round,

- name: previous_entry_checked_by_index_alone
  bug: An append is taken when the previous index exists, whatever its term
  seen: figure 2, rule 2
  edits:
  - file: crates/raft/src/replication.rs
    before: "!self.log.holds(range.prev)"
    after: self.log.last_index() < range.prev.index

- name: verified_against_a_former_leader
  bug: Entries verified against one leader count for the next
  edits:
  - file: crates/raft/src/role.rs
    before: "verified: self.commit_index,"
    after: |
      verified: match &self.role {
          Role::Follower(follower) => follower.verified,
          _ => self.commit_index,
      },

- name: restart_commits_the_whole_log
  bug: A restarted member takes all of its log as committed
  seen: classic
  edits:
  - file: crates/raft/src/raft.rs
    before: let begins_at_first = log.prev.index == Index(0);
    after: |
      let begins_at_first = log.prev.index == Index(0);
      let commit = log.last;

- name: recovering_member_votes
  bug: A member that may have lost what it acknowledged votes
  seen: FAST '18
  edits:
  - file: crates/raft/src/election.rs
    before: |
      let up_to_date = self.log.is_up_to_date(request.last) && !self.is_recovering();
      let granted = term_permits
    after: |
      let up_to_date = self.log.is_up_to_date(request.last);
      let granted = term_permits
  - file: crates/raft/src/election.rs
    before: |
      let up_to_date = self.log.is_up_to_date(request.last) && !self.is_recovering();
      let granted = self.may_vote_for(from)
    after: |
      let up_to_date = self.log.is_up_to_date(request.last);
      let granted = self.may_vote_for(from)

- name: recovering_member_is_counted
  bug: A leader counts what a recovering member acknowledges and confirms
  finders: [core world, model checker, random schedules]
  edits:
  - file: crates/raft/src/progress.rs
    before: Some(_) => Index(0),
    after: Some(_) => self.match_index,
  - file: crates/raft/src/progress.rs
    before: Some(_) => ReadRound(0),
    after: Some(_) => self.round,
  - file: crates/raft/src/progress.rs
    before: |
      self.match_index = Index(0);
      if self.state != State::Snapshot {
          self.become_probe(last.next(), Pause::Ready);
      }
    after: ""

- name: acknowledges_before_durable
  bug: A follower acknowledges what is not durable
  seen: NATS, many
  edits:
  - file: crates/raft/src/replication.rs
    before: let outcome = AppendOutcome::Match(index);
    after: let outcome = AppendOutcome::Match(follower.verified);

- name: acknowledges_before_its_term_is_durable
  bug: A follower acknowledges before its term is durable
  seen: openraft io ordering
  edits:
  - file: crates/raft/src/replication.rs
    before: follower.leader.filter(|_| term_is_durable)
    after: follower.leader

- name: heartbeat_commits_what_is_not_held
  bug: A heartbeat names a commit index beyond what the follower holds
  seen: "CockroachDB #122100"
  edits:
  - file: crates/raft/src/read_index.rs
    before: self.commit_index.min(peer.match_index())
    after: self.commit_index

- name: stale_rejection_is_taken
  bug: A late rejection of an append is taken for a fresh one
  seen: etcd, classic
  edits:
  - file: crates/raft/src/progress.rs
    before: if stale || probe <= self.match_index {
    after: if false {

- name: hint_lowers_next_below_match
  bug: A hint lowers the next index below what is known to match
  seen: etcd, classic
  edits:
  - file: crates/raft/src/progress.rs
    before: self.next_index.min(probe).min(guess.next()).max(self.match_index.next())
    after: guess.next()

- name: lost_probe_is_not_repeated
  bug: A probe that was lost is not sent again
  seen: etcd progress
  edits:
  - file: crates/raft/src/progress.rs
    before: |
      State::Probe(_) => {
          self.become_probe(self.next_index.max(start.next()), Pause::Ready);
      }
    after: State::Probe(_) => {}

- name: read_joins_an_open_round
  bug: A read joins a round that is in progress
  seen: thesis §6.4
  edits:
  - file: crates/raft/src/read_index.rs
    before: self.waiting = true;
    after: |
      if !self.open.is_empty() {
          return self.newest;
      }
      self.waiting = true;

- name: leader_reads_without_asking
  bug: A leader reads without asking whether it still leads
  seen: etcd before 2.3 (Jepsen)
  edits:
  - file: crates/raft/src/read_index.rs
    before: peers.get(&id).map_or(0, |peer| peer.round().0)
    after: newest.0

- name: recovery_is_answered_unconfirmed
  bug: A leader that may be deposed tells a recovering member what it must hold
  seen: thesis §6.4 in kind
  finders: [model checker, member histories]
  edits:
  - file: crates/raft/src/recovery.rs
    before: (self.no_op <= commit).then_some(
    after: Some(

- name: recovery_needs_no_new_entry
  bug: A member recovers with an entry that was committed before it lost its data
  finders: [model checker]
  edits:
  - file: crates/raft/src/recovery.rs
    before: "Recovery { nonce, no_op: last.next() }"
    after: "Recovery { nonce, no_op: last }"

- name: recovery_ends_without_the_entries
  bug: A member has recovered as soon as its leader has answered, whatever it holds
  finders: [model checker]
  edits:
  - file: crates/raft/src/recovery.rs
    before: follower.recover_to.is_none_or(|last| held < last)
    after: follower.recover_to.is_none()

- name: rolled_back_leader_stays
  bug: A leader or candidate that learns of its rollback keeps its role
  finders: [random schedules]
  edits:
  - file: crates/raft/src/recovery.rs
    before: self.become_follower(self.term(), leader, out);
    after: ""
