//! Counts the calls of an application's state machine.
//!
//! A simulation that never makes a snapshot says nothing about `view` and `load`, but passes all
//! the same. So a test counts the calls, and fails if a method has had none.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::invariants::Violation;

/// Events that are counted besides the calls.
pub(crate) const STARTS: &str = "starts";
pub(crate) const SNAPSHOTS_INSTALLED: &str = "snapshots installed";
pub(crate) const STATES_COMPARED: &str = "states compared";

/// The methods of a state machine in memory.
pub(crate) const IN_MEMORY: &[&str] = &["apply", "view", "load", "checksum"];

/// The methods of a durable state machine. `load` is missing, because only one whose view is a
/// stream has it, and that one cannot install a snapshot without it.
pub(crate) const DURABLE: &[&str] = &["open", "apply", "records", "sync", "view", "checksum"];

/// How often the members of the simulated clusters have called each method of a state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Calls {
    /// The methods that must have been called.
    required: &'static [&'static str],
    counts: BTreeMap<&'static str, u64>,
}

impl Calls {
    /// The calls of the method with this name, such as `"view"`. `"open"` is the function that
    /// opens a durable state machine.
    #[must_use]
    pub fn of(&self, method: &str) -> u64 {
        self.counts.get(method).copied().unwrap_or(0)
    }

    /// How many snapshots one member has sent and another has installed.
    #[must_use]
    pub fn snapshots_installed(&self) -> u64 {
        self.of(SNAPSHOTS_INSTALLED)
    }

    pub(crate) fn none(required: &'static [&'static str]) -> Calls {
        Calls { required, counts: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, name: &'static str, count: u64) {
        *self.counts.entry(name).or_default() += count;
    }

    /// Fails if a method was never called, or no snapshot was installed.
    pub(crate) fn check_coverage(&self) -> Result<(), Violation> {
        let unused = self.required.iter().filter(|method| self.of(method) == 0);
        let mut gaps: Vec<_> = unused.map(|name| format!("`{name}` was never called")).collect();
        if self.snapshots_installed() == 0 {
            gaps.push("no snapshot was installed".to_owned());
        }
        if gaps.is_empty() {
            return Ok(());
        }
        Err(Violation {
            invariant: "a test calls every method of the state machine",
            seen: format!(
                "{}.\nSimulate at least three members and one client, with commands that a \
                 member accepts.",
                gaps.join(", ")
            ),
        })
    }
}

impl fmt::Display for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (starts, snapshots) = (self.of(STARTS), self.snapshots_installed());
        write!(f, "starts of members: {starts}, snapshots installed: {snapshots}, calls:")?;
        let loads = !self.required.contains(&"load") && self.of("load") > 0;
        for method in self.required.iter().copied().chain(loads.then_some("load")) {
            write!(f, "\n  {method:<8} {:>8}", self.of(method))?;
        }
        if self.of(STATES_COMPARED) == 0 {
            write!(f, "\nOnly replies were compared. Implement `checksum` to compare states too.")?;
        }
        Ok(())
    }
}

/// The counts of one run, which all its members share.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallCounter(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl CallCounter {
    pub(crate) fn add(&self, name: &'static str, count: u64) {
        *self.lock().entry(name).or_default() += count;
    }

    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
