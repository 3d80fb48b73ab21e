//! Each change must keep the texts that the mutants replace, or adapt the mutants.

use std::process::Command;

#[test]
fn every_mutant_fits_the_sources() {
    let program = env!("CARGO_BIN_EXE_jangada-mutants");
    let output = Command::new(program).arg("--check").output().expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
