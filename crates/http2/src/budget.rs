//! The memory budget for incomplete requests.
//!
//! A client that begins requests and never completes them must not use unbounded memory.
//!
//! Beyond a small reserve, a connection takes memory from its client's budget, which is part of a
//! global one.
//!
//! Invariants:
//! 1. A connection always has [`OWN_BYTES`], so small requests never wait.
//! 2. Memory that a connection needs to continue is granted first, in request order. Large messages
//!    get the rest.
//! 3. All clients that are not [trusted](Budget::trust) share one client's limit.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;

use crate::pace::Fairness;

/// A connection's own reserve: what a client may send before it reads the server's settings (64
/// KiB), and some calls.
pub(crate) const OWN_BYTES: usize = 80 << 10;

/// Connections take memory from the budget in steps of this size, so that few calls have to.
const STEP_BYTES: usize = 64 << 10;

/// Unused steps that a connection keeps, to avoid churn.
const SPARE_STEPS_MAX: usize = 4;

/// How long a connection waits for memory before it is closed. Complete requests release theirs
/// within milliseconds.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// How often a large message checks for free memory. It is short compared with the time that such a
/// message takes to arrive.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The most large send buffers, per client and in total. A connection has one only until its socket
/// has taken the content.
const SEND_BUFFERS_MAX: [usize; 2] = [32, 128];

/// The permission to have a large send buffer, from the client's limit and from the total.
pub(crate) type SendBuffer = [OwnedSemaphorePermit; 2];

/// The memory that one semaphore permit stands for.
const UNIT_BYTES: usize = 1 << 10;

/// One client's share of memory and thread time, shared by clones.
#[derive(Clone, Debug)]
pub struct Budget {
    client: Arc<Semaphore>,
    client_bytes: usize,
    all: Arc<Semaphore>,
    /// The limit that all untrusted clients share (invariant 3).
    strangers: Arc<Semaphore>,
    is_trusted: Arc<AtomicBool>,
    /// Lets only the first of a client's waiting messages poll for memory.
    polling: Arc<tokio::sync::Mutex<()>>,
    send_buffers: [Arc<Semaphore>; 2],
    pub(crate) fairness: Fairness,
}

/// Memory taken from a [`Budget`], returned on drop.
#[derive(Debug)]
pub struct Taken {
    client: OwnedSemaphorePermit,
    all: OwnedSemaphorePermit,
    /// The part taken while untrusted.
    strangers: OwnedSemaphorePermit,
}

impl Budget {
    /// `bytes` is for all clients. `client_bytes` must be a multiple of 64 KiB, and at most
    /// `bytes`.
    #[must_use]
    pub fn new(bytes: usize, client_bytes: usize) -> Budget {
        let semaphore = |bytes| Arc::new(Semaphore::new(bytes / UNIT_BYTES));
        Budget {
            client: semaphore(client_bytes),
            client_bytes,
            all: semaphore(bytes),
            strangers: semaphore(client_bytes),
            is_trusted: Arc::default(),
            polling: Arc::default(),
            send_buffers: SEND_BUFFERS_MAX.map(|count| Arc::new(Semaphore::new(count))),
            fairness: Fairness::new(),
        }
    }

    /// A new, untrusted client's budget within the same total.
    #[must_use]
    pub fn for_client(&self) -> Budget {
        let send_buffers = Arc::new(Semaphore::new(SEND_BUFFERS_MAX[0]));
        Budget {
            send_buffers: [send_buffers, Arc::clone(&self.send_buffers[1])],
            client: Arc::new(Semaphore::new(self.client_bytes / UNIT_BYTES)),
            is_trusted: Arc::default(),
            polling: Arc::default(),
            fairness: self.fairness.for_client(),
            ..self.clone()
        }
    }

    /// Exempts the client from the limit that untrusted clients share (invariant 3).
    pub fn trust(&self) {
        self.is_trusted.store(true, Ordering::Relaxed);
    }

    /// Whether [`Budget::trust`] was called.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.load(Ordering::Relaxed)
    }

    /// Whether the client is throttled for idle frames.
    #[must_use]
    pub fn is_delayed(&self) -> bool {
        self.fairness.is_delayed()
    }

    /// Waits for memory for a large message, at most the client's limit (invariant 2).
    pub async fn take(&self, bytes: usize) -> Taken {
        let mut polling = None;
        loop {
            match self.try_take(bytes.min(self.client_bytes)) {
                Some(taken) => return taken,
                None if polling.is_none() => polling = Some(self.polling.lock().await),
                None => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    fn try_take(&self, bytes: usize) -> Option<Taken> {
        let try_acquire = |semaphore: &Arc<Semaphore>, bytes| {
            Arc::clone(semaphore).try_acquire_many_owned(units(bytes)).ok()
        };
        Some(Taken {
            client: try_acquire(&self.client, bytes)?,
            strangers: try_acquire(&self.strangers, self.as_stranger(bytes))?,
            all: try_acquire(&self.all, bytes)?,
        })
    }

    /// Waits for memory in the order of the calls.
    async fn take_in_turn(&self, bytes: usize) -> Taken {
        let acquire = async |semaphore: &Arc<Semaphore>, bytes| {
            let permit = Arc::clone(semaphore).acquire_many_owned(units(bytes)).await;
            permit.expect("the semaphore is never closed")
        };
        // The narrowest limit comes first, so that a client at its limit blocks no others.
        let client = acquire(&self.client, bytes).await;
        let strangers = acquire(&self.strangers, self.as_stranger(bytes)).await;
        Taken { client, strangers, all: acquire(&self.all, bytes).await }
    }

    fn as_stranger(&self, bytes: usize) -> usize {
        if self.is_trusted() { 0 } else { bytes }
    }
}

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

impl Taken {
    fn bytes(&self) -> usize {
        self.all.num_permits() * UNIT_BYTES
    }

    fn merge(&mut self, other: Taken) {
        self.client.merge(other.client);
        self.all.merge(other.all);
        self.strangers.merge(other.strangers);
    }

    fn give_back(&mut self, bytes: usize) {
        let units = (bytes / UNIT_BYTES).min(self.all.num_permits());
        let of_strangers = self.strangers.split(units.min(self.strangers.num_permits()));
        drop((self.client.split(units), self.all.split(units), of_strangers));
    }
}

/// One connection's memory: its reserve, and what it has taken from the budget.
pub(crate) struct Room {
    budget: Budget,
    taken: Option<Taken>,
    reservation: Option<Pin<Box<dyn Future<Output = Taken> + Send>>>,
    /// When a large body checks for free memory again.
    retry: Option<Pin<Box<Sleep>>>,
    /// When the connection is closed for lack of memory.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Room {
    pub(crate) fn new(budget: Budget) -> Room {
        Room { budget, taken: None, reservation: None, retry: None, deadline: None }
    }

    fn bytes(&self) -> usize {
        OWN_BYTES + self.taken.as_ref().map_or(0, Taken::bytes)
    }

    pub(crate) fn has(&self, bytes: usize) -> bool {
        bytes <= OWN_BYTES || bytes <= self.bytes()
    }

    fn missing(&self, bytes: usize) -> usize {
        (bytes - self.bytes()).next_multiple_of(STEP_BYTES)
    }

    fn add(&mut self, taken: Taken) {
        match &mut self.taken {
            Some(all) => all.merge(taken),
            none => *none = Some(taken),
        }
    }

    /// Makes room for a total of `bytes` if that needs no waiting, and returns whether it did.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        self.has(bytes)
            || self.budget.try_take(self.missing(bytes)).map(|it| self.add(it)).is_some()
    }

    /// Takes the permission for a large send buffer. `None` if too many are in use.
    pub(crate) fn try_send_buffer(&self) -> Option<SendBuffer> {
        let [of_client, of_all] = self.budget.send_buffers.clone();
        Some([of_client.try_acquire_owned().ok()?, of_all.try_acquire_owned().ok()?])
    }

    /// Waits for `bytes` that the connection needs to continue.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<()> {
        while !self.has(bytes) {
            let (budget, missing) = (&self.budget, self.missing(bytes));
            let reservation = self.reservation.get_or_insert_with(|| {
                let budget = budget.clone();
                Box::pin(async move { budget.take_in_turn(missing).await })
            });
            let taken = ready!(reservation.as_mut().poll(context));
            self.reservation = None;
            self.add(taken);
        }
        self.reservation = None;
        Poll::Ready(())
    }

    /// Waits for `bytes` for a large body, behind the memory that connections need to continue
    /// (invariant 2).
    pub(crate) fn poll_large(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<()> {
        while !self.try_grow(bytes) {
            let retry = self.retry.get_or_insert_with(|| Box::pin(tokio::time::sleep(RETRY_PAUSE)));
            ready!(retry.as_mut().poll(context));
            self.retry = None;
        }
        self.retry = None;
        Poll::Ready(())
    }

    /// As [`Room::poll`], but fails once the connection has waited for [`WAIT_MAX`].
    pub(crate) fn poll_in_time(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Result<(), ()>> {
        if self.poll(context, bytes).is_ready() {
            self.deadline = None;
            return Poll::Ready(Ok(()));
        }
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(WAIT_MAX)));
        deadline.as_mut().poll(context).map(Err)
    }

    /// Returns the memory that a total of `bytes` does not need.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        if bytes <= OWN_BYTES {
            self.taken = None;
            return;
        }
        let spare = (self.bytes().saturating_sub(bytes)) / STEP_BYTES;
        if spare > SPARE_STEPS_MAX
            && let Some(taken) = &mut self.taken
        {
            taken.give_back(spare * STEP_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use super::*;

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_client_at_its_limit_blocks_no_other_client() {
        let greedy = Budget::new(4 << 20, 2 << 20);
        let other = greedy.for_client();
        other.trust();
        let mut context = Context::from_waker(Waker::noop());
        let mut room = Room::new(greedy.clone());
        assert!(room.poll(&mut context, OWN_BYTES + (2 << 20)).is_ready());
        let mut more = Room::new(greedy);
        assert!(more.poll(&mut context, OWN_BYTES).is_ready(), "invariant 1");
        assert!(more.poll(&mut context, OWN_BYTES + 1).is_pending());
        assert!(is_ready(pin!(other.take_in_turn(2 << 20))));
        room.shrink(0);
        assert!(more.poll(&mut context, OWN_BYTES + (1 << 20)).is_ready());
    }

    #[test]
    fn a_client_with_many_full_send_buffers_leaves_some_to_others() {
        let first = Budget::new(4 << 20, 1 << 20);
        let (other, first) = (Room::new(first.for_client()), Room::new(first));
        let held: Vec<_> = std::iter::from_fn(|| first.try_send_buffer()).collect();
        assert_eq!(held.len(), SEND_BUFFERS_MAX[0]);
        assert!(other.try_send_buffer().is_some());
    }

    /// Invariant 3.
    #[test]
    fn strangers_together_take_no_more_than_one_client() {
        let first = Budget::new(4 << 20, 1 << 20);
        let [second, user] = [first.for_client(), first.for_client()];
        let mut held = first.try_take(1 << 20).expect("it is the first");
        assert!(second.try_take(1).is_none() && !is_ready(pin!(second.take_in_turn(1))));
        user.trust();
        assert!(user.try_take(1 << 20).is_some() && is_ready(pin!(user.take_in_turn(1 << 20))));
        held.give_back(STEP_BYTES);
        assert!(second.try_take(STEP_BYTES).is_some());
    }

    #[test]
    fn a_connection_that_has_all_has_no_more() {
        let mut room = Room::new(Budget::new(4 << 20, 1 << 20));
        let mut context = Context::from_waker(Waker::noop());
        assert!(room.poll(&mut context, OWN_BYTES + (1 << 20)).is_ready());
        assert!(room.poll(&mut context, OWN_BYTES + (1 << 20) + 1).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_waits_for_too_long_is_given_up() {
        let budget = Budget::new(1 << 20, 1 << 20);
        let held = budget.take(1 << 20).await;
        let mut room = Room::new(budget);
        let mut wait = async || {
            std::future::poll_fn(|context| room.poll_in_time(context, OWN_BYTES + 1)).await
        };
        assert_eq!(wait().await, Err(()));
        drop(held);
        assert_eq!(wait().await, Ok(()));
    }
}
