//! The host's clocks, for the runtimes. A member itself never reads a clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::member::Now;

/// A monotonic clock with its own origin, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { origin: Instant::now() }
    }

    pub(crate) fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        Now { monotonic_us: self.monotonic_us(), wall_ms: micros(wall) / 1000 }
    }

    pub(crate) fn monotonic_us(&self) -> u64 {
        micros(self.origin.elapsed())
    }

    pub(crate) fn instant(&self, monotonic_us: u64) -> Instant {
        self.origin + Duration::from_micros(monotonic_us)
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).expect("the clock is within half a million years")
}
