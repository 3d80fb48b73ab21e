# Mutants of a member and its sessions. `lab/mutants/src/mutant.rs` describes the form.
finders: [tally world, store world]
mutants:

- name: gated_message_is_sent_at_once
  bug: The node sends a message before the write that it has to wait for
  seen: classic
  edits:
  - file: crates/jangada/src/member/log/writer.rs
    before: if after <= self.durable {
    after: if true {

- name: answer_to_an_earlier_question_is_taken
  bug: A follower takes the late response to a read index request that it has repeated
  seen: "etcd #20418"
  finders: [tally world with late messages]
  slow: true
  edits:
  - file: crates/jangada/src/member/clients/reads.rs
    before: sent.number == number
    after: sent.number == number || true

- name: read_index_serves_later_requests
  bug: A follower uses a read index for reads that began after it had asked for that index
  find: cargo test --workspace --test node a_read_index_serves
  prints: a_read_index_serves_earlier_requests_but_no_later_one
  edits:
  - file: crates/jangada/src/member/clients/reads.rs
    before: 0..=answered
    after: 0..=answered.max(self.requests.sent.len() - 1)

- name: forwarded_command_is_sent_again
  bug: A forwarded command is sent again after the connection to the leader broke
  seen: etcd clients
  edits:
  - file: crates/jangada/src/member/clients/forwarding.rs
    before: self.leader_calls_lost(peer);
    after: |
      self.leader_calls_lost(peer);
      let next = self.applier.applied().next();
      let entry_cache = &self.log.entry_cache;
      let arrived = match entry_cache.holds(next) {
          true => entry_cache.read(next, entry_cache.last().index, u64::MAX),
          false => Vec::new(),
      };
      for entry in arrived {
          let header = entry.header();
          if header.kind == EntryType::Command && header.proposal_id.boot_id == self.boot_id {
              let mut buffer = EntryBuilder::buffer(entry.payload().len());
              buffer.extend_from_slice(entry.payload());
              let builder = EntryBuilder::new(buffer, header.kind, header.version, self.group, header.proposal_id);
              self.proposals.submissions.push(Submission::own(builder));
          }
      }

- name: read_runs_before_apply
  bug: A read runs before its index is applied
  seen: thesis §6.4
  edits:
  - file: crates/jangada/src/member/clients/reads.rs
    before: "*index <= applied"
    after: "*index <= applied || true"

- name: another_life_of_the_member_is_answered
  bug: Results are matched by a command's number alone, across restarts of the member
  edits:
  - file: crates/jangada/src/member/apply/mod.rs
    before: proposal_id.boot_id == boot_id
    after: proposal_id.boot_id >> 32 == boot_id >> 32

- name: doubt_is_never_reported
  bug: A client never learns that its command is in doubt after the leader was lost
  seen: etcd clients
  edits:
  - file: crates/jangada/src/member/clients/proposals.rs
    before: in_doubt > 0
    after: "false"

- name: cluster_time_goes_back
  bug: The time stamped on entries follows a clock that goes back
  seen: LogCabin ClusterClock
  edits:
  - file: crates/jangada/src/member/time/cluster_time.rs
    before: self.stamp(voters.now)
    after: voters.now.wall_ms

- name: merged_writes_keep_the_last_cut
  bug: Writes merged into one sync keep the later of two truncations
  seen: group commit
  edits:
  - file: crates/jangada/src/member/log/writer.rs
    before: Some(before.min(after))
    after: Some(after)

- name: entries_are_read_back_before_they_are_written
  bug: A leader reads back entries that its log does not hold yet
  seen: own, seed 0
  edits:
  - file: crates/jangada/src/member/log/replication.rs
    before: credit.range.last.min(self.log.entry_cache.before().index)
    after: credit.range.last

- name: log_is_cut_ahead_of_the_engine
  bug: The log is purged beyond what the storage engine holds
  seen: "etcd #10219 in kind"
  finders: [member histories, store world]
  edits:
  - file: crates/jangada/src/member/log/mod.rs
    before: |
      let index = self.machine_durable();
      if self.log.last_purged.index < index
    after: |
      let index = self.settled();
      if self.log.last_purged.index < index

- name: staged_restore_is_taken_for_finished
  bug: A snapshot that is staged counts as installed
  finders: [snapshot transfers]
  edits:
  - file: crates/jangada/src/member/snapshots/receiver.rs
    before: stage.inner().finish(last.index, record_bytes);
    after: |
      if matches!(stage, Stage::Streamed(_)) { return self.finished(); }
      stage.inner().finish(last.index, record_bytes);
  - file: crates/jangada/src/member/apply/applier.rs
    before: if self.machine.snapshots() == SnapshotSupport::Streamed {
    after: if false {

- name: log_is_reset_before_the_machine_is_durable
  bug: The log is reset before the state machine has persisted the snapshot
  seen: "etcd #10219 in kind"
  finders: [snapshot transfers]
  edits:
  - file: crates/jangada/src/member/snapshots/receiver.rs
    before: |
      stage.inner().finish(last.index, record_bytes);
      let task = Task::Stage { stage, command: StageCommand::Finish, outcome: None };
      self.effects.push(Effect::SnapshotWork(SnapshotWork { peer, transfer, task }));
    after: |
      let configuration = head.applied_state.membership.configuration().clone();
      stage.inner().finish(last.index, record_bytes);
      let task = Task::Stage { stage, command: StageCommand::Finish, outcome: None };
      self.effects.push(Effect::SnapshotWork(SnapshotWork { peer, transfer, task }));
      self.input(Input::SnapshotInstalled { last, configuration });

- name: read_questions_are_numbered_alike_in_each_life
  bug: A restarted follower numbers its read index requests as before the restart
  seen: "etcd #20418 in kind"
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/clients/reads.rs
    before: "request_last: mix(boot_id, 0)"
    after: "request_last: 0"

- name: entries_of_an_earlier_grant_are_sent
  bug: Entries read for an earlier send credit are sent for a later one
  seen: "LogCabin #160"
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/log/replication.rs
    before: entries.first().is_none_or(|entry| entry.log_id().index != first)
    after: "false"

- name: forwarded_change_is_asked_again
  bug: A membership change is sent to the next leader although the lost one may have made it
  seen: etcd clients
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/clients/admin.rs
    before: let at = self.now.monotonic_us + self.options.election_timeout_us;
    after: |
      let at = self.now.monotonic_us + self.options.election_timeout_us;
      for Sent { request_id, request: SentAdminRequest { request, .. }, .. } in self.admin_requests.sent.take(|_| true) {
          let expires_us = self.now.monotonic_us + self.options.leader_wait_us;
          self.admin_requests.waiting.push(Arrived { caller: AdminCaller::Own(request_id), request, expires_us }, expires_us);
      }

- name: change_is_answered_twice
  bug: A membership change is answered when the leader has made it, and again when it is applied here
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/clients/admin.rs
    before: sent.done = Some((index, configuration));
    after: |
      let (request, known) = (sent.request.clone(), configuration.clone());
      sent.done = Some((index, configuration));
      self.respond_to_admin(AdminCaller::Own(request_id), &request, AdminResponse::Changed { index, configuration: known });

- name: change_rests_on_other_members
  bug: A membership change based on an outdated member list is made
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/peers/membership.rs
    before: "!tag.is(self.raft.configuration())"
    after: "false"

- name: removed_member_is_not_refused
  bug: A removed member may connect, and disturbs the cluster for ever
  seen: LogCabin, thesis §4.2.3
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/peers/membership.rs
    before: peers.removed = gone.copied().collect();
    after: ""

- name: engine_stores_what_is_durable_alone
  bug: The storage engine stores entries that are durable and not committed
  finders: [member histories]
  edits:
  - file: crates/jangada/src/member/log/mod.rs
    before: self.applier.allow_persisting(self.raft.durable_index().min(self.raft.commit_index()))
    after: self.applier.allow_persisting(self.raft.durable_index())

- name: session_duplicate_is_applied_again
  bug: A command that a client retries in its session is applied again
  seen: etcd client class of bugs
  finders: [sessions world]
  edits:
  - file: crates/jangada/src/typed/sessions/table.rs
    before: Verdict::Repeated(stored) => repeated(stored),
    after: Verdict::Repeated(_) => applied(apply(command)?),

- name: command_of_an_ended_session_is_applied
  bug: A command whose session has ended is applied, perhaps a second time
  seen: LogCabin, by its design
  finders: [sessions world]
  edits:
  - file: crates/jangada/src/typed/sessions/table.rs
    before: Verdict::Refuse(refusal) => refused(refusal),
    after: |
      Verdict::Refuse(SessionRefusal::Unknown) => applied(apply(command)?),
      Verdict::Refuse(refusal) => refused(refusal),

- name: session_command_that_is_ahead_is_applied
  bug: A command is applied although an earlier one of its session was lost or is late
  finders: [sessions world]
  edits:
  - file: crates/jangada/src/typed/sessions/table.rs
    before: Verdict::Refuse(refusal) => refused(refusal),
    after: |
      Verdict::Refuse(SessionRefusal::Ahead) => applied(apply(command)?),
      Verdict::Refuse(refusal) => refused(refusal),

- name: session_table_is_left_out_of_snapshots
  bug: A snapshot holds the state without the sessions
  finders: [sessions world]
  edits:
  - file: crates/jangada/src/typed/sessions/table.rs
    before: self.rows.iter().map(|(session, row)| (session.0, row.encode(&self.limits))).collect()
    after: Vec::new()

- name: busy_worker_receives_the_batch_again
  bug: A batch that a worker is still applying is given to it again
  finders: [tally world]
  edits:
  - file: crates/jangada/src/member/apply/mod.rs
    before: if self.applier.is_busy() {
    after: if false {

- name: handover_ignores_priorities
  bug: A leader that stops hands over to the member that the operator has ranked last
  find: cargo test --workspace --test node a_rolling_restart_never
  prints: the tiebreaker takes over
  edits:
  - file: crates/jangada/src/member/leadership/priority.rs
    before: is_free && *priority > 0
    after: is_free && *priority == u32::MAX

- name: forced_member_stops_at_its_old_removal
  bug: A forced member applies an earlier removal of itself, and goes with the last copy
  find: cargo test --workspace --test node a_forced_member_outlasts
  prints: Stopped(Removed
  edits:
  - file: crates/jangada/src/member/peers/membership.rs
    before: "&& newest.is_member(id)"
    after: "&& newest.is_member(id) && false"

- name: replay_ignores_the_state
  bug: A replay with the same replies counts as the same, although its state differs
  find: cargo test --workspace --test node a_single_member_whose_replay_differs
  prints: a_single_member_whose_replay_differs
  edits:
  - file: crates/jangada/src/member/hashes/replay.rs
    before: "let is_same = state.digest == digest;"
    after: "let is_same = state.digest == digest || true;"

- name: lost_command_is_not_sent_again
  bug: A command that a change of leader has lost stays in doubt
  find: cargo test --workspace --test node a_frozen_leader_costs_150
  prints: a_frozen_leader_costs_150
  edits:
  - file: crates/jangada/src/member/clients/unresolved.rs
    before: "self.is_lost = self.term < applied;"
    after: "self.is_lost = self.term < applied && false;"

- name: command_is_sent_again_in_its_term
  bug: A command counts as lost although its term may still commit it
  find: cargo test --workspace --test node a_frozen_leader_costs_150
  prints: a_frozen_leader_costs_150
  edits:
  - file: crates/jangada/src/member/clients/unresolved.rs
    before: "self.is_lost = self.term < applied;"
    after: "self.is_lost = self.term <= applied;"

- name: new_command_overtakes_a_lost_one
  bug: New commands do not wait for the fate of older ones
  find: cargo test --workspace --test node with_a_round_trip_of_40
  prints: with_a_round_trip_of_40
  edits:
  - file: crates/jangada/src/member/clients/unresolved.rs
    before: "!self.attempts.is_empty() && self.term < term"
    after: "!self.attempts.is_empty() && self.term < term && false"

- name: late_refusal_rejects_the_next_attempt
  bug: The refusal of an earlier attempt rejects a command that is then applied
  find: cargo test --workspace --test node a_late_refusal_does_not
  prints: a_late_refusal_does_not
  edits:
  - file: crates/jangada/src/member/clients/unresolved.rs
    before: "if term != self.term {"
    after: "if term != self.term && false {"

- name: bound_command_is_sent_again
  bug: A command that is bound to a term is sent to the next leader
  find: cargo test --workspace --test node a_lost_command_that_is_bound
  prints: a_lost_command_that_is_bound
  edits:
  - file: crates/jangada/src/member/clients/unresolved.rs
    before: "self.bound.contains(&sequence)"
    after: "self.bound.contains(&sequence) && false"

- name: own_pause_counts_as_silence
  bug: A member suspects its leader after a pause of its own
  find: cargo test --workspace --test node members_that_were_paused
  prints: members_that_were_paused
  edits:
  - file: crates/jangada/src/member/leadership/suspicion.rs
    before: ".min(2 * self.interval_us);"
    after: ".min(200 * self.interval_us);"

- name: long_batch_is_not_announced
  bug: A leader begins a long batch before its followers know that it is committed
  find: cargo test --workspace --test node a_long_command_causes
  prints: a_long_command_causes
  edits:
  - file: crates/jangada/src/member/apply/mod.rs
    before: "true => self.replication.piggyback.sent_commit(),"
    after: "true => self.replication.piggyback.sent_commit().max(self.raft.commit_index()),"

- name: long_batch_excuses_nobody
  bug: The member that is first done with a long batch gives up on the others
  find: cargo test --workspace --test node a_long_command_causes
  prints: a_long_command_causes
  edits:
  - file: crates/jangada/src/member/apply/long_batches.rs
    before: "now_us + (now_us - began_us)"
    after: "began_us"

- name: false_alarm_is_forgotten
  bug: A leader with regular short pauses is replaced after each
  find: cargo test --workspace --test node after_a_false_alarm
  prints: after_a_false_alarm
  edits:
  - file: crates/jangada/src/member/leadership/suspicion.rs
    before: "self.backoff.raise(2 * gap_us, now_us);"
    after: "self.backoff.raise(0, now_us);"

- name: campaign_never_backs_off
  bug: Each campaign ends before a slow voter has synced
  find: cargo test --workspace --test node disks_that_are_slower
  prints: disks_that_are_slower
  edits:
  - file: crates/jangada/src/member/leadership/timers.rs
    before: "self.has_late_vote = true;"
    after: "self.has_late_vote = false;"

- name: voter_campaigns_during_the_sync
  bug: A member campaigns while the candidate of its pre-vote is still syncing
  find: cargo test --workspace --test node a_voter_with_a_faster_disk
  prints: a_voter_with_a_faster_disk
  edits:
  - file: crates/jangada/src/member/leadership/timers.rs
    before: "(2 * sync_us).min("
    after: "sync_us.min(0).min("

- name: load_counts_as_slowness
  bug: A leader gives way because its load delays its answers
  find: cargo test --workspace --test node a_leader_that_answers_late
  prints: a_leader_that_answers_late
  edits:
  - file: crates/jangada/src/member/leadership/slowness.rs
    before: "now_us < self.loaded_until_us"
    after: "now_us < self.loaded_until_us && false"

- name: slowness_is_absolute
  bug: A leader gives way although all members are slow
  find: cargo test --workspace --test node nothing_moves_when
  prints: nothing_moves_when
  edits:
  - file: crates/jangada/src/member/leadership/slowness.rs
    before: "SLOW_FACTOR * other_us"
    after: "other_us.min(SLOW_FACTOR)"
