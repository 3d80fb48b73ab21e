//! Backpressure for responses that clients do not read.
//!
//! Invariants:
//! 1. A client without a backlog can always read. So can a connection without one, until its client
//!    reaches [`CLIENT_BYTES_MAX`].
//! 2. A client builds one multi-part response at a time. A partly built response delays only new
//!    ones.
//! 3. A response counts until its memory is freed.
//! 4. Its encoded bytes take room in the value cache. Only those that invariant 1 admits, and the
//!    last of each connection, exceed the memory budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use jangada_kv::{CacheReservation, CacheReservations};
use tokio::sync::{Mutex, MutexGuard, Notify};

pub(crate) const CONNECTION_BYTES_MAX: usize = 32 << 20;

/// Between these, the limit for all responses is what the value cache can lend.
const TOTAL_BYTES_MIN: u64 = 4 << 20;
const TOTAL_BYTES_MAX: usize = 512 << 20;

/// Needed because a client can open any number of connections.
pub(crate) const CLIENT_BYTES_MAX: usize = TOTAL_BYTES_MAX / 2;

pub(crate) const COUNTED_BYTES: usize = 32 << 10;

#[derive(Debug, Default)]
struct Responses {
    /// Bytes of complete responses.
    complete: AtomicUsize,
    /// Bytes of multi-part responses that wait to be completed.
    begun: AtomicUsize,
}

impl Responses {
    fn complete(&self) -> usize {
        self.complete.load(Ordering::SeqCst)
    }

    fn all(&self) -> usize {
        self.complete() + self.begun.load(Ordering::SeqCst)
    }
}

#[derive(Debug, Default)]
struct Total {
    bytes_max: usize,
    reservations: CacheReservations,
    responses: Responses,
    taken: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Unread {
    responses: Responses,
    making: Mutex<()>,
}

#[derive(Clone, Debug)]
pub(crate) struct Backlog {
    own: Arc<Own>,
}

#[derive(Debug, Default)]
struct Own {
    responses: Responses,
    client: Arc<Unread>,
    total: Arc<Total>,
}

impl Own {
    fn levels(&self) -> [&Responses; 3] {
        [&self.responses, &self.client.responses, &self.total.responses]
    }
}

pub(crate) struct BuildPermit<'a> {
    backlog: &'a Backlog,
    begun: usize,
    making: Option<MutexGuard<'a, ()>>,
}

impl Drop for BuildPermit<'_> {
    fn drop(&mut self) {
        self.making = None;
        for level in self.backlog.own.levels() {
            level.begun.fetch_sub(self.begun, Ordering::SeqCst);
        }
        self.backlog.own.total.taken.notify_waiters();
    }
}

/// Counts bytes until it is dropped.
#[derive(Debug)]
pub(crate) struct Count {
    own: Arc<Own>,
    bytes: usize,
}

struct Counted {
    /// Dropped first (invariant 3).
    part: Bytes,
    _reservation: CacheReservation,
    _count: Count,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.part
    }
}

impl Count {
    pub(crate) fn attach(self, part: Bytes) -> Bytes {
        let _reservation = self.own.total.reservations.reserve(part.len());
        Bytes::from_owner(Counted { part, _reservation, _count: self })
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        for level in self.own.levels() {
            level.complete.fetch_sub(self.bytes, Ordering::SeqCst);
        }
        self.own.total.taken.notify_waiters();
    }
}

impl Backlog {
    pub(crate) fn new(reservable_bytes: u64, reservations: CacheReservations) -> Backlog {
        let bytes_max = reservable_bytes.clamp(TOTAL_BYTES_MIN, TOTAL_BYTES_MAX as u64) as usize;
        let total = Arc::new(Total { bytes_max, reservations, ..Total::default() });
        Backlog { own: Arc::new(Own { total, ..Own::default() }) }
    }

    pub(crate) fn of_another(&self, client: &Arc<Unread>) -> Backlog {
        let (client, total) = (Arc::clone(client), Arc::clone(&self.own.total));
        let own = Own { client, total, ..Own::default() };
        Backlog { own: Arc::new(own) }
    }

    fn has_room(&self, counted: fn(&Responses) -> usize) -> bool {
        let [own, client, total] = self.own.levels().map(counted);
        client < CLIENT_BYTES_MAX
            && (own == 0 || (own < CONNECTION_BYTES_MAX && total < self.own.total.bytes_max))
    }

    pub(crate) fn is_full(&self) -> bool {
        !self.has_room(Responses::all)
    }

    pub(crate) async fn room(&self) {
        self.wait(|| !self.is_full()).await;
    }

    /// Waits to build a multi-part response, of which `begun` bytes exist.
    pub(crate) async fn permit(&self, begun: usize) -> BuildPermit<'_> {
        for level in self.own.levels() {
            level.begun.fetch_add(begun, Ordering::SeqCst);
        }
        let mut permit = BuildPermit { backlog: self, begun, making: None };
        while permit.making.is_none() {
            // Waits outside the lock, so that a stalled connection blocks no other.
            self.wait(|| self.has_room(Responses::complete)).await;
            let making = self.own.client.making.lock().await;
            permit.making = Some(making).filter(|_| self.has_room(Responses::complete));
        }
        permit
    }

    async fn wait(&self, has_room: impl Fn() -> bool) {
        while !has_room() {
            let taken = self.own.total.taken.notified();
            if !has_room() {
                taken.await;
            }
        }
    }

    pub(crate) fn count_text(&self, text: Bytes) -> Bytes {
        if text.len() < COUNTED_BYTES { text } else { self.counted(text) }
    }

    /// Waits for room for `bytes`, which count until the result is dropped.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<Bytes> {
        if bytes < COUNTED_BYTES {
            return None;
        }
        self.room().await;
        Some(self.count(bytes).attach(Bytes::new()))
    }

    pub(crate) fn counted(&self, part: Bytes) -> Bytes {
        self.count(part.len()).attach(part)
    }

    pub(crate) fn count(&self, bytes: usize) -> Count {
        for level in self.own.levels() {
            level.complete.fetch_add(bytes, Ordering::SeqCst);
        }
        Count { own: Arc::clone(&self.own), bytes }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn is_ready(future: impl Future<Output = ()>) -> bool {
        let future = std::pin::pin!(future);
        future.poll(&mut Context::from_waker(Waker::noop())) == Poll::Ready(())
    }

    fn largest() -> Backlog {
        Backlog::new(u64::MAX, CacheReservations::default())
    }

    #[test]
    fn responses_share_the_memory_of_the_value_cache() {
        let reservations = CacheReservations::default();
        let backlog = Backlog::new(10 << 20, reservations.clone());
        let first = backlog.counted(answer(9 << 20));
        assert!(!backlog.is_full());
        let second = backlog.counted(answer(1 << 20));
        assert!(backlog.is_full() && reservations.bytes() == 10 << 20);
        drop((first, second));
        assert_eq!(reservations.bytes(), 0);
    }

    fn answer(bytes: usize) -> Bytes {
        vec![0; bytes].into()
    }

    #[tokio::test]
    async fn a_connection_waits_only_for_its_own_responses() {
        let first = largest();
        let second = first.of_another(&Arc::default());
        let small = first.count_text(answer(COUNTED_BYTES / 2));
        assert_eq!(first.own.responses.all(), 0, "small ones are not counted");
        let large = first.count_text(answer(CONNECTION_BYTES_MAX));
        assert!(!is_ready(first.room()) && is_ready(second.room()));
        let waiting = tokio::spawn({
            let first = first.clone();
            async move { first.room().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        let piece = large.slice(..10);
        drop(large);
        assert!(!is_ready(first.room()));
        drop(piece);
        waiting.await.expect("it does not panic");
        assert!(is_ready(first.room()));
        drop(small);
    }

    #[tokio::test]
    async fn responses_in_progress_delay_new_ones_but_not_each_other() {
        let backlog = largest();
        let first = backlog.permit(CONNECTION_BYTES_MAX).await;
        assert!(!is_ready(backlog.room()), "nothing more is begun");
        let second = tokio::spawn({
            let backlog = backlog.clone();
            async move { drop(backlog.permit(1).await) }
        });
        tokio::task::yield_now().await;
        assert!(!second.is_finished(), "one at a time");
        drop(first);
        second.await.expect("it does not panic");
        assert!(is_ready(backlog.room()));
    }

    #[tokio::test]
    async fn connections_of_one_client_have_a_bound_together() {
        let (first, client) = (largest(), Arc::default());
        let connections: Vec<Backlog> = (0..9).map(|_| first.of_another(&client)).collect();
        let answers = connections.iter().map(|one| one.count_text(answer(CONNECTION_BYTES_MAX)));
        let mut answers: Vec<Bytes> = answers.take(8).collect();
        let (idle, other) = (&connections[8], first.of_another(&Arc::default()));
        assert!(!is_ready(idle.room()) && is_ready(other.room()));
        answers.pop();
        assert!(is_ready(idle.room()));
        let permit = idle.permit(0).await;
        assert!(!is_ready(async { drop(connections[7].permit(0).await) }));
        drop(permit);
        assert!(!is_ready(async { drop(connections[0].permit(0).await) }));
        drop(idle.permit(0).await);
    }

    #[tokio::test]
    async fn responses_begun_on_many_connections_delay_new_ones_of_the_client() {
        let (first, client) = (largest(), Arc::default());
        let connections: Vec<Backlog> = (0..9).map(|_| first.of_another(&client)).collect();
        let (idle, other) = (&connections[8], first.of_another(&Arc::default()));
        let permit = connections[0].permit(CONNECTION_BYTES_MAX).await;
        let mut begun: Vec<_> = connections[1..8]
            .iter()
            .map(|one| Box::pin(one.permit(CONNECTION_BYTES_MAX)))
            .collect();
        for waiting in &mut begun {
            assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert!(!is_ready(idle.room()) && is_ready(other.room()));
        drop(permit);
        assert!(is_ready(idle.room()));
        drop(begun.remove(0).await);
    }

    #[test]
    fn together_connections_have_no_more_than_a_bound_and_one_answer_each() {
        let backlogs: Vec<Backlog> = {
            let first = largest();
            (0..3).map(|_| first.of_another(&Arc::default())).collect()
        };
        backlogs[0].own.total.responses.complete.store(TOTAL_BYTES_MAX, Ordering::SeqCst);
        let held = backlogs[1].count_text(answer(COUNTED_BYTES + 5));
        assert!(is_ready(backlogs[0].room()), "it has nothing waiting");
        assert!(!is_ready(backlogs[1].room()), "it has");
        drop(held);
        assert!(is_ready(backlogs[1].room()));
    }
}
