//! Retention and restores in a bucket with versions, which behaves as S3's documents describe.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard};

use super::tests::Backups;
use super::*;

#[derive(Debug, Default)]
struct Store {
    /// The content of each object, and whether a delete marker hides it.
    objects: BTreeMap<String, (Vec<u8>, bool)>,
    is_locked: bool,
    denies_listing: bool,
    denies_deletion: bool,
    has_rule: bool,
}

#[derive(Clone, Debug, Default)]
struct Versioned(Arc<Mutex<Store>>);

impl Versioned {
    fn store(&self) -> MutexGuard<'_, Store> {
        self.0.lock().unwrap()
    }

    fn content(&self, name: &str, is_hidden: bool) -> io::Result<Box<dyn Read + '_>> {
        let object = self.store().objects.get(name).filter(|it| it.1 == is_hidden).cloned();
        Ok(Box::new(io::Cursor::new(object.ok_or(io::ErrorKind::NotFound)?.0)))
    }

    /// How many full backups are visible, and how many are stored.
    fn fulls(&self) -> (usize, usize) {
        let store = self.store();
        let fulls = || store.objects.iter().filter(|(name, _)| name.ends_with(".sha256"));
        (fulls().filter(|(_, (_, is_hidden))| !is_hidden).count(), fulls().count())
    }

    fn hide(&self, is_wanted: impl Fn(&str) -> bool) {
        self.store().objects.iter_mut().for_each(|(name, object)| object.1 |= is_wanted(name));
    }
}

impl Bucket for Versioned {
    fn list(&self, directory: &str, _: &str) -> io::Result<Vec<(String, u64)>> {
        let store = self.store();
        let visible = store.objects.iter().filter(|(_, (_, is_hidden))| !is_hidden);
        let listed = visible.filter_map(|(name, (content, _))| {
            let child = name.strip_prefix(directory)?.split('/').next()?;
            Some((format!("{directory}{child}"), content.len() as u64))
        });
        Ok(listed.collect())
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        Ok(self.content(name, false).is_ok())
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        self.content(name, false)
    }

    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        let mut content = Vec::new();
        produce(&mut content)?;
        self.store().objects.insert(name.to_owned(), (content, false));
        Ok(())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.hide(|other| other == name);
        Ok(())
    }

    fn keeps_versions(&self) -> bool {
        true
    }

    fn versions(&self) -> Option<Box<dyn Versions>> {
        Some(Box::new(self.clone()))
    }
}

impl Versions for Versioned {
    fn list(&self) -> io::Result<Option<Vec<Version>>> {
        let store = self.store();
        let mut versions = Vec::new();
        for (name, (content, is_hidden)) in &store.objects {
            let bytes = Some(content.len() as u64);
            let version =
                Version { name: name.clone(), id: "1".into(), is_latest: !is_hidden, bytes };
            let marker =
                Version { id: "2".into(), is_latest: true, bytes: None, ..version.clone() };
            versions.extend(is_hidden.then_some(marker).into_iter().chain([version]));
        }
        Ok((!store.denies_listing).then_some(versions))
    }

    fn get(&self, version: &Version) -> io::Result<Box<dyn Read + '_>> {
        self.content(&version.name, true)
    }

    fn delete(&self, version: &Version) -> io::Result<()> {
        let mut store = self.store();
        if store.denies_deletion {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if store.is_locked {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        store.objects.remove(&version.name);
        Ok(())
    }

    fn was_emptied(&self) -> io::Result<bool> {
        Ok(self.fulls().0 == 0 && self.fulls().1 > 0)
    }

    fn expire_by_rule(&self) -> io::Result<bool> {
        Ok(self.store().has_rule)
    }
}

/// Three verified full backups, each with an incremental backup after it.
fn three_backups() -> (Versioned, Backups) {
    let bucket = Versioned::default();
    let mut backups = Backups::new();
    backups.repository = backups.repository.with_bucket(Arc::new(bucket.clone()));
    for index in 1..=3 {
        backups.verified_full(index);
        backups.incremental(index + 1);
    }
    (bucket, backups)
}

fn prune(backups: &Backups) -> Pruned {
    Retention { last: 1, daily: 0 }.prune(&backups.repository, &backups.lineage).unwrap()
}

#[test]
fn retention_frees_the_space_once_the_lock_allows_it() {
    let (bucket, backups) = three_backups();
    bucket.store().is_locked = true;
    assert_eq!(prune(&backups), Pruned { undeleted: 3, leaves_versions: false });
    assert_eq!(bucket.fulls(), (3, 3));

    bucket.store().is_locked = false;
    assert_eq!(prune(&backups), Pruned::default());
    assert_eq!(bucket.fulls(), (1, 1));
}

#[test]
fn without_the_permission_retention_hides_backups_and_asks_for_a_rule() {
    let (bucket, backups) = three_backups();
    bucket.store().denies_deletion = true;
    assert_eq!(prune(&backups), Pruned { undeleted: 0, leaves_versions: true });
    assert_eq!(bucket.fulls(), (1, 3));
    bucket.store().has_rule = true;
    assert_eq!(prune(&backups), Pruned::default());

    bucket.store().denies_deletion = false;
    prune(&backups);
    assert_eq!(bucket.fulls(), (1, 1));
}

#[test]
fn a_restore_finds_backups_behind_delete_markers() {
    let (bucket, backups) = three_backups();
    bucket.hide(|name| name.contains('/'));
    assert_eq!(backups.restore("newest"), Ok(vec![3, 4]));
    bucket.hide(|_| true);
    assert_eq!(backups.restore("newest"), Ok(vec![3, 4]));

    bucket.store().denies_listing = true;
    assert!(backups.restore("newest").unwrap_err().contains("remove the delete markers"));
}
