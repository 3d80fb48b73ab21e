# Mutants of the log. `lab/mutants/src/mutant.rs` describes the form.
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
      stated: check.stated || certain,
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
  - file: crates/wal/src/wal/open.rs
    before: |
      file.sync()?;
      let name = segment_name(chain.number);
    after: let name = segment_name(chain.number);

- name: recovered_tail_has_no_durable_name
  bug: The segment begun at start has no durable name
  seen: "etcd #6368"
  edits:
  - file: crates/wal/src/wal/open.rs
    before: |
      disk.rename(&spare.name, &name)?;
      disk.sync_directory()?;
    after: disk.rename(&spare.name, &name)?;
  - file: crates/wal/src/wal/open.rs
    before: wal.disk.sync_directory()?;
    after: ""

- name: needed_corruption_is_purged
  bug: Corrupt entries are truncated although the state machine needs them
  seen: FAST 2018
  edits:
  - file: crates/wal/src/replay.rs
    before: self.entries.faulty.range(..=applied).next_back()
    after: self.entries.faulty.iter().next_back()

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
    before: "entries: !check.entries.has_bad,"
    after: "entries: true,"

- name: newest_vote_is_not_recovered
  bug: Recovery takes term and vote from the segment, not from its last batch
  seen: classic
  edits:
  - file: crates/wal/src/replay.rs
    before: self.member.update(section);
    after: |
      let before = self.member.hard_state;
      self.member.update(section);
      if section.kind == SectionKind::Append {
          self.member.hard_state = before;
      }

- name: old_bytes_of_a_recycled_segment_pass
  bug: Old batches of a recycled segment pass as new ones
  seen: raft-engine, classic
  finders: [recycled segments, crash points, tally world, store world]
  edits:
  - file: crates/wal/src/verify.rs
    before: header.position == self.position && header.next().lsn.offset <= self.limit
    after: header.lsn().offset == self.position.lsn.offset

- name: released_segment_is_overwritten_at_once
  bug: A segment is overwritten before its release is durable
  edits:
  - file: crates/wal/src/wal/open.rs
    before: |
      disk.sync_directory()?;
      let bytes = segment_bytes.max(needed);
    after: let bytes = segment_bytes.max(needed);

- name: old_log_is_released_before_the_new_one_is_durable
  bug: The old log is released before the log that is reset to a snapshot is durable
  seen: "etcd #10219"
  edits:
  - file: crates/wal/src/wal/hosted.rs
    before: |
      self.sync()?;
      if let [Change::Append { reset: Some(_), .. }] = changes {
          self.release_unneeded()?;
      }
    after: |
      if let [Change::Append { reset: Some(_), .. }] = changes {
          self.release_unneeded()?;
      }
      self.sync()?;

- name: lost_entries_leave_no_mark
  bug: A member that lost a part of its log still votes and counts in quorums
  seen: FAST 2018
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/groups.rs
    before: self.member.recovering = true;
    after: self.member.recovering = false;

- name: recovering_mark_ends_with_its_segment
  bug: A member forgets that it has to recover before it has recovered
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/wal/roll.rs
    before: let chain = SegmentChain::instead_of(&self.next);
    after: |
      let chain = SegmentChain::instead_of(&self.next);
      self.groups.root.member.recovering = false;
  - file: crates/wal/src/groups.rs
    before: self.recovering = section.recovering;
    after: self.recovering = section.recovering && (self.recovering || section.base.is_some());

- name: lost_vote_is_given_again
  bug: A vote that may be lost is given again in the same term
  seen: FAST 2018
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/groups.rs
    before: self.member.hard_state.vote.get_or_insert(self.member.id);
    after: ""

- name: any_entry_repairs
  bug: A corrupt entry is replaced by any entry with its index
  seen: FAST 2018 in kind
  finders: [corruption points, crash points]
  edits:
  - file: crates/wal/src/wal/repair.rs
    before: Summary::of(entry) != fault.summary
    after: "false"

- name: repair_is_acknowledged_before_it_is_durable
  bug: An entry counts as repaired before its replacement is durable
  edits:
  - file: crates/wal/src/wal/repair.rs
    before: self.append_parts(&[Part { section, entries }])?;
    after: |
      self.write_parts(super::BatchPriority::Essential, &[Part { section, entries }])?;
      self.pending = super::Pending::Nothing;

- name: interrupted_rewrite_loses_entries
  bug: Recovery takes rewritten entries for new ones, and drops the entries after them
  seen: "raft-engine #288"
  edits:
  - file: crates/wal/src/replay.rs
    before: self.copies.push(found);
    after: |
      self.join(&found.listed.section, None);
      found.append_to(&mut self.fragments.last_mut().expect("it was joined").entries);

- name: segment_is_released_before_its_copies_are_durable
  bug: A segment is released before the entries that were rewritten from it are durable
  edits:
  - file: crates/wal/src/wal/reclaim.rs
    before: Ok(()) => self.sync().map(|()| true),
    after: |
      Ok(()) => {
          self.pending = super::Pending::Nothing;
          Ok(true)
      }

- name: tombstone_ends_with_its_segment
  bug: A removed member is forgotten when the segment with its tombstone is released
  edits:
  - file: crates/wal/src/groups.rs
    before: .chain(tombstones)
    after: .chain(tombstones.take(0))
