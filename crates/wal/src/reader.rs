//! Reads the batches of a log, oldest first, and accepts those that the recovery table allows. It
//! hands their sections to the [`Replay`] of each member, and changes no file.
//!
//! Invariants: (1) Every member learns of every gap. (2) A gap that no segment header follows may
//! have held whole members, so it marks the log and all hosted members.

use std::collections::BTreeMap;

use jangada_raft::{Index, NodeId};

use crate::batch::{BatchHeader, Position};
use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::groups::{Groups, Tombstone};
use crate::layout::{Lsn, segment_name};
use crate::options::Identity;
use crate::recover::{
    LastBatch, Lost, Progress, Report, SEGMENT_BYTES_MIN, SegmentLocation, SegmentProbe, Survey,
};
use crate::replay::{FoundSection, Replay, is_only_voter};
use crate::section::{Section, SectionKind};
use crate::segment::SegmentHeader;
use crate::table::{Decision, Observed};
use crate::verify::{BatchCheck, Expected, SectionCheck, next_batch, verify, was_started};
use crate::window::Window;

/// The state of one pass over a log's segments.
pub(crate) struct Reader<'a> {
    /// The segments to read, oldest first, each with its header if that is valid.
    probes: Vec<SegmentProbe>,
    /// The progress of the root group's state machine.
    progress: Progress<'a>,
    identity: Identity,
    /// The members by group, including the root.
    members: BTreeMap<u64, Replay>,
    tombstones: BTreeMap<u64, Tombstone>,
    has_lost: bool,
    segments: Vec<SegmentLocation>,
    last_batch: LastBatch,
    /// Where the next batch must be.
    next: Position,
    /// The first gap since the last valid segment header.
    open_gap: Option<Lsn>,
    /// The last gap anywhere.
    last_gap: Option<Lsn>,
    /// Whether the first batch of the newest segment was certainly durable: the segment is the only
    /// one, or another one was about to follow.
    newest_is_started: bool,
    report: Report,
}

impl<'a> Reader<'a> {
    /// Fails if no segment header is valid, or if the segments belong to different logs.
    pub(crate) fn begin(
        probes: Vec<SegmentProbe>,
        progress: Progress<'a>,
    ) -> Result<Reader<'a>, OpenError> {
        let mut headers = probes.iter().filter_map(|probe| probe.header.as_ref());
        let Some(header) = headers.next() else {
            let lsn = Lsn { segment: probes[0].number, offset: 0 };
            let durable_applied = progress.applied();
            return Err(OpenError::Corruption { lsn, after: Index(0), durable_applied });
        };
        let (identity, next) = (header.identity, header.first());
        if let Some(other) = headers.find(|other| other.identity != identity) {
            return Err(OpenError::AnotherIdentity {
                expected: identity,
                found: other.identity,
                lsn: Lsn { segment: other.number(), offset: 0 },
            });
        }
        let root = Replay::new(identity.group, NodeId(identity.member), None);
        Ok(Reader {
            newest_is_started: probes.len() == 1,
            probes,
            progress,
            identity,
            members: BTreeMap::from([(identity.group, root)]),
            tombstones: BTreeMap::new(),
            has_lost: false,
            segments: Vec::new(),
            last_batch: LastBatch::Durable,
            next,
            open_gap: None,
            last_gap: None,
            report: Report::default(),
        })
    }

    /// The newest segment may have a name but no batch, and then does not count. The very first
    /// segment always has one, because it gets its name only when it is complete.
    pub(crate) fn drop_unstarted_segment<D: Disk>(
        &mut self,
        disk: &D,
        leftovers: &mut Vec<String>,
    ) -> Result<(), OpenError> {
        if self.probes.len() == 1 {
            return Ok(());
        }
        let at = self.probes.len() - 1;
        let number = self.probes[at].number;
        let name = segment_name(number);
        let file = disk.open(&name)?;
        let mut window = Window::new(&file)?;
        let begun = match &self.probes[at].header {
            // A segment's file has its full length before it has its name.
            None => window.length() < SEGMENT_BYTES_MIN || was_started(&mut window, number),
            Some(header) => {
                let (decision, _) = self.step(&mut window, at, header.first())?;
                if decision == Decision::Torn {
                    self.report.torn = Some(Lsn { segment: number, offset: 0 });
                }
                !matches!(decision, Decision::End | Decision::Torn)
            }
        };
        if !begun {
            self.probes.pop();
            leftovers.push(name);
            self.newest_is_started = true;
        }
        Ok(())
    }

    /// Where the batches of the segment at `at` end, if the next segment's header says so.
    fn stated_end(&self, at: usize) -> Option<u64> {
        Some(self.probes.get(at + 1)?.header.as_ref()?.chain.previous_end)
    }

    /// Examines the batch expected at `position` of the segment at `at`, and looks up the result in
    /// the recovery table.
    fn step<F: File>(
        &self,
        window: &mut Window<'_, F>,
        at: usize,
        position: Position,
    ) -> Result<(Decision, BatchCheck), OpenError> {
        let header = self.probes[at].header.as_ref();
        let expected = Expected { position, limit: self.stated_end(at).unwrap_or(window.length()) };
        let check = verify(window, &expected, header.map_or(0, |header| header.capacity));
        if let Some((index, kind)) = check.entries.unknown {
            return Err(OpenError::UnknownEntry { index, kind });
        }
        let is_first = header.is_some_and(|header| header.first() == position);
        let certain = at + 1 < self.probes.len() || (is_first && self.newest_is_started);
        let observed = Observed {
            list: check.list.is_some(),
            entries: !check.entries.has_bad,
            blank: check.blank,
            stated: check.stated || certain,
        };
        Ok((observed.decide(), check))
    }

    /// Reads all segments in order.
    pub(crate) fn walk<D: Disk>(&mut self, disk: &D) -> Result<(), OpenError> {
        for at in 0..self.probes.len() {
            let number = self.probes[at].number;
            let file = disk.open(&segment_name(number))?;
            let mut window = Window::new(&file)?;
            self.last_batch = LastBatch::Durable;
            let is_legible = match self.probes[at].header.clone() {
                Some(header) => {
                    self.enter(&header)?;
                    true
                }
                None => {
                    self.next.lsn = Lsn { segment: number, offset: 0 };
                    self.pass_gap(&mut window, at, None)
                }
            };
            if is_legible {
                self.walk_segment(&mut window, at)?;
            }
            self.segments.push(SegmentLocation { number, end: self.next.lsn.offset });
        }
        Ok(())
    }

    /// Enters a segment, whose header restates all members and tombstones.
    fn enter(&mut self, header: &SegmentHeader) -> Result<(), OpenError> {
        let first = header.first();
        let chained =
            (first.sequence, first.previous_crc) == (self.next.sequence, self.next.previous_crc);
        // After corruption, a segment continues the log as it was legible then.
        if !chained && self.open_gap.is_none() && header.chain.previous_end > 0 {
            self.members.clear();
        }
        self.next = first;
        for section in header.sections() {
            if let Some(replay) = self.replay_of(&section)? {
                replay.enter(&section);
            }
        }
        self.has_lost |= header.has_lost;
        self.open_gap = None;
        Ok(())
    }

    fn walk_segment<F: File>(
        &mut self,
        window: &mut Window<'_, F>,
        at: usize,
    ) -> Result<(), OpenError> {
        // With a lost header of the next segment, the end is unknown. Complete batches are
        // accepted.
        while self.stated_end(at).is_none_or(|end| self.next.lsn.offset < end) {
            let (decision, check) = self.step(window, at, self.next)?;
            match (decision, check.list) {
                (Decision::Accept, Some(list)) => {
                    self.report.repaired += u64::from(!check.is_mirrored);
                    self.last_batch = LastBatch::Intact(list.position);
                    self.accept(list, check.entries.sections)?;
                }
                (Decision::Keep, Some(list)) => {
                    self.last_batch = LastBatch::Faulty;
                    self.accept(list, check.entries.sections)?;
                }
                (Decision::Torn, _) => {
                    self.report.torn = Some(self.next.lsn);
                    break;
                }
                (Decision::End, _) => break,
                (Decision::Gap, _) | (Decision::Accept | Decision::Keep, None) => {
                    if !self.pass_gap(window, at, Some(self.next.salt)) {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Notes a gap at the next position, and moves on to the first legible batch after it. Returns
    /// whether the segment has one.
    fn pass_gap<F: File>(
        &mut self,
        window: &mut Window<'_, F>,
        at: usize,
        salt: Option<u64>,
    ) -> bool {
        let lsn = self.next.lsn;
        self.members.values_mut().for_each(|replay| replay.note_gap(lsn));
        self.open_gap.get_or_insert(lsn);
        self.last_gap = Some(lsn);
        self.last_batch = LastBatch::Durable;
        let limit = self.stated_end(at).unwrap_or(window.length());
        next_batch(window, lsn, salt, limit).map(|position| self.next = position).is_some()
    }

    fn accept(&mut self, list: BatchHeader, checks: Vec<SectionCheck>) -> Result<(), OpenError> {
        let (batch, mut at, next) = (list.lsn(), list.entries_at(), list.next());
        for (listed, check) in list.sections.into_iter().zip(checks) {
            let end = at.plus(listed.entries_bytes());
            // A valid section that belongs here follows the entry before it.
            if let Some(replay) = self.replay_of(&listed.section)?
                && !replay.read(FoundSection { listed, check, batch, at })
            {
                return Err(self.misfit());
            }
            at = end;
        }
        self.next = next;
        Ok(())
    }

    /// The member that a section is about, which replaces any other of its group. A tombstone is
    /// recorded, and has none.
    fn replay_of(&mut self, section: &Section) -> Result<Option<&mut Replay>, OpenError> {
        let Section { kind, group, member, .. } = *section;
        let is_root = group == self.identity.group;
        if is_root && (kind.is_tombstone() || member.0 != self.identity.member) {
            return Err(self.misfit());
        }
        if kind.is_tombstone() {
            let is_deleted = kind == SectionKind::Deleted;
            self.members.remove(&group);
            self.tombstones.insert(group, Tombstone { member, is_deleted });
            return Ok(None);
        }
        if self.members.get(&group).is_none_or(|replay| replay.member() != member) {
            self.tombstones.remove(&group);
            self.members.insert(group, Replay::new(group, member, self.open_gap));
        }
        Ok(self.members.get_mut(&group))
    }

    /// The error for a section at the next position that no log can have written there.
    fn misfit(&self) -> OpenError {
        let after = self.members.get(&self.identity.group).map(Replay::last).unwrap_or_default();
        self.corruption(Lost { lsn: self.next.lsn, after })
    }

    fn corruption(&self, Lost { lsn, after }: Lost) -> OpenError {
        OpenError::Corruption { lsn, after: after.index, durable_applied: self.progress.applied() }
    }

    /// Decides about each member. Fails if the root has lost entries that it cannot recover.
    pub(crate) fn finish(
        mut self,
        leftovers: Vec<String>,
        spare_number: u64,
    ) -> Result<Survey, OpenError> {
        let mut has_lost_copies = self.last_gap.is_some();
        for replay in self.members.values_mut() {
            has_lost_copies |= replay.adopt_copies();
        }
        let root = self.members.remove(&self.identity.group).expect("every header has the root");
        let is_alone = root.is_sole_voter() && self.was_always_sole_voter();
        let (root, purged) = root.finish(Some(self.progress), is_alone);
        let mut groups = Groups {
            root,
            hosted: BTreeMap::new(),
            tombstones: std::mem::take(&mut self.tombstones),
            has_lost: self.has_lost || self.open_gap.is_some(),
        };
        for (group, replay) in std::mem::take(&mut self.members) {
            // Its state machine is opened later. A sole voter has no other way than to hope that
            // the lost entries are applied, which is checked then.
            let is_alone = replay.is_sole_voter();
            let (mut log, _) =
                replay.finish(is_alone.then_some(Progress::Index(Index(u64::MAX))), is_alone);
            if let Some(lsn) = self.open_gap {
                log.lose(lsn);
            }
            groups.hosted.insert(group, Box::new(log));
        }
        groups.has_lost |= has_lost_copies && groups.is_shared();
        self.report.purged = purged;
        let loss = self.last_gap.unwrap_or(Lsn { segment: self.probes[0].number, offset: 0 });
        let copies_lost = (groups.has_lost && groups.is_shared()).then_some(loss);
        groups.root.meet(self.progress, copies_lost, &mut self.report)?;
        let first_fault = groups.root.entries.faulty.values().next().map(|fault| fault.batch);
        if let Some(lost) = self.report.lost.or(first_fault) {
            if self.progress.last_applied().is_none() {
                return Err(self.corruption(lost));
            }
            let entries = &groups.root.entries;
            let newest = entries.configuration_at(entries.last);
            let has_peers =
                !newest.voters.is_empty() && !is_only_voter(groups.root.member.id, [newest]);
            if !has_peers && self.was_always_sole_voter() {
                return Err(OpenError::Alone { lsn: lost.lsn, after: lost.after.index });
            }
        }
        Ok(Survey {
            identity: self.identity,
            groups,
            segments: self.segments,
            newest: self.probes.pop().expect("there is a segment"),
            last_batch: self.last_batch,
            next: self.next,
            loss,
            leftovers,
            spare_number,
            report: self.report,
        })
    }

    /// Whether the root is the only voter in every segment header and for its state machine.
    fn was_always_sole_voter(&self) -> bool {
        let Some(machine) = self.progress.last_applied() else { return false };
        let headers = self.probes.iter().filter_map(|probe| probe.header.as_ref());
        let roots: Vec<Section> = headers.map(SegmentHeader::root).collect();
        let stated = roots.iter().map(Section::configuration);
        is_only_voter(NodeId(self.identity.member), stated.chain([&machine.configuration]))
    }
}
