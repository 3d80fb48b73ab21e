//! Names, retention, repositories and plans. The simulator's world `backups` runs the schedule.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use super::schedule::prune;
use super::*;

const HOUR_MS: u64 = 3_600_000;
const OWN: Series = Series { cluster: 0xab, number: 0xc };
const OTHER: Series = Series { number: 0xd, ..OWN };

/// A backup whose revision is ten times its index, and whose hour is its index.
fn full(series: Series, index: u64) -> BackupName {
    let (place, kind) = (Some(Place { series, index }), BackupKind::Full);
    BackupName { place, kind, revision: 10 * index, taken_ms: index * HOUR_MS, is_encrypted: false }
}

fn piece(after: u64, index: u64) -> BackupName {
    BackupName { kind: BackupKind::Piece { after }, ..full(OWN, index) }
}

fn repository(names: &[BackupName]) -> (tempfile::TempDir, Repository) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let location = Location::of_folder(&folder.path().to_string_lossy()).expect("it is a path");
    let repository = Repository::open(&location, None).expect("nothing is opened yet");
    names.iter().for_each(|name| put(&repository, *name, &Lineage::default()));
    (folder, repository)
}

fn put(repository: &Repository, name: BackupName, lineage: &Lineage) {
    let write = |out: &mut dyn io::Write| out.write_all(b"data");
    match name.after() {
        Some(_) => repository.put_piece(name, Box::new(write)).expect("there is space"),
        None => _ = repository.put(&name.to_string(), lineage, write).expect("there is space"),
    }
}

fn planned(repository: &Repository, moment: Moment) -> Result<BackupName, String> {
    let plan = RestorePlan::of(repository, moment).map_err(|error| error.to_string())?;
    Ok(plan.and_then(|plan| plan.last()).expect("there are backups"))
}

/// The indexes that stay of these backups, of which the last was just taken.
fn kept(names: &[BackupName], last: usize, daily: usize) -> Vec<u64> {
    let (_folder, repository) = repository(names);
    prune(&repository, OWN, names[names.len() - 1], Retention { last, daily }).expect("it works");
    let lines = Catalog::of(&repository).expect("it can be listed").lines;
    lines.iter().flat_map(|line| &line.backups).map(|backup| backup.name.index()).collect()
}

#[test]
fn a_name_says_which_state_a_backup_has() {
    let manual = BackupName { kind: BackupKind::Manual, is_encrypted: true, ..full(OWN, 1) };
    for (name, text) in [
        (full(OWN, 25), "19700102T010000.000Z-r250-ab-0000000c-i25.db"),
        (manual, "19700101T010000.000Z-r10-ab-0000000c-i1-manual.db.age"),
        (BackupName { place: None, ..manual }, "19700101T010000.000Z-r10-manual.db.age"),
        (piece(1, 2), "changes/ab-0000000c/00000000000000000002-after1-r20-19700101T020000.000Z"),
    ] {
        assert_eq!((&*name.to_string(), BackupName::parse(text)), (text, Some(name)));
    }
    for other in ["a.db", "19700101T010000.000Z-r01-manual.db", &piece(2, 2).to_string()] {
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
fn the_newest_backups_and_the_last_of_each_day_stay_also_after_a_clock_was_ahead() {
    let mut names = [1, 2, 25, 26, 49, 50, 51].map(|index| full(OWN, index));
    assert_eq!(kept(&names, 2, 0), [50, 51]);
    assert_eq!(kept(&names, 2, 2), [26, 50, 51]);
    names[4].taken_ms += 1000 * HOUR_MS;
    assert_eq!(kept(&names, 1, 3), [2, 26, 49, 51]);
}

#[test]
fn retention_keeps_what_a_kept_piece_builds_on_and_all_that_others_have_saved() {
    let chain = |after| [full(OWN, 1), piece(1, 2), full(OWN, 3), piece(after, 4), full(OWN, 5)];
    assert_eq!(kept(&chain(3), 2, 0), [3, 4, 5]);
    assert_eq!(kept(&chain(2), 2, 0), [1, 2, 3, 4, 5], "a deposed leader has taken the third");
    let manual = BackupName { kind: BackupKind::Manual, ..full(OWN, 2) };
    assert_eq!(kept(&[full(OTHER, 1), manual, full(OWN, 3), full(OWN, 4)], 1, 0), [1, 2, 4]);
}

#[test]
fn a_backup_of_several_parts_is_read_back_and_corruption_is_noticed() {
    let (folder, directory) = repository(&[]);
    let store = Arc::new(object_store::memory::InMemory::new());
    let objects = bucket::Objects::new(store, "a/b".into()).expect("there are threads");
    let content: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat(70_000);
    for repository in [Repository::over(directory.location(), Arc::new(objects)), directory] {
        let put = || repository.put("a.db", &Lineage::default(), |out| out.write_all(&content));
        put().expect("there is space");
        assert!(put().is_err_and(|error| error.to_string().contains("exists")));
        let mut read = Vec::new();
        repository.get("a.db", &mut read).expect("it is intact");
        assert!(read == content);
        repository.bucket.put("a.db", Box::new(|out| out.write_all(b"other"))).expect("it works");
        assert!(matches!(repository.get("a.db", &mut io::sink()), Err(BackupError::Corrupt(_))));
    }
    let file = folder.path().join("a.db").metadata().expect("it exists");
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_failed_or_unfinished_backup_is_never_the_newest_and_is_deleted() {
    let (folder, repository) = repository(&[full(OWN, 1)]);
    let files = || folder.path().read_dir().expect("it exists").count();
    let fail = |_: &mut dyn io::Write| Err(io::Error::other("the store cannot be read"));
    assert!(repository.put(&full(OWN, 2).to_string(), &Lineage::default(), fail).is_err());
    assert_eq!(files(), 2);
    for name in [full(OWN, 3).to_string(), format!("{}#1", full(OWN, 3))] {
        std::fs::write(folder.path().join(name), "").expect("there is space");
    }
    assert_eq!(planned(&repository, Moment::Newest), Ok(full(OWN, 1)));
    put(&repository, full(OWN, 4), &Lineage::default());
    prune(&repository, OWN, full(OWN, 4), Retention { last: 2, daily: 0 }).expect("it works");
    assert_eq!(files(), 4);
}

#[test]
fn a_moment_is_found_along_the_descent_and_never_across_a_missing_piece() {
    let (_folder, repository) = repository(&[full(OWN, 1), piece(1, 2), piece(2, 3), piece(4, 5)]);
    let mut heir = Lineage::begin(OTHER, piece(1, 2).place, 0);
    heir.ends = Some(piece(4, 5).place.into_iter().collect());
    put(&repository, full(OTHER, 9), &heir);
    let at = |text: &str| planned(&repository, text.parse().expect("it is a moment"));
    assert_eq!(at("newest"), Ok(full(OTHER, 9)));
    assert_eq!((at("25"), at("1970-01-01T03:59:00+01:00")), (Ok(piece(2, 3)), Ok(piece(1, 2))));
    for (moment, problem) in [
        ("1970-01-01T04:30:00Z", "00000000000000000004-*"),
        ("50", "00000000000000000004-*"),
        ("60", "the last before is revision 50"),
        ("5", "no backup has that moment"),
    ] {
        assert!(at(moment).is_err_and(|error| error.contains(problem)), "{:?}", at(moment));
    }
    put(&repository, full(OWN, 6), &Lineage::default());
    assert!(at("newest").is_err_and(|error| error.contains("several clusters")));
}

#[test]
fn a_manual_backup_hides_no_revision_and_a_newer_one_of_another_cluster_is_not_passed_over() {
    let manual = BackupName { kind: BackupKind::Manual, ..full(OWN, 2) };
    let (_folder, repository) = repository(&[full(OWN, 1), manual, piece(1, 3)]);
    assert_eq!(planned(&repository, Moment::Revision(15)), Ok(piece(1, 3)));
    put(&repository, BackupName { place: None, revision: 99, ..manual }, &Lineage::default());
    assert!(planned(&repository, Moment::Newest).is_err_and(|error| error.contains("r99-manual")));
}

#[test]
fn members_agree_on_a_revision_above_all_others_while_the_old_cluster_goes_on() {
    let plan = |revision_max| RestorePlan { stop: Some(10), revision_max, ..Default::default() };
    assert_eq!([20, 30, 5020, 5030].map(|max| plan(max).common_revision(1000)), [0, 0, 7000, 7000]);
}

#[test]
fn a_series_that_has_lost_its_only_full_backup_does_not_give_way_to_another() {
    let (folder, repository) = repository(&[full(OTHER, 1), full(OWN, 2)]);
    let fails = |text| planned(&repository, Moment::Newest).is_err_and(|it| it.contains(text));
    std::fs::remove_file(folder.path().join(full(OWN, 2).to_string())).expect("it is there");
    assert!(fails("i2.db; bring it back"));
    repository.delete(full(OWN, 2)).expect("it works");
    put(&repository, piece(2, 3), &Lineage::default());
    assert!(fails("several clusters"));
}
