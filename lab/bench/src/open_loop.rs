//! Starts requests at a fixed rate, and counts the delay of a late request.
//!
//! A client that waits for each response sends fewer requests while a server is slow. Its results
//! then lack the time that other clients would have waited ("coordinated omission").

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The shortest interval at which requests are started. Short compared with a disk's sync, and long
/// enough to cost little. A runtime's own timers have a resolution of milliseconds.
const STEP: Duration = Duration::from_micros(200);

/// How long the thread may take to stop.
const STOP_WITHIN: Duration = Duration::from_millis(100);

/// The schedule of an open loop: a thread adds a permit to `due` whenever a request is due.
pub(crate) struct OpenLoop {
    begin: Instant,
    per_second: f64,
    due: Arc<Semaphore>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl OpenLoop {
    pub(crate) fn start(per_second: f64) -> OpenLoop {
        let begin = Instant::now();
        let (due, stop) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicBool::new(false)));
        let (released, stopped) = (Arc::clone(&due), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut gone = 0;
            while !stopped.load(Ordering::Relaxed) {
                let all = (begin.elapsed().as_secs_f64() * per_second) as usize + 1;
                released.add_permits(all - gone);
                gone = all;
                let next = begin + Duration::from_secs_f64(gone as f64 / per_second);
                let left = next.saturating_duration_since(Instant::now());
                std::thread::sleep(left.clamp(STEP, STOP_WITHIN));
            }
        });
        OpenLoop { begin, per_second, due, stop, thread: Some(thread) }
    }

    /// Waits until a request is due. Returns `false` if there are no more requests.
    pub(crate) async fn wait(&self) -> bool {
        self.due.acquire().await.map(|permit| permit.forget()).is_ok()
    }

    pub(crate) fn end(&self) {
        self.due.close();
    }

    pub(crate) fn due(&self, number: u64) -> Instant {
        self.begin + Duration::from_secs_f64(number as f64 / self.per_second)
    }
}

impl Drop for OpenLoop {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // It does nothing that could panic.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_starts_before_it_is_due() {
        let schedule = OpenLoop::start(10_000.0);
        crate::runtime::block_on(async {
            for number in 0..200 {
                assert!(schedule.wait().await);
                assert!(schedule.due(number) <= Instant::now(), "{number}");
            }
            schedule.end();
            assert!(!schedule.wait().await);
        });
    }
}
