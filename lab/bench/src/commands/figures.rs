//! Named figures of several servers, from runs that each start a cluster of their own.

use std::io;

use serde::Serialize;

use super::side_by_side::ratio_text;
use crate::cluster::Server;
use crate::error::BenchError;
use crate::measure::{Metric, Output, Spread, alternate};
use crate::output;

/// The figures of one run, each with its name and unit.
pub(super) type Metrics = Vec<(&'static str, f64)>;

/// A table with a column for each server.
#[derive(Serialize)]
pub(super) struct Figures {
    pub(super) servers: Vec<String>,
    pub(super) rows: Vec<Row>,
}

#[derive(Serialize)]
pub(super) struct Row {
    metric: String,
    /// By server, then by run.
    values: Vec<Vec<f64>>,
    /// With two servers, the values of the second divided by those of the first.
    ratio: Option<Spread>,
}

impl Figures {
    pub(super) fn new(servers: &[Server]) -> Figures {
        let servers = servers.iter().map(|server| server.name.clone()).collect();
        Figures { servers, rows: Vec::new() }
    }

    /// Measures the servers in turn, reports the progress, and adds a row for each figure. `run`
    /// receives the server's position.
    pub(super) fn measure(
        &mut self,
        title: &str,
        runs: u32,
        mut run: impl FnMut(usize) -> Result<Metrics, BenchError>,
    ) -> Result<(), BenchError> {
        let measured = alternate(title, &self.servers, runs, |round, place| {
            tell!("{title}, run {round} of {runs}: {}", self.servers[place]);
            let mut metrics = Vec::new();
            for (name, value) in run(place)? {
                tell!("  {name}: {}", number(value));
                metrics.push(Metric::new(name, "", value));
            }
            Ok::<_, BenchError>(metrics)
        })?;
        for (at, metric) in measured[0].metrics.iter().enumerate() {
            let values = measured.iter().map(|server| server.metrics[at].spread.runs.clone());
            self.rows.push(Row {
                metric: format!("{title}: {}", metric.name),
                values: values.collect(),
                ratio: measured.get(1).and_then(|second| second.metrics[at].ratio.clone()),
            });
        }
        Ok(())
    }

    pub(super) fn print(&self, format: Output) -> io::Result<()> {
        if format == Output::Json {
            return output::print_json(&serde_json::json!(self));
        }
        let mut heading = vec!["median (least..most)".to_owned()];
        heading.extend(self.servers.iter().cloned());
        if let [theirs, ours] = &self.servers[..] {
            heading.push(format!("{ours} / {theirs}"));
        }
        let heading: Vec<&str> = heading.iter().map(String::as_str).collect();
        output::print_table(&heading, &self.rows.iter().map(cells).collect::<Vec<_>>())
    }
}

fn cells(row: &Row) -> Vec<String> {
    let mut cells = vec![row.metric.clone()];
    for spread in row.values.iter().cloned().filter_map(Spread::of) {
        let [median, least, most] = [spread.median, spread.least, spread.most].map(number);
        let has_range = spread.runs.len() > 1;
        cells.push(if has_range { format!("{median} ({least}..{most})") } else { median });
    }
    cells.extend(row.ratio.as_ref().map(ratio_text));
    cells
}

fn number(value: f64) -> String {
    if value == 0.0 || value >= 100.0 { format!("{value:.0}") } else { format!("{value:.2}") }
}
