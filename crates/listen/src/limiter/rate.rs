//! Limits a user to a rate of requests, by the generic cell rate algorithm (ITU-T I.371).

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, RwLock};
use std::time::Duration;

use tokio::time::Instant;

use super::LogThrottle;
use crate::lock;

/// How far a user may be ahead of its rate. A second's requests may thus arrive at once.
const BURST: Duration = Duration::from_secs(1);

/// The configured rates, by user.
#[derive(Default)]
pub(super) struct Rates {
    by_user: RwLock<HashMap<String, Rate>>,
    /// Spares every request the lock on a member without rates.
    has_any: AtomicBool,
    refused: AtomicU64,
}

impl Rates {
    pub(super) fn new(rates: &BTreeMap<String, NonZeroU32>) -> Rates {
        let new = Rates::default();
        new.set(rates);
        new
    }

    pub(super) fn set(&self, rates: &BTreeMap<String, NonZeroU32>) {
        let mut by_user = self.by_user.write().expect("nothing panics under the lock");
        *by_user = rates.iter().map(|(user, rate)| (user.clone(), Rate::new(*rate))).collect();
        self.has_any.store(!rates.is_empty(), Ordering::Relaxed);
    }

    /// Counts a request of `user`, unless it exceeds the rate.
    pub(super) fn admit(&self, user: &str) -> bool {
        if !self.has_any.load(Ordering::Relaxed) {
            return true;
        }
        let by_user = self.by_user.read().expect("nothing panics under the lock");
        let is_admitted = by_user.get(user).is_none_or(|rate| rate.admit(user));
        if !is_admitted {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        is_admitted
    }

    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

struct Rate {
    per_second: NonZeroU32,
    state: Mutex<State>,
}

struct State {
    /// When the admitted requests would end if they came at exactly the rate.
    spent_until: Instant,
    log: LogThrottle,
}

impl Rate {
    fn new(per_second: NonZeroU32) -> Rate {
        let state = State { spent_until: Instant::now(), log: LogThrottle::default() };
        Rate { per_second, state: Mutex::new(state) }
    }

    fn admit(&self, user: &str) -> bool {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let spent_until =
            state.spent_until.max(now) + Duration::from_secs(1) / self.per_second.get();
        if spent_until <= now + BURST {
            state.spent_until = spent_until;
            return true;
        }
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
}
