//! Comparative measurements for this project's benchmarks.
//!
//! The subjects of a scenario take turns, so that a temporarily busy host affects all of them.
//! Every result is a median over the rounds, with the minimum and the maximum. Each round also
//! measures the round trip of a cache line between two cores ([`cache_line`]), because on shared
//! hosts the cost of passing work between threads changes from minute to minute.

mod arguments;
pub mod cache_line;
pub mod cpu;
mod report;
mod spread;
mod suite;

pub use arguments::{Arguments, Output};
pub use report::{Measured, MeasuredMetric, Report};
pub use spread::{Spread, short};
pub use suite::{Metric, Subject, Suite};
