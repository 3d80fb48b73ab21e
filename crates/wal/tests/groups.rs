//! A log that several groups share.

use jangada_raft::{Index, NodeId, Term};
use jangada_wal::{Batch, Change, LastApplied, MemoryDisk, Options, Tombstone, Wal};

use crate::crash_points::Tally;
use crate::crash_points::groups::{
    A, B, PINNED, Step, Subject, each_lost_sector, interrupted_rewrite, random_histories,
};
use crate::support::fault::Fault;
use crate::support::{GROUP, command, configuration, identity, in_group, log_id, options, term};

#[test]
fn crash_points_of_histories_of_three_groups() {
    let mut tally = Tally::default();
    let rewrites = random_histories(25, &mut tally);
    assert!(rewrites > 5 && tally.before > 100 && tally.after > 100, "{rewrites}, {tally:?}");
}

/// raft-engine #288.
#[test]
fn an_interrupted_rewrite_loses_no_entry() {
    let mut tally = Tally::default();
    interrupted_rewrite(&mut tally);
    assert!(tally.states > 100, "{tally:?}");
}

#[test]
fn each_of_three_groups_recovers_from_each_lost_sector() {
    let seen = each_lost_sector(&mut 0);
    assert!(seen.iter().all(|count| *count > 5), "{seen:?}");
}

/// TiKV #15755.
#[test]
fn a_rewrite_on_a_full_disk_waits_for_space() {
    for fault in [Fault::FullForGood, Fault::Full(0), Fault::Full(1), Fault::FullLate(0)] {
        let mut subject = Subject::after(&PINNED);
        let before = subject.wal.bytes();
        subject.disk.break_with(fault);
        subject.run(Step::Reclaim).expect("a full disk is no error");
        subject.disk.break_with(Fault::Full(u64::MAX));
        subject.wal.retry_space();
        while let Some(job) = subject.wal.preallocation() {
            subject.wal.prepared(job.run(&subject.disk)).expect("there is space again");
        }
        subject.run(Step::Reclaim).expect("there is space again");
        assert!(subject.wal.rewritten_bytes() > 0 && subject.wal.bytes() < before, "{fault:?}");
        assert!(subject.host.is_on(&subject.disk), "{fault:?}");
    }
}

#[test]
fn tombstones_and_votes_outlive_their_segments() {
    let mut history = vec![Step::Truncate(A), Step::Persist(A), Step::Remove(B)];
    history.extend([Step::Large(GROUP); 4]);
    history.extend([Step::Persist(GROUP), Step::Reclaim]);
    let Subject { disk, wal, host } = Subject::after(&history);
    let segments = disk.state().names().iter().filter(|name| name.starts_with("segment-")).count();
    assert_eq!((segments, wal.rewritten_bytes()), (1, 0));
    let tombstone = Tombstone { member: NodeId(1 << 32 | 1), is_deleted: false };
    assert_eq!(wal.tombstone(B), Some(tombstone));
    assert!(host.is_on(&disk));
}

#[test]
fn a_new_incarnation_of_the_root_keeps_the_other_groups() {
    let Subject { disk, mut wal, host } = Subject::after(&PINNED);
    wal.begin_incarnation(log_id(0, 0), term(0)).expect("the disk works");
    assert!(host.is_on(&disk));
}

const SEGMENT_BYTES: u64 = 256 << 10;
const LOG_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;

/// A log of `groups` hosted groups, numbered from 100, each with one entry.
fn shared(groups: u64) -> (MemoryDisk, Options, Wal<MemoryDisk>) {
    let options = Options {
        segment_bytes_min: SEGMENT_BYTES,
        segment_bytes_max: SEGMENT_BYTES,
        log_bytes_max: LOG_BYTES_MAX,
        ..options(1)
    };
    let disk = MemoryDisk::new();
    let created = Wal::create(disk.clone(), options.clone(), identity(), configuration());
    let mut wal = created.expect("an empty folder takes a log").0;
    for group in 100..100 + groups {
        let (member, start, term) = (NodeId(1), Box::default(), Term(1));
        let change = Change::Create { group, member, start, term, is_recovering: false };
        wal.append_changes(&[change]).expect("memory takes everything");
        append(&mut wal, group..group + 1, 1, 128);
    }
    (disk, options, wal)
}

/// Appends the entry at `index` to each of these groups, in one batch.
fn append(wal: &mut Wal<MemoryDisk>, groups: std::ops::Range<u64>, index: u64, bytes: usize) {
    let entry = command(index, 1, bytes);
    let entries: Vec<_> = groups.map(|group| (group, [in_group(group, &entry)])).collect();
    let changes = entries.iter().map(|(group, entries)| {
        let batch = Batch { hard_state: term(1), metadata: None, after: Index(index - 1), entries };
        Change::Append { group: *group, reset: None, batch }
    });
    wal.append_changes(&changes.collect::<Vec<_>>()).expect("memory takes everything");
}

#[test]
fn idle_groups_keep_no_old_segments_and_little_is_rewritten() {
    // The idle groups either persist when they are asked, or never do.
    for do_idle_groups_answer in [true, false] {
        let (disk, options, mut wal) = shared(100);
        let (busy, mut written) = (100..103, 0);
        for index in 2..=400 {
            append(&mut wal, busy.clone(), index, 8000);
            written += 3 * 8000;
            loop {
                let reclaimed = wal.reclaim().expect("memory takes everything");
                for group in reclaimed.asked {
                    if busy.contains(&group) || do_idle_groups_answer {
                        wal.allow_purge(group, Index(index), SEGMENT_BYTES);
                    }
                }
                if !reclaimed.has_more {
                    break;
                }
            }
            assert!(wal.bytes() <= LOG_BYTES_MAX + 2 * SEGMENT_BYTES, "{}", wal.bytes());
        }
        assert!(wal.rewritten_bytes() <= written / 10, "{}", wal.rewritten_bytes());
        if !do_idle_groups_answer {
            let (mut wal, _) = Wal::open(disk, options, Index(0)).expect("a sound log opens");
            let found = wal.open_group(199, &LastApplied::default()).expect("the disk works");
            assert_eq!(found.expect("nothing is purged").range.last, Index(1));
            let read = wal.group(199).expect("it has a member").read(Index(1), Index(1), 1);
            assert_eq!(read.expect("sound"), [in_group(199, &command(1, 1, 128))]);
        }
    }
}

#[test]
fn a_log_that_is_needed_is_not_rewritten() {
    let (_, _, mut wal) = shared(2);
    let mut asked = 0;
    for index in 2..=200 {
        append(&mut wal, 100..102, index, 8000);
        asked += wal.reclaim().expect("memory takes everything").asked.len();
    }
    assert!(wal.bytes() > 2 * LOG_BYTES_MAX);
    assert_eq!(wal.rewritten_bytes(), 0);
    assert!((2..40).contains(&asked), "once for each segment: {asked}");
}

/// These take minutes. `.ci/nightly log` runs them.
mod nightly {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn crash_points_of_many_histories_of_three_groups() {
        assert!(random_histories(500, &mut Tally::default()) > 100);
    }
}
