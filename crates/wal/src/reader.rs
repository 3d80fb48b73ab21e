//! Reads the batches of a log, oldest first, and accepts those that the recovery table allows. It
//! builds the log's in-memory state after a crash or corruption, and changes no file.
//!
//! Invariants: (1) The accepted entries are contiguous. (2) Lost entries are not needed, as the
//! table and the applied index prove. Otherwise the log is marked as recovering, or opening fails.
//! (3) A term or vote that was found anywhere is never taken back.

use std::ops::Range;

use jangada_raft::{Configuration, HardState, Index, LogId, NodeId};

use crate::batch::{BatchHeader, Summary};
use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::last_applied::LastApplied;
use crate::layout::{Lsn, segment_name};
use crate::options::Identity;
use crate::recover::{
    Lost, Progress, PurgedCorruption, Report, SEGMENT_BYTES_MIN, SegmentLocation, SegmentProbe,
    Survey,
};
use crate::segment::SegmentHeader;
use crate::state::LogState;
use crate::table::{Decision, Observed};
use crate::verify::{BatchCheck, Expected, records, verify, was_started};
use crate::window::Window;

/// Bounds the replacements that a repair holds in memory. Corruption usually affects a few sectors.
/// Above this limit the log ends before it, and the member recovers by replication.
const FAULTY_BYTES_MAX: u64 = 64 << 20;

/// What was found at one position, and what the recovery table decides about it.
struct Step {
    decision: Decision,
    check: BatchCheck,
    /// The later segment with which the log continues, if the decision requires one.
    target: Option<usize>,
}

/// How the reading of a segment ended.
enum SegmentExit {
    /// All of its batches were read, and the log continues with the next segment, if any.
    AtEnd,
    /// The rest of the segment does not count. The log continues with the segment at this position
    /// in the reader's list.
    SkipTo(usize),
    /// The rest of the log is lost.
    Lost,
}

/// The state of one pass over a log's segments.
pub(crate) struct Reader<'a> {
    /// The segments to read, oldest first, each with its header if that is valid.
    probes: Vec<SegmentProbe>,
    progress: Progress<'a>,
    identity: Identity,
    /// The log as far as it has been accepted.
    state: LogState,
    segments: Vec<SegmentLocation>,
    /// The newest accepted batch, unless it is partly corrupt or corruption follows it.
    last_batch: Option<BatchHeader>,
    last_is_faulty: bool,
    /// The size of the corrupt entries so far, which [`FAULTY_BYTES_MAX`] bounds.
    faulty_bytes: u64,
    /// The first corruption with known log IDs, and the entry before its batch.
    first_fault: Option<Lost>,
    /// The sequence number that the next batch must have.
    sequence: u64,
    /// The CRC that the next batch must name as its predecessor's.
    crc: u32,
    /// Whether a segment has been entered, so that the state is the log's.
    entered: bool,
    /// Whether entries between the log's end and the next segment's start are lost.
    hole: bool,
    /// Whether the first batch of the newest segment was certainly durable: the segment is the only
    /// one, or another one was about to follow.
    newest_is_started: bool,
    report: Report,
}

impl<'a> Reader<'a> {
    /// Starts at the oldest valid segment header. Fails if there is none, or if the segments belong
    /// to different logs.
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
        let identity = header.identity;
        if let Some(other) = headers.find(|other| other.identity != identity) {
            return Err(OpenError::AnotherIdentity {
                expected: identity,
                found: other.identity,
                lsn: Lsn { segment: other.number, offset: 0 },
            });
        }
        let (start, configuration) = (header.start, header.configuration.clone());
        let state = LogState::new(start, configuration, header.hard_state, header.metadata.clone());
        Ok(Reader {
            newest_is_started: probes.len() == 1,
            probes,
            progress,
            identity,
            state,
            segments: Vec::new(),
            last_batch: None,
            last_is_faulty: false,
            faulty_bytes: 0,
            first_fault: None,
            sequence: 0,
            crc: 0,
            entered: false,
            hole: false,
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
        let newest = self.probes.last().expect("there is a segment");
        let number = newest.number;
        let name = segment_name(number);
        let file = disk.open(&name)?;
        let mut window = Window::new(&file)?;
        let begun = match newest.header.clone() {
            // A segment's file has its full length before it has its name.
            None => window.length() < SEGMENT_BYTES_MIN || was_started(&mut window, number),
            Some(header) => {
                let step = self.step(&mut window, &header, None, header.opening_bytes())?;
                if step.decision == Decision::Torn {
                    self.report.torn = Some(Lsn { segment: number, offset: 0 });
                }
                !matches!(step.decision, Decision::End | Decision::Torn)
            }
        };
        if !begun {
            self.probes.pop();
            leftovers.push(name);
            self.newest_is_started = true;
        }
        Ok(())
    }

    fn corruption(&self, lsn: Lsn) -> OpenError {
        self.corruption_after(Lost { lsn, after: self.state.last_log_id() })
    }

    fn corruption_after(&self, Lost { lsn, after }: Lost) -> OpenError {
        OpenError::Corruption { lsn, after: after.index, durable_applied: self.progress.applied() }
    }

    /// Examines the batch expected at `offset`, and looks up the result in the recovery table.
    /// `next` is the position of the following segment, if there is one.
    fn step<F: File>(
        &self,
        window: &mut Window<'_, F>,
        header: &SegmentHeader,
        next: Option<usize>,
        offset: u64,
    ) -> Result<Step, OpenError> {
        let next_header = next.and_then(|next| self.probes[next].header.as_ref());
        let first = offset == header.opening_bytes();
        let expected = Expected {
            salt: header.salt,
            lsn: Lsn { segment: header.number, offset },
            sequence: if first { header.sequence } else { self.sequence },
            previous_crc: if first { header.previous_crc } else { self.crc },
            group: header.identity.group,
            limit: next_header.map_or(window.length(), |next| next.previous_end),
        };
        let check = verify(window, &expected, header.capacity);
        if let Some((index, kind)) = check.entries.unknown {
            return Err(OpenError::UnknownEntry { index, kind });
        }
        let applied = self.progress.applied();
        let later = next.map_or(&[][..], |next| &self.probes[next..]);
        let starts = later.iter().filter_map(|probe| probe.header.as_ref());
        let limit = starts.map(|header| header.start.index).min();
        let certain = first && self.newest_is_started;
        let observed = Observed {
            header: check.header_good,
            trailer: check.trailer_good,
            entries: check.list.is_some() && check.entries.bad.is_empty(),
            blank: check.blank,
            stated: check.stated || next.is_some() || certain,
            configuration: check.entries.configuration_bad,
            dispensable: check.list.as_ref().is_some_and(|(list, _)| {
                applied >= limit.map_or(list.last().index, |limit| limit.min(list.last().index))
            }),
            restated: self.restating(next).is_some(),
            superseded: self.superseding(next).is_some(),
        };
        let decision = observed.decide();
        let target = self.target(decision, next);
        Ok(Step { decision, check, target })
    }

    fn target(&self, decision: Decision, next: Option<usize>) -> Option<usize> {
        match decision {
            Decision::Supersede => self.superseding(next),
            Decision::PurgeSegments => self.restating(next),
            _ => None,
        }
    }

    /// The first segment from `next` on that starts within the entries read so far. It drops all
    /// entries after its start, and restates what was in force.
    fn superseding(&self, next: Option<usize>) -> Option<usize> {
        let known = |header: &SegmentHeader| {
            self.entered
                && !self.hole
                && self.state.term_at(header.start.index) == Some(header.start.term)
        };
        self.first_from(next?, known)
    }

    /// The first segment from `next` on that starts within the applied entries.
    fn restating(&self, next: Option<usize>) -> Option<usize> {
        self.first_from(next?, |header| header.start.index <= self.progress.applied())
    }

    fn first_from(&self, from: usize, fits: impl Fn(&SegmentHeader) -> bool) -> Option<usize> {
        let is_fit = |probe: &SegmentProbe| probe.header.as_ref().is_some_and(&fits);
        Some(from + self.probes[from..].iter().position(is_fit)?)
    }

    /// Reads all segments in order, and skips those that a decision passes over. Fails if entries
    /// are lost that the member cannot recover.
    pub(crate) fn walk<D: Disk>(&mut self, disk: &D) -> Result<(), OpenError> {
        let mut at = 0;
        let mut forced = false;
        while at < self.probes.len() {
            let next = (at + 1 < self.probes.len()).then_some(at + 1);
            let number = self.probes[at].number;
            let left = match self.probes[at].header.clone() {
                Some(header) => {
                    self.enter(&header, forced);
                    let file = disk.open(&segment_name(number))?;
                    let mut window = Window::new(&file)?;
                    let (end, left) = self.walk_segment(&mut window, &header, next)?;
                    self.segments.push(SegmentLocation { number, start: header.start, end });
                    left
                }
                None => {
                    self.segments.push(SegmentLocation::void(number));
                    self.pass_lost_header(Lsn { segment: number, offset: 0 }, next)
                }
            };
            let to = match left {
                SegmentExit::AtEnd => at + 1,
                SegmentExit::SkipTo(target) => target,
                SegmentExit::Lost => {
                    self.lose(disk, at)?;
                    self.probes.len()
                }
            };
            forced = matches!(left, SegmentExit::SkipTo(_));
            let between = self.probes.get(at + 1..to).unwrap_or_default();
            self.segments.extend(between.iter().map(|probe| SegmentLocation::void(probe.number)));
            at = to;
        }
        self.check_recoverable()
    }

    fn pass_lost_header(&mut self, lsn: Lsn, next: Option<usize>) -> SegmentExit {
        let observed = Observed {
            stated: true,
            restated: self.restating(next).is_some(),
            superseded: self.superseding(next).is_some(),
            ..Observed::default()
        };
        let decision = observed.decide();
        self.pass(decision, self.target(decision, next), lsn)
    }

    /// Records corruption at `lsn` that ends the segment. The log continues with the segment
    /// `target`; without one, the rest of the log is lost.
    fn pass(&mut self, decision: Decision, target: Option<usize>, lsn: Lsn) -> SegmentExit {
        self.last_batch = None;
        self.last_is_faulty = false;
        let Some(target) = target else {
            self.report.lost = Some(Lost { lsn, after: self.state.last_log_id() });
            return SegmentExit::Lost;
        };
        if decision == Decision::PurgeSegments {
            let header = self.probes[target].header.as_ref();
            let base = header.expect("only a valid header is a target").start;
            self.report.purged = Some(PurgedCorruption { lsn, base });
            self.hole = true;
        }
        SegmentExit::SkipTo(target)
    }

    /// Enters a segment: its header is in force, and the log's entries after its start are dropped.
    /// `forced` means that the reader skipped corruption, so the chain of CRCs is broken.
    fn enter(&mut self, header: &SegmentHeader, forced: bool) {
        let start = header.start;
        let chained = (header.sequence, header.previous_crc) == (self.sequence, self.crc);
        // A segment started after a loss continues the log as it was readable then, whatever is
        // readable now.
        let follows = !self.entered || forced || chained || header.recovering;
        let known = self.state.term_at(start.index) == Some(start.term);
        if !self.hole && follows && known {
            self.state.truncate(start.index);
        } else {
            self.state.reset(start, header.configuration.clone());
        }
        self.entered = true;
        self.hole = false;
        self.last_is_faulty = false;
        self.state.hard_state = header.hard_state;
        self.state.metadata = header.metadata.clone();
        self.state.recovering = header.recovering;
        self.sequence = header.sequence;
        self.crc = header.previous_crc;
    }

    /// Returns where the segment's batches end, and how it was left.
    fn walk_segment<F: File>(
        &mut self,
        window: &mut Window<'_, F>,
        header: &SegmentHeader,
        next: Option<usize>,
    ) -> Result<(u64, SegmentExit), OpenError> {
        let next_header = next.and_then(|next| self.probes[next].header.as_ref());
        let limit = next_header.map_or(u64::MAX, |next| next.previous_end);
        // With a lost header of the next segment, the end is unknown. Complete batches are
        // accepted.
        let mut offset = header.opening_bytes();
        while offset < limit {
            let step = self.step(window, header, next, offset)?;
            let lsn = Lsn { segment: header.number, offset };
            match (step.decision, step.check.list) {
                (Decision::Accept, Some((list, list_at))) => {
                    let configurations = step.check.entries.configurations;
                    let whole = step.check.header_good && step.check.trailer_good;
                    self.report.repaired += u64::from(!whole);
                    offset += list.batch_bytes();
                    self.accept(list, list_at, configurations, lsn)?;
                }
                (Decision::PurgeThrough, Some((list, _))) => {
                    offset += list.batch_bytes();
                    self.purge_through(&list, step.check.entries.configurations, lsn);
                }
                (Decision::Keep, Some((list, list_at))) => {
                    self.faulty_bytes += bytes_of(&list, &step.check.entries.bad);
                    if self.faulty_bytes > FAULTY_BYTES_MAX {
                        return Ok((offset, self.pass(Decision::Lose, None, lsn)));
                    }
                    offset += list.batch_bytes();
                    let configurations = step.check.entries.configurations;
                    let after = self.state.last_log_id();
                    self.first_fault.get_or_insert(Lost { lsn, after });
                    self.accept(list, list_at, configurations, lsn)?;
                    self.keep_faulty(&step.check.entries.bad, lsn);
                }
                (Decision::Torn, _) => {
                    self.report.torn = Some(lsn);
                    return Ok((offset, SegmentExit::AtEnd));
                }
                (Decision::End, _) => return Ok((offset, SegmentExit::AtEnd)),
                (decision, _) => match self.skip_gap(decision, window, header, offset..limit) {
                    Some(behind) => offset = behind,
                    None => return Ok((offset, self.pass(decision, step.target, lsn))),
                },
            }
        }
        Ok((offset, SegmentExit::AtEnd))
    }

    /// Continues with a later batch in `offsets`, if the state machine has all entries before it.
    /// Returns its offset.
    ///
    /// The lost batches may hold metadata and configurations. So the batch must restate the
    /// metadata, and the state machine's configuration must be in force before it. A member without
    /// peers takes any batch, since it could not start otherwise.
    fn skip_gap<F: File>(
        &mut self,
        decision: Decision,
        window: &mut Window<'_, F>,
        header: &SegmentHeader,
        offsets: Range<u64>,
    ) -> Option<u64> {
        let LastApplied { applied, configuration } = self.progress.last_applied()?;
        if decision != Decision::Lose {
            return None;
        }
        let (mut first, mut restating) = (None, None);
        records(window, header.number, Some(header.salt), &mut |record| {
            let is_applied = record.after.index < applied.index || record.after == *applied;
            if !is_applied || !(offsets.start + 1..offsets.end).contains(&record.lsn.offset) {
                return;
            }
            first.get_or_insert_with(|| record.clone());
            let applied_entries = (applied.index.0 - record.after.index.0) as usize;
            if record.entries.iter().take(applied_entries).any(Summary::is_configuration) {
                restating = None;
            } else if record.metadata.is_some() {
                restating.get_or_insert_with(|| record.clone());
            }
        });
        let next = restating.or(first.filter(|_| self.is_sole_voter(configuration)))?;
        self.state.reset(next.after, configuration.clone());
        self.state.hard_state = newer_hard_state(self.state.hard_state, next.hard_state);
        if let Some(metadata) = &next.metadata {
            self.state.metadata = metadata.clone();
        }
        (self.sequence, self.crc) = (next.sequence, next.previous_crc);
        (self.last_batch, self.last_is_faulty) = (None, false);
        let lsn = Lsn { segment: header.number, offset: offsets.start };
        self.report.purged = Some(PurgedCorruption { lsn, base: next.after });
        Some(next.lsn.offset)
    }

    /// Appends a batch to the state. `list_at` is the offset of a valid copy of its header.
    fn accept(
        &mut self,
        list: BatchHeader,
        list_at: u64,
        configurations: Vec<(Index, Configuration)>,
        lsn: Lsn,
    ) -> Result<(), OpenError> {
        // A valid batch that belongs here follows the entry before it.
        if list.after != self.state.last_log_id() {
            return Err(self.corruption(lsn));
        }
        self.state.append(&list, list_at, configurations);
        self.sequence = list.sequence + 1;
        self.crc = list.crc;
        self.last_batch = Some(list);
        self.last_is_faulty = false;
        Ok(())
    }

    /// Some entries of the accepted batch are corrupt, with known log IDs. The log begins after
    /// those that the state machine has applied, because they are not needed.
    fn keep_faulty(&mut self, bad: &[LogId], lsn: Lsn) {
        let applied = self.progress.applied();
        let (held, missing) = bad.split_at(bad.partition_point(|entry| entry.index <= applied));
        if let Some(last) = held.last() {
            self.state.advance_base(*last);
            self.report.purged = Some(PurgedCorruption { lsn, base: self.state.base });
        }
        self.state.keep_faulty(missing);
        self.last_batch = None;
        self.last_is_faulty = true;
    }

    /// The batch's entries are lost, but applied: the log begins after them.
    fn purge_through(
        &mut self,
        list: &BatchHeader,
        mut configurations: Vec<(Index, Configuration)>,
        lsn: Lsn,
    ) {
        let configuration = match configurations.pop() {
            Some((_, newest)) => newest,
            None => self.state.configuration_at(self.state.last).clone(),
        };
        self.state.reset(list.last(), configuration);
        self.state.hard_state = list.hard_state;
        if let Some(metadata) = &list.metadata {
            self.state.metadata = metadata.clone();
        }
        self.sequence = list.sequence + 1;
        self.crc = list.crc;
        self.last_batch = None;
        self.last_is_faulty = false;
        self.report.purged = Some(PurgedCorruption { lsn, base: self.state.base });
    }

    /// The rest of the segment at `at`, from the corruption on, and all later ones are lost. The
    /// log ends before the corruption, and is marked. Term, vote and metadata are the newest that
    /// are found anywhere.
    fn lose<D: Disk>(&mut self, disk: &D, at: usize) -> Result<(), OpenError> {
        let Lost { lsn, .. } = self.report.lost.expect("the loss has been noted");
        let Some(last_applied) = self.progress.last_applied() else {
            return Err(self.corruption(lsn));
        };
        if !self.entered {
            // The log's start is unknown, but the state machine has the earlier entries.
            self.state.reset(last_applied.applied, last_applied.configuration.clone());
            let applied = HardState { term: last_applied.applied.term, vote: None };
            self.state.hard_state = newer_hard_state(self.state.hard_state, applied);
            self.entered = true;
        }
        self.report.lost = Some(Lost { lsn, after: self.state.last_log_id() });
        self.state.recovering = true;
        for (later, probe) in self.probes[at..].iter().enumerate() {
            // Sequence numbers are used again after a loss, so a later segment is always newer.
            let mut sequence = if later == 0 { self.sequence } else { 0 };
            let header = probe.header.as_ref();
            if let Some(header) = header {
                self.state.hard_state = newer_hard_state(self.state.hard_state, header.hard_state);
                if sequence <= header.sequence {
                    (sequence, self.state.metadata) = (header.sequence, header.metadata.clone());
                }
            }
            let file = disk.open(&segment_name(probe.number))?;
            let salt = header.map(|header| header.salt);
            records(&mut Window::new(&file)?, probe.number, salt, &mut |record| {
                self.state.hard_state = newer_hard_state(self.state.hard_state, record.hard_state);
                if let Some(metadata) =
                    record.metadata.as_ref().filter(|_| sequence <= record.sequence)
                {
                    (sequence, self.state.metadata) = (record.sequence, metadata.clone());
                }
            });
        }
        // A vote of this term may be lost. Recording a vote for this member itself, which does not
        // campaign in this term, keeps it from voting for any other.
        self.state.hard_state.vote.get_or_insert(NodeId(self.identity.member));
        Ok(())
    }

    /// Rejects a log with lost entries that cannot be recovered.
    fn check_recoverable(&self) -> Result<(), OpenError> {
        let applied = self.progress.applied();
        let base = self.state.base.index;
        // A state machine without entries next to a purged log has been lost. It receives another
        // member's state; the log is complete.
        let machine_is_lost = self.progress.last_applied().is_some() && applied == Index(0);
        if applied < base && !machine_is_lost {
            return Err(OpenError::Missing { base, durable_applied: applied });
        }
        let fault = self.first_fault.filter(|_| !self.state.faulty().is_empty());
        let Some(lost) = self.report.lost.or(fault) else { return Ok(()) };
        let Some(last_applied) = self.progress.last_applied() else {
            return Err(self.corruption_after(lost));
        };
        if self.is_sole_voter(&last_applied.configuration) {
            return Err(OpenError::Alone { lsn: lost.lsn, after: lost.after.index });
        }
        Ok(())
    }

    /// Whether this member is the only voter of every known configuration.
    fn is_sole_voter(&self, machines: &Configuration) -> bool {
        let stated = self.probes.iter().filter_map(|probe| probe.header.as_ref());
        let configurations = stated
            .map(|header| &header.configuration)
            .chain([self.state.configuration_at(self.state.last), machines]);
        let mut voters = configurations.flat_map(|c| c.voters.iter().chain(&c.outgoing)).peekable();
        voters.peek().is_some() && voters.all(|voter| *voter == NodeId(self.identity.member))
    }

    pub(crate) fn finish(mut self, leftovers: Vec<String>, spare_number: u64) -> Survey {
        let newest = self.probes.pop().expect("there is a segment");
        let of_newest = |last: &BatchHeader| last.lsn.segment == newest.number;
        Survey {
            identity: self.identity,
            state: self.state,
            segments: self.segments,
            last_batch: self.last_batch.filter(of_newest),
            last_is_faulty: self.last_is_faulty,
            newest,
            sequence: self.sequence,
            crc: self.crc,
            leftovers,
            spare_number,
            report: self.report,
        }
    }
}

fn bytes_of(list: &BatchHeader, entries: &[LogId]) -> u64 {
    let at = |log_id: &LogId| (log_id.index.0 - list.after.index.0 - 1) as usize;
    entries.iter().map(|log_id| u64::from(list.entries[at(log_id)].length)).sum()
}

/// The later hard state; for equal terms, the one with a vote.
fn newer_hard_state(one: HardState, other: HardState) -> HardState {
    let votes = one.term == other.term && one.vote.is_none();
    let newer = one.term < other.term || votes;
    if newer { other } else { one }
}
