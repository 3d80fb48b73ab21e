//! **Unstable.** The report of a failed run, in the full world and in the core world.

use crate::faults::FaultCounts;
use crate::world::timeline::Line;

/// The result of a run with a violation.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    /// The violated invariant. For a panic, its source location.
    pub invariant: String,
    /// The observed values, or the message of the panic.
    pub reason: String,
    /// When it happened, in simulated microseconds.
    pub simulated_us: u64,
    /// The state of the members.
    pub members: String,
    /// The events in words. Empty unless the options keep lines.
    pub timeline: Vec<Line>,
    /// The newest lines of the trace.
    pub lines: Vec<String>,
    /// How many times each fault had happened.
    pub faults: FaultCounts,
    /// How many occurrences of each fault were drawn, including suppressed ones.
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
