//! `bench hostile`: the effect of hostile connections on writing clients.

use std::io;

use super::CommandLine;
use super::options::HostileBench;
use super::targets::{self, Reports, Targets};
use crate::error::BenchError;
use crate::hostile::{self, Attack, Report};
use crate::output::{self, time_text};

pub(super) fn run(line: &dyn CommandLine, bench: &HostileBench) -> Result<(), BenchError> {
    let targets = Targets::of(line, &bench.measured)?;
    let mut reports = Vec::new();
    for (name, target) in &targets.all {
        tell!("measuring {name}");
        let report = hostile::run(&hostile::Options {
            endpoints: target.endpoints.clone(),
            access: target.access.clone(),
            attacks: match bench.watches {
                true => vec![Attack::Watches],
                false => Attack::ALL.to_vec(),
            },
            connections: bench.connections.clone(),
            writers: bench.writers,
            duration: bench.duration,
            value_bytes: bench.val_size,
        })?;
        reports.push((name.clone(), report));
    }
    Ok(targets::print(line.output(), &reports, print)?)
}

const HEADING: &[&str] =
    &["server", "hostile connections", "p50 before", "p50", "p99", "writes", "failed"];

fn print(reports: &Reports<Vec<Report>>) -> io::Result<()> {
    let rows = reports.iter().flat_map(|(name, reports)| {
        reports.iter().map(|report| {
            vec![
                name.clone(),
                report.connections.to_string(),
                time_text(report.quiet_p50_us),
                time_text(report.p50_us),
                time_text(report.p99_us),
                report.written.to_string(),
                report.failed.to_string(),
            ]
        })
    });
    output::print_table(HEADING, &rows.collect::<Vec<_>>())
}
