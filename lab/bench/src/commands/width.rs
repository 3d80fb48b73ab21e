//! `bench width`: each operation of each interface at two sizes, beside the peers.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;

use super::CommandLine;
use crate::error::BenchError;
use crate::measure::Output;
use crate::output::{bytes_text, print_json, print_table, time_text};
use crate::width::{Cost, FACTOR, Interface, Run};

/// How many times the bytes [`FACTOR`] times the work may take.
const GROWTH_MAX: u64 = 13;

/// A smaller count of bytes counts as this many. One commit, or one buffer of the allocator, may
/// fall into the time of any operation.
const NOISE_BYTES: u64 = 8 << 20;

/// Options of `bench width`.
#[derive(Args, Clone, Debug)]
pub(super) struct Width {
    /// Interfaces to measure, separated by commas: grpc, json, command-line, zookeeper, consul and
    /// library [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', hide_possible_values = true)]
    interfaces: Vec<Interface>,
    /// The smaller number of keys
    #[arg(long, default_value_t = 7000, value_parser = clap::value_parser!(u64).range(100..=40_000))]
    size: u64,
    /// Also measure this etcd
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Also measure the ZooKeeper that this zkServer.sh starts
    #[arg(long, value_name = "PATH")]
    zookeeper: Option<PathBuf>,
    /// Also measure this Consul
    #[arg(long, value_name = "PATH")]
    consul: Option<PathBuf>,
    /// Directory for the servers' temporary data, on the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// First of the ports that the servers use. etcd's are 1000 higher
    #[arg(long, default_value_t = 5579, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    base_port: u16,
}

/// One operation's costs at both sizes.
#[derive(Serialize)]
struct Row {
    interface: Interface,
    operation: &'static str,
    jangada: [Cost; 2],
    peer: Option<[Cost; 2]>,
}

pub(super) fn run(line: &dyn CommandLine, options: &Width) -> Result<(), BenchError> {
    let interfaces = match &options.interfaces[..] {
        [] => Interface::value_variants(),
        named => named,
    };
    let mut rows = Vec::new();
    for interface in interfaces {
        let ours = options.measure(*interface, None)?;
        let peer = options.peer_of(*interface).map(|peer| options.measure(*interface, Some(peer)));
        let theirs = peer.transpose()?.unwrap_or_default();
        rows.extend(ours.into_iter().map(|(operation, jangada)| {
            let peer = theirs.iter().find(|(name, _)| *name == operation).map(|(_, costs)| *costs);
            Row { interface: *interface, operation, jangada, peer }
        }));
    }

    match line.output() {
        Output::Json => print_json(&json!({"size": options.size, "rows": rows}))?,
        Output::Table => {
            let heading = ["operation", "CPU", "growth", "memory", "written", "stall"];
            print_table(&heading, &rows.iter().flat_map(Row::cells).collect::<Vec<_>>())?;
        }
    }
    let too_fast: Vec<String> =
        rows.iter().filter(|row| row.grows_too_fast()).map(Row::name).collect();
    if too_fast.is_empty() {
        return Ok(());
    }
    Err(BenchError::Failed(format!(
        "{FACTOR} times the work takes more than {GROWTH_MAX} times the bytes: {}",
        too_fast.join("; ")
    )))
}

impl Width {
    fn peer_of(&self, interface: Interface) -> Option<&Path> {
        match interface {
            Interface::Grpc | Interface::Json => self.etcd.as_deref(),
            Interface::Zookeeper => self.zookeeper.as_deref(),
            Interface::Consul => self.consul.as_deref(),
            Interface::CommandLine | Interface::Library => None,
        }
    }

    /// Returns each operation's name, and its costs at both sizes.
    fn measure(
        &self,
        interface: Interface,
        peer: Option<&Path>,
    ) -> Result<Vec<(&'static str, [Cost; 2])>, BenchError> {
        let at = |size| {
            let server = peer.unwrap_or(Path::new("jangada")).display();
            tell!("{} of {server} with {size} keys", name_of(interface));
            interface.measure(&Run { peer, size, base_port: self.base_port, parent: &self.dir })
        };
        let both = at(self.size)?.into_iter().zip(at(FACTOR * self.size)?);
        Ok(both.map(|((name, small), (_, large))| (name, [small, large])).collect())
    }
}

fn name_of(interface: Interface) -> String {
    interface.to_possible_value().expect("none is hidden").get_name().to_owned()
}

impl Row {
    fn name(&self) -> String {
        format!("{}: {}", name_of(self.interface), self.operation)
    }

    fn grows_too_fast(&self) -> bool {
        let [small, large] = self.jangada;
        let exceeds = |small: u64, large| large > GROWTH_MAX * small.max(NOISE_BYTES);
        let written = small.written_bytes.zip(large.written_bytes);
        exceeds(small.memory_bytes, large.memory_bytes)
            || written.is_some_and(|(small, large)| exceeds(small, large))
    }

    /// A line for Jangada, and one for the peer.
    fn cells(&self) -> impl Iterator<Item = Vec<String>> {
        let cells = |name: String, [small, large]: [Cost; 2]| {
            let growth = large.cpu_us as f64 / small.cpu_us as f64;
            vec![
                name,
                time_text(large.cpu_us),
                if growth.is_finite() { format!("{growth:.1}") } else { String::new() },
                bytes_text(large.memory_bytes),
                large.written_bytes.map(bytes_text).unwrap_or_default(),
                time_text(large.stall_us),
            ]
        };
        let peer = self.peer.map(|costs| cells("  its peer".to_owned(), costs));
        std::iter::once(cells(self.name(), self.jangada)).chain(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_that_grow_too_fast_fail_but_times_and_noise_do_not() {
        let fails = |small: Cost, large: Cost| {
            let interface = Interface::Grpc;
            Row { interface, operation: "", jangada: [small, large], peer: None }.grows_too_fast()
        };
        let written =
            |megabytes: u64| Cost { written_bytes: Some(megabytes << 20), ..Cost::default() };
        let memory = |megabytes: u64| Cost { memory_bytes: megabytes << 20, ..Cost::default() };
        assert!(fails(written(16), written(1929)) && fails(memory(16), memory(209)));
        assert!(!fails(written(16), written(208)) && !fails(memory(0), memory(50)));
        assert!(!fails(
            Cost::default(),
            Cost { cpu_us: 1 << 40, stall_us: 1 << 40, ..Cost::default() }
        ));
    }
}
