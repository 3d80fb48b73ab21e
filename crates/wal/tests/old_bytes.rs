//! Bytes of other or earlier logs: they cause no panic, and are never accepted as new entries.

use crate::leftovers::{behind_the_end, contents, log, segments};
use crate::support;
use crate::support::{commands, configuration, log_id, options, term};
use jangada_raft::Index;
use jangada_wal::inspect::inspect;
use jangada_wal::{Batch, Disk, File, LastApplied, OpenError, Wal};
use proptest::prelude::*;

#[test]
fn bytes_after_the_end_of_the_log_are_never_accepted() {
    let mut tried = 0;
    behind_the_end(&mut tried);
    assert!(tried > 50, "{tried}");
}

#[test]
fn a_segment_under_another_name_is_refused() {
    let (disk, _) = log(1);
    let names = segments(&disk);
    disk.remove(&names[1]).expect("works");
    let copy = disk.create(&names[1]).expect("works");
    copy.write_at(0, &[&contents(&disk, &names[0])]).expect("works");
    let opened = Wal::open(disk, options(9), Index(0));
    assert!(matches!(opened, Err(OpenError::Corruption { .. })));
}

/// A payload may contain a whole segment of the log to which it is written.
#[test]
fn a_copy_of_the_log_inside_a_payload_is_never_accepted() {
    let (disk, last) = log(1);
    let newest = contents(&disk, segments(&disk).last().expect("there are segments"));
    let (mut wal, _) = Wal::open(disk.clone(), options(3), Index(0)).expect("a sound log opens");
    for shift in [0, 136, 296] {
        let mut payload = jangada_entry::EntryBuilder::buffer(newest.len());
        payload.resize(payload.len() + shift, 1);
        payload.extend_from_slice(&newest);
        let index = wal.last_log_id().index;
        let builder = jangada_entry::EntryBuilder::new(
            payload,
            jangada_entry::EntryType::Command,
            1,
            support::GROUP,
            jangada_entry::ProposalId::default(),
        );
        let entry = builder.stamp(support::log_id(index.0 + 1, 1), 1);
        let entries = [entry];
        let batch = Batch { hard_state: term(1), metadata: None, after: index, entries: &entries };
        wal.append(&batch).expect("memory takes everything");
    }
    drop(wal);
    let (wal, recovered) = Wal::open(disk, options(4), Index(0)).expect("a sound log opens");
    assert_eq!(recovered.range.last, Index(last + 3));
    assert_eq!(
        wal.read(Index(1), Index(last), u64::MAX).expect("sound"),
        commands(1, last, 1, 300)
    );
}

#[derive(Clone, Debug)]
enum Change {
    Byte(usize, u8),
    Sector(usize, u8),
    Replace(Vec<u8>),
}

fn changes() -> impl Strategy<Value = Vec<(usize, Change)>> {
    let change = prop_oneof![
        6 => (0..6000_usize, any::<u8>()).prop_map(|(at, value)| Change::Byte(at, value)),
        3 => (0..12_usize, any::<u8>()).prop_map(|(at, value)| Change::Sector(at, value)),
        1 => prop::collection::vec(any::<u8>(), 0..3000).prop_map(Change::Replace),
    ];
    prop::collection::vec((any::<usize>(), change), 1..8)
}

proptest! {
    /// Opening and inspecting never panic. A log that opens is a part of the original one, and
    /// opens again.
    #[test]
    fn a_randomly_corrupted_log_opens_correctly_or_not_at_all(
        corruption in changes(),
        applied in 0..17_u64,
    ) {
        let (disk, last) = log(1);
        let names = disk.list().expect("works");
        for (file, change) in corruption {
            let name = &names[file % names.len()];
            let file = disk.open(name).expect("the file is there");
            match change {
                Change::Byte(at, value) => file.write_at(at as u64, &[&[value]]),
                Change::Sector(at, value) => file.write_at(at as u64 * 512, &[&[value; 512]]),
                Change::Replace(bytes) => file.write_at(0, &[&bytes]),
            }
            .expect("memory takes everything");
        }
        inspect(&disk, &mut |finding| drop(finding.to_string())).expect("there is a log");
        let last_applied = LastApplied {
            applied: log_id(applied, applied.min(1)),
            configuration: configuration(),
        };
        if let Ok((wal, recovered)) = Wal::open_with_progress(disk.snapshot(), options(5), &last_applied) {
            let (first, end) = (recovered.range.first(), recovered.range.last);
            prop_assert!(recovered.range.prev.index.0 <= applied && applied <= end.0);
            for index in first.0..=end.0 {
                let faulty = recovered.faulty.contains(&log_id(index, 1));
                match wal.read(Index(index), Index(index), u64::MAX) {
                    Ok(read) => prop_assert_eq!(read, commands(index, index, 1, 300)),
                    Err(error) => prop_assert!(faulty, "{}", error),
                }
            }
        }
        if let Ok((wal, recovered)) = Wal::open(disk.clone(), options(5), Index(applied)) {
            let (first, end) = (recovered.range.first(), recovered.range.last);
            prop_assert!(recovered.range.prev.index.0 <= applied && end.0 <= last);
            if first <= end {
                let read = wal.read(first, end, u64::MAX).expect("what was accepted is sound");
                prop_assert_eq!(read, commands(first.0, end.0, 1, 300));
            }
            drop(wal);
            let (_, again) = Wal::open(disk, options(6), Index(applied)).expect("it opened once");
            prop_assert_eq!(again.range, recovered.range);
        }
    }
}
