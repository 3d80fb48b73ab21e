//! The `jangada` binary.
//!
//! `tests/` builds this file too, because Cargo gives tests only their own package's binaries.

use std::process::ExitCode;

fn main() -> ExitCode {
    jangada_cli::main()
}
