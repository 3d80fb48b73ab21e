//! The order in which waiting requests get a resource.
//!
//! In the order of arrival, a client with a thousand requests would get a thousand times as much as
//! a client with one. So clients take turns, and within a client's turn its connections do. That
//! alone would still let a put of a few bytes wait for a megabyte from each connection. So after
//! each turn, smaller requests go first, until together they have had as much as that turn took.
//!
//! When clients give up in the queue, those that have waited longest are about to give up too, and
//! the work for them is wasted. So until the queue is empty again, every other request that is
//! served is the newest one.
//!
//! Invariants:
//! 1. Every request is served in the end, however many others arrive.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;

use super::share::ClientId;

/// Identifies a waiting request. Later requests have higher tickets.
pub(super) type Ticket = u64;

/// Waiting requests, each with a value of type `T`.
pub(super) struct FairQueue<T> {
    waiting: BTreeMap<Ticket, Waiting<T>>,
    /// The tickets, by client and by connection.
    turns: Rotation<ClientId, Rotation<u64, BTreeSet<Ticket>>>,
    /// The amounts with their tickets.
    by_amount: BTreeSet<(usize, Ticket)>,
    /// How much smaller requests may still take before the next turn.
    credit: usize,
    ticket_last: Ticket,
    /// During an overload: whether the newest request is served next.
    is_newest_next: Option<bool>,
}

struct Waiting<T> {
    client: ClientId,
    connection: u64,
    amount: usize,
    value: T,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let (waiting, turns, by_amount) = Default::default();
        FairQueue { waiting, turns, by_amount, credit: 0, ticket_last: 0, is_newest_next: None }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn push(
        &mut self,
        client: ClientId,
        connection: u64,
        amount: usize,
        value: T,
    ) -> Ticket {
        self.ticket_last += 1;
        let ticket = self.ticket_last;
        self.turns.join(client.clone()).join(connection).insert(ticket);
        self.by_amount.insert((amount, ticket));
        self.waiting.insert(ticket, Waiting { client, connection, amount, value });
        ticket
    }

    /// Removes the request that is served next, and returns its amount and its value.
    pub(super) fn pop(&mut self) -> Option<(usize, T)> {
        let is_newest_next = self.is_newest_next;
        self.is_newest_next = is_newest_next.map(|is_next| !is_next);
        if is_newest_next == Some(true) {
            return self.remove(*self.waiting.last_key_value()?.0);
        }

        let (smallest, ticket) = *self.by_amount.first()?;
        if smallest < self.credit {
            // Requests for nothing must use up the credit too (invariant 1).
            self.credit -= smallest.max(1);
            return self.remove(ticket);
        }
        let ticket = *self.turns.take_turn()?.take_turn()?.first()?;
        let (amount, value) = self.remove(ticket)?;
        self.credit = amount;
        Some((amount, value))
    }

    /// Records that a client has given up while others still wait.
    pub(super) fn note_overload(&mut self) {
        if !self.waiting.is_empty() {
            self.is_newest_next.get_or_insert(true);
        }
    }

    /// Removes a request. Returns `None` if it no longer waits.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<(usize, T)> {
        let Waiting { client, connection, amount, value } = self.waiting.remove(&ticket)?;
        self.by_amount.remove(&(amount, ticket));
        self.is_newest_next.take_if(|_| self.waiting.is_empty());
        let connections = self.turns.join(client.clone());
        let tickets = connections.join(connection);
        tickets.remove(&ticket);
        if tickets.is_empty() {
            connections.leave(&connection);
        }
        if connections.is_empty() {
            self.turns.leave(&client);
        }
        Some((amount, value))
    }

    pub(super) fn contains(&self, ticket: Ticket) -> bool {
        self.waiting.contains_key(&ticket)
    }
}

/// Members that take turns (round robin), each with a value.
struct Rotation<K, V> {
    /// The members by their places. The lowest is next.
    order: BTreeMap<u64, K>,
    /// The place and the value of each member.
    members: HashMap<K, (u64, V)>,
    place_last: u64,
}

impl<K, V> Default for Rotation<K, V> {
    fn default() -> Self {
        Rotation { order: BTreeMap::new(), members: HashMap::new(), place_last: 0 }
    }
}

impl<K: Clone + Eq + Hash, V: Default> Rotation<K, V> {
    /// The value of a member. A new member gets the last place.
    fn join(&mut self, key: K) -> &mut V {
        let member = self.members.entry(key).or_insert_with_key(|key| {
            self.place_last += 1;
            self.order.insert(self.place_last, key.clone());
            (self.place_last, V::default())
        });
        &mut member.1
    }

    /// The value of the next member, which moves to the last place.
    fn take_turn(&mut self) -> Option<&mut V> {
        let (_, key) = self.order.pop_first()?;
        let (place, value) = self.members.get_mut(&key)?;
        self.place_last += 1;
        *place = self.place_last;
        self.order.insert(self.place_last, key);
        Some(value)
    }

    fn leave(&mut self, key: &K) {
        if let Some((place, _)) = self.members.remove(key) {
            self.order.remove(&place);
        }
    }

    fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn during_an_overload_every_other_request_is_the_newest() {
        let mut queue = FairQueue::default();
        let fill = |queue: &mut FairQueue<u64>| {
            for number in 1..=5 {
                queue.push(ClientId::Named("ada".into()), number, 1, number);
            }
        };
        let drain = |queue: &mut FairQueue<u64>| -> Vec<u64> {
            std::iter::from_fn(|| queue.pop()).map(|(_, number)| number).collect()
        };
        fill(&mut queue);
        queue.note_overload();
        assert_eq!(drain(&mut queue), [5, 1, 4, 2, 3]);
        fill(&mut queue);
        assert_eq!(drain(&mut queue), [1, 2, 3, 4, 5]);
    }
}
