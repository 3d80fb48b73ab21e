//! `jangada sim`, `play` and `bench`, which start the program `jangada-lab` with the same words.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::{Args, Subcommand};

use crate::extension::{Client, Extension, Failure, ShownOptions};

const PROGRAM: &str = "jangada-lab";

#[derive(Subcommand, Debug)]
pub(crate) enum Forwarded {
    /// Benchmark a cluster of Jangada or etcd.
    #[command(disable_help_flag = true)]
    Bench(AnyWords),
    /// Test simulated clusters with failing disks, networks and clocks.
    #[command(disable_help_flag = true)]
    Sim(AnyWords),
    /// Watch Raft at work in a browser, and inject faults.
    #[command(disable_help_flag = true)]
    Play(AnyWords),
}

// Only `jangada-lab` knows the options of its commands, so this program accepts any.
#[derive(Args, Debug)]
pub(crate) struct AnyWords {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _words: Vec<OsString>,
}

impl Extension for Forwarded {
    fn asks_a_cluster(&self) -> bool {
        false
    }

    fn shown_options(_: &[&str]) -> ShownOptions {
        ShownOptions::NONE
    }

    /// Replaces this process, so that signals and the exit status need no passing on.
    fn run(&self, _: &Client) -> Result<(), Failure> {
        let path = find().ok_or_else(|| self.not_installed())?;
        let mut words = std::env::args_os();
        let mut command = Command::new(&path);
        // Messages and help then name the program that the user has typed.
        command.arg0(words.next().unwrap_or_else(|| PROGRAM.into())).args(words);
        let error = command.exec();
        Err(Failure::Failed(format!("{} does not start: {error}", path.display())))
    }
}

impl Forwarded {
    fn not_installed(&self) -> Failure {
        let name = match self {
            Forwarded::Bench(_) => "bench",
            Forwarded::Sim(_) => "sim",
            Forwarded::Play(_) => "play",
        };
        Failure::Usage(format!(
            "'{name}' needs the program {PROGRAM}, which is neither beside this program nor on the \
             PATH; install it from a release, or build and run it in a checkout with: \
             cargo lab {name}"
        ))
    }
}

/// The path of `jangada-lab`. The one beside this program comes first, because it is most likely of
/// the same version.
pub(crate) fn find() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).filter(|folder| folder.is_absolute());
    beside.into_iter().chain(folders.map(|folder| folder.join(PROGRAM))).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_command_that_builds_it() {
        let failure = Forwarded::Sim(AnyWords { _words: Vec::new() }).not_installed();
        assert_eq!(failure.exit_status(), 2);
        let description = failure.to_string();
        assert!(description.ends_with("cargo lab sim"), "{description}");
    }
}
