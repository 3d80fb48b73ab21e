//! Backups in a bucket that keeps versions, as one with S3's object lock must.
//!
//! There a plain deletion always succeeds, even under a lock, but it only puts a *delete marker*
//! over the object. That frees nothing, and it makes intact backups look lost. So retention and
//! restores work on a *revealed* view of the directory. In that view an object exists for as long
//! as one of its versions does, and a deletion removes all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{self, Read};
use std::sync::Arc;

use super::bucket::{Bucket, Produce};
use super::repository::MANIFEST_ENDING;
use super::witness::has_backup;
use super::{BackupName, Repository};

/// One version of an object, or a delete marker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    /// The object's name within the directory.
    pub name: String,
    /// The store's ID of the version.
    pub id: String,
    /// Whether it is the one that a plain request gets.
    pub is_latest: bool,
    /// Its size; `None` for a delete marker.
    pub bytes: Option<u64>,
}

/// A store's calls for the versions in one directory.
#[expect(clippy::missing_errors_doc, reason = "all errors are those of the store")]
pub trait Versions: Debug + Send + Sync {
    /// All versions below the directory, with the contents of each object from the newest to the
    /// oldest. `None` if the store or the credentials do not allow that.
    fn list(&self) -> io::Result<Option<Vec<Version>>>;

    /// Reads a version.
    fn get(&self, version: &Version) -> io::Result<Box<dyn Read + '_>>;

    /// Removes a version for good. Fails with [`io::ErrorKind::PermissionDenied`] if the
    /// credentials may not do that, and with another kind if the version is locked.
    fn delete(&self, version: &Version) -> io::Result<()>;

    /// Whether everything in the directory was deleted once. This needs no listing of versions.
    fn was_emptied(&self) -> io::Result<bool>;

    /// Whether the store is known to remove deleted versions by itself, by a lifecycle rule.
    fn expire_by_rule(&self) -> io::Result<bool>;
}

/// The revealed view, as of one listing.
#[derive(Debug)]
struct Revealed {
    plain: Arc<dyn Bucket>,
    versions: Box<dyn Versions>,
    objects: BTreeMap<String, Vec<Version>>,
}

impl Repository {
    /// The same directory for a restore: with the backups that lie behind delete markers.
    ///
    /// An operator gives up a timeline or a foreign object by moving it away, which also leaves
    /// markers. So as long as any backup is visible, only the visible timelines are completed.
    ///
    /// # Errors
    /// The store fails, or all backups lie behind markers and the credentials cannot reach them.
    pub fn with_deleted(&self) -> io::Result<Repository> {
        let Some(versions) = self.bucket.versions() else { return Ok(self.clone()) };
        let Some(listed) = versions.list()? else {
            if versions.was_emptied()? && !has_backup(self.bucket.as_ref())? {
                return Err(io::Error::other(
                    "the backups there were deleted, but the bucket keeps versions; remove the \
                     delete markers, or restore with credentials that may read versions; for a \
                     new cluster, use another directory",
                ));
            }
            return Ok(self.clone());
        };

        let mut view = Revealed::new(self, versions, listed);
        let backup_of = |object: &str| BackupName::parse(object.trim_end_matches(MANIFEST_ENDING));
        let visible = view.objects.iter().filter(|(_, versions)| !is_hidden(versions));
        let timelines: BTreeSet<_> =
            visible.filter_map(|(object, _)| Some(backup_of(object)?.timeline())).collect();
        view.objects.retain(|object, versions| {
            let completes =
                |name: BackupName| timelines.contains(&name.timeline()) && !self.is_foreign(name);
            !is_hidden(versions) || timelines.is_empty() || backup_of(object).is_some_and(completes)
        });

        // Without hidden objects the plain directory is better, because it also shows later ones.
        if !view.objects.values().any(|versions| is_hidden(versions)) {
            return Ok(self.clone());
        }
        Ok(self.with_bucket(Arc::new(view)))
    }

    /// The revealed view of the whole directory. `None` if its versions cannot be listed.
    pub(super) fn revealed(&self) -> io::Result<Option<Repository>> {
        let Some(versions) = self.bucket.versions() else { return Ok(None) };
        let Some(listed) = versions.list()? else { return Ok(None) };
        Ok(Some(self.with_bucket(Arc::new(Revealed::new(self, versions, listed)))))
    }
}

/// Whether the object with these versions lies behind a delete marker.
fn is_hidden(versions: &[Version]) -> bool {
    versions.iter().any(|version| version.is_latest && version.bytes.is_none())
}

impl Revealed {
    fn new(plain: &Repository, versions: Box<dyn Versions>, listed: Vec<Version>) -> Revealed {
        let mut objects = BTreeMap::<_, Vec<_>>::new();
        for version in listed {
            objects.entry(version.name.clone()).or_default().push(version);
        }
        Revealed { plain: Arc::clone(&plain.bucket), versions, objects }
    }

    /// The newest version of `name` that has content.
    fn content(&self, name: &str) -> Option<&Version> {
        self.objects.get(name)?.iter().find(|version| version.bytes.is_some())
    }
}

impl Bucket for Revealed {
    fn list(&self, directory: &str, _: &str) -> io::Result<Vec<(String, u64)>> {
        let mut listed = BTreeMap::new();
        for name in self.objects.range(directory.to_owned()..).map(|(name, _)| name) {
            let Some(rest) = name.strip_prefix(directory) else { break };
            let Some(bytes) = self.content(name).and_then(|version| version.bytes) else {
                continue;
            };
            match rest.split_once('/') {
                Some((subdirectory, _)) => listed.insert(format!("{directory}{subdirectory}"), 0),
                None => listed.insert(name.clone(), bytes),
            };
        }
        Ok(listed.into_iter().collect())
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        Ok(self.content(name).is_some() || self.plain.contains(name)?)
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        match self.content(name) {
            Some(version) if !version.is_latest => self.versions.get(version),
            _ => self.plain.get(name),
        }
    }

    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        self.plain.put(name, produce)
    }

    /// The latest version goes last, or a refusal could bring an older one to light.
    fn delete(&self, name: &str) -> io::Result<()> {
        let mut versions = Vec::from_iter(self.objects.get(name).into_iter().flatten());
        versions.sort_by_key(|version| version.is_latest);
        versions.into_iter().try_for_each(|version| self.versions.delete(version))
    }
}
