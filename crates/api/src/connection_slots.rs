//! Limits the number of open connections.
//!
//! Once no slot is free, clients with many connections lose some to clients with few.
//!
//! Invariants:
//! 1. The number of open connections never exceeds the number of slots.
//! 2. A client within its share ([`KEPT_PART`]) loses no connection to another.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Poll;

use jangada_http2::WakeFilter;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Each client may keep one in this many slots.
const KEPT_PART: usize = 8;

/// Each client may keep at least this many.
const KEPT_MIN: usize = 4;

/// Connection slots, shared fairly between client addresses.
#[derive(Debug)]
pub struct ConnectionSlots {
    max: usize,
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct State {
    open: usize,
    last: u64,
    /// Connections that were not asked to close, by client and number.
    by_client: HashMap<IpAddr, BTreeMap<u64, Arc<Notify>>>,
}

/// Released when all clones are dropped. An upgraded connection keeps its slot.
#[derive(Clone, Debug)]
pub struct ConnectionSlot(Arc<Held>);

#[derive(Debug)]
struct Held {
    slots: Arc<ConnectionSlots>,
    client: IpAddr,
    number: u64,
    has_to_go: Arc<Notify>,
    watching: OnceLock<AbortHandle>,
}

#[derive(Debug)]
enum Full {
    /// One will be free soon.
    Waits,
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
                Err(Full::Waits) => freed.await,
            }
        }
    }

    fn try_take(self: &Arc<ConnectionSlots>, client: IpAddr) -> Result<ConnectionSlot, Full> {
        let mut state = self.lock();
        if state.open >= self.max {
            let kept = (self.max / KEPT_PART).max(KEPT_MIN);
            return Err(state.make_way(client, kept));
        }
        state.open += 1;
        state.last += 1;
        let (number, has_to_go) = (state.last, Arc::new(Notify::new()));
        state.by_client.entry(client).or_default().insert(number, Arc::clone(&has_to_go));
        drop(state);
        let (slots, watching) = (Arc::clone(self), OnceLock::new());
        Ok(ConnectionSlot(Arc::new(Held { slots, client, number, has_to_go, watching })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }
}

impl State {
    /// Asks the largest client's newest connection to close. Older ones are spared, in case a
    /// misbehaving program shares the address.
    fn make_way(&mut self, newcomer: IpAddr, kept: usize) -> Full {
        if self.by_client.get(&newcomer).is_some_and(|own| kept <= own.len()) {
            return Full::Refused;
        }
        let largest = self.by_client.values_mut().max_by_key(|connections| connections.len());
        if let Some(largest) = largest.filter(|largest| kept < largest.len())
            && let Some((_, has_to_go)) = largest.pop_last()
        {
            has_to_go.notify_one();
        }
        Full::Waits
    }
}

impl ConnectionSlot {
    /// Runs `work`. Returns `None` if the connection has to close first.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut has_to_go, mut work) = (pin!(self.0.has_to_go.notified()), pin!(work));
        let mut filter = WakeFilter::default();
        poll_fn(|context| {
            if filter
                .context(context)
                .is_some_and(|mut it| has_to_go.as_mut().poll(&mut it).is_ready())
            {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    pub(crate) fn end_after(&self, end: impl Future<Output = ()> + Send + 'static) {
        let has_to_go = Arc::clone(&self.0.has_to_go);
        let watching = crate::context::spawn(async move {
            end.await;
            has_to_go.notify_one();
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
    async fn clients_with_many_connections_make_way_for_others() {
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
    async fn a_connection_ends_after_what_it_depends_on() {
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
