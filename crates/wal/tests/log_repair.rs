//! Repair after corruption: entries with known log IDs are replaced by copies. Otherwise the log is
//! durably marked until the member has recovered.

use crate::support::fault::{FaultDisk, SECTOR, State};
use crate::support::{command, commands, configuration, identity, log_id, options, vote};
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, NodeId};
use jangada_wal::inspect::{Finding, inspect};
use jangada_wal::{Batch, LastApplied, OpenError, Recovered, Wal, WalError};

fn log() -> (State, Vec<Entry>) {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let frames = commands(1, 20, 1, 300);
    for (at, entries) in frames.chunks(2).enumerate() {
        let after = Index(2 * at as u64);
        wal.append(&Batch { hard_state: vote(1, 2), metadata: None, after, entries })
            .expect("works");
    }
    drop(wal);
    (disk.state(), frames)
}

/// The positions of an entry, and of the headers of its batch.
fn places(state: &State, index: u64) -> (String, usize, [usize; 2]) {
    let mut batch = (0, [0; 2]);
    let mut found = None;
    inspect(&FaultDisk::new(state.clone()), &mut |finding| match finding {
        Finding::Batch(finding) => {
            let start = finding.lsn.offset as usize;
            batch = (finding.lsn.segment, [start, start + finding.bytes as usize - SECTOR]);
        }
        Finding::Entry(entry) if entry.log_id.index == Index(index) => {
            let name = format!("segment-{:016x}", batch.0);
            found = Some((name, entry.lsn.offset as usize, batch.1));
        }
        _ => {}
    })
    .expect("a sound log can be looked at");
    found.expect("the entry is in the log")
}

fn last_applied(applied: u64, term: u64) -> LastApplied {
    LastApplied { applied: log_id(applied, term), configuration: configuration() }
}

fn open(disk: &FaultDisk, seed: u64, last_applied: &LastApplied) -> (Wal<FaultDisk>, Recovered) {
    Wal::open_with_progress(disk.clone(), options(seed), last_applied).expect("the log opens")
}

/// The payload of entry 7 is corrupt.
fn faulty() -> (FaultDisk, Vec<Entry>) {
    let (mut state, entries) = log();
    let (name, entry, _) = places(&state, 7);
    state.contents(&name)[entry + 100] ^= 1;
    (FaultDisk::new(state), entries)
}

/// Both headers of the batch with entries 7 and 8 are corrupt.
fn lost() -> (FaultDisk, Vec<Entry>) {
    let (mut state, entries) = log();
    let (name, _, headers) = places(&state, 7);
    for header in headers {
        state.contents(&name)[header + 20] ^= 1;
    }
    (FaultDisk::new(state), entries)
}

#[test]
fn a_corrupted_payload_is_known_by_log_id_and_not_returned() {
    let (disk, entries) = faulty();
    for seed in 2..5 {
        let (wal, recovered) = open(&disk, seed, &last_applied(4, 1));
        assert_eq!(recovered.faulty, [log_id(7, 1)]);
        assert!(!recovered.recovering);
        assert_eq!(recovered.range.last, Index(20));
        assert_eq!(wal.read(Index(5), Index(20), u64::MAX).expect("sound"), entries[4..6]);
        let refused = wal.read(Index(7), Index(20), u64::MAX);
        assert!(matches!(refused, Err(WalError::Faulty { log_id: at }) if at == log_id(7, 1)));
        assert_eq!(wal.read(Index(8), Index(20), u64::MAX).expect("sound"), entries[7..]);
        let text = recovered.report.to_string();
        assert!(text.contains("1 entries are corrupt"), "{text}");
    }
}

#[test]
fn a_corrupted_payload_that_is_applied_is_purged() {
    let (disk, entries) = faulty();
    for seed in 2..5 {
        // The state machine has applied the first of the batch's two entries.
        let (wal, recovered) = open(&disk, seed, &last_applied(7, 1));
        assert!(recovered.faulty.is_empty() && !recovered.recovering);
        assert_eq!(recovered.range.prev, log_id(7, 1));
        assert_eq!(wal.read(Index(8), Index(20), u64::MAX).expect("sound"), entries[7..]);
    }
}

#[test]
fn a_corrupted_payload_is_repaired_only_by_the_same_entry() {
    let (disk, frames) = faulty();
    let (mut wal, _) = open(&disk, 2, &last_applied(4, 1));
    let wrong = wal.repair(&[command(7, 1, 299)]);
    assert!(matches!(wrong, Err(WalError::NotTheEntry { log_id: at }) if at == log_id(7, 1)));
    let entries = commands(21, 22, 1, 50);
    let batch =
        Batch { hard_state: vote(1, 2), metadata: None, after: Index(20), entries: &entries };
    wal.append(&batch).expect("the log goes on meanwhile");
    assert_eq!(wal.repair(&frames[5..7]).expect("it is the one"), 0);
    assert!(wal.faulty().is_empty());
    let all = [&frames[..], &entries].concat();
    assert_eq!(wal.read(Index(1), Index(22), u64::MAX).expect("sound"), all);
    let batch = Batch { after: Index(22), entries: &commands(23, 23, 1, 50), ..batch };
    wal.append(&batch).expect("the log goes on behind");
    drop(wal);
    let (wal, recovered) = open(&disk, 3, &last_applied(4, 1));
    assert!(recovered.faulty.is_empty() && !recovered.recovering);
    assert_eq!(wal.read(Index(1), Index(22), u64::MAX).expect("sound"), all);
    assert_eq!(wal.last_log_id(), log_id(23, 1));
    drop(wal);
    let totals = inspect(&disk, &mut |_| ()).expect("it can be looked at");
    assert_eq!((totals.corrupted, totals.dropped), (0, 1), "what was repaired counts no more");
}

#[test]
fn an_overwritten_corrupted_payload_is_forgotten() {
    let (disk, _) = faulty();
    let (mut wal, _) = open(&disk, 2, &last_applied(4, 1));
    let entries = commands(6, 8, 2, 50);
    let batch =
        Batch { hard_state: vote(2, 1), metadata: None, after: Index(5), entries: &entries };
    wal.append(&batch).expect("works");
    assert!(wal.faulty().is_empty());
    drop(wal);
    let (wal, recovered) = open(&disk, 3, &last_applied(4, 1));
    assert!(recovered.faulty.is_empty());
    assert_eq!(wal.read(Index(6), Index(8), u64::MAX).expect("sound"), entries);
}

#[test]
fn truncate_faulty_marks_the_log_as_recovering() {
    let (disk, entries) = faulty();
    let (mut wal, _) = open(&disk, 2, &last_applied(4, 1));
    assert_eq!(wal.truncate_faulty().expect("works"), log_id(6, 1));
    assert!(wal.is_recovering() && wal.faulty().is_empty());
    drop(wal);
    let (wal, recovered) = open(&disk, 3, &last_applied(4, 1));
    assert!(recovered.recovering);
    assert_eq!(wal.read(Index(1), Index(6), u64::MAX).expect("sound"), entries[..6]);
    assert_eq!(wal.last_log_id(), log_id(6, 1));
}

#[test]
fn a_loss_of_unknown_entries_is_marked_until_end_recovering() {
    let (disk, entries) = lost();
    for seed in 2..6 {
        let (mut wal, recovered) = open(&disk, seed, &last_applied(4, 1));
        assert!(recovered.recovering && wal.is_recovering());
        assert_eq!(recovered.range.last_log_id(), log_id(6, 1));
        assert_eq!(recovered.hard_state, vote(1, 2), "as later batches say");
        assert_eq!(wal.read(Index(1), Index(6), u64::MAX).expect("sound"), entries[..6]);
        // A later segment does not remove the mark.
        let batch = Batch { hard_state: vote(1, 2), metadata: None, after: Index(5), entries: &[] };
        wal.append(&batch).expect("works");
        let batch = Batch { after: Index(5), entries: &entries[5..6], ..batch };
        wal.append(&batch).expect("works");
    }
    let (mut wal, _) = open(&disk, 6, &last_applied(4, 1));
    let batch =
        Batch { hard_state: vote(1, 2), metadata: None, after: Index(6), entries: &entries[6..] };
    wal.append(&batch).expect("replication goes on");
    wal.end_recovering().expect("works");
    drop(wal);
    let (wal, recovered) = open(&disk, 7, &last_applied(4, 1));
    assert!(!recovered.recovering);
    assert_eq!(wal.read(Index(1), Index(20), u64::MAX).expect("sound"), entries);
    let totals = inspect(&disk, &mut |_| ()).expect("it can be looked at");
    assert_eq!((totals.corrupted, totals.dropped), (0, 1), "what was lost counts no more");
    assert!(!totals.recovering);
}

#[test]
fn the_only_voter_is_refused_and_nothing_is_changed() {
    let alone = Configuration::of_voters([NodeId(1)]);
    for corruption in [lost, faulty] {
        let (disk, frames) = corruption();
        let (mut state, _) = log();
        let sound = FaultDisk::new(state.clone());
        // The same corruption in the log of a single-member cluster.
        let own = FaultDisk::new(State::default());
        let (mut wal, _) = Wal::create(own.clone(), options(1), identity(), alone.clone())
            .expect("a sound disk takes a log");
        for (at, entries) in frames.chunks(2).enumerate() {
            let after = Index(2 * at as u64);
            let batch = Batch { hard_state: vote(1, 1), metadata: None, after, entries };
            wal.append(&batch).expect("works");
        }
        drop(wal);
        let mut own = own.state();
        for name in state.names() {
            let mut corrupted = disk.state();
            let pairs = state.contents(&name).iter().zip(corrupted.contents(&name).iter());
            let changed: Vec<usize> = pairs
                .enumerate()
                .filter_map(|(at, (one, other))| (one != other).then_some(at))
                .collect();
            for at in changed {
                own.contents(&name)[at] ^= 1;
            }
        }
        drop(sound);
        let disk = FaultDisk::new(own);
        disk.record();
        let last_applied = LastApplied { applied: log_id(4, 1), configuration: alone.clone() };
        let refused = Wal::open_with_progress(disk.clone(), options(2), &last_applied).map(|_| ());
        let error = refused.expect_err("no other member has a copy");
        assert!(matches!(error, OpenError::Alone { .. }), "{error}");
        assert!(error.to_string().contains("nothing was changed"), "{error}");
        assert_eq!(disk.recorded().len(), 1);
    }
}

#[test]
fn open_resets_the_log_if_the_state_machine_is_ahead() {
    for (applied, term, reset) in [(30, 3, true), (15, 2, true), (15, 1, false), (20, 1, false)] {
        let (state, entries) = log();
        let disk = FaultDisk::new(state);
        let (mut wal, recovered) = open(&disk, 2, &last_applied(applied, term));
        assert_eq!(recovered.report.reset, reset.then(|| log_id(applied, term)));
        if !reset {
            assert_eq!(wal.read(Index(1), Index(20), u64::MAX).expect("sound"), entries);
            continue;
        }
        assert_eq!(recovered.range.prev, log_id(applied, term));
        assert!(recovered.range.is_empty());
        let HardState { term: current, .. } = recovered.hard_state;
        assert_eq!(current.0, term, "no entry's term is above the member's");
        let entries = commands(applied + 1, applied + 2, term, 10);
        let after = Index(applied);
        let batch = Batch { hard_state: vote(term, 1), metadata: None, after, entries: &entries };
        wal.append(&batch).expect("works");
        drop(wal);
        let (wal, recovered) = open(&disk, 3, &last_applied(applied, term));
        assert_eq!(recovered.report.reset, None);
        let read = wal.read(Index(applied + 1), Index(applied + 2), u64::MAX);
        assert_eq!(read.expect("sound"), entries);
    }
}

#[test]
fn the_retained_bytes_count_headers_and_padding() {
    let (state, entries) = log();
    let (mut wal, _) = open(&FaultDisk::new(state), 2, &last_applied(20, 1));
    assert_eq!(wal.index_keeping(0), Index(20));
    assert_eq!(wal.index_keeping(wal.bytes()), Index(0));

    let (before, bytes) =
        (wal.bytes(), entries.iter().map(|entry| entry.bytes().len() as u64).sum());
    let up_to = wal.log_id_at(wal.index_keeping(bytes)).expect("it is in the log");
    wal.purge(up_to, &configuration()).expect("works");
    assert!((bytes..before).contains(&wal.bytes()), "{} of {before} bytes", wal.bytes());
}

#[test]
fn a_truncation_to_a_lost_entry_does_not_hide_the_loss() {
    let (state, entries) = log();
    let disk = FaultDisk::new(state);
    let (mut wal, _) = open(&disk, 2, &last_applied(4, 1));
    let (hard_state, replacement) = (vote(2, 3), [command(8, 2, 300)]);
    let batch = Batch { hard_state, metadata: None, after: Index(7), entries: &replacement };
    wal.append(&batch).expect("works");
    drop(wal);
    let mut state = disk.state();
    let (name, _, headers) = places(&state, 7);
    for header in headers {
        state.contents(&name)[header + 20] ^= 1;
    }
    let disk = FaultDisk::new(state);
    for seed in 3..5 {
        let (wal, recovered) = open(&disk, seed, &last_applied(4, 1));
        assert!(recovered.recovering);
        assert_eq!(recovered.hard_state, hard_state);
        assert_eq!(recovered.range.last_log_id(), log_id(6, 1));
        assert_eq!(wal.read(Index(1), Index(6), u64::MAX).expect("sound"), entries[..6]);
    }
}
