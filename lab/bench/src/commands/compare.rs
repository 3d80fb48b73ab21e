//! `bench compare`: compares Jangada with a real etcd on the same host, with the same flags.
//!
//! Both clusters run all the time. Each scenario measures one right after the other, so that slow
//! changes of the host's speed affect both.

use serde_json::json;

use super::CommandLine;
use super::options::{Compare, Measurable};
use super::side_by_side::{self, Runs, Scenario};
use crate::baseline;
use crate::cluster::Workspace;
use crate::error::BenchError;
use crate::load::{self, Operation, Stop};
use crate::measure::Output;
use crate::output;

pub(super) fn run(line: &dyn CommandLine, compare: &Compare) -> Result<(), BenchError> {
    let folder = Workspace::make(&compare.clusters.dir)?;
    let baseline = baseline::measure(&folder.path)?;
    let flags = compare.memory_budget.iter().map(|bytes| format!("--memory-budget={bytes}"));
    let clusters = folder.start_all(&compare.clusters.servers(flags.collect())?)?;
    let mut scenarios = Vec::new();
    for operation in compare.operations.iter().copied().map(operation_of) {
        for clients in compare.clients.iter().copied() {
            let mut measured: Vec<Runs> = clusters
                .iter()
                .map(|cluster| Runs { server: cluster.server.name.clone(), reports: Vec::new() })
                .collect();
            for run in 1..=compare.runs {
                tell!("{}, {clients} clients, run {run} of {}", operation.name(), compare.runs);
                for (cluster, measured) in clusters.iter().zip(&mut measured) {
                    let options = load::Options {
                        operation,
                        clients,
                        connections: connections_for(clients),
                        stop: Stop::Duration(compare.duration),
                        disk: Some(folder.path.clone()),
                        ..cluster.puts(compare.key_space, compare.val_size)
                    };
                    let mut report = load::run(&options, &|_| {})?;
                    if !cluster.server.is_jangada {
                        // Go runs any work on any thread, so etcd's main thread says nothing.
                        report.main_thread_cpu_us_per_request.clear();
                    }
                    measured.reports.push(report);
                }
            }
            scenarios.push(Scenario(measured));
        }
    }
    if line.output() == Output::Json {
        return Ok(output::print_json(&json!({"scenarios": scenarios, "baseline": baseline}))?);
    }
    Ok(side_by_side::print(&scenarios, Some(&baseline))?)
}

/// How many connections the clients share, as in etcd's published benchmarks.
pub(super) fn connections_for(clients: usize) -> usize {
    clients.min(if clients <= 64 { 16 } else { 100 })
}

fn operation_of(measurable: Measurable) -> Operation {
    match measurable {
        Measurable::Put => Operation::Put,
        Measurable::Get => Operation::GetLinearizable,
        Measurable::SerializableGet => Operation::GetSerializable,
        Measurable::Txn => Operation::Txn,
        Measurable::Mixed => Operation::Mixed { reads_percent: 90 },
        Measurable::Range => Operation::RangeLinearizable { keys: 100 },
        Measurable::KeepAlive => Operation::KeepAlive,
    }
}
