//! The `jangada` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    jangada_cli::main()
}
