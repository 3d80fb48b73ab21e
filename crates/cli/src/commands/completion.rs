//! `completion`: prints a completion script for a shell.

use std::io::Write;

use crate::arguments::Completion;
use crate::failure::Failure;
use crate::output;

/// Prints the script for the syntax in `command`.
pub(crate) fn run(completion: &Completion, mut command: clap::Command) -> Result<(), Failure> {
    // clap panics if it cannot write, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(completion.shell, &mut command, "jangada", &mut script);
    Ok(output::stdout().write_all(&script)?)
}
