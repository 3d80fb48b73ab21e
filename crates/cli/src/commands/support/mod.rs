//! `support`: collects the facts for a bug report in one JSON file.
//!
//! Invariants:
//! 1. A part that fails becomes an error in the report: broken clusters need the report most.
//! 2. The command reads no stored key, and no file in a data directory.
//! 3. Settings and logs enter the report only through [`redact`].

mod redact;

use std::collections::VecDeque;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde_json::{Map, Value, json};

use super::{alarm, member, status};
use crate::arguments::{self, Format, Support};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

/// About a megabyte of a log, which keeps the report small enough to attach.
const LOG_LINES_MAX: usize = 5000;
/// Bounds the memory if a file is not a log. Longer lines are omitted.
const LINE_BYTES_MAX: u64 = 16 * 1024;
/// Far more than a data directory has. Bounds the report if the path names another directory.
const FILES_MAX: usize = 2000;
/// The kernel's view of what slows a member down.
const HOST_FILES: [&str; 7] = [
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/diskstats",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
];

/// Writes the report, and prints what it lacks.
pub(crate) fn run(options: &arguments::Client, support: &Support) -> Result<(), Failure> {
    let path = support.file.display().to_string();
    let unwritable =
        |error| Failure::Failed(format!("{path} cannot be written: {error}; name another file"));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&support.file);
    let mut file = file.map_err(unwritable)?;

    let mut missing = Missing::default();
    let mut report = Client::block_on(cluster(options, support, &mut missing));
    report["version"] = json!(env!("CARGO_PKG_VERSION"));
    report["unix_time"] = json!(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    report["host"] = host();
    for log in &support.log {
        report["logs"][log.display().to_string()] = missing.note(log.display(), log_tail(log));
    }
    if let Some(file) = &support.env_file {
        let variables = jangada_text::read(file).map(|text| redact::variables(&text));
        report["variables"] = missing.note(file.display(), variables);
    }
    if let Some(directory) = &support.data_dir {
        report["data_dir"] = missing.note(directory.display(), listing(directory));
    }
    file.write_all(format!("{report:#}\n").as_bytes()).map_err(unwritable)?;

    if options.output == Some(Format::Json) {
        return Ok(output::print_json(&json!({"path": path, "missing": missing.0}))?);
    }
    for problem in &missing.0 {
        tell!("not collected: {problem}");
    }
    Ok(writeln!(output::stdout(), "Report saved at {path}; read it before you share it")?)
}

/// The parts that could not be collected, each with its error.
#[derive(Default)]
struct Missing(Vec<String>);

impl Missing {
    /// Returns the part, or its error in its place.
    fn note(&mut self, name: impl Display, part: Result<Value, impl Display>) -> Value {
        part.unwrap_or_else(|error| {
            self.0.push(format!("{name}: {error}"));
            json!({"error": error.to_string()})
        })
    }
}

async fn cluster(options: &arguments::Client, support: &Support, missing: &mut Missing) -> Value {
    let client = Client::new(options);
    let members = client.applied_members().await.map(|listed| listed.members);
    let known = members.as_deref().unwrap_or_default();
    let names = status::Names::of(known);
    let mut endpoints = client.endpoints().to_vec();
    if support.cluster {
        endpoints.extend(known.iter().flat_map(|member| member.client_ur_ls.clone()));
    }
    endpoints.sort();
    endpoints.dedup();

    let members = members.map(|members| members.iter().map(member::member_json).collect());
    // A client of its own, since the member list may have used up the time limit.
    let alarms = alarm::list(&Client::new(options)).await.map(|listed| {
        let alarms = listed.alarms.iter();
        alarms.map(|a| json!({"memberID": a.member_id, "alarm": a.alarm().as_str_name()})).collect()
    });
    let mut report = json!({
        "members": missing.note("members", members),
        "alarms": missing.note("alarms", alarms),
    });
    for endpoint in endpoints {
        let mut add = |name: &str, part: Result<Value, String>| {
            report["endpoints"][&endpoint][name] = missing.note(format!("{endpoint} {name}"), part);
        };
        // Concurrent, so that a silent member costs one timeout.
        let ((_, status), ready, variables, metrics) = tokio::join!(
            status::ask(&client, &endpoint),
            client.get(&endpoint, "/readyz?verbose"),
            client.get(&endpoint, "/debug/vars"),
            client.get(&endpoint, "/metrics"),
        );
        let status = status.map(|status| (endpoint.clone(), Ok(status)));
        add("status", status.map(|answer| status::row_json(&answer, &names)));
        add("health", ready.map(|text| text.lines().collect()));
        add("flags", variables.and_then(|text| flags(&text)));
        add("metrics", metrics.map(|text| text.lines().filter(|l| !l.starts_with('#')).collect()));
    }
    report
}

/// The command line in a response of `/debug/vars`.
fn flags(variables: &str) -> Result<Value, String> {
    let variables: Value = serde_json::from_str(variables).unwrap_or_default();
    let words = variables["cmdline"].as_array().ok_or("/debug/vars has no command line")?;
    Ok(redact::flags(words.iter().filter_map(Value::as_str)))
}

/// Describes the host of this command, which need not be a member's.
fn host() -> Value {
    let cores = std::thread::available_parallelism().ok();
    let mut host = json!({"architecture": std::env::consts::ARCH, "cores": cores});
    for path in HOST_FILES {
        // Not every kernel has all of them.
        if let Ok(text) = jangada_text::read(path.as_ref()) {
            host[path] = text.lines().collect();
        }
    }
    host
}

fn log_tail(path: &Path) -> io::Result<Value> {
    let mut log: Box<dyn BufRead> = match path == Path::new("-") {
        true => Box::new(io::stdin().lock()),
        false => Box::new(BufReader::new(File::open(path)?)),
    };
    let (mut tail, mut line) = (VecDeque::new(), Vec::new());
    while log.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 {
        if tail.len() == LOG_LINES_MAX {
            tail.pop_front();
        }
        tail.push_back(std::mem::take(&mut line));
    }
    let lines: Vec<_> = tail.iter().filter_map(|line| redact::log_line(line)).collect();
    if lines.is_empty() {
        return Err(io::Error::other("it has no JSON lines; give journalctl the option '-o cat'"));
    }
    Ok(json!({"omitted_lines": tail.len() - lines.len(), "lines": lines}))
}

/// The files below a directory, and the space on its file system.
fn listing(root: &Path) -> io::Result<Value> {
    let (mut files, mut directories) = (Map::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)?.take(FILES_MAX - files.len()) {
            let path = entry?.path();
            // A running member removes log segments at any time.
            let Ok(file) = path.symlink_metadata() else { continue };
            let facts = json!({
                "bytes": file.len(),
                "mode": format!("{:o}", file.mode()),
                "owner": file.uid(),
                "modified": file.mtime(),
            });
            files.insert(path.display().to_string(), facts);
            if file.is_dir() {
                directories.push(path);
            }
        }
    }
    let space = rustix::fs::statvfs(root)?;
    Ok(json!({
        "is_truncated": files.len() == FILES_MAX,
        "files": files,
        "disk_bytes": space.f_blocks.saturating_mul(space.f_frsize),
        "disk_free_bytes": space.f_bavail.saturating_mul(space.f_frsize),
    }))
}
