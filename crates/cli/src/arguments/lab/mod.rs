//! Options of the simulator and the benchmarks.

mod bench;
mod play;
mod sim;
mod sim_check;

pub(crate) use bench::{
    BaselineBench, Bench, BenchCommand, Compare, ConnectionsBench, Failover, HostileBench, Keys,
    LeasesBench, Load, Measurable, Measured, ObjectScenario, Objects, Restart, Snapshot,
    WatchBench,
};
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
