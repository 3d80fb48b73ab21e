//! The leader call for the connections between members (`docs/internals/wire-format.md`).
//!
//! Membership checks use the leader's view, because followers exchange no messages with each other,
//! and the member that receives the change may have just started.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::HEALTHY_AFTER;
use crate::membership::Connection;

/// How long each member has been connected to a given one, which counts as connected to itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Connectivity(BTreeMap<u64, Duration>);

impl Connectivity {
    /// The tag of the leader call that asks for this information.
    pub(crate) const TAG: u8 = 4;

    /// That call, which consists only of its tag.
    pub(crate) const QUESTION: &[u8] = &[Connectivity::TAG];

    #[must_use]
    pub(crate) fn of(own: u64, status: &jangada::raw::Status) -> Connectivity {
        let lasted = |since_us: u64| Duration::from_micros(status.now_us.saturating_sub(since_us));
        let peers = status.connected.iter().map(|(peer, since_us)| (peer.0, lasted(*since_us)));
        peers.chain([(own, HEALTHY_AFTER)]).collect()
    }

    /// Counts these members as disconnected.
    #[must_use]
    pub(crate) fn without(mut self, members: &[u64]) -> Connectivity {
        self.0.retain(|id, _| !members.contains(id));
        self
    }

    #[must_use]
    pub(crate) fn to(&self, id: u64) -> Connection {
        match self.0.get(&id) {
            None => Connection::None,
            Some(lasted) if *lasted < HEALTHY_AFTER => Connection::Fresh,
            Some(_) => Connection::Lasting,
        }
    }

    /// Encodes the leader's response.
    #[must_use]
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(16 * self.0.len());
        for (id, lasted) in &self.0 {
            bytes.put_u64_le(*id);
            bytes.put_u64_le(u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX));
        }
        bytes.freeze()
    }

    /// Decodes the leader's response; `None` if it is malformed.
    #[must_use]
    pub(crate) fn decode(bytes: &[u8]) -> Option<Connectivity> {
        let (pairs, rest) = bytes.as_chunks::<16>();
        let number = |half: &[u8]| half.try_into().map(u64::from_le_bytes).ok();
        let pair = |pair: &[u8; 16]| {
            Some((number(&pair[..8])?, Duration::from_millis(number(&pair[8..])?)))
        };
        if rest.is_empty() { pairs.iter().map(pair).collect() } else { None }
    }
}

impl FromIterator<(u64, Duration)> for Connectivity {
    fn from_iter<I: IntoIterator<Item = (u64, Duration)>>(pairs: I) -> Connectivity {
        let mut connections = BTreeMap::<u64, Duration>::new();
        connections.extend(pairs);
        Connectivity(connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_healthy_after_five_seconds() {
        let seconds = [(1, 4999), (2, 5000)].map(|(id, ms)| (id, Duration::from_millis(ms)));
        let connectivity: Connectivity = seconds.into_iter().collect();
        let kinds = [1, 2, 3].map(|id| connectivity.to(id));
        assert_eq!(kinds, [Connection::Fresh, Connection::Lasting, Connection::None]);
        assert_eq!(connectivity.clone().without(&[2]).to(2), Connection::None);
        let bytes = connectivity.encode();
        assert_eq!(Connectivity::decode(&bytes), Some(connectivity));
        assert_eq!(Connectivity::decode(&bytes[1..]), None);
    }
}
