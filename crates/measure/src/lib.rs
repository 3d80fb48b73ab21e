//! Comparative measurements: alternating runs, medians with their spread, one report.
//!
//! This is what the benchmarks of this project have in common. The subjects of a scenario take
//! turns, round after round, so that a machine that is busy for a while affects all of them. Every
//! result is a median over the rounds, with the minimum and the maximum. Each round also measures
//! the round trip of a cache line between two cores ([`cache_line`]). On shared machines, it
//! changes from minute to minute, and with it the price of passing work between threads.
//!
//! `benches/` in this crate measures the parts of the project. The package `benches/library` at the
//! root compares the library with others.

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
