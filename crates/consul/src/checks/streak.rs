//! Turns the results of a check's probes into its status.

use crate::state::records::{Check, Probe, Status};

/// Counts a check's successes or failures in a row, so that its status changes only after enough of
/// them. A warning counts as a success, as in Consul.
///
/// For example, with `until_warning` 1 and `until_critical` 3, a passing check becomes a warning at
/// the first failure, and critical at the third in a row.
#[derive(Clone, Copy)]
pub(crate) struct Streak {
    /// The last result.
    result: Status,
    /// The number of successes, or of failures, in a row up to the last result.
    length: u32,
    until_passing: u32,
    until_warning: u32,
    until_critical: u32,
}

impl Streak {
    pub(crate) fn new(probe: &Probe) -> Streak {
        Streak {
            result: Status::Passing,
            length: 0,
            until_passing: probe.successes_before_passing,
            until_warning: probe.failures_before_warning,
            until_critical: probe.failures_before_critical,
        }
    }

    /// Extends the streak by `result`, or starts a new streak if success has turned into failure or
    /// back.
    pub(crate) fn add(&mut self, result: Status) {
        let continues = (result == Status::Critical) == (self.result == Status::Critical);
        self.length = if continues { self.length.saturating_add(1) } else { 1 };
        self.result = result;
    }

    /// Returns `check` with the last result and its `output`, if that changes the status. The first
    /// output of a check that does not pass is taken too, so that a new check shows why it fails.
    pub(crate) fn update(self, check: &Check, output: &str) -> Option<Check> {
        let status = self.status_after(check.status);
        let is_first_output =
            check.output.is_empty() && status != Status::Passing && status == self.result;
        (status != check.status || is_first_output).then(|| Check {
            status,
            output: output.to_owned(),
            ..check.clone()
        })
    }

    /// Returns the new status of a check whose stored status is `status`.
    ///
    /// A failure never improves the status. Otherwise a new leader, which counts failures from
    /// zero, would turn a critical check into a warning.
    fn status_after(self, status: Status) -> Status {
        match self.result {
            Status::Critical if self.length >= self.until_critical => Status::Critical,
            Status::Critical if self.length >= self.until_warning => status.max(Status::Warning),
            Status::Passing | Status::Warning if self.length >= self.until_passing => self.result,
            _ => status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Critical, Passing, Warning};
    use super::*;

    /// Feeds results to a check that starts at `status`. Each step has a probe's result, and the
    /// status that is expected after it.
    fn check(mut status: Status, steps: &[(Status, Status)]) {
        let until_passing = 2;
        let until_warning = 1;
        let until_critical = 3;
        let mut streak =
            Streak { result: Passing, length: 0, until_passing, until_warning, until_critical };
        for (at, (result, expect)) in steps.iter().enumerate() {
            streak.add(*result);
            status = streak.status_after(status);
            assert_eq!(status, *expect, "step {at}");
        }
    }

    #[test]
    fn the_status_follows_only_enough_results_in_a_row() {
        check(Passing, &[(Critical, Warning), (Critical, Warning), (Critical, Critical)]);
        check(
            Critical,
            &[(Passing, Critical), (Critical, Critical), (Passing, Critical), (Passing, Passing)],
        );
    }

    #[test]
    fn the_first_failure_under_a_new_leader_leaves_a_check_critical() {
        check(Critical, &[(Critical, Critical)]);
    }
}
