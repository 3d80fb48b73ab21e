//! Rate-limited log lines about slow requests, in etcd's format
//! (`--warning-unary-request-duration`, `--warning-apply-duration`).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::prometheus::Counter;
use crate::timestamp;

/// The largest burst of lines. When a disk stalls, thousands of requests are slow at once, and
/// logging each would delay the member further.
const BURST_LINES_MAX: u64 = 100;

/// The sustained rate of lines, so that a client cannot fill the disk by sending slow requests.
const LINES_PER_SECOND: u64 = 10;

/// How many of the logged calls are kept for the web page.
const RECENT_MAX: usize = 100;

/// The thresholds for slow requests, and the rate limit of their log lines.
#[derive(Debug)]
pub struct SlowRequests {
    call_limit: Duration,
    apply_limit: Duration,
    started: Instant,
    budget: Mutex<Budget>,
    recent: Mutex<VecDeque<RecentCall>>,
    /// The number of slow applies and reads, whether logged or not.
    pub(crate) applies: Counter,
}

/// A slow call, as its log line describes it.
#[derive(Debug)]
pub struct SlowCall<'a> {
    /// The name of the method.
    pub path: String,
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// How long the call took.
    pub took: Duration,
    /// The request, without values or secrets.
    pub request: &'a str,
    /// The size of the request.
    pub request_bytes: usize,
    /// The size of the response in bytes, or the error's text.
    pub response: Result<usize, &'a str>,
}

/// A slow call that is kept for the web UI. The fields are those of [`SlowCall`].
#[derive(Clone, Debug)]
pub struct RecentCall {
    /// When it ended.
    pub ended: Instant,
    /// The name of the method.
    pub path: String,
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// How long the call took.
    pub took: Duration,
    /// The request, without values or secrets.
    pub request: String,
    /// The size of the response in bytes, or the error's text.
    pub response: Result<usize, String>,
}

impl Default for SlowRequests {
    /// etcd's thresholds.
    fn default() -> SlowRequests {
        SlowRequests::new(Duration::from_millis(300), Duration::from_millis(100))
    }
}

impl SlowRequests {
    /// Reports calls slower than `call_limit`, and applies or reads slower than `apply_limit`.
    #[must_use]
    pub(crate) fn new(call_limit: Duration, apply_limit: Duration) -> SlowRequests {
        let (budget, recent, applies) = Default::default();
        SlowRequests { call_limit, apply_limit, started: Instant::now(), budget, recent, applies }
    }

    /// The duration above which a call is slow.
    pub fn call_limit(&self) -> Duration {
        self.call_limit
    }

    /// The last slow calls that were logged, the newest first.
    pub fn recent(&self) -> Vec<RecentCall> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    fn keep(&self, call: &SlowCall<'_>) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.truncate(RECENT_MAX - 1);
        recent.push_front(RecentCall {
            ended: Instant::now(),
            path: call.path.clone(),
            remote: call.remote,
            took: call.took,
            request: call.request.to_owned(),
            response: call.response.map_err(str::to_owned),
        });
    }

    /// Whether a call that took this long must be reported.
    pub fn is_slow_call(&self, took: Duration) -> bool {
        took > self.call_limit
    }

    /// Whether a command or a read that took this long must be reported.
    pub fn is_slow_apply(&self, took: Duration) -> bool {
        took > self.apply_limit
    }

    /// Logs a slow call.
    pub fn report_call(&self, call: &SlowCall<'_>) {
        let Some(suppressed) = self.admit() else { return };
        self.keep(call);
        let mut start_time = String::new();
        timestamp::append(&mut start_time, SystemTime::now() - call.took);
        let (response_bytes, error) = match call.response {
            Ok(bytes) => (bytes, ""),
            Err(error) => (0, error),
        };
        tracing::warn!(
            "start time" = start_time,
            "time spent" = ?call.took,
            remote = call.remote.map(|remote| remote.to_string()).unwrap_or_default(),
            "response type" = call.path,
            "request size" = call.request_bytes,
            "response size" = response_bytes,
            "request content" = call.request,
            error,
            suppressed,
            "request stats"
        );
    }

    /// Logs a slow apply or read. `prefix` tells them apart, as in etcd's lines.
    pub fn report_apply(&self, took: Duration, prefix: &str, request: &str, error: &str) {
        self.applies.increment();
        let Some(suppressed) = self.admit() else { return };
        tracing::warn!(
            ?took,
            "expected-duration" = ?self.apply_limit,
            prefix,
            request,
            error,
            suppressed,
            "apply request took too long"
        );
    }

    fn admit(&self) -> Option<u64> {
        let second = self.started.elapsed().as_secs();
        self.budget.lock().unwrap_or_else(PoisonError::into_inner).admit(second)
    }
}

/// A leaky bucket for log lines.
#[derive(Debug, Default)]
struct Budget {
    /// The time of the last attempt, in seconds since the start.
    second: u64,
    /// Logged lines that the sustained rate has not made up for yet.
    lines: u64,
    /// Lines dropped since the last logged one.
    suppressed: u64,
}

impl Budget {
    /// Returns the number of lines dropped since the last one, or `None` to drop this one.
    fn admit(&mut self, second: u64) -> Option<u64> {
        let passed = second.saturating_sub(self.second);
        self.lines = self.lines.saturating_sub(passed.saturating_mul(LINES_PER_SECOND));
        self.second = second;
        if self.lines == BURST_LINES_MAX {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The duration from which a sync of the log counts as slow, as in etcd.
pub(crate) const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The slow syncs since the last check. The log's thread adds them, and the event thread takes
/// them.
#[derive(Debug, Default)]
pub(crate) struct SlowSyncs {
    count: AtomicU64,
    slowest_us: AtomicU64,
}

impl SlowSyncs {
    pub(crate) fn note(&self, took: Duration) {
        if took >= SLOW_SYNC {
            let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            self.slowest_us.fetch_max(took_us, Ordering::Relaxed);
            self.count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of slow syncs since the last call, and the duration of the slowest.
    pub(crate) fn take(&self) -> (u64, Duration) {
        let slowest_us = self.slowest_us.swap(0, Ordering::Relaxed);
        (self.count.swap(0, Ordering::Relaxed), Duration::from_micros(slowest_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_budget_are_counted() {
        let mut budget = Budget::default();
        let admitted = (0..150).filter_map(|_| budget.admit(7)).count();
        assert_eq!(admitted, 100);
        assert_eq!(budget.admit(8), Some(50));
        assert_eq!(budget.admit(8), Some(0));
        let admitted = (0..150).filter_map(|_| budget.admit(9)).count();
        assert_eq!(admitted, 18, "ten lines a second");
        assert_eq!((0..150).filter_map(|_| budget.admit(60)).count(), 100);
    }
}
