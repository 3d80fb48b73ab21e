//! `bench groups`: what many Raft groups in one process cost, beside dragonboat.

use jangada::Placement;

use super::CommandLine;
use super::figures::Figures;
use super::options::{GroupScenario, Groups, GroupsHost};
use crate::error::BenchError;
use crate::groups::{self, BUSY_GROUPS, HostSettings, Program, Settings};

pub(super) fn run(line: &dyn CommandLine, options: &Groups) -> Result<(), BenchError> {
    let counts = group_counts(options)?;
    let dragonboat = options.dragonboat.as_deref().map(Program::Dragonboat);
    let own =
        if options.scenario == GroupScenario::Client { Program::Shards } else { Program::Jangada };
    let programs: Vec<Program<'_>> = dragonboat.into_iter().chain([own]).collect();
    let names = dragonboat.map(|_| "dragonboat").into_iter().chain(["jangada"]);
    let mut figures = Figures { servers: names.map(str::to_owned).collect(), rows: Vec::new() };
    for count in counts {
        let Groups { window, patience, base_port, .. } = *options;
        let clients = options.clients as usize;
        let settings = Settings { groups: count, clients, window, patience, base_port };
        let title = if count == 1 { "1 group".to_owned() } else { format!("{count} groups") };
        figures.measure(&title, options.runs, |place| match options.scenario {
            GroupScenario::Costs => groups::costs(programs[place], &settings, &options.dir),
            GroupScenario::Client => {
                groups::running_costs(programs[place], &settings, &options.dir)
            }
            GroupScenario::Log => groups::log_size(&settings, options.log_writes, &options.dir),
            GroupScenario::Slow => groups::slow_apply(&settings, options.stall, &options.dir),
        })?;
    }
    Ok(figures.print(line.output())?)
}

/// Runs one of the processes that [`run`] starts.
pub(super) fn run_host(options: &GroupsHost) -> Result<(), BenchError> {
    let run = if options.shards { groups::run_shard_host } else { groups::run_host };
    run(&HostSettings {
        id: options.id,
        groups: options.groups,
        base_port: options.base_port,
        directory: &options.dir,
        placement: if options.workers { Placement::Worker } else { Placement::Inline },
    })
}

/// The numbers of groups to measure. Fails if the options do not suit the scenario.
fn group_counts(options: &Groups) -> Result<Vec<usize>, BenchError> {
    let invalid = |problem: String| Err(BenchError::Option { problem });
    let (default, least) = match options.scenario {
        GroupScenario::Costs => (&[1, 16, 256, 1000][..], 1),
        GroupScenario::Client => (&[256][..], 1),
        GroupScenario::Log => (&[1000][..], BUSY_GROUPS),
        GroupScenario::Slow => (&[1000][..], 2),
    };
    let counts = if options.groups.is_empty() { default } else { &options.groups };
    if counts.iter().any(|count| *count < least) {
        return invalid(format!("this scenario needs --groups of at least {least}"));
    }
    match &options.dragonboat {
        Some(_) if matches!(options.scenario, GroupScenario::Log | GroupScenario::Slow) => {
            invalid("this scenario has no comparison; leave out --dragonboat".to_owned())
        }
        Some(program) if !program.is_file() => invalid(format!(
            "{} is no file; build the host in lab/bench/dragonboat with 'go build', and give its \
             path to --dragonboat",
            program.display()
        )),
        _ => Ok(counts.to_vec()),
    }
}
