//! Applies the settings that SIGHUP changes in a running server: the log level and clients' rates.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard};

use jangada_listen::Limiter;

use crate::config::{Config, set_log_level};

/// Passes changed settings to whichever member the server runs.
#[derive(Clone, Debug, Default)]
pub struct Reloader(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The rates of the last reload, if there was one.
    rates: Option<BTreeMap<String, NonZeroU32>>,
    limiter: Option<Limiter>,
}

impl Reloader {
    /// Takes the log level and the clients' rates from `config`, and nothing else.
    pub fn reload(&self, config: &Config) {
        let (level, rates) = (config.log.level, &config.client_limits.rates);
        let mut state = self.state();
        state.limiter.as_ref().inspect(|limiter| limiter.set_rates(rates));
        state.rates = Some(rates.clone());
        set_log_level(level);
        tracing::info!(log_level = ?level, ?rates, "reread the log level and the clients' rates");
    }

    /// Makes reloads, also earlier ones, apply to the limiter of a new member.
    pub(super) fn apply_to(&self, limiter: &Limiter) {
        let mut state = self.state();
        state.rates.as_ref().inspect(|rates| limiter.set_rates(rates));
        state.limiter = Some(limiter.clone());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("nothing panics under the lock")
    }
}
