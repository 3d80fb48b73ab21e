//! `bench restart`: how long a member takes from its start to its first linearizable read.

use serde::Serialize;
use serde_json::json;

use super::catch_up::fill;
use super::compare::{Workspace, contestants};
use super::side_by_side;
use crate::arguments::{self, Format, Restart};
use crate::failure::Failure;
use crate::output;

/// The durations of a server's runs, in seconds.
#[derive(Serialize)]
struct Measured {
    server: String,
    seconds: Vec<f64>,
}

pub(crate) fn run(client: &arguments::Client, options: &Restart) -> Result<(), Failure> {
    let folder = Workspace::make(&options.dir)?;
    let mut servers = contestants(&folder.path, Some(&options.etcd), options.base_port, None)?;
    for (_, cluster) in &servers {
        fill(cluster, options.keys, options.val_size)?;
    }
    let names = servers.iter().map(|(name, _)| name.clone());
    let mut measured: Vec<Measured> =
        names.map(|server| Measured { server, seconds: Vec::new() }).collect();
    for run in 1..=options.runs {
        tell!("run {run} of {}", options.runs);
        for ((_, cluster), measured) in servers.iter_mut().zip(&mut measured) {
            measured.seconds.push(cluster.restart()?.as_secs_f64());
        }
    }
    if client.output == Some(Format::Json) {
        return Ok(output::print_json(&json!({"keys": options.keys, "servers": measured}))?);
    }
    let what = format!("{} keys: start to a linearizable read", options.keys);
    let spreads: Vec<_> =
        measured.iter().map(|it| (it.server.as_str(), it.seconds.clone())).collect();
    Ok(side_by_side::print_spreads(&what, " s", &spreads)?)
}
