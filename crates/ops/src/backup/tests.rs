//! Names, retention, repositories and restores. The simulator's world `backups` runs the schedule.

use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const OWN: TimelineId = TimelineId { cluster: 0xab, number: 0xc };
const OTHER: TimelineId = TimelineId { number: 0xd, ..OWN };

/// A directory of backups. The revision of each is ten times its index, and its hour is its index.
pub(super) struct Backups {
    directory: tempfile::TempDir,
    pub(super) repository: Repository,
    /// That of the cluster which writes the backups.
    pub(super) lineage: Lineage,
}

fn data() -> Produce<'static> {
    Box::new(|out| out.write_all(b"data"))
}

impl Backups {
    pub(super) fn new() -> Backups {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let location = Location::of_directory(&directory.path().to_string_lossy()).expect("a path");
        let repository = Repository::open(&location, None).expect("nothing is opened yet");
        Backups { directory, repository, lineage: Lineage::default().begin(OWN, None, 0) }
    }

    fn name(&self, kind: BackupKind, index: u64) -> BackupName {
        self.repository.name(self.lineage.position_at(index), kind, 10 * index, index * HOUR_MS)
    }

    fn path(&self, name: impl std::fmt::Display) -> PathBuf {
        self.directory.path().join(name.to_string())
    }

    fn put(&self, name: BackupName, digest: Option<Digest>) -> Link {
        let stored =
            self.repository.put_full(&name.to_string(), &self.lineage, digest, data(), |_| Ok(()));
        let (bytes, digest) = stored.expect("there is space");
        Link { name, bytes, digest }
    }

    /// Takes a full backup, which is part of the chain if the tip has its state.
    fn full(&mut self, index: u64) -> Link {
        let tip = self.lineage.tip.clone().filter(|tip| tip.name.index() == index);
        let link = self.put(self.name(BackupKind::Full, index), tip.map(|tip| tip.digest));
        self.lineage.add_full(&self.lineage.clone(), "", &link);
        link
    }

    pub(super) fn verified_full(&mut self, index: u64) -> Link {
        let link = self.full(index);
        self.lineage.verify_full(&link);
        link
    }

    fn incremental_after(&self, parent: &Link, index: u64) -> Link {
        let name = self.name(BackupKind::Incremental { after: parent.name.index() }, index);
        self.repository.put_incremental(name, parent, data()).expect("there is space")
    }

    pub(super) fn incremental(&mut self, index: u64) -> Link {
        let tip = self.lineage.tip.clone().expect("there is a chain");
        let link = self.incremental_after(&tip, index);
        self.lineage.add_incremental(&tip, &link);
        link
    }

    fn damage(&self, backup: &Link) {
        let mut bytes = std::fs::read(self.path(backup.name)).expect("it exists");
        bytes[2] ^= 1;
        std::fs::write(self.path(backup.name), bytes).expect("there is space");
    }

    /// Prunes, and returns the indexes of the backups that stay.
    fn kept(&self, last: usize, daily: usize) -> Vec<u64> {
        Retention { last, daily }.prune(&self.repository, &self.lineage).expect("it works");
        let timelines = Catalog::of(&self.repository).expect("it can be listed").timelines;
        let backups = timelines.iter().flat_map(|timeline| &timeline.backups);
        backups.map(|backup| backup.name.index()).collect()
    }

    /// Restores, and returns the indexes of the backups that it took.
    pub(super) fn restore(&self, moment: &str) -> Result<Vec<u64>, String> {
        let repository = &self.repository.with_deleted().map_err(|error| error.to_string())?;
        let sink = &mut io::sink();
        let attempt = |plan: &RestorePlan| {
            let mut digest = repository.get_full(&plan.full, sink)?;
            let mut indexes = vec![BackupName::parse(&plan.full).expect("it is listed").index()];
            for backup in &plan.incrementals {
                digest = repository.get_incremental(*backup, &digest, sink)?;
                indexes.push(backup.name.index());
            }
            Ok(indexes)
        };
        let restored = restore(repository, moment.parse().expect("it is a moment"), attempt);
        Ok(restored.map_err(|error| error.to_string())?.expect("there are backups").1)
    }

    #[track_caller]
    fn assert_refuses(&self, moment: &str, words: &[&str]) {
        let error = self.restore(moment).expect_err("the restore must fail");
        assert!(words.iter().all(|word| error.contains(word)), "{error}");
    }
}

#[test]
fn a_name_says_which_state_a_backup_has() {
    let full = BackupName { tag: 0xe, ..Backups::new().name(BackupKind::Full, 25) };
    let manual = BackupName { kind: BackupKind::Manual, is_encrypted: true, ..full };
    let after = |after| BackupName { kind: BackupKind::Incremental { after }, ..full };
    let start = "19700102T010000.000Z-r250-t000000000000000e";
    let incremental = "00000000000000000025-after1-r250-t000000000000000e-19700102T010000.000Z";
    for (name, text) in [
        (full, format!("{start}-ab-0000000c-i25.db")),
        (manual, format!("{start}-ab-0000000c-i25-manual.db.age")),
        (BackupName { position: None, ..manual }, format!("{start}-manual.db.age")),
        (after(1), format!("changes/ab-0000000c/{incremental}")),
    ] {
        assert_eq!((name.to_string(), BackupName::parse(&text)), (text.clone(), Some(name)));
    }
    let padded = full.to_string().replace("r250", "r0250");
    for other in ["a.db", &padded, &after(25).to_string()] {
        assert_eq!(BackupName::parse(other), None, "{other}");
    }
}

#[test]
fn a_location_is_a_directory_or_an_object_and_holds_no_credentials() {
    let parse = |text| Location::parse(text).map_err(|error| error.to_string());
    let (directory, file) = (parse("/a b/c/").expect("a path"), parse("/a b/c").expect("a path"));
    assert_eq!((directory.object(), directory.local_path()), (None, Some("/a b/c/".into())));
    assert_eq!((file.object(), file.local_path()), (Some("c"), Some("/a b/".into())));
    assert_eq!(parse("file:///a%20b/c"), Ok(file));
    assert!(parse("ftp://host/a").is_err_and(|error| error.contains("s3://BUCKET")));
    let refused = parse("s3://user:hunter2@bucket/a").expect_err("it has a password");
    assert!(refused.contains("AWS_ACCESS_KEY_ID") && !refused.contains("hunter2"), "{refused}");
}

#[test]
fn the_newest_backups_and_the_last_of_each_day_stay_also_after_a_clock_was_ahead() {
    let with_clock_ahead = |hours: u64| {
        let mut backups = Backups::new();
        for index in [1, 2, 25, 26] {
            backups.verified_full(index);
        }
        let position = backups.lineage.position_at(49);
        backups.put(
            backups.repository.name(position, BackupKind::Full, 490, (49 + hours) * HOUR_MS),
            None,
        );
        backups.verified_full(50);
        backups.verified_full(51);
        backups
    };
    assert_eq!(with_clock_ahead(0).kept(2, 0), [50, 51]);
    assert_eq!(with_clock_ahead(0).kept(2, 2), [26, 50, 51]);
    assert_eq!(with_clock_ahead(1000).kept(1, 3), [2, 26, 49, 51]);
}

#[test]
fn retention_keeps_what_a_kept_backup_builds_on_and_all_that_others_have_saved() {
    let mut backups = Backups::new();
    backups.full(1);
    backups.incremental(2);
    backups.put(backups.name(BackupKind::Full, 3), None);
    backups.incremental(4);
    backups.verified_full(5);
    assert_eq!(backups.kept(2, 0), [1, 2, 3, 4, 5], "a former writer has taken the third");

    backups.put(backups.name(BackupKind::Manual, 6), None);
    backups.incremental(7);
    backups.verified_full(7);
    assert_eq!(backups.kept(1, 0), [6, 7, 7]);

    backups.lineage = Lineage::default().begin(OTHER, None, 0);
    backups.verified_full(8);
    assert_eq!(backups.kept(1, 0), [6, 7, 7, 8]);
}

#[test]
fn backups_that_nobody_has_verified_are_bounded_and_displace_no_verified_chain() {
    let mut backups = Backups::new();
    backups.verified_full(1);
    let full = backups.verified_full(2);
    let tip = backups.incremental(3);
    backups.lineage.verify_incrementals(&full, &tip);
    for index in 4..9 {
        backups.incremental(index);
        backups.full(index);
    }
    assert_eq!(backups.kept(2, 0), [1, 2, 3, 7, 7, 8, 8]);
}

#[test]
fn backups_that_are_pruned_just_after_they_were_read_do_not_count_as_verified() {
    let mut backups = Backups::new();
    let base = backups.verified_full(1);
    backups.incremental(2);
    backups.incremental(3);
    let full = backups.full(3);
    let tip = backups.incremental(4);

    // The verifier has read from the tip back to `base`. The writer prunes before it can say so.
    assert_eq!(backups.kept(1, 0), [1, 3, 3, 4]);
    backups.lineage.verify_incrementals(&base, &tip);
    assert_eq!(backups.lineage.verified, Some(base), "the tip needs a backup that nobody has read");

    backups.lineage.verify_full(&full);
    backups.lineage.verify_incrementals(&full, &tip);
    assert_eq!(backups.lineage.verified, Some(tip));
}

#[test]
fn foreign_and_emptied_objects_displace_no_backup_and_foreign_ones_stay() {
    let mut backups = Backups::new();
    backups.verified_full(2);
    let emptied = backups.verified_full(3);
    std::fs::write(backups.path(emptied.name), "").expect("there is space");
    let foreign =
        [1, 4, 5].map(|index| BackupName { tag: 0, ..backups.name(BackupKind::Full, index) });
    for name in foreign {
        backups.put(name, None);
    }
    backups.verified_full(6);

    assert_eq!(backups.kept(2, 0), [2, 3, 6]);
    assert_eq!(Catalog::of(&backups.repository).expect("it works").foreign, foreign.into());
    assert_eq!(backups.restore("newest"), Ok(vec![6]));

    backups.put(BackupName { tag: 0, ..backups.name(BackupKind::Full, 7) }, None);
    backups.assert_refuses("newest", &["i7.db may be a newer backup", "instead is revision 60"]);
    assert_eq!(backups.restore("60"), Ok(vec![6]));
}

#[test]
fn a_backup_of_several_parts_is_read_back_and_corruption_is_noticed() {
    let Backups { directory, repository: local, .. } = Backups::new();
    let store = Arc::new(object_store::memory::InMemory::new());
    let objects = objects::Objects::new(store, objects::Provider::Google, "a/b".into())
        .expect("there are threads");
    let content: Vec<u8> = (0..=250).collect::<Vec<_>>().repeat(70_000);
    for repository in [Repository::over(local.location(), Arc::new(objects), None), local] {
        let save = || repository.save("a.db", &Lineage::default(), |out| out.write_all(&content));
        save().expect("there is space");
        assert!(save().is_err_and(|error| error.to_string().contains("exists")));
        let mut read = Vec::new();
        repository.get_full("a.db", &mut read).expect("it is intact");
        assert!(read == content);
        repository.bucket.put("a.db", data()).expect("it works");
        assert!(repository.get_full("a.db", &mut io::sink()).is_err_and(|error| error.is_damage()));
    }
    let file = directory.path().join("a.db").metadata().expect("it exists");
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_failed_or_unfinished_backup_is_never_the_newest_and_is_deleted() {
    let mut backups = Backups::new();
    backups.verified_full(1);
    let files = |backups: &Backups| backups.directory.path().read_dir().expect("it exists").count();
    let fail = |_: &mut dyn Write| Err(io::Error::other("the store cannot be read"));
    assert!(backups.repository.save("a.db", &Lineage::default(), fail).is_err());
    assert_eq!(files(&backups), 2);

    let unfinished = backups.name(BackupKind::Full, 3);
    for name in [unfinished.to_string(), format!("{unfinished}#1")] {
        std::fs::write(backups.path(name), "").expect("there is space");
    }
    assert_eq!(backups.restore("newest"), Ok(vec![1]));
    backups.verified_full(4);
    assert_eq!((backups.kept(2, 0), files(&backups)), (vec![1, 4], 4));
}

#[test]
fn a_moment_is_found_along_the_descent_and_never_across_a_missing_backup() {
    let mut backups = Backups::new();
    backups.full(1);
    let [second, _, missing, last] = [2, 3, 4, 5].map(|index| backups.incremental(index));
    backups.repository.delete(missing.name).expect("it works");
    backups.lineage = Lineage::default().begin(OTHER, second.name.position, 0);
    backups.lineage.ends = Some(last.name.position.into_iter().collect());
    backups.full(9);

    assert_eq!(backups.restore("newest"), Ok(vec![9]));
    assert_eq!(backups.restore("25"), Ok(vec![1, 2, 3]));
    assert_eq!(backups.restore("1970-01-01T03:59:00+01:00"), Ok(vec![1, 2]));
    for moment in ["1970-01-01T04:30:00Z", "50"] {
        backups.assert_refuses(moment, &["00000000000000000004-*", "instead is revision 30"]);
    }
    backups.assert_refuses("60", &["no backup has that moment", "instead is revision 30"]);
    backups.assert_refuses("5", &["no backup has that moment"]);

    backups.lineage = Lineage::default().begin(OWN, None, 0);
    backups.full(6);
    backups.assert_refuses("newest", &["several clusters"]);
}

#[test]
fn a_restore_gets_around_a_damaged_full_backup_and_else_names_the_newest_intact_point() {
    let mut backups = Backups::new();
    backups.full(1);
    let [_, third] = [2, 3].map(|index| backups.incremental(index));
    let full = backups.full(3);
    backups.incremental(4);
    assert_eq!(backups.restore("newest"), Ok(vec![3, 4]));

    backups.damage(&full);
    assert_eq!(backups.restore("newest"), Ok(vec![1, 2, 3, 4]));

    backups.damage(&third);
    backups.assert_refuses("newest", &["differs from its checksum", "instead is revision 20"]);
    assert_eq!(backups.restore("20"), Ok(vec![1, 2]));
}

#[test]
fn an_incremental_backup_continues_only_the_state_that_it_was_taken_from() {
    let mut backups = Backups::new();
    let full = backups.full(1);
    let own = backups.incremental(2);
    backups.incremental(3);

    // Another history has reached the same index and revision, with other values.
    let position = own.name.position;
    let twin = backups.repository.name(position, own.name.kind, own.name.revision, 3 * HOUR_MS);
    let other = Box::new(|out: &mut dyn Write| out.write_all(b"other"));
    backups.repository.put_incremental(twin, &full, other).expect("there is space");
    assert_eq!(backups.restore("newest"), Ok(vec![1, 2, 3]));

    backups.repository.delete(own.name).expect("it works");
    backups.assert_refuses("newest", &["does not continue the backup before it"]);
}

#[test]
fn a_manual_backup_hides_no_revision_and_a_newer_one_of_another_cluster_is_not_passed_over() {
    let mut backups = Backups::new();
    backups.full(1);
    backups.put(backups.name(BackupKind::Manual, 2), None);
    backups.incremental(3);
    assert_eq!(backups.restore("15"), Ok(vec![1, 3]));
    backups.put(backups.repository.name(None, BackupKind::Manual, 99, 0), None);
    backups.assert_refuses("newest", &["several clusters", "-r99-"]);
}

#[test]
fn only_a_wrong_clock_needs_a_revision_from_the_directory_and_members_agree_on_it() {
    let plan = |revision_max| RestorePlan { revision_max, ..Default::default() };
    assert_eq!([20, 5030].map(|max| plan(max).revision_min(0)), [1_000_000_000; 2]);
    assert_eq!(plan(5030).revision_min(1_800_000_000_000), 0);
}

#[test]
fn a_full_store_loses_its_oldest_chains_but_never_the_newest_verified_one() {
    let mut backups = Backups::new();
    for index in [1, 3, 5] {
        backups.verified_full(index);
        let tip = backups.lineage.tip.clone().expect("there is a chain");
        let next = backups.incremental(index + 1);
        backups.lineage.verify_incrementals(&tip, &next);
    }
    backups.full(7);

    let mut left = Vec::new();
    while Retention::make_room(&backups.repository, &backups.lineage).expect("it works").is_some() {
        left.push(backups.kept(9, 0));
    }
    assert_eq!(left, [vec![3, 4, 5, 6, 7], vec![5, 6, 7]]);
}

#[test]
fn a_timeline_that_has_lost_its_only_full_backup_does_not_give_way_to_another() {
    let mut backups = Backups::new();
    let other = Some(TimelinePosition { timeline: OTHER, index: 1 });
    backups.put(backups.repository.name(other, BackupKind::Full, 10, 0), None);
    let full = backups.full(2);
    std::fs::remove_file(backups.path(full.name)).expect("it is there");
    backups.assert_refuses("newest", &["i2.db is missing; bring it back"]);

    backups.repository.delete(full.name).expect("it works");
    backups.incremental(3);
    backups.assert_refuses("newest", &["several clusters"]);
}

#[test]
fn a_lineage_that_would_be_stored_as_nothing_is_read_as_nothing() {
    assert_eq!(Lineage::decode(br#"{"version":2,"repairs":1}"#), Ok(Lineage::default()));
}

#[test]
fn a_lineage_of_an_unknown_version_is_refused() {
    for bytes in [&br#"{"version":3}"#[..], br#"{"version":2,"timeline":7}"#, b"{}", b"?"] {
        assert_eq!(Lineage::decode(bytes), Err(super::UnknownLineage));
    }
}
