# Mutants of the key-value store. `lab/mutants/src/mutant.rs` describes the form.
finders: [store histories]
mutants:

- name: record_is_stored_apart_from_its_rows
  bug: "The applied index is stored apart from the rows: they are applied twice"
  seen: "etcd #13766"
  finders: [store world]
  edits:
  - file: crates/kv/src/machine/writer.rs
    before: open.live()?.set_meta(&self.next)?;
    after: |
      let mut meta = self.next.clone();
      if 0 < self.durable.applied {
          (meta.applied, meta.record) = (self.durable.applied, self.durable.record.clone());
      }
      open.live()?.set_meta(&meta)?;

- name: transaction_reads_a_compacted_revision
  bug: A transaction may read a compacted revision
  seen: "etcd #18667"
  finders: [store world]
  slow: true
  edits:
  - file: crates/kv/src/store/apply.rs
    before: revision if revision < self.compact_revision() => Err(KvError::Compacted),
    after: ""

- name: every_member_loads_previous_values
  bug: Each member loads the values that a deletion returns, and may run out of memory
  seen: "etcd, DeleteRange with prev_kv"
  finders: [store world]
  edits:
  - file: crates/kv/src/store/apply.rs
    before: reads.defer(deleted, self.last_change(changes));
    after: |
      let keys = Interval::new(&deleted.key, &deleted.range_end).bounds();
      let live = keys.into_iter().flat_map(|keys| self.keys().range(keys));
      prev_kvs.extend(live.filter(|record| record.is_live()).map(KeyIndex::key_without_value));
      for kv in &mut prev_kvs {
          kv.value = self.newest_value(&kv.key);
      }

- name: deferred_read_sees_later_writes
  bug: A range in a transaction sees the writes that follow it
  finders: [store world]
  edits:
  - file: crates/kv/src/store/apply.rs
    before: |
      reads.defer(range, self.last_change(changes));
      ResponseOp::Range(RangeResponse::default())
    after: |
      let at = self.last_change(changes);
      reads.defer(range, Revision::end_of(at.main));
      ResponseOp::Range(RangeResponse::default())

- name: engine_is_ahead_of_the_log
  bug: The storage engine stores what the log does not hold durably
  seen: "etcd #14370 in kind"
  finders: [store histories, store world]
  edits:
  - file: crates/kv/src/machine/writer.rs
    before: waiting.take_while(|batch| batch.applied <= log_durable)
    after: waiting

- name: compaction_is_off_by_one
  bug: A compaction removes the version at its own revision
  seen: "etcd #18089 in kind"
  finders: [store world]
  edits:
  - file: crates/kv/src/index/key_index.rs
    before: |
      let kept = self.kept(revision);
      let is_removed = |version_id: VersionId| version_id.revision.main < revision && Some(version_id) != kept;
    after: |
      let kept = self.kept(revision - 1);
      let is_removed = |version_id: VersionId| version_id.revision.main <= revision && Some(version_id) != kept;

- name: refused_transaction_leaves_something_behind
  bug: A rejected transaction changes the store
  seen: etcd, checks before writes
  finders: [store world]
  slow: true
  edits:
  - file: crates/kv/src/store/apply.rs
    before: let path = self.check_txn(&txn)?;
    after: |
      let checked = self.check_txn(&txn);
      if checked.is_err() {
          let mut path = Vec::new();
          let _ = self.choose(&txn, &mut path);
          self.run(changes, reads, txn.clone(), &mut path.into_iter());
      }
      let path = checked?;

- name: revision_falls_after_a_compaction
  bug: The revision is taken from the rows that a compaction has left
  seen: "etcd #17780"
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/index/key_index.rs
    before: "!version_id.tombstone || version_id.revision.main == revision"
    after: "!version_id.tombstone"
  - file: crates/kv/src/index/key_index.rs
    before: version_id.revision.main < revision && Some(version_id) != kept
    after: version_id.revision.main <= revision && Some(version_id) != kept
  - file: crates/kv/src/store/mod.rs
    before: self.revision = self.revision.max(compacted);
    after: ""
  - file: crates/kv/src/store/rebuild.rs
    before: store.revision() != meta.revision
    after: "false"

- name: restore_is_put_in_force_with_rows_missing
  bug: A snapshot is installed although rows of it were lost
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/snapshot/restore.rs
    before: rows != self.meta.stats
    after: "false"
  - file: crates/kv/src/snapshot/restore.rs
    before: if !follows {
    after: if false {

- name: rows_of_another_state_are_put_in_force
  bug: A diverged member's rows are installed with a healthy member's checksum
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/snapshot/restore.rs
    before: rows != self.meta.stats
    after: "false"

- name: leftover_of_a_restoration_is_kept
  bug: Rows staged before a crash stay, and the next snapshot is staged after them
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/engine/redb_engine.rs
    before: |
      let staged = transaction.delete_table(STAGED).map_err(table_error)?;
      let replaced = transaction.delete_table(REPLACED).map_err(table_error)?;
      Ok(staged || replaced)
    after: Ok(false)

- name: snapshot_is_read_from_two_transactions
  bug: The rows of a snapshot are read in newer states than its metadata
  seen: "etcd #13766 in kind"
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/snapshot/stream.rs
    before: Source::Engine { snapshot, .. } => {
    after: |
      Source::Engine { snapshot, _engine: engine } => {
          *snapshot = engine.snapshot()?;

- name: stream_goes_on_behind_a_compaction
  bug: An interrupted snapshot resumes in a state from which a deletion is compacted away
  finders: [store copies, store world]
  edits:
  - file: crates/kv/src/snapshot/chunk.rs
    before: let untouched = self.state.finished == state.scheduled;
    after: let untouched = true;

- name: watch_progress_overtakes_events
  bug: A progress notification overtakes the events up to its revision
  seen: "etcd #15220, #15271"
  finders: [store watchers, store world]
  edits:
  - file: crates/kv/src/watch/stream.rs
    before: if let Some(output) = self.queued() {
    after: |
      if let Some(output) = self.progress(self.revision()) {
          return Ok(WatchStep::Send(output));
      }
      if let Some(output) = self.queued() {

- name: watch_progress_before_its_start
  bug: A watcher that starts at a future revision gets a progress notification
  seen: "etcd #20221"
  finders: [store watchers, store world]
  edits:
  - file: crates/kv/src/watch/stream.rs
    before: "|start_revision: i64| start_revision <= revision"
    after: "|start_revision: i64| true"

- name: watch_goes_on_below_a_compaction
  bug: A watcher skips compacted events without an error
  seen: "etcd #18089 in kind"
  finders: [store watchers, store world]
  edits:
  - file: crates/kv/src/watch/part.rs
    before: if from < compacted {
    after: if false {

- name: watch_jumps_over_a_snapshot
  bug: Watchers never get the events that a snapshot brought
  seen: "etcd before 3.4, #17529 in kind"
  finders: [store watchers, store world]
  edits:
  - file: crates/kv/src/watch/registry.rs
    before: inner.slots.wake_all(skip_through);
    after: inner.slots.wake_all(last_closed);

- name: watch_reads_a_joined_batch_twice
  bug: Watchers get events again after two batches were joined
  seen: "etcd #19179, #20271 in kind"
  finders: [store watchers, store world]
  edits:
  - file: crates/kv/src/watch/delivery.rs
    before: self.part.position_of(self.from)..
    after: 0..

- name: deposed_lessor_ends_leases
  bug: A deposed leader lets leases expire
  seen: "etcd #15247"
  prints: a deposed leader ends no lease
  edits:
  - file: crates/kv/src/store/leases.rs
    before: term == entry.term
    after: "true"

- name: deleted_key_stays_with_its_lease
  bug: A key that was deleted and put again goes with its former lease
  prints: a deleted key leaves its lease
  edits:
  - file: crates/kv/src/lease/table.rs
    before: |
      if id != 0
          && let Some(held) = self.by_id.get_mut(&id)
    after: |
      if false
          && let Some(held) = self.by_id.get_mut(&id)

- name: users_are_forgotten_at_a_restart
  bug: Authentication is not in force after a restart
  seen: "etcd #14571"
  prints: users_are_forgotten_at_a_restart
  edits:
  - file: crates/kv/src/store/mod.rs
    before: self.auth = meta.auth.clone();
    after: ""

- name: nested_transactions_are_not_judged
  bug: Permissions are not checked within nested transactions
  seen: etcd CVE-2026-33343
  prints: nested_transactions_are_not_judged
  edits:
  - file: crates/kv/src/auth/authorize.rs
    before: RequestOp::Txn(txn) => self.permit_txn(auth_info, txn)?,
    after: RequestOp::Txn(_) => {}

- name: previous_values_are_not_judged
  bug: A user who may write and not read gets previous values
  prints: previous_values_are_not_judged
  edits:
  - file: crates/kv/src/auth/authorize.rs
    before: if put.prev_kv {
    after: if false {
  - file: crates/kv/src/auth/authorize.rs
    before: if *prev_kv {
    after: if false {

- name: old_auth_revisions_are_believed
  bug: The permissions of the time when a token was made stay in force
  seen: etcd, classic
  prints: old_auth_revisions_are_believed
  edits:
  - file: crates/kv/src/auth/authorize.rs
    before: auth_info.revision < self.revision()
    after: "false"
  - file: crates/kv/src/auth/authorize.rs
    before: |
      if auth_info.revision < user.generation {
          return Err(KvError::AuthOldRevision);
      }
      if user.is_root() { Ok(()) }
    after: if user.is_root() { Ok(()) }

- name: keys_of_leases_are_not_judged
  bug: A user who may not write a key deletes it with its lease
  seen: etcd, classic
  prints: keys_of_leases_are_not_judged
  edits:
  - file: crates/kv/src/auth/authorize.rs
    before: self.auth.permit_keys(auth_info, verb, keys)
    after: Ok(())

- name: commands_are_not_judged_when_applied
  bug: A change of users between proposal and apply is missed
  seen: etcd, classic
  prints: commands_are_not_judged_when_applied
  edits:
  - file: crates/kv/src/store/apply.rs
    before: if self.auth().is_enabled() {
    after: if false {

- name: missed_inline_read_counts_as_done
  bug: A value that is not in the page cache is returned empty
  finders: [store histories, store world]
  edits:
  - file: crates/kv/src/store/range.rs
    before: self.read_located(DiskAccess::Forbidden).is_ok()
    after: "{ drop(self.read_located(DiskAccess::Forbidden)); self.located.clear(); true }"

- name: inline_read_drops_its_values
  bug: A value that is in the page cache is returned empty
  finders: [store histories, store world]
  edits:
  - file: crates/kv/src/store/range.rs
    before: stored.offer(&message, access);
    after: |
      if access == DiskAccess::Forbidden {
          continue;
      }
