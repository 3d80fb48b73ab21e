//! The timeouts that an application may set, for a node and for a cluster in one process.

use std::time::Duration;

use crate::member::Options;

/// The shortest interval or timeout, which is the resolution of the timers.
const TIME_MIN: Duration = Duration::from_millis(1);

/// The default number of heartbeats in one election timeout, as in etcd.
const HEARTBEATS_PER_TIMEOUT: u32 = 10;

/// The default request timeout is this time plus two election timeouts, as in etcd.
const REQUEST_TIME: Duration = Duration::from_secs(5);

/// The times that the application has set. The others keep their defaults, or are derived.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timeouts {
    pub(super) election_timeout: Option<Duration>,
    pub(super) heartbeat_interval: Option<Duration>,
    pub(super) request_timeout: Option<Duration>,
}

impl Timeouts {
    /// Copies the timeouts and the heartbeat interval into the lower layer's options, and checks
    /// them. If only the election timeout is set, the other two are derived from it.
    pub(super) fn copy_to(&self, options: &mut Options) -> Result<(), String> {
        let election = self.election_timeout;
        let heartbeat = election.map(|timeout| (timeout / HEARTBEATS_PER_TIMEOUT).max(TIME_MIN));
        let request =
            election.map(|timeout| timeout.saturating_mul(2).saturating_add(REQUEST_TIME));
        let heartbeat = self.heartbeat_interval.or(heartbeat);
        let request = self.request_timeout.or(request);
        for (name, time, option) in [
            ("election_timeout", election, &mut options.election_timeout_us),
            ("heartbeat_interval", heartbeat, &mut options.heartbeat_interval_us),
            ("request_timeout", request, &mut options.leader_wait_us),
        ] {
            let Some(time) = time else { continue };
            if time < TIME_MIN {
                return Err(format!("`{name}` is {time:?}; make it at least {TIME_MIN:?}"));
            }
            *option = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        }
        let election = Duration::from_micros(options.election_timeout_us);
        let heartbeat = Duration::from_micros(options.heartbeat_interval_us);
        if heartbeat > election / 2 {
            return Err(format!(
                "with an `election_timeout` of {election:?} and a `heartbeat_interval` of \
                 {heartbeat:?}, one late heartbeat deposes the leader; make the timeout at least \
                 twice as long as the interval"
            ));
        }
        Ok(())
    }
}
