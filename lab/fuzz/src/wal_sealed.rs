//! Changed headers with correct checksums, as in a file of unknown origin. Opening and dumping
//! never panic. A rejected log is unchanged, and an accepted log opens again with the same content.

use jangada_raft::Index;
use jangada_wal::inspect::inspect;
use jangada_wal::{MemoryDisk, Wal};

use crate::logs::{corrupt, folder, histories, options, replace};
use crate::{Input, check_error_message};

/// The input: which history, what the state machine has applied, and then the changes; or the
/// content of a segment; or a single header.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.byte();
    if mode & 7 == 7 {
        return crate::wal_header::check(input.rest());
    }
    let applied = Index(u64::from(input.byte()));
    let disk = if mode & 3 == 3 {
        let disk = MemoryDisk::new();
        replace(&disk, "segment-0000000000000001", input.rest());
        disk
    } else {
        let history = &histories()[usize::from(mode & 1)];
        let disk = history.newest().disk.snapshot();
        corrupt(&disk, history, &mut input);
        disk
    };
    for (name, mut contents) in folder(&disk) {
        jangada_wal::fuzz::seal(&mut contents);
        replace(&disk, &name, &contents);
    }
    let mut findings = 0_usize;
    let bytes: usize = folder(&disk).iter().map(|(_, contents)| contents.len()).sum();
    let looked = inspect(&disk, &mut |finding| {
        assert!(!finding.to_string().is_empty());
        findings += 1;
    });
    if let Err(error) = looked {
        check_error_message(&error);
    }
    // The summary of an entry takes 21 bytes, and its corruption is reported after it.
    assert!(findings <= 16 + bytes / 10, "a dump is bounded by the log: {findings} of {bytes}");
    let before = folder(&disk);
    match Wal::open(disk.clone(), options(2), applied) {
        Ok((wal, recovered)) => {
            drop(wal);
            let again = Wal::open(disk, options(3), applied);
            let (_, second) = again.expect("what opens once opens again");
            assert_eq!(second.range, recovered.range);
            assert_eq!(second.hard_state, recovered.hard_state);
        }
        Err(error) => {
            check_error_message(&error);
            assert!(before == folder(&disk), "a refusal changes nothing");
        }
    }
}

/// Changes to fields of headers, a single segment, and headers.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for history in 0..2_u8 {
        for at in (16..144_u8).step_by(8) {
            seeds.push(vec![history, 20, 0, 1, at, 0, 0xff]);
            seeds.push(vec![history, 20, 0, 1, at, 4, 0x80]);
        }
        let (_, mut contents) = folder(&histories()[usize::from(history)].newest().disk).remove(0);
        contents.truncate(4096);
        seeds.push([&[3, 20][..], &contents].concat());
    }
    seeds.extend(crate::wal_header::seeds().iter().map(|seed| [&[7][..], seed].concat()));
    seeds
}
