//! Opens and dumps corrupt logs: whatever opens is what the log contained at some moment, never an
//! invented entry.

use jangada_entry::{Entry, EntryType};
use jangada_raft::{HardState, Index, LogId};
use jangada_wal::inspect::{Finding, Totals, inspect};
use jangada_wal::{Batch, LastApplied, MemoryDisk, OpenError, Recovered, Wal};

use crate::entry::entry;
use crate::logs::{Corruption, History, corrupt, folder, histories, options};
use crate::{Input, check_error_message};

/// The input: which history, what the state machine has applied, and then the corruption.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let mut input = Input::new(data);
    let history = &histories()[usize::from(input.byte() & 1)];
    let newest = history.newest();
    let last = newest.entries.len() as u64;
    let applied = Index(u64::from(input.byte()) % (last + 2));
    let disk = newest.disk.snapshot();
    let corruption = corrupt(&disk, history, &mut input);
    dump(&disk, history);
    progress(disk.snapshot(), history, applied, corruption);
    let before = folder(&disk);
    let (wal, recovered) = match Wal::open(disk.clone(), options(2), applied) {
        Ok(opened) => opened,
        Err(error) => {
            check_error_message(&error);
            assert!(before == folder(&disk), "a refusal changes nothing");
            assert_ne!(corruption, Corruption::None, "a sound log opens");
            let last = Index(last);
            assert!(
                corruption != Corruption::Bit || applied < last,
                "a bit stops no member: {error}"
            );
            return;
        }
    };
    let base = recovered.range.prev.index;
    assert!(base <= applied, "nothing that the state machine lacks is cut away");
    check_matches_history(history, &recovered, &wal);
    match corruption {
        Corruption::Any => {}
        Corruption::None => {
            assert_eq!((base, recovered.range.last), (Index(0), Index(last)), "all is there");
        }
        Corruption::Bit => {
            assert_eq!(recovered.range.last, Index(last), "a bit takes nothing from the end");
            assert_eq!(recovered.hard_state, newest.hard_state);
        }
    }
    check_reopen_and_append(disk, wal, &recovered, applied);
}

/// Opens the log with its state machine. Nothing is invented, corrupt entries are known by their
/// log IDs, and the mark of a loss stays until it is cleared.
fn progress(disk: MemoryDisk, history: &History, applied: Index, corruption: Corruption) {
    let newest = history.newest();
    let held = applied.0.checked_sub(1).map(|at| newest.entries.get(at as usize));
    let log_id = match held {
        None => LogId::default(),
        Some(Some(entry)) => entry.log_id(),
        // A snapshot that extends beyond the log.
        Some(None) => LogId { index: applied, term: newest.hard_state.term },
    };
    let last_applied = LastApplied { applied: log_id, configuration: newest.configuration.clone() };
    let before = folder(&disk);
    let (wal, recovered) = match Wal::open_with_progress(disk.clone(), options(2), &last_applied) {
        Ok(opened) => opened,
        Err(error) => {
            check_error_message(&error);
            assert!(before == folder(&disk), "a refusal changes nothing");
            assert!(
                corruption == Corruption::Any,
                "neither a bit nor nothing stops a member: {error}"
            );
            return;
        }
    };
    let range = &recovered.range;
    // An empty state machine next to a purged log has lost its state, and receives a snapshot.
    let is_lost = applied == Index(0);
    assert!(is_lost || range.prev.index <= applied, "the machine is followed");
    assert!(applied <= range.last, "the machine is followed");
    assert!(range.last_log_id().term <= recovered.hard_state.term, "no entry is ahead of its term");
    if recovered.recovering && corruption != Corruption::Any {
        // The second of all entries changes the membership. Without it, the other members are
        // unknown.
        let from_the_machine = range.last < Index(2) || recovered.report.reset.is_some();
        assert!(corruption == Corruption::Bit && from_the_machine, "a bit takes no other name");
    } else if corruption != Corruption::Any {
        assert_eq!(range.last, applied.max(Index(newest.entries.len() as u64)));
    }
    let mut index = range.first();
    while index <= range.last {
        match wal.read(index, index, u64::MAX) {
            Ok(entries) => {
                let written = history.written(entries[0].log_id());
                assert!(written == Some(&entries[0]), "no entry is invented: {entries:?}");
            }
            Err(error) => {
                let known = recovered.faulty.iter().any(|log_id| log_id.index == index);
                assert!(known, "what is corrupt is known: {error}");
            }
        }
        index = index.next();
    }
    drop(wal);
    let (mut wal, again) = Wal::open_with_progress(disk, options(3), &last_applied)
        .expect("what opened once opens again");
    assert_eq!((again.recovering, &again.faulty), (recovered.recovering, &recovered.faulty));
    wal.end_recovering().expect("memory takes everything");
    assert!(!wal.is_recovering());
}

/// Inspects the log. The totals must match the findings, and no entry may be invented.
fn dump(disk: &MemoryDisk, history: &History) {
    let mut seen = Totals::default();
    let totals = inspect(disk, &mut |finding| {
        assert!(!finding.to_string().is_empty());
        match finding {
            Finding::Segment(segment) => {
                seen.segments += 1;
                seen.recovering = segment.recovering;
                seen.last = segment.start;
            }
            Finding::Batch(_) => seen.batches += 1,
            Finding::Section(section) if seen.segments > 0 => {
                seen.recovering = section.recovering;
                seen.last = section.last;
            }
            Finding::Corruption(_) => seen.corrupted += 1,
            Finding::Dropped(_) => seen.dropped += 1,
            Finding::Entry(entry) => {
                seen.entries += 1;
                if let Some(header) = entry.header {
                    let written = history.written(header.log_id);
                    assert_eq!(written.map(Entry::header), Some(header), "no entry is invented");
                }
            }
            Finding::Section(_) | Finding::End { .. } | Finding::Spare { .. } => {}
        }
    });
    match totals {
        Ok(totals) => assert_eq!(totals, seen),
        Err(error) => {
            check_error_message(&error);
            assert!(matches!(error, OpenError::NoLog), "{error}");
        }
    }
}

/// The log is what it was at one moment, from its first entry on.
fn check_matches_history(history: &History, recovered: &Recovered, wal: &Wal<MemoryDisk>) {
    let (base, last) = (recovered.range.prev, recovered.range.last);
    let read = if base.index < last {
        wal.read(base.index.next(), last, u64::MAX).expect("what was accepted is sound")
    } else {
        Vec::new()
    };
    assert_eq!(read.len() as u64, last.0 - base.index.0, "every entry is read");
    for entry in &read {
        let written = history.written(entry.log_id());
        assert!(written == Some(entry), "no entry is invented: {entry:?}");
    }
    let fits = history.moments.iter().any(|moment| {
        let held = moment.entries.get(base.index.0 as usize..);
        let at_base = base.index.0.checked_sub(1).map(|at| moment.entries.get(at as usize));
        let base_term = at_base.map(|entry| entry.map(|entry| entry.log_id()));
        held.is_some_and(|held| held == read)
            && base_term.is_none_or(|found| found == Some(base))
            && moment.hard_state == recovered.hard_state
            && moment.note == recovered.metadata
            && moment.configuration == recovered.configuration
    });
    assert!(fits, "the log is what it was at some moment: {recovered:?}");
}

/// A log that opens opens again with the same content, and accepts another entry.
fn check_reopen_and_append(
    disk: MemoryDisk,
    wal: Wal<MemoryDisk>,
    recovered: &Recovered,
    applied: Index,
) {
    drop(wal);
    let again = Wal::open(disk.clone(), options(3), applied);
    let (mut wal, second) = again.expect("what opens once opens again");
    assert_eq!(second.range, recovered.range);
    assert_eq!(second.hard_state, recovered.hard_state);
    assert_eq!(
        (&second.metadata, &second.configuration),
        (&recovered.metadata, &recovered.configuration)
    );
    let last = second.range.last;
    let term = second.hard_state.term.max(second.range.last_log_id().term);
    let added = entry(EntryType::Command, last.0 + 1, term.0, b"and on");
    let vote = second.hard_state.vote.filter(|_| term == second.hard_state.term);
    let batch = Batch {
        hard_state: HardState { term, vote },
        metadata: None,
        after: last,
        entries: std::slice::from_ref(&added),
    };
    wal.append(&batch).expect("memory takes everything");
    drop(wal);
    let (wal, third) = Wal::open(disk, options(4), applied).expect("what was written opens");
    let end = LogId { index: last.next(), term };
    assert_eq!(third.range.last_log_id(), end, "what was written is there");
    let read = wal.read(end.index, end.index, u64::MAX).expect("what was written is sound");
    assert_eq!(read, [added]);
}

/// No corruption, and corruption of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![vec![0, 0], vec![1, 200]];
    for kind in 0..11_u8 {
        for (history, applied) in [(0, 0), (0, 17), (1, 9)] {
            seeds.push(vec![history, applied, kind % 4, kind, kind * 21, 3, 65, 9, 1, 2, 3]);
        }
    }
    seeds
}
