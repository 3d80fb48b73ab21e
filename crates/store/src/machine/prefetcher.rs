//! Reads stored values ahead of the commands that need them, one prefetch at a time.
//!
//! Commands are applied on the event thread, where a wait for the disk would also hold up
//! heartbeats and all clients.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::task::{Poll, Waker};

use jangada_kv::{Prefetch, Prefetched};

const THREAD_LIVES: &str = "the prefetch thread outlives the state machine";

#[derive(Default)]
pub(super) struct Prefetcher {
    /// Without a thread, as in the simulator, a job runs at once.
    thread: Option<Sender<Job>>,
    in_flight: Option<Receiver<Prefetched>>,
}

struct Job {
    prefetch: Prefetch,
    result: Sender<Prefetched>,
    waker: Waker,
}

impl Prefetcher {
    /// Starts a thread for prefetches. The clients' threads will not do, because applying would
    /// then wait behind the clients' reads.
    pub(super) fn with_thread() -> io::Result<Prefetcher> {
        let (sender, jobs) = mpsc::channel();
        let thread = std::thread::Builder::new().name("prefetch".to_owned());
        thread.spawn(move || jobs.into_iter().for_each(Job::run))?;
        Ok(Prefetcher { thread: Some(sender), ..Prefetcher::default() })
    }

    /// The result of the prefetch in flight, or `None` if there is none.
    pub(super) fn poll(&mut self) -> Poll<Option<Prefetched>> {
        let Some(in_flight) = &self.in_flight else { return Poll::Ready(None) };
        match in_flight.try_recv() {
            Err(TryRecvError::Empty) => Poll::Pending,
            received => {
                self.in_flight = None;
                Poll::Ready(Some(received.expect(THREAD_LIVES)))
            }
        }
    }

    pub(super) fn start(&mut self, prefetch: Prefetch, waker: &Waker) {
        let (result, in_flight) = mpsc::channel();
        self.in_flight = Some(in_flight);
        let job = Job { prefetch, result, waker: waker.clone() };
        match &self.thread {
            Some(thread) => thread.send(job).expect(THREAD_LIVES),
            None => job.run(),
        }
    }
}

impl Job {
    fn run(self) {
        if self.result.send(self.prefetch.run()).is_ok() {
            self.waker.wake();
        }
    }
}
