//! Copies of the log's directory that are copied over each other.

use std::collections::BTreeMap;
use std::fs;

use jangada_raft::Index;
use jangada_wal::{Batch, FileDisk, LastApplied, Options, Overlay, Wal};
use tempfile::TempDir;

use crate::support::{command, configuration, identity, options, term};

type Image = BTreeMap<String, Vec<u8>>;

const ENTRIES: u64 = 30;

/// The directory after each entry, of a log that begins segments, restarts and is purged.
fn images() -> Vec<Image> {
    let folder = TempDir::new().expect("a temporary folder");
    let disk = FileDisk::open(folder.path()).expect("it is empty");
    let options = Options { segment_bytes_max: 8192, ..options(1) };
    let created = Wal::create(disk.clone(), options.clone(), identity(), configuration());
    let mut wal = created.expect("a sound disk takes a log").0;
    let mut images = Vec::new();
    for index in 1..=ENTRIES {
        let (after, entries) = (Index(index - 1), [command(index, 1, 400)]);
        let batch = Batch { hard_state: term(1), metadata: None, after, entries: &entries };
        wal.append(&batch).expect("there is space");
        if index == 20 {
            let up_to = wal.log_id_at(Index(15)).expect("the log has it");
            wal.purge(up_to, &configuration()).expect("there is space");
        }
        wal.record_newest();
        let entries = fs::read_dir(folder.path()).expect("it exists");
        let file = |entry: std::io::Result<fs::DirEntry>| {
            let entry = entry.expect("it can be listed");
            let name = entry.file_name().into_string().expect("the names are ASCII");
            (name, fs::read(entry.path()).expect("it can be read"))
        };
        images.push(entries.map(file).collect());
        if index % 7 == 0 {
            drop(wal);
            wal = Wal::open(disk.clone(), options.clone(), Index(index)).expect("it is whole").0;
        }
    }
    images
}

/// A directory into which the images are copied in turn.
fn merged(images: &[&Image]) -> (TempDir, FileDisk) {
    let folder = TempDir::new().expect("a temporary folder");
    for (name, bytes) in images.iter().copied().flatten() {
        fs::write(folder.path().join(name), bytes).expect("there is space");
    }
    let disk = FileDisk::read_only(folder.path()).expect("it exists");
    (folder, disk)
}

fn marker(image: &Image) -> &String {
    image.keys().find(|name| name.starts_with("newest-")).expect("it was recorded")
}

fn find(disk: &FileDisk) -> Option<Overlay> {
    Overlay::find(disk).expect("it can be listed")
}

#[test]
fn only_an_older_copy_over_later_segments_is_an_overlay() {
    let images = images();
    let mut found = 0;
    for (below, under) in (1..).zip(&images) {
        for (above, over) in (1..).zip(&images) {
            let (_folder, disk) = merged(&[under, over]);
            let overlay = find(&disk);
            assert_eq!(overlay.is_some(), marker(over) < marker(under), "{above} over {below}");
            let Some(overlay) = overlay else { continue };
            assert!(overlay.newer_files.iter().all(|name| !over.contains_key(name)));
            assert!(overlay.has_one_owner(&disk).expect("it can be read"));
            let older = overlay.older_log(&disk, &LastApplied::default()).expect("it is whole");
            let newer = overlay.newer_log(&disk).expect("it is whole");
            assert_eq!((older.last.index, newer.last.index), (Index(above), Index(below)));
            found += 1;
        }
    }
    assert!(found > 100, "{found}");
}

#[test]
fn no_single_lost_stale_or_corrupted_file_looks_like_an_overlay() {
    let images = images();
    let (older, newer) = (&images[9], &images[images.len() - 1]);
    for name in older.keys().chain(newer.keys()) {
        let flipped = newer.get(name).map(|bytes| bytes.iter().map(|byte| byte ^ 4).collect());
        for content in [None, older.get(name).cloned(), flipped, Some(Vec::new())] {
            let mut image = newer.clone();
            image.remove(name);
            image.extend(content.map(|bytes| (name.clone(), bytes)));
            assert_eq!(find(&merged(&[&image]).1), None, "{name}");
        }
    }
}

#[test]
fn an_overlay_is_found_until_its_last_newer_file_is_gone() {
    let images = images();
    let (folder, disk) = merged(&[&images[18], &images[2]]);
    for name in find(&disk).expect("it is one").newer_files {
        assert_eq!(find(&disk).expect("it still is one").newer_files[0], name);
        fs::remove_file(folder.path().join(name)).expect("it exists");
    }
    assert_eq!(find(&disk), None);
}

#[test]
fn a_log_that_continues_the_newer_segments_is_no_overlay_any_more() {
    let images = images();
    let (folder, _) = merged(&[&images[12], &images[6]]);
    let disk = FileDisk::open(folder.path()).expect("it is free");
    assert!(find(&disk).is_some());
    let (mut wal, _) = Wal::open(disk.clone(), options(1), Index(0)).expect("the copy was stopped");
    wal.record_newest();
    assert_eq!((wal.last_log_id().index, find(&disk)), (Index(13), None));
}
