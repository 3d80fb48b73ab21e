//! Violations that the model checker reports.

/// An invariant that a state, or the transition to it, violates.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{invariant}: {detail}")]
pub struct Violation {
    /// The invariant.
    pub invariant: String,
    /// The observed values.
    pub detail: String,
}

impl Violation {
    pub(crate) fn new(invariant: &str, detail: impl Into<String>) -> Violation {
        Violation { invariant: invariant.to_owned(), detail: detail.into() }
    }
}
