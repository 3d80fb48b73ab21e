//! The `jangada` binary.
//!
//! The package in `tests/` builds this file, too, because Cargo gives a test only the paths of its
//! own package's binaries.

use std::process::ExitCode;

fn main() -> ExitCode {
    jangada_cli::main()
}
