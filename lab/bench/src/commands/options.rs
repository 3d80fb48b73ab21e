//! The syntax of `jangada bench`. The comments of variants and fields are its help text.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand, ValueEnum};

use super::width::Width;
use crate::failover::Fault;

/// The commands of `bench`.
#[derive(Args, Clone, Debug)]
pub struct Bench {
    #[command(subcommand)]
    pub(super) command: BenchCommand,
}

/// What can be measured.
#[derive(Subcommand, Clone, Debug)]
pub(super) enum BenchCommand {
    /// Write random keys.
    #[command(after_help = "\
Examples:
  jangada bench put --clients 1000 --connections 100 --duration 10s
  jangada bench put --dir jangada-dev      the members of 'jangada dev'
  jangada bench put --total 100000 --pids 101,102,103 --output json
  jangada bench put --rate 2000            2000 requests per second
  jangada bench put --compare a:2379,b:2379,c:2379 --runs 5

--key-order is random, skewed (few keys are requested often) or sequential. With
--rate, the latency includes the time that a request waits for a free client.")]
    Put(Load),
    /// Read random keys, after writing some.
    #[command(after_help = "\
Examples:
  jangada bench get --clients 64
  jangada bench get --consistency s --duration 5s")]
    Get {
        #[command(flatten)]
        load: Load,
        /// Consistency of the reads: l for linearizable, or s for serializable
        #[arg(
            long,
            value_enum,
            default_value = "l",
            value_name = "LEVEL",
            hide_possible_values = true
        )]
        consistency: Consistency,
    },
    /// Write random keys in transactions with a condition.
    #[command(after_help = "\
Example:
  jangada bench txn --clients 64 --duration 10s")]
    Txn(Load),
    /// Read and write random keys.
    #[command(after_help = "\
Examples:
  jangada bench mixed
  jangada bench mixed --reads 50 --key-order skewed --rate 5000

Reads are linearizable.")]
    Mixed {
        #[command(flatten)]
        load: Load,
        /// Percentage of the requests that are reads
        #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u8).range(..=100))]
        reads: u8,
    },
    /// Read ranges of keys, after writing some.
    #[command(after_help = "\
Examples:
  jangada bench put --total 100000 --key-order sequential
  jangada bench range --keys 100")]
    Range {
        #[command(flatten)]
        load: Load,
        /// Number of keys in each range
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
        keys: u64,
        /// Consistency of the reads: l for linearizable, or s for serializable
        #[arg(
            long,
            value_enum,
            default_value = "l",
            value_name = "LEVEL",
            hide_possible_values = true
        )]
        consistency: Consistency,
    },
    /// Renew one lease for each client.
    #[command(after_help = "\
Examples:
  jangada bench keep-alive --clients 1000 --connections 100
  jangada bench keep-alive --rate 2000

Each renewal is a call, as with 'jangada lease keep-alive --once'.")]
    KeepAlive(Load),
    /// Make the requests of Kubernetes.
    #[command(after_help = "\
Examples:
  jangada bench kubernetes --dir jangada-dev --rate 1000 --duration 10m
  jangada bench kubernetes --pids 1,2,3 --compare a:2379 --compare-pids 4

It creates --key-space objects of 0.5 to 50 kB, whatever --val-size says. Then
60 % of the requests update one on the condition of its revision, 5 % create an
event with a lease, 0.1 % read a page of 500, and the others read one object.
Each endpoint has a watch with previous values. 10,000 objects are listed once a
minute. The command compacts the whole store, by default every five minutes, so
use a cluster for tests.")]
    Kubernetes(Load),
    /// Make the leader fail, and measure what its followers' clients see.
    #[command(after_help = "\
Examples:
  jangada bench failover --dir jangada-dev   the leader of 'jangada dev'
  jangada bench failover --pid 4711 --endpoints a:2379,b:2379,c:2379
  jangada bench failover --kills 20          20 times, on a cluster of its own
  jangada bench failover --kills 20 --etcd /opt/etcd/etcd
  jangada bench failover --kills 20 --fault freeze

The exit status is 1 if an acknowledged write is lost.")]
    Failover(Failover),
    /// Compare three members of Jangada with three of etcd.
    #[command(after_help = "\
Examples:
  jangada bench compare
  jangada bench compare --etcd /opt/etcd/etcd --clients 1,64 --duration 10s
  jangada bench compare --operations put,txn --runs 5 --output json
  jangada bench compare --etcd ./older-jangada     two builds of Jangada
  jangada bench compare --operations put --clients 256 --val-size 4KiB
  jangada bench compare --operations get --at follower --delay 40ms

Operations are put, get, serializable-get, txn, mixed, txn-or-get, range,
keep-alive and kubernetes. Each run starts three members in a temporary
directory in --dir, and first writes the keys that it reads. Without an etcd the
command measures only Jangada. The main thread of a Jangada member is its event
thread.")]
    Compare(Compare),
    /// Print the documentation's performance table, as Markdown.
    #[command(after_help = "\
Examples:
  jangada bench table --etcd /opt/etcd/etcd > table.md
  jangada bench table --etcd /opt/etcd/etcd --output json
  jangada bench table --runs 1 --scale 0.02    only to see that it works

Each run starts three members with default flags in a temporary directory in
--dir, which needs 10 GB. The command takes about half an hour. Without an etcd
it measures only Jangada. The exit status is 1 if a figure is not valid, because
requests failed.")]
    Table(Table),
    /// Measure the disk and the network of this machine.
    #[command(after_help = "\
Examples:
  jangada bench baseline
  jangada bench baseline --dir jangada-dev --runs 5    compare a put with them

The baseline of a put is one sync and two round trips.")]
    #[command(alias = "floor")]
    Baseline(BaselineBench),
    /// Measure watch events, also with a stalled stream.
    #[command(after_help = WATCH_BENCH_AFTER_HELP)]
    Watch(WatchBench),
    /// Measure how long watches catch up after a restart.
    #[command(after_help = "\
Examples:
  jangada bench resume --etcd /opt/etcd/etcd
  jangada bench resume --watches 1000 --runs 5 --output json

Each run starts one member in a temporary directory in --dir, writes a history
and restarts the member. Then all watches resume from old revisions, each on its
own connection and with previous values, as those of Kubernetes do. Each has
only one event, at the end. Without an etcd the command measures only Jangada.")]
    Resume(Resume),
    /// Create many idle watchers, and measure their memory.
    #[command(after_help = "\
Examples:
  jangada bench idle-watchers --etcd /opt/etcd/etcd
  jangada bench idle-watchers --watchers 50000 --layouts stream-each

Layouts are one-stream and stream-each. Each run starts one member in a
temporary directory in --dir, watches one key for each watcher on one
connection, and checks that 100 of the watchers receive an event. Memory is the
growth of RssAnon. With a stream for each watcher, etcd needs several gigabytes.
Without an etcd the command measures only Jangada.")]
    IdleWatchers(IdleWatchers),
    /// Read through watch caches, as Kubernetes does.
    #[command(after_help = "\
Examples:
  jangada bench watch-caches --etcd /opt/etcd/etcd
  jangada bench watch-caches --resources 1 --writers 1

Each run starts three members in a temporary directory in --dir. Each resource
has a watch that asks for progress every 100 ms, while clients write other keys.
A read gets the revision, and waits until one of the watches has reached it.
Without an etcd the command measures only Jangada.")]
    WatchCaches(WatchCaches),
    /// Open many idle connections, and measure their cost.
    #[command(after_help = CONNECTIONS_BENCH_AFTER_HELP)]
    Connections(ConnectionsBench),
    /// Write while hostile connections attack the member.
    #[command(after_help = HOSTILE_BENCH_AFTER_HELP)]
    Hostile(HostileBench),
    /// Let many leases expire at the same moment.
    #[command(after_help = LEASES_BENCH_AFTER_HELP)]
    Leases(LeasesBench),
    /// Measure writes while a new member receives a snapshot.
    #[command(after_help = "\
Examples:
  jangada bench snapshot
  jangada bench snapshot --keys 100000 --duration 5s --output json

The command starts a cluster in a temporary directory in --dir.")]
    Snapshot(Snapshot),
    /// Measure how long a killed follower takes to serve again.
    #[command(after_help = "\
Examples:
  jangada bench restart
  jangada bench restart --etcd /opt/etcd/etcd --keys 100000 --runs 3

The command starts three members of Jangada and three of etcd in a temporary
directory in --dir. It measures the time to the first linearizable read. Without
an etcd it measures only Jangada.")]
    Restart(Restart),
    /// Measure how long a new learner takes to catch up.
    #[command(after_help = "\
Examples:
  jangada bench catch-up
  jangada bench catch-up --etcd /opt/etcd/etcd --delay 40ms

Each run starts three members in a temporary directory in --dir, writes the
keys, and adds a learner. By default they are 300 MB, so the learner needs a
snapshot. Without an etcd the command measures only Jangada.")]
    CatchUp(CatchUp),
    /// Compare Jangada with etcd for objects of real size.
    #[command(after_help = "\
Examples:
  jangada bench objects --etcd /opt/etcd/etcd
  jangada bench objects --scenarios bulk,list --keys 100000 --runs 3
  jangada bench objects --scenarios list --memory-budget 64MiB
  jangada bench objects --keys 600000 --quota 8GiB

Scenarios:
  kubernetes  3 members, TLS: 64 clients imitate Kubernetes with 100,000 objects
  overwrite   3 members: 256 clients put 100,000 keys, with compactions
  paced       3 members: 200 and 1000 puts a second, each for --duration / 5
  bulk        128 clients put --keys keys, with gets and lease renewals; then
              kill -9 and a snapshot
  list        1 member, TLS: lists of 10,000 keys and puts, for --duration / 15
  join        3 members, 200,000 keys, 500 puts a second: a fourth catches up

Each run starts one cluster at a time in a temporary directory in --dir. Memory
is the peak of RssAnon. Without an etcd the command measures only Jangada.")]
    Objects(Objects),
    /// Measure many Raft groups in one process.
    #[command(after_help = "\
Examples:
  jangada bench groups
  jangada bench groups --groups 256 --runs 1 --output json
  jangada bench groups --dragonboat target/dragonboat-host
  jangada bench groups --scenario log --log-writes 2GB --runs 1

Scenarios:
  costs  CPU, memory, threads, descriptors and disk, idle and under load; the
         time until all groups are back after a restart and after kill -9
  client CPU and memory of 256 shards, written through their client over TCP
  log    the size of the log while 10 groups write and all others are idle
  slow   the other groups' writes while one group's apply takes --stall

Each run starts three hosts with default settings in a temporary directory in
--dir. Every group is a counter with a member on each host. The clients run at
the leaders, and write commands of 128 B. By default, costs measures 1, 16, 256
and 1000 groups, and log and slow 1000. The scenario log needs 4 GB of disk. The
source of the host for --dragonboat is in lab/bench/dragonboat.")]
    Groups(Groups),
    /// Run one host for 'jangada bench groups'.
    #[command(hide = true)]
    GroupsHost(GroupsHost),
    /// Compare 'jangada zookeeper' with Apache ZooKeeper.
    #[command(after_help = "\
Examples:
  jangada bench zookeeper --zookeeper /opt/zookeeper/bin/zkServer.sh
  jangada bench zookeeper --runs 3 --output json
  jangada bench zookeeper --nodes 1000 --seconds 1 --warm-up 1s

Each run starts three members with a default zoo.cfg in a temporary directory in
--dir. It measures setData and getData of 256 B, a killed leader, and the memory
and the restart of a member with --nodes nodes. Without --zookeeper the command
measures only Jangada.

The script must exec the JVM, as ZooKeeper's own does. It inherits the
environment, in which ZK_JVM is -Xmx1000m unless you set it. The zkServer.sh of
Jangada's test suites takes the options of the JVM from that variable.")]
    Zookeeper(Zookeeper),
    /// Measure each operation of each interface, at two sizes.
    #[command(after_help = "\
Examples:
  jangada bench width
  jangada bench width --interfaces grpc,json --etcd /opt/etcd/etcd
  jangada bench width --size 1000 --output json

The table is for ten times --size, and its growth is that of the CPU time. The
stall is the slowest of another client's small writes. The exit status is 1 if
ten times the work takes Jangada more than 13 times the memory or the written
bytes. Times never fail the command. It needs Linux.")]
    Width(Width),
}

/// Options of `bench zookeeper`.
#[derive(Args, Clone, Debug)]
pub(super) struct Zookeeper {
    /// Also measure the ZooKeeper that this zkServer.sh starts
    #[arg(long, value_name = "PATH")]
    pub(super) zookeeper: Option<PathBuf>,
    /// Number of nodes with which memory and restarts are measured
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) nodes: u64,
    /// Seconds for which each load runs
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) seconds: u64,
    /// Duration of the warm-up
    #[arg(long, default_value = "20s", value_parser = duration, value_name = "TIME")]
    pub(super) warm_up: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Time limit of each step
    #[arg(long = "time-limit", alias = "patience", default_value = "2m", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".")]
    pub(super) dir: PathBuf,
    /// First of the nine consecutive ports that the members use
    #[arg(long, default_value_t = 5479, value_parser = clap::value_parser!(u16).range(1..=65_527))]
    pub(super) base_port: u16,
}

/// Options of `bench groups`.
#[derive(Args, Clone, Debug)]
pub(super) struct Groups {
    /// Numbers of groups to measure, separated by commas [default: depends on the scenario]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(super) groups: Vec<usize>,
    /// Scenario to measure: costs, client, log or slow
    #[arg(
        long,
        value_enum,
        value_name = "NAME",
        hide_possible_values = true,
        default_value = "costs"
    )]
    pub(super) scenario: GroupScenario,
    /// Also measure dragonboat, with this program as its host
    #[arg(long, value_name = "PATH")]
    pub(super) dragonboat: Option<PathBuf>,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Number of clients on all hosts together
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) clients: u32,
    /// Duration of each measurement
    #[arg(long, default_value = "3s", value_parser = duration, value_name = "TIME")]
    pub(super) window: Duration,
    /// Amount of data that the scenario log writes
    #[arg(long, default_value = "10GB", value_parser = size::<u64>, value_name = "SIZE")]
    pub(super) log_writes: u64,
    /// Duration of the slow apply in the scenario slow
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) stall: Duration,
    /// Time limit of each step
    #[arg(long = "time-limit", alias = "patience", default_value = "2m", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".")]
    pub(super) dir: PathBuf,
    /// First of the six consecutive ports that the hosts use
    #[arg(long, default_value_t = 5479, value_parser = clap::value_parser!(u16).range(1..=65_530))]
    pub(super) base_port: u16,
}

/// What `bench groups` measures.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum GroupScenario {
    Costs,
    Client,
    Log,
    Slow,
}

/// Options of `bench groups-host`.
#[derive(Args, Clone, Debug)]
pub(super) struct GroupsHost {
    /// This host's ID, from 1 to 3
    pub(super) id: u16,
    /// Number of groups
    pub(super) groups: usize,
    /// The first host's port
    pub(super) base_port: u16,
    /// This host's data directory
    pub(super) dir: PathBuf,
    /// Run the state machines on workers
    #[arg(long)]
    pub(super) workers: bool,
    /// Run a sharded service with its client
    #[arg(long)]
    pub(super) shards: bool,
}

/// Options of the commands that always start their own clusters, of Jangada and of etcd.
#[derive(Args, Clone, Debug)]
pub(super) struct Clusters {
    /// Path or name of the etcd program to compare with
    #[arg(long, default_value = "etcd")]
    pub(super) etcd: PathBuf,
    /// Path of the Jangada program to measure [default: this program]
    #[arg(long)]
    pub(super) jangada: Option<PathBuf>,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".")]
    pub(super) dir: PathBuf,
    /// First port of Jangada's members. Those of etcd begin 1000 higher
    #[arg(long, default_value_t = 5479)]
    pub(super) base_port: u16,
    /// The --memory-budget of Jangada's members, such as 64MiB [default: the server's]
    #[arg(long, value_parser = size::<u64>, value_name = "SIZE")]
    pub(super) memory_budget: Option<u64>,
    /// The --quota-backend-bytes of all members, such as 8GiB
    #[arg(long = "quota", value_parser = size::<u64>, value_name = "SIZE")]
    pub(super) quota_backend_bytes: Option<u64>,
    /// Round-trip time to add between the members, such as 40ms [default: none]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(super) delay: Option<Duration>,
    /// IP address at which the members reach each other
    #[arg(long, value_name = "IP", conflicts_with = "delay")]
    pub(super) peer_host: Option<Ipv4Addr>,
}

/// Options of `bench table`.
#[derive(Args, Clone, Debug)]
pub(super) struct Table {
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Shorten the loads to this fraction, above 0 and at most 1
    #[arg(long, default_value_t = 1.0, value_parser = share, value_name = "SHARE")]
    pub(super) scale: f64,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of `bench objects`.
#[derive(Args, Clone, Debug)]
pub(super) struct Objects {
    /// Scenarios to run, from the list below, separated by commas [default: all]
    #[arg(
        long,
        value_enum,
        value_name = "LIST",
        hide_possible_values = true,
        value_delimiter = ',',
        hide_default_value = true,
        default_value = "kubernetes,overwrite,paced,bulk,list,join"
    )]
    pub(super) scenarios: Vec<ObjectScenario>,
    /// Duration of a timed scenario
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Number of keys in the scenario bulk
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) keys: u64,
    /// Number of members in the scenario bulk, from 1 to 3
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=3))]
    pub(super) members: u16,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "4KiB", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// What `bench objects` measures.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum ObjectScenario {
    Kubernetes,
    Overwrite,
    Paced,
    Bulk,
    List,
    Join,
}

/// Options of `bench catch-up`.
#[derive(Args, Clone, Debug)]
pub(super) struct CatchUp {
    /// Number of keys
    #[arg(long, default_value_t = 20_000)]
    pub(super) keys: u64,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "15kB", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of `bench restart`.
#[derive(Args, Clone, Debug)]
pub(super) struct Restart {
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000)]
    pub(super) keys: u64,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of `bench resume`.
#[derive(Args, Clone, Debug)]
pub(super) struct Resume {
    /// Number of watches
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) watches: u64,
    /// Size of the history, in bytes or with a unit
    #[arg(long, default_value = "40MB", value_parser = size::<u64>, value_name = "SIZE")]
    pub(super) history_bytes: u64,
    /// Time limit for catching up
    #[arg(long = "time-limit", alias = "patience", default_value = "30s", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of `bench watch-caches`.
#[derive(Args, Clone, Debug)]
pub(super) struct WatchCaches {
    /// Number of watch caches
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) resources: u32,
    /// Number of clients that write
    #[arg(long, default_value_t = 64)]
    pub(super) writers: usize,
    /// Duration of each run
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of `bench idle-watchers`.
#[derive(Args, Clone, Debug)]
pub(super) struct IdleWatchers {
    /// Number of watchers
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) watchers: u64,
    /// How watchers are put on streams: one-stream, stream-each, or both with a comma [default:
    /// both]
    #[arg(
        long,
        value_enum,
        value_name = "LIST",
        hide_possible_values = true,
        value_delimiter = ',',
        hide_default_value = true,
        default_value = "one-stream,stream-each"
    )]
    pub(super) layouts: Vec<Layout>,
    /// Time limit of each run
    #[arg(long = "time-limit", alias = "patience", default_value = "2m", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// How `bench idle-watchers` puts its watchers on streams.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum Layout {
    OneStream,
    StreamEach,
}

/// Options of `bench snapshot`.
#[derive(Args, Clone, Debug)]
pub(super) struct Snapshot {
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000)]
    pub(super) keys: u64,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Number of clients that write
    #[arg(long, default_value_t = 64)]
    pub(super) clients: usize,
    /// How long the clients write before the new member is added
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Time limit for the new member to catch up
    #[arg(long = "time-limit", alias = "patience", default_value = "5m", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".")]
    pub(super) dir: PathBuf,
    /// The first member's client port
    #[arg(long, default_value_t = 4479)]
    pub(super) base_port: u16,
}

/// Options of `bench compare`.
#[derive(Args, Clone, Debug)]
pub(super) struct Compare {
    /// Numbers of clients to measure, separated by commas
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "1,64,1000")]
    pub(super) clients: Vec<usize>,
    /// Operations to measure, from the list below, separated by commas
    #[arg(
        long,
        value_enum,
        value_name = "LIST",
        hide_possible_values = true,
        value_delimiter = ',',
        default_value = "put,get,serializable-get"
    )]
    pub(super) operations: Vec<Measurable>,
    /// Send all requests to one member: leader or follower [default: all members]
    #[arg(long, value_enum, value_name = "ROLE", hide_possible_values = true)]
    pub(super) at: Option<Asked>,
    /// Duration of each run
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    pub(super) key_space: u64,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Time between compactions [default: 5s]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(super) compact_interval: Option<Duration>,
    #[command(flatten)]
    pub(super) clusters: Clusters,
}

/// Options of the benchmarks that make one kind of request.
#[derive(Args, Clone, Debug)]
pub(super) struct Load {
    /// Number of clients
    #[arg(long, default_value_t = 64)]
    pub(super) clients: usize,
    /// Number of connections that the clients share [default: one for each client, up to 16]
    #[arg(long, value_name = "N")]
    pub(super) connections: Option<usize>,
    /// Stop after this many requests
    #[arg(long, conflicts_with = "duration")]
    pub(super) total: Option<u64>,
    /// Stop after this time [default: 10s]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(super) duration: Option<Duration>,
    /// Send this many requests per second [default: as many as possible]
    #[arg(long, value_name = "REQUESTS")]
    pub(super) rate: Option<f64>,
    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    pub(super) key_space: u64,
    /// Order in which keys are chosen: random, skewed or sequential
    #[arg(
        long,
        value_enum,
        value_name = "ORDER",
        hide_possible_values = true,
        default_value = "random"
    )]
    pub(super) key_order: Keys,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Time between compactions of the whole store [default: none, or 5m for kubernetes]
    #[arg(long, value_parser = duration, value_name = "TIME")]
    pub(super) compact_interval: Option<Duration>,
    /// Connect only to the leader
    #[arg(long)]
    pub(super) target_leader: bool,
    /// Process IDs of the servers, separated by commas, to measure their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pub(super) pids: Vec<u32>,
    /// Measure the cluster that 'jangada dev' runs in this directory
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Also measure the cluster at these endpoints, and print the ratios
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',')]
    pub(super) compare: Vec<String>,
    /// Process IDs of the servers of --compare
    #[arg(long, value_name = "PIDS", value_delimiter = ',', requires = "compare")]
    pub(super) compare_pids: Vec<u32>,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Directory in which the disk's baseline is measured
    #[arg(long, alias = "floor-dir", value_name = "DIR", default_value = ".")]
    pub(super) baseline_dir: PathBuf,
    /// Do not measure the baselines of the disk and the network
    #[arg(long, alias = "no-floor")]
    pub(super) no_baseline: bool,
    /// Seed of the random keys and values
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
}

/// The consistency of reads, with etcdctl's letters.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum Consistency {
    /// Linearizable
    L,
    /// Serializable
    S,
}

/// Which keys a benchmark takes.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    /// Any, each as likely as any other
    Random,
    /// Any, the n-th in proportion to 1/n: few keys are asked for often
    Skewed,
    /// One after the other, so that as many requests as keys take each once
    Sequential,
}

/// Options of `bench failover`.
#[derive(Args, Clone, Debug)]
pub(super) struct Failover {
    /// Process ID of the leader
    #[arg(long, required_unless_present_any = ["dir", "kills"], conflicts_with = "dir")]
    pub(super) pid: Option<u32>,
    /// Measure the cluster that 'jangada dev' runs in this directory
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Start a cluster N times, and make its leader fail
    #[arg(long, value_name = "N", conflicts_with_all = ["dir", "pid"],
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) kills: Option<u32>,
    /// How the leader fails
    #[arg(long, value_enum, default_value_t = Fault::Kill)]
    pub(super) fault: Fault,
    /// Also measure this etcd program
    #[arg(long, value_name = "PROGRAM", requires = "kills")]
    pub(super) etcd: Option<PathBuf>,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".", requires = "kills")]
    pub(super) work_dir: PathBuf,
    /// First port of Jangada's members. Those of etcd begin 1000 higher
    #[arg(long, default_value_t = 5479, requires = "kills")]
    pub(super) base_port: u16,
    /// Round trip to add between the members
    #[arg(long, value_parser = duration, value_name = "TIME", requires = "kills")]
    pub(super) delay: Option<Duration>,
    /// Writes per second, whether or not earlier ones are answered
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(super) rate: u32,
    /// Time limit of a write
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) deadline: Duration,
    /// How long the clients write before the leader fails
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    pub(super) before: Duration,
    /// How long the clients write after the leader has failed
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) after: Duration,
    /// Time limit for the election of a new leader
    #[arg(long = "time-limit", alias = "patience", default_value = "30s", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
}

/// The one member that the clients of `bench compare` ask.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum Asked {
    Leader,
    Follower,
}

/// What `bench compare` measures.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub(super) enum Measurable {
    /// Writes of random keys
    Put,
    /// Linearizable reads of random keys
    Get,
    /// Serializable reads of random keys
    SerializableGet,
    /// Writes in transactions with a condition
    Txn,
    /// Nine linearizable reads for each write
    Mixed,
    /// As many writes with a condition as linearizable reads
    TxnOrGet,
    /// Linearizable reads of 100 keys that follow each other
    Range,
    /// Renewals of leases, of which there are as many as clients
    KeepAlive,
    /// The requests of Kubernetes
    Kubernetes,
}

/// Options of `bench baseline`.
#[derive(Args, Clone, Debug)]
pub(super) struct BaselineBench {
    /// Also measure puts on the cluster that 'jangada dev' runs in this directory
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Number of runs, of which the medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Duration of the puts in each run
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Directory in which the disk's baseline is measured
    #[arg(long, alias = "floor-dir", value_name = "DIR", default_value = ".")]
    pub(super) baseline_dir: PathBuf,
}

/// Which servers are measured: those that are named, or clusters made for the purpose.
#[derive(Args, Clone, Debug)]
pub(super) struct Measured {
    /// Measure the cluster that 'jangada dev' runs in this directory
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Process IDs of the servers, separated by commas, to measure their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pub(super) pids: Vec<u32>,
    /// Start new clusters of Jangada and of this etcd program, and compare them
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["dir", "pids"])]
    pub(super) etcd: Option<PathBuf>,
    /// Directory for the members' temporary data, on the disk to measure
    #[arg(long, default_value = ".", requires = "etcd")]
    pub(super) work_dir: PathBuf,
    /// First port of Jangada's members. Those of etcd begin 1000 higher
    #[arg(long, default_value_t = 5479, requires = "etcd")]
    pub(super) base_port: u16,
}

const CONNECTIONS_BENCH_AFTER_HELP: &str = "\
Examples:
  jangada bench connections --dir jangada-dev
  jangada bench connections --etcd etcd --output json
  jangada bench connections --count 1000 --watchers --endpoints a:2379

Client and servers need as many open files as connections ('ulimit -n').";

/// Options of `bench connections`.
#[derive(Args, Clone, Debug)]
pub(super) struct ConnectionsBench {
    #[command(flatten)]
    pub(super) measured: Measured,
    /// Number of connections
    #[arg(long, default_value_t = 10_000)]
    pub(super) count: usize,
    /// Open a watch on each connection
    #[arg(long)]
    pub(super) watchers: bool,
    /// Number of clients that write
    #[arg(long, default_value_t = 4)]
    pub(super) writers: usize,
    /// Duration of each measurement
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
}

const HOSTILE_BENCH_AFTER_HELP: &str = "\
Examples:
  jangada bench hostile --dir jangada-dev
  jangada bench hostile --etcd etcd --output json

Prints the latency of the writes. Do not run it on a cluster that others use.";

/// Options of `bench hostile`.
#[derive(Args, Clone, Debug)]
pub(super) struct HostileBench {
    #[command(flatten)]
    pub(super) measured: Measured,
    /// Numbers of hostile connections to measure, separated by commas
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "0,1,4,32")]
    pub(super) connections: Vec<usize>,
    /// Attack only with watches that start at old revisions
    #[arg(long)]
    pub(super) watches: bool,
    /// Number of clients that write
    #[arg(long, default_value_t = 1)]
    pub(super) writers: usize,
    /// Duration of each run
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
}

const LEASES_BENCH_AFTER_HELP: &str = "\
Examples:
  jangada bench leases --dir jangada-dev
  jangada bench leases --etcd etcd --output json
  jangada bench leases --leases 1000 --end-after 5s --endpoints a:2379

Each lease has a key. Prints how long the deletion takes, and its effect on
writes.";

/// Options of `bench leases`.
#[derive(Args, Clone, Debug)]
pub(super) struct LeasesBench {
    #[command(flatten)]
    pub(super) measured: Measured,
    /// Number of leases
    #[arg(long, default_value_t = 100_000)]
    pub(super) leases: u64,
    /// Time after which all leases expire
    #[arg(long, default_value = "90s", value_parser = duration, value_name = "TIME")]
    pub(super) end_after: Duration,
    /// Number of clients that write
    #[arg(long, default_value_t = 16)]
    pub(super) writers: usize,
    /// How long the clients write before the first lease is granted
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(super) before: Duration,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Time limit for the deletion of the leases' keys
    #[arg(long = "time-limit", alias = "patience", default_value = "5m", value_parser = duration,
          value_name = "TIME")]
    pub(super) patience: Duration,
}

const WATCH_BENCH_AFTER_HELP: &str = "\
Examples:
  jangada bench watch --dir jangada-dev
  jangada bench watch --etcd etcd --output json
  jangada bench watch --watchers 100 --streams 10 --duration 5s
  jangada bench watch --endpoints a:2379 --pids 4711 --output json";

/// Options of `bench watch`.
#[derive(Args, Clone, Debug)]
pub(super) struct WatchBench {
    #[command(flatten)]
    pub(super) measured: Measured,
    /// Number of watchers
    #[arg(long, default_value_t = 1000)]
    pub(super) watchers: usize,
    /// Number of watch streams that the watchers share
    #[arg(long, default_value_t = 100)]
    pub(super) streams: usize,
    /// Number of connections that the streams share
    #[arg(long, default_value_t = 16)]
    pub(super) connections: usize,
    /// Number of stalled streams, which never read their events
    #[arg(long, default_value_t = 1)]
    pub(super) stalled: usize,
    /// Number of clients that write
    #[arg(long, default_value_t = 16)]
    pub(super) writers: usize,
    /// Duration of each run
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Number of keys
    #[arg(long, default_value_t = 1000)]
    pub(super) key_space: u64,
    /// Size of each value, in bytes or with a unit
    #[arg(long, default_value = "256B", value_parser = size::<usize>, value_name = "SIZE")]
    pub(super) val_size: usize,
    /// Seed of the random keys
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
}

fn duration(text: &str) -> Result<Duration, String> {
    let signed = text.parse().ok().filter(jiff::SignedDuration::is_positive);
    let duration = signed.map(|signed| signed.unsigned_abs());
    duration.ok_or_else(|| "write a duration such as 300ms, 5s or 1m".to_owned())
}

/// Parses a size as the server's flags do. A number without a unit must be an integer.
fn size<T: TryFrom<i64>>(text: &str) -> Result<T, String> {
    let is_exact = text.parse::<u64>().is_ok() || text.ends_with(char::is_alphabetic);
    let size = text.parse::<ByteSize>().ok().filter(|_| is_exact);
    // `ByteSize` saturates at `u64::MAX`, so this also rejects sizes that overflow.
    let bytes = size.and_then(|size| i64::try_from(size.as_u64()).ok());
    bytes.and_then(|bytes| T::try_from(bytes).ok()).ok_or_else(|| {
        "write a whole number of bytes, or a number with a unit, such as 4KiB".to_owned()
    })
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse::<f64>().ok().filter(|share| *share > 0.0 && *share <= 1.0);
    share.ok_or_else(|| "write a number above 0 and at most 1, such as 0.1".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_bytes_or_numbers_with_a_unit() {
        for (text, bytes) in [("256", 256), ("4KiB", 4096), ("64Mi", 64 << 20), ("1.5kB", 1500)] {
            assert_eq!(size::<u64>(text), Ok(bytes));
        }
        for text in ["", "0.5", "-1", "large", "99999999999TB"] {
            assert!(size::<u64>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_need_a_unit_and_must_not_be_zero() {
        for (text, milliseconds) in [("300ms", 300), ("1.5s", 1500), ("1m30s", 90_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(milliseconds)));
        }
        for text in ["5", "0s", "soon"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
