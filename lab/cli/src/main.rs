//! The `jangada-lab` binary: all commands of `jangada`, and also `sim`, `play` and `bench`.
//!
//! It includes the server because the benchmarks start their clusters as processes of the running
//! program. The tests in `lab/tests` run this binary too.

mod arguments;
mod bench;
mod play;
mod sim;

use std::process::ExitCode;

use jangada_cli::extension::{Client, Extension, Failure, ShownOptions};

use arguments::Command;

fn main() -> ExitCode {
    jangada_cli::main_with::<Command>()
}

impl Extension for Command {
    fn asks_a_cluster(&self) -> bool {
        matches!(self, Command::Bench(_))
    }

    fn shown_options(path: &[&str]) -> ShownOptions {
        match path {
            ["play"] => ShownOptions::NONE,
            ["bench", name] if bench::OF_A_RUNNING_CLUSTER.contains(name) => ShownOptions::All,
            _ => ShownOptions::OUTPUT,
        }
    }

    fn run(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Command::Bench(options) => bench::run(client, options),
            Command::Sim(options) => sim::run(client, options),
            Command::Play(options) => play::run(options),
        }
    }
}
