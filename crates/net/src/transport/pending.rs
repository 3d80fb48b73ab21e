//! Incoming connections without a completed handshake. Their number is limited, and a new one may
//! displace another.
//!
//! Without the limit, silent clients could use up the file descriptors. Rejecting new connections
//! at the limit would let the same clients keep peers out, so an old one is evicted instead.
//!
//! Invariants:
//! 1. A connection from an unknown address never displaces one from an address of a known peer.
//! 2. Among unknown addresses, and among those of peers, the one with the most connections loses
//!    one.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

/// The connections, oldest first.
#[derive(Debug)]
pub(super) struct Pending<T> {
    max: usize,
    connections: VecDeque<Connection<T>>,
}

#[derive(Debug)]
struct Connection<T> {
    address: IpAddr,
    /// Whether a peer is listed at this address, or was met there.
    is_of_peer: bool,
    number: u64,
    task: T,
}

impl<T> Pending<T> {
    pub(super) fn new(max: usize) -> Pending<T> {
        Pending { max, connections: VecDeque::new() }
    }

    /// Adds a connection from a [`site`]. Returns the task of the displaced connection, if any,
    /// which may be the new one.
    pub(super) fn add(
        &mut self,
        address: IpAddr,
        is_of_peer: bool,
        number: u64,
        task: T,
    ) -> Option<T> {
        self.connections.push_back(Connection { address, is_of_peer, number, task });
        if self.connections.len() <= self.max {
            return None;
        }
        let mut counts: HashMap<IpAddr, usize> = HashMap::new();
        for connection in &self.connections {
            *counts.entry(connection.address).or_default() += 1;
        }
        // Of equal ones, `max_by_key` returns the last. In reverse order, that is the oldest.
        let all = self.connections.iter().enumerate().rev();
        let (at, _) = all.max_by_key(|(_, one)| (!one.is_of_peer, counts[&one.address]))?;
        self.connections.remove(at).map(|connection| connection.task)
    }

    pub(super) fn take(&mut self, number: u64) -> Option<T> {
        let at = self.connections.iter().position(|connection| connection.number == number)?;
        self.connections.remove(at).map(|connection| connection.task)
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.connections.drain(..).map(|connection| connection.task)
    }
}

/// The address range of one host: a host with IPv6 usually has the last 64 bits to itself.
#[must_use]
pub fn site(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)))
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds connections from these addresses. Returns the numbers of the remaining ones.
    fn left(max: usize, peers: &[u8], addresses: &[u8]) -> Vec<u64> {
        let mut pending = Pending::new(max);
        for (number, from) in (0..).zip(addresses) {
            pending.add([10, 0, 0, *from].into(), peers.contains(from), number, number);
        }
        pending.drain().collect()
    }

    #[test]
    fn an_unknown_address_never_evicts_a_peer() {
        assert_eq!(left(3, &[1, 2], &[1, 9, 8, 7, 6, 2]), [0, 4, 5]);
        assert_eq!(left(2, &[1, 2], &[1, 2, 9]), [0, 1], "all connections are of peers");
        assert_eq!(left(2, &[1, 2], &[1, 1, 2]), [1, 2], "a peer gives way to another");
    }

    #[test]
    fn the_address_with_the_most_connections_is_evicted_first() {
        assert_eq!(left(4, &[], &[1, 9, 9, 9, 9, 9]), [0, 3, 4, 5]);
        assert_eq!(left(2, &[], &[1, 2, 3]), [1, 2], "the oldest, if none has more");
    }
}
