//! The figures that tables show of a report, and their texts.

use crate::output;

/// One figure of a report of the type `R`.
pub(super) struct Metric<R> {
    pub(super) name: &'static str,
    /// Returns `None` if the figure was not measured.
    pub(super) of: fn(&R) -> Option<f64>,
    pub(super) text: fn(f64) -> String,
}

pub(super) fn whole(figure: f64) -> String {
    format!("{figure:.0}")
}

pub(super) fn seconds(seconds: f64) -> String {
    format!("{seconds:.1} s")
}

pub(super) fn time(microseconds: f64) -> String {
    output::time_text(microseconds as u64)
}

pub(super) fn size(bytes: f64) -> String {
    output::bytes_text(bytes as u64)
}
