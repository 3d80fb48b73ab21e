//! The demonstration: a cluster of real processes that grows and loses a host under load.
//!
//! Each phase changes something, and then lasts until the cluster has responded to that and the
//! phase's share of the time is over. On a slow machine it therefore only takes longer.

mod check;
mod hosts;
mod load;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jangada::NodeId;
use jangada_sharded::{Scan, Store, scan};
use jangada_shards::{Client, Health, Span};
use jangada_sim::history::History;
use serde::Serialize;

use crate::{Failure, SHARD, interrupted};
use hosts::{HostId, Hosts, INITIAL_HOSTS, LATER};
use load::Load;

/// The number of phases, which share the time equally.
const PHASES: u32 = 4;

/// The time between two samples of the cluster, and between two lines of the table.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// After this time, a cluster that has not responded to a change counts as stuck.
const PATIENCE: Duration = Duration::from_secs(120);

/// The hot keys count as spread once they lie in this many ranges.
const HOT_RANGES: usize = 4;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// For how long the clients run at least. The whole history stays in memory.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// With `json`, only the summary is printed.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    Text,
    Json,
}

#[derive(Serialize)]
struct Summary {
    phases: Vec<Phase>,
    succeeded: u64,
    failed: u64,
    in_doubt: u64,
    longest_pause_ms: u128,
    scanned_keys: usize,
    violations: Vec<String>,
}

/// The cluster in the last quarter of a phase.
#[derive(Serialize)]
struct Phase {
    name: &'static str,
    hosts: usize,
    ranges: usize,
    requests_per_second: f64,
    /// How far the load of any host is from the mean at most.
    load_deviation_percent: f64,
    /// The busiest host's share of the processor time of all hosts.
    busiest_cpu_percent: f64,
}

/// The state of the cluster at one moment.
#[derive(Clone)]
struct Sample {
    at: Instant,
    health: Health,
    cpu_ticks: BTreeMap<HostId, f64>,
    succeeded: u64,
}

impl Sample {
    fn requests_per_second(&self, earlier: &Sample) -> f64 {
        (self.succeeded - earlier.succeeded) as f64 / (self.at - earlier.at).as_secs_f64()
    }

    fn cpu_percent(&self, earlier: &Sample) -> BTreeMap<HostId, f64> {
        let since = |id| earlier.cpu_ticks.get(id).unwrap_or(&0.0);
        percentages(self.cpu_ticks.iter().map(|(id, total)| (*id, total - since(id))).collect())
    }

    fn load_percent(&self) -> BTreeMap<HostId, f64> {
        let hosts = self.health.hosts.iter();
        percentages(
            hosts.filter(|host| host.is_up).map(|host| (host.id.0, host.load as f64)).collect(),
        )
    }
}

fn percentages(mut parts: BTreeMap<HostId, f64>) -> BTreeMap<HostId, f64> {
    let sum = parts.values().sum::<f64>().max(f64::MIN_POSITIVE);
    parts.values_mut().for_each(|part| *part = *part / sum * 100.0);
    parts
}

struct Demo {
    load: Load,
    hosts: Hosts,
    client: Client<Store>,
    output: Output,
    phase_time: Duration,
    began: Instant,
    /// The sample that the last line of the table shows.
    printed: Option<Sample>,
    phases: Vec<Phase>,
}

pub(crate) async fn run(arguments: Arguments) -> Result<(), Failure> {
    let hosts = Hosts::new(std::env::current_exe()?)?;
    let mut demo = Demo {
        load: Load::new(),
        client: Client::new(INITIAL_HOSTS.map(|id| hosts.client(id))).with_timeout(PATIENCE),
        hosts,
        output: arguments.output,
        phase_time: Duration::from_secs(arguments.seconds) / PHASES,
        began: Instant::now(),
        printed: None,
        phases: Vec::new(),
    };
    let result = tokio::select! {
        biased;
        _ = interrupted() => return Err("the demonstration was interrupted".into()),
        result = demo.play() => result,
    };
    let summary = result.map_err(|error| format!("{error}{}", demo.hosts.logs()))?;
    match demo.output {
        Output::Text => print_summary(&summary),
        Output::Json => println!("{}", serde_json::to_string_pretty(&summary)?),
    }
    if summary.violations.is_empty() {
        return Ok(());
    }
    Err(format!("the history has violations{}", demo.hosts.logs()).into())
}

impl Demo {
    async fn play(&mut self) -> Result<Summary, Failure> {
        for id in INITIAL_HOSTS {
            self.hosts.start(id)?;
        }
        self.client.create(SHARD).await?;
        self.load.start(&self.client);
        (self.began, self.printed) = (Instant::now(), None);
        self.say("For each host: replicas/leaders, per cent of all load, per cent of all CPU.\n");
        let hosts = INITIAL_HOSTS.iter().chain(&LATER).map(|id| format!("       host {id}"));
        self.say(&format!("  s req/s ranges{}", &hosts.collect::<String>()[2..]));

        self.say("-- Three hosts begin with one range, which splits.");
        let hot = self.load.hot_keys();
        self.phase("three hosts", |health| is_spread(health, &hot)).await?;

        self.say("-- Hosts 4 and 5 join.");
        for id in LATER {
            self.client.add_host(NodeId(id), self.hosts.peer(id)).await?;
            self.hosts.start(id)?;
        }
        let is_used =
            |health: &Health, id| health.ranges().any(|range| range.hosts().contains(&NodeId(id)));
        self.phase("five hosts", |health| LATER.iter().all(|id| is_used(health, *id))).await?;

        self.say("-- Other keys become hot.");
        self.load.move_hot_keys();
        let hot = self.load.hot_keys();
        let last = self.phase("other hot keys", |health| is_spread(health, &hot)).await?;

        // An initial host also votes in the root group, so its loss is the harder one.
        let initial = last.hosts.iter().filter(|host| INITIAL_HOSTS.contains(&host.id.0));
        let victim = initial.max_by_key(|host| host.leaders).ok_or("no initial host reports")?.id;
        self.say(&format!("-- Host {victim} is killed, and its replicas are replaced."));
        self.hosts.kill(victim.0);
        let is_whole = |hosts: &[NodeId]| hosts.len() == 3 && !hosts.contains(&victim);
        let is_repaired = |health: &Health| health.ranges().all(|range| is_whole(&range.hosts()));
        self.phase("one host killed", is_repaired).await?;

        self.load.stop().await?;
        let scanned = self.scan().await?;
        let mut record = self.load.record();
        let history = std::mem::replace(&mut record.history, History::new(0));
        Ok(Summary {
            phases: std::mem::take(&mut self.phases),
            succeeded: record.succeeded,
            failed: record.failed,
            in_doubt: record.in_doubt,
            longest_pause_ms: record.longest_pause.as_millis(),
            scanned_keys: scanned.len(),
            violations: check::violations(history, scanned),
        })
    }

    /// Waits for `goal`, measures the last quarter of the phase, and returns the health at its end.
    async fn phase(
        &mut self,
        name: &'static str,
        goal: impl Fn(&Health) -> bool,
    ) -> Result<Health, Failure> {
        let settled_at = Instant::now() + self.phase_time * 3 / 4;
        self.wait_for(name, goal).await?;
        let first = self.watch_until(settled_at).await?;
        let last = self.watch_until(Instant::now() + self.phase_time / 4).await?;
        let loads = last.load_percent();
        let deviation = |share: &f64| (share * loads.len() as f64 - 100.0).abs();
        self.phases.push(Phase {
            name,
            hosts: last.cpu_ticks.len(),
            ranges: last.health.ranges().count(),
            requests_per_second: last.requests_per_second(&first),
            load_deviation_percent: loads.values().map(deviation).fold(0.0, f64::max),
            busiest_cpu_percent: last.cpu_percent(&first).into_values().fold(0.0, f64::max),
        });
        Ok(last.health)
    }

    async fn wait_for(
        &mut self,
        name: &str,
        goal: impl Fn(&Health) -> bool,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let health = self.sample().await?.health;
            if goal(&health) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("the cluster is stuck at \"{name}\": {health}").into());
            }
        }
    }

    async fn watch_until(&mut self, end: Instant) -> Result<Sample, Failure> {
        loop {
            let sample = self.sample().await?;
            if sample.at >= end {
                return Ok(sample);
            }
        }
    }

    /// Waits a moment, asks for the health, and adds a line to the table if one is due.
    async fn sample(&mut self) -> Result<Sample, Failure> {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        self.hosts.running()?;
        let health = self.client.health().await?;
        let (cpu_ticks, succeeded) = (self.hosts.cpu_ticks(), self.load.record().succeeded);
        let sample = Sample { at: Instant::now(), health, cpu_ticks, succeeded };
        match &self.printed {
            Some(printed) if sample.at - printed.at < LINE_INTERVAL => return Ok(sample),
            Some(printed) if succeeded > 0 => {
                self.say(&line(&sample, printed, sample.at - self.began))
            }
            _ => {}
        }
        self.printed = Some(sample.clone());
        Ok(sample)
    }

    /// Reads all keys, page by page.
    async fn scan(&mut self) -> Result<Vec<(String, String)>, Failure> {
        let (mut rows, mut start) = (Vec::new(), Some(String::new()));
        while let Some(first) = start {
            let page =
                scan(&self.client, SHARD, Scan { start: first, end: None, limit: 1000 }).await?;
            rows.extend(page.rows);
            start = page.next;
        }
        Ok(rows)
    }

    fn say(&self, text: &str) {
        if self.output == Output::Text {
            println!("{text}");
        }
    }
}

fn is_spread(health: &Health, hot: &Span) -> bool {
    health.ranges().filter(|range| !range.span.intersect(hot).is_empty()).count() >= HOT_RANGES
}

/// A line of the table, for the time since `earlier`.
fn line(sample: &Sample, earlier: &Sample, elapsed: Duration) -> String {
    let (loads, cpu) = (sample.load_percent(), sample.cpu_percent(earlier));
    let (rate, ranges) = (sample.requests_per_second(earlier), sample.health.ranges().count());
    let mut line = format!("{:>3}{rate:>6.0}{ranges:>5}", elapsed.as_secs());
    for host in &sample.health.hosts {
        let share = |shares: &BTreeMap<HostId, f64>| {
            shares.get(&host.id.0).map_or("-".to_owned(), |share| format!("{share:.0}"))
        };
        let (load, cpu) = (share(&loads), share(&cpu));
        line += &format!("{:>4}/{:<2}{load:>3}{cpu:>3}", host.replicas, host.leaders);
    }
    line
}

fn print_summary(summary: &Summary) {
    println!("\n                                        furthest from   busiest host's");
    println!("at the end of    hosts  ranges  req/s   the mean load   share of the CPU");
    for phase in &summary.phases {
        println!(
            "{:<16}{:>6}{:>8}{:>7.0}{:>14.0} %{:>17.0} %",
            phase.name,
            phase.hosts,
            phase.ranges,
            phase.requests_per_second,
            phase.load_deviation_percent,
            phase.busiest_cpu_percent,
        );
    }
    let Summary { succeeded, failed, in_doubt, longest_pause_ms, scanned_keys, .. } = summary;
    println!("\n{succeeded} requests succeeded, {failed} failed, and {in_doubt} are in doubt.");
    println!("The longest that a client waited for a key was {longest_pause_ms} ms.");
    if summary.violations.is_empty() {
        println!("The history of every key is linearizable.");
        println!("A scan of all {scanned_keys} keys agrees with every acknowledged write.");
    }
    for violation in &summary.violations {
        println!("VIOLATION: {violation}");
    }
}
