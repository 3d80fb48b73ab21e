//! What only the leader does: it ends what has expired, and probes services.
//!
//! None of this is replicated, and a new leader begins by reading the store. It keeps every status,
//! and starts all timers again, so a change of leader changes nothing that a client sees. Each
//! write is conditional like a client's, so two members that both think they lead do no harm.

mod expiry;
mod probes;
mod schedule;

use std::time::Duration;

pub(crate) use expiry::expire;
pub(crate) use schedule::probe;

/// How often the leader looks for changes. Without any, a look costs about a microsecond.
const INTERVAL: Duration = Duration::from_millis(100);

/// A pass over the keys is followed by a pause of this many times its length, so that a large
/// catalog that changes all the time does not take a whole processor.
const PAUSE_FACTOR: u32 = 10;

/// The longest of those pauses.
const PAUSE_MAX: Duration = Duration::from_secs(2);

fn pause_after(pass: Duration) -> Duration {
    (PAUSE_FACTOR * pass).clamp(INTERVAL, PAUSE_MAX)
}
