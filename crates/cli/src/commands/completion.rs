//! `completion`: prints a shell script.

use std::io::{self, Write};

use clap::CommandFactory;

use crate::arguments::{Arguments, Completion};
use crate::failure::Failure;

pub(crate) fn run(completion: &Completion) -> Result<(), Failure> {
    let mut command = Arguments::command();
    // clap panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(completion.shell, &mut command, "jangada", &mut script);
    Ok(io::stdout().lock().write_all(&script)?)
}
