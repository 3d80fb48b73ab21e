//! Corrupts each part of a log, and checks what opening returns.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, NodeId, Term};
use jangada_wal::inspect::{Finding, inspect};
use jangada_wal::{Batch, LastApplied, OpenError, Recovered, Wal};

use crate::support::fault::{FaultDisk, SECTOR, State};
use crate::support::{
    command, commands, configuration, configuration_entry, identity, log_id, options, vote,
};

/// A log of four segments, with a configuration in the first and metadata in the third.
pub(crate) struct Truth {
    pub(crate) state: State,
    pub(crate) entries: Vec<Entry>,
    pub(crate) configuration: Configuration,
    pub(crate) metadata: Bytes,
    pub(crate) hard_state: HardState,
    pub(crate) last_batch: u64,
    /// The segments' file names, their used bytes, and the last index before each.
    pub(crate) segments: Vec<(String, usize, u64)>,
}

pub(crate) fn truth() -> Truth {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let four = Configuration::of_voters([1, 2, 3, 4].map(NodeId));
    let metadata = Bytes::from_static(b"a note");
    let batches: Vec<(Vec<Entry>, Option<Bytes>)> = vec![
        (vec![command(1, 1, 100), configuration_entry(2, 1, &four)], None),
        (commands(3, 4, 1, 500), None),
        (commands(5, 7, 1, 400), Some(metadata.clone())),
        (commands(8, 8, 1, 60), None),
        (commands(9, 13, 1, 700), None),
        (commands(14, 14, 1, 300), None),
        (commands(15, 17, 1, 500), None),
    ];
    let hard_state = vote(1, 1);
    let mut frames: Vec<Entry> = Vec::new();
    for (entries, metadata) in &batches {
        let after = Index(frames.len() as u64);
        wal.append(&Batch { hard_state, metadata: metadata.clone(), after, entries })
            .expect("works");
        frames.extend(entries.iter().cloned());
        if let Some(job) = wal.preallocation() {
            wal.prepared(job.run(&disk)).expect("works");
        }
    }
    drop(wal);
    let mut segments: Vec<(String, usize, u64)> = Vec::new();
    inspect(&disk, &mut |finding| match finding {
        Finding::Segment(segment) => {
            segments.push((format!("segment-{:016x}", segment.number), 0, segment.start.index.0));
        }
        Finding::Batch(batch) => {
            segments.last_mut().expect("a segment comes first").1 =
                (batch.lsn.offset + batch.bytes) as usize;
        }
        _ => {}
    })
    .expect("a sound log can be looked at");
    assert_eq!(segments.len(), 4, "{segments:?}");
    let state = disk.state();
    let (configuration, last_batch) = (four, 15);
    Truth { state, entries: frames, configuration, metadata, hard_state, last_batch, segments }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Whole,
    Purged,
    /// The last batch is gone.
    Shorter,
    /// Corruption, or a gap, above the applied index.
    Refused,
}

impl Truth {
    pub(crate) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Opens a corrupt copy, and checks that no wrong entry is returned.
    pub(crate) fn open(&self, corrupted: &State, applied: u64, what: &str) -> Outcome {
        let disk = FaultDisk::new(corrupted.clone());
        disk.record();
        inspect(&disk, &mut |_| {}).unwrap_or_else(|error| panic!("{what}: {error}"));
        let opened = Wal::open(disk.clone(), options(2), Index(applied));
        let (wal, recovered) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                let expected =
                    matches!(error, OpenError::Corruption { .. } | OpenError::Missing { .. });
                assert!(expected, "{what}: {error}");
                assert_eq!(disk.recorded().len(), 1, "{what}: a refusal changes nothing");
                return Outcome::Refused;
            }
        };
        let outcome = self.compare(&wal, &recovered, applied, what);
        drop(wal);
        let again = Wal::open(disk, options(3), Index(applied));
        let (wal, recovered) = again.unwrap_or_else(|error| panic!("{what}, again: {error}"));
        assert_eq!(self.compare(&wal, &recovered, applied, what), outcome, "{what}, again");
        outcome
    }

    fn compare(
        &self,
        wal: &Wal<FaultDisk>,
        recovered: &Recovered,
        applied: u64,
        what: &str,
    ) -> Outcome {
        let base = recovered.range.prev.index.0;
        let last = recovered.range.last.0;
        assert!(base <= applied, "{what}");
        assert_eq!(recovered.hard_state, self.hard_state, "{what}");
        assert_eq!(recovered.metadata, self.metadata, "{what}");
        assert_eq!(recovered.configuration, self.configuration, "{what}");
        assert!(last == self.last() || last == self.last_batch - 1, "{what}: ends at {last}");
        if base < last {
            let read = wal.read(Index(base + 1), Index(last), u64::MAX);
            let read = read.unwrap_or_else(|error| panic!("{what}: {error}"));
            assert_eq!(read, self.entries[base as usize..last as usize], "{what}");
        }
        match (base, last == self.last()) {
            (0, true) => Outcome::Whole,
            (_, true) => Outcome::Purged,
            (_, false) => Outcome::Shorter,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Way {
    /// All entries that the state machine lacks are there.
    Whole,
    /// The last batch is gone.
    Shorter,
    /// Some entries are corrupt, with known log IDs.
    Repaired,
    /// Some entries are lost, without known log IDs.
    Recovered,
}

impl Truth {
    fn last_applied(&self, applied: u64) -> LastApplied {
        let configuration = if applied < 2 { configuration() } else { self.configuration.clone() };
        LastApplied { applied: log_id(applied, applied.min(1)), configuration }
    }

    /// Repairs a corrupt copy. No wrong entry may appear on the way, and all must be there in the
    /// end.
    pub(crate) fn way_back(&self, corrupted: &State, applied: u64, what: &str) -> Way {
        let disk = FaultDisk::new(corrupted.clone());
        let open = |seed: u64| {
            let opened =
                Wal::open_with_progress(disk.clone(), options(seed), &self.last_applied(applied));
            let (wal, recovered) = opened.unwrap_or_else(|error| panic!("{what}: {error}"));
            self.check_progress(&wal, &recovered, applied, what);
            (wal, recovered)
        };
        let (mut wal, recovered) = open(2);
        let last = recovered.range.last.0;
        let missing = self.entries[last as usize..].to_vec();
        let batch = Batch {
            hard_state: self.hard_state,
            metadata: Some(self.metadata.clone()),
            after: Index(last),
            entries: &missing,
        };
        let way = match (recovered.recovering, recovered.faulty.is_empty()) {
            (true, _) => Way::Recovered,
            (false, false) => Way::Repaired,
            (false, true) if last == self.last() => Way::Whole,
            (false, true) => {
                assert_eq!(last, self.last_batch - 1, "{what}");
                Way::Shorter
            }
        };
        if way == Way::Recovered {
            // The mark survives a restart, and later writes.
            drop(wal);
            let (log, recovered) = open(3);
            assert!(recovered.recovering, "{what}");
            wal = log;
        }
        wal.append(&batch).unwrap_or_else(|error| panic!("{what}: {error}"));
        let strange = command(self.last() + 1, 9, 10);
        wal.repair(&[strange]).expect("other entries are ignored");
        if let Some(log_id) = recovered.faulty.first() {
            let wrong = command(log_id.index.0, log_id.term.0, 3000);
            assert!(wal.repair(&[wrong]).is_err(), "{what}");
        }
        assert_eq!(wal.repair(&self.entries).expect("they are the ones"), 0, "{what}");
        if way == Way::Recovered {
            drop(wal);
            let (log, recovered) = open(4);
            assert!(recovered.recovering, "{what}");
            wal = log;
            wal.end_recovering().unwrap_or_else(|error| panic!("{what}: {error}"));
        }
        drop(wal);
        let (_, recovered) = open(5);
        assert!(recovered.faulty.is_empty() && !recovered.recovering, "{what}: {recovered:?}");
        assert_eq!(recovered.range.last.0, self.last(), "{what}");
        way
    }

    /// Every entry in the log is an original one, and the missing ones are known.
    fn check_progress(
        &self,
        wal: &Wal<FaultDisk>,
        recovered: &Recovered,
        applied: u64,
        what: &str,
    ) {
        let (base, last) = (recovered.range.prev.index.0, recovered.range.last.0);
        assert!(base <= applied && applied <= last, "{what}: from {base} to {last}");
        assert_eq!(recovered.hard_state, self.hard_state, "{what}");
        if last >= 2 {
            assert_eq!(recovered.configuration, self.configuration, "{what}");
        }
        let kept = recovered.metadata == self.metadata || recovered.recovering;
        assert!(kept || last < self.last(), "{what}: {:?}", recovered.metadata);
        let faulty: Vec<u64> = recovered.faulty.iter().map(|log_id| log_id.index.0).collect();
        for index in base + 1..=last {
            match wal.read(Index(index), Index(index), u64::MAX) {
                Ok(entries) => {
                    assert_eq!(entries, self.entries[index as usize - 1..][..1], "{what}")
                }
                Err(error) => assert!(faulty.contains(&index), "{what}: {error}"),
            }
        }
    }
}

/// Returns how often each repair was needed.
pub(crate) fn each_way_back(tried: &mut u64) -> BTreeMap<Way, u64> {
    let truth = truth();
    let mut seen = BTreeMap::new();
    let mut go = |corrupted: &State, applied: u64, what: &str| {
        *tried += 1;
        *seen.entry(truth.way_back(corrupted, applied, what)).or_insert(0) += 1;
    };
    for (name, used, before) in &truth.segments {
        for at in (0..*used).step_by(SECTOR) {
            for fill in [0x00, 0x5a] {
                for count in [1, 2, 3] {
                    let end = (at + count * SECTOR).min(*used);
                    let mut corrupted = truth.state.clone();
                    corrupted.contents(name)[at..end].fill(fill);
                    for applied in [0, *before] {
                        let what = format!("{fill:#x} in {at}..{end} of {name}, {applied} applied");
                        go(&corrupted, applied, &what);
                    }
                }
            }
        }
        for at in (0..*used).step_by(BITS_STEP) {
            let mut corrupted = truth.state.clone();
            corrupted.contents(name)[at] ^= 1 << (at % 8);
            go(&corrupted, 0, &format!("bit in byte {at} of {name}"));
        }
    }
    seen
}

/// A log without votes loses the rest of a file. Votes may be lost with it, so they are withheld in
/// the highest term that is found.
pub(crate) fn lost_votes(tried: &mut u64) {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    for index in 1..=20 {
        let hard_state = HardState { term: Term(index), vote: None };
        let entries = commands(index, index, index, 300);
        let after = Index(index - 1);
        wal.append(&Batch { hard_state, metadata: None, after, entries: &entries }).expect("works");
    }
    drop(wal);
    let (mut batches, mut sections) = (Vec::new(), Vec::new());
    inspect(&disk, &mut |finding| match finding {
        Finding::Batch(batch) => batches.push(batch),
        Finding::Section(section) => sections.push(section),
        _ => {}
    })
    .expect("a sound log can be looked at");
    for (at, truncated) in
        batches.iter().enumerate().filter(|(at, _)| sections[*at].after.index.0 >= 2)
    {
        *tried += 1;
        let mut corrupted = disk.state();
        let name = format!("segment-{:016x}", truncated.lsn.segment);
        corrupted.contents(&name).truncate(truncated.lsn.offset as usize + SECTOR / 2);
        let disk = FaultDisk::new(corrupted);
        let last_applied = LastApplied { applied: log_id(2, 2), configuration: configuration() };
        let (_, recovered) = Wal::open_with_progress(disk, options(2), &last_applied)
            .expect("the others have the rest");
        assert!(recovered.recovering, "cut in batch {at}");
        let HardState { term, vote } = recovered.hard_state;
        let before = sections[at - 1].hard_state.term;
        assert!(before <= term, "cut in batch {at}: {term}");
        assert_eq!(vote, Some(NodeId(identity().member)), "no other member gets the vote");
    }
}

/// In bytes; small enough to hit every field.
const BITS_STEP: usize = 3;

/// Returns how often the log was complete, rejected or purged.
pub(crate) fn each_flipped_bit(tried: &mut u64) -> [u64; 3] {
    let truth = truth();
    let mut seen = [0; 3];
    for (name, used, _) in &truth.segments {
        for at in 0..*used {
            *tried += 1;
            let mut corrupted = truth.state.clone();
            corrupted.contents(name)[at] ^= 1 << (at % 8);
            let what = |applied: u64| format!("bit in byte {at} of {name}, applied {applied}");
            // Nothing is applied: the corruption is repaired or rejected. It is never truncated,
            // because a flipped bit leaves no sector blank.
            match truth.open(&corrupted, 0, &what(0)) {
                Outcome::Whole => seen[0] += 1,
                Outcome::Refused => seen[1] += 1,
                other => panic!("{}: {other:?}", what(0)),
            }
            // Everything is applied: a single flipped bit never stops the member.
            match truth.open(&corrupted, truth.last(), &what(truth.last())) {
                Outcome::Whole => {}
                Outcome::Purged => seen[2] += 1,
                other => panic!("{}: {other:?}", what(truth.last())),
            }
        }
    }
    seen
}

/// Returns how often each outcome occurred.
pub(crate) fn each_lost_sector(tried: &mut u64) -> BTreeMap<String, u64> {
    let truth = truth();
    let mut seen = BTreeMap::new();
    for (name, used, before) in &truth.segments {
        for at in (0..*used).step_by(SECTOR) {
            for fill in [0x00, 0x5a] {
                for count in [1, 2, 3] {
                    let end = (at + count * SECTOR).min(*used);
                    *tried += 1;
                    let mut corrupted = truth.state.clone();
                    corrupted.contents(name)[at..end].fill(fill);
                    for applied in [0, *before, truth.last()] {
                        let what = format!("{fill:#x} in {at}..{end} of {name}, {applied} applied");
                        let outcome = truth.open(&corrupted, applied, &what);
                        let newest = name == &truth.segments[3].0;
                        assert!(newest || outcome != Outcome::Shorter, "{what}");
                        if applied == 0 {
                            assert_ne!(outcome, Outcome::Purged, "{what}");
                        }
                        *seen.entry(format!("{outcome:?}")).or_insert(0) += 1;
                    }
                }
            }
        }
    }
    seen
}
