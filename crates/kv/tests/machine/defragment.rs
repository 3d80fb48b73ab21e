//! Defragmentation.

use jangada_kv::{Defragmentation, EngineError, Options, StepResult, StorageBackend};

use crate::harness::disk::{Directory, Disk};
use crate::harness::{CHUNK, INLINE, OPTIONS, Subject};

pub(crate) fn open(directory: &Directory, options: Options) -> Subject {
    let mut subject = Subject::open_with(Some(&directory.file()), options);
    subject.machine.set_replacement(Box::new(directory.clone()));
    subject
}

fn with_history() -> (Directory, Subject) {
    let directory = Directory::default();
    let mut subject = open(&directory, OPTIONS);
    for at in 0..40 {
        subject.put(&format!("kept {at}"), &[at; 200]);
    }
    subject.work(200);
    subject.settle();
    (directory, subject)
}

pub(crate) fn request(subject: &Subject) -> Defragmentation {
    subject.machine.reader().defragment(subject.index)
}

pub(crate) fn start(subject: &mut Subject) -> Defragmentation {
    let requested = request(subject);
    while !subject.machine.reader().defragment_status().is_running {
        subject.step();
    }
    requested
}

pub(crate) fn assert_recovers(subject: &Subject, disk: &Disk) {
    let mut restarted = Subject::open(Some(disk));
    assert_eq!(restarted.index, subject.machine.durable_index());
    for payload in &subject.payloads[restarted.index as usize..] {
        restarted.apply_payload(payload);
    }
    assert_eq!(restarted.content(), subject.content());
}

const LARGE: Options = Options { commit_bytes: 4 << 20, defragment_bytes_min: 1 << 20, ..INLINE };

/// Returns the file's length.
fn fragment(subject: &mut Subject) -> u64 {
    (0..100).for_each(|at| subject.put(&format!("key {at}"), &[at; 60_000]));
    subject.settle();
    (0..100).filter(|at| at % 10 != 9).for_each(|at| subject.delete(&format!("key {at}")));
    subject.compact(subject.revision());
    subject.machine.reader().read().size()
}

#[test]
fn the_file_shrinks_by_itself_once_after_a_compaction() {
    let directory = Directory::default();
    let mut subject = open(&directory, LARGE);
    let before = fragment(&mut subject);
    let (content, reader, compacted_ms) =
        (subject.content(), subject.machine.reader(), subject.now_ms);
    subject.settle();
    assert!((30_000..60_000).contains(&(subject.now_ms - compacted_ms)), "{}", subject.now_ms);
    assert_eq!(reader.defragment_status().ended, 1);
    let after = reader.read().size();
    assert!(after < before / 3, "{before} bytes before, {after} after");
    assert_eq!(directory.file().len().ok(), Some(after));
    assert_eq!(subject.content(), content);
    let mut restarted = open(&Directory::of(directory.file().crashed()), LARGE);
    assert_eq!(restarted.step(), StepResult::Idle, "a new file is not fragmented");
}

#[test]
fn a_restart_does_not_forget_that_the_file_is_fragmented() {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), LARGE);
    let before = fragment(&mut subject);
    subject.settle();
    let mut restarted = open(&Directory::of(disk.crashed()), LARGE);
    restarted.settle();
    assert!(restarted.machine.reader().read().size() < before / 3);
}

#[test]
fn a_request_waits_for_the_compaction_before_it() {
    let mut subject = open(&Directory::default(), LARGE);
    let before = fragment(&mut subject);
    let requested = request(&subject);
    while requested.result().is_none() {
        subject.machine.log_durable(subject.index);
        // The clock stands still, so nothing waits for a timer.
        assert_eq!(subject.machine.engine_step(subject.now_ms), Ok(StepResult::More));
    }
    assert_eq!(requested.result(), Some(Ok(())));
    assert!(subject.machine.reader().read().size() < before / 3);
}

#[test]
fn a_crash_at_any_step_loses_nothing_while_commands_continue() {
    let (directory, mut subject) = with_history();
    let (requested, durable) = (start(&mut subject), subject.machine.durable_index());
    subject.delete("kept 0");
    subject.compact(subject.revision());
    while requested.result().is_none() {
        subject.work(1);
        subject.step();
        assert_recovers(&subject, &directory.file().crashed());
    }
    assert_eq!(requested.result(), Some(Ok(())));
    assert!(durable < subject.machine.durable_index(), "commits continue during the copy");
    let at_rename = directory.names().at_rename.clone();
    assert_eq!(at_rename.len(), 2);
    at_rename.iter().for_each(|disk| assert_recovers(&subject, disk));
    subject.work(50);
    subject.settle();
    assert_recovers(&subject, &directory.file().crashed());
}

#[test]
fn a_compaction_removes_its_rows_although_batches_always_wait() {
    let mut subject = Subject::open(Some(&Disk::default()));
    (0..50).for_each(|at| subject.put("key", &[at; 2_000]));
    subject.settle();
    subject.compact(subject.revision());
    let reader = subject.machine.reader();
    let has_shrunk = (0..200).any(|_| {
        let before = reader.read().size_in_use();
        // Too large to be joined with the previous batch, so a backlog builds up.
        subject.put("load", &[7; 40_000]);
        subject.step();
        reader.read().size_in_use() < before
    });
    assert!(has_shrunk && reader.engine_lag_bytes() > 0);
}

#[test]
fn a_copy_ends_although_batches_always_wait() {
    let (_, mut subject) = with_history();
    let requested = start(&mut subject);
    for at in 0..2_000 {
        subject.put(&format!("load {at}"), &[7; 1_000]);
        subject.step();
        if requested.result().is_some() {
            return assert_eq!(requested.result(), Some(Ok(())));
        }
    }
    panic!("the copy has not ended");
}

#[test]
fn the_replaced_file_stays_open_for_its_last_reader() {
    let (directory, mut subject) = with_history();
    let (old, reader) = (directory.file(), subject.machine.reader());
    let rows_of = |export: &jangada_kv::Export| {
        let mut rows = Vec::new();
        let visited = export.rows::<EngineError>(&mut |key, row| {
            rows.push([key, row].concat());
            Ok(())
        });
        visited.map(|()| rows)
    };
    let export = reader.export().expect("the disk is well");
    let requested = request(&subject);
    (0..1_000).for_each(|_| _ = subject.step());
    assert_eq!(requested.result(), Some(Ok(())));
    assert!(old.handles() > 1);
    assert_eq!(rows_of(&export), rows_of(&reader.export().expect("the disk is well")));
    drop(export);
    subject.settle();
    assert_eq!(old.handles(), 1, "its space is free");
}

#[test]
fn a_full_disk_fails_the_request_and_the_store_continues() {
    // The first limit stops the creation of the file, the second one the copy.
    for bytes_max in [0, 2 << 20] {
        let directory = Directory::default();
        let mut subject = open(&directory, LARGE);
        (0..50).for_each(|at| subject.put(&format!("key {at}"), &[at; 60_000]));
        directory.names().replacement_bytes_max = Some(bytes_max);
        let requested = request(&subject);
        subject.settle();
        let result = requested.result();
        assert!(matches!(result, Some(Err(EngineError::NoSpace(_)))), "{result:?}");
        assert!(directory.names().replacement.is_none(), "the copy is removed");
        directory.names().replacement_bytes_max = None;
        subject.put("later", b"value");
        let requested = request(&subject);
        subject.settle();
        assert_eq!(requested.result(), Some(Ok(())));
        assert_recovers(&subject, &directory.file().crashed());
    }
}

#[test]
fn a_snapshot_interrupts_the_copy_which_then_starts_again() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(400);
    source.settle();
    let chunks = source.chunks(&[]);
    assert!(chunks.iter().map(|chunk| chunk.len()).sum::<usize>() > CHUNK);
    let (directory, mut subject) = with_history();
    let requested = start(&mut subject);
    subject.step();
    subject.restore(&chunks);
    assert_eq!(requested.result(), None);
    subject.settle();
    assert_eq!(requested.result(), Some(Ok(())));
    assert_eq!(Subject::open(Some(&directory.file().crashed())).content(), source.content());
}

#[test]
fn a_corrupted_row_is_not_copied() {
    let directory = Directory::default();
    let mut subject = open(&directory, LARGE);
    // Exceeds the engine's cache.
    (0..225).for_each(|at| subject.put(&format!("key {at}"), &[at; 60_000]));
    subject.settle();
    for at in [1, 2, 3] {
        directory.file().corruption(&[at + 100; 50_000]);
    }
    let requested = request(&subject);
    let error = (0..1_000).find_map(|_| subject.machine.engine_step(subject.now_ms).err());
    assert!(error.as_ref().is_some_and(EngineError::is_corruption), "{error:?}");
    assert_eq!(requested.result(), None);
}
