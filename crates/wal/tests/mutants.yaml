# Known bugs of the log. `lab/mutants/src/mutant.rs` describes the form.
finders: [crash points, corruption points, tally world, store world]
mutants:

- name: directory_is_not_synced
  bug: The directory is not synced when a segment gets its name
  seen: "etcd #6368"
  edits:
  - file: crates/wal/src/wal/mod.rs
    before: self.file.sync().and_then(|()| self.disk.sync_directory())
    after: self.file.sync()

- name: corruption_counts_as_a_torn_write
  bug: Corruption in the middle of the log is truncated as a torn write
  seen: FAST 2018
  finders: [corruption points, crash points, tally world, store world]
  edits:
  - file: crates/wal/src/reader.rs
    before: |
      blank: check.blank,
      stated: check.stated || next.is_some() || certain,
    after: |
      blank: true,
      stated: false,

- name: batch_is_acknowledged_before_its_sync
  bug: A batch counts as durable before its sync
  seen: NATS 2.12 (Jepsen)
  edits:
  - file: crates/wal/src/wal/mod.rs
    before: |
      Pending::Contents => self.file.sync(),
      Pending::ContentsAndName => self.file.sync().and_then(|()| self.disk.sync_directory()),
    after: |
      Pending::Contents => Ok(()),
      Pending::ContentsAndName => self.disk.sync_directory(),

- name: failed_sync_is_tried_again
  bug: A failed sync is tried again
  seen: ATC 2020, PostgreSQL
  finders: [tally world, failing syncs, store world]
  edits:
  - file: crates/wal/src/wal/mod.rs
    before: |
      Pending::Contents => self.file.sync(),
      Pending::ContentsAndName => self.file.sync().and_then(|()| self.disk.sync_directory()),
    after: |
      Pending::Contents => self.file.sync().or_else(|_| self.file.sync()),
      Pending::ContentsAndName => {
          let synced = self.file.sync().or_else(|_| self.file.sync());
          synced.and_then(|()| self.disk.sync_directory())
      }

- name: recovered_tail_is_not_synced
  bug: Entries read back after a crash are not synced before they count
  seen: "etcd #14098"
  edits:
  - file: crates/wal/src/wal/roll.rs
    before: |
      file.sync()?;
      let name = segment_name(beginning.number);
    after: let name = segment_name(beginning.number);

- name: recovered_tail_has_no_durable_name
  bug: The segment begun at start has no durable name
  seen: "etcd #6368"
  edits:
  - file: crates/wal/src/wal/roll.rs
    before: |
      disk.rename(&spare.name, &name)?;
      disk.sync_directory()?;
    after: disk.rename(&spare.name, &name)?;
  - file: crates/wal/src/wal/roll.rs
    before: wal.disk.sync_directory()?;
    after: ""

- name: needed_corruption_is_purged
  bug: Corrupt entries are truncated although the state machine needs them
  seen: FAST 2018
  edits:
  - file: crates/wal/src/reader.rs
    before: applied >= limit.map_or(list.last().index, |limit| limit.min(list.last().index))
    after: "true"

- name: torn_write_counts_as_corruption
  bug: A batch torn by a power failure stops the member as corruption
  seen: FAST 2018
  edits:
  - file: crates/wal/src/reader.rs
    before: "blank: check.blank,"
    after: "blank: false,"

- name: corrupted_entries_are_taken
  bug: A batch is taken although its entries are corrupt
  seen: "etcd #11918 in kind"
  edits:
  - file: crates/wal/src/reader.rs
    before: check.list.is_some() && check.entries.bad.is_empty()
    after: check.list.is_some()

- name: newest_vote_is_not_recovered
  bug: Recovery takes term and vote from the segment, not from its last batch
  seen: classic
  edits:
  - file: crates/wal/src/reader.rs
    before: self.state.append(&list, list_at, configurations);
    after: |
      let before = self.state.hard_state;
      self.state.append(&list, list_at, configurations);
      self.state.hard_state = before;

- name: old_bytes_of_a_recycled_segment_pass
  bug: Old batches of a recycled segment pass as new ones
  seen: raft-engine, classic
  finders: [recycled segments, crash points, tally world, store world]
  edits:
  - file: crates/wal/src/verify.rs
    before: |
      header.salt == self.salt
          && header.lsn == self.lsn
          && header.sequence == self.sequence
          && header.previous_crc == self.previous_crc
          && header.lsn.offset + header.batch_bytes() <= self.limit
    after: header.lsn.offset == self.lsn.offset

- name: released_segment_is_overwritten_at_once
  bug: A segment is overwritten before its release is durable
  edits:
  - file: crates/wal/src/wal/roll.rs
    before: |
      disk.sync_directory()?;
      let bytes = segment_bytes.max(needed);
    after: let bytes = segment_bytes.max(needed);

- name: old_log_is_released_before_the_new_one_is_durable
  bug: The old log is released before the log that is reset to a snapshot is durable
  seen: "etcd #10219"
  edits:
  - file: crates/wal/src/wal/reset.rs
    before: |
      self.sync()?;
      self.release_first(self.segments.len() - 1)?;
    after: self.release_first(self.segments.len() - 1)?;

- name: lost_entries_leave_no_mark
  bug: A member that lost a part of its log still votes and counts in quorums
  seen: FAST 2018
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/reader.rs
    before: self.state.recovering = true;
    after: self.state.recovering = false;

- name: recovering_mark_ends_with_its_segment
  bug: A member forgets that it has to recover before it has recovered
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/wal/roll.rs
    before: segment.hard_state = batch.hard_state;
    after: |
      segment.recovering = false;
      segment.hard_state = batch.hard_state;

- name: lost_vote_is_given_again
  bug: A vote that may be lost is given again in the same term
  seen: FAST 2018
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/reader.rs
    before: self.state.hard_state.vote.get_or_insert(NodeId(self.identity.member));
    after: ""

- name: any_entry_repairs
  bug: A corrupt entry is replaced by any entry with its index
  seen: FAST 2018 in kind
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/wal/repair.rs
    before: Summary::of(entry) != self.summary_of(log_id.index)?
    after: "false"

- name: repaired_tail_is_named_before_it_is_durable
  bug: The segment that replaces a corrupt tail gets its name before it is durable
  edits:
  - file: crates/wal/src/wal/repair.rs
    before: |
      file.sync()?;
      self.disk.rename(&spare.name, &segment_name(beginning.number))?;
    after: self.disk.rename(&spare.name, &segment_name(beginning.number))?;
