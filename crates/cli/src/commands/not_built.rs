//! Replaces the commands of the feature `lab` in a build without it.
//!
//! The simulator and the benchmarks take about as long to build as the server, which needs neither.

use crate::failure::Failure;

pub(crate) fn run(command: &str) -> Result<(), Failure> {
    Err(Failure::Usage(format!(
        "this build has no '{command}'; build and run it with: \
         cargo run --release --features lab -- {command}"
    )))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_error_names_the_command_that_builds_it() {
        let failure = super::run("sim").expect_err("it is not built");
        assert_eq!(failure.exit_status(), 2);
        let sentence = failure.to_string();
        assert!(sentence.ends_with("cargo run --release --features lab -- sim"), "{sentence}");
    }
}
