//! Comparative measurements for this project's benchmarks.
//!
//! Subjects take turns, so that a busy host affects all of them. Results are medians over the
//! rounds.

mod arguments;
pub mod cpu;
mod report;
mod spread;
mod suite;

pub use arguments::{Arguments, Output};
pub use report::{Measured, MeasuredMetric, Report};
pub use spread::{Spread, short};
pub(crate) use suite::alternate;
pub use suite::{Metric, Subject, Suite};
