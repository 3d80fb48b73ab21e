//! Fair scheduling of the connections that share a thread.
//!
//! A client that sends without a pause would delay all others, so connections run in time slices.
//! *Idle frames* take time but start no call, so a client that sends many of them is read slowly.
//!
//! Invariants:
//! 1. Of the connections that have used up their slice, one runs per runtime iteration. Clients
//!    take turns, as do their connections. Other connections never wait.
//! 2. Beyond a free allowance, a client's idle frames take at most a few percent of the thread.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};

use crate::budget::Budget;
use crate::connection::IDLE_FRAMES_PER_ANSWER;

/// A connection's time slice, about as long as ten calls. A small call of another client waits for
/// a handful of slices.
const RUN_MAX: Duration = Duration::from_micros(100);

/// How much a successful call lengthens its connection's later slices: about twice what a small
/// call takes. Each slice ends with a write and an iteration of the runtime, which would otherwise
/// take a tenth of a busy member's time.
const CREDIT_PER_CALL: Duration = Duration::from_micros(10);

/// The most that a slice is lengthened, which is enough for the calls of one iteration.
const CREDIT_MAX: Duration = Duration::from_micros(400);

/// The largest read, and the amount after which a connection yields.
pub(crate) const READ_BYTES_MAX: usize = 64 << 10;

/// The first read's size, also used after too many idle frames. Each read doubles it.
const READ_BYTES_MIN: usize = 1 << 10;

/// Idle frames that a connection may send before it is read more slowly. That allows for its setup
/// and for cancelled calls.
const IDLE_FRAMES_FREE: u32 = 100;

/// The delay per idle frame beyond the allowance. One frame costs 1 to 3 µs.
const IDLE_FRAME_PAUSE: Duration = Duration::from_micros(50);

/// The shortest delay that is carried out. Shorter ones accumulate, because timers are imprecise.
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// One client's share of the thread. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Fairness {
    /// The client's permit to continue after a used-up slice.
    client: Arc<Semaphore>,
    /// The same permit for all clients together (invariant 1).
    all: Arc<Semaphore>,
    /// When the client's idle frames are read again.
    idle_until: Arc<Mutex<Option<Instant>>>,
}

impl Fairness {
    pub(crate) fn new() -> Fairness {
        let all = Arc::new(Semaphore::new(1));
        Fairness { client: Arc::new(Semaphore::new(1)), all, idle_until: Arc::default() }
    }

    pub(crate) fn for_client(&self) -> Fairness {
        Fairness { all: Arc::clone(&self.all), ..Fairness::new() }
    }

    async fn acquire(self) -> Permits {
        let acquire = async |semaphore| {
            let permit = Semaphore::acquire_owned(semaphore).await;
            permit.expect("the semaphore is never closed")
        };
        // The client's permit comes first, so that each client queues only once.
        let client = acquire(self.client).await;
        Permits { _client: client, _all: acquire(self.all).await }
    }

    pub(crate) fn is_delayed(&self) -> bool {
        Some(Instant::now()) < *self.idle_until.lock().expect("nothing panics under the lock")
    }

    /// Adds the delay for `frames`, and returns its end.
    fn delay(&self, frames: u32) -> Instant {
        let mut idle_until = self.idle_until.lock().expect("nothing panics under the lock");
        let now = Instant::now();
        let from = idle_until.map_or(now, |until| until.max(now));
        *idle_until.insert(from + frames * IDLE_FRAME_PAUSE)
    }
}

struct Permits {
    _client: OwnedSemaphorePermit,
    _all: OwnedSemaphorePermit,
}

/// One connection's time slices and read sizes.
pub(crate) struct Pace {
    fairness: Fairness,
    /// Whether the connection has used up its slice and has more to do.
    goes_on: bool,
    began: Instant,
    /// When the slice is used up.
    until: Instant,
    /// By how much the next slice may be longer.
    credit: Duration,
    acquiring: Option<Pin<Box<dyn Future<Output = Permits> + Send>>>,
    held: Option<Permits>,
    /// Idle frames already charged.
    paid: u32,
    /// When the current delay began, and its timer.
    pause: Option<(Instant, Pin<Box<Sleep>>)>,
    paused: Duration,
    read_bytes: usize,
}

impl Pace {
    pub(crate) fn new(fairness: Fairness) -> Pace {
        let began = Instant::now();
        Pace {
            fairness,
            goes_on: false,
            began,
            until: began + RUN_MAX,
            credit: Duration::ZERO,
            acquiring: None,
            held: None,
            paid: 0,
            pause: None,
            paused: Duration::ZERO,
            read_bytes: READ_BYTES_MIN,
        }
    }

    /// Ready once the connection may begin a slice (invariant 1).
    pub(crate) fn poll_run(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.goes_on {
            // All other tasks have run since the last slice.
            self.held = None;
            let fairness = &self.fairness;
            let acquiring =
                self.acquiring.get_or_insert_with(|| Box::pin(fairness.clone().acquire()));
            self.held = Some(ready!(acquiring.as_mut().poll(context)));
            (self.acquiring, self.goes_on) = (None, false);
        }
        self.began = Instant::now();
        self.until = self.began + RUN_MAX + self.credit;
        Poll::Ready(())
    }

    pub(crate) fn call_succeeded(&mut self) {
        self.credit = (self.credit + CREDIT_PER_CALL).min(CREDIT_MAX);
    }

    pub(crate) fn is_run_over(&self) -> bool {
        self.until <= Instant::now()
    }

    /// Ends a slice; `goes_on` says whether the connection has more to do.
    pub(crate) fn end_run(&mut self, goes_on: bool) {
        self.goes_on = goes_on;
        self.credit = self.credit.saturating_sub(self.began.elapsed().saturating_sub(RUN_MAX));
        if !goes_on {
            self.held = None;
        } else if self.is_run_over() {
            // Processing the last read took too long.
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    /// Yields the next read's size, after any throttling (invariant 2).
    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        idle_frames: u32,
        calls: usize,
    ) -> Poll<usize> {
        // Open calls will earn idle frames with their responses.
        let calls = u32::try_from(calls).unwrap_or(u32::MAX);
        let free = IDLE_FRAMES_FREE.saturating_add(calls.saturating_mul(IDLE_FRAMES_PER_ANSWER));
        let owed = idle_frames.saturating_sub(free);
        self.paid = self.paid.min(owed);
        if self.paid < owed {
            let (now, until) = (Instant::now(), self.fairness.delay(owed - self.paid));
            if until >= now + PAUSE_MIN {
                self.pause = Some((now, Box::pin(tokio::time::sleep_until(until))));
            }
            (self.paid, self.read_bytes) = (owed, READ_BYTES_MIN);
        }
        if let Some((since, sleep)) = &mut self.pause {
            ready!(sleep.as_mut().poll(context));
            self.paused += since.elapsed();
            self.pause = None;
        }
        Poll::Ready(self.read_bytes)
    }

    /// How long reads were delayed since this was last called.
    pub(crate) fn take_paused(&mut self) -> Duration {
        std::mem::take(&mut self.paused)
    }

    pub(crate) fn was_read(&mut self) {
        self.read_bytes = (2 * self.read_bytes).min(READ_BYTES_MAX);
    }
}

/// Schedules another protocol's connection together with those of [`serve`](crate::serve). Each
/// poll must be short.
pub async fn take_turns<T>(budget: &Budget, connection: impl Future<Output = T>) -> T {
    let mut connection = pin!(connection);
    let mut pace = Pace::new(budget.fairness.clone());
    let mut used = Duration::ZERO;
    std::future::poll_fn(|context| {
        ready!(pace.poll_run(context));
        let polled = connection.as_mut().poll(context);
        used += pace.began.elapsed();
        // Whether the connection has more work is unknown, so it queues once per used-up slice.
        let goes_on = polled.is_pending() && used >= RUN_MAX;
        if goes_on {
            used = Duration::ZERO;
            // Wakes this task after all others have run.
            let _ = pin!(tokio::task::yield_now()).poll(context);
        }
        pace.end_run(goes_on);
        polled
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn connections_of_other_protocols_take_turns() {
        const CONNECTIONS: usize = 20;
        const RUNS: usize = 20;
        let budget = Budget::new(1 << 20, 1 << 20);
        let runs = std::rc::Rc::new(Cell::new(0));
        let busy = |runs: std::rc::Rc<Cell<usize>>| async move {
            for _ in 0..RUNS {
                runs.set(runs.get() + 1);
                let began = std::time::Instant::now();
                while began.elapsed() < RUN_MAX {}
                tokio::task::yield_now().await;
            }
        };
        let tasks = tokio::task::LocalSet::new();
        for _ in 0..CONNECTIONS {
            let (budget, busy) = (budget.clone(), busy(std::rc::Rc::clone(&runs)));
            tasks.spawn_local(async move { take_turns(&budget, busy).await });
        }
        let most = tasks.run_until(async {
            while runs.get() < CONNECTIONS {
                tokio::task::yield_now().await;
            }
            let (mut before, mut most) = (runs.get(), 0);
            while before < CONNECTIONS * RUNS {
                tokio::task::yield_now().await;
                most = most.max(runs.get() - before);
                before = runs.get();
            }
            most
        });
        let most = most.await;
        assert!(most <= 2, "{most} of them have run in one iteration");
        tasks.await;
    }

    fn runs(pace: &mut Pace) -> bool {
        pace.poll_run(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_client_with_many_busy_connections_delays_another_by_one() {
        let greedy = Fairness::new();
        let other = greedy.for_client();
        let mut many: Vec<_> = (0..10).map(|_| Pace::new(greedy.clone())).collect();
        let mut one = Pace::new(other);
        for pace in many.iter_mut().chain([&mut one]) {
            assert!(runs(pace), "the first run waits for no other");
            pace.end_run(true);
        }
        assert!(runs(&mut many[0]));
        assert!(many[1..].iter_mut().all(|pace| !runs(pace)));
        assert!(!runs(&mut one));
        many[0].end_run(true);
        assert!(!runs(&mut many[0]), "it waits behind the others");
        assert!(runs(&mut one));
        one.end_run(false);
        assert!(runs(&mut many[1]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_successful_calls_lengthen_a_slice_and_only_once() {
        let mut pace = Pace::new(Fairness::new());
        let slice = async |pace: &mut Pace| {
            assert!(runs(pace));
            let slice = pace.until - pace.began;
            tokio::time::advance(slice).await;
            pace.end_run(false);
            slice
        };
        assert_eq!(slice(&mut pace).await, RUN_MAX);
        (0..1000).for_each(|_| pace.call_succeeded());
        assert_eq!(slice(&mut pace).await, RUN_MAX + CREDIT_MAX);
        assert_eq!(slice(&mut pace).await, RUN_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_of_a_client_share_the_time_for_frames_that_ask_for_nothing() {
        let fairness = Fairness::new();
        let other = fairness.for_client();
        let read = async |fairness: &Fairness, idle_frames| {
            let (began, mut pace) = (Instant::now(), Pace::new(fairness.clone()));
            std::future::poll_fn(|context| pace.poll_read(context, idle_frames, 0)).await;
            began.elapsed()
        };
        assert_eq!(read(&fairness, IDLE_FRAMES_FREE).await, Duration::ZERO);
        let (first, second, others) = tokio::join!(
            read(&fairness, IDLE_FRAMES_FREE + 1000),
            read(&fairness, IDLE_FRAMES_FREE + 1000),
            read(&other, IDLE_FRAMES_FREE + 1000),
        );
        assert!(first >= 1000 * IDLE_FRAME_PAUSE && 2 * first <= second + IDLE_FRAME_PAUSE * 40);
        assert!(others < second);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_read_from_in_larger_parts_until_its_frames_ask_for_nothing() {
        let mut pace = Pace::new(Fairness::new());
        let mut read = async |idle_frames, calls| {
            let bytes = std::future::poll_fn(|context| pace.poll_read(context, idle_frames, calls));
            let bytes = bytes.await;
            pace.was_read();
            bytes
        };
        let sizes = [read(0, 0).await, read(0, 0).await, read(0, 0).await];
        assert_eq!(sizes, [READ_BYTES_MIN, 2 * READ_BYTES_MIN, 4 * READ_BYTES_MIN]);
        assert_eq!(read(IDLE_FRAMES_FREE + 40, 10).await, 8 * READ_BYTES_MIN);
        assert_eq!(read(IDLE_FRAMES_FREE + 41, 10).await, READ_BYTES_MIN);
        assert_eq!(read(IDLE_FRAMES_FREE + 41, 10).await, 2 * READ_BYTES_MIN);
    }
}
