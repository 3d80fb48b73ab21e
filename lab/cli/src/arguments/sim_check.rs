//! The syntax of `jangada sim check`.

use clap::{Args, ValueEnum};
use jangada_sim::checker::{MEMBERS_MAX, Preset};

pub(crate) const SIM_CHECK_AFTER_HELP: &str = "\
Examples:
  jangada sim check                    about ten million states, in minutes
  jangada sim check --preset small     seconds
  jangada sim check --preset nightly   more than a billion transitions
  jangada sim check --preset liar      a member lies about its term
  jangada sim check --members 4 --minutes 5 --output json

Visits every state that the consensus module can reach within the printed
bounds. Messages arrive in any order, twice or never, timers fire, and crashes
lose unsynced data. If a check fails, it prints the shortest schedule as a
script for crates/raft/tests/scripts. The exit status is then 1.";

/// Options of `sim check`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Check {
    /// Bounds of the search: small, default, nightly or liar, as in the examples below
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = CheckPreset::Default,
          conflicts_with = "nightly")]
    pub(crate) preset: CheckPreset,
    /// The same as --preset nightly
    #[arg(long)]
    pub(crate) nightly: bool,
    /// Number of voters [default: depends on the preset]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=MEMBERS_MAX as u64))]
    pub(crate) members: Option<u64>,
    /// Stop after this many states, each of which takes 30 to 50 bytes of memory [default: depends
    /// on the preset]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) states: Option<u64>,
    /// Stop after this many minutes [default: no limit]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) minutes: Option<u64>,
    /// Number of threads [default: one per core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=8))]
    pub(crate) threads: Option<u16>,
}

/// Bounds by name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum CheckPreset {
    /// A few seconds.
    Small,
    /// Some ten million states, in minutes.
    Default,
    /// More than a billion transitions.
    Nightly,
    /// A member that lies about its term, in less than a minute.
    Liar,
}

impl Check {
    /// The requested preset.
    pub(crate) fn preset(&self) -> Preset {
        match self.preset {
            _ if self.nightly => Preset::Nightly,
            CheckPreset::Small => Preset::Small,
            CheckPreset::Default => Preset::Default,
            CheckPreset::Nightly => Preset::Nightly,
            CheckPreset::Liar => Preset::Liar,
        }
    }
}
