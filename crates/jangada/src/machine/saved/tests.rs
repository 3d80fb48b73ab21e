use jangada_wal::MemoryDisk;

use super::jobs::{StateJob, StateJobResult, UnsavedState};
use super::transfer::{StateChunks, StateStage};
use super::*;
use crate::machine::snapshot::{Chunk, SnapshotReader, SnapshotStage, SnapshotView, StepResult};

const RECORD: Bytes = Bytes::from_static(b"record");

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

fn run_save(disk: &impl Disk, applied: u64, view: SnapshotView) -> StateJobResult {
    let state = UnsavedState { applied: Index(applied), record: RECORD, view, is_awaited: false };
    StateJob::Save(state).run(disk).expect("a sound disk")
}

fn save(disk: &MemoryDisk, applied: u64, length: usize) -> SavedState {
    match run_save(disk, applied, SnapshotView::new(move |out| out.write_all(&content(length)))) {
        StateJobResult::Saved(state) => state,
        other => panic!("{other:?}"),
    }
}

fn state_of(saved: &SavedState) -> Vec<u8> {
    let mut state = Vec::new();
    saved.read_with(|input| Ok(input.read_to_end(&mut state).map(drop)?)).expect("a sound disk");
    state
}

fn chunks(mut reader: StateChunks, bytes_max: usize) -> Vec<Chunk> {
    let mut chunks: Vec<Chunk> = Vec::new();
    while !chunks.last().is_some_and(|chunk| chunk.is_last) {
        chunks.push(reader.next(bytes_max).expect("a sound file"));
    }
    chunks
}

/// Stages the chunks, which were announced as the state as of `applied` with this record.
fn receive(
    disk: &MemoryDisk,
    chunks: &[Chunk],
    applied: u64,
    record: Bytes,
) -> Result<SavedState, SnapshotError> {
    let mut stage = StateStage::create(disk).expect("a sound disk");
    for chunk in chunks {
        stage.push(chunk.bytes.clone());
        assert_eq!(stage.step(), Ok(StepResult::Done));
    }
    stage.finish(Index(applied), record);
    while stage.step()? != StepResult::Done {}
    Ok(stage.into_state())
}

fn flip(disk: &MemoryDisk, name: &str, at: u64) {
    let (file, mut byte) = (disk.open(name).expect("a sound disk"), [0]);
    file.read_at(at, &mut byte).expect("a sound disk");
    file.write_at(at, &[&[byte[0] ^ 4]]).expect("a sound disk");
}

#[test]
fn load_returns_the_newest_state_and_save_removes_older_ones() {
    let disk = MemoryDisk::new();
    assert!(SavedState::load(&disk).expect("a sound disk").is_none());
    for (applied, length) in [(3, 3000), (400, 0), (500, 2 * BUFFER_BYTES)] {
        save(&disk, applied, length);
        let loaded = SavedState::load(&disk).expect("a sound disk").expect("it was saved");
        assert_eq!((loaded.applied, &loaded.record), (Index(applied), &RECORD));
        assert!(state_of(&loaded) == content(length));
    }
    assert_eq!(disk.list().expect("a sound disk"), [name_of(Index(500))]);
}

#[test]
fn a_view_reaches_the_file_while_it_is_written() {
    let disk = MemoryDisk::new();
    let seen = disk.clone();
    let view = SnapshotView::new(move |out| {
        out.write_all(&content(4 * BUFFER_BYTES))?;
        assert!(seen.open(UNFINISHED)?.length()? >= 3 * BUFFER_BYTES as u64);
        Ok(())
    });
    assert!(matches!(run_save(&disk, 3, view), StateJobResult::Saved(_)));
}

#[test]
fn a_large_state_is_sent_in_bounded_chunks_although_a_newer_one_replaces_it() {
    let (sender, receiver, length) = (MemoryDisk::new(), MemoryDisk::new(), 3 * BUFFER_BYTES + 5);
    let reader = StateChunks::new(save(&sender, 3, length), None);
    save(&sender, 4, 10);
    let chunks = chunks(reader, 10_000);
    assert!(chunks.iter().all(|chunk| chunk.bytes.len() <= 10_000));
    let received = receive(&receiver, &chunks, 3, RECORD).expect("it is sound");
    StateJob::Install(received).run(&receiver).expect("a sound disk");
    let loaded = SavedState::load(&receiver).expect("a sound disk").expect("it was installed");
    assert!(state_of(&loaded) == content(length));
}

#[test]
fn a_transfer_resumes_after_any_chunk_but_only_from_an_equal_file() {
    let all = chunks(StateChunks::new(save(&MemoryDisk::new(), 3, 100), None), 30);
    for (at, chunk) in all.iter().enumerate() {
        let reader = StateChunks::new(save(&MemoryDisk::new(), 3, 100), Some(&chunk.resume));
        assert!(reader.resumes());
        let joined = [&all[..=at], &chunks(reader, 30)].concat();
        let received = receive(&MemoryDisk::new(), &joined, 3, RECORD).expect("it is sound");
        assert_eq!(state_of(&received), content(100));
        let other = save(&MemoryDisk::new(), 3, 101);
        assert!(!StateChunks::new(other, Some(&chunk.resume)).resumes());
    }
}

#[test]
fn every_corrupted_byte_is_detected_at_the_start_and_by_a_receiver() {
    let disk = MemoryDisk::new();
    let sent = chunks(StateChunks::new(save(&disk, 3, 200), None), 1000).remove(0);
    assert_eq!(sent.bytes.len(), HEADER_BYTES + RECORD.len() + 200);
    for at in 0..sent.bytes.len() {
        let corrupted = disk.snapshot();
        flip(&corrupted, &name_of(Index(3)), at as u64);
        let read = SavedState::load(&corrupted);
        assert!(matches!(read, Err(SavedError::Corrupted { .. })), "byte {at}: {read:?}");

        let mut flipped = sent.bytes.to_vec();
        flipped[at] ^= 4;
        for bytes in [flipped.into(), sent.bytes.slice(..at)] {
            let read = receive(&MemoryDisk::new(), &[Chunk { bytes, ..sent.clone() }], 3, RECORD);
            assert!(matches!(read, Err(SnapshotError::Invalid(_))), "byte {at}: {read:?}");
        }
    }
}

#[test]
fn a_sender_withholds_the_last_chunk_of_a_corrupted_file() {
    let disk = MemoryDisk::new();
    let mut reader = StateChunks::new(save(&disk, 3, 200), None);
    flip(&disk, &name_of(Index(3)), 100);
    assert_eq!(reader.next(1000), Err(SnapshotError::Unavailable));
}

#[test]
fn a_sound_file_that_is_not_the_announced_snapshot_is_rejected() {
    let sent = chunks(StateChunks::new(save(&MemoryDisk::new(), 3, 200), None), 1000);
    for (applied, record) in [(4, RECORD), (3, Bytes::from_static(b"another"))] {
        let error = receive(&MemoryDisk::new(), &sent, applied, record).expect_err("it differs");
        assert!(error.to_string().contains("not the snapshot that was announced"), "{error}");
    }
}

#[test]
fn a_crash_between_staging_and_renaming_leaves_the_old_state_and_no_leftovers() {
    let disk = MemoryDisk::new();
    save(&disk, 3, 100);
    let sent = chunks(StateChunks::new(save(&MemoryDisk::new(), 9, 200), None), 1000);
    receive(&disk, &sent, 9, RECORD).expect("it is sound");
    for leftover in [UNFINISHED, &name_of(Index(2))] {
        disk.create(leftover).expect("a sound disk");
    }
    let recovered = SavedState::recover(&disk).expect("a sound disk").expect("it was saved");
    assert_eq!(state_of(&recovered), content(100));
    assert_eq!(disk.list().expect("a sound disk"), [name_of(Index(3))]);
}

#[test]
fn a_view_that_fails_or_panics_is_reported_and_leaves_the_old_state() {
    let disk = MemoryDisk::new();
    save(&disk, 3, 100);
    let fails = SnapshotView::new(|_| Err(io::Error::other("a key is no string")));
    for view in [fails, SnapshotView::new(|_| panic!("a key is no string"))] {
        let result = run_save(&disk, 4, view);
        assert!(matches!(&result, StateJobResult::ViewFailed(why) if why.ends_with("no string")));
        assert_eq!(disk.list().expect("a sound disk"), [name_of(Index(3))]);
    }
}
