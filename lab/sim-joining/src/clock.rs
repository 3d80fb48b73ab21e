//! The executor as a [`Runtime`].

use std::time::Duration;

use jangada_ops::Runtime;
use jangada_sim::runtime::executor::{now_us, timeout, with};

/// The simulated time and chance, for the shipped code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimClock;

impl Runtime for SimClock {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        timeout(after, future).await
    }

    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        with(|run| secret.fill_with(|| run.choices.below(256) as u8));
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_micros(now_us())
    }
}
