//! `bench hostile`: the effect of hostile connections on writing clients.

use std::io;

use jangada_bench::hostile::{self, Attack, Report};

use super::contest::{self, Reports, Targets};
use super::time_text;
use crate::arguments::{self, HostileBench};
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(client: &arguments::Client, bench: &HostileBench) -> Result<(), Failure> {
    let targets = Targets::of(client, &bench.measured)?;
    let mut reports = Vec::new();
    for target in &targets.all {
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
        reports.push((target.name.clone(), report));
    }
    Ok(contest::print(client.output, &reports, print)?)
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
