//! Flipped bits, lost sectors and truncated files. Opening returns the original entries, fails
//! without a change, or purges as the recovery table says.

use crate::corruption_points::{
    Outcome, each_flipped_bit, each_lost_sector, each_way_back, lost_votes, truth,
};
use crate::support::fault::{FaultDisk, SECTOR};
use crate::support::{
    command, configuration, configuration_entry, identity, log_id, options, term,
};
use bytes::Bytes;
use jangada_raft::{Configuration, Index, NodeId};
use jangada_wal::inspect::inspect;
use jangada_wal::{Batch, Disk, File, LastApplied, MemoryDisk, OpenError, Options, Recovered, Wal};

#[test]
fn each_lost_sector_is_repaired_purged_or_rejected() {
    let seen = each_lost_sector(&mut 0);
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn the_log_recovers_from_each_corruption() {
    let seen = each_way_back(&mut 0);
    assert_eq!(seen.len(), 4, "{seen:?}");
    assert!(seen.values().all(|count| *count > 5), "{seen:?}");
}

#[test]
fn a_vote_that_may_be_lost_is_withheld_in_the_highest_term_that_is_seen() {
    let mut tried = 0;
    lost_votes(&mut tried);
    assert!(tried > 1, "{tried}");
}

#[test]
fn a_truncated_segment_is_rejected_or_purged() {
    let truth = truth();
    let mut refused = 0;
    for (at, (name, _, _)) in truth.segments.iter().enumerate() {
        let length = truth.state.clone().contents(name).len();
        for end in (0..length).step_by(SECTOR / 2) {
            let mut corrupted = truth.state.clone();
            corrupted.contents(name).truncate(end);
            for applied in [0, truth.last()] {
                let what = format!("{name} ends at byte {end}, {applied} applied");
                let outcome = truth.open(&corrupted, applied, &what);
                // A segment with a successor may lose the bytes after its last batch.
                let spared = at + 1 < truth.segments.len() && truth.segments[at].1 <= end;
                match (spared, applied) {
                    (true, _) => assert_eq!(outcome, Outcome::Whole, "{what}"),
                    // A batch that lacks only its trailer is complete.
                    (false, 0) => {
                        assert!(matches!(outcome, Outcome::Whole | Outcome::Refused), "{what}");
                        refused += u64::from(outcome == Outcome::Refused);
                    }
                    (false, _) => assert_ne!(outcome, Outcome::Shorter, "{what}"),
                }
            }
        }
    }
    assert!(refused > 50, "{refused}");
}

#[test]
fn a_segment_that_is_missing_is_noticed_when_it_is_needed() {
    let truth = truth();
    for (at, (name, _, _)) in truth.segments.iter().enumerate().take(3) {
        let mut corrupted = truth.state.clone();
        corrupted.forget(name);
        assert_eq!(truth.open(&corrupted, 0, name), Outcome::Refused);
        let next = truth.segments[at + 1].2;
        assert_eq!(truth.open(&corrupted, next - 1, name), Outcome::Refused);
        assert_eq!(truth.open(&corrupted, next, name), Outcome::Purged);
    }
}

#[test]
fn corruption_errors_name_the_lsn_and_the_remedy() {
    let truth = truth();
    let (name, used, _) = &truth.segments[1];
    let mut corrupted = truth.state.clone();
    corrupted.contents(name)[used - SECTOR - 600] ^= 1;
    let disk = FaultDisk::new(corrupted.clone());
    let error = Wal::open(disk, options(2), Index(0)).map(|_| ()).expect_err("the log is corrupt");
    let text = error.to_string();
    assert!(text.contains(name) && text.contains("after entry 2"), "{text}");
    assert!(text.contains("remove this member from the cluster and add it again"), "{text}");
    let disk = FaultDisk::new(corrupted);
    let (_, recovered) = Wal::open(disk, options(2), Index(5)).expect("the state machine has it");
    let text = recovered.report.to_string();
    assert!(text.contains(name) && text.contains("begins after entry 4"), "{text}");
}

#[test]
fn inspection_reports_corruption_and_continues() {
    let truth = truth();
    let disk = FaultDisk::new(truth.state.clone());
    let mut lines = Vec::new();
    let totals = inspect(&disk, &mut |finding| lines.push(finding.to_string())).expect("works");
    assert_eq!((totals.segments, totals.corrupted), (4, 0), "{lines:?}");
    // The batch that `create` wrote, and seven more.
    assert_eq!((totals.batches, totals.entries), (8, 17), "{lines:?}");
    assert_eq!(totals.last.index, Index(17), "{lines:?}");
    let (name, used, _) = &truth.segments[1];
    let mut corrupted = truth.state.clone();
    corrupted.contents(name)[0] ^= 1;
    corrupted.contents(name)[SECTOR] ^= 1;
    corrupted.contents(name)[used - SECTOR] ^= 1;
    let disk = FaultDisk::new(corrupted);
    let mut lines = Vec::new();
    let totals = inspect(&disk, &mut |finding| lines.push(finding.to_string())).expect("works");
    assert_eq!((totals.segments, totals.entries), (3, 17), "{lines:?}");
    assert_eq!(totals.corrupted, 2, "{lines:?}");
    assert!(lines.contains(&format!("both headers of {name} are corrupt")), "{lines:?}");
}

#[test]
fn foreign_directories_and_newer_formats_get_specific_errors() {
    let disk = jangada_wal::MemoryDisk::new();
    assert!(matches!(Wal::open(disk.clone(), options(1), Index(0)), Err(OpenError::NoLog)));
    jangada_wal::Disk::create(&disk, "member").expect("works");
    assert!(matches!(Wal::exists(&disk), Err(OpenError::Foreign { .. })));
    let made = Wal::create(disk, options(1), identity(), configuration());
    assert!(matches!(made, Err(OpenError::Foreign { .. })));

    let truth = truth();
    let name = &truth.segments[2].0;
    let mut newer = truth.state.clone();
    let contents = newer.contents(name);
    let length = u32::from_le_bytes([contents[12], contents[13], contents[14], contents[15]]);
    contents[16] = 9;
    let crc = crc32c::crc32c(&contents[12..length as usize]);
    contents[8..12].copy_from_slice(&crc.to_le_bytes());
    contents[SECTOR] ^= 1;
    let opened = Wal::open(FaultDisk::new(newer), options(2), Index(0));
    assert!(matches!(opened, Err(OpenError::Format { found: 9 })));

    let mut mixed = truth.state;
    let contents = mixed.contents(name);
    for start in [0, SECTOR] {
        contents[start + 40] ^= 1;
        let crc = crc32c::crc32c(&contents[start + 12..start + length as usize]);
        contents[start + 8..start + 12].copy_from_slice(&crc.to_le_bytes());
    }
    let opened = Wal::open(FaultDisk::new(mixed), options(2), Index(0));
    assert!(matches!(opened, Err(OpenError::AnotherIdentity { .. })));
}

/// Returns how to open a log of 20 entries for an applied index. The log has lost a block of
/// several batches with their headers and trailers, including the batch with new metadata.
fn with_a_lost_block(
    voters: Configuration,
    metadata: &Bytes,
    changed_at: Option<u64>,
) -> impl Fn(u64) -> Result<(Wal<MemoryDisk>, Recovered), OpenError> + use<> {
    let (disk, options) = (MemoryDisk::new(), Options::default());
    let (mut wal, _) = Wal::create(disk.clone(), options.clone(), identity(), voters.clone())
        .expect("a sound disk takes a log");
    for index in 1..=20 {
        let entry = match changed_at == Some(index) {
            true => configuration_entry(index, 1, &voters),
            false => command(index, 1, 100),
        };
        let (after, entries) = (Index(index - 1), [entry]);
        let metadata = (index == 4).then(|| metadata.clone());
        let batch = Batch { hard_state: term(1), metadata, after, entries: &entries };
        wal.append(&batch).expect("there is space");
    }
    let names = disk.list().expect("a sound disk");
    let name = names.iter().find(|name| name.starts_with("segment-")).expect("it has one");
    disk.open(name).expect("it is listed").write_at(4096, &[&[7; 4096]]).expect("a sound disk");
    move |index| {
        let progress = LastApplied { applied: log_id(index, 1), configuration: voters.clone() };
        Wal::open_with_progress(disk.clone(), options.clone(), &progress)
    }
}

#[test]
fn recovery_skips_a_lost_block_of_applied_entries() {
    let (alone, metadata) = (Configuration::of_voters([NodeId(identity().member)]), "peers".into());
    for voters in [alone, configuration()] {
        let open = with_a_lost_block(voters, &metadata, None);
        for _ in 0..2 {
            let (wal, found) = open(18).expect("the state machine has the lost entries");
            assert!(!found.recovering && found.report.purged.is_some(), "{}", found.report);
            assert_eq!(found.metadata, metadata);
            assert_eq!(wal.read(Index(19), Index(20), u64::MAX).expect("they are intact").len(), 2);
        }
    }
}

#[test]
fn recovery_does_not_skip_a_lost_block_with_needed_entries_or_metadata() {
    let alone = Configuration::of_voters([NodeId(identity().member)]);
    assert!(matches!(
        with_a_lost_block(alone, &Bytes::new(), None)(2),
        Err(OpenError::Alone { .. })
    ));
    // Later batches have no room to repeat long metadata.
    for (metadata, applied) in [(Bytes::new(), 2), (vec![1; 300].into(), 18)] {
        let opened = with_a_lost_block(configuration(), &metadata, None)(applied);
        assert!(opened.expect("its peers have the entries").1.recovering);
    }
}

/// The configuration before that entry is unknown.
#[test]
fn after_a_lost_block_the_log_begins_after_the_last_applied_configuration() {
    let open = with_a_lost_block(configuration(), &Bytes::new(), Some(15));
    let (_, found) = open(18).expect("the state machine has the lost entries");
    assert_eq!((found.range.prev.index, found.recovering), (Index(15), false));
    assert_eq!(found.configurations, []);
}

/// These take minutes. `.ci/nightly log` runs them.
mod nightly {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn each_flipped_bit_is_repaired_purged_or_rejected() {
        let seen = each_flipped_bit(&mut 0);
        assert!(seen.iter().all(|count| *count > 500), "{seen:?}");
    }
}
