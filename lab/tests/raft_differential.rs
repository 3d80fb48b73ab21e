//! Compares the consensus module with the crate `raft`.
//!
//! `.ci/nightly` builds the separate package `lab/suites/raft-differential` and sets
//! `JANGADA_RAFT_DIFFERENTIAL`.

use std::process::Command;

use crate::support::third_party;

mod nightly {
    use super::*;

    #[test]
    #[ignore = "needs a separate build"]
    fn the_same_schedules_commit_the_same_sequences_as_in_the_crate_raft() {
        let Some(program) = std::env::var_os("JANGADA_RAFT_DIFFERENTIAL") else {
            return third_party::skip(
                "the program of lab/suites/raft-differential (JANGADA_RAFT_DIFFERENTIAL)",
            );
        };
        let output = Command::new(program).arg("60").output().expect("the program runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
    }
}
