//! Limits incoming connections without a completed handshake.
//!
//! Invariants:
//! 1. A connection from an unknown address never displaces a connection from a peer's address.
//! 2. In each of the two groups, the address with the most connections loses one.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

#[derive(Debug)]
pub(super) struct Pending<T> {
    max: usize,
    connections: VecDeque<Connection<T>>,
}

#[derive(Debug)]
struct Connection<T> {
    address: IpAddr,
    is_of_peer: bool,
    number: u64,
    task: T,
}

impl<T> Pending<T> {
    pub(super) fn new(max: usize) -> Pending<T> {
        Pending { max, connections: VecDeque::new() }
    }

    /// `address` is a [`site`]. Returns the displaced connection's task, which may be the new one.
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
        // On a tie, `max_by_key` returns the last, here the oldest.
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

/// One host's address range: for IPv6, a /64.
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

    fn left(max: usize, peers: &[u8], addresses: &[u8]) -> Vec<u64> {
        let mut pending = Pending::new(max);
        for (number, from) in (0..).zip(addresses) {
            pending.add([10, 0, 0, *from].into(), peers.contains(from), number, number);
        }
        pending.drain().collect()
    }

    #[test]
    fn a_stranger_takes_no_place_of_a_peer() {
        assert_eq!(left(3, &[1, 2], &[1, 9, 8, 7, 6, 2]), [0, 4, 5]);
        assert_eq!(left(2, &[1, 2], &[1, 2, 9]), [0, 1], "all connections are of peers");
        assert_eq!(left(2, &[1, 2], &[1, 1, 2]), [1, 2], "a peer gives way to another");
    }

    #[test]
    fn the_address_with_the_most_connections_gives_way() {
        assert_eq!(left(4, &[], &[1, 9, 9, 9, 9, 9]), [0, 3, 4, 5]);
        assert_eq!(left(2, &[], &[1, 2, 3]), [1, 2], "the oldest, if none has more");
    }
}
