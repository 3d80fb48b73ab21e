//! The clock of a call that waits between its steps.

use std::pin::Pin;
use std::time::{Duration, Instant};

/// The time, for a call that runs in its caller's task, such as
/// [`Handle::pursue`](crate::raw::Handle::pursue). A simulator passes its own.
pub trait Clock: Send + Sync {
    /// The time on a monotonic clock.
    fn now(&self) -> Duration;

    /// Resolves after this time.
    fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// The real time since this instant, for a call with a thread of its own. A sleep blocks that
/// thread.
pub(super) struct ThreadClock(pub(super) Instant);

impl Clock for ThreadClock {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, time: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move { std::thread::sleep(time) })
    }
}
