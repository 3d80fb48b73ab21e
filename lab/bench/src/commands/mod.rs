//! The commands of `jangada bench`: their options, the clusters that they measure, their tables.

mod baseline;
mod catch_up;
mod compare;
mod connections;
mod failover;
mod figures;
mod groups;
mod hostile;
mod idle_watchers;
mod leases;
mod metric;
mod objects;
mod options;
mod requests;
mod restart;
mod resume;
mod side_by_side;
mod snapshot;
mod table;
mod targets;
mod watch;
mod watch_caches;
mod width;
mod zookeeper;

use std::path::Path;
use std::time::Duration;

use crate::connection::Access;
use crate::error::BenchError;
use crate::load::Operation;
use crate::measure::Output;
pub use options::Bench;
use options::{BenchCommand, Consistency, Load};

/// The time between the compactions of Kubernetes' API server, by default.
const KUBERNETES_COMPACT_INTERVAL: Duration = Duration::from_secs(300);

/// What the commands need from the program that mounts them: its global options, and the clusters
/// that it knows how to reach.
pub trait CommandLine {
    /// The requested form of the results.
    fn output(&self) -> Output;

    /// The cluster that the connection options name. Its processes are unknown.
    ///
    /// # Errors
    ///
    /// The TLS files cannot be used, or the user cannot log in.
    fn named_cluster(&self) -> Result<Target, BenchError>;

    /// The cluster that `jangada dev` runs in this folder.
    ///
    /// # Errors
    ///
    /// The folder holds no such cluster.
    fn dev_cluster(&self, folder: &Path) -> Result<Target, BenchError>;
}

/// A running cluster to measure.
#[derive(Clone, Debug)]
pub struct Target {
    /// The members' client addresses.
    pub endpoints: Vec<String>,
    /// How to reach the members, and the credentials of the requests.
    pub access: Access,
    /// The members' processes, as far as they are known. Those of a `jangada dev` are in the order
    /// of `endpoints`.
    pub pids: Vec<u32>,
}

impl Bench {
    /// Runs the command. Results go to standard output, and progress to standard error. Temporary
    /// clusters of Jangada are processes of the running program, so that program must be `jangada`.
    ///
    /// # Errors
    ///
    /// An option is invalid, a cluster cannot be started or reached, or requests have failed.
    pub fn run(&self, line: &dyn CommandLine) -> Result<(), BenchError> {
        match &self.command {
            BenchCommand::Put(load) => requests::run(line, load, Operation::Put),
            BenchCommand::Txn(load) => requests::run(line, load, Operation::Txn),
            BenchCommand::Mixed { load, reads } => {
                requests::run(line, load, Operation::Mixed { reads_percent: *reads })
            }
            BenchCommand::Get { load, consistency } => {
                let operation = match consistency {
                    Consistency::L => Operation::GetLinearizable,
                    Consistency::S => Operation::GetSerializable,
                };
                requests::run(line, load, operation)
            }
            BenchCommand::Range { load, keys, consistency } => {
                let operation = match consistency {
                    Consistency::L => Operation::RangeLinearizable { keys: *keys },
                    Consistency::S => Operation::RangeSerializable { keys: *keys },
                };
                requests::run(line, load, operation)
            }
            BenchCommand::KeepAlive(load) => requests::run(line, load, Operation::KeepAlive),
            BenchCommand::Kubernetes(load) => {
                let compact_interval = load.compact_interval.or(Some(KUBERNETES_COMPACT_INTERVAL));
                let load = Load { compact_interval, ..load.clone() };
                requests::run(line, &load, Operation::Kubernetes)
            }
            BenchCommand::Failover(options) => failover::run(line, options),
            BenchCommand::Compare(options) => compare::run(line, options),
            BenchCommand::Table(options) => table::run(line, options),
            BenchCommand::Snapshot(options) => snapshot::run(line, options),
            BenchCommand::Restart(options) => restart::run(line, options),
            BenchCommand::CatchUp(options) => catch_up::run(line, options),
            BenchCommand::Objects(options) => objects::run(line, options),
            BenchCommand::Connections(options) => connections::run(line, options),
            BenchCommand::Hostile(options) => hostile::run(line, options),
            BenchCommand::Leases(options) => leases::run(line, options),
            BenchCommand::Baseline(options) => baseline::run(line, options),
            BenchCommand::Watch(options) => watch::run(line, options),
            BenchCommand::Resume(options) => resume::run(line, options),
            BenchCommand::WatchCaches(options) => watch_caches::run(line, options),
            BenchCommand::IdleWatchers(options) => idle_watchers::run(line, options),
            BenchCommand::Groups(options) => groups::run(line, options),
            BenchCommand::GroupsHost(options) => groups::run_host(options),
            BenchCommand::Width(options) => width::run(line, options),
            BenchCommand::Zookeeper(options) => zookeeper::run(line, options),
        }
    }
}
