//! `bench restart`: how long a member takes from its start to its first linearizable read.

use serde::Serialize;
use serde_json::json;

use super::options::Restart;
use super::{CommandLine, side_by_side};
use crate::cluster::Workspace;
use crate::error::BenchError;
use crate::measure::Output;
use crate::output;

/// The durations of a server's runs, in seconds.
#[derive(Serialize)]
struct Measured {
    server: String,
    seconds: Vec<f64>,
}

pub(super) fn run(line: &dyn CommandLine, options: &Restart) -> Result<(), BenchError> {
    let folder = Workspace::make(&options.clusters.dir)?;
    let mut clusters = folder.start_all(&options.clusters.servers()?)?;
    for cluster in &clusters {
        cluster.fill(options.keys, options.val_size)?;
    }
    let names = clusters.iter().map(|cluster| cluster.server.name.clone());
    let mut measured: Vec<Measured> =
        names.map(|server| Measured { server, seconds: Vec::new() }).collect();
    for run in 1..=options.runs {
        tell!("run {run} of {}", options.runs);
        for (cluster, measured) in clusters.iter_mut().zip(&mut measured) {
            measured.seconds.push(cluster.restart()?.as_secs_f64());
        }
    }
    if line.output() == Output::Json {
        return Ok(output::print_json(&json!({"keys": options.keys, "servers": measured}))?);
    }
    let what = format!("{} keys: start to a linearizable read", options.keys);
    let spreads: Vec<_> =
        measured.iter().map(|runs| (runs.server.as_str(), runs.seconds.clone())).collect();
    Ok(side_by_side::print_spreads(&what, " s", &spreads)?)
}
