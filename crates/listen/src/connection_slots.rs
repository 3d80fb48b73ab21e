//! Limits the number of open connections, and shares them fairly between clients.
//!
//! With a plain limit, one program could hold all connections for hours and lock everyone else out.
//! So once no slot is free, clients with many connections lose some to clients with few.
//!
//! Invariants:
//! 1. The number of open connections never exceeds the number of slots.
//! 2. A client within its share ([`SHARE_DIVISOR`]) loses no connection to another.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Poll;

use jangada_http2::WakeFilter;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Each client may keep one in this many slots, whatever other clients ask for.
const SHARE_DIVISOR: usize = 8;

/// Each client may keep this many connections, however few slots there are: enough for one program.
const SHARE_MIN: usize = 4;

/// Connection slots, shared fairly between client addresses.
#[derive(Debug)]
pub struct ConnectionSlots {
    max: usize,
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Open connections, including those that were asked to close and have not done so yet.
    open: usize,
    /// The number of the newest connection.
    last: u64,
    /// Connections that were not asked to close, by client and number.
    by_client: HashMap<IpAddr, BTreeMap<u64, Arc<Notify>>>,
}

/// One connection's slot, released when all clones are dropped. An upgraded connection keeps it.
#[derive(Clone, Debug)]
pub struct ConnectionSlot(Arc<Held>);

#[derive(Debug)]
struct Held {
    slots: Arc<ConnectionSlots>,
    client: IpAddr,
    number: u64,
    /// Notified when the connection must close.
    must_close: Arc<Notify>,
    /// The task of [`ConnectionSlot::end_after`], which is aborted with the connection.
    watching: OnceLock<AbortHandle>,
}

/// What happens to a new connection while no slot is free.
#[derive(Debug)]
enum Full {
    /// It waits until a slot is released.
    Wait,
    /// It is rejected, because its client already has its share.
    Refused,
}

impl ConnectionSlots {
    /// Slots for `max` connections.
    #[must_use]
    pub fn new(max: usize) -> Arc<ConnectionSlots> {
        let (state, freed) = Default::default();
        Arc::new(ConnectionSlots { max, state, freed })
    }

    /// Waits for a slot. Returns `None` if all are taken and the client has its share.
    pub async fn take(self: &Arc<ConnectionSlots>, client: IpAddr) -> Option<ConnectionSlot> {
        let client = jangada::net::site(client);
        loop {
            // Registered before the check, so that no release is missed.
            let freed = self.freed.notified();
            match self.try_take(client) {
                Ok(slot) => return Some(slot),
                Err(Full::Refused) => return None,
                Err(Full::Wait) => freed.await,
            }
        }
    }

    fn try_take(self: &Arc<ConnectionSlots>, client: IpAddr) -> Result<ConnectionSlot, Full> {
        let mut state = self.lock();
        if state.open >= self.max {
            let kept = (self.max / SHARE_DIVISOR).max(SHARE_MIN);
            return Err(state.evict_from_largest_client(client, kept));
        }
        state.open += 1;
        state.last += 1;
        let (number, must_close) = (state.last, Arc::new(Notify::new()));
        state.by_client.entry(client).or_default().insert(number, Arc::clone(&must_close));
        drop(state);
        let (slots, watching) = (Arc::clone(self), OnceLock::new());
        Ok(ConnectionSlot(Arc::new(Held { slots, client, number, must_close, watching })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }
}

impl State {
    /// Asks the newest connection of the client with the most connections to close, if that client
    /// has more than its share of `kept`. Older connections are spared, in case a misbehaving
    /// program shares the address with a useful one.
    fn evict_from_largest_client(&mut self, newcomer: IpAddr, kept: usize) -> Full {
        if self.by_client.get(&newcomer).is_some_and(|own| own.len() >= kept) {
            return Full::Refused;
        }
        let largest = self.by_client.values_mut().max_by_key(|connections| connections.len());
        if let Some(largest) = largest.filter(|largest| largest.len() > kept)
            && let Some((_, must_close)) = largest.pop_last()
        {
            must_close.notify_one();
        }
        Full::Wait
    }
}

impl ConnectionSlot {
    /// Runs `work`. Returns `None` if the connection has to close first.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut must_close, mut work) = (pin!(self.0.must_close.notified()), pin!(work));
        let mut filter = WakeFilter::default();
        poll_fn(|context| {
            if filter
                .context(context)
                .is_some_and(|mut it| must_close.as_mut().poll(&mut it).is_ready())
            {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    /// Closes the connection once `end` resolves.
    pub(crate) fn end_after(&self, end: impl Future<Output = ()> + Send + 'static) {
        let must_close = Arc::clone(&self.0.must_close);
        let watching = tokio::spawn(async move {
            end.await;
            must_close.notify_one();
        });
        self.0.watching.get_or_init(|| watching.abort_handle());
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(watching) = self.watching.get() {
            watching.abort();
        }
        let mut state = self.slots.lock();
        state.open -= 1;
        if let Some(connections) = state.by_client.get_mut(&self.client) {
            connections.remove(&self.number);
            if connections.is_empty() {
                state.by_client.remove(&self.client);
            }
        }
        drop(state);
        self.slots.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn client(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    async fn fill(slots: &Arc<ConnectionSlots>, clients: &[u8]) -> Vec<ConnectionSlot> {
        let mut taken = Vec::new();
        for number in clients {
            taken.push(slots.take(client(*number)).await.expect("there is one"));
        }
        taken
    }

    #[tokio::test]
    async fn clients_above_their_share_lose_connections_to_others() {
        let slots = ConnectionSlots::new(40);
        let many = [[1; 20], [2; 20]].concat();
        let mut taken = fill(&slots, &many).await;
        assert!(slots.take(client(1)).await.is_none(), "it has its part");
        let newest = taken.remove(19);
        let gone = tokio::spawn(async move { newest.hold(pending::<()>()).await });
        let second = taken.remove(38);
        let second = tokio::spawn(async move { second.hold(pending::<()>()).await });
        let others = fill(&slots, &[3, 4]).await;
        assert_eq!((gone.await.expect("no panic"), second.await.expect("no panic")), (None, None));
        assert_eq!(slots.lock().open, 40);
        drop((taken, others));
        let state = slots.lock();
        assert!(state.open == 0 && state.by_client.is_empty());
    }

    #[tokio::test]
    async fn end_after_closes_the_connection() {
        let slots = ConnectionSlots::new(1);
        let slot = slots.take(client(1)).await.expect("there is one");
        slot.end_after(async {});
        assert_eq!(slot.hold(pending::<()>()).await, None);
    }

    #[tokio::test]
    async fn a_client_within_its_share_keeps_its_connections() {
        let slots = ConnectionSlots::new(8);
        let mut taken = fill(&slots, &[1, 1, 1, 1, 2, 2, 2, 2]).await;
        let mut waiting = std::pin::pin!(slots.take(client(3)));
        let mut has_place = async || {
            tokio::select! {
                biased;
                slot = &mut waiting => slot.is_some(),
                () = tokio::task::yield_now() => false,
            }
        };
        assert!(!has_place().await);
        for slot in &taken {
            assert_eq!(slot.hold(async { 7 }).await, Some(7), "it is served on");
        }
        taken.pop();
        assert!(has_place().await);
    }
}
