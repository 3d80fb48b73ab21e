# Mutants of hosts with many groups. `lab/mutants/src/mutant.rs` describes the form.
finders: [sharded histories, sharded world]
mutants:

- name: split_resets_a_member_that_a_message_has_created
  bug: A split creates the new group's member again, although a message has created it already
  seen: "TiKV #413, #9388, #17469, #18427; CockroachDB #7600, #16749"
  edits:
  - file: crates/jangada/src/host/splits.rs
    before: let place = creation.place;
    after: |
      let place = creation.place;
      if self.table.key_at(place).is_some_and(|key| self.table[key].parent.is_none()) {
          let (applied, configuration) = Default::default();
          let last_applied = jangada_wal::LastApplied { applied, configuration };
          let origin = crate::driver::Origin::Empty { term: creation.term, is_recovering: false };
          self.out.request(place, crate::driver::LogRequest::Open { place, last_applied, origin });
      }

- name: split_revives_a_removed_member
  bug: A late split creates a member that its group has removed already
  seen: "CockroachDB #40470"
  edits:
  - file: crates/jangada/src/host/routing.rs
    before: "!removed.is_deleted && is_earlier(removed.place)"
    after: "!removed.is_deleted && removed.place.member <= place.member"

- name: old_group_goes_on_before_the_new_one_commits
  bug: The old group drops the right half before a quorum of the new group holds it
  seen: "CockroachDB #73462"
  edits:
  - file: crates/jangada/src/host/splits.rs
    before: running.member.raft().commit_index() > *index
    after: running.member.raft().commit_index() > *index || true

- name: removed_member_ends_the_wait_of_a_split
  bug: A removed member, which waits for no split, counts as proof that the new group exists
  edits:
  - file: crates/jangada/src/host/splits.rs
    before: "&& !running.member.applied_state().membership.has_removed(peer)"
    after: "&& peer != NodeId(0)"

- name: empty_member_forgets_its_vote
  bug: A member that has no entry yet starts without its vote
  seen: "TiKV #9579"
  edits:
  - file: crates/jangada/src/host/factory.rs
    before: "hard_state: recovered.hard_state,"
    after: |
      hard_state: jangada_raft::HardState {
          vote: recovered.hard_state.vote.filter(|_| recovered.range.last.0 > 0),
          ..recovered.hard_state
      },

- name: new_group_waits_for_an_election_timeout
  bug: A split's new group has no leader, and the old one applies nothing, for an election timeout
  seen: "TiKV PR 3557, #12410, #17602"
  finders: [sharded histories]
  edits:
  - file: crates/jangada/src/member/hosted/split.rs
    before: self.own_origin().is_some() && state.membership.lists(self.id)
    after: "false"

- name: query_ignores_the_span
  bug: A range answers a read of a key that a split has taken from it
  seen: TiKV PR 1682
  edits:
  - file: crates/shards/src/range.rs
    before: filter(|header| header.serves(key))
    after: filter(|header| !header.is_sealed || header.serves(key))

- name: member_without_a_leader_asks_nobody
  bug: A member that was down during its removal stays for ever
  seen: "TiKV #804; CockroachDB #60259"
  edits:
  - file: crates/jangada/src/host/members.rs
    before: self.probe_for_leaderless();
    after: ""

- name: removed_member_keeps_its_snapshot_slot
  bug: Snapshots for removed members hold a host's slots, so that no move of its groups ends
  prints: the next move takes no timeout
  edits:
  - file: crates/jangada/src/member/snapshots/sender.rs
    before: self.forget_former_members();
    after: ""

- name: group_raises_its_version_alone
  bug: During an upgrade, a group rises to a version that other hosts do not support
  prints: no group rises above
  edits:
  - file: crates/jangada/src/member/peers/version.rs
    before: Versions::decode(self.levels.ceiling)
    after: Versions::decode(self.levels.own)

- name: halves_of_a_split_share_session_ids
  bug: Both halves of a split give out the same session IDs, so a client gets another's reply
  prints: no session is taken for another
  edits:
  - file: crates/jangada/src/typed/sessions/table.rs
    before: SessionId::opened_by(header.group, header.log_id, header.time_ms)
    after: SessionId(header.log_id.index.0)

- name: balancer_chooses_a_member_that_lags
  bug: Leadership goes to a member that has the whole log, but is still applying it
  prints: a member that lags does not lead
  edits:
  - file: crates/jangada/src/host/balance.rs
    before: quota_of(voter) > 0 && member.keeps_up(*voter)
    after: quota_of(voter) > 0 && member.is_answering(*voter)

- name: command_in_doubt_follows_its_key
  bug: A client takes a command in doubt to another session, or to the other half of a split
  finders: [sharded world]
  prints: a command is applied once
  edits:
  - file: crates/shards/src/client/ranges.rs
    before: is_in_doubt |= error.is_in_doubt();
    after: let error = error.without_doubt(); is_in_doubt |= error.is_in_doubt();

- name: abandoned_creation_leaves_an_orphan
  bug: A creation whose client has died keeps its groups for ever
  finders: [sharded world]
  prints: nothing is left
  edits:
  - file: crates/shards/src/directory.rs
    before: "group.0 <= self.last_id && !is_awaited"
    after: "group.0 <= self.last_id && !is_awaited && header.is_some_and(|own| own.is_sealed)"

- name: balancer_ignores_zones
  bug: All replicas of a range may lie in one zone
  finders: [sharded world]
  prints: spread over the zones
  edits:
  - file: crates/shards/src/balancer.rs
    before: "zone(**other) == zone(host)"
    after: "zone(**other) == zone(host) && false"

- name: split_is_repeated_at_its_old_border
  bug: A late report makes the balancer split a range at its end, in every round
  finders: [sharded world]
  edits:
  - file: crates/shards/src/directory.rs
    before: range.split_key.take_if(|key| !range.header.span.has(key));
    after: ""

- name: forced_range_serves_at_once
  bug: A range that is forced back to before a split serves keys that its other half serves too
  finders: [sharded histories]
  prints: unsplit state
  edits:
  - file: crates/shards/src/range.rs
    before: own.is_suspended = true
    after: own.is_suspended = false

- name: forced_range_resumes_with_all_its_keys
  bug: A forced range resumes with the keys of a later range that has outlasted the loss
  finders: [sharded histories]
  edits:
  - file: crates/shards/src/recovery.rs
    before: "**start > span.start"
    after: "**start > span.start && false"

- name: any_replica_is_forced
  bug: A range continues from a replica that has less than another one which remains
  finders: [sharded histories]
  prints: loses only what the lost hosts had
  edits:
  - file: crates/shards/src/recovery.rs
    before: "|log| (log.last, host_of(log.member))"
    after: "|log| host_of(log.member)"

- name: lost_range_stays_listed
  bug: The directory keeps a lost range whose keys a forced range has again
  finders: [sharded histories]
  edits:
  - file: crates/shards/src/recovery.rs
    before: listed != range.group
    after: listed != range.group && false

- name: backup_of_a_range_needs_no_quorum
  bug: A replica that lags or is cut off writes a backup without the newest commands
  finders: [sharded histories]
  prints: a backup holds every command
  edits:
  - file: crates/jangada/src/handle/backup.rs
    before: BackupPermit::take(self)?.view(Some(self.read_barrier()))
    after: BackupPermit::take(self)?.view(None)

- name: backup_shows_a_split_in_progress
  bug: A backup that meets a split succeeds, but no restore takes it
  finders: [sharded histories]
  prints: no backup shows a split in progress
  edits:
  - file: crates/jangada/src/member/snapshots/view.rs
    before: _ if applier.state().pending_split().is_some() =>
    after: _ if applier.state().pending_split().is_some() && false =>

- name: named_leader_counts_as_alive
  bug: A learner that still names its deposed leader stays as an orphan
  finders: [sharded histories]
  edits:
  - file: crates/shards/src/router/mod.rs
    before: status.can_serve && status.leader.is_some()
    after: status.leader.is_some()

- name: copies_of_the_directory_are_ordered_by_round
  bug: A host that restarts without a quorum replaces its saved routes by older ones
  finders: [sharded world]
  prints: keeps its newest directory
  edits:
  - file: crates/shards/src/router/mod.rs
    before: own.position() >= copy.position()
    after: own.round >= copy.round

- name: health_shows_a_deposed_leader
  bug: A host without a vote shows a leader for a directory that has none
  finders: [sharded histories]
  edits:
  - file: crates/shards/src/router/hosts.rs
    before: let is_led = has_leader(&self.root.status());
    after: let is_led = self.root.status().leader.is_some();

- name: proposals_of_a_split_name_one_group
  bug: A forced member applies an overwritten split, and gives its new group a second beginning
  finders: [sharded histories]
  edits:
  - file: crates/jangada/src/host/operations/split.rs
    before: context.shared().new_group_id()
    after: self.new_groups.first().copied().unwrap_or_else(|| context.shared().new_group_id())

- name: running_hosts_block_a_planned_force
  bug: A replica that has missed a move is never forced, because the hosts that it knows still run
  finders: [sharded histories]
  edits:
  - file: crates/jangada/src/host/operations/force.rs
    before: (false, Some(first.clone()))
    after: (are_enough_hosts_up(context, &status), Some(first.clone()))

- name: named_leader_blocks_a_force
  bug: A learner that still names its deposed leader is never forced
  finders: [sharded histories]
  edits:
  - file: crates/jangada/src/host/operations/force.rs
    before: own_us <= silence_us
    after: own_us <= silence_us || true

- name: follower_of_a_live_leader_is_forced
  bug: A planned force gives a group a second leader, although the member hears from the first
  finders: [sharded histories]
  edits:
  - file: crates/jangada/src/host/operations/force.rs
    before: status.soft_state.leader.is_some() && is_heard
    after: status.soft_state.leader.is_some() && is_heard && false

- name: forced_range_clears_a_doubt
  bug: A forced range refuses a command that it has forgotten, and its other half applies that again
  finders: [sharded histories]
  prints: is applied again
  edits:
  - file: crates/jangada/src/typed/sessions/row.rs
    before: now.term.is_forced_since(self.term)
    after: now.term.is_forced_since(self.term) && false

- name: forced_range_resumes_in_its_old_epoch
  bug: A forced range gives out the fencing tokens of the commands that it has lost
  finders: [sharded histories]
  prints: fencing tokens of a key only rise
  edits:
  - file: crates/shards/src/range.rs
    before: own.epoch.max(epoch)
    after: own.epoch.min(epoch)

- name: restored_shard_repeats_its_tokens
  bug: A shard that is restored gives out fencing tokens below those of the shard that it replaces
  seen: "hashicorp/raft #159"
  finders: [sharded histories]
  prints: fencing tokens of a key only rise
  edits:
  - file: crates/shards/src/router/shards.rs
    before: (choose(own, group, &all, replicas), own.epoch())
    after: (choose(own, group, &all, replicas), 0)
  - file: crates/shards/src/router/shards.rs
    before: "*it >= header.epoch"
    after: "*it >= header.epoch && false"
  - file: crates/shards/src/range.rs
    before: epoch.max(own.epoch)
    after: epoch.min(own.epoch)

- name: forced_directory_trusts_its_log
  bug: A forced directory deletes a shard by an entry that the lost hosts had overwritten
  finders: [sharded histories]
  edits:
  - file: crates/shards/src/router/mod.rs
    before: "!own.is_valid_in(root.term)"
    after: "!own.is_valid_in(root.term) && false"

- name: recovery_overlooks_a_new_host
  bug: A host that has missed another one's addition is forced, and causes a split brain
  finders: [sharded histories]
  prints: only the named hosts are given up
  edits:
  - file: crates/shards/src/router/recovery.rs
    before: hosts.extend(announced);
    after: hosts.extend(&announced[..0]);

- name: dead_host_keeps_its_vote
  bug: The directory's votes stay on dead hosts, so deaths one after the other end the cluster
  seen: "hashicorp/raft-autopilot #55"
  finders: [sharded histories]
  prints: each group is spread over the zones
  edits:
  - file: crates/shards/src/agent.rs
    before: self.move_votes();
    after: ""

- name: name_is_free_before_its_shard_is_sealed
  bug: A deletion succeeds while clients with old routes can still use the shard
  finders: [sharded histories]
  prints: a deletion waits for a lost majority
  edits:
  - file: crates/shards/src/directory.rs
    before: covers_all_keys(sealed)
    after: covers_all_keys(sealed) || true

- name: forced_directory_adopts_nothing
  bug: A shard that a forced directory has missed counts as garbage, although it has its majority
  finders: [sharded histories]
  prints: the shard is adopted
  edits:
  - file: crates/shards/src/adoption.rs
    before: "!header.belongs_to(*group)"
    after: "!header.belongs_to(*group) || true"
