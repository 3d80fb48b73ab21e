//! The executor as a [`Runtime`].

use std::time::Duration;

use jangada_ops::Runtime;

use super::executor::{now_us, one_in, sleep_between, timeout, with};

/// How long work on another thread takes: mostly a moment, and seconds for a large tree.
const WORK_US: [(u64, u64); 2] = [(100, 20_000), (20_000, 4_000_000)];

/// The simulated time and chance, for the shipped code.
#[derive(Clone, Copy, Debug)]
pub struct SimClock;

impl Runtime for SimClock {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        timeout(after, future).await
    }

    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        sleep_between(WORK_US[usize::from(one_in(4))]).await;
        let result = work();
        // The process may end before it learns the result.
        sleep_between(WORK_US[0]).await;
        result
    }

    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        with(|run| secret.fill_with(|| run.choices.below(256) as u8));
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_micros(now_us())
    }
}
