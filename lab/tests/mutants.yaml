# Mutants that the tests of whole members find. `lab/mutants/src/mutant.rs` describes the
# form.
mutants:

- name: absurd_terms_are_believed
  bug: One message with an absurd term leaves the cluster without a leader for good
  find: jangada sim check --preset liar
  prints: terms are left for elections
  edits:
  - file: crates/raft/src/step.rs
    before: self.accepted_term_max() < message.term()
    after: "false"

- name: bulk_load_is_refused
  bug: A bulk load is refused with "too many requests" instead of waiting for the disks
  find: jangada sim --seed 0 --world operator --faults bulk-loaded=0.002
  prints: a bulk load waits instead of being refused
  edits:
  - file: crates/jangada/src/member/clients/proposals.rs
    before: refused.extend(self.hold(submission));
    after: refused.push(submission);

- name: clone_unnoticed
  bug: Two machines run as one member, and no member notices
  find: "JANGADA_OPERATOR_SEED=3 cargo test-lab --test binary operator::"
  prints: or its clone ends
  edits:
  - file: crates/net/src/handshake/boots.rs
    before: claimant.original = Some(address);
    after: "claimant.original.take_if(|other| *other == address);"

- name: corrupt_alarm_refuses_reads
  bug: The alarm CORRUPT of one member makes healthy members refuse reads
  find: jangada sim --seed 0 --world operator --faults alarm-raised=0.002
  prints: healthy members serve reads under the alarm CORRUPT
  edits:
  - file: crates/kv/src/machine/read_handle.rs
    before: self.reader.store_lock().is_unreadable()
    after: self.store.is_raised(AlarmKind::Corrupt)

- name: follower_resumes_an_old_clock
  bug: The clock of a restarted follower resumes at its last entry, so that valid tokens are refused
  find: jangada sim --seed 0 --world operator --faults member-restarted=0.01
  prints: a new token is accepted
  edits:
  - file: crates/etcd/src/auth/mod.rs
    before: Ok(api.know_time().await?)
    after: Ok(())

- name: full_disk_stops_all_writes
  bug: A full disk of one of three members refuses all writes
  find: jangada sim --seed 0 --world operator --faults disk-filled=0.001 --seconds 40
  prints: writes succeed while a quorum is healthy and connected is violated
  edits:
  - file: crates/ops/src/member/disks.rs
    before: observed.configuration.is_quorum(is_there) && !observed.configuration.is_quorum(has_space)
    after: "!self.full.is_empty()"

- name: large_commits_hold_up_the_log
  bug: A large commit of the storage engine reaches the disk in one piece and holds up the log
  find: jangada sim --seed 0 --world operator --faults bulk-loaded=0.002
  prints: holds up the log
  edits:
  - file: crates/kv/src/engine/file.rs
    before: unsynced < self.piece_bytes.load(Ordering::Relaxed)
    after: "true"

- name: members_led_apart_stay_apart
  bug: A faulty member leads one of the two others to a high term, and without it no leader is elected
  find: jangada sim check --preset liar
  prints: a leader is elected and all work is done
  edits:
  - file: crates/raft/src/raft.rs
    before: TERM_JUMP_MAX << failed_campaigns.saturating_sub(FAILED_CAMPAIGNS_USUAL)
    after: TERM_JUMP_MAX

- name: moved_members_do_not_meet
  bug: After all members have got new addresses, there is never a leader again
  find: "JANGADA_OPERATOR_SEED=2 cargo test-lab --test binary operator::"
  prints: complete no write
  edits:
  - file: crates/net/src/transport/probe.rs
    before: table.addresses_to_probe(shared.now())
    after: Vec::<String>::new()

- name: new_member_waits_for_a_quorum
  bug: A member without a quorum does not answer serializable reads, although it lacks nothing
  find: jangada sim --seed 0 --world operator --faults member-stopped=0.002,member-restarted=0.01
  prints: a cleanly stopped member serves serializable reads
  edits:
  - file: crates/etcd/src/grpc/mod.rs
    before: rule == AlwaysWaits
    after: "true"

- name: older_image_panics
  bug: A member whose disk was put back to an older image panics at each start
  find: jangada sim --seed 0 --world operator --faults disk-rolled-back=0.005
  prints: invariant 12
  edits:
  - file: crates/jangada/src/member/peers/recovery.rs
    before: self.raft.durable_index() < heartbeat.commit
    after: "false"

- name: rollback_is_forgotten_at_a_restart
  bug: A member on an older image votes again after a restart during its recovery
  find: "cargo test-lab --test binary images::a_member_waits_for_a_stopped_peer"
  prints: it still may not vote
  edits:
  - file: crates/jangada/src/member/start.rs
    before: (start.recovering || metadata.is_rolled_back)
    after: start.recovering

- name: boot_counts_are_forgotten_at_a_restart
  bug: A restart of its peers hides that a member is on an older image
  find: "cargo test-lab --test binary images::a_member_waits_for_a_stopped_peer"
  prints: member 1 remembers
  edits:
  - file: crates/jangada/src/runtime/transport.rs
    before: boots.iter().for_each(|(peer, boot)| tcp.remember_boot(*peer, *boot));
    after: ""

- name: boot_count_rises_before_the_mark_is_durable
  bug: Peers accept a member on an older image before a crash would keep it from voting
  find: "cargo test --workspace --test node a_rejected_member_shows"
  prints: the mark is not durable yet
  edits:
  - file: crates/jangada/src/member/peers/recovery.rs
    before: self.rolled_back(reporter);
    after: self.rolled_back(reporter); self.advertise_boot_count();

- name: refused_start_leaves_a_log
  bug: A refused start leaves a log, so that the server cannot be added again
  find: "JANGADA_OPERATOR_SEED=6 cargo test-lab --test binary operator::"
  prints: joins under its new ID
  edits:
  - file: crates/jangada/src/runtime/open.rs
    before: is_another && applied_state.applied == LogId::default() && jangada_wal::is_unused(disk)?
    after: "false"
  - file: crates/server/src/member/start.rs
    before: "!(config.names_cluster && jangada_wal::is_unused(&disk)?)"
    after: "true"
  - file: crates/server/src/member/layout.rs
    before: "!jangada_wal::is_unused(log)?"
    after: "true"

- name: removal_takes_the_quorum
  bug: A member that has just restarted allows a removal that takes the quorum away
  find: jangada sim --seed 0 --world operator --faults membership-requested=0.02,member-stopped=0.003
  prints: leaves a quorum that runs
  edits:
  - file: crates/ops/src/member/changes.rs
    before: self.status().leader.is_some()
    after: "false"
  - file: crates/ops/src/membership/connectivity.rs
    before: self.0.get(&id)
    after: self.0.get(&id).filter(|lasted| HEALTHY_AFTER <= **lasted)
  - file: crates/ops/src/member/changes.rs
    before: "!membership::keeps_quorum(&before, &steps, &connectivity)"
    after: "false"

- name: revision_falls_after_a_crash
  bug: After kill -9, Status shows an older revision than before
  find: jangada sim --seed 0 --world operator --faults process-killed=0.01
  prints: no member shows a lower revision than before
  edits:
  - file: crates/etcd/src/grpc/mod.rs
    before: waits_for_leader(status, method)?
    after: "false"

- name: watch_without_a_leader
  bug: A member without a leader accepts a watch that demands one
  find: jangada sim --seed 0 --world operator --faults member-stopped=0.002
  prints: a member without a leader refuses a watch that requires one
  edits:
  - file: crates/etcd/src/grpc/mod.rs
    before: "!status.expects_leader() && wants_leader(metadata)"
    after: "!status.expects_leader() && wants_leader(metadata) && method != Method::Watch"

- name: vote_for_a_forgotten_campaign_counts
  bug: A member that repeats a forgotten campaign counts the votes for the first one
  find: "cargo test --workspace --test raft scripts::"
  prints: vote_for_a_forgotten_campaign_is_ignored
  edits:
  - file: crates/raft/src/step.rs
    before: response.last != self.log.last_log_id()
    after: "false"

- name: recovery_number_is_not_compared
  bug: The response to an earlier recovery counts for this one
  find: "cargo test --workspace --test raft scripts::"
  prints: response_to_an_earlier_recovery_is_ignored
  edits:
  - file: crates/raft/src/recovery.rs
    before: if self.recovering != Some(nonce) {
    after: if self.recovering.is_none() {

- name: refusal_for_an_earlier_life_is_taken
  bug: A rejection meant for the process before a restart rejects a command of this one
  seen: own, seed 1202
  find: cargo test --workspace --test node a_refusal_for_an_earlier_boot
  prints: the refusal was for another process
  edits:
  - file: crates/jangada/src/member/received.rs
    before: PeerMessage::ForwardRefused { boot_id, .. } if boot_id != self.boot_id => {}
    after: ""

- name: absent_member_is_replaced
  bug: A leader replaces a member whose server only does not answer
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: absence alone removes nobody
  edits:
  - file: crates/ops/src/joining/reconcile.rs
    before: Err(problem) => Err(problem),
    after: Err(_) => self.admit_one(leader, members, (server, 1), details).await,

- name: silent_server_counts_as_empty
  bug: A server without data bootstraps a second cluster while the members are down
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: all declared servers are empty at a bootstrap
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: order.is_some_and(|order| order.without.contains(&server.name))
    after: "true"

- name: older_image_goes_on_alone
  bug: A volume from before the cluster grew goes on alone under the same cluster ID
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: a cluster has one history
  edits:
  - file: crates/ops/src/joining/watch.rs
    before: if share > other_share {
    after: if share > other_share || history.cluster == own.cluster {

- name: former_member_is_never_told
  bug: A kept volume returns after its peers were replaced, and nobody tells its member
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: the cluster settles
  edits:
  - file: crates/ops/src/joining/watch.rs
    before: Relation::HasRemoved => Finding::Removed,
    after: Relation::HasRemoved => Finding::Nothing,

- name: visited_servers_bootstrap
  bug: All declared servers change at once, and the new ones bootstrap a cluster while the old visit them
  find: jangada sim --seed 0 --seeds 1000 --world joining --seconds 2
  prints: nothing is bootstrapped in contact with a cluster
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: Some(member) = visitor.clone()
    after: Some(member) = visitor.clone().filter(|_| false)

- name: first_server_bootstraps_again
  bug: The first server of a grown ensemble loses its disk, and bootstraps an empty one from its old file
  find: jangada sim --seed 0 --seeds 1000 --world ensemble
  prints: nothing is bootstrapped in contact with a cluster
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: self.own.declaration.0.is_empty()
    after: (self.own.declaration.0.len() <= 1)

- name: contested_server_serves
  bug: A standalone ZooKeeper is scaled to three, and serves its tree beside that of the other two
  find: jangada sim --seed 0 --seeds 1000 --world ensemble
  prints: a contested member takes no writes
  edits:
  - file: crates/ops/src/joining/watch.rs
    before: if share > other_share {
    after: if share > other_share || history.cluster != own.cluster {

- name: move_counts_empty_servers
  bug: A server without files counts towards the majority that moves from ZooKeeper
  find: jangada sim --seed 0 --seeds 1000 --world move
  prints: no server is refused without a cause
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: "with_files.count() < needed"
    after: "with_files.count() < 1"

- name: move_ignores_logs_beside_snapshots
  bug: A move looks for ZooKeeper's logs only in dataLogDir
  find: jangada sim --seed 0 --seeds 1000 --world move
  prints: no server is refused without a cause
  edits:
  - file: crates/zookeeper/src/import/mod.rs
    before: "match (list(&self.snapshots)?, list(&self.logs)?) {"
    after: "match (list([&self.snapshots, &self.logs][usize::from(prefix == \"log.\")])?, vec![]) {"

- name: late_server_drops_newer_data
  bug: A server that comes late with newer files of ZooKeeper joins
  find: jangada sim --seed 0 --seeds 1000 --world move
  prints: a server with newer data does not join
  edits:
  - file: crates/zookeeper/src/member/moving.rs
    before: "origin.surplus_of(own) == Surplus::Writes"
    after: "origin.surplus_of(own) == Surplus::Writes && false"

- name: first_tree_has_one_sender
  bug: Nobody takes over when the sender of the first tree fails
  find: jangada sim --seed 0 --seeds 1000 --world move
  prints: a sender that fails is replaced
  edits:
  - file: crates/zookeeper/src/member/first_tree.rs
    before: "terms.senders.iter().position("
    after: "terms.senders.iter().take(1).position("

- name: fence_leaves_a_gap
  bug: A hand-back removes the fence before the new directory is in its place
  find: jangada sim --seed 0 --seeds 1000 --world move
  prints: ZooKeeper never starts empty
  edits:
  - file: crates/zookeeper/src/import/fence.rs
    before: "if self.logs != self.snapshots {"
    after: "if true {"

- name: backups_go_to_any_directory
  bug: Backups go on in an empty directory while their share is not mounted
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: another directory is reported
  edits:
  - file: crates/ops/src/backup/schedule/survey.rs
    before: "let lacks_full = !has_newest_full(catalog, lineage);"
    after: "let lacks_full = false;"

- name: backup_shares_its_index_with_a_lost_one
  bug: After disks were set back, a backup gets the index of a lost one, which a restore then takes
  find: jangada sim --seed 2684383675468 --seeds 1 --world backups
  prints: a restore loses no more than the reported lag
  edits:
  - file: crates/ops/src/backup/schedule/survey.rs
    before: own.newest().index() == self.subject.index()
    after: own.newest().index() == self.subject.index() && !catalog.is_active(own)

- name: restore_trusts_the_clock
  bug: A restore takes the backup with the latest time
  find: jangada sim --seed 18 --seeds 1000 --world backups
  prints: a restore loses no more than the reported lag
  edits:
  - file: crates/ops/src/backup/plan.rs
    before: "Moment::Newest => {}"
    after: "Moment::Newest => target.last = *timeline.backups.iter().max_by_key(|it| it.name.taken_ms).unwrap(),"

- name: rehearsal_ends_production
  bug: A rehearsal in production's directory counts as its successor for ever
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: a second cluster in the directory is reported
  edits:
  - file: crates/ops/src/backup/catalog.rs
    before: "end.index >= position.index"
    after: "end.index > 0"

- name: restored_cluster_waits_an_interval
  bug: A restored cluster waits an interval from each start before its first backup
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: a restored cluster takes backups
  edits:
  - file: crates/ops/src/backup/schedule/mod.rs
    before: "        let both = &[&self.writing, &self.verifying];"
    after: "        let both = &[&self.writing, &self.verifying];\n        if self.lineage().parent.is_some() && self.lineage().full.is_none() { self.runtime.pause(self.settings.interval).await; }"

- name: backups_are_not_read
  bug: A new backup counts as verified although nobody has read it
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: a restore loses no more than the reported lag
  edits:
  - file: crates/ops/src/backup/schedule/verifier.rs
    before: "Err(error) if error.is_damage() => Ok(Some((name, error))),"
    after: "Err(error) if error.is_damage() => Ok(None),"
  - file: crates/ops/src/backup/schedule/verifier.rs
    before: "while link.digest != base.digest {"
    after: "while link.digest != base.digest && false {"

- name: names_suffice_for_backups
  bug: Any object with a fitting name counts as a backup
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: foreign objects are reported
  edits:
  - file: crates/ops/src/backup/catalog.rs
    before: "if repository.is_foreign(name) {"
    after: "if false {"

- name: forced_cluster_overtakes_the_clock
  bug: A forced cluster takes the revisions with which the next restore begins
  find: jangada sim --seed 0 --seeds 1000 --world backups
  prints: no revision is used twice
  edits:
  - file: crates/kv/src/store/mod.rs
    before: "if room >= ROOM_MIN {"
    after: "if room >= ROOM_MIN && false {"

- name: new_member_does_not_follow_a_moved_leader
  bug: A new member never hears a leader that has moved since it gave out the member list
  find: >-
    jangada sim --seed 0 --seeds 1000 --world zookeeper --clients 1
    --faults members-changed=0.06,address-changed=0.02
  prints: a connected majority has a leader
  edits:
  - file: crates/net/src/transport/peer_table.rs
    before: (has_known_key || row.known.incarnation().is_some())
    after: row.known.incarnation().is_some()

- name: copy_takes_the_place_of_a_member
  bug: A copy for staging is taken for a member that has moved, and the original for an older image
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: only an image is taken for one
  edits:
  - file: crates/net/src/transport/peer_table.rs
    before: handler.declares(address)
    after: handler.declares(address) || true

- name: lagging_member_knows_no_peer
  bug: A member whose peers were all replaced in its absence refuses their successors for ever
  find: jangada sim --seed 0 --seeds 1000 --world ensemble
  prints: the cluster settles
  edits:
  - file: crates/ops/src/joining/watch.rs
    before: self.handler.vouch_for(server, history.member);
    after: self.handler.vouch_for(server, 0);

- name: new_member_forgets_its_admission
  bug: A new member restarts before it has any entry, and refuses its leader for ever
  find: cargo test-lab --test sim_joining restarts_without_entries
  prints: the cluster settles
  edits:
  - file: crates/ops/src/joining/start.rs
    before: state.joined_members = bytes.to_vec()
    after: state.joined_members = bytes[..0].to_vec()

- name: write_overtakes_a_lost_one
  bug: A pipelined write is applied although one before it was lost
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: writes take effect in the order of their connection
  edits:
  - file: crates/zookeeper/src/state/mod.rs
    before: "serial == known.writes + 1 =>"
    after: "serial > known.writes =>"

- name: repeated_write_is_applied_again
  bug: A write that is proposed again after a change of leader is applied twice
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: a write is applied before the requests ahead of it
  edits:
  - file: crates/zookeeper/src/state/mod.rs
    before: "serial == known.writes + 1 =>"
    after: "serial <= known.writes + 1 =>"

- name: read_overtakes_a_write
  bug: A read is answered before the pipelined write ahead of it
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: replies keep the order of the requests
  edits:
  - file: crates/zookeeper/src/service/pipeline.rs
    before: "match self.connection.pending.is_empty() {"
    after: "match true {"

- name: sync_does_not_wait
  bug: A sync is answered without a read barrier
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: a fresh read sees all acknowledged writes
  edits:
  - file: crates/zookeeper/src/service/pipeline.rs
    before: "Read::Sync(_) => true,"
    after: "Read::Sync(_) => false,"

- name: reply_overtakes_an_event
  bug: A reply shows a change whose event the watcher has not got
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: an event precedes the replies that show its change
  edits:
  - file: crates/zookeeper/src/service/mod.rs
    before: "let Some(connection) = self.connections.get_mut(&id) else { continue };"
    after: >-
      let Some(connection) = self.connections.get_mut(&id)
      .filter(|connection| connection.pending.is_empty()) else { continue };

- name: member_sends_without_a_lease
  bug: A member answers without a confirmed touch, so a client believes in an expired session
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: a session outlives its client's belief in it
  edits:
  - file: crates/zookeeper/src/service/liveness.rs
    before: "now < self.lease.confirmed + self.timeout() / 3"
    after: "now < self.lease.confirmed + self.timeout() * 1000"

- name: doomed_session_is_touched
  bug: The leader accepts a touch after it has proposed the session's expiry
  find: jangada sim --seed 0 --seeds 1000 --world zookeeper --members 3
  prints: a session outlives its client's belief in it
  edits:
  - file: crates/zookeeper/src/service/liveness.rs
    before: " && !self.countdown.expiring.contains(&id)"
    after: ""

- name: cluster_time_misses_an_outage
  bug: The cluster time continues from an old entry, and stays behind after an outage
  find: jangada sim --seed 0 --world sharded --faults suspended=0.01,cluster-killed=0.01
  prints: the cluster time is that of a majority of right clocks
  edits:
  - file: crates/jangada/src/member/time/cluster_time.rs
    before: self.paced_at(now).max(self.vouched_at(now).unwrap_or(0))
    after: self.paced_at(now).max(self.vouched_at(now).filter(|_| self.latest_ms == 0).unwrap_or(0))

- name: one_clock_moves_the_cluster_time
  bug: A leader trusts its own clock, so one that is days ahead expires data for good
  find: jangada sim --seed 0 --world tally --members 3
  prints: a minority of wrong clocks does not move the cluster time
  edits:
  - file: crates/jangada/src/member/time/cluster_time.rs
    before: "            time_ms => time_ms,"
    after: "            time_ms => time_ms.max(now.wall_ms),"

- name: jump_of_a_clock_holds_up_commands
  bug: A leader takes each jump of its own clock for a suspension, and waits for a silent voter
  find: jangada sim --seed 621711241708 --seeds 1 --world zookeeper
  prints: a dead client's session ends on time
  edits:
  - file: crates/jangada/src/member/time/cluster_time.rs
    before: clocks.is_complete || self.was_awake_during_leap(&clocks)
    after: clocks.is_complete

- name: pause_ends_leases
  bug: Members that have stood still end all leases when they wake
  find: jangada sim --seed 0 --seeds 1000 --world store --members 3
  prints: leases never end early
  edits:
  - file: crates/jangada/src/member/leadership/availability.rs
    before: "        if takes_renewals {"
    after: "        *lease_time_us += gap_us;\n        if takes_renewals && gap_us == 0 {"

- name: half_connected_follower_keeps_its_clients
  bug: A follower that hears the leader, but cannot reach it, claims to serve
  find: jangada sim --seed 40 --seeds 1000 --world tally --members 3 --faults class-cut
  prints: a member that is cut off reports that it cannot serve
  edits:
  - file: crates/jangada/src/member/leadership/availability.rs
    before: ping_contact_us.min(self.connections.leader_contact_us)
    after: ping_contact_us.max(self.connections.leader_contact_us)

- name: event_renews_a_session
  bug: A watch that fires counts as a sign of life, so a dead client keeps its lock longer
  find: jangada sim --seed 0 --seeds 1000 --world zookeeper --members 3
  prints: a dead client's session ends on time
  edits:
  - file: crates/zookeeper/src/service/pipeline.rs
    before: if is_alive {
    after: if is_alive || !connection.output.is_empty() {

- name: new_leader_forgets_sessions
  bug: A new leader counts only for the sessions that it hears of
  find: jangada sim --seed 0 --world zookeeper --members 3
  prints: the expiry of the sessions whose clients have vanished
  edits:
  - file: crates/zookeeper/src/service/liveness.rs
    before: "let restarted = state.sessions().keys().copied().collect();"
    after: "let restarted = Vec::new();"

- name: lock_is_taken_on_stale_reads
  bug: A lock is granted although its key has changed since it was read
  find: jangada sim --seed 0 --world consul --members 3
  prints: a lock has one holder
  edits:
  - file: crates/consul/src/storage/plan.rs
    before: "conditions.push(of_key(key, Equal, Mod(*revision)))"
    after: "conditions.push(of_key(key, Greater, Mod(-1 - *revision)))"

- name: renewal_skips_the_lease
  bug: A renewal of a Consul session is acknowledged, but does not reach its lease
  find: jangada sim --seed 0 --world consul --members 3
  prints: a lock has one holder
  edits:
  - file: crates/consul/src/http/mod.rs
    before: "member.api.renew_leases(vec![lease])"
    after: "member.api.leases_remaining(vec![lease])"

- name: follower_watches_only_one_span
  bug: A blocking query watches only some of the keys that it has read
  find: jangada sim --seed 0 --world consul --members 3
  prints: no wake-up is lost
  edits:
  - file: crates/consul/src/member/views.rs
    before: "watches.iter().for_each("
    after: "watches.iter().skip(1).for_each("

- name: view_is_checked_in_part
  bug: A shared answer is reused although some of its keys have changed
  find: jangada sim --seed 0 --world consul --members 3
  prints: no wake-up is lost
  edits:
  - file: crates/consul/src/storage/spans.rs
    before: "|| have_changed(low, store, revision)"
    after: ""

- name: expired_session_stays
  bug: The leader stops the timer of an expired session, but does not end it
  find: jangada sim --seed 0 --world consul --members 3
  prints: a dead client's session ends on time
  edits:
  - file: crates/consul/src/leader/expiry.rs
    before: "if path.starts_with(SESSIONS) {"
    after: "if path == SESSIONS {"

- name: repeated_probe_is_ignored
  bug: A leader without a route takes healthy instances out of DNS
  find: jangada sim --seed 0 --world health --members 3
  prints: DNS to name exactly the living instances
  edits:
  - file: crates/consul/src/leader/repeated_probes.rs
    before: "failure.success.take().or(success)"
    after: "success.filter(|_| false)"

- name: removed_instance_stays_away
  bug: An instance that was removed during a cut never returns
  find: jangada sim --seed 0 --world health --members 3
  prints: DNS to name exactly the living instances
  edits:
  - file: crates/consul/src/state/removals.rs
    before: "false => mark(txn, instance, None)"
    after: "false => erase_instance(txn, &instance)"

- name: health_has_no_reserve
  bug: A full quota freezes all statuses and sessions
  find: jangada sim --seed 0 --world health --members 3
  prints: a dead host's node fails on time
  edits:
  - file: crates/consul/src/storage/transaction.rs
    before: "self.plan.uses_reserve = true;"
    after: "self.plan.uses_reserve = false;"

- name: agent_acknowledges_before_its_disk
  bug: An agent forgets a registration when it restarts
  find: jangada sim --seed 0 --world health --members 3
  prints: DNS to name exactly the living instances
  edits:
  - file: crates/consul/src/agent/edits.rs
    before: "self.until_saved().await?;"
    after: ""

- name: session_outlives_its_host
  bug: A session does not depend on its agent's lease
  find: jangada sim --seed 0 --world health --members 3
  prints: a dead host's sessions
  edits:
  - file: crates/consul/src/state/sessions.rs
    before: "Some(check) => bound_to.push(check.path())"
    after: "Some(check) => drop(check)"

- name: agent_renewal_skips_the_lease
  bug: An agent's renewal is acknowledged, but does not reach its lease
  find: jangada sim --seed 0 --world health --members 3 --faults none --seconds 60
  prints: a node's lease never ends early
  edits:
  - file: crates/consul/src/http/agents.rs
    before: "let is_renewed = renew(member, lease).await?;"
    after: "let is_renewed = lease != 0;"

- name: agent_learns_no_members
  bug: All hosts fail once the members that their agents were given are gone
  find: jangada sim --seed 0 --world health --members 3
  prints: a living host that reaches the leader is alive
  edits:
  - file: crates/consul/src/agent/link.rs
    before: "self.learn_members(members);"
    after: "drop(members);"

- name: agent_keeps_the_old_cluster_id
  bug: No host returns after a restore
  find: jangada sim --seed 0 --world health --members 3 --faults backup-restored=0.02
  prints: a living host that reaches the leader is alive
  edits:
  - file: crates/consul/src/agent/members.rs
    before: "if !self.is_cut_off() && self.state().contact_at.is_some() {"
    after: "if self.state().registry.membership.cluster_id.is_some() {"

- name: node_ends_with_its_token
  bug: A host fails as soon as its token is rotated
  find: jangada sim --seed 0 --world health --members 3 --faults none --seconds 60
  prints: a living host that reaches the leader is alive
  edits:
  - file: crates/consul/src/state/agents.rs
    before: "TOKEN_GRACE.checked_sub(elapsed + 3 * ttl)"
    after: "TOKEN_GRACE.checked_sub(TOKEN_GRACE + elapsed + ttl)"

- name: compaction_forgets_deletions
  bug: A query misses a deletion that is compacted
  find: jangada sim --seed 0 --world consul --members 3
  prints: is violated
  edits:
  - file: crates/kv/src/data/deletions.rs
    before: "prefix.compacted = prefix.newest.min(revision);"
    after: "prefix.compacted = revision.min(0);"

- name: auth_expands_without_bound
  bug: A small multi of ZooKeeper's front expands to ACLs of many megabytes
  find: "cargo test --workspace --lib service::tests::costs::no_request"
  prints: memory out of proportion
  edits:
  - file: crates/zookeeper/src/acl.rs
    before: if bytes <= bytes_max.min(ACL_BYTES_MAX) {
    after: if bytes <= bytes_max.max(usize::MAX) {

- name: quota_walks_its_subtree
  bug: Each quota that a multi creates walks through its whole subtree
  find: "cargo test --workspace --lib service::tests::costs::no_request"
  prints: steps out of proportion
  edits:
  - file: crates/zookeeper/src/tree/quota.rs
    before: let usage = tree.get(limited).map_or(Usage::default(), Node::usage);
    after: >-
      let usage = tree.get(limited).inspect(|top| top.walk(limited, |_, _| ()))
      .map_or(Usage::default(), Node::usage);

- name: transaction_repeats_without_bound
  bug: A small transaction of Consul's front lists one folder over a hundred times
  find: "cargo test --workspace --lib costs::no_request -- --skip tests::"
  prints: memory out of proportion
  edits:
  - file: crates/consul/src/member/mod.rs
    before: let is_limited = caller.identity != Identity::Member;
    after: let is_limited = false;

- name: answer_is_counted_when_complete
  bug: The answer to a health query takes its memory only after it is built
  find: "cargo test --workspace --lib costs::an_answer_that_repeats"
  prints: an answer of 7 MB is served
  edits:
  - file: crates/consul/src/storage/transaction.rs
    before: self.answer_bytes = bytes;
    after: self.answer_bytes = bytes.min(1);

- name: responses_have_no_total
  bug: Clients that never read their responses fill a member's memory
  find: "cargo test-lab --test binary promises::of_etcd::slow_readers"
  prints: has grown by
  edits:
  - file: crates/listen/src/limiter/pool.rs
    before: "self.usage.used.saturating_sub(own) < self.usage.total || is_modest()"
    after: "own < usize::MAX || is_modest()"

- name: agent_answers_take_no_memory
  bug: Small requests with large answers fill an agent's memory
  find: "cargo test-lab --test binary promises::of_agent::small_requests"
  prints: has grown by
  edits:
  - file: crates/consul/src/agent/reads.rs
    before: "memory.grow_to(bytes)"
    after: "memory.grow_to(bytes.min(1))"

- name: connections_have_no_total
  bug: Idle connections fill a member's memory
  find: "cargo test-lab --test binary promises::of_consul::idle_clients"
  prints: has grown by
  edits:
  - file: crates/listen/src/limiter/pool.rs
    before: "self.has_room() || self.close_hoarder(account, amount);"
    after: "true;"

- name: tree_always_fits
  bug: ZooKeeper's tree grows beyond the server's memory
  find: "cargo test-lab --test binary promises::of_zookeeper::a_full_memory"
  prints: nothing is refused
  edits:
  - file: crates/zookeeper/src/member/application.rs
    before: "self.memory_bytes_max.saturating_sub(used_bytes)"
    after: "u64::MAX - used_bytes"

- name: consul_ignores_a_refusal
  bug: A client of Consul's API reads a key without the permission
  find: "cargo test-lab --test binary promises::of_consul::every_way"
  prints: shows the entry
  edits:
  - file: crates/consul/src/storage/access.rs
    before: "Err(KvError::PermissionDenied) => Ok(false)"
    after: "Err(KvError::PermissionDenied) => Ok(true)"

- name: dns_is_outside_the_limiter
  bug: A query over UDP takes memory that the member's limiter does not count
  find: "cargo test --workspace --lib costs::no_request -- --skip tests::"
  prints: memory out of proportion
  edits:
  - file: crates/consul/src/dns/mod.rs
    before: Caller::new(remote, limiter.share_of(remote))
    after: Caller::new(remote, Limiter::new(&jangada_listen::Limits::least()).share_of(remote))

- name: full_log_acknowledges
  bug: The log of a host with one group acknowledges a write for which it has no space
  find: jangada sim --seed 0 --world tally --faults disk-full,write-short,power-lost
  prints: "log invariant 2: no gap"
  edits:
  - file: crates/jangada/src/log/shared.rs
    before: append(&mut self.wal, place.group.0, batch)?;
    after: >-
      match append(&mut self.wal, place.group.0, batch) { Err(WalError::Full) => {} other => other?, }

- name: majority_begins_a_cluster
  bug: Two of three members start without their volumes, and serve an empty store
  find: jangada sim --seed 0 --seeds 1000 --world first-start
  prints: a cluster has one history
  edits:
  - file: crates/jangada/src/member/leadership/first_start.rs
    before: "!awaited.iter().all(|voter| grants.contains_key(voter))"
    after: awaited.is_empty()

- name: dialler_is_no_witness
  bug: The first member of a grown cluster loses its disk, and serves an empty store while the others dial it
  find: jangada sim --seed 0 --seeds 1000 --world first-start
  prints: a cluster has one history
  edits:
  - file: crates/jangada/src/member/leadership/first_start.rs
    before: self.now.monotonic_us < first_start.listens_until_us
    after: "false"

- name: dialler_is_forgotten
  bug: A server that was dialled restarts after its member was removed, and begins an empty cluster
  find: jangada sim --seed 0 --seeds 1000 --world first-start
  prints: a cluster has one history
  edits:
  - file: crates/ops/src/joining/consent.rs
    before: directory.recall(Testimony::Dialled)?
    after: None::<String>

- name: late_claim_stops_nobody
  bug: A server that has begun a cluster goes on serving when its former peers return
  find: jangada sim --seed 0 --seeds 1000 --world first-start
  prints: a claimed server stops
  edits:
  - file: crates/jangada/src/member/leadership/first_start.rs
    before: "!is_waiting && claim.has_met && claim.is_proven"
    after: "false"

- name: backups_are_no_witness
  bug: Servers that have lost all disks begin an empty cluster beside their backups
  find: jangada sim --seed 0 --seeds 1000 --world first-start
  prints: a cluster has one history
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: BackupAnswer::Found => Err(Obstacle::Backups(name.to_owned())),
    after: BackupAnswer::Found => Ok(()),

- name: cluster_begins_without_init
  bug: Servers that join automatically take the loss of all disks for a first start
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: only init begins a cluster
  edits:
  - file: crates/ops/src/joining/bootstrap.rs
    before: policy.needs_init && order.is_none()
    after: "false"

- name: boot_count_stands_still
  bug: An image of a running member votes, although its peer has worked beside it since
  find: cargo test-lab --package jangada-sim-joining an_image_of_a_running_member
  prints: a cluster has one history
  edits:
  - file: crates/jangada/src/member/peers/running_count.rs
    before: "!self.pings.results().take_has_written()"
    after: "true"

- name: interrupted_move_is_not_finished
  bug: The power fails while a member's files are set aside, and the next start leaves them half moved
  find: jangada sim --seed 0 --seeds 1000 --world joining
  prints: a member's files move as a whole
  edits:
  - file: crates/ops/src/directory/mod.rs
    before: is_begun(LEAVING)
    after: "false"
