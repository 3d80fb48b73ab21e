//! Names, retention and repositories, in a temporary directory.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::PermissionsExt;

use super::schedule::{prune, survey};
use super::*;

const HOUR_MS: u64 = 3_600_000;
const KEEP_ONE: Retention = Retention { last: 1, daily: 0 };

fn name(hour: u64, series: Option<(u64, u32)>) -> BackupName {
    let series = series.map(|(cluster, number)| Series { cluster, number });
    BackupName { taken_ms: hour * HOUR_MS, revision: hour, series, is_encrypted: false }
}

fn repository() -> (tempfile::TempDir, Repository) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let location = Location::of_folder(&folder.path().to_string_lossy()).expect("it is a path");
    (folder, Repository::open(&location, None).expect("nothing is opened yet"))
}

fn put(repository: &Repository, name: BackupName, witness: u64) {
    let stored = repository.put(&name.to_string(), &[witness].into(), |out| out.write_all(b"data"));
    assert_eq!(stored.expect("there is space"), 4);
}

fn hours(repository: &Repository) -> Vec<u64> {
    repository.list().expect("it can be listed").iter().map(|backup| backup.name.revision).collect()
}

#[test]
fn a_name_says_when_and_by_whom_a_backup_was_taken() {
    let scheduled = BackupName { is_encrypted: true, ..name(25, Some((0xab, 0xc))) };
    for (name, text) in [
        (scheduled, "19700102T010000.000Z-r25-ab-0000000c.db.age"),
        (name(1, None), "19700101T010000.000Z-r1-manual.db"),
    ] {
        assert_eq!((&*name.to_string(), BackupName::parse(text)), (text, Some(name)));
    }
    for other in ["notes.txt", "a.db", "19700101T010000.000Z-r01-manual.db", "a-r1-manual.db"] {
        assert_eq!(BackupName::parse(other), None, "{other}");
    }
}

#[test]
fn a_location_is_a_folder_or_an_object_and_holds_no_credentials() {
    let parse = |text| Location::parse(text).map_err(|error| error.to_string());
    let (folder, file) = (parse("/a b/c/").expect("a path"), parse("/a b/c").expect("a path"));
    assert_eq!((folder.object(), folder.directory()), (None, Some("/a b/c/".into())));
    assert_eq!((file.object(), file.directory()), (Some("c"), Some("/a b/".into())));
    assert_eq!(parse("file:///a%20b/c"), Ok(file));
    assert!(parse("ftp://host/a").is_err_and(|error| error.contains("s3://BUCKET")));
    let refused = parse("s3://user:hunter2@bucket/a").expect_err("it has a password");
    assert!(refused.contains("AWS_ACCESS_KEY_ID") && !refused.contains("hunter2"), "{refused}");
}

#[test]
fn the_newest_backups_and_the_last_of_each_day_stay() {
    let expired = |last, daily, unverified: &[u64]| {
        let backup = |hour| Backup {
            name: name(hour, None),
            bytes: 0,
            is_verified: !unverified.contains(&hour),
        };
        let names = Retention { last, daily }.expired(&[1, 2, 25, 26, 49, 50, 51].map(backup));
        names.iter().rev().map(|name| name.revision).collect::<Vec<_>>()
    };
    assert_eq!(expired(2, 0, &[]), [1, 2, 25, 26, 49]);
    assert_eq!(expired(2, 2, &[]), [1, 2, 25, 49]);
    assert_eq!(expired(1, 9, &[]), [1, 25, 49, 50]);
    assert_eq!(expired(2, 0, &[49, 51]), [1, 2, 25, 49], "only verified ones count as kept");
}

#[test]
fn a_backup_of_several_parts_is_read_back_and_corruption_is_noticed() {
    let (folder, repository) = repository();
    let content: Vec<u8> = (0..17 << 20).map(|at: u32| (at % 251) as u8).collect();
    let put = || repository.put("a.db", &BTreeSet::new(), |out| out.write_all(&content));
    put().expect("there is space");
    assert!(put().is_err_and(|error| error.to_string().contains("exists")));
    let mut read = Vec::new();
    repository.get("a.db", &mut read).expect("it is intact");
    assert!(read == content);
    let file = folder.path().join("a.db");
    assert_eq!(file.metadata().expect("it exists").permissions().mode() & 0o777, 0o600);
    read[16 << 20] ^= 1;
    std::fs::write(file, read).expect("there is space");
    assert!(matches!(repository.get("a.db", &mut io::sink()), Err(BackupError::Corrupt(_))));
}

#[test]
fn a_failed_or_unverified_backup_is_never_the_newest() {
    let (folder, repository) = repository();
    put(&repository, name(1, None), 1);
    let failed = repository.put(&name(2, None).to_string(), &BTreeSet::new(), |out| {
        out.write_all(&vec![0; 17 << 20])?;
        Err(io::Error::other("the store cannot be read"))
    });
    assert!(failed.is_err());
    assert_eq!(folder.path().read_dir().expect("it exists").count(), 2, "nothing is left");
    std::fs::write(folder.path().join(name(3, None).to_string()), "").expect("there is space");
    assert_eq!(repository.chosen().expect("it can be listed"), Some(name(1, None).to_string()));
}

#[test]
fn a_cluster_neither_continues_nor_prunes_the_series_of_another_with_its_id() {
    let (folder, repository) = repository();
    let (old, new) = (Some((7, 1)), Some((7, 2)));
    for (hour, series, witness) in
        [(1, old, 10), (2, old, 10), (3, None, 20), (4, Some((8, 2)), 20)]
    {
        put(&repository, name(hour, series), witness);
    }
    let own = |witness| survey(&repository, 7, &[witness].into()).expect("it can be read").1;
    assert_eq!((own(10).map(|backup| backup.name), own(20)), (Some(name(2, old)), None));
    let unfinished = [old, new].map(|time| folder.path().join(format!("{}#1", name(9, time))));
    unfinished.iter().for_each(|file| std::fs::write(file, "").expect("there is space"));
    for hour in [5, 6] {
        put(&repository, name(hour, new), 20);
        prune(&repository, name(hour, new), KEEP_ONE).expect("it can be changed");
    }
    assert_eq!(hours(&repository), [1, 2, 3, 4, 6]);
    assert_eq!(unfinished.map(|file| file.exists()), [true, false]);
}
