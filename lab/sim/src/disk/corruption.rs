//! Corrupts a member's log at rest.
//!
//! Each corruption reports whether the member can do without the affected data, so that the ledger
//! can tell an excusable failure from a bug.
//!
//! 1. The last batch loses at most one bit. Recovery could not distinguish more from a power
//!    failure (`docs/internals/log-format.md`). That includes the last durable batch, which a power
//!    failure may make the last one.

use jangada_entry::EntryType;
use jangada_raft::Index;
use jangada_wal::inspect::{Finding, inspect};

use crate::choices::Choices;
use crate::disk::ledger::{Corruption, Side};
use crate::disk::sectors::SECTOR_BYTES;
use crate::disk::{CorruptedRange, SimDisk};
use crate::faults::Fault;

/// The most sectors that one misdirected write moves: a page of 4 KiB.
const MISDIRECTED_SECTORS_MAX: u64 = 8;

/// The random numbers that select a bit of the log. They are drawn before the member starts, and
/// resolved once its applied index is known.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BitFlipTarget {
    side: Side,
    batch: u64,
    bit: u64,
}

#[derive(Clone, Debug)]
struct Batch {
    file: String,
    offset: u64,
    bytes: u64,
    side: Side,
    configuration: bool,
}

impl Batch {
    fn corrupted(&self, fault: Fault, offset: u64, bytes: u64) -> Corruption {
        let place = CorruptedRange { fault, file: self.file.clone(), offset, bytes };
        Corruption {
            side: Some(self.side),
            configuration: self.configuration,
            ..Corruption::at(place)
        }
    }

    fn sector(&self, choices: &mut Choices) -> u64 {
        let sectors = self.bytes / SECTOR_BYTES as u64;
        self.offset + choices.below(sectors) * SECTOR_BYTES as u64
    }
}

/// The batches of a log, oldest first. The root's state machine is durable up to `applied`.
fn batches(disk: &SimDisk, applied: Index) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let (mut root, mut is_in_batch) = (None, false);
    let looked = inspect(&disk.observer(), &mut |finding| match finding {
        Finding::Segment(segment) => {
            root = Some(segment.identity.group);
            is_in_batch = false;
        }
        Finding::Batch(batch) => {
            is_in_batch = true;
            batches.push(Batch {
                file: format!("segment-{:016x}", batch.lsn.segment),
                offset: batch.lsn.offset,
                bytes: batch.bytes,
                side: Side::Below,
                configuration: false,
            });
        }
        // How far the state machines of hosted groups have come is unknown.
        Finding::Section(section)
            if is_in_batch && (root != Some(section.group) || section.last.index > applied) =>
        {
            batches.last_mut().expect("a section follows its batch").side = Side::Above;
        }
        Finding::Entry(entry) if entry.kind == EntryType::Configuration as u8 => {
            let batch = batches.last_mut().expect("an entry follows its batch");
            batch.configuration = true;
        }
        _ => {}
    });
    match looked {
        Ok(_) => batches,
        Err(_) => Vec::new(),
    }
}

/// The batches that may lose whole sectors (invariant 1).
fn earlier_batches(disk: &SimDisk, applied: Index) -> Vec<Batch> {
    let mut earlier = batches(disk, applied);
    earlier.pop();
    if let Some(durable) = batches(&disk.durable_copy(), applied).pop() {
        earlier.retain(|batch| (&batch.file, batch.offset) != (&durable.file, durable.offset));
    }
    earlier
}

impl BitFlipTarget {
    pub(crate) fn draw(choices: &mut Choices) -> BitFlipTarget {
        let side = if choices.below(2) == 0 { Side::Below } else { Side::Above };
        BitFlipTarget { side, batch: choices.bits(), bit: choices.bits() }
    }

    /// Flips the selected bit. Returns `None` if no batch is on the chosen side of `applied`.
    pub(crate) fn flip(self, disk: &SimDisk, applied: Index) -> Option<Corruption> {
        let mut batches = batches(disk, applied);
        batches.retain(|batch| batch.side == self.side);
        let count = u64::try_from(batches.len()).expect("batches are countable");
        let batch = &batches[self.batch.checked_rem(count)? as usize];
        let offset = batch.offset + self.bit / 8 % batch.bytes;
        disk.flip(&batch.file, offset, (self.bit % 8) as u8).ok()?;
        Some(batch.corrupted(Fault::BitFlipped, offset, 1))
    }
}

/// Makes a sector of the log unreadable. Returns `None` if no batch is eligible (corruption
/// invariant 1).
pub(crate) fn spoil(disk: &SimDisk, applied: Index, choices: &mut Choices) -> Option<Corruption> {
    let batches = earlier_batches(disk, applied);
    let count = u64::try_from(batches.len()).expect("batches are countable");
    let batch = &batches[choices.bits().checked_rem(count)? as usize];
    let offset = batch.sector(choices);
    disk.spoil(&batch.file, offset).ok()?;
    Some(batch.corrupted(Fault::SectorSpoiled, offset, SECTOR_BYTES as u64))
}

/// Zeroes every batch of the log that may lose whole sectors (corruption invariant 1).
pub(crate) fn zero_batches(disk: &SimDisk) -> std::io::Result<()> {
    earlier_batches(disk, Index(0)).iter().try_for_each(|batch| {
        disk.overwrite(&batch.file, batch.offset, &vec![0; batch.bytes as usize])
    })
}

/// Zeroes a place in the log and writes its bytes elsewhere, in the log or in the storage engine's
/// file. Returns nothing if no batch is eligible (corruption invariant 1).
pub(crate) fn misdirect(
    disk: &SimDisk,
    engine: Option<&str>,
    applied: Index,
    choices: &mut Choices,
) -> Vec<Corruption> {
    let batches = earlier_batches(disk, applied);
    if batches.is_empty() {
        return Vec::new();
    }
    let sector = SECTOR_BYTES as u64;
    let from = choices.pick(&batches).clone();
    let start = from.sector(choices);
    let sectors = choices.between(1, MISDIRECTED_SECTORS_MAX);
    let bytes = (sectors * sector).min(from.offset + from.bytes - start);
    let Ok(content) = disk.content(&from.file, start, bytes) else { return Vec::new() };
    let zeros = vec![0; content.len()];
    let mut corruptions = Vec::new();
    if disk.overwrite(&from.file, start, &zeros).is_ok() {
        corruptions.push(from.corrupted(Fault::WriteMisdirected, start, bytes));
    }
    let (to, at) = match (choices.below(3), engine) {
        (0, _) => {
            let to = choices.pick(&batches).clone();
            let at = to.sector(choices).min(to.offset + to.bytes - bytes.min(to.bytes));
            (Some(to), at)
        }
        (1, Some(engine)) => {
            let part = choices.below(1_000_000);
            if let Ok(Some(at)) = disk.used_place(engine, part)
                && disk.overwrite(engine, at, &content).is_ok()
            {
                corruptions.push(Corruption::at(CorruptedRange {
                    fault: Fault::WriteMisdirected,
                    file: engine.to_owned(),
                    offset: at,
                    bytes,
                }));
            }
            (None, 0)
        }
        _ => (None, 0),
    };
    if let Some(to) = to {
        let bytes = bytes.min(to.bytes);
        if disk.overwrite(&to.file, at, &content[..bytes as usize]).is_ok() {
            corruptions.push(to.corrupted(Fault::WriteMisdirected, at, bytes));
        }
    }
    corruptions
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use jangada_entry::{EntryBuilder, ProposalId};
    use jangada_raft::{Configuration, HardState, LogId, NodeId, Term};
    use jangada_wal::{Batch as LogBatch, Identity, OpenError, Options, Wal};

    use super::*;

    /// Syncs ten batches, and writes the others.
    fn written(disk: &SimDisk, batches: u64) {
        let identity = Identity { cluster: 1, member: 1, incarnation: 1, group: 0 };
        let options = Options { seed: Some(1), ..Options::default() };
        let configuration = Configuration::of_voters([NodeId(1)]);
        let (mut wal, _) = Wal::create(disk.handle(), options, identity, configuration)
            .expect("an empty folder takes a log");
        for index in 1..=batches {
            let mut buffer = EntryBuilder::buffer(100);
            buffer.extend_from_slice(&[7; 100]);
            let log_id = LogId { index: Index(index), term: Term(1) };
            let entry = EntryBuilder::new(buffer, EntryType::Command, 1, 0, ProposalId::default())
                .stamp(log_id, 0);
            let hard_state = HardState { term: Term(1), vote: None };
            let batch = LogBatch {
                hard_state,
                metadata: None::<Bytes>,
                after: Index(index - 1),
                entries: &[entry],
            };
            wal.write(&batch).expect("written");
            if index <= 10 {
                wal.sync().expect("synced");
            }
        }
    }

    fn open(disk: &SimDisk, applied: u64) -> Result<Index, OpenError> {
        let options = Options { seed: Some(2), ..Options::default() };
        let (wal, _) = Wal::open(disk.handle(), options, Index(applied))?;
        Ok(wal.last_log_id().index)
    }

    #[test]
    fn a_corrupted_log_opens_complete_or_purged_or_is_rejected() {
        let mut outcomes = [0; 2];
        for seed in 0..60 {
            let mut choices = Choices::of_seed(seed);
            let disk = SimDisk::new();
            written(&disk, 10);
            let applied = choices.below(11);
            let corruptions = match seed % 2 {
                0 => spoil(&disk, Index(applied), &mut choices).into_iter().collect(),
                _ => misdirect(&disk, None, Index(applied), &mut choices),
            };
            assert!(!corruptions.is_empty());
            match open(&disk, applied) {
                Ok(last) => {
                    assert_eq!(last, Index(10), "seed {seed}: {corruptions:?}");
                    outcomes[0] += 1;
                }
                Err(OpenError::Corruption { .. }) => {
                    let needed = corruptions.iter().any(Corruption::is_needed);
                    assert!(needed, "seed {seed}: {corruptions:?}");
                    outcomes[1] += 1;
                }
                Err(error) => panic!("seed {seed}: {error}"),
            }
        }
        assert!(outcomes.iter().all(|count| *count > 5), "{outcomes:?}");
    }

    #[test]
    fn a_later_power_failure_does_not_make_corruption_look_torn() {
        for seed in 0..200 {
            let disk = SimDisk::new();
            written(&disk, 11);
            let corruptions = misdirect(&disk, None, Index(0), &mut Choices::of_seed(seed));
            if let Ok(last) = open(&disk.durable_copy(), 0) {
                assert_eq!(last, Index(10), "seed {seed}: {corruptions:?}");
            }
        }
    }
}
