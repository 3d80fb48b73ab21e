//! `completion`: prints a completion script for a shell.

use std::io::{self, Write};

use crate::arguments::Completion;
use crate::failure::Failure;

/// Prints the script for the syntax in `command`.
pub(crate) fn run(completion: &Completion, mut command: clap::Command) -> Result<(), Failure> {
    // clap panics if it cannot write, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(completion.shell, &mut command, "jangada", &mut script);
    Ok(io::stdout().lock().write_all(&script)?)
}
