//! The syntax of `jangada sim`.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Args, Subcommand};
use jangada_sim::run::explore::SHRINK_RUNS_MAX;
use jangada_sim::{FaultPlan, Scenario, Seed};
use jangada_sim_backups::BackupsScenario;
use jangada_sim_etcd::WORLDS;
use jangada_sim_joining::{EnsembleScenario, FirstStartScenario, JoiningScenario, MoveScenario};
use jangada_sim_sharded::ShardedScenario;
use jangada_sim_zookeeper::ZooKeeperScenario;

use super::sim_check::{Check, SIM_CHECK_AFTER_HELP};

/// The bound for random seeds, which keeps them short enough to read out.
const RANDOM_BOUND: u64 = 10_000_000_000_000;

pub(crate) const SIM_AFTER_HELP: &str = "\
Worlds (the scenarios that can be simulated):
  store       the key-value store; a model predicts every response
  history     the key-value store without its API, and its histories
  tally       a counter that keeps nothing but its log
  core        the consensus module, compared with a specification
  operator    the store, while an operator changes its servers; takes longer
  joining     servers that join automatically, and an operator's mistakes
  ensemble    the same for ZooKeeper's servers
  move        the migration from ZooKeeper's files, and the way back
  backups     full and incremental backups, and restores
  consul      Consul's locks and blocking queries
  health      agents, health checks and DNS
  sharded     many groups that split and move between hosts; takes longer
  zookeeper   ZooKeeper's sessions, pipelines and watches

Examples:
  jangada sim                                   100 seeds in every world
  jangada sim --minutes 10 --seed random        fresh seeds for ten minutes
  jangada sim --until-failure --members 5       until a check fails, or Ctrl-C
  jangada sim --faults message-lost,power-lost=0.02 --world store
  jangada sim --seed 1017 --seeds 1 --world store --trace 200
  jangada sim --replay store-1017.regression    repeat a failure
  jangada sim --replay FILE --play              step through it in a browser
  jangada sim faults                            list all faults
  jangada sim check                             run the model checker

A seed decides faults, requests and timing, so the same seed always does the
same. If a check fails, the simulator shrinks the run, prints a timeline, and
writes a file for --replay. The exit status is then 1.";

/// Options of `sim`.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Sim {
    #[command(subcommand)]
    pub(crate) command: Option<SimCommand>,
    #[command(flatten)]
    pub(crate) sweep: Sweep,
}

/// The first seed of a sweep.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FirstSeed {
    /// The seed.
    pub(crate) seed: Seed,
    /// Whether it was drawn at random, so that it must be printed before the run.
    pub(crate) is_random: bool,
}

/// What the simulator does apart from running seeds.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SimCommand {
    /// List all faults with their highest rates.
    Faults,
    /// Model-check the consensus module within small bounds.
    #[command(after_help = SIM_CHECK_AFTER_HELP)]
    Check(Check),
}

/// Options of running seeds.
#[derive(Args, Clone, Debug)]
pub(crate) struct Sweep {
    /// First seed: a number, bytes in hexadecimal after 0x, or random
    #[arg(long, default_value = "0", value_parser = seed)]
    pub(crate) seed: FirstSeed,
    /// Number of seeds to run in each world [default: 100, or no limit with --minutes or --hours]
    #[arg(long, conflicts_with = "until_failure",
          value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seeds: Option<u64>,
    /// Run until a seed fails
    #[arg(long)]
    pub(crate) until_failure: bool,
    /// Stop after this many minutes of real time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) minutes: Option<u64>,
    /// Stop after this many hours of simulated time
    #[arg(long, value_parser = hours)]
    pub(crate) hours: Option<f64>,
    /// Simulated seconds for which each run injects faults
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,
    /// Number of members, from 1 to 9
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub(crate) members: u64,
    /// Number of clients [default: depends on the world]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) clients: Option<u64>,
    /// Faults to inject: all, none, or a list of NAME or NAME=RATE, separated by commas. 'jangada
    /// sim faults' lists the names
    #[arg(long, default_value = "all")]
    pub(crate) faults: FaultPlan,
    /// World to run, from the list below; can be repeated [default: all]
    #[arg(long, hide_possible_values = true, value_parser = PossibleValuesParser::new(worlds()))]
    pub(crate) world: Vec<String>,
    /// Number of threads [default: one per core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// Number of raw events to print from the end of a failed run
    #[arg(long, default_value_t = 0, value_name = "EVENTS")]
    pub(crate) trace: usize,
    /// Maximum number of runs spent on shrinking a failure to a smaller one
    #[arg(long, default_value_t = SHRINK_RUNS_MAX, value_name = "RUNS")]
    pub(crate) shrink: u32,
    /// File in which to save a failed run for --replay [default: WORLD-SEED.regression]
    #[arg(long, value_name = "FILE")]
    pub(crate) save: Option<PathBuf>,
    /// Repeat the failed run that is saved in this file
    #[arg(long, value_name = "FILE",
          conflicts_with_all = ["seed", "seeds", "until_failure", "minutes", "hours", "seconds",
                                "members", "clients", "faults", "world", "save"])]
    pub(crate) replay: Option<PathBuf>,
    /// Show the replay in a browser
    #[arg(long, requires = "replay", conflicts_with = "trace")]
    pub(crate) play: bool,
}

impl Sweep {
    /// The world with this name.
    pub(crate) fn scenario(name: &str) -> Option<&'static dyn Scenario> {
        Sweep::scenarios().find(|scenario| scenario.name() == name)
    }

    /// All worlds, in the order in which a seed runs them.
    pub(crate) fn scenarios() -> impl Iterator<Item = &'static dyn Scenario> {
        let others: [&dyn Scenario; 7] = [
            &JoiningScenario,
            &FirstStartScenario,
            &EnsembleScenario,
            &MoveScenario,
            &BackupsScenario,
            &ShardedScenario,
            &ZooKeeperScenario,
        ];
        WORLDS.into_iter().chain(others)
    }
}

fn worlds() -> impl Iterator<Item = PossibleValue> {
    Sweep::scenarios().map(|world| PossibleValue::new(world.name()).help(world.about()))
}

fn seed(text: &str) -> Result<FirstSeed, String> {
    if text == "random" {
        // The standard library seeds its hash maps from the system's randomness.
        let number = RandomState::new().build_hasher().finish() % RANDOM_BOUND;
        return Ok(FirstSeed { seed: Seed::Number(number), is_random: true });
    }
    Ok(FirstSeed { seed: text.parse()?, is_random: false })
}

fn hours(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(hours) if 0.0 < hours && hours < 1e6 => Ok(hours),
        _ => Err("write a number of hours, such as 200 or 0.5".to_owned()),
    }
}
