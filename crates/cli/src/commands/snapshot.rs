//! `snapshot`: saves, checks and restores snapshot files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jangada_server::Restoration;
use jangada_server::config::Invocation;
use jangada_server::etcd_file::{self, SnapshotFileError, SnapshotStatus};
use jangada_server::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use jangada_server::proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use serde_json::json;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use crate::arguments::{self, Format, SnapshotCommand, SnapshotFile, SnapshotRestore};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client, snapshot: &SnapshotFile) -> Result<(), Failure> {
    match &snapshot.command {
        SnapshotCommand::Save { file } => save(options, file),
        SnapshotCommand::Status { file } => status(options, file),
        SnapshotCommand::Restore(what) => restore(options, what),
    }
}

struct Saved {
    endpoint: String,
    version: String,
    bytes: u64,
}

/// Writes to a temporary file, which gets its final name only when it is complete.
fn save(options: &arguments::Client, path: &Path) -> Result<(), Failure> {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    let client = Client::new(options);
    let saved = Client::block_on(receive(&client, options.timeout, &part));
    let finished = saved.and_then(|saved| {
        // The checksum at the end shows whether the file is complete.
        etcd_file::status(&part)?;
        std::fs::rename(&part, path).map_err(|error| unwritable(path, &error))?;
        Ok(saved)
    });
    let saved = finished.inspect_err(|_| drop(std::fs::remove_file(&part)))?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "endpoint": saved.endpoint,
            "path": path.display().to_string(),
            "version": saved.version,
            "size": saved.bytes,
        }))?,
        Format::Simple | Format::Table => {
            let mut out = io::stdout().lock();
            writeln!(out, "Snapshot saved at {}", path.display())?;
            if !saved.version.is_empty() {
                writeln!(out, "Server version {}", saved.version)?;
            }
        }
    }
    Ok(())
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("{} cannot be written: {error}", path.display()))
}

/// Starts the snapshot at the first member that sends one. A member without a leader may be far
/// behind, so it is the last resort.
async fn begin(client: &Client) -> Result<(String, Streaming<SnapshotResponse>), Failure> {
    let mut problems = BTreeMap::new();
    for needs_leader in [true, false] {
        for endpoint in client.endpoints() {
            let begun = client.ask(endpoint, async |channel| {
                let mut request = Request::new(SnapshotRequest {});
                if needs_leader {
                    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
                }
                MaintenanceClient::new(channel).snapshot(request).await
            });
            match begun.await {
                Ok(stream) => {
                    if !needs_leader {
                        tell!("{endpoint} had no leader; the snapshot may lack recent writes");
                    }
                    return Ok((endpoint.clone(), stream.into_inner()));
                }
                Err(problem) => problems.insert(endpoint, format!("{endpoint}: {problem}")),
            };
        }
    }
    let problems = Vec::from_iter(problems.into_values()).join("; ");
    Err(Failure::Failed(format!("no member has answered with a snapshot ({problems})")))
}

async fn receive(client: &Client, silence: Duration, path: &Path) -> Result<Saved, Failure> {
    let (endpoint, mut stream) = begin(client).await?;
    let failed = |problem: &str| Failure::Failed(format!("{endpoint}: {problem}"));
    // Only the owner may read the file, because it contains password hashes.
    let created = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut file = created.map_err(|error| unwritable(path, &error))?;
    let silent = || failed(&format!("silent for {:.1} s; see --timeout", silence.as_secs_f64()));
    let (mut version, mut bytes) = (String::new(), 0);
    loop {
        let message = tokio::time::timeout(silence, stream.message()).await;
        let message = message.map_err(|_| silent())?.map_err(|status| failed(status.message()))?;
        let Some(message) = message else { break };
        file.write_all(&message.blob).map_err(|error| unwritable(path, &error))?;
        bytes += message.blob.len() as u64;
        version = message.version;
    }
    file.sync_all().map_err(|error| unwritable(path, &error))?;
    if bytes % 512 != 32 {
        return Err(failed("the snapshot ended before its checksum came; try again"));
    }
    Ok(Saved { endpoint, version, bytes })
}

fn status(options: &arguments::Client, path: &Path) -> Result<(), Failure> {
    let figures = etcd_file::status(path)?;
    let SnapshotStatus { hash, revision, total_keys, total_bytes } = figures;
    let row = vec![
        format!("{hash:x}"),
        revision.to_string(),
        total_keys.to_string(),
        output::bytes_text(total_bytes),
    ];
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => writeln!(io::stdout().lock(), "{}", row.join(", "))?,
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

fn restore(options: &arguments::Client, what: &SnapshotRestore) -> Result<(), Failure> {
    if what.mark_compacted && what.bump_revision == 0 {
        return Err(Failure::Usage(
            "--mark-compacted goes with a --bump-revision above 0".to_owned(),
        ));
    }
    // Passes the options to the server's own parser, so that they mean the same in both.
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
        ("initial-advertise-peer-urls", Some(text(&what.initial_advertise_peer_urls))),
    ];
    let words = given.iter().filter_map(|(name, value)| Some(flag(name, value.as_ref()?)));
    let Invocation::Serve(config) = Invocation::parse(words, [])? else {
        unreachable!("none of these flags asks for a text")
    };
    let restored = jangada_server::restore(
        &config,
        &Restoration {
            snapshot: what.file.clone(),
            skip_hash_check: what.skip_hash_check,
            bump_revision: if what.standby { 0 } else { what.bump_revision },
            standby: what.standby,
        },
    )?;
    if 0 < restored.leases_recreated {
        tell!(
            "{} leases are missing in the snapshot; their keys received new ones with the longest \
             TTL",
            restored.leases_recreated
        );
    }
    let data_dir = config.data_dir.display().to_string();
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "member_id": restored.member_id,
            "cluster_id": restored.cluster_id,
            "revision": restored.revision,
            "rows": restored.rows,
            "dataDir": data_dir,
        }))?,
        Format::Simple | Format::Table => writeln!(
            io::stdout().lock(),
            "Restored revision {} into {data_dir}, for member {:x} of cluster {:x}",
            restored.revision,
            restored.member_id,
            restored.cluster_id
        )?,
    }
    Ok(())
}

impl From<SnapshotFileError> for Failure {
    fn from(error: SnapshotFileError) -> Failure {
        match error {
            SnapshotFileError::Config(error) => error.into(),
            error => Failure::Failed(error.to_string()),
        }
    }
}
