//! `completion`: prints a completion script for a shell.

use std::io::{self, Write};

use clap::CommandFactory;

use crate::arguments::{Arguments, Completion};
use crate::failure::Failure;

/// Prints the script.
pub(crate) fn run(completion: &Completion) -> Result<(), Failure> {
    let mut command = Arguments::command();
    // clap panics if it cannot write, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(completion.shell, &mut command, "jangada", &mut script);
    Ok(io::stdout().lock().write_all(&script)?)
}
