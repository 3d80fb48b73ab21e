//! The syntax of the commands. The options of the benchmarks are in their own crate.

mod play;
mod sim;
mod sim_check;

use clap::Subcommand;
use jangada_bench::Bench;

pub(crate) use play::Play;
pub(crate) use sim::{Sim, SimCommand, Sweep};
pub(crate) use sim_check::Check;

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Benchmark a cluster of Jangada or etcd.
    Bench(Box<Bench>),
    /// Test simulated clusters with failing disks, networks and clocks.
    #[command(after_help = sim::SIM_AFTER_HELP)]
    Sim(Box<Sim>),
    /// Watch Raft at work in a browser, and inject faults.
    #[command(after_help = play::PLAY_AFTER_HELP)]
    Play(Play),
}

/// Parses the words after the program's name into the global options and the command.
#[cfg(test)]
pub(crate) fn parse(line: &str) -> Result<(jangada_cli::extension::Client, Command), clap::Error> {
    use clap::FromArgMatches;
    use jangada_cli::extension::{Client, syntax};

    let words = std::iter::once("jangada").chain(line.split_whitespace());
    let matches = syntax::<Command>().try_get_matches_from(words)?;
    Ok((Client::from_arg_matches(&matches)?, Command::from_arg_matches(&matches)?))
}

#[cfg(test)]
mod tests {
    use jangada_cli::extension::{help_of, syntax, ungrouped_commands, wide_help_lines};

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        syntax::<Command>().debug_assert();
    }

    #[test]
    fn help_fits_into_80_columns() {
        let found = wide_help_lines::<Command>();
        assert!(found.is_empty(), "{found:#?}");
    }

    #[test]
    fn every_command_is_in_a_group() {
        assert_eq!(ungrouped_commands::<Command>(), [""; 0]);
    }

    #[test]
    fn only_benchmarks_of_a_running_cluster_show_the_connection_options() {
        let shows_them = |path: &[&str]| help_of::<Command>(path).contains("Connection options:");
        for path in [&["sim"][..], &["sim", "check"], &["play"], &["bench", "compare"]] {
            assert!(!shows_them(path), "{path:?}");
        }
        assert!(shows_them(&["bench", "put"]) && shows_them(&["bench", "failover"]));
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in ["bench failover", "bench put --total 1 --duration 1s"] {
            assert_eq!(parse(line).expect_err(line).exit_code(), 2, "{line}");
        }
    }
}
