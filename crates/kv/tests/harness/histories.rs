//! Random histories of changes, crashes and snapshot transfers.

use bytes::{Bytes, BytesMut};

use super::disk::Disk;
use super::{CHUNK, Content, Subject, record};
use jangada_kv::{COMMAND_VERSION, Command, Restoration, RestoreError, SnapshotStream};

const STEPS: usize = 12;

const INTERRUPTIONS_MAX: usize = 5;

pub(crate) fn run(seed: u64) {
    let (mut from, mut to) = (Disk::default(), Disk::default());
    let mut source = Subject::open(Some(&from));
    source.dice = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    source.work(20);
    let mut target = Subject::open(Some(&to));
    for _ in 0..STEPS {
        match source.roll(4) {
            0 => {
                let commands = source.roll(40) as usize;
                source.work(commands);
            }
            1 => {
                if source.roll(2) == 0 {
                    forget_a_deletion(&mut source);
                }
                source = restarted(source, &mut from);
            }
            2 => {
                source.settle();
                target = copied(&mut source, target, &mut to);
            }
            _ => source.settle(),
        }
    }
}

fn forget_a_deletion(subject: &mut Subject) {
    subject.put("deleted", b"soon");
    subject.delete("deleted");
    subject.compact(subject.revision());
}

fn restarted(mut subject: Subject, disk: &mut Disk) -> Subject {
    subject.settle();
    *disk = disk.crashed();
    let mut again = Subject::open(Some(disk));
    same(&again.content(), &subject.content(), "after a restart");
    assert_eq!(again.machine.recovered(), Some(record(subject.index)), "the record comes back");
    (again.dice, again.payloads) = (subject.dice, subject.payloads);
    again
}

fn copied(source: &mut Subject, mut target: Subject, to: &mut Disk) -> Subject {
    let mut interruptions = 0;
    let mut restoration = target.machine.restore();
    let mut foreign = source.roll(3) == 0;
    if foreign {
        diverge(source, &mut target, &mut restoration);
    }
    'views: loop {
        let place = restoration.resume_token();
        let stream = source.machine.snapshot(&place).expect("the disk is well");
        let mut stream = stream.expect("it has a state");
        if stream.is_at_beginning() && !place.is_empty() {
            (restoration, foreign) = (target.machine.restore(), false);
        }
        loop {
            let chunk = stream.next_chunk(CHUNK).expect("the disk is well");
            let chunk = chunk.expect("the end is not asked for twice");
            let interrupted = interruptions < INTERRUPTIONS_MAX;
            match source.roll(if interrupted { 30 } else { 10 }) {
                0 => {
                    if lost(&mut stream, &mut restoration) {
                        break;
                    }
                    continue 'views;
                }
                10 => {
                    source.work(6);
                    source.settle();
                    interruptions += 1;
                }
                11 => {
                    source.work(10);
                    source.settle();
                    interruptions += 1;
                    continue 'views;
                }
                12 => {
                    interruptions += 1;
                    target = crashed(target, restoration, to);
                    (restoration, foreign) = (target.machine.restore(), false);
                    continue 'views;
                }
                _ => {}
            }
            restoration.push(&chunk).expect("the chunk follows");
            target.step();
            if stream.is_ended() {
                break;
            }
        }
        break;
    }
    match target.try_finish(&mut restoration) {
        Err(RestoreError::Diverged(_)) if foreign => target.restore(&source.chunks(&[])),
        outcome => outcome.expect("all is there"),
    }
    let applied = target.index;
    target.settle();
    source.settle();
    for index in applied..source.index {
        let payload = source.payloads[usize::try_from(index).expect("a few")].clone();
        target.apply_payload(&payload);
    }
    target.settle();
    same(&target.content(), &source.content(), "after a copy");
    let sizes = [&*source, &target].map(|one| one.machine.reader().read().size_in_use());
    assert_eq!(sizes[0], sizes[1], "a copy is as large, once what is compacted is gone");
    target
}

fn diverge(source: &mut Subject, target: &mut Subject, restoration: &mut Restoration) {
    let mut astray = Subject::open(Some(&Disk::default()));
    let mut errs_at = source.roll(source.payloads.len() as u64);
    for payload in &source.payloads {
        let taken = mistaken(payload).filter(|_| errs_at == 0);
        astray.apply_payload(taken.as_ref().unwrap_or(payload));
        errs_at = if taken.is_some() { u64::MAX } else { errs_at.saturating_sub(1) };
    }
    astray.settle();
    let chunks = astray.chunks(&[]);
    let given = source.roll(chunks.len() as u64) as usize;
    target.push(restoration, &chunks[..given]);
}

fn mistaken(payload: &Bytes) -> Option<Bytes> {
    let Ok(Command::Put(mut put)) = Command::decode(payload, COMMAND_VERSION) else { return None };
    put.value = Bytes::from_static(b"mistaken");
    let mut payload = BytesMut::new();
    Command::Put(put).encode_into(&mut payload);
    Some(payload.freeze())
}

/// Returns whether the last chunk was accepted despite the gap.
fn lost(stream: &mut SnapshotStream, restoration: &mut Restoration) -> bool {
    let mut taken = false;
    while let Some(chunk) = stream.next_chunk(CHUNK).expect("the disk is well") {
        match restoration.push(&chunk) {
            Err(RestoreError::Gap) => taken = false,
            Err(error) => panic!("{error}"),
            Ok(()) => taken = true,
        }
    }
    taken
}

fn crashed(mut target: Subject, restoration: Restoration, disk: &mut Disk) -> Subject {
    let left = target.roll(3);
    for _ in 0..left {
        target.step();
    }
    let before = target.content();
    let dead = disk.crashed();
    drop((restoration, target));
    *disk = dead;
    let again = Subject::open(Some(disk));
    same(&again.content(), &before, "after a crash while a state was taken");
    again
}

fn same(found: &Content, expected: &Content, when: &str) {
    assert!(found == expected, "{when}: {found:?} instead of {expected:?}");
}

pub(crate) fn the_engine_waits_for_the_log() {
    let disk = Disk::default();
    let mut subject = Subject::open(Some(&disk));
    subject.put("a", b"1");
    for _ in 0..100 {
        subject.turn_without_log();
    }
    assert_eq!(subject.machine.durable_index(), 0, "the log does not hold it durably");
    subject.settle();
    assert_eq!(subject.machine.durable_index(), subject.index, "now it does");
}
