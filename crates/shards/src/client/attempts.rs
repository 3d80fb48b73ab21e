//! Sends the attempts of one call: to which address, with which pauses, and for how long.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::error::Error;
use crate::lock;
use crate::protocol::{Call, Contact, Request, Response, Route, Served, Versioned, WAIT_MAX};
use crate::runtime::{Runtime, within};

/// How long the first attempt waits for a host: about the time in which others replace a silent
/// leader. It doubles whenever it runs out, so that a slow cluster gets few repetitions.
const PATIENCE: Duration = Duration::from_secs(2);

/// The pause between two attempts doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_millis(2);
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Limits the addresses that a client learns, to the hosts of the largest cluster.
const LEARNED_MAX: usize = 64;

/// The hosts as a client reaches them.
pub(super) struct Link {
    pub(super) runtime: Arc<dyn Runtime>,
    seeds: Vec<String>,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    /// Addresses from routes, for when all seeds have been replaced. The newest is last.
    learned: Vec<String>,
    /// The cluster that has given those routes.
    cluster: Option<u64>,
    /// Counts the changes of the gateway.
    turn: usize,
}

impl Link {
    pub(super) fn new(runtime: Arc<dyn Runtime>, seeds: Vec<String>) -> Link {
        Link { runtime, seeds, state: Mutex::default() }
    }

    pub(super) fn learn(&self, route: &Route) {
        let LinkState { learned, cluster, .. } = &mut *lock(&self.state);
        if route.cluster.is_none() {
            return;
        }
        *cluster = route.cluster;
        for Contact { address, .. } in &route.hosts {
            if !address.is_empty() && !self.seeds.contains(address) && !learned.contains(address) {
                learned.push(address.clone());
            }
        }
        learned.drain(..learned.len().saturating_sub(LEARNED_MAX));
    }

    /// The *gateway*: the address for requests to any host, and to hosts without a connection.
    pub(super) fn gateway(&self) -> Option<String> {
        let state = lock(&self.state);
        let seed = &self.seeds[state.turn.checked_rem(self.seeds.len())?];
        let count = self.seeds.len() + state.learned.len();
        let all = self.seeds.iter().chain(&state.learned).cycle().skip(state.turn % count);
        Some(
            all.take(count)
                .find(|address| self.runtime.is_connected(address))
                .unwrap_or(seed)
                .clone(),
        )
    }

    /// Turns to the next gateway, unless another call has done so.
    pub(super) fn leave(&self, address: &str) {
        if self.gateway().is_some_and(|gateway| gateway == address) {
            lock(&self.state).turn += 1;
        }
    }
}

/// The attempts of one call.
pub(super) struct Attempts<'a> {
    link: &'a Link,
    timeout: Duration,
    deadline: Duration,
    patience: Duration,
    pause: Duration,
    /// The highest offset that a transfer has reached.
    furthest: Option<u64>,
    /// The last error that a host has given, which says more than a timeout.
    reason: Option<String>,
    /// How many attempts have failed.
    pub(super) failures: usize,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(link: &'a Link, timeout: Duration) -> Attempts<'a> {
        Attempts {
            link,
            timeout,
            deadline: link.runtime.now().saturating_add(timeout),
            patience: PATIENCE,
            pause: PAUSE_MIN,
            furthest: None,
            reason: None,
            failures: 0,
        }
    }

    /// Begins anew, for the next range of a backup.
    pub(super) fn restart(&mut self) {
        *self = Attempts::new(self.link, self.timeout);
    }

    /// Begins the timeout anew if a transfer has got further than all earlier ones of its range.
    pub(super) fn reach(&mut self, offset: u64) {
        if self.furthest.is_none_or(|furthest| offset > furthest) {
            self.furthest = Some(offset);
            self.deadline = self.link.runtime.now().saturating_add(self.timeout);
        }
    }

    /// Makes one attempt on the host `to`, or on any.
    pub(super) async fn send(&mut self, to: Option<&Contact>, call: Call) -> Response {
        let is_direct =
            |to: &&Contact| !to.address.is_empty() && self.link.runtime.is_connected(&to.address);
        if let Some(to) = to.filter(is_direct) {
            return self.send_at(&to.address, Some(to), call).await;
        }
        match self.gateway() {
            Ok(gateway) => self.send_at(&gateway, to, call).await,
            Err(error) => error.into(),
        }
    }

    pub(super) fn gateway(&self) -> Result<String, Error> {
        self.link.gateway().ok_or_else(|| Error::invalid("give the client the address of a host"))
    }

    pub(super) async fn send_at(
        &mut self,
        address: &str,
        to: Option<&Contact>,
        call: Call,
    ) -> Response {
        let runtime = &*self.link.runtime;
        let left = self.deadline.saturating_sub(runtime.now());
        // A second attempt at long work would only compete with the first.
        let time = left.min(match &call {
            Call::Found(..)
            | Call::Export(_)
            | Call::Upload(..)
            | Call::Download(..)
            | Call::RemoveHost(_)
            | Call::ForceRanges(_)
            | Call::ForceRangesWith(..) => left,
            Call::Propose(.., Versioned(_, value)) | Call::Query(_, Versioned(_, value)) => {
                self.patience.saturating_mul(1 + (value.0.len() >> 20) as u32)
            }
            Call::Wait(..) => self.patience.saturating_add(WAIT_MAX),
            _ => self.patience,
        });
        let is_seed = self.link.seeds.iter().any(|seed| seed == address);
        let cluster = if is_seed { None } else { lock(&self.link.state).cluster };
        let request = Request { to: to.map(|to| to.id), is_forwarded: false, cluster, call };
        let response = match within(runtime, time, runtime.send(address, request)).await {
            Some(response) => {
                self.reason = response
                    .result
                    .as_ref()
                    .err()
                    .map(|error| error.clone().without_doubt().to_string())
                    .or(self.reason.take());
                response
            }
            None => {
                self.patience = self.patience.saturating_mul(2);
                let silent = || format!("{address} has not answered in time; check the health");
                Error::InDoubt(self.reason.clone().unwrap_or_else(silent)).into()
            }
        };
        if response.result.as_ref().is_err_and(Error::is_transient) {
            self.link.leave(address);
            let has_waited = self.patience > PATIENCE || self.pause == PAUSE_MAX;
            if has_waited && self.link.seeds == [address] {
                runtime.reconnect(address);
            }
        }
        response
    }

    /// Waits for the next attempt. Returns `error` if that is final, or if the time is up.
    pub(super) async fn retry(&mut self, error: Error) -> Result<(), Error> {
        let runtime = &self.link.runtime;
        if !error.is_transient() || runtime.now() + 2 * self.pause >= self.deadline {
            return Err(error);
        }
        runtime.sleep(self.pause).await;
        self.pause = PAUSE_MAX.min(2 * self.pause);
        self.failures += 1;
        Ok(())
    }

    /// Repeats a call that is safe to repeat, until it succeeds.
    pub(super) async fn repeat(
        &mut self,
        to: Option<&Contact>,
        call: Call,
    ) -> Result<Served, Error> {
        let mut is_in_doubt = false;
        loop {
            let error = match self.send(to, call.clone()).await.result {
                Ok(served) => return Ok(served),
                Err(error) => error,
            };
            is_in_doubt |= error.is_in_doubt();
            self.retry(error.after_attempts(is_in_doubt)).await?;
        }
    }
}
