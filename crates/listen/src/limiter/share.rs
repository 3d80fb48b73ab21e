//! A connection's access to the limiter.

use std::fmt;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::task::AtomicWaker;

use super::queue::Ticket;
use super::{Action, ConnectionSlot, Limiter, Resource};
use crate::lock;

/// How long a connection may keep a client thread before it lets others run: some tens of small
/// calls, which then share one write to the socket.
#[cfg(any(test, feature = "http2"))]
pub(crate) const TURN: Duration = Duration::from_micros(500);

/// A connection counts as busy if it has run for this long without a pause: several small calls.
const BUSY_AFTER: Duration = Duration::from_micros(100);

/// After how long a wait is logged. Shorter ones are ordinary queueing, and are only counted.
const REPORTED_WAIT: Duration = Duration::from_millis(250);

/// How often a request that goes on waiting checks whether the queue has stalled.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Whom a connection's use of resources counts for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum ClientId {
    /// A user, or the common name of a certificate.
    Named(Arc<str>),
    /// An IPv4 address, or an IPv6 /64 network.
    Address(IpAddr),
}

impl ClientId {
    pub(super) fn is_address(&self) -> bool {
        matches!(self, ClientId::Address(_))
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientId::Named(name) => name.escape_debug().fmt(f),
            ClientId::Address(address) => address.fmt(f),
        }
    }
}

/// What the limiter knows about a connection.
#[derive(Debug)]
pub(super) struct Account {
    limiter: Limiter,
    /// Unique, and higher for later connections.
    pub(super) number: u64,
    pub(super) remote: SocketAddr,
    client: Mutex<ClientId>,
    /// See [`Share::count_request`].
    pub(super) requests: AtomicU64,
    must_close: AtomicBool,
    /// Wakes the connection's task when `must_close` is set.
    closing: AtomicWaker,
}

impl Account {
    pub(super) fn client(&self) -> ClientId {
        lock(&self.client).clone()
    }

    /// Records that the limit of this name has acted on this connection's client.
    pub(super) fn note(&self, limit: &'static str, action: Action) {
        let client = self.client();
        lock(&self.limiter.0.incidents).note(client, limit, action);
    }

    pub(super) fn close(&self) {
        self.must_close.store(true, Ordering::Release);
        self.closing.wake();
    }
}

/// One connection's access to a [`Limiter`]. Clones share the same state. Every share belongs to a
/// limiter, so no work can go uncounted.
#[derive(Clone, Debug)]
pub struct Share(Arc<Account>);

impl Share {
    pub(super) fn new(limiter: Limiter, number: u64, remote: SocketAddr) -> Share {
        let client = Mutex::new(ClientId::Address(jangada_net::site(remote.ip())));
        let (requests, must_close, closing) = Default::default();
        let account = Account { limiter, number, remote, client, requests, must_close, closing };
        Share(Arc::new(account))
    }

    /// The size below which what a connection keeps counts only towards the memory that is
    /// [planned](super::Limits::connection_bytes) for it. With HTTP, that is
    /// [`SMALL_BYTES`](super::SMALL_BYTES).
    #[must_use]
    pub fn small_bytes(&self) -> usize {
        self.limiter().0.small_bytes
    }

    /// Counts a request for [`Limiter::clients`].
    pub fn count_request(&self) {
        self.0.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the connection for this user or certificate name from now on, together with what it
    /// has already.
    pub fn identify(&self, name: &Arc<str>) {
        self.reassign(ClientId::Named(Arc::clone(name)));
    }

    /// As [`Share::identify`], for a client without a name whose requests come through a proxy.
    pub fn identify_by_address(&self, address: IpAddr) {
        self.reassign(ClientId::Address(jangada_net::site(address)));
    }

    fn reassign(&self, client: ClientId) {
        let account = &self.0;
        if std::mem::replace(&mut *lock(&account.client), client.clone()) == client {
            return;
        }
        for resource in Resource::ALL.into_iter().filter(|resource| resource.can_be_hoarded()) {
            account.limiter.pool(resource).reassign(account);
        }
    }

    /// Counts a request of this user or certificate name. Returns false if it exceeds the rate that
    /// is configured for that name.
    #[must_use]
    pub fn is_within_rate(&self, name: &str) -> bool {
        let account = &self.0;
        let is_admitted = account.limiter.0.rates.admit(name);
        if !is_admitted {
            account.note("rate", Action::Refused);
        }
        is_admitted
    }

    /// Waits until `amount` is granted. The caller must hold none of the same resource, unless that
    /// is released without its help.
    ///
    /// The future may be granted the resource while nobody polls it, and keeps it until it is
    /// dropped. So poll it from a task of its own if its caller can stall.
    pub fn reserve(
        &self,
        resource: Resource,
        amount: usize,
    ) -> impl Future<Output = Grant> + Send + use<> {
        let share = self.clone();
        async move {
            match share.try_reserve(resource, amount) {
                Some(grant) => grant,
                // Boxed, so that this rare case does not enlarge every call's future.
                None => Box::pin(share.wait_for(resource, amount)).await,
            }
        }
    }

    /// As [`Share::reserve`], but `None` instead of a wait.
    #[must_use]
    pub fn try_reserve(&self, resource: Resource, amount: usize) -> Option<Grant> {
        let mut grant = self.nothing_of(resource);
        grant.try_grow(amount).then_some(grant)
    }

    /// As [`Share::try_reserve`], for work that has `own` in other grants already. The result is
    /// `None` only if others have used up the resource, so that lone work of any size can finish.
    #[must_use]
    pub fn try_reserve_beside(
        &self,
        resource: Resource,
        own: usize,
        amount: usize,
    ) -> Option<Grant> {
        let mut grant = self.nothing_of(resource);
        grant.grow(amount, |pool, account, more| pool.try_add(account, own, more)).then_some(grant)
    }

    async fn wait_for(self, resource: Resource, amount: usize) -> Grant {
        let account = &self.0;
        let (ticket, mut granted) = {
            let mut pool = account.limiter.pool(resource);
            if pool.try_add(account, 0, amount) {
                return Grant { share: self.clone(), resource, amount };
            }
            pool.enqueue(account, amount)
        };
        let mut queued = Queued { account, resource, amount, ticket: Some(ticket) };
        let mut patience = REPORTED_WAIT;
        // A simulation has no timers, so it waits without reviews.
        let has_timers = tokio::runtime::Handle::try_current().is_ok();
        if !has_timers {
            let _ = (&mut granted).await;
        }
        while has_timers && tokio::time::timeout(patience, &mut granted).await.is_err() {
            if patience == REPORTED_WAIT {
                account.note(resource.name(), Action::Waited);
            }
            account.limiter.pool(resource).review(account, ticket, amount);
            patience = REVIEW_INTERVAL;
        }
        queued.ticket = None;
        Grant { share: self.clone(), resource, amount }
    }

    /// Counts memory that exists already, without waiting. Later requests wait the longer.
    #[must_use]
    pub fn charge(&self, resource: Resource, amount: usize) -> Grant {
        let mut grant = self.nothing_of(resource);
        grant.resize(amount);
        grant
    }

    /// Whether some of the resource is left.
    #[must_use]
    pub fn has_room(&self, resource: Resource) -> bool {
        self.limiter().pool(resource).has_room()
    }

    /// An empty grant, which can grow.
    #[must_use]
    pub fn nothing_of(&self, resource: Resource) -> Grant {
        Grant { share: self.clone(), resource, amount: 0 }
    }

    /// Runs a connection's `work`. Returns `None` if the connection has to close first. Only one
    /// task at a time may do so.
    pub async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let watched = poll_fn(|context| match self.must_close(context) {
            true => Poll::Ready(None),
            false => work.as_mut().poll(context).map(Some),
        });
        watched.await
    }

    /// Runs a connection's `work`, which must not wait for turns itself.
    ///
    /// A runtime takes its tasks in turn, so a client with a thousand busy connections would get a
    /// thousand turns to another's one, and a quiet client would wait for them all. So a connection
    /// that is busy queues for its next `TURN`, and only a few are ever ready to run.
    pub(super) async fn take_turns<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut turn = None;
        loop {
            let until_busy = poll_fn(|context| {
                let began = Instant::now();
                let polled = work.as_mut().poll(context);
                turn = None;
                match polled {
                    Poll::Pending if began.elapsed() >= BUSY_AFTER => Poll::Ready(None),
                    polled => polled.map(Some),
                }
            });
            if let Some(output) = until_busy.await {
                return output;
            }
            // While turns are free, queueing would rouse a second thread and poll the connection
            // for nothing. So it takes its turn only once it has work again.
            if self.has_room(Resource::Threads) {
                until_woken().await;
                turn = self.try_reserve(Resource::Threads, 1);
            }
            if turn.is_none() {
                turn = Some(self.next_turn().await);
            }
        }
    }

    /// Runs `work` of which every step is costly, such as a TLS handshake. Each waits for a turn.
    pub async fn in_turns<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let mut turn = Some(self.next_turn().await);
            // Polls once, and then returns when the task is woken.
            let step = poll_fn(|context| match turn.take() {
                Some(_turn) => work.as_mut().poll(context).map(Some),
                None => Poll::Ready(None),
            });
            if let Some(output) = step.await {
                return output;
            }
        }
    }

    /// Waits for a turn, and then for the tasks that need none.
    async fn next_turn(&self) -> Grant {
        let turn = self.reserve(Resource::Threads, 1).await;
        tokio::task::yield_now().await;
        turn
    }

    fn must_close(&self, context: &Context<'_>) -> bool {
        self.0.closing.register(context.waker());
        self.is_closing()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.0.must_close.load(Ordering::Acquire)
    }

    /// The limiter that this is a share of.
    #[must_use]
    pub fn limiter(&self) -> &Limiter {
        &self.0.limiter
    }

    /// Whether a connection that has turned out to be a lasting one may keep its slot. It may not
    /// if that leaves too few for newcomers, such as an operator's probes, unless a client with
    /// many more connections loses one instead. A newcomer needs a free slot, because the limiter
    /// learns who it is only from its first request.
    #[must_use]
    pub fn may_stay(&self) -> bool {
        self.limiter().pool(Resource::Connections).may_keep(&self.0, ConnectionSlot::SPARE)
    }

    pub(super) fn close(&self) {
        self.0.close();
    }
}

/// Returns when the task is polled again. The caller must have registered its waker somewhere.
async fn until_woken() {
    let mut polled = Poll::Pending;
    poll_fn(|_| std::mem::replace(&mut polled, Poll::Ready(()))).await;
}

/// A request in a pool's queue. If it is cancelled, it gives up its place or what it was granted.
struct Queued<'a> {
    account: &'a Account,
    resource: Resource,
    amount: usize,
    /// `None` once a [`Grant`] has taken over.
    ticket: Option<Ticket>,
}

impl Drop for Account {
    fn drop(&mut self) {
        let requests = *self.requests.get_mut();
        if requests > 0 {
            lock(&self.limiter.0.departed).add(self.client(), requests);
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let mut pool = self.account.limiter.pool(self.resource);
        if !pool.cancel(ticket) {
            pool.release(self.account, self.amount);
        }
    }
}

/// An amount of a resource, which is released on drop.
#[derive(Debug)]
pub struct Grant {
    share: Share,
    resource: Resource,
    amount: usize,
}

impl Grant {
    /// How much is granted.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Grows to at least `amount`, unless others have used up the resource. A caller that fails
    /// should drop the grant before it waits for a larger one.
    #[must_use]
    pub fn try_grow(&mut self, amount: usize) -> bool {
        self.try_overdraw(amount, 0)
    }

    /// As [`Grant::try_grow`], but as if the total were larger by `overdraft`.
    pub(super) fn try_overdraw(&mut self, amount: usize, overdraft: usize) -> bool {
        let ignored = self.amount.saturating_add(overdraft);
        self.grow(amount, |pool, account, more| pool.try_add(account, ignored, more))
    }

    pub(super) fn share(&self) -> &Share {
        &self.share
    }

    /// Grows to at least `amount`, for something that lasts so long that waiting would not help. If
    /// the resource is used up, this closes a connection that has much more of it, or else fails.
    #[must_use]
    pub fn claim(&mut self, amount: usize) -> bool {
        self.grow(amount, |pool, account, more| pool.claim(account, more))
    }

    /// Sets the amount, whether or not there is room.
    pub fn resize(&mut self, amount: usize) {
        let before = std::mem::replace(&mut self.amount, amount);
        if amount == before {
            return;
        }
        let account = &self.share.0;
        let mut pool = account.limiter.pool(self.resource);
        match amount > before {
            true => pool.add(account, amount - before),
            false => pool.release(account, before - amount),
        }
    }

    /// Ties the grant to `bytes`, so that it is released when their memory is freed.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Attached { bytes, _grant: self })
    }

    /// Moves `amount` into a grant of its own.
    pub(super) fn split_off(&mut self, amount: usize) -> Grant {
        self.amount -= amount;
        Grant { share: self.share.clone(), resource: self.resource, amount }
    }

    fn grow(
        &mut self,
        amount: usize,
        add: impl FnOnce(&mut super::Pool, &Arc<Account>, usize) -> bool,
    ) -> bool {
        let Some(more) = amount.checked_sub(self.amount).filter(|more| *more > 0) else {
            return true;
        };
        let account = &self.share.0;
        let is_granted = add(&mut account.limiter.pool(self.resource), account, more);
        if is_granted {
            self.amount = amount;
        }
        is_granted
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct Attached {
    /// Dropped before the grant, so that the memory is free when another client gets it.
    bytes: Bytes,
    _grant: Grant,
}

impl AsRef<[u8]> for Attached {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
