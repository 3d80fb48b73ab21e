//! What a member knows about itself and its peers, apart from the log, and its encoding. The module
//! `record` keeps it on the disk, and `docs/internals/log-format.md` has the layout.
//!
//! Invariant: decoded bytes encode to themselves, and every state decodes to itself.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use jangada_net::handshake::PublicKey;
use jangada_raft::NodeId;

use super::boots::Boots;

/// The flag for [`OwnState::was_forced`].
const WAS_FORCED: u32 = 1;

/// A member's own state. It is never replicated.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnState {
    /// The starts on this directory, by which peers recognise a copy of it.
    pub boots: Boots,
    /// The key that each known peer must prove.
    pub peer_keys: BTreeMap<NodeId, PublicKey>,
    /// The seeds at which no unknown member is accepted any more (`docs/adr/008-peer-keys.md`).
    pub spent_seeds: Vec<String>,
    /// Advertised addresses that an operator's change of the member list has overruled.
    pub overruled_addresses: Vec<String>,
    /// The addresses that the member list may still change to: one comma-separated item for each
    /// start, the newest last.
    pub unconfirmed_addresses: Vec<String>,
    /// Whether the last start was asked to force a new cluster. Only the server uses it.
    pub was_forced: bool,
    /// The encoded member list with which this member has joined. The server empties it once its
    /// store has the members.
    pub joined_members: Vec<u8>,
}

impl OwnState {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u32_le(if self.was_forced { WAS_FORCED } else { 0 });
        bytes.put_u32_le(self.boots.count);
        bytes.put_u64_le(self.boots.boot_id);
        bytes.put_u64_le(self.boots.copy_seen_by.map_or(0, |reporter| reporter.0));
        put_length(&mut bytes, self.peer_keys.len());
        for (peer, key) in &self.peer_keys {
            bytes.put_u64_le(peer.0);
            bytes.put_slice(&key.0);
        }
        for list in [&self.spent_seeds, &self.overruled_addresses, &self.unconfirmed_addresses] {
            put_length(&mut bytes, list.len());
            list.iter().for_each(|text| put_slice(&mut bytes, text.as_bytes()));
        }
        put_slice(&mut bytes, &self.joined_members);
        bytes
    }

    /// Decodes a state, which must use all of `bytes`; `None` if no member writes such bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<OwnState> {
        let mut rest = bytes;
        let flags = rest.try_get_u32_le().ok()?;
        let count = rest.try_get_u32_le().ok()?;
        let boot_id = rest.try_get_u64_le().ok()?;
        let reporter = rest.try_get_u64_le().ok()?;
        let copy_seen_by = (reporter != 0).then_some(NodeId(reporter));
        let mut peer_keys = BTreeMap::new();
        for _ in 0..rest.try_get_u32_le().ok()? {
            let peer = NodeId(rest.try_get_u64_le().ok()?);
            let (key, after) = rest.split_first_chunk()?;
            peer_keys.insert(peer, PublicKey(*key));
            rest = after;
        }
        let state = OwnState {
            boots: Boots { count, boot_id, copy_seen_by },
            peer_keys,
            spent_seeds: take_texts(&mut rest)?,
            overruled_addresses: take_texts(&mut rest)?,
            unconfirmed_addresses: take_texts(&mut rest)?,
            was_forced: flags & WAS_FORCED != 0,
            joined_members: take_slice(&mut rest)?.to_vec(),
        };
        // This rejects unknown flags, peers that are out of order, and further bytes.
        (state.encode() == bytes).then_some(state)
    }
}

fn put_length(bytes: &mut Vec<u8>, length: usize) {
    bytes.put_u32_le(u32::try_from(length).expect("a member's own state is small"));
}

/// Appends `slice` after its length.
fn put_slice(bytes: &mut Vec<u8>, slice: &[u8]) {
    put_length(bytes, slice.len());
    bytes.put_slice(slice);
}

/// Takes what [`put_slice`] has appended.
fn take_slice<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_u32_le().ok()?;
    rest.split_off(..usize::try_from(length).ok()?)
}

/// Takes a count, and that many texts.
fn take_texts(rest: &mut &[u8]) -> Option<Vec<String>> {
    let count = rest.try_get_u32_le().ok()?;
    (0..count).map(|_| String::from_utf8(take_slice(rest)?.to_vec()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> OwnState {
        OwnState {
            boots: Boots { count: 2, boot_id: 3, copy_seen_by: Some(NodeId(4)) },
            peer_keys: [(NodeId(5), PublicKey([6; 32]))].into(),
            spent_seeds: vec!["a".to_owned()],
            overruled_addresses: Vec::new(),
            unconfirmed_addresses: vec!["b,c".to_owned()],
            was_forced: true,
            joined_members: vec![7],
        }
    }

    #[test]
    fn the_encoding_is_the_documented_one() {
        let parts: [&[u8]; 8] = [
            b"\x01\0\0\0\x02\0\0\0",
            b"\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0",
            b"\x01\0\0\0\x05\0\0\0\0\0\0\0",
            &[6; 32],
            b"\x01\0\0\0\x01\0\0\0a",
            b"\0\0\0\0",
            b"\x01\0\0\0\x03\0\0\0b,c",
            b"\x01\0\0\0\x07",
        ];
        assert_eq!(example().encode(), parts.concat());
        assert_eq!(OwnState::decode(&parts.concat()), Some(example()));
    }

    #[test]
    fn decode_rejects_other_lengths_and_unknown_flags() {
        let mut bytes = example().encode();
        for length in 0..bytes.len() {
            assert_eq!(OwnState::decode(&bytes[..length]), None, "{length} bytes");
        }
        assert_eq!(OwnState::decode(&[&bytes[..], &[0]].concat()), None);
        bytes[0] = 2;
        assert_eq!(OwnState::decode(&bytes), None);
    }
}
