//! Many Raft groups on three host processes, which run on Jangada or on dragonboat.
//!
//! Each host has a member of every group, and runs the clients of the groups that it leads. Only
//! `shards` has a client protocol, but the hosts' CPU time always includes that of the clients.
//! This module only sends the hosts requests, and reads from `/proc` what they use.

mod host;
mod processes;
mod protocol;
mod shards;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cluster::Workspace;
use crate::error::BenchError;
use crate::latency::Recorder;
use crate::process;
pub(crate) use host::{HostSettings, run_host};
use processes::{HostProcess, Hosts};
use protocol::{Load, Reply, Request};
pub(crate) use shards::run_shard_host;

/// The size of a command in bytes.
const COMMAND_BYTES: usize = 128;
/// The groups that keep writing while the log is filled. All others are idle.
pub(crate) const BUSY_GROUPS: usize = 10;
/// The clients that fill the log, and the size of their commands. Small commands would take an hour
/// for what the disk writes in minutes.
const BULK_CLIENTS: usize = 80;
const BULK_COMMAND_BYTES: usize = 16 << 10;
/// The directory of a Jangada host's log, within its data directory.
const LOG_DIRECTORY: &str = "log";
/// The interval at which leaders and the size of the log are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Leaders count as settled once none has moved for this long. Hosts balance their leaders every
/// two seconds, so a shorter time could fall between two plans.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
/// The longest wait for that. Hosts that are overloaded by their heartbeats never settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const MIB: f64 = (1 << 20) as f64;

/// The figures of one run, each with its name and unit.
type Figures = Vec<(&'static str, f64)>;

/// What runs the hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program<'a> {
    /// This program, with inline state machines.
    Jangada,
    /// This program, with state machines on workers.
    JangadaOnWorkers,
    /// This program, as a sharded service with its client.
    Shards,
    /// A build of `lab/bench/dragonboat`.
    Dragonboat(&'a Path),
}

/// The settings of one run.
pub(crate) struct Settings {
    /// The number of groups, not counting Jangada's root group.
    pub(crate) groups: usize,
    /// The clients of all hosts together.
    pub(crate) clients: usize,
    /// How long idle hosts and the load are each measured.
    pub(crate) window: Duration,
    /// The time limit of each step.
    pub(crate) patience: Duration,
    pub(crate) base_port: u16,
}

impl Settings {
    /// The usual clients, on all groups from this one on.
    fn load_from(&self, first_group: usize) -> Load {
        let (clients, groups) = (self.clients, self.groups - first_group);
        Load { clients, first_group, groups, command_bytes: COMMAND_BYTES }
    }
}

/// Measures what the groups cost while idle and under load, and how long they take to return after
/// a restart and after the loss of a host. The hosts' data goes into a new folder within `parent`.
pub(crate) fn costs(
    program: Program<'_>,
    settings: &Settings,
    parent: &Path,
) -> Result<Figures, BenchError> {
    let folder = Workspace::make(parent)?;
    let began = Instant::now();
    let hosts = create(program, settings, &folder.path)?;
    let created = began.elapsed();
    let created_bytes = mean(&hosts, |host| Some(process::usage(host.pid())?.resident_bytes))?;
    drop(hosts);

    let began = Instant::now();
    let mut hosts = Hosts::start(program, settings, &folder.path)?;
    hosts.ask(Request::Read)?;
    let mut figures = vec![
        ("all are created, ms", milliseconds(created)),
        ("memory after that, MiB", created_bytes / MIB),
        ("all answer after a restart, ms", milliseconds(began.elapsed())),
    ];
    figures.extend(idle(&mut hosts, settings)?);
    figures.extend(loaded(&mut hosts, settings)?);
    figures.push(("all are led after kill -9, ms", milliseconds(failover(&mut hosts, settings)?)));
    Ok(figures)
}

/// Measures only what the groups cost while idle and under load.
pub(crate) fn running_costs(
    program: Program<'_>,
    settings: &Settings,
    parent: &Path,
) -> Result<Figures, BenchError> {
    let folder = Workspace::make(parent)?;
    let mut hosts = create(program, settings, &folder.path)?;
    Ok([idle(&mut hosts, settings)?, loaded(&mut hosts, settings)?].concat())
}

/// Appends at least `bytes` to each host's log in a few groups, while the others are idle. Measures
/// how large the log gets, and how much the hosts rewrite to release its old segments.
pub(crate) fn log_size(
    settings: &Settings,
    bytes: u64,
    parent: &Path,
) -> Result<Figures, BenchError> {
    let folder = Workspace::make(parent)?;
    let mut hosts = create(Program::Jangada, settings, &folder.path)?;
    // These writes leave entries of every idle group in the oldest segments.
    start_clients(&mut hosts, settings, settings.load_from(0))?;
    sleep(settings.window);
    hosts.ask(Request::Stop)?;

    let load = Load {
        clients: BULK_CLIENTS,
        first_group: 0,
        groups: BUSY_GROUPS,
        command_bytes: BULK_COMMAND_BYTES,
    };
    start_clients(&mut hosts, settings, load)?;
    let (mut peak_bytes, mut appended, mut appended_at) = (0, 0, Instant::now());
    let replies = loop {
        sleep(SAMPLE_INTERVAL);
        let logs = hosts.processes.iter().map(|host| host.directory.join(LOG_DIRECTORY));
        peak_bytes = logs.map(|log| allocated_bytes(&log)).fold(peak_bytes, u64::max);
        let replies = hosts.ask(Request::Log)?;
        let least = replies.iter().map(|reply| reply.appended_bytes).min().unwrap_or(0);
        if least >= bytes {
            break replies;
        }
        let tenths = |appended: u64| u128::from(appended) * 10 / u128::from(bytes);
        if tenths(least) > tenths(appended) {
            tell!("  {} % written", 10 * tenths(least));
        }
        if least > appended {
            (appended, appended_at) = (least, Instant::now());
        } else if appended_at.elapsed() > settings.patience {
            let description = "the log does not grow any more; check the free space in --dir";
            return Err(BenchError::Failed(description.to_owned()));
        }
    };
    let appended = sum(&replies, |reply| reply.appended_bytes);
    let limit = jangada_wal::Options::default().log_bytes_max;
    Ok(vec![
        ("appended to a log, MiB", appended / replies.len() as f64 / MIB),
        ("largest log with its spare files, MiB", peak_bytes as f64 / MIB),
        ("limit of the log, MiB", limit as f64 / MIB),
        ("rewritten, %", 100.0 * sum(&replies, |reply| reply.rewritten_bytes) / appended),
        ("failed writes", sum(&replies, |reply| reply.failures)),
    ])
}

/// Measures the writes of all other groups before and while one group's `apply` takes `stall`.
pub(crate) fn slow_apply(
    settings: &Settings,
    stall: Duration,
    parent: &Path,
) -> Result<Figures, BenchError> {
    let folder = Workspace::make(parent)?;
    let mut hosts = create(Program::JangadaOnWorkers, settings, &folder.path)?;
    start_clients(&mut hosts, settings, settings.load_from(1))?;
    sleep(settings.window / 3);
    hosts.ask(Request::Latencies)?;
    sleep(stall);
    let p99_before = p99_ms(&hosts.ask(Request::Latencies)?)?;

    // Every host knows the terms of all groups, so one of them is enough.
    let terms_before = hosts.ask(Request::Leaders)?[0].terms;
    let stall_ms = u64::try_from(stall.as_millis()).unwrap_or(u64::MAX);
    let began = Instant::now();
    hosts.ask(Request::Stall { milliseconds: stall_ms })?;
    if began.elapsed() < Duration::from_millis(stall_ms) {
        let description = "the slow group had no leader; run the benchmark on a less busy machine";
        return Err(BenchError::Failed(description.to_owned()));
    }
    let p99_during = p99_ms(&hosts.ask(Request::Latencies)?)?;
    // A write that the slow group has held up ends only now, so it is missing in that percentile.
    hosts.ask(Request::Stop)?;
    let last = hosts.ask(Request::Latencies)?;
    let last_us = last.iter().flat_map(|reply| &reply.latencies).map(|(time, _)| *time).max();
    let replies = hosts.ask(Request::Leaders)?;
    Ok(vec![
        ("p99 of the others before, ms", p99_before),
        ("p99 of the others during, ms", p99_during),
        ("ratio of these", p99_during / p99_before),
        ("longest write at its end, ms", last_us.unwrap_or(0) as f64 / 1e3),
        ("leader changes", replies[0].terms.saturating_sub(terms_before) as f64),
        ("failed writes", sum(&replies, |reply| reply.failures)),
    ])
}

/// Starts hosts without data, and waits until all their groups exist and answer.
fn create(program: Program<'_>, settings: &Settings, folder: &Path) -> Result<Hosts, BenchError> {
    let mut hosts = Hosts::start(program, settings, folder)?;
    hosts.ask(Request::Create)?;
    hosts.ask(Request::Read)?;
    Ok(hosts)
}

fn idle(hosts: &mut Hosts, settings: &Settings) -> Result<Figures, BenchError> {
    let leaders = settle(hosts, settings)?;
    let window = Window::measure(hosts, settings.window)?;
    let usage = |host: &HostProcess| process::usage(host.pid());
    Ok(vec![
        ("leaders on a host, least", leaders.iter().copied().min().unwrap_or(0) as f64),
        ("leaders on a host, most", leaders.iter().copied().max().unwrap_or(0) as f64),
        ("idle CPU of all hosts, % of a core", window.cpu_us / 1e4 / window.seconds),
        ("idle memory, MiB", mean(hosts, |host| Some(usage(host)?.resident_bytes))? / MIB),
        ("of that RssAnon, MiB", mean(hosts, |host| Some(usage(host)?.anonymous_bytes))? / MIB),
        ("idle disk, MiB", mean(hosts, |host| Some(allocated_bytes(&host.directory)))? / MIB),
    ])
}

fn loaded(hosts: &mut Hosts, settings: &Settings) -> Result<Figures, BenchError> {
    start_clients(hosts, settings, settings.load_from(0))?;
    sleep(settings.window / 3);
    hosts.ask(Request::Latencies)?;
    let window = Window::measure(hosts, settings.window)?;
    let p99 = p99_ms(&hosts.ask(Request::Latencies)?)?;
    let resident_bytes = mean(hosts, |host| Some(process::usage(host.pid())?.resident_bytes))?;
    let (threads, descriptors) = (most_entries(hosts, "task"), most_entries(hosts, "fd"));
    let stopped = hosts.ask(Request::Stop)?;
    if window.writes == 0.0 {
        return Err(no_writes());
    }
    Ok(vec![
        ("writes a second", window.writes / window.seconds),
        ("p99, ms", p99),
        ("CPU for a write, us", window.cpu_us / window.writes),
        ("failed writes", sum(&stopped, |reply| reply.failures)),
        ("loaded memory, MiB", resident_bytes / MIB),
        ("threads", threads),
        ("descriptors", descriptors),
    ])
}

/// Kills the host that leads most groups. Returns the time until both others know a new leader of
/// each.
fn failover(hosts: &mut Hosts, settings: &Settings) -> Result<Duration, BenchError> {
    // The followers may still be writing the last entries of the load.
    sleep(settings.window / 3);
    let replies = hosts.ask(Request::Leaders)?;
    let busiest = (0..replies.len()).max_by_key(|position| replies[*position].leaders);
    let began = Instant::now();
    let killed = hosts.kill(busiest.expect("there are hosts"));
    hosts.ask(Request::Elect { without: killed.id.into() })?;
    Ok(began.elapsed())
}

/// Waits until the leaders stay where they are. Returns how many groups each host leads.
fn settle(hosts: &mut Hosts, settings: &Settings) -> Result<Vec<u64>, BenchError> {
    let began = Instant::now();
    let (mut leaders, mut since) = (Vec::new(), began);
    while since.elapsed() < SETTLED_AFTER.min(settings.window) && began.elapsed() < SETTLE_TIMEOUT {
        let now: Vec<u64> =
            hosts.ask(Request::Leaders)?.iter().map(|reply| reply.leaders).collect();
        if now != leaders || now.iter().sum::<u64>() != settings.groups as u64 {
            (leaders, since) = (now, Instant::now());
        }
        sleep(SAMPLE_INTERVAL);
    }
    Ok(leaders)
}

/// Starts each client on the host that leads its group. If a leader moves meanwhile, its clients
/// start twice or not at all, so the start is repeated until their number is right.
fn start_clients(hosts: &mut Hosts, settings: &Settings, load: Load) -> Result<(), BenchError> {
    let began = Instant::now();
    while sum(&hosts.ask(Request::Start(load))?, |reply| reply.clients) != load.clients as f64 {
        hosts.ask(Request::Stop)?;
        if began.elapsed() > settings.patience {
            let description = "some groups keep losing their leaders; use fewer --groups";
            return Err(BenchError::Failed(description.to_owned()));
        }
        sleep(SAMPLE_INTERVAL);
    }
    Ok(())
}

/// What all hosts together have done in some time.
struct Window {
    seconds: f64,
    cpu_us: f64,
    writes: f64,
}

impl Window {
    fn measure(hosts: &mut Hosts, duration: Duration) -> Result<Window, BenchError> {
        let before = hosts.ask(Request::Count)?;
        let began = Instant::now();
        sleep(duration);
        let after = hosts.ask(Request::Count)?;
        let rise = |of: fn(&Reply) -> u64| sum(&after, of) - sum(&before, of);
        Ok(Window {
            seconds: began.elapsed().as_secs_f64(),
            cpu_us: rise(|reply| reply.cpu_us),
            writes: rise(|reply| reply.writes),
        })
    }
}

/// The 99th percentile of the latencies of all hosts together.
fn p99_ms(replies: &[Reply]) -> Result<f64, BenchError> {
    let mut recorder = Recorder::default();
    replies.iter().for_each(|reply| recorder.add_counts(&reply.latencies));
    let latency = recorder.latency();
    if latency.count == 0 { Err(no_writes()) } else { Ok(latency.p99_us as f64 / 1e3) }
}

fn no_writes() -> BenchError {
    let description = "no write was acknowledged during the measurement; use a longer --window or \
                       --stall, or fewer --groups";
    BenchError::Failed(description.to_owned())
}

fn sum(replies: &[Reply], of: fn(&Reply) -> u64) -> f64 {
    replies.iter().map(of).sum::<u64>() as f64
}

fn mean(hosts: &Hosts, of: impl Fn(&HostProcess) -> Option<u64>) -> Result<f64, BenchError> {
    let total: Option<u64> = hosts.processes.iter().map(of).sum();
    let description = "a host is not in /proc; it has ended, or this system is not Linux";
    let total = total.ok_or_else(|| BenchError::Failed(description.to_owned()))?;
    Ok(total as f64 / hosts.processes.len() as f64)
}

/// The most entries that any host has in this folder of `/proc/PID`.
fn most_entries(hosts: &Hosts, folder: &str) -> f64 {
    let entries = |host: &HostProcess| {
        std::fs::read_dir(format!("/proc/{}/{folder}", host.pid())).map_or(0, Iterator::count)
    };
    hosts.processes.iter().map(entries).max().unwrap_or(0) as f64
}

/// The space that all files within a directory take on the disk. Files may vanish meanwhile.
fn allocated_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        let within = if metadata.is_dir() { allocated_bytes(&entry.path()) } else { 0 };
        Some(metadata.blocks() * 512 + within)
    });
    bytes.sum()
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
