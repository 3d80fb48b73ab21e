//! One resource: how much of it is used, by whom, and who waits for it.
//!
//! A request is granted in full as long as anything is left, so the last one may overdraw the
//! total. Otherwise a large request could starve, and one that exceeds the total could never run.
//!
//! A fair queue does not help against a client that never gives back what it has, for instance by
//! not reading its responses. So a client that is short of the resource may have the largest
//! connection of another client closed, if that client has more than twice as much. The margin
//! keeps two clients from closing each other's connections in turn. The same rule applies between
//! the connections of one client, which may be different programs behind one address.
//!
//! Invariants:
//! 1. Requests wait only while the total is used up.
//! 2. `holders` is empty for work. For other resources its amounts add up to `used`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::queue::{FairQueue, Ticket};
use super::share::{Account, ClientId};
use super::{Action, Limits, LogThrottle, Resource, Usage};

/// For how long the queue must stand still before a connection is closed for a waiting request.
/// Clients that read at all mostly free enough memory far sooner, and `etcdctl` gives up after 5 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// A connection is closed only for one that would still have less than this part of it.
const HOARDING_FACTOR: usize = 2;

pub(super) struct Pool {
    usage: Usage,
    /// What a connection gets even if the total is used up; 0 except for responses.
    allowance: usize,
    queue: FairQueue<Waiter>,
    /// Since when requests have waited without any being granted. A request that gives up does not
    /// reset this, or clients with short timeouts would never get past a hoarder.
    stalled_since: Option<Instant>,
    /// What each connection has, by its number.
    holders: HashMap<u64, Holder>,
    /// What the connections of each client have together.
    clients: HashMap<ClientId, usize>,
    /// Limits the log lines about waits and refusals.
    limited_log: LogThrottle,
    /// Limits those about closed connections, which the others must not hide.
    closed_log: LogThrottle,
}

struct Waiter {
    account: Arc<Account>,
    granted: oneshot::Sender<()>,
}

struct Holder {
    account: Arc<Account>,
    /// The client that `amount` counts for.
    client: ClientId,
    amount: usize,
}

impl Pool {
    pub(super) fn new(resource: Resource, limits: &Limits) -> Pool {
        let total = limits.total(resource);
        let allowance =
            if resource == Resource::Responses { limits.own_response_bytes() } else { 0 };
        let usage =
            Usage { resource, total, used: 0, granted: 0, waited: 0, refused: 0, disconnected: 0 };
        let (queue, holders, clients, limited_log, closed_log) = Default::default();
        Pool {
            usage,
            allowance,
            queue,
            stalled_since: None,
            holders,
            clients,
            limited_log,
            closed_log,
        }
    }

    pub(super) fn usage(&self) -> Usage {
        self.usage
    }

    /// The connections that have some of the resource, with their amounts.
    pub(super) fn holders(&self) -> Vec<(Arc<Account>, usize)> {
        self.holders.values().map(|holder| (Arc::clone(&holder.account), holder.amount)).collect()
    }

    pub(super) fn has_room(&self) -> bool {
        self.usage.used < self.usage.total
    }

    /// Grants `more` to a caller that has `own` already, unless the others have used up the total.
    pub(super) fn try_add(&mut self, account: &Arc<Account>, own: usize, more: usize) -> bool {
        let is_modest = || {
            let held = self.holders.get(&account.number).map_or(0, |holder| holder.amount);
            self.allowance > 0 && held + more <= self.allowance
        };
        let is_granted = self.usage.used.saturating_sub(own) < self.usage.total || is_modest();
        if is_granted {
            self.add(account, more);
        }
        is_granted
    }

    /// Grants `amount`, whether or not there is room.
    pub(super) fn add(&mut self, account: &Arc<Account>, amount: usize) {
        self.usage.used += amount;
        self.usage.granted = self.usage.granted.wrapping_add(amount as u64);
        if amount == 0 || !self.usage.resource.can_be_hoarded() {
            return;
        }
        let holder = self.holders.entry(account.number).or_insert_with(|| Holder {
            account: Arc::clone(account),
            client: account.client(),
            amount: 0,
        });
        holder.amount += amount;
        *self.clients.entry(holder.client.clone()).or_default() += amount;
    }

    /// Takes `amount` back, and grants what it makes room for (invariant 1).
    pub(super) fn release(&mut self, account: &Account, amount: usize) {
        self.subtract(account.number, amount);
        if self.has_room() {
            self.stalled_since = None;
        }
        while self.has_room()
            && let Some((amount, waiter)) = self.queue.pop()
        {
            self.add(&waiter.account, amount);
            // A request that is being cancelled finds that it has left the queue, and releases.
            let _ = waiter.granted.send(());
        }
    }

    /// Returns how much was subtracted. That is less than `amount` for a connection that is being
    /// closed, because all it had was written off at once.
    fn subtract(&mut self, connection: u64, amount: usize) -> usize {
        if !self.usage.resource.can_be_hoarded() {
            self.usage.used -= amount;
            return amount;
        }
        let Some(holder) = self.holders.get_mut(&connection) else { return 0 };
        let amount = amount.min(holder.amount);
        let of_client = self.clients.get_mut(&holder.client).expect("pool invariant 2");
        self.usage.used -= amount;
        holder.amount -= amount;
        *of_client -= amount;
        if *of_client == 0 {
            self.clients.remove(&holder.client);
        }
        if holder.amount == 0 {
            self.holders.remove(&connection);
        }
        amount
    }

    /// Counts what a connection has for the client that it has turned out to belong to.
    pub(super) fn reassign(&mut self, account: &Arc<Account>) {
        let amount = self.subtract(account.number, usize::MAX);
        self.add(account, amount);
    }

    /// Grants `amount` without waiting, if there is room or a connection can be closed for it.
    pub(super) fn claim(&mut self, account: &Arc<Account>, amount: usize) -> bool {
        let is_granted = self.has_room() || self.close_hoarder(account, amount);
        if is_granted {
            self.add(account, amount);
        } else {
            self.refuse(account);
        }
        is_granted
    }

    /// Whether `account` may keep what it has: `spare` is still free, or a connection can be closed
    /// in its place. If `spare` would be the whole total, half of that is kept free.
    pub(super) fn may_keep(&mut self, account: &Account, spare: usize) -> bool {
        let spare = if spare < self.usage.total { spare } else { self.usage.total / 2 };
        let may_keep =
            self.usage.used + spare <= self.usage.total || self.close_hoarder(account, 0);
        if !may_keep {
            self.refuse(account);
        }
        may_keep
    }

    fn refuse(&mut self, account: &Account) {
        self.usage.refused += 1;
        account.note(self.usage.resource.name(), Action::Refused);
        self.report(account, "refused a client because a limit is reached");
    }

    /// Queues a request. The receiver resolves once it is granted.
    pub(super) fn enqueue(
        &mut self,
        account: &Arc<Account>,
        amount: usize,
    ) -> (Ticket, oneshot::Receiver<()>) {
        assert!(!self.has_room(), "pool invariant 1");
        self.usage.waited += 1;
        self.stalled_since.get_or_insert_with(Instant::now);
        let (granted, receiver) = oneshot::channel();
        let waiter = Waiter { account: Arc::clone(account), granted };
        (self.queue.push(account.client(), account.number, amount, waiter), receiver)
    }

    /// Takes a request out of the queue. Returns false if it has been granted.
    pub(super) fn cancel(&mut self, ticket: Ticket) -> bool {
        let was_waiting = self.queue.remove(ticket).is_some();
        if was_waiting && !self.usage.resource.can_be_hoarded() {
            self.queue.note_overload();
        }
        was_waiting
    }

    /// Reports a request that is still waiting. If the queue has stalled, closes connections
    /// until the request is granted, or no connection has unfairly much.
    pub(super) fn review(&mut self, account: &Account, ticket: Ticket, amount: usize) {
        self.report(account, "a client waits because a limit is reached");
        if !self.queue.contains(ticket) {
            return;
        }
        if self.stalled_since.get_or_insert_with(Instant::now).elapsed() >= STALL_TIMEOUT {
            while self.queue.contains(ticket) && self.close_hoarder(account, amount) {}
        }
    }

    /// Closes a connection that has unfairly much, for `account` to get `amount`. Returns whether
    /// there was one.
    fn close_hoarder(&mut self, account: &Account, amount: usize) -> bool {
        let Some(hoarder) = self.find_hoarder(account, amount) else { return false };
        let (hoarder, held) = (Arc::clone(&hoarder.account), hoarder.amount);
        hoarder.close();
        hoarder.note(self.usage.resource.name(), Action::Disconnected);
        self.usage.disconnected += 1;
        if self.closed_log.is_due() {
            tracing::warn!(
                limit = self.usage.resource.name(),
                client = %hoarder.client(),
                remote = %hoarder.remote,
                held_by_connection = held,
                needed_by = %account.client(),
                "closed a connection because a limit is reached and its client has the most"
            );
        }
        // Closing takes a moment, in which no second connection must be closed for the same room.
        self.release(&hoarder, held);
        true
    }

    fn find_hoarder(&self, account: &Account, amount: usize) -> Option<&Holder> {
        let is_unfair = |theirs: usize, own: usize| theirs > HOARDING_FACTOR * (own + amount);
        // Anyone may have many addresses. So next to a user, all addresses count as one client.
        let addresses = self.clients.iter().filter(|(client, _)| client.is_address());
        let of_addresses: usize = addresses.map(|(_, amount)| amount).sum();
        let weight = |client: &ClientId, next_to: &ClientId| match client.is_address() {
            true if !next_to.is_address() => of_addresses,
            _ => self.clients.get(client).copied().unwrap_or(0),
        };
        let own = account.client();
        let hoarding = self.clients.iter();
        let hoarding =
            hoarding.filter(|(account, _)| is_unfair(weight(account, &own), weight(&own, account)));
        if let Some((client, _)) = hoarding.max_by_key(|(_, amount)| **amount) {
            return self.largest_connection(client);
        }
        let of_connection = self.holders.get(&account.number).map_or(0, |holder| holder.amount);
        self.largest_connection(&own).filter(|largest| is_unfair(largest.amount, of_connection))
    }

    /// Among equals this is the newest connection, because an old one is more likely to be useful.
    fn largest_connection(&self, client: &ClientId) -> Option<&Holder> {
        let of_client = self.holders.values().filter(|holder| holder.client == *client);
        of_client.max_by_key(|holder| (holder.amount, holder.account.number))
    }

    fn report(&mut self, account: &Account, what: &str) {
        if self.limited_log.is_due() {
            let Usage { resource, total, used, .. } = self.usage;
            let (client, remote) = (account.client(), account.remote);
            tracing::warn!(limit = resource.name(), %client, %remote, used, total, "{what}");
        }
    }
}
