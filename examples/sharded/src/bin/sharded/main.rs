//! A range-sharded key-value store on Jangada. `README.md` is its guide.

mod demo;
mod http;
mod serve;

use std::process::ExitCode;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

/// The one shard that holds all keys.
const SHARD: &str = "store";

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A key-value store whose ranges of keys split and move between hosts.
#[derive(Parser)]
#[command(name = "sharded", version)]
enum Command {
    /// Runs one host.
    Serve(Box<serve::Arguments>),
    /// Runs a cluster under load, adds and kills hosts, and checks the history.
    Demo(demo::Arguments),
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Serve(arguments) => serve::run(*arguments).await,
        Command::Demo(arguments) => demo::run(arguments).await,
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

/// Resolves when the process is asked to end.
async fn interrupted() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}
