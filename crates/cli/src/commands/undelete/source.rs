//! Reads the keys of an earlier moment: from the cluster's history, backups or a snapshot file.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::etcd_file::{Rows, replay_backups, replay_snapshot};
use jangada_etcd::proto::etcdserverpb::RangeRequest;
use jangada_kv::Revision;
use jangada_ops::backup::{self, BackupError, Moment, Repository, RestorePlan, TimelineId};
use jangada_server::etcd_file;

use super::cluster::Cluster;
use super::spool::{Spool, SpoolError};
use super::{Progress, Selection};
use crate::arguments::{self, RestoreKey, Undelete};
use crate::client::Client;
use crate::commands::kv::prefix_end;
use crate::commands::snapshot::{check_kind, stored};
use crate::failure::Failure;

/// The keys of the first page of the history. Pages then grow for as long as they stay small.
const PAGE_KEYS_MIN: i64 = 16;
const PAGE_KEYS_MAX: i64 = 16_384;
const PAGE_BYTES: usize = 4 << 20;

const FROM_ADVICE: &str = "name the backups or a snapshot file with --from";

pub(super) fn read(
    options: &arguments::Client,
    undelete: &Undelete,
    selection: &Selection,
) -> Result<Spool, Failure> {
    let moment = undelete.at.unwrap_or_default();
    let mut directory = None;
    if let Some(from) = &undelete.from {
        directory = stored::repository_of(from, &undelete.key.key)?.filter(|repository| {
            repository.location().object().is_none_or(|name| TimelineId::parse(name).is_some())
        });
        if directory.is_none() {
            return of_snapshot(from, &undelete.key, moment, selection);
        }
    }

    let mut problem = "the history has only revisions, and no times".to_owned();
    if let Moment::Revision(revision) = moment {
        let revision = i64::try_from(revision).ok().filter(|revision| *revision > 0);
        let revision =
            revision.ok_or_else(|| Failure::Usage("--at names no revision".to_owned()))?;
        match Client::block_on(of_history(options, revision, selection)) {
            Err(Failure::Failed(text)) if text == ApiError::Compacted.text() => {
                problem = format!("the history of revision {revision} is compacted");
            }
            read => return read,
        }
    }
    let directory =
        directory.ok_or_else(|| Failure::Failed(format!("{problem}; {FROM_ADVICE}")))?;
    of_backups(&directory, moment, selection)
}

async fn of_history(
    options: &arguments::Client,
    revision: i64,
    selection: &Selection,
) -> Result<Spool, Failure> {
    let mut cluster = Cluster::connect(options).await?;
    let mut spool = Spool::new(selection)?;
    let mut progress = Progress::of("Read");

    // In etcd's API, the key 0 stands for the beginning and for the end of all keys.
    let open = || Bytes::from_static(&[0]);
    let mut page = RangeRequest {
        key: if selection.prefix.is_empty() { open() } else { selection.prefix.clone() },
        range_end: prefix_end(&selection.prefix).map_or_else(open, Bytes::from),
        revision,
        limit: PAGE_KEYS_MIN,
        ..RangeRequest::default()
    };
    loop {
        let response = cluster.range(&page).await?;
        let last = response.kvs.last().filter(|_| response.more).map(|row| row.key.clone());
        let bytes: usize = response.kvs.iter().map(|row| row.key.len() + row.value.len()).sum();
        progress.add(response.kvs.len());
        for row in response.kvs {
            spool
                .put(Revision { main: row.mod_revision, sub: 0 }, row)
                .map_err(SpoolError::from)?;
        }

        let Some(last) = last else { return Ok(spool) };
        let skip = selection.namespace.as_ref().and_then(|namespace| namespace.skip_from(&last));
        let limit =
            if bytes < PAGE_BYTES && skip.is_none() { page.limit * 2 } else { page.limit / 2 };
        page.limit = limit.clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        page.key = skip.unwrap_or_else(|| [&last, &[0][..]].concat()).into();
    }
}

fn of_backups(
    repository: &Repository,
    moment: Moment,
    selection: &Selection,
) -> Result<Spool, Failure> {
    let repository = repository.with_deleted().map_err(BackupError::from)?;
    let location = repository.location();

    // If a backup is damaged, this is called again with another plan.
    let attempt = |plan: &RestorePlan| {
        let progress = stored::announce(location, plan);
        let spool = Spool::new(selection).map_err(|error| Failure::from(error).to_string());
        let mut spool = spool.map_err(BackupError::Setting)?;
        replay_backups(&repository, plan, (&mut tempfile::tempfile()?, &mut spool), progress)?;
        Ok(spool)
    };
    let read = backup::restore(&repository, moment, attempt)?;
    Ok(read.ok_or_else(|| Failure::Failed(format!("{location} has no backup")))?.1)
}

fn of_snapshot(
    path: &Path,
    key: &RestoreKey,
    moment: Moment,
    selection: &Selection,
) -> Result<Spool, Failure> {
    let stop = match moment {
        Moment::Newest => None,
        Moment::Revision(revision) => Some(revision),
        Moment::Time(_) => {
            let problem = "a snapshot file has no times; leave --at out, name a revision, or end \
                           a directory of backups in /";
            return Err(Failure::Usage(problem.to_owned()));
        }
    };
    let file = stored::fetch(path, Moment::Newest, key)?;
    check_kind(&file.path)?;
    let status = etcd_file::status(&file.path)?;
    let first = status.compacted.max(1).unsigned_abs();
    let last = status.revision.max(status.compacted).unsigned_abs();
    if stop.is_some_and(|stop| !(first..=last).contains(&stop)) {
        return Err(Failure::Failed(format!("the snapshot has the revisions {first} to {last}")));
    }

    let mut spool = Spool::new(selection)?;
    let replayed = File::open(&file.path).and_then(|file| replay_snapshot(&file, stop, &mut spool));
    replayed.map_err(|error| Failure::Failed(format!("{}: {error}", path.display())))?;
    Ok(spool)
}
