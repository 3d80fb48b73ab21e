//! Snapshot transfers.

use bytes::Bytes;
use jangada_kv::{
    AlarmAction, AlarmKind, Command, EngineError, LeaseCommand, PutRequest, RestoreError,
    RestoreState, StepResult,
};

use crate::harness::disk::Disk;
use crate::harness::{CHUNK, Subject, histories, record};

fn disks() -> [(Option<Disk>, Option<Disk>); 4] {
    let disk = || Some(Disk::default());
    [(disk(), disk()), (None, None), (disk(), None), (None, disk())]
}

#[test]
fn a_restored_store_equals_its_source_after_further_commands() {
    for (from, to) in disks() {
        let mut source = Subject::open(from.as_ref());
        let mut target = Subject::open(to.as_ref());
        target.put("of its own", b"and gone afterwards");
        target.apply(&Command::Alarm {
            action: AlarmAction::Activate,
            member: 9,
            kind: AlarmKind::NoSpace,
        });
        for round in 0..6 {
            source.work(60);
            source.settle();
            if round % 2 == 0 {
                target.settle();
            }
            target.restore(&source.chunks(&[]));
            assert_eq!(target.content(), source.content(), "round {round}");
            if to.is_some() {
                assert_eq!(target.machine.durable_index(), source.index);
                assert_eq!(target.machine.reader().engine_lag_bytes(), 0);
            }
            let dice = source.dice;
            for subject in [&mut source, &mut target] {
                subject.dice = dice;
                subject.work(30);
                subject.settle();
            }
            assert_eq!(target.content(), source.content(), "after round {round}");
            let sizes = [&source, &target].map(|s| s.machine.reader().read().size_in_use());
            if from.is_some() && to.is_some() {
                assert_eq!(sizes[0], sizes[1], "once compactions are done");
            }
            if let Some(disk) = &to {
                let again = Subject::open(Some(&disk.crashed()));
                assert_eq!(again.content(), source.content(), "restarted after round {round}");
                assert_eq!(again.machine.recovered(), Some(record(source.index)));
            }
        }
    }
}

#[test]
fn an_empty_snapshot_replaces_a_store_with_rows() {
    for (from, to) in disks() {
        let mut source = Subject::open(from.as_ref());
        source.apply(&Command::RemoveMemberAttributes(7));
        source.settle();
        let mut target = Subject::open(to.as_ref());
        target.work(20);
        target.restore(&source.chunks(&[]));
        assert_eq!(target.content(), source.content());
        target.put("goes", b"on");
        target.settle();
    }
}

#[test]
fn an_interrupted_snapshot_resumes_in_a_newer_state() {
    let (mut resumed, mut restarted) = (0, 0);
    for seed in 1..20 {
        let (from, to) = (Disk::default(), Disk::default());
        let mut source = Subject::open(Some(&from));
        let mut target = Subject::open(Some(&to));
        source.dice = seed;
        source.work(80);
        source.settle();
        let mut restoration = target.machine.restore();
        for round in 0.. {
            let place = restoration.resume_token();
            let chunks = source.chunks(&place);
            let stream = source.machine.snapshot(&place).expect("the disk is well");
            if stream.expect("it has a state").is_at_beginning() && !place.is_empty() {
                restarted += 1;
                restoration = target.machine.restore();
            } else {
                resumed += u32::from(!place.is_empty());
            }
            let count = (1 + source.roll(6) as usize).min(chunks.len());
            target.push(&mut restoration, &chunks[..count]);
            if count == chunks.len() {
                break;
            }
            // Nothing changes in later rounds, so that the stream can end.
            if round < 6 {
                source.work(12);
            }
            for _ in 0..source.roll(40) {
                source.step();
            }
        }
        target.finish(&mut restoration);
        target.settle();
        source.settle();
        for index in target.index + 1..=source.index {
            assert_eq!(index, target.index + 1);
            let payload = source.payloads[usize::try_from(index).expect("it is small") - 1].clone();
            target.apply_payload(&payload);
        }
        target.settle();
        assert_eq!(target.content(), source.content(), "seed {seed}");
        let sizes = [&source, &target].map(|s| s.machine.reader().read().size_in_use());
        assert_eq!(sizes[0], sizes[1], "seed {seed}: what is compacted is gone");
        let again = Subject::open(Some(&to.crashed()));
        assert_eq!(again.content(), source.content(), "seed {seed}, restarted");
    }
    assert!(resumed > 0 && restarted > 0, "{resumed} times resumed, {restarted} restarted");
}

#[test]
fn a_deletion_compacted_away_between_two_parts_is_not_undone() {
    for (read_behind, resumes) in [(false, false), (true, true)] {
        let mut source = Subject::open(Some(&Disk::default()));
        source.put("deleted later", &[1; CHUNK]);
        source.put("second", &[2; CHUNK]);
        if read_behind {
            source.delete("deleted later");
            source.put("third", &[3; CHUNK]);
        }
        source.settle();
        let mut target = Subject::open(Some(&Disk::default()));
        let mut restoration = target.machine.restore();
        let rows = source.chunks(&[]);
        target.push(&mut restoration, &rows[..rows.len() - 1]);
        if !read_behind {
            source.delete("deleted later");
        }
        source.compact(source.revision());
        source.put("fourth", b"");
        source.settle();
        let rest = source.chunks(&restoration.resume_token());
        let stream = source.machine.snapshot(&restoration.resume_token()).expect("well");
        assert_eq!(!stream.expect("it has a state").is_at_beginning(), resumes);
        if !resumes {
            assert_eq!(restoration.push(&rest[0]), Err(RestoreError::CannotResume));
            restoration = target.machine.restore();
        }
        target.push(&mut restoration, &rest);
        target.finish(&mut restoration);
        target.settle();
        assert_eq!(target.content(), source.content());
    }
}

#[test]
fn a_snapshot_is_consistent_while_commands_are_applied() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(100);
    source.settle();
    let (content, index) = (source.content(), source.index);
    let mut stream = source.machine.snapshot(&[]).expect("well").expect("it has a state");
    assert_eq!((stream.applied(), stream.record()), (index, &record(index)));
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.next_chunk(CHUNK).expect("the disk is well") {
        chunks.push(chunk);
        source.work(10);
        source.settle();
    }
    let mut target = Subject::open(None);
    target.restore(&chunks);
    assert_eq!(target.content(), content);
}

#[test]
fn a_crash_at_any_point_leaves_the_old_state_or_the_new_one() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(120);
    source.settle();
    let disk = Disk::default();
    let mut target = Subject::open(Some(&disk));
    target.work(30);
    target.settle();
    let (old, old_index) = (target.content(), target.index);
    let mut last_was_old = true;
    let mut check = |disk: &Disk| {
        let again = Subject::open(Some(&disk.crashed()));
        let found = again.content();
        let expected = if found == old { old_index } else { source.index };
        assert!(found == old || found == source.content(), "neither the old nor the new state");
        assert_eq!(again.machine.recovered(), Some(record(expected)));
        assert!(last_was_old || found != old, "the old state comes back");
        last_was_old = found == old;
    };
    let mut restoration = target.machine.restore();
    for chunk in source.chunks(&[]) {
        restoration.push(&chunk).expect("it follows");
        while target.step() != StepResult::Idle {
            check(&disk);
        }
    }
    restoration.finish(source.index, record(source.index)).expect("all is there");
    while target.step() != StepResult::Idle {
        check(&disk);
    }
    check(&disk);
    assert!(!last_was_old, "the new state is durable in the end");
}

#[test]
fn the_old_state_serves_and_changes_until_the_snapshot_is_installed() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(80);
    source.settle();
    let mut target = Subject::open(Some(&Disk::default()));
    target.put("mine", b"1");
    let mut restoration = target.machine.restore();
    for (at, chunk) in source.chunks(&[]).iter().enumerate() {
        restoration.push(chunk).expect("it follows");
        target.put("mine", at.to_string().as_bytes());
        target.step();
        let view = target.content();
        assert_eq!((view.keys, view.revision), (1, at as i64 + 3));
    }
    target.finish(&mut restoration);
    assert_eq!(target.content(), source.content());
}

#[test]
fn corrupted_missing_and_misplaced_chunks_are_rejected() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(60);
    source.settle();
    let chunks = source.chunks(&[]);
    let mut target = Subject::open(Some(&Disk::default()));
    target.work(5);
    let before = target.content();
    let mut restoration = target.machine.restore();
    assert_eq!(restoration.push(&chunks[1]), Err(RestoreError::Gap));
    assert_eq!(restoration.push(&chunks[0]), Ok(()));
    assert_eq!(restoration.push(&chunks[0]), Err(RestoreError::Gap));
    assert_eq!(restoration.push(&chunks[2]), Err(RestoreError::Gap));
    for at in 0..chunks[1].len() {
        let mut corrupted = chunks[1].to_vec();
        corrupted[at] ^= 4;
        let refused = restoration.push(&corrupted.into());
        assert!(matches!(refused, Err(RestoreError::Chunk(_))), "byte {at}: {refused:?}");
        let refused = restoration.push(&chunks[1].slice(..at));
        assert!(matches!(refused, Err(RestoreError::Chunk(_))), "{at} bytes: {refused:?}");
    }
    let all_but_last = &chunks[1..chunks.len() - 1];
    target.push(&mut restoration, all_but_last);
    assert_eq!(
        restoration.finish(source.index, Bytes::new()),
        Err(RestoreError::Incomplete),
        "the end has not come"
    );
    source.put("newer", b"");
    source.settle();
    let newer = source.chunks(&restoration.resume_token());
    assert_eq!(restoration.push(&newer[0]), Ok(()));
    assert_eq!(restoration.push(&chunks[chunks.len() - 1]), Err(RestoreError::CannotResume));
    drop(restoration);
    target.settle();
    assert_eq!(target.content(), before);
    target.restore(&source.chunks(&[]));
    assert_eq!(target.content(), source.content());
}

#[test]
fn a_snapshot_from_a_lagging_source_starts_from_the_first_row() {
    let mut ahead = Subject::open(Some(&Disk::default()));
    let mut behind = Subject::open(Some(&Disk::default()));
    for subject in [&mut ahead, &mut behind] {
        subject.work(50);
        subject.settle();
    }
    ahead.put("one more", b"");
    ahead.settle();
    let mut target = Subject::open(Some(&Disk::default()));
    let mut restoration = target.machine.restore();
    restoration.push(&ahead.chunks(&[])[0]).expect("it follows");
    let stream = behind.machine.snapshot(&restoration.resume_token()).expect("well");
    assert!(stream.expect("it has a state").is_at_beginning());
}

#[test]
fn a_restoration_fails_on_a_full_disk_and_the_store_continues() {
    let mut source = Subject::open(Some(&Disk::default()));
    for at in 0..200 {
        source.put(&format!("key {at}"), &[at; 9_000]);
    }
    source.settle();
    let chunks = source.chunks(&[]);
    let mut outcomes = [0; 2];
    for room in (0..10).map(|step| step << 20) {
        let disk = Disk::default();
        let mut target = Subject::open(Some(&disk));
        target.work(20);
        target.settle();
        let before = target.content();
        let length = disk.size();
        disk.set_bytes_max(Some(length + room));
        let mut writer = target.machine.take_writer().expect("it has one");
        let mut restoration = target.machine.restore();
        let mut now_ms = 0;
        let mut step = |writer: &mut jangada_kv::EngineWriter| {
            now_ms += 100;
            match writer.step(now_ms) {
                Ok(step) => step,
                Err(EngineError::NoSpace(_)) => {
                    writer.close();
                    disk.set_bytes_max(None);
                    writer.reopen(Box::new(disk.clone())).expect("there is space");
                    StepResult::More
                }
                Err(error) => panic!("{error}"),
            }
        };
        for chunk in &chunks {
            restoration.push(chunk).expect("it follows");
            step(&mut writer);
        }
        restoration.finish(source.index, record(source.index)).expect("all is there");
        while step(&mut writer) != StepResult::Idle {}
        match restoration.state() {
            RestoreState::Done => {
                outcomes[0] += 1;
                target.machine.installed();
                assert_eq!(target.content(), source.content());
            }
            RestoreState::Failed(RestoreError::Engine(EngineError::NoSpace(_))) => {
                outcomes[1] += 1;
                assert_eq!(target.content(), before);
            }
            other => panic!("{other:?}"),
        }
        let again = Subject::open(Some(&disk.crashed()));
        assert_eq!(again.content(), target.content(), "room {room}");
    }
    assert!(outcomes[0] > 0 && outcomes[1] > 0, "{outcomes:?}");
}

#[test]
fn there_is_no_snapshot_before_the_first_commit() {
    for disk in [None, Some(Disk::default())] {
        let mut subject = Subject::open(disk.as_ref());
        assert!(subject.machine.snapshot(&[]).expect("well").is_none());
        if disk.is_some() {
            subject.put("key", b"not durable yet");
            assert!(subject.machine.snapshot(&[]).expect("well").is_none());
        }
    }
}

#[test]
fn an_abandoned_restoration_frees_its_space() {
    let mut source = Subject::open(Some(&Disk::default()));
    source.work(300);
    source.settle();
    let chunks = source.chunks(&[]);
    let disk = Disk::default();
    let mut target = Subject::open(Some(&disk));
    target.work(10);
    target.settle();
    let mut size = 0;
    for round in 0..6 {
        let mut restoration = target.machine.restore();
        target.push(&mut restoration, &chunks[..chunks.len() - 1]);
        drop(restoration);
        target.settle();
        match round {
            0..3 => size = size.max(disk.bytes().len()),
            _ => assert!(disk.bytes().len() <= size, "the file does not grow"),
        }
    }
    let again = Subject::open(Some(&disk.crashed()));
    assert_eq!(again.content(), target.content());
}

#[test]
fn random_restarts_and_snapshots_lose_no_write() {
    (1..=40).for_each(histories::run);
}

#[test]
fn a_snapshot_resumes_while_a_compaction_removes_its_rows() {
    let mut source = Subject::open(Some(&Disk::default()));
    for at in 0..2_000 {
        source.put(&format!("key {}", at % 50), b"a value of some length");
    }
    source.compact(source.revision());
    for at in 0..20 {
        source.put(&format!("behind {at}"), &[7; CHUNK]);
    }
    let mut target = Subject::open(Some(&Disk::default()));
    let rows = |source: &Subject| match source.machine.snapshot(&[]).expect("well") {
        Some(stream) if stream.applied() == source.index => Some(source.chunks(&[])),
        _ => None,
    };
    let first = loop {
        source.step();
        if let Some(chunks) = rows(&source) {
            break chunks;
        }
    };
    let mut restoration = target.machine.restore();
    target.push(&mut restoration, &first[..first.len() - 5]);
    source.settle();
    let rest = source.chunks(&restoration.resume_token());
    assert!(source.chunks(&[]).len() < first.len(), "more rows are removed");
    assert_eq!(rest.len(), 5, "the stream goes on");
    target.push(&mut restoration, &rest);
    target.finish(&mut restoration);
    target.settle();
    assert_eq!(target.content(), source.content());
    let sizes = [&source, &target].map(|s| s.machine.reader().read().size_in_use());
    assert_eq!(sizes[0], sizes[1]);
}

#[test]
fn rows_of_a_diverged_sender_are_not_installed() {
    for (from, to) in disks() {
        let mut sound = Subject::open(from.as_ref());
        let mut erring = Subject::open(from.as_ref().map(|_| Disk::default()).as_ref());
        for at in 0..40 {
            let value = [at; 100];
            sound.put(&format!("key {at}"), &value);
            erring.put(&format!("key {at}"), if at == 7 { &[0; 100] } else { &value });
        }
        sound.settle();
        erring.settle();
        let mut target = Subject::open(to.as_ref());
        target.put("of its own", b"");
        let before = target.content();
        let mut restoration = target.machine.restore();
        target.push(&mut restoration, &erring.chunks(&[])[..5]);
        sound.put("since then", b"");
        sound.settle();
        let rest = sound.chunks(&restoration.resume_token());
        assert!(rest.len() < sound.chunks(&[]).len(), "the stream goes on");
        target.push(&mut restoration, &rest);
        let outcome = target.try_finish(&mut restoration);
        assert!(matches!(outcome, Err(RestoreError::Diverged(_))), "{outcome:?}");
        assert_eq!(target.content(), before);
        target.restore(&sound.chunks(&[]));
        assert_eq!(target.content(), sound.content());
    }
}

#[test]
fn rows_that_contradict_their_snapshot_are_not_reported_as_corruption() {
    for (from, to) in disks() {
        let mut sound = Subject::open(from.as_ref());
        let mut erring = Subject::open(from.as_ref().map(|_| Disk::default()).as_ref());
        for subject in [&mut sound, &mut erring] {
            subject.apply(&Command::Lease(LeaseCommand::Grant { id: 5, ttl: 10 }));
        }
        let put = |lease| {
            let (key, value) = (Bytes::from_static(b"leased"), Bytes::from_static(&[1; CHUNK]));
            Command::Put(PutRequest { key, value, lease, ..PutRequest::default() })
        };
        sound.apply(&put(0));
        erring.apply(&put(5));
        sound.apply(&Command::Lease(LeaseCommand::Revoke { id: 5 }));
        sound.put("since then", b"");
        sound.settle();
        erring.settle();
        let mut target = Subject::open(to.as_ref());
        let mut restoration = target.machine.restore();
        target.push(&mut restoration, &erring.chunks(&[])[..1]);
        let rest = sound.chunks(&restoration.resume_token());
        target.push(&mut restoration, &rest);
        let outcome = target.try_finish(&mut restoration);
        assert!(matches!(outcome, Err(RestoreError::Diverged(_))), "{outcome:?}");
        target.restore(&sound.chunks(&[]));
        assert_eq!(target.content(), sound.content());
    }
}

#[test]
fn leases_and_metadata_of_a_snapshot_come_from_one_sender() {
    for (from, to) in disks() {
        let mut sound = Subject::open(from.as_ref());
        let mut erring = Subject::open(from.as_ref().map(|_| Disk::default()).as_ref());
        for (subject, ttl) in [(&mut sound, 10), (&mut erring, 20)] {
            subject.put("key", &[1; CHUNK]);
            for id in 1..40 {
                subject.apply(&Command::Lease(LeaseCommand::Grant { id, ttl }));
            }
            subject.settle();
        }
        let mut target = Subject::open(to.as_ref());
        let mut restoration = target.machine.restore();
        let chunks = erring.chunks(&[]);
        assert!(chunks.len() > 3, "some leases are given");
        target.push(&mut restoration, &chunks[..chunks.len() - 1]);
        let rest = sound.chunks(&restoration.resume_token());
        target.push(&mut restoration, &rest);
        target.finish(&mut restoration);
        assert_eq!(target.content(), sound.content());
    }
}

#[test]
fn a_snapshot_does_not_resume_in_a_state_that_is_being_compacted() {
    let mut source = Subject::open(Some(&Disk::default()));
    for at in 0..2_000 {
        source.put(&format!("key {}", at % 50), b"a value of some length");
    }
    source.settle();
    let mut target = Subject::open(Some(&Disk::default()));
    let mut restoration = target.machine.restore();
    let chunks = source.chunks(&[]);
    target.push(&mut restoration, &chunks[..chunks.len() - 2]);
    source.compact(100);
    let goes_on = |source: &Subject| {
        let stream = source.machine.snapshot(&restoration.resume_token()).expect("well");
        let stream = stream.expect("it has a state");
        (stream.applied() == source.index, !stream.is_at_beginning())
    };
    let mut seen = vec![goes_on(&source)];
    while source.step() != StepResult::Idle {
        let now = goes_on(&source);
        if seen.last() != Some(&now) {
            seen.push(now);
        }
    }
    assert_eq!(seen, [(false, true), (true, false), (true, true)]);
    let rest = source.chunks(&restoration.resume_token());
    target.push(&mut restoration, &rest);
    target.finish(&mut restoration);
    assert_eq!(target.content(), source.content());
}
