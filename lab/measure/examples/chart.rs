//! Draws the result of `jangada bench compare --output json` as an SVG.
//!
//! ```sh
//! jangada bench compare --etcd etcd --runs 5 -o json > compare.json
//! cargo run -p jangada-measure --example chart -- compare.json > chart.svg
//! ```

use std::error::Error;
use std::fmt::Write;

use jangada_measure::{Spread, short};
use serde::Deserialize;

#[derive(Deserialize)]
struct Comparison {
    /// The other server and this one, for each scenario.
    scenarios: Vec<[Server; 2]>,
}

#[derive(Deserialize)]
struct Server {
    server: String,
    reports: Vec<Report>,
}

#[derive(Deserialize)]
struct Report {
    operation: String,
    clients: usize,
    rate: f64,
    latency: Latency,
    servers: Used,
}

#[derive(Deserialize)]
struct Latency {
    p99_us: f64,
}

#[derive(Deserialize)]
struct Used {
    cpu_us_per_request: f64,
}

/// The name, the end of the scale, and the value.
type Panel = (&'static str, f64, fn(&Report) -> f64);

const PANELS: [Panel; 3] = [
    ("requests a second", 6.0, |report| report.rate),
    ("p99 latency", 1.2, |report| report.latency.p99_us),
    ("CPU a request", 1.2, |report| report.servers.cpu_us_per_request),
];

/// In pixels.
const NAMES: f64 = 225.0;
const PANEL: f64 = 190.0;
const GAP: f64 = 44.0;
const ROW: f64 = 22.0;
const TOP: f64 = 62.0;

const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#1f2328}.dim{fill:#656d76}.bar{fill:#0a7ea4}\
    line{stroke:#656d76}.one{stroke-dasharray:3 3}\
    @media(prefers-color-scheme:dark){text{fill:#e6edf3}.dim{fill:#8d96a0}.bar{fill:#3fb6dc}line{stroke:#8d96a0}}";

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os()
        .nth(1)
        .ok_or("name the file that 'jangada bench compare -o json' has printed")?;
    let comparison: Comparison = serde_json::from_slice(&std::fs::read(path)?)?;
    print!("{}", draw(&comparison)?);
    Ok(())
}

fn draw(comparison: &Comparison) -> Result<String, Box<dyn Error>> {
    let first = comparison.scenarios.first().ok_or("nothing was measured")?;
    let [other, own] = first;
    let height = TOP + ROW * comparison.scenarios.len() as f64 + 8.0;
    let width = NAMES + (PANEL + GAP) * PANELS.len() as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
         role=\"img\"><title>{} and {}</title><style>{STYLE}</style>\n",
        own.server, other.server
    );
    text(&mut svg, 0.0, 18.0, "", &format!("{}, where {} = 1", own.server, other.server))?;
    text(
        &mut svg,
        0.0,
        40.0,
        "dim",
        &format!("median of {} runs, least to most", own.reports.len()),
    )?;
    for (row, scenario) in comparison.scenarios.iter().enumerate() {
        let [_, own] = scenario;
        let Report { operation, clients, .. } = own.reports.first().ok_or("a run is missing")?;
        let y = TOP + ROW * row as f64;
        let unit = if *clients == 1 { "client" } else { "clients" };
        text(&mut svg, 0.0, y + 14.0, "", &format!("{operation}, {clients} {unit}"))?;
    }
    for (at, panel) in PANELS.iter().enumerate() {
        draw_panel(&mut svg, NAMES + (PANEL + GAP) * at as f64, panel, comparison)?;
    }
    svg.push_str("</svg>\n");
    Ok(svg)
}

fn draw_panel(
    svg: &mut String,
    left: f64,
    (name, end, metric): &Panel,
    comparison: &Comparison,
) -> Result<(), Box<dyn Error>> {
    text(svg, left, 40.0, "dim", name)?;
    let at = |ratio: f64| left + PANEL * ratio.min(*end) / end;
    for (row, [other, own]) in comparison.scenarios.iter().enumerate() {
        let rounds = own.reports.iter().zip(&other.reports);
        let ratios = rounds.map(|(own, other)| metric(own) / metric(other)).collect();
        let Spread { median, least, most, .. } = Spread::of(ratios).ok_or("a run is missing")?;
        let y = TOP + ROW * row as f64;
        let (middle, bar) = (y + 9.0, at(median) - left);
        writeln!(
            svg,
            "<rect class=\"bar\" x=\"{left}\" y=\"{}\" width=\"{bar:.1}\" height=\"14\" rx=\"2\"/>",
            y + 2.0
        )?;
        writeln!(
            svg,
            "<line x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{middle}\" y2=\"{middle}\"/>",
            at(least),
            at(most)
        )?;
        text(svg, at(most.max(median)) + 5.0, y + 14.0, "", &short(median))?;
    }
    let bottom = TOP + ROW * comparison.scenarios.len() as f64;
    let one = at(1.0);
    writeln!(
        svg,
        "<line class=\"one\" x1=\"{one:.1}\" x2=\"{one:.1}\" y1=\"{}\" y2=\"{bottom}\"/>",
        TOP - 14.0
    )?;
    Ok(())
}

fn text(svg: &mut String, x: f64, y: f64, class: &str, text: &str) -> std::fmt::Result {
    writeln!(svg, "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>")
}
