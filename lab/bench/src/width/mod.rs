//! Every operation of every interface, at one size and at ten times that.
//!
//! The other benchmarks run one load for long. This one looks for the operation that nobody has
//! timed, and for costs that grow faster than the work. Each interface has a *scenario*: a function
//! that runs its operations in turn on a new server, and measures each.

mod command_line;
mod consul;
mod gateway;
mod grpc;
mod http;
mod library;
mod meter;
mod zookeeper;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::ValueEnum;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::cluster::{Cluster, Server, Setup, Workspace};
use crate::error::BenchError;
pub(crate) use meter::Cost;
use meter::{Costs, Meter};

/// The larger size is this many times the smaller.
pub(crate) const FACTOR: u64 = 10;

/// How many requests are in flight, unless an operation is a single request.
const CLIENTS: usize = 16;

/// The result of a scenario's step, whose errors are only printed.
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// A way in which users reach Jangada.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Interface {
    Grpc,
    Json,
    CommandLine,
    Zookeeper,
    Consul,
    Library,
}

/// One run of a scenario.
pub(crate) struct Run<'a> {
    /// The peer's program; `None` for Jangada.
    pub(crate) peer: Option<&'a Path>,
    /// The number of keys. The numbers of other things follow from it.
    pub(crate) size: u64,
    pub(crate) base_port: u16,
    /// Where the servers' temporary directory is made.
    pub(crate) parent: &'a Path,
}

impl Interface {
    /// Runs the interface's scenario, and returns the name and the cost of each operation.
    pub(crate) fn measure(self, run: &Run<'_>) -> Result<Costs, BenchError> {
        let workspace = Workspace::make(run.parent)?;
        let scenario = match self {
            Interface::Grpc => grpc::measure,
            Interface::Json => gateway::measure,
            Interface::CommandLine => command_line::measure,
            Interface::Zookeeper => zookeeper::measure,
            Interface::Consul => consul::measure,
            Interface::Library => library::measure,
        };
        scenario(run, &workspace).map_err(|error| BenchError::Failed(error.to_string()))
    }
}

impl Run<'_> {
    /// Starts one member of Jangada or etcd.
    fn start(&self, workspace: &Workspace, flags: Vec<String>) -> Outcome<Cluster> {
        let server = match self.peer {
            None => Server::jangada(self.base_port)?,
            Some(program) => Server::etcd(program, self.base_port)
                .ok_or_else(|| format!("{} is no etcd that runs", program.display()))?,
        };
        Ok(Cluster::start(workspace, &server, Setup { flags, ..Setup::plain(1) })?)
    }

    /// The number of things of which there is one for every `keys` keys.
    fn one_per(&self, keys: u64) -> u64 {
        (self.size / keys).max(1)
    }
}

/// Starts a member of Jangada or etcd, and a meter for it.
fn metered_member(run: &Run<'_>, workspace: &Workspace) -> Outcome<(Cluster, Meter<'static>)> {
    let cluster = run.start(workspace, Vec::new())?;
    let probe = grpc::probe(cluster.endpoints[0].clone());
    let meter = Meter::new(cluster.pids(), PathBuf::from(&workspace.path), probe)?;
    Ok((cluster, meter))
}

/// Runs `request` for each number below `count`, with [`CLIENTS`] at a time.
async fn each<F: Future<Output = Outcome>>(count: u64, request: impl Fn(u64) -> F) -> Outcome {
    stream::iter(0..count).map(request).buffer_unordered(CLIENTS).try_collect().await
}

/// A key below `/w/`. Consecutive numbers give keys far apart, of varying length.
fn key(number: u64) -> String {
    let scattered = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/w/tenant-{}/{:x}-{number}", scattered % 37, scattered >> (24 + number % 32))
}

/// Text of 1 to 1,900 bytes, mostly short.
fn value(number: u64) -> Bytes {
    let mut random = fastrand::Rng::with_seed(number);
    let length = 1 + random.usize(..1900) * random.usize(..100) / 100;
    (0..length).map(|_| random.alphanumeric() as u8).collect()
}
