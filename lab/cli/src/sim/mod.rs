//! `jangada sim`: runs seeds and reports the results.
//!
//! Responsible for options, progress and output. The simulator defines scenarios and invariants.

mod check;
mod failed;
mod interrupt;
mod summary;

use std::io::{self, IsTerminal, Write};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use jangada_cli::extension::{Client, Failure, Format, print_json, print_table};
use jangada_sim::Plan;
use jangada_sim::choices::MILLION;
use jangada_sim::faults::FAULTS;
use jangada_sim::run::sweep::{Next, Progress, SweepOptions, sweep};
use serde_json::json;

use crate::arguments::{Sim, SimCommand, Sweep};
use interrupt::Interrupt;
use summary::Summary;

/// The default number of seeds. Each of them runs in every chosen world.
const SEEDS: u64 = 100;

/// The number of steps of the progress bar, whether it shows time, simulated hours or seeds.
const BAR_STEPS: f64 = 1_000_000.0;

/// Runs the requested command.
pub(crate) fn run(client: &Client, sim: &Sim) -> Result<(), Failure> {
    match &sim.command {
        Some(SimCommand::Faults) => Ok(list_faults(client)?),
        Some(SimCommand::Check(check)) => check::run(client, check),
        None => match &sim.sweep.replay {
            Some(file) => failed::replay(client, &sim.sweep, file),
            None => run_seeds(client, &sim.sweep),
        },
    }
}

/// Runs seeds until one fails or the requested amount has passed.
fn run_seeds(client: &Client, flags: &Sweep) -> Result<(), Failure> {
    let options = sweep_options(flags);
    if flags.seed.is_random {
        // A closed standard error is no reason to stop.
        let _ = writeln!(io::stderr(), "the first seed is {}", flags.seed.seed);
    }
    let interrupt = Interrupt::watch();
    let bar = progress_bar(flags);
    let begin = Instant::now();
    let swept = sweep(&options, |progress| {
        let elapsed = begin.elapsed();
        let part = part_done(flags, &options, progress, elapsed);
        bar.set_position((part.min(1.0) * BAR_STEPS) as u64);
        bar.set_message(progress_text(progress, elapsed));
        if part >= 1.0 || interrupt.is_pressed() { Next::Stop } else { Next::Seed }
    });
    bar.finish_and_clear();
    let elapsed = begin.elapsed();
    match swept {
        Ok(progress) => {
            let summary = Summary { options: &options, progress: &progress, elapsed };
            match client.output.unwrap_or(Format::Simple) {
                Format::Json => print_json(&summary.json())?,
                Format::Simple | Format::Table => summary.print()?,
            }
            Ok(())
        }
        Err(failed) => failed::seed(client, flags, &options.worlds, &failed, &interrupt),
    }
}

fn sweep_options(flags: &Sweep) -> SweepOptions<'static> {
    let bounded = flags.until_failure || flags.minutes.is_some() || flags.hours.is_some();
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let mut worlds: Vec<_> = flags.world.iter().filter_map(|name| Sweep::scenario(name)).collect();
    if worlds.is_empty() {
        worlds = Sweep::scenarios().collect();
    }
    SweepOptions {
        plan: Plan {
            seed: flags.seed.seed.clone(),
            members: flags.members,
            clients: flags.clients,
            duration_us: flags.seconds * 1_000_000,
            faults: flags.faults.clone(),
            ..Plan::default()
        },
        seeds_max: match flags.seeds {
            Some(seeds) => seeds,
            None if bounded => u64::MAX,
            None => SEEDS,
        },
        worlds,
        threads: flags.threads.map_or(cores, usize::from),
    }
}

/// The completed part of the requested amount; 1 for all.
fn part_done(
    flags: &Sweep,
    options: &SweepOptions<'_>,
    progress: &Progress,
    elapsed: Duration,
) -> f64 {
    let seeds = progress.seeds as f64 / options.seeds_max as f64;
    let minutes =
        flags.minutes.map_or(0.0, |minutes| elapsed.as_secs_f64() / 60.0 / minutes as f64);
    let hours = flags.hours.map_or(0.0, |hours| progress.simulated_us as f64 / 3.6e9 / hours);
    seeds.max(minutes).max(hours)
}

fn progress_text(progress: &Progress, elapsed: Duration) -> String {
    format!(
        "{} seeds held, {:.2} simulated hours, {:.0} requests/s, {} faults",
        progress.seeds,
        progress.simulated_us as f64 / 3.6e9,
        summary::rate(progress.requests, elapsed),
        progress.faults.total()
    )
}

/// A progress bar, or a line if the end is unknown; hidden if standard error is no terminal.
fn progress_bar(flags: &Sweep) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let endless = flags.until_failure && flags.minutes.is_none() && flags.hours.is_none();
    let template = if endless { "{spinner} {msg}" } else { "{bar:24} {percent:>3} %  {msg}" };
    let style = ProgressStyle::with_template(template).expect("the template is a constant");
    ProgressBar::new(BAR_STEPS as u64).with_style(style)
}

/// Lists all faults.
fn list_faults(client: &Client) -> io::Result<()> {
    let errors = FAULTS.iter().map(|error| {
        let rate = f64::from(error.rate_max()) / f64::from(MILLION);
        (error.name(), rate, error.description())
    });
    if client.output == Some(Format::Json) {
        let row = |(name, rate_max, description)| {
            json!({
                "name": name,
                "rate_max": rate_max,
                "description": description,
            })
        };
        return print_json(&errors.map(row).collect());
    }
    let row = |(name, rate, description): (&str, f64, &str)| {
        vec![name.to_owned(), rate.to_string(), description.to_owned()]
    };
    let rows: Vec<_> = errors.map(row).collect();
    print_table(&["fault", "highest rate drawn", "what happens"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::{Command, parse};

    fn flags(line: &str) -> Sweep {
        match parse(&format!("sim {line}")).expect("a good line").1 {
            Command::Sim(sim) => sim.sweep,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_sweep_ends_at_its_limits() {
        let check = |line: &str, progress: Progress, seconds: u64, done: bool| {
            let flags = flags(line);
            let options = sweep_options(&flags);
            let part = part_done(&flags, &options, &progress, Duration::from_secs(seconds));
            assert_eq!(part >= 1.0, done, "{line}: {part}");
        };
        let held = |seeds, hours: u64| Progress {
            seeds,
            simulated_us: hours * 3_600_000_000,
            ..Progress::default()
        };
        check("", held(99, 1000), 1_000_000, false);
        check("", held(100, 0), 0, true);
        check("--seeds 5", held(5, 0), 0, true);
        check("--minutes 2", held(5_000, 50), 119, false);
        check("--minutes 2", held(5, 0), 120, true);
        check("--hours 2", held(5_000, 1), 1_000_000, false);
        check("--hours 2 --minutes 5", held(5, 2), 1, true);
        check("--until-failure", held(5_000, 1000), 1_000_000, false);
    }

    #[test]
    fn a_sweep_runs_every_world_unless_some_are_named() {
        let worlds = |line: &str| -> Vec<&str> {
            sweep_options(&flags(line)).worlds.iter().map(|world| world.name()).collect()
        };
        assert_eq!(worlds("").len(), 14);
        assert_eq!(worlds("--world move --world core"), ["move", "core"]);
    }

    #[test]
    fn a_random_seed_differs() {
        assert_ne!(flags("--seed random").seed, flags("--seed random").seed);
    }
}
