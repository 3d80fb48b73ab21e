//! Limits a user to a rate of requests, by the generic cell rate algorithm (ITU-T I.371).

use std::num::NonZeroU32;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::LogThrottle;
use crate::lock;

/// How far a user may be ahead of its rate. A second's requests may thus arrive at once.
const BURST: Duration = Duration::from_secs(1);

pub(super) struct Rate {
    per_second: NonZeroU32,
    state: Mutex<State>,
}

struct State {
    /// When the admitted requests would end if they came at exactly the rate.
    spent_until: Instant,
    refused: u64,
    log: LogThrottle,
}

impl Rate {
    pub(super) fn new(per_second: NonZeroU32) -> Rate {
        let state = State { spent_until: Instant::now(), refused: 0, log: LogThrottle::default() };
        Rate { per_second, state: Mutex::new(state) }
    }

    /// Counts a request of `user`, unless it exceeds the rate.
    pub(super) fn admit(&self, user: &str) -> bool {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let spent_until =
            state.spent_until.max(now) + Duration::from_secs(1) / self.per_second.get();
        if spent_until <= now + BURST {
            state.spent_until = spent_until;
            return true;
        }
        state.refused += 1;
        if state.log.is_due() {
            let (limit, rate) = ("rate", self.per_second.get());
            tracing::warn!(
                limit,
                client = user,
                rate,
                "refused a client because a limit is reached"
            );
        }
        false
    }

    pub(super) fn refused(&self) -> u64 {
        lock(&self.state).refused
    }
}
