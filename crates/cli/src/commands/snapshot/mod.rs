//! `snapshot`: saves, checks and restores snapshot files.

mod pipe;
pub(super) mod stored;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use jangada_etcd::proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use jangada_ops::backup::Retention;
use jangada_server::config::Invocation;
use jangada_server::etcd_file::{self, SnapshotFileError, SnapshotStatus};
use jangada_server::{Restoration, Restored};
use serde_json::json;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::endpoint::of_one_cluster;
use crate::arguments::{self, BackupKey, Format, SnapshotCommand, SnapshotFile, SnapshotRestore};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

/// The bytes written between syncs of the file. If the file is on a member's disk, the syncs of the
/// member's log queue behind ours, so unsynced data must not pile up.
const SYNC_BYTES: u64 = 4 << 20;

pub(crate) fn run(options: &arguments::Client, snapshot: &SnapshotFile) -> Result<(), Failure> {
    match &snapshot.command {
        SnapshotCommand::Save { file, key, keep, keep_daily } => {
            let daily = *keep_daily as usize;
            save(options, file, key, keep.map(|last| Retention { last: last as usize, daily }))
        }
        SnapshotCommand::List { folder, key } => stored::list(options, folder, key),
        SnapshotCommand::Status { file, to, key } => {
            status(options, &stored::fetch(file, *to, key)?.path)
        }
        SnapshotCommand::Restore(what) => restore(options, what),
    }
}

/// A snapshot that has been received completely.
pub(crate) struct Saved {
    endpoint: String,
    /// The storage version that the member reports; empty before etcd 3.6.
    pub(crate) version: String,
    bytes: u64,
}

/// Saves a snapshot and prints where it is. A file gets its final name only when it is complete.
fn save(
    options: &arguments::Client,
    path: &Path,
    key: &BackupKey,
    retention: Option<Retention>,
) -> Result<(), Failure> {
    let repository = stored::repository_of(path, key)?;
    let is_directory = repository.as_ref().is_some_and(|it| it.location().object().is_none());
    if retention.is_some() && !is_directory {
        return Err(Failure::Usage("--keep needs a directory of backups, which ends in /".into()));
    }

    let (saved, revision, path) = match repository {
        Some(repository) => stored::save(options, &repository, retention)?,
        None => match save_within(options, path, None)? {
            Some((saved, revision)) => (saved, revision, path.display().to_string()),
            None => return Ok(()),
        },
    };
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "endpoint": saved.endpoint,
            "path": path,
            "version": saved.version,
            "size": saved.bytes,
            "revision": revision,
        }))?,
        Format::Simple | Format::Table => {
            let mut out = output::stdout();
            writeln!(out, "Snapshot saved at {path}")?;
            writeln!(out, "Revision {revision} from {}", saved.endpoint)?;
            if !saved.version.is_empty() {
                writeln!(out, "Server version {}", saved.version)?;
            }
        }
    }
    Ok(())
}

/// Saves a snapshot, and returns it with its revision. `limit` bounds the whole transfer.
///
/// Returns `None` if `path` is a pipe. Standard output may then hold the snapshot, so the caller
/// must print nothing there.
pub(crate) fn save_within(
    options: &arguments::Client,
    path: &Path,
    limit: Option<Duration>,
) -> Result<Option<(Saved, i64)>, Failure> {
    if let Some(pipe) = pipe::open(path)? {
        let send = async |endpoint: &str, stream| {
            pipe::receive(endpoint, stream, options.timeout, &pipe).await
        };
        let saved = Client::block_on(within(limit, receive_from_any(options, send)))?;
        tell!("Snapshot of {} bytes from {} written and verified", saved.bytes, saved.endpoint);
        return Ok(None);
    }
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    let mut file = open_exclusive(&part)?;
    let write = async |endpoint: &str, stream| {
        receive(endpoint, stream, options.timeout, &mut file, &part).await
    };
    let saved = Client::block_on(within(limit, receive_from_any(options, write)));
    let finished = saved.and_then(|saved| {
        std::fs::rename(&part, path).map_err(|error| unwritable(path, &error))?;
        Ok(Some(saved))
    });
    finished.inspect_err(|_| drop(std::fs::remove_file(&part)))
}

async fn within<T>(
    limit: Option<Duration>,
    transfer: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let Some(limit) = limit else { return transfer.await };
    let late = |_| Failure::Failed("context deadline exceeded".to_owned());
    tokio::time::timeout(limit, transfer).await.map_err(late)?
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("{} cannot be written: {error}", path.display()))
}

/// Opens the temporary file, and locks it against another save to the same name.
fn open_exclusive(part: &Path) -> Result<File, Failure> {
    // Only the owner may read the file, because it contains password hashes.
    let opened = File::options().write(true).create(true).truncate(false).mode(0o600).open(part);
    let file = opened.map_err(|error| unwritable(part, &error))?;
    // A file system without locks must not prevent backups.
    let is_busy = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The other save may have given the file its final name before it released the lock.
    let inode = |found: io::Result<std::fs::Metadata>| found.ok().map(|found| found.ino());
    if is_busy || inode(file.metadata()) != inode(part.metadata()) {
        let part = part.display();
        return Err(Failure::Failed(format!("another 'snapshot save' is writing {part}")));
    }
    Ok(file)
}

/// The endpoints, silent ones last. Fails if they belong to different clusters: a server that was
/// reinstalled would supply an empty snapshot.
async fn sources(options: &arguments::Client) -> Result<Vec<String>, Failure> {
    let endpoints = options.endpoints();
    if endpoints.len() < 2 {
        return Ok(endpoints);
    }
    // Each has its own login, because another cluster has other tokens.
    let ask = async |endpoint: &String| super::status::ask(&Client::new(options), endpoint).await;
    let mut answers = futures_util::future::join_all(endpoints.iter().map(ask)).await;
    of_one_cluster(&answers, |status| status.header)?;
    answers.sort_by_key(|(_, answer)| answer.is_err());
    Ok(answers.into_iter().map(|(endpoint, _)| endpoint).collect())
}

/// Passes the members' streams to `receive` in turn, for as long as it fails with
/// [`Failure::Unanswered`]. A member without a leader may be far behind, so it comes last.
async fn receive_from_any<T>(
    options: &arguments::Client,
    mut receive: impl AsyncFnMut(&str, Streaming<SnapshotResponse>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let client = Client::new(options);
    let mut left: VecDeque<_> =
        sources(options).await?.into_iter().map(|source| (source, true)).collect();
    let mut problems = Vec::new();
    while let Some((endpoint, needs_leader)) = left.pop_front() {
        let begun = client.ask(&endpoint, async |channel| {
            let mut request = Request::new(SnapshotRequest {});
            if needs_leader {
                request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            }
            Ok(MaintenanceClient::new(channel).snapshot(request).await?.into_inner())
        });
        let received = match begun.await {
            Ok(stream) => receive(&endpoint, stream).await,
            Err(_) if needs_leader => {
                left.push_back((endpoint, false));
                continue;
            }
            Err(problem) => Err(Failure::Unanswered(problem)),
        };
        match received {
            Ok(saved) => {
                problems.iter().for_each(|problem| tell!("{problem}; used {endpoint} instead"));
                if !needs_leader {
                    tell!("{endpoint} had no leader; the snapshot may lack recent writes");
                }
                return Ok(saved);
            }
            Err(Failure::Unanswered(problem)) => problems.push(format!("{endpoint}: {problem}")),
            Err(failure) => return Err(failure),
        }
    }
    let problems = problems.join("; ");
    Err(Failure::Failed(format!("no member has answered with a snapshot ({problems})")))
}

/// Writes one member's stream to `file` and verifies it. Returns the snapshot with its revision.
/// Fails with [`Failure::Unanswered`] if another member may succeed.
async fn receive(
    endpoint: &str,
    mut stream: Streaming<SnapshotResponse>,
    silence: Duration,
    file: &mut File,
    path: &Path,
) -> Result<(Saved, i64), Failure> {
    let failed = |problem: &str| Failure::Unanswered(problem.to_owned());
    file.set_len(0).and_then(|()| file.rewind()).map_err(|error| unwritable(path, &error))?;
    let silent = || failed(&format!("silent for {:.1} s; see --timeout", silence.as_secs_f64()));
    let (written, syncer) = start_syncer(file).map_err(|error| unwritable(path, &error))?;
    let received = async move {
        let (mut version, mut bytes) = (String::new(), 0);
        loop {
            let message = tokio::time::timeout(silence, stream.message()).await;
            let message =
                message.map_err(|_| silent())?.map_err(|status| failed(status.message()))?;
            let Some(message) = message else { break };
            file.write_all(&message.blob).map_err(|error| unwritable(path, &error))?;
            if bytes % SYNC_BYTES + message.blob.len() as u64 >= SYNC_BYTES {
                _ = written.try_send(());
            }
            bytes += message.blob.len() as u64;
            version = message.version;
        }
        if bytes % 512 != 32 {
            return Err(failed("the snapshot ended before its checksum came; try again"));
        }
        Ok(Saved { endpoint: endpoint.to_owned(), version, bytes })
    };
    let verified = received.await.and_then(|saved| match etcd_file::status(path) {
        Ok(status) => Ok((saved, status.revision)),
        Err(error) => Err(failed(&error.to_string())),
    });
    syncer.join().expect("a sync does not panic").map_err(|error| unwritable(path, &error))?;
    verified
}

/// Starts a thread that syncs the file on request, and once more when the sender is dropped. The
/// disk thus works while the file is being received and verified.
fn start_syncer(file: &File) -> io::Result<(SyncSender<()>, JoinHandle<io::Result<()>>)> {
    let (file, (sender, written)) = (file.try_clone()?, mpsc::sync_channel(1));
    let sync = move || written.iter().try_for_each(|()| file.sync_data()).and(file.sync_all());
    Ok((sender, std::thread::Builder::new().spawn(sync)?))
}

/// Rejects the files that operators mistake for snapshots, and says what they are.
pub(crate) fn check_kind(path: &Path) -> Result<(), Failure> {
    let mut start = [0; 4];
    // The caller opens the file again, and reports errors.
    let _ = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    let problem = match &start {
        _ if path.is_dir() => {
            "is a directory; name a file that 'snapshot save' has written, or end the path in /"
        }
        [0x1f, 0x8b, ..] => "is compressed; unpack it with gunzip first",
        b"age-" => "is encrypted; name its key with --backup-key-file",
        b"redb" => {
            "is the store of a Jangada member, not a snapshot: unlike etcd's, its member/snap/db \
             is no backup, since it lacks the large values and the latest writes; back up with \
             'jangada snapshot save'; to recover from a whole data directory, run 'jangada \
             recover'"
        }
        _ => return Ok(()),
    };
    Err(Failure::Failed(format!("{} {problem}", path.display())))
}

fn status(options: &arguments::Client, path: &Path) -> Result<(), Failure> {
    check_kind(path)?;
    let figures = etcd_file::status(path)?;
    let SnapshotStatus { hash, revision, total_keys, total_bytes, .. } = figures;
    let row = vec![
        format!("{hash:x}"),
        revision.to_string(),
        total_keys.to_string(),
        output::bytes_text(total_bytes),
    ];
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => writeln!(output::stdout(), "{}", row.join(", "))?,
        Format::Table => {
            output::print_table(&["hash", "revision", "total keys", "total size"], &[row])?;
        }
        Format::Json => output::print_json(&json!({
            "hash": hash,
            "revision": revision,
            "totalKey": total_keys,
            "totalSize": total_bytes,
        }))?,
    }
    Ok(())
}

/// Makes the data directory, and also returns its path.
pub(crate) fn restore_directory(what: &SnapshotRestore) -> Result<(Restored, String), Failure> {
    if what.mark_compacted && what.bump_revision == Some(0) {
        return Err(Failure::Usage(
            "--mark-compacted goes with a --bump-revision above 0".to_owned(),
        ));
    }
    let file = stored::fetch(&what.file, what.to, &what.key)?;
    check_kind(&file.path)?;
    // Uses the server's parser, so that the options mean the same.
    let flag = |name: &str, value: &OsString| {
        let mut word = OsString::from(format!("--{name}="));
        word.push(value);
        word
    };
    let path = |path: &PathBuf| path.clone().into_os_string();
    let text = |text: &String| OsString::from(text);
    let given = [
        ("name", Some(text(&what.name))),
        ("data-dir", what.data_dir.as_ref().map(path)),
        ("wal-dir", what.wal_dir.as_ref().map(path)),
        ("initial-cluster", what.initial_cluster.as_ref().map(text)),
        ("initial-cluster-token", Some(text(&what.initial_cluster_token))),
        ("initial-advertise-peer-urls", own_peer_urls(what).map(OsString::from)),
    ];
    let words = given.iter().filter_map(|(name, value)| Some(flag(name, value.as_ref()?)));
    let Invocation::Serve(config) = Invocation::parse(words, [])? else {
        unreachable!("none of these flags asks for a text")
    };
    let restored = jangada_server::restore(
        &config,
        &Restoration {
            snapshot: file.path.clone(),
            skip_hash_check: what.skip_hash_check,
            bump_revision: if what.standby { Some(0) } else { what.bump_revision },
            revision_min: file.plan.revision_min(jangada_ops::timestamp::unix_ms()),
            standby: what.standby,
        },
    )?;
    if restored.leases_recreated > 0 {
        tell!(
            "{} leases are missing in the snapshot; their keys received new ones with the longest \
             TTL",
            restored.leases_recreated
        );
    }
    Ok((restored, config.data_dir.display().to_string()))
}

fn restore(options: &arguments::Client, what: &SnapshotRestore) -> Result<(), Failure> {
    let (restored, data_dir) = restore_directory(what)?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "member_id": restored.member_id,
            "cluster_id": restored.cluster_id,
            "revision": restored.revision,
            "rows": restored.rows,
            "dataDir": data_dir,
        }))?,
        Format::Simple | Format::Table => writeln!(
            output::stdout(),
            "Restored revision {} into {data_dir}, for member {:x} of cluster {:x}",
            restored.revision,
            restored.member_id,
            restored.cluster_id
        )?,
    }
    Ok(())
}

/// Without the flag, the member has the URLs that the list gives its name. If the list lacks the
/// name, the server's parser says so.
fn own_peer_urls(what: &SnapshotRestore) -> Option<String> {
    what.initial_advertise_peer_urls.clone().or_else(|| {
        let members = what.initial_cluster.as_ref()?.split(',');
        let members = members.filter_map(|member| member.trim().split_once('='));
        let urls: Vec<&str> =
            members.filter(|(name, _)| *name == what.name).map(|(_, url)| url).collect();
        (!urls.is_empty()).then(|| urls.join(","))
    })
}

impl From<SnapshotFileError> for Failure {
    fn from(error: SnapshotFileError) -> Failure {
        match error {
            SnapshotFileError::Config(error) => error.into(),
            error => Failure::Failed(error.to_string()),
        }
    }
}
