//! Tests of the program `jangada` that need no program but `tar`. Those in the repository's folder
//! `lab/tests` go much further, but need optimised code and third-party programs.

mod exit_status;
mod fronts;
mod golden;

use std::process::Command;

/// The program, without the settings that this process's environment may have for it.
fn jangada() -> Command {
    program(env!("CARGO_BIN_EXE_jangada"))
}

fn program(path: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(path);
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if ["ETCD_", "ETCDCTL_", "JANGADA_"].iter().any(|prefix| name.starts_with(prefix)) {
            command.env_remove(&variable);
        }
    }
    command
}
