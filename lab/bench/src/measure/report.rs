//! The results, as a table and as JSON.

use comfy_table::presets::ASCII_BORDERS_ONLY_CONDENSED;
use comfy_table::{CellAlignment, Table};
use serde::Serialize;

use super::spread::{Spread, short};

/// The results of a suite.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Report {
    /// The suite.
    pub bench: String,
    /// How many rounds.
    pub runs: u32,
    /// The approximate duration of a run.
    pub seconds: f64,
    /// The number of cores.
    pub cores: usize,
    /// The results, scenario by scenario.
    pub measured: Vec<Measured>,
}

/// One subject in one scenario.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Measured {
    /// The scenario.
    pub scenario: String,
    /// The subject.
    pub subject: String,
    /// Its metrics.
    #[serde(rename = "figures")]
    pub metrics: Vec<MeasuredMetric>,
}

/// One measured value of one subject.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct MeasuredMetric {
    /// What was measured.
    pub name: String,
    /// The unit.
    pub unit: String,
    /// The values of all runs.
    pub spread: Spread,
    /// The ratio to the scenario's first subject, by round.
    pub ratio: Option<Spread>,
}

impl Report {
    /// The report as JSON.
    ///
    /// # Panics
    /// Never.
    #[must_use]
    pub fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("names and numbers")
    }

    fn columns(&self) -> Vec<(&str, &str)> {
        let mut columns = Vec::new();
        for metric in self.measured.iter().flat_map(|measured| &measured.metrics) {
            let column = (metric.name.as_str(), metric.unit.as_str());
            if !columns.contains(&column) {
                columns.push(column);
            }
        }
        columns
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let columns = self.columns();
        let mut table = Table::new();
        table.load_style(ASCII_BORDERS_ONLY_CONDENSED);
        let titles = columns.iter().map(|(name, unit)| format!("{name} {unit}"));
        let head = ["scenario".to_owned(), "subject".to_owned()];
        table.set_header(head.into_iter().chain(titles).chain(["ratio".to_owned()]));
        let mut scenario = "";
        for measured in &self.measured {
            let news = scenario != measured.scenario;
            scenario = &measured.scenario;
            let cells = columns.iter().map(|(name, _)| {
                let metric = measured.metrics.iter().find(|metric| metric.name == *name);
                metric.map_or(String::new(), |metric| metric.spread.to_string())
            });
            let first = measured.metrics.first();
            let ratio = first.and_then(|metric| metric.ratio.as_ref());
            let ratio = ratio.map_or(String::new(), |ratio| short(ratio.median));
            let head = [if news { scenario } else { "" }.to_owned(), measured.subject.clone()];
            table.add_row(head.into_iter().chain(cells).chain([ratio]));
        }
        for column in table.column_iter_mut().skip(2) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        writeln!(f, "{table}")?;
        write!(
            f,
            "Medians of {} alternating runs of {} s, with the least and the most; the ratio is that of \
             the first\nfigure to the same figure of the scenario's first subject, run by run.",
            self.runs, self.seconds
        )
    }
}
