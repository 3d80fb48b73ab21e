//! Backpressure for responses that clients do not read.
//!
//! A client can request large ranges and never read them, and the responses would pile up in
//! memory. So a large response counts towards the backlog of its connection, its client and the
//! member until its last byte is sent, and further reads wait while a backlog is full.
//!
//! Invariants:
//! 1. A client without a backlog can always read. So can a connection without one, until its client
//!    reaches [`CLIENT_BYTES_MAX`].
//! 2. A client builds one multi-part response at a time. A partly built response delays only new
//!    ones.
//! 3. A response counts until its memory is freed.
//! 4. Its encoded bytes are borrowed from a [`Lender`], such as the value cache. Only those that
//!    invariant 1 admits, and the last of each connection, exceed the memory budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard, Notify};

/// The backlog at which a connection's reads wait. It is enough to serve a client that keeps
/// reading without a pause.
pub const CONNECTION_BYTES_MAX: usize = 32 << 20;

/// The lowest limit for the backlog of all connections. Between this and [`TOTAL_BYTES_MAX`], the
/// limit is what the lender can spare.
const TOTAL_BYTES_MIN: u64 = 4 << 20;
/// The highest limit for the backlog of all connections. At the limit, every connection with a
/// backlog waits.
const TOTAL_BYTES_MAX: usize = 512 << 20;

/// The backlog at which all of a client's connections wait. Without it, a client could open any
/// number of connections and request the whole store on each.
pub const CLIENT_BYTES_MAX: usize = TOTAL_BYTES_MAX / 2;

/// The size from which a response counts. A thousand smaller ones take no more than one large one.
pub const COUNTED_BYTES: usize = 32 << 10;

/// A cache that shrinks while responses need its memory, so that one budget covers both.
pub trait Lender: std::fmt::Debug + Send + Sync {
    /// Gives up `bytes` until the result is dropped.
    fn lend(&self, bytes: usize) -> Box<dyn Send>;
}

/// The unread responses of one connection, one client or all of them.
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

/// The backlog of all connections.
#[derive(Debug, Default)]
struct Total {
    bytes_max: usize,
    /// Makes room for responses (invariant 4).
    lender: Option<Box<dyn Lender>>,
    responses: Responses,
    /// Notified whenever a response stops counting.
    freed: Notify,
}

/// The backlog of one client's connections.
#[derive(Debug, Default)]
pub struct Unread {
    responses: Responses,
    /// Held while a multi-part response is built (invariant 2).
    building: Mutex<()>,
}

/// The backlog of one connection. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Backlog {
    own: Arc<ConnectionBacklog>,
}

#[derive(Debug, Default)]
struct ConnectionBacklog {
    responses: Responses,
    client: Arc<Unread>,
    total: Arc<Total>,
}

impl ConnectionBacklog {
    /// The counters that a response is added to: the connection's, the client's and the member's.
    fn levels(&self) -> [&Responses; 3] {
        [&self.responses, &self.client.responses, &self.total.responses]
    }
}

/// Permission to build a multi-part response (invariant 2).
#[derive(Debug)]
pub struct BuildPermit<'a> {
    backlog: &'a Backlog,
    /// Bytes that existed before the wait. They are part of [`Responses::begun`].
    begun: usize,
    building: Option<MutexGuard<'a, ()>>,
}

impl Drop for BuildPermit<'_> {
    fn drop(&mut self) {
        self.building = None;
        for level in self.backlog.own.levels() {
            level.begun.fetch_sub(self.begun, Ordering::SeqCst);
        }
        self.backlog.own.total.freed.notify_waiters();
    }
}

/// Counts bytes until it is dropped.
#[derive(Debug)]
pub struct Count {
    own: Arc<ConnectionBacklog>,
    bytes: usize,
}

/// Part of a response, which counts until its last reference is dropped.
struct Counted {
    /// Dropped first (invariant 3).
    part: Bytes,
    _loan: Option<Box<dyn Send>>,
    _count: Count,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.part
    }
}

impl Count {
    /// Ties the count to `part`, so that it ends when that memory is freed (invariant 3).
    pub fn attach(self, part: Bytes) -> Bytes {
        let _loan = self.own.total.lender.as_ref().map(|lender| lender.lend(part.len()));
        Bytes::from_owner(Counted { part, _loan, _count: self })
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        for level in self.own.levels() {
            level.complete.fetch_sub(self.bytes, Ordering::SeqCst);
        }
        self.own.total.freed.notify_waiters();
    }
}

impl Backlog {
    /// The first backlog of a member, whose `lender` can spare `reservable_bytes`.
    #[must_use]
    pub fn new(reservable_bytes: u64, lender: Option<Box<dyn Lender>>) -> Backlog {
        let bytes_max = reservable_bytes.clamp(TOTAL_BYTES_MIN, TOTAL_BYTES_MAX as u64) as usize;
        let total = Arc::new(Total { bytes_max, lender, ..Total::default() });
        Backlog { own: Arc::new(ConnectionBacklog { total, ..ConnectionBacklog::default() }) }
    }

    /// An empty backlog for a new connection of `client`, with the same total.
    pub fn of_another(&self, client: &Arc<Unread>) -> Backlog {
        let (client, total) = (Arc::clone(client), Arc::clone(&self.own.total));
        let own = ConnectionBacklog { client, total, ..ConnectionBacklog::default() };
        Backlog { own: Arc::new(own) }
    }

    /// Whether the limits allow another response (invariant 1). `counted` selects the bytes that
    /// count.
    fn has_room(&self, counted: fn(&Responses) -> usize) -> bool {
        let [own, client, total] = self.own.levels().map(counted);
        client < CLIENT_BYTES_MAX
            && (own == 0 || (own < CONNECTION_BYTES_MAX && total < self.own.total.bytes_max))
    }

    /// Whether a new response would have to wait.
    pub fn is_full(&self) -> bool {
        !self.has_room(Responses::all)
    }

    /// Waits until the client has read enough of its backlog.
    pub async fn room(&self) {
        self.wait(|| !self.is_full()).await;
    }

    /// Waits to build a multi-part response, of which `begun` bytes exist.
    pub async fn permit(&self, begun: usize) -> BuildPermit<'_> {
        for level in self.own.levels() {
            level.begun.fetch_add(begun, Ordering::SeqCst);
        }
        let mut permit = BuildPermit { backlog: self, begun, building: None };
        while permit.building.is_none() {
            // Waits outside the lock, so that a stalled connection blocks no other.
            self.wait(|| self.has_room(Responses::complete)).await;
            let building = self.own.client.building.lock().await;
            permit.building = Some(building).filter(|_| self.has_room(Responses::complete));
        }
        permit
    }

    async fn wait(&self, has_room: impl Fn() -> bool) {
        while !has_room() {
            let freed = self.own.total.freed.notified();
            if !has_room() {
                freed.await;
            }
        }
    }

    /// Counts `text` if it is large enough to matter.
    pub fn count_text(&self, text: Bytes) -> Bytes {
        if text.len() < COUNTED_BYTES { text } else { self.counted(text) }
    }

    /// Waits for room for `bytes`, which count until the result is dropped.
    pub async fn reserve(&self, bytes: usize) -> Option<Bytes> {
        if bytes < COUNTED_BYTES {
            return None;
        }
        self.room().await;
        Some(self.count(bytes).attach(Bytes::new()))
    }

    /// Counts `part` until its memory is freed.
    pub fn counted(&self, part: Bytes) -> Bytes {
        self.count(part.len()).attach(part)
    }

    /// Counts `bytes` until the result is dropped.
    pub fn count(&self, bytes: usize) -> Count {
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
        Backlog::new(u64::MAX, None)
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
    async fn connections_of_one_client_share_a_backlog_limit() {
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
    fn total_backlog_exceeds_its_limit_by_at_most_one_response_per_connection() {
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
