//! `check perf` and `check datascale`.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;

use super::exit::{BAD_FEATURE, Exit, INVALID_INPUT};
use super::session::Session;
use super::syntax::{Command, Flag, Kind, Line};
use crate::arguments::{CheckPerf, PerfLoad};
use crate::client::Client;
use crate::commands::check::{DEVIATION_MAX, Extent, Load, RATE_PART_MIN, SLOWEST_MAX, Statistics};
use crate::commands::kv::range;
use crate::output;

const AUTO_COMPACT: Flag = Flag::switch("auto-compact", "compact the history afterwards");
const AUTO_DEFRAG: Flag = Flag::switch("auto-defrag", "defragment the endpoints afterwards");
const LOAD: Flag = Flag::new("load", Kind::Text, "size of the load: s, m, l or xl").or("s");
const PREFIX: Flag = Flag::new("prefix", Kind::Text, "prefix of the keys");

pub(super) const CHECK: Command = Command::group(
    "check",
    "Measure the cluster under a load of writes",
    &[
        Command::new("datascale", "", "Measure the memory that keys take", datascale)
            .with_flags(&[AUTO_COMPACT, AUTO_DEFRAG, LOAD, PREFIX.or("/etcdctl-check-datascale/")]),
        Command::new("perf", "", "Check that the cluster keeps up for a minute", perf)
            .with_flags(&[AUTO_COMPACT, AUTO_DEFRAG, LOAD, PREFIX.or("/etcdctl-check-perf/")]),
    ],
);

/// The length of `check perf`. This and the following figures are etcdctl's.
const PERF_DURATION: Duration = Duration::from_secs(60);
const DATASCALE_KEY_BYTES: usize = 512;
const DATASCALE_VALUE_BYTES: usize = 512;
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);

const MEMORY_METRIC: &str = "process_resident_memory_bytes";

fn size_of_load(line: &Line) -> Result<PerfLoad, Exit> {
    match line.text("load").as_str() {
        "s" | "small" => Ok(PerfLoad::S),
        "m" | "medium" => Ok(PerfLoad::M),
        "l" | "large" => Ok(PerfLoad::L),
        "xl" | "xLarge" => Ok(PerfLoad::Xl),
        other => Err(Exit::new(BAD_FEATURE, format!("unknown load option {other}"))),
    }
}

fn perf(line: &Line) -> Result<(), Exit> {
    let perf = CheckPerf {
        load: size_of_load(line)?,
        prefix: line.text("prefix"),
        duration: PERF_DURATION,
    };
    let (load, rate) = Load::of_perf(&perf);
    let session = Session::open(line)?.within(CLEAN_UP_TIMEOUT);
    require_no_keys(&session, |command| format!("'{command}'"))?;
    let begin = Instant::now();
    let statistics = write(&session, load)?;
    let reached = statistics.done as f64 / begin.elapsed().as_secs_f64();
    clean_up(&session)?;

    let mut out = output::stdout();
    print_errors(&statistics)?;
    let throughput = format!("{} writes/s", reached as u64 + 1);
    let (slowest, deviation) = (statistics.slowest, statistics.deviation());
    let verdicts = [
        (
            reached > RATE_PART_MIN * f64::from(rate),
            format!("PASS: Throughput is {throughput}"),
            format!("FAIL: Throughput too low: {throughput}"),
        ),
        (
            slowest <= SLOWEST_MAX,
            format!("PASS: Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        ),
        (
            deviation <= DEVIATION_MAX,
            format!("PASS: Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        ),
    ];
    for (passes, good, bad) in &verdicts {
        writeln!(out, "{}", if *passes { good } else { bad })?;
    }
    if statistics.failed > 0 || verdicts.iter().any(|(passes, ..)| !passes) {
        writeln!(out, "FAIL")?;
        return Err(Exit::already_reported());
    }
    Ok(writeln!(out, "PASS")?)
}

fn datascale(line: &Line) -> Result<(), Exit> {
    let (keys, clients) = match size_of_load(line)? {
        PerfLoad::S => (10_000, 50),
        PerfLoad::M => (100_000, 200),
        PerfLoad::L => (1_000_000, 500),
        PerfLoad::Xl => (3_000_000, 1000),
    };
    let (key_bytes, value_bytes) = (DATASCALE_KEY_BYTES, DATASCALE_VALUE_BYTES);
    let prefix = line.text("prefix");
    let load = Load { prefix, clients, key_bytes, value_bytes, extent: Extent::Count(keys) };
    let session = Session::open(line)?.within(CLEAN_UP_TIMEOUT);
    require_no_keys(&session, |command| command)?;
    let before = resident_bytes(&session, "before")?;
    writeln!(
        output::stdout(),
        "Start data scale check for work load [{keys} key-value pairs, {} bytes per key-value, \
         {clients} concurrent clients].",
        key_bytes + value_bytes
    )?;
    let statistics = write(&session, load)?;
    let after = resident_bytes(&session, "after");
    clean_up(&session)?;
    let mebibytes = (after? - before) / f64::from(1 << 20);
    if statistics.failed > 0 {
        print_errors(&statistics)?;
        return Err(Exit::already_reported());
    }
    Ok(writeln!(output::stdout(), "PASS: Approximate system memory used : {mebibytes:.2} MB.")?)
}

/// The prefix is deleted at the end, so it must start empty. `quote` marks the advised command.
fn require_no_keys(session: &Session, quote: fn(String) -> String) -> Result<(), Exit> {
    let (key, range_end) = range(session.line.value("prefix"), None, true, false)?;
    let request = pb::RangeRequest { key, range_end, limit: 1, ..pb::RangeRequest::default() };
    let found: pb::RangeResponse = session.call(Method::Range, request)?;
    if found.kvs.is_empty() {
        return Ok(());
    }
    let prefix = session.line.text("prefix");
    let command = quote(format!("etcdctl del --prefix {prefix}"));
    Err(Exit::new(
        INVALID_INPUT,
        format!("prefix {prefix:?} has keys. Delete with {command} first"),
    ))
}

/// Writes the load. Ctrl-C ends it early, and deletes its keys.
fn write(session: &Session, load: Load) -> Result<Statistics, Exit> {
    let statistics = Client::block_on(async {
        let mut channels = Vec::new();
        for round in 0..load.connections().max(session.options.endpoints.len()) {
            channels.push(session.connect(round).await?);
        }
        tokio::select! {
            statistics = load.write(&channels) => Ok::<_, Exit>(Some(statistics)),
            _ = tokio::signal::ctrl_c() => Ok(None),
        }
    })?;
    match statistics {
        Some(statistics) => Ok(statistics),
        None => delete_keys(session).and(Err(Exit::error("context canceled"))),
    }
}

/// Returns the revision of the deletion.
fn delete_keys(session: &Session) -> Result<i64, Exit> {
    let (key, range_end) = range(session.line.value("prefix"), None, true, false)?;
    let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    let deleted: pb::DeleteRangeResponse = session.call(Method::DeleteRange, request)?;
    Ok(deleted.header.unwrap_or_default().revision)
}

fn clean_up(session: &Session) -> Result<(), Exit> {
    let (revision, mut out) = (delete_keys(session)?, output::stdout());
    if session.line.is_on("auto-compact") {
        writeln!(out, "Compacting with revision {revision}")?;
        let request = pb::CompactionRequest { revision, physical: true };
        let _: pb::CompactionResponse = session.call(Method::Compact, request)?;
        writeln!(out, "Compacted with revision {revision}")?;
    }
    if session.line.is_on("auto-defrag") {
        for endpoint in &session.options.endpoints {
            writeln!(out, "Defragmenting {endpoint:?}")?;
            let _: pb::DefragmentResponse =
                session.at(endpoint).call(Method::Defragment, pb::DefragmentRequest {})?;
            writeln!(out, "Defragmented {endpoint:?}")?;
        }
    }
    Ok(())
}

fn print_errors(statistics: &Statistics) -> io::Result<()> {
    let mut out = output::stdout();
    if statistics.failed > 0 {
        writeln!(out, "FAIL: too many errors")?;
    }
    statistics
        .errors
        .iter()
        .try_for_each(|(text, count)| writeln!(out, "FAIL: ERROR({text}) -> {count}"))
}

/// The memory of the first endpoint. `moment` is "before" or "after" the load.
fn resident_bytes(session: &Session, moment: &str) -> Result<f64, Exit> {
    let client = Client::new(&session.options);
    let metrics = Client::block_on(client.get(&session.options.endpoints[0], "/metrics"));
    let sample = |line: &str| line.strip_prefix(MEMORY_METRIC)?.trim().parse().ok();
    let problem = match metrics.map(|text| text.lines().find_map(sample)) {
        Ok(Some(bytes)) => return Ok(bytes),
        Ok(None) => format!("could not find: {MEMORY_METRIC}"),
        Err(error) => format!("fetch error: {error}"),
    };
    let verdict = format!("FAIL: Could not read {MEMORY_METRIC} {moment} the put operations.");
    writeln!(output::stdout(), "{problem}\n{verdict}")?;
    Err(Exit::already_reported())
}
