//! `bench zookeeper`: Jangada's ZooKeeper front beside Apache ZooKeeper.

use std::time::Duration;

use super::CommandLine;
use super::figures::Figures;
use super::options::Zookeeper;
use crate::error::BenchError;
use crate::zookeeper::{self, Program, Settings};

pub(super) fn run(line: &dyn CommandLine, options: &Zookeeper) -> Result<(), BenchError> {
    let script = options.zookeeper.as_deref();
    if let Some(script) = script.filter(|script| !script.is_file()) {
        let problem =
            format!("{} is no file; give the path of zkServer.sh to --zookeeper", script.display());
        return Err(BenchError::Option { problem });
    }
    let programs: Vec<Program<'_>> =
        script.map(Program::ZooKeeper).into_iter().chain([Program::Jangada]).collect();
    let names = script.map(|_| "zookeeper").into_iter().chain(["jangada"]);
    let mut figures = Figures { servers: names.map(str::to_owned).collect(), rows: Vec::new() };
    let Zookeeper { nodes, warm_up, patience, base_port, .. } = *options;
    let window = Duration::from_secs(options.seconds);
    let settings = Settings { nodes, window, warm_up, patience, base_port };
    figures.measure("3 members", options.runs, |place| {
        zookeeper::measure(programs[place], &settings, &options.dir)
    })?;
    Ok(figures.print(line.output())?)
}
