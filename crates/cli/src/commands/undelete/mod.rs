//! `undelete`: brings back the keys that existed at an earlier moment, and are missing now.
//!
//! It works in three steps. `source` reads the earlier keys into a `spool` on disk. A survey
//! compares each with the cluster, and plans the writes. Each write is then guarded by the revision
//! that the survey has seen, so it never replaces what a client has written meanwhile.

mod cluster;
mod kubernetes;
mod source;
mod spool;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::mvccpb::KeyValue;
use serde::Serialize;

use self::cluster::{Cluster, GuardedPut};
use self::kubernetes::Namespace;
use self::spool::Spool;
use crate::arguments::{self, Format, Undelete};
use crate::client::Client;
use crate::commands::kv::bytes_of;
use crate::failure::Failure;
use crate::output;

/// The keys of one transaction. By default, servers accept 128 operations.
const BATCH_KEYS_MAX: usize = 100;

/// The bytes of one transaction, unless it has only one key. By default, servers accept 1.5 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// How many keys are listed without `--dry-run`.
const LISTED_MAX: u64 = 20;

/// The time between two reports of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Which keys are wanted.
#[derive(Clone)]
struct Selection {
    prefix: Bytes,
    namespace: Option<Namespace>,
}

impl Selection {
    fn of(undelete: &Undelete) -> Result<Selection, Failure> {
        let prefix = undelete.prefix.as_deref().map(bytes_of);
        let Some(name) = &undelete.kubernetes_namespace else {
            return Ok(Selection { prefix: prefix.unwrap_or_default(), namespace: None });
        };
        let namespace = Namespace::new(prefix.as_deref(), name)?;
        Ok(Selection { prefix: namespace.root().clone(), namespace: Some(namespace) })
    }

    fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && self.namespace.as_ref().is_none_or(|it| it.contains(key))
    }
}

/// What has become of the earlier keys.
#[derive(Default, Serialize)]
struct Counts {
    missing: u64,
    changed: u64,
    unchanged: u64,
    lease_ended: u64,
    written: u64,
    /// Keys that were to be written, but have changed or lost their lease since the survey.
    overtaken: u64,
    /// Keys that the user may not attach to their leases.
    denied: u64,
}

/// Reports how many keys a step has dealt with, from time to time.
struct Progress {
    verb: &'static str,
    keys: usize,
    reported: Instant,
}

impl Progress {
    fn of(verb: &'static str) -> Progress {
        Progress { verb, keys: 0, reported: Instant::now() }
    }

    fn add(&mut self, keys: usize) {
        self.keys += keys;
        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            self.reported = Instant::now();
            tell!("{} {} keys", self.verb, self.keys);
        }
    }
}

pub(crate) fn run(options: &arguments::Client, undelete: &Undelete) -> Result<(), Failure> {
    let selection = Selection::of(undelete)?;
    let spool = source::read(options, undelete, &selection)?;
    let is_json = options.output == Some(Format::Json);

    let counts = Client::block_on(async {
        let mut cluster = Cluster::connect(options).await?;
        if let Some(namespace) = &selection.namespace {
            let present = cluster.get(&[namespace.key()]).await?.pop().flatten();
            namespace.check(spool.row(&namespace.key())?.as_ref(), present.as_ref())?;
            kubernetes::note_owners(&spool)?;
        }

        let listed_max = if undelete.dry_run { u64::MAX } else { LISTED_MAX };
        let listed_max = if is_json { 0 } else { listed_max };
        let mut counts = survey(&mut cluster, &spool, &selection, undelete, listed_max).await?;
        if !is_json {
            print_survey(&counts, undelete)?;
        }
        if !undelete.dry_run {
            write(&mut cluster, &spool, &mut counts).await?;
        }
        Ok::<_, Failure>(counts)
    })?;

    if is_json {
        output::print_json(&serde_json::json!(counts))?;
    } else {
        let mut out = output::stdout();
        writeln!(out, "Keys written: {}", counts.written)?;
        if counts.overtaken > 0 {
            writeln!(out, "Changed meanwhile, and left so: {}", counts.overtaken)?;
        }
    }
    match counts.denied {
        0 => Ok(()),
        denied => Err(Failure::Failed(format!(
            "permission denied for {denied} of the keys, which have leases; a user needs the right \
             to write all keys of a lease, so run this again as one who has that"
        ))),
    }
}

/// Compares the earlier keys with the cluster, and plans the writes. Lists the first of those.
async fn survey(
    cluster: &mut Cluster<'_>,
    spool: &Spool,
    selection: &Selection,
    undelete: &Undelete,
    listed_max: u64,
) -> Result<Counts, Failure> {
    let (mut counts, mut planned) = (Counts::default(), 0);
    let mut progress = Progress::of("Compared");
    let mut after = None;
    while let rows = spool.rows_after(after.as_ref())?
        && let Some(last) = rows.last()
    {
        after = Some(last.key.clone());
        let keys: Vec<_> = rows.iter().map(|row| row.key.clone()).collect();
        let present = cluster.get(&keys).await?;
        let ended = cluster.ended_leases(rows.iter()).await?;

        for (row, present) in rows.iter().zip(present) {
            let Some(mod_revision) = counts.classify(row, present, &ended, undelete) else {
                continue;
            };
            let rank = selection.namespace.as_ref().map(|it| it.rank(row, spool)).transpose()?;
            spool.plan(&rank.unwrap_or_default(), &row.key, mod_revision)?;
            planned += 1;
            if planned <= listed_max {
                let state = if mod_revision == 0 { "missing" } else { "changed" };
                let key = output::printable(&String::from_utf8_lossy(&row.key));
                writeln!(output::stdout(), "{state}  {key}")?;
            }
        }
        progress.add(rows.len());
    }

    if planned > listed_max && listed_max > 0 {
        writeln!(output::stdout(), "and {} more; --dry-run lists all", planned - listed_max)?;
    }
    if progress.keys == 0 {
        let advice = "check the prefix, and name a moment before the deletion";
        return Err(Failure::Failed(format!("no such key existed at that moment; {advice}")));
    }
    Ok(counts)
}

impl Counts {
    /// Counts an earlier `row`. If it is to be written, returns the revision that its key has now,
    /// which is 0 for a missing one.
    fn classify(
        &mut self,
        row: &KeyValue,
        present: Option<KeyValue>,
        ended_leases: &BTreeSet<i64>,
        undelete: &Undelete,
    ) -> Option<i64> {
        match present {
            Some(present) if present.value == row.value && present.lease == row.lease => {
                self.unchanged += 1;
                None
            }
            _ if ended_leases.contains(&row.lease) => {
                self.lease_ended += 1;
                None
            }
            Some(present) => {
                self.changed += 1;
                undelete.overwrite.then_some(present.mod_revision)
            }
            None => {
                self.missing += 1;
                Some(0)
            }
        }
    }
}

fn print_survey(counts: &Counts, undelete: &Undelete) -> Result<(), Failure> {
    let changed = match undelete.overwrite {
        true => "Changed, and to be reverted",
        false => "Changed, and left so without --overwrite",
    };
    let mut out = output::stdout();
    writeln!(out, "Keys missing: {}", counts.missing)?;
    for (what, count) in [
        (changed, counts.changed),
        ("Left out, because their leases have ended", counts.lease_ended),
        ("Unchanged", counts.unchanged),
    ] {
        if count > 0 {
            writeln!(out, "{what}: {count}")?;
        }
    }
    Ok(())
}

/// Carries out the planned writes, in the order of their ranks.
async fn write(
    cluster: &mut Cluster<'_>,
    spool: &Spool,
    counts: &mut Counts,
) -> Result<(), Failure> {
    let mut progress = Progress::of("Wrote");
    while let mut puts = spool.take_planned()?
        && !puts.is_empty()
    {
        progress.add(puts.len());
        let is_denied =
            |failure: &Failure| failure.to_string() == ApiError::PermissionDenied.text();
        match write_batch(cluster, puts.clone(), counts).await {
            Err(failure) if is_denied(&failure) => {}
            result => {
                result.map_err(|failure| interrupted(failure, counts))?;
                continue;
            }
        }

        // One lease that also has a stranger's key must not keep the other keys from coming back.
        puts.sort_by_key(|put| put.row.lease);
        for puts in puts.chunk_by(|first, second| first.row.lease == second.row.lease) {
            match write_batch(cluster, puts.to_vec(), counts).await {
                Err(failure) if is_denied(&failure) && puts[0].row.lease == 0 => {
                    return Err(failure);
                }
                Err(failure) if is_denied(&failure) => counts.denied += puts.len() as u64,
                result => result.map_err(|failure| interrupted(failure, counts))?,
            }
        }
    }
    Ok(())
}

async fn write_batch(
    cluster: &mut Cluster<'_>,
    puts: Vec<GuardedPut>,
    counts: &mut Counts,
) -> Result<(), Failure> {
    let keys = puts.len();
    let written = cluster.put(puts).await?;
    counts.written += written as u64;
    counts.overtaken += (keys - written) as u64;
    Ok(())
}

fn interrupted(failure: Failure, counts: &Counts) -> Failure {
    let (failure, written) = (super::advice::add_to(failure), counts.written);
    Failure::Failed(format!(
        "{failure}; keys written so far: {written}; run this again for the rest"
    ))
}

/// Collects the first of `items` that fit into one transaction. `row` gives an item's key and
/// value.
fn batch<T, E>(
    items: impl Iterator<Item = Result<T, E>>,
    row: impl Fn(&T) -> &KeyValue,
) -> Result<Vec<T>, E> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for item in items.take(BATCH_KEYS_MAX) {
        let item = item?;
        // A guarded put has its key twice.
        bytes += 2 * row(&item).key.len() + row(&item).value.len();
        if bytes > BATCH_BYTES_MAX && !batch.is_empty() {
            break;
        }
        batch.push(item);
    }
    Ok(batch)
}
