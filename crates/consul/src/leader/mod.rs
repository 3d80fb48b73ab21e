//! The leader's background work: it ends expired sessions, fails expired checks, and probes
//! services.
//!
//! The state of this work is not replicated, so a new leader begins by reading the store. It keeps
//! the status of every check and restarts all timers, so a change of leader changes nothing that a
//! client sees. Each write is conditional, like a client's, so two members that both think they
//! lead do no harm.

mod expiry;
mod repeated_probes;
mod schedule;

use std::time::Duration;

pub(crate) use expiry::expire;
pub(crate) use repeated_probes::RepeatedProbes;
pub use repeated_probes::{CallLeader, REPEATED_PROBES_TAG};
pub(crate) use schedule::probe;

/// How often the leader looks for changes in the store. If there are none, a look costs about a
/// microsecond.
const INTERVAL: Duration = Duration::from_millis(100);

/// After a pass over the keys, the leader pauses for this many times as long as the pass took.
/// Otherwise a large catalog that changes all the time would take a whole processor.
const PAUSE_FACTOR: u32 = 10;

/// The longest pause between two passes, which bounds the delay that the pauses add to an expiry.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Returns how long to pause after a pass that has taken the time `pass`.
fn pause_after(pass: Duration) -> Duration {
    (PAUSE_FACTOR * pass).clamp(INTERVAL, PAUSE_MAX)
}
