//! The report of a failed run.

use crate::faults::FaultCounts;
use crate::world::timeline::Line;

/// A run's violation.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    /// The invariant, or a panic's source location.
    pub invariant: String,
    /// The observed values, or the panic message.
    pub reason: String,
    /// The simulated time.
    pub simulated_us: u64,
    /// The members' state.
    pub members: String,
    /// Empty unless the options keep lines.
    pub timeline: Vec<Line>,
    /// The newest trace lines.
    pub lines: Vec<String>,
    /// The faults that happened.
    pub faults: FaultCounts,
    /// The faults drawn, including suppressed ones.
    pub struck: FaultCounts,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "after {} simulated microseconds: {}", self.simulated_us, self.reason)?;
        writeln!(f, "faults: {}", self.faults)?;
        write!(f, "{}", self.members)
    }
}

impl std::error::Error for Failure {}
