//! The member's private metadata, which its log stores.
//!
//! | bytes | metadata of version 2 |
//! |---|---|
//! | 0..2 | version: 2 |
//! | 2..26 | the quarantine: index, own hash, hash of the majority |
//! | 26.. | the incarnations of the peers, encoded as metadata of version 1 |
//!
//! Version 1, used without a quarantine, holds only the incarnations.

use bytes::{BufMut, Bytes, BytesMut};
use jangada_raft::Index;

use crate::applied_state::{MetadataError, PeerIncarnations};

const QUARANTINED: u16 = 2;

const QUARANTINE_BYTES: usize = 2 + 24;

/// Why a member is quarantined.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Quarantine {
    /// The index at which its state differed from the majority's.
    pub index: Index,
    /// Its own hash there.
    pub own: u64,
    /// The majority's hash there.
    pub others: u64,
}

/// A member's private metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberMetadata {
    /// The incarnation IDs of its peers.
    pub peer_incarnations: PeerIncarnations,
    /// The quarantine, which survives a restart.
    pub quarantine: Option<Quarantine>,
}

impl MemberMetadata {
    /// Encodes the metadata.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let met = self.peer_incarnations.encode();
        let Some(Quarantine { index, own, others }) = self.quarantine else { return met };
        let mut bytes = BytesMut::with_capacity(QUARANTINE_BYTES + met.len());
        bytes.put_u16_le(QUARANTINED);
        bytes.put_u64_le(index.0);
        bytes.put_u64_le(own);
        bytes.put_u64_le(others);
        bytes.extend_from_slice(&met);
        bytes.freeze()
    }

    /// Decodes metadata. Empty input yields the default.
    ///
    /// # Errors
    /// If the bytes are malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<MemberMetadata, MetadataError> {
        if !bytes.starts_with(&QUARANTINED.to_le_bytes()) {
            let peer_incarnations = PeerIncarnations::decode(bytes)?;
            return Ok(MemberMetadata { peer_incarnations, quarantine: None });
        }
        let split = bytes.split_at_checked(QUARANTINE_BYTES);
        let (head, met) = split.ok_or(MetadataError::Length(bytes.len()))?;
        if met.is_empty() {
            return Err(MetadataError::Length(bytes.len()));
        }
        let word = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("8 bytes"));
        let quarantine = Quarantine { index: Index(word(2)), own: word(10), others: word(18) };
        Ok(MemberMetadata {
            peer_incarnations: PeerIncarnations::decode(met)?,
            quarantine: Some(quarantine),
        })
    }
}

#[cfg(test)]
mod tests {
    use jangada_raft::NodeId;

    use super::*;

    #[test]
    fn encoded_metadata_decodes_to_itself() {
        let mut metadata = MemberMetadata::default();
        assert_eq!(MemberMetadata::decode(&[]), Ok(metadata.clone()));
        for _ in 0..2 {
            assert_eq!(MemberMetadata::decode(&metadata.encode()), Ok(metadata.clone()));
            metadata.peer_incarnations.insert(NodeId(7), 99);
            assert_eq!(MemberMetadata::decode(&metadata.encode()), Ok(metadata.clone()));
            metadata = MemberMetadata::default();
            metadata.quarantine = Some(Quarantine { index: Index(5), own: 6, others: u64::MAX });
        }
    }

    #[test]
    fn truncated_metadata_is_rejected() {
        let quarantine = Some(Quarantine { index: Index(5), own: 6, others: 7 });
        let mut metadata = MemberMetadata { quarantine, ..MemberMetadata::default() };
        metadata.peer_incarnations.insert(NodeId(7), 99);
        let bytes = metadata.encode();
        let whole = [QUARANTINE_BYTES + 2, bytes.len()];
        for length in (1..=bytes.len()).filter(|length| !whole.contains(length)) {
            assert!(
                MemberMetadata::decode(&bytes[..length]).is_err(),
                "{length} of {}",
                bytes.len()
            );
        }
    }
}
