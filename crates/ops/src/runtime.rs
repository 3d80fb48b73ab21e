//! Time, threads and randomness, behind a trait so that the simulator can replace them.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use jangada_listen::Pause;

/// A member's clock, threads and randomness: tokio's, or the simulator's.
pub trait Runtime: Clone + Send + Sync + 'static {
    /// The output of `future`; `None` if it takes longer than `after`.
    fn within<F>(
        &self,
        after: Duration,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + Send
    where
        F: Future<Output: Send> + Send;

    /// Waits for `time`.
    fn pause(&self, time: Duration) -> Pause {
        let runtime = self.clone();
        Box::pin(async move {
            runtime.within(time, std::future::pending::<()>()).await;
        })
    }

    /// Runs long work, on another thread if possible. Callers limit its concurrency.
    fn compute<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        async move { work() }
    }

    /// Fills `secret` with cryptographically random bytes.
    ///
    /// # Errors
    /// The operating system's random source fails.
    fn draw_secret(&self, secret: &mut [u8]) -> std::io::Result<()> {
        getrandom::fill(secret).map_err(std::io::Error::other)
    }

    /// Monotonic time.
    fn now(&self) -> Duration;
}

/// Tokio's clock and its threads for blocking work.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokioRuntime;

impl Runtime for TokioRuntime {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        tokio::time::timeout(after, future).await.ok()
    }

    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        match tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and is about to drop the caller.
            Err(Err(_cancelled)) => std::future::pending().await,
        }
    }

    fn now(&self) -> Duration {
        static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        BEGIN.elapsed()
    }
}
