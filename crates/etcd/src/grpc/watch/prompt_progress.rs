//! Keeps reporting progress for a moment after a client has asked for it
//! (`docs/adr/040-prompt-progress.md`).
//!
//! Kubernetes answers a read from its watch cache, once that has reached the store's revision. If
//! the last write was to another resource, only a progress report gets it there, and it asks for
//! one at most every 100 ms. So the stream bridges the time until the client may ask again.

use std::task::Context;
use std::time::Duration;

use jangada_listen::Pause;
use jangada_store::MemberApi;

/// How long reports go on after a request: Kubernetes' interval, and a margin for a busy client.
const DURATION: Duration = Duration::from_millis(150);

/// The shortest time between two reports to a watcher, and so the longest that a read waits.
const PERIOD_MIN: Duration = Duration::from_millis(5);

/// The period is at least this for each watcher, so a stream gets at most 20,000 reports a second.
const PERIOD_PER_WATCHER: Duration = Duration::from_micros(50);

/// Tells when a stream should report progress unasked.
#[derive(Default)]
pub(super) struct PromptProgress {
    /// Ends when the next report is due.
    pause: Option<Pause>,
    /// How long reports go on after that one.
    left: Duration,
}

impl PromptProgress {
    /// Starts or prolongs the reports.
    pub(super) fn requested(&mut self) {
        self.left = DURATION;
    }

    /// Whether a report to a stream of so many `watchers` is due. Call it until it returns false.
    pub(super) fn poll_due(
        &mut self,
        api: &impl MemberApi,
        watchers: usize,
        task: &mut Context<'_>,
    ) -> bool {
        if self.pause.is_none() && !self.left.is_zero() {
            let watchers = u32::try_from(watchers).unwrap_or(u32::MAX);
            let period = PERIOD_MIN.max(PERIOD_PER_WATCHER * watchers);
            self.pause = (period <= self.left).then(|| api.pause(period));
            self.left = self.left.saturating_sub(period);
        }
        self.pause.take_if(|pause| pause.as_mut().poll(task).is_ready()).is_some()
    }
}
