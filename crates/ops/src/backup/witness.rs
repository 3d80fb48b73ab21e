//! Asks the backup location whether there has been a cluster, before an empty one begins.
//!
//! A share that is not mounted, or a bucket that refuses, looks like no backups at all. So only a
//! listing counts as an answer. A share may also hang for ever, so the listing runs on a thread of
//! its own, and an old answer lapses.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::name::INCREMENTALS;
use super::repository::MANIFEST_ENDING;
use super::{Bucket, Repository};
use crate::runtime::{Runtime, TokioRuntime};

/// The pause between two listings, each of which may be a paid request.
const INTERVAL: Duration = Duration::from_secs(1);

/// For how long an answer counts. A listing of a bucket takes a second or two at worst.
const ANSWER_LIFETIME: Duration = Duration::from_secs(10);

/// What a backup location says about a first start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupAnswer {
    /// It has no backup, or the server has no location.
    #[default]
    Empty,
    /// It is missing, unreadable, or slow.
    Silent,
    /// It has a backup, so there has been a cluster.
    Found,
}

/// A server's backup locations, while it has no data.
#[derive(Debug)]
pub struct BackupWitness {
    repositories: Vec<Repository>,
    /// The last answer, and when it was given.
    last: Cell<Option<(BackupAnswer, Duration)>>,
}

impl BackupWitness {
    /// A witness that has not asked the `repositories` yet.
    #[must_use]
    pub fn new(repositories: impl IntoIterator<Item = Repository>) -> BackupWitness {
        BackupWitness { repositories: repositories.into_iter().collect(), last: Cell::new(None) }
    }

    /// What the locations have said a moment ago.
    #[must_use]
    pub fn answer(&self) -> BackupAnswer {
        match self.last.get() {
            _ if self.repositories.is_empty() => BackupAnswer::Empty,
            Some((BackupAnswer::Found, _)) => BackupAnswer::Found,
            Some((answer, at)) if TokioRuntime.now() < at + ANSWER_LIFETIME => answer,
            _ => BackupAnswer::Silent,
        }
    }

    /// Asks the locations again and again. Poll it beside whatever needs the answer.
    pub async fn ask(&self) -> Infallible {
        let mut logged = String::new();
        loop {
            let repositories = self.repositories.clone();
            let answer = match TokioRuntime.compute(move || has_backups(&repositories)).await {
                Ok(true) => BackupAnswer::Found,
                Ok(false) => BackupAnswer::Empty,
                Err(error) => {
                    let error = error.to_string();
                    if logged != error {
                        tracing::warn!(error, "cannot look for backups before a first start");
                        logged = error;
                    }
                    BackupAnswer::Silent
                }
            };
            self.last.set(Some((answer, TokioRuntime.now())));
            TokioRuntime.pause(INTERVAL).await;
        }
    }
}

/// Whether any location has a backup. That counts even if another location fails.
fn has_backups(repositories: &[Repository]) -> io::Result<bool> {
    let mut found = Ok(false);
    for repository in repositories {
        match repository.with_deleted().and_then(|all| has_backup(all.bucket.as_ref())) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(error) => {
                found = Err(io::Error::other(format!("{}: {error}", repository.location())));
            }
        }
    }
    found
}

/// A directory with any timeline has an active one, because only a timeline ends another. So the
/// names suffice, and backups under another key and snapshots under any name count too.
pub(super) fn has_backup(bucket: &dyn Bucket) -> io::Result<bool> {
    let is_backup =
        |name: &str| [".db", ".db.age", MANIFEST_ENDING].iter().any(|end| name.ends_with(end));
    if bucket.list("", "")?.iter().any(|(name, _)| is_backup(name)) {
        return Ok(true);
    }
    Ok(!bucket.list(INCREMENTALS, "")?.is_empty())
}
