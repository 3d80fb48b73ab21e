//! A fair queue for password hashing.
//!
//! A hash takes tens of milliseconds, so with a plain queue one client that guesses passwords would
//! keep all others from logging in.
//!
//! Any unauthenticated client can cause a hash, so the queue is fair by address, then user name,
//! then connection. Since names can be invented, half of an address's permits go to users who have
//! logged in from it before.
//!
//! When clients give up in the queue, the oldest request that still waits is about to give up too,
//! so its hash would be wasted. If they all try again, nobody ever gets in. So from the first
//! abandoned request until the queue is empty, most permits go to the newest requests.
//!
//! Invariants:
//! 1. The number of hashes in progress never exceeds the number of permits.
//! 2. While a permit is free, no request waits.
//! 3. At most [`WAITING_MAX`] requests wait. At the limit, a new request replaces one of the client
//!    with the most, if its own client has fewer.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The most requests that wait for a permit. Four processors hash this many in about fifteen
/// seconds, longer than most clients wait.
const WAITING_MAX: usize = 1024;

/// How many pairs of user and login address are remembered. New ones overwrite old ones, and the
/// table takes 32 KiB.
const REMEMBERED_MAX: usize = 4096;

/// During an overload, one permit in this many still goes to the request whose turn it is, so that
/// a patient client gets in.
const FAIR_TURN_INTERVAL: u64 = 4;

/// A request's group at each level, outermost first: its address, whether the user has logged in
/// from there, the user, and the port.
type Path = [u64; 4];

/// Hands out permits to hash a password.
#[derive(Debug)]
pub(super) struct HashQueue {
    state: Mutex<State>,
    /// Keyed, so that no client can choose a colliding user name.
    hasher: RandomState,
}

#[derive(Debug)]
struct State {
    /// The number of unused permits.
    free: usize,
    waiting: Group,
    /// The permits that have been passed on during an overload; `None` without one.
    overloaded_turns: Option<u64>,
    /// Hashes of the pairs of user and address that have logged in. The slot of each follows from
    /// its hash.
    remembered: Vec<u64>,
}

/// The permission to compute one hash. It passes to the next request on drop.
#[derive(Debug)]
pub(super) struct HashPermit(Option<Arc<HashQueue>>);

type Waiter = oneshot::Sender<HashPermit>;

/// Waiting requests, or groups of them that take turns.
#[derive(Debug, Default)]
struct Group {
    /// The number of requests, including those of all subgroups.
    len: usize,
    /// The requests of an innermost group, oldest first.
    waiters: VecDeque<Waiter>,
    /// The subgroups with their keys. The first is served next.
    groups: VecDeque<(u64, Group)>,
}

impl HashQueue {
    pub(super) fn new(at_once: usize) -> Arc<HashQueue> {
        let remembered = vec![0; REMEMBERED_MAX];
        let waiting = Group::default();
        let state = State { free: at_once, waiting, overloaded_turns: None, remembered };
        Arc::new(HashQueue { state: Mutex::new(state), hasher: RandomState::new() })
    }

    /// Records a successful login.
    pub(super) fn remember(&self, remote: Option<&SocketAddr>, user: &str) {
        let (slot, hash) = self.slot(address(remote), user);
        self.lock().remembered[slot] = hash;
    }

    /// The slot in `remembered` and the hash of a user at an address.
    fn slot(&self, address: u64, user: &str) -> (usize, u64) {
        let hash = self.hasher.hash_one((address, user));
        (hash as usize % REMEMBERED_MAX, hash)
    }

    /// Waits for a permit. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// [`Full`]: the queue is full, and no other client has more requests in it.
    pub(super) async fn permit(
        self: &Arc<HashQueue>,
        remote: Option<&SocketAddr>,
        user: &str,
    ) -> Result<HashPermit, Full> {
        let granted = {
            let mut state = self.lock();
            if state.free > 0 {
                state.free -= 1;
                return Ok(HashPermit(Some(Arc::clone(self))));
            }

            // A request whose client has gone stays in the queue until its turn. In a full queue,
            // such requests make room first, and only then does a live one lose its place.
            let path = self.path(&state, remote, user);
            if state.waiting.len >= WAITING_MAX {
                state.waiting.drop_closed();
                if state.waiting.len < WAITING_MAX {
                    state.overloaded_turns.get_or_insert(0);
                }
            }
            if state.waiting.len >= WAITING_MAX {
                let has_room = state.waiting.evict_for(&path);
                if !has_room {
                    return Err(Full);
                }
            }

            let (waiter, granted) = oneshot::channel();
            state.waiting.push(&path, waiter);
            granted
        };

        // An eviction drops the sender, which ends this wait with an error.
        granted.await.map_err(|_| Full)
    }

    fn path(&self, state: &State, remote: Option<&SocketAddr>, user: &str) -> Path {
        let address = address(remote);
        let (slot, hash) = self.slot(address, user);
        let is_remembered = state.remembered[slot] == hash;
        let port = remote.map_or(0, SocketAddr::port);
        [address, is_remembered.into(), hash, port.into()]
    }

    /// Gives a returned permit to the next waiting request, or frees it.
    fn release_permit(self: Arc<HashQueue>) {
        let mut state = self.lock();
        while let Some(waiter) = state.pop() {
            match waiter.send(HashPermit(Some(Arc::clone(&self)))) {
                Ok(()) => {
                    state.overloaded_turns = state.overloaded_turns.map(|turns| turns + 1);
                    return;
                }
                // The client has disconnected. The permit is emptied, because dropping a full one
                // would call this function again, and deadlock on the lock.
                Err(mut permit) => drop(permit.0.take()),
            }
            state.overloaded_turns.get_or_insert(0);
        }
        state.overloaded_turns = None;
        state.free += 1;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn pop(&mut self) -> Option<Waiter> {
        let is_fair_turn =
            self.overloaded_turns.is_none_or(|turns| turns.is_multiple_of(FAIR_TURN_INTERVAL));
        self.waiting.pop(if is_fair_turn { End::Front } else { End::Back })
    }
}

/// An end of the queues. The newest requests and groups are at the back.
#[derive(Clone, Copy)]
enum End {
    Front,
    Back,
}

impl End {
    fn pop<T>(self, queue: &mut VecDeque<T>) -> Option<T> {
        match self {
            End::Front => queue.pop_front(),
            End::Back => queue.pop_back(),
        }
    }
}

/// The key of a client's address; 0 for a Unix socket.
fn address(remote: Option<&SocketAddr>) -> u64 {
    remote.map_or(0, |remote| match remote.ip().to_canonical() {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        // An IPv6 client usually controls a whole /64 network.
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    })
}

impl Drop for HashPermit {
    fn drop(&mut self) {
        if let Some(queue) = self.0.take() {
            queue.release_permit();
        }
    }
}

/// The request found no place in the queue, or lost it to another client's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Full;

impl Group {
    fn push(&mut self, path: &[u64], waiter: Waiter) {
        self.len += 1;
        let Some((key, rest)) = path.split_first() else { return self.waiters.push_back(waiter) };
        let known = self.groups.iter().position(|(other, _)| other == key);
        let at = known.unwrap_or_else(|| {
            self.groups.push_back((*key, Group::default()));
            self.groups.len() - 1
        });
        self.groups[at].1.push(rest, waiter);
    }

    /// Takes the request at `end`, and moves its groups to the back of their queues.
    fn pop(&mut self, end: End) -> Option<Waiter> {
        // An innermost group has only waiters, and any other has only subgroups.
        if let Some(waiter) = end.pop(&mut self.waiters) {
            self.len -= 1;
            return Some(waiter);
        }

        let (key, mut group) = end.pop(&mut self.groups)?;
        let waiter = group.pop(end);
        if group.len > 0 {
            self.groups.push_back((key, group));
        }
        if waiter.is_some() {
            self.len -= 1;
        }
        waiter
    }

    /// Makes room for a new request at `path` (invariant 3): removes a request of the largest
    /// subgroup, if that has at least two more than the new request's own subgroup. Returns whether
    /// it did.
    fn evict_for(&mut self, path: &[u64]) -> bool {
        // At the end of the path, a request could only replace one of its own connection.
        let Some((key, rest)) = path.split_first() else { return false };
        let own = self.groups.iter().find(|(other, _)| other == key);
        let own_len = own.map_or(0, |(_, group)| group.len);

        // Among equally large groups, the request's own counts as the largest.
        let largest = self.groups.iter_mut().max_by_key(|(other, group)| (group.len, other == key));
        let Some((largest_key, largest)) = largest else { return false };
        let has_room = if largest_key == key {
            // The next level decides. For example, a user may still replace a request of another
            // user who floods the queue from the same address.
            largest.evict_for(rest)
        } else if own_len + 1 < largest.len {
            largest.drop_newest();
            true
        } else {
            // The two groups would only swap their sizes, which is no fairer.
            false
        };

        if has_room {
            self.len -= 1;
        }
        has_room
    }

    /// Removes the newest request of the subgroup that is the largest at each level.
    fn drop_newest(&mut self) {
        self.len -= 1;
        let dropped = self.waiters.pop_back();
        if dropped.is_some() {
            return;
        }

        let largest = (0..self.groups.len()).max_by_key(|at| self.groups[*at].1.len);
        let largest = largest.expect("a group that has requests waiting has them somewhere");
        self.groups[largest].1.drop_newest();
        if self.groups[largest].1.len == 0 {
            self.groups.remove(largest);
        }
    }

    /// Removes the requests whose clients have disconnected.
    fn drop_closed(&mut self) {
        self.waiters.retain(|waiter| !waiter.is_closed());
        self.groups.iter_mut().for_each(|(_, group)| group.drop_closed());
        self.groups.retain(|(_, group)| group.len > 0);
        self.len =
            self.waiters.len() + self.groups.iter().map(|(_, group)| group.len).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    type Asked = Pin<Box<dyn Future<Output = Result<HashPermit, Full>>>>;

    fn ask(queue: &Arc<HashQueue>, remote: &str, user: &'static str) -> Asked {
        let (queue, remote) = (Arc::clone(queue), remote.parse().expect("it is an address"));
        let mut asked: Asked = Box::pin(async move { queue.permit(Some(&remote), user).await });
        assert!(poll(&mut asked).is_none(), "{user} of {remote} has to wait");
        asked
    }

    fn poll(asked: &mut Asked) -> Option<Result<HashPermit, Full>> {
        match asked.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }

    fn taken() -> (Arc<HashQueue>, HashPermit) {
        let queue = HashQueue::new(1);
        let mut first: Asked = {
            let queue = Arc::clone(&queue);
            Box::pin(async move { queue.permit(None, "").await })
        };
        let permit = poll(&mut first).expect("a permit is free").expect("nothing waits");
        (queue, permit)
    }

    fn order(permit: HashPermit, mut asked: Vec<(&'static str, Asked)>) -> Vec<&'static str> {
        let mut order = Vec::new();
        let mut held = permit;
        while !asked.is_empty() {
            drop(held);
            let granted = asked.iter_mut().enumerate().find_map(|(at, (_, asked))| {
                poll(asked).map(|answer| (at, answer.expect("it is not refused")))
            });
            let (at, permit) = granted.expect("a permit is passed on");
            order.push(asked.remove(at).0);
            held = permit;
        }
        order
    }

    #[test]
    fn addresses_take_turns_then_users_then_connections() {
        let (queue, permit) = taken();
        let many = |remote, user, name, count| -> Vec<(&'static str, Asked)> {
            (0..count).map(|_| (name, ask(&queue, remote, user))).collect()
        };
        let mut asked = many("10.0.0.1:1", "root", "flood", 4);
        asked.extend(many("10.0.0.1:2", "root", "same user", 1));
        asked.extend(many("10.0.0.1:1", "ada", "other user", 1));
        asked.extend(many("10.0.0.2:1", "root", "other address", 2));
        assert_eq!(
            order(permit, asked),
            [
                "flood",
                "other address",
                "other user",
                "other address",
                "same user",
                "flood",
                "flood",
                "flood"
            ]
        );
    }

    #[test]
    fn users_who_have_logged_in_from_an_address_keep_half_of_its_turns() {
        let (queue, permit) = taken();
        let known = "10.0.0.1:7".parse().expect("it is an address");
        queue.remember(Some(&known), "ada");
        let tries = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"];
        let tries = tries.iter().zip(["root", "u", "v"]);
        let mut asked: Vec<_> =
            tries.map(|(remote, user)| ("made up", ask(&queue, remote, user))).collect();
        asked.push(("known", ask(&queue, "10.0.0.1:4", "ada")));
        asked.push(("elsewhere", ask(&queue, "10.0.0.2:4", "ada")));
        let expected = ["made up", "elsewhere", "known", "made up", "made up"];
        assert_eq!(order(permit, asked), expected);
    }

    #[test]
    fn once_a_client_has_given_up_most_permits_go_to_the_newest() {
        let (queue, permit) = taken();
        drop(ask(&queue, "10.0.0.1:1", "root"));
        let of_port = |port| (port, ask(&queue, &format!("10.0.0.1:{port}"), "root"));
        let asked = ["2", "3", "4", "5", "6", "7", "8"].map(of_port).into();
        assert_eq!(order(permit, asked), ["2", "8", "7", "6", "3", "5", "4"]);
        assert_eq!(queue.lock().overloaded_turns, None, "an empty queue ends the overload");
    }

    #[test]
    fn addresses_of_one_network_of_ipv6_are_one_client() {
        let address =
            |remote: &str| super::address(Some(&remote.parse().expect("it is an address")));
        assert_eq!(address("[2001:db8::1]:1"), address("[2001:db8::ffff:2]:1"));
        assert_ne!(address("[2001:db8::1]:1"), address("[2001:db8:0:1::1]:1"));
        assert_eq!(address("[::ffff:10.0.0.1]:1"), address("10.0.0.1:1"));
        assert_ne!(address("10.0.0.1:1"), address("10.0.0.2:1"));
    }

    #[test]
    fn a_full_queue_evicts_from_the_client_with_most_requests() {
        let (queue, permit) = taken();
        let mut flood: Vec<Asked> =
            (0..WAITING_MAX).map(|_| ask(&queue, "10.0.0.1:1", "root")).collect();
        let refused = |remote: &str, user: &'static str| {
            let (queue, remote) = (Arc::clone(&queue), remote.parse().expect("it is an address"));
            let mut asked: Asked = Box::pin(async move { queue.permit(Some(&remote), user).await });
            matches!(poll(&mut asked), Some(Err(Full)))
        };
        assert!(refused("10.0.0.1:1", "root"), "it has most itself");
        let others = vec![
            ("other address", ask(&queue, "10.0.0.2:1", "ada")),
            ("other user", ask(&queue, "10.0.0.1:1", "ada")),
        ];
        for _ in 0..others.len() {
            let newest = poll(&mut flood.pop().expect("there are more"));
            assert!(matches!(newest, Some(Err(Full))), "the newest makes room");
        }
        assert!(flood.iter_mut().all(|asked| poll(asked).is_none()));
        assert_eq!(queue.lock().waiting.len, WAITING_MAX);
        drop(flood.pop());
        let last = ask(&queue, "10.0.0.1:1", "root");
        drop((flood, last));
        assert_eq!(order(permit, others), ["other address", "other user"]);
        let state = queue.lock();
        assert_eq!((state.free, state.waiting.len), (1, 0), "clients that have gone hold nothing");
    }

    #[test]
    fn the_permit_of_a_cancelled_request_goes_to_the_next() {
        let (queue, permit) = taken();
        let (first, mut second) = (ask(&queue, "10.0.0.1:1", "a"), ask(&queue, "10.0.0.1:1", "b"));
        drop(permit);
        drop(first);
        assert!(matches!(poll(&mut second), Some(Ok(_))));
    }
}
