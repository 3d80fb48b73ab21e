//! Options of the simulator. Those of the benchmarks are in their own crate.

mod play;
mod sim;
mod sim_check;

pub(crate) use jangada_bench::Bench;
pub(crate) use play::{PLAY_AFTER_HELP, Play};
pub(crate) use sim::{SIM_AFTER_HELP, Sim, SimCommand, Sweep};
pub(crate) use sim_check::Check;

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::arguments::Arguments;

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in ["bench failover", "bench put --total 1 --duration 1s"] {
            let words = std::iter::once("jangada").chain(line.split_whitespace());
            let error = Arguments::try_parse_from(words).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
