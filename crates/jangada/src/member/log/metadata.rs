//! The member's private metadata, which its log stores.
//!
//! | bytes | content |
//! |---|---|
//! | 0..2 | version: 2, or 3 with a replay mark or a divergence |
//! | 2..4 | flags: bit 0, the member is quarantined; bit 1, it is rolled back; bits 2 to 4, the cause of a divergence, from 1 |
//! | 4..8 | the boot count that the next start must exceed |
//! | 8..32 | the quarantine: index, own hash, hash of the majority; else zeros |
//! | 32..34 | the number of starts that follow |
//! | 34.. | the newest start of each peer, in order: member ID (8), boot count (4), boot ID (8) |
//! | then, in version 3 | the replay mark: index, term, hash; its state: index, digest, level (2); the index of the divergence; else zeros |
//! | then | the incarnation of each peer, in order: member ID (8), incarnation (8) |

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jangada_net::handshake::Boot;
use jangada_raft::{Index, LogId, NodeId, Term};

use crate::machine::applied_state::{MetadataError, PeerIncarnations, version_of};

const VERSION: u16 = 2;

/// The version with a [`ReplayMark`] and a [`Divergence`]. It needs cluster version 3.
const MARKED_VERSION: u16 = 3;

/// The position of the cause of a divergence within the flags.
const CAUSE_SHIFT: u16 = 2;

/// The flag for a quarantined member.
const QUARANTINED: u16 = 1;
/// The flag for a member whose disk is an older image.
const ROLLED_BACK: u16 = 2;

/// The bytes before the peers' starts.
const HEAD_BYTES: usize = 34;
/// The bytes of one peer's start.
const BOOT_BYTES: usize = 20;
/// The bytes of the replay mark and the index of a divergence.
const MARK_BYTES: usize = 50;
/// The bytes of marked metadata with four peers.
const TYPICAL_BYTES: usize = 228;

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

/// The running hash that a member had at an entry. Its next start checks its replay against it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReplayMark {
    /// The entry.
    pub log_id: LogId,
    /// The running hash as of that entry.
    pub hash: u64,
    /// The last digest of the whole state, up to that entry.
    pub state: Option<StateMark>,
}

/// The digest that a member's state had after an entry. It covers effects that no reply shows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct StateMark {
    /// The entry.
    pub index: Index,
    /// The digest.
    pub digest: u64,
    /// The encoded versions of the program. Another program may have other fields.
    pub level: u16,
}

/// Why a member serves nothing, although no majority has found its state to be wrong.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Divergence {
    /// The entry at which the difference was found.
    pub index: Index,
    /// What differs.
    pub cause: DivergenceCause,
}

/// What differs in a [`Divergence`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum DivergenceCause {
    /// The member has applied entries again after a restart, with other replies than before.
    Replay = 1,
    /// The members' replies, and no majority agrees.
    Replies = 2,
    /// The members' states, and no majority agrees.
    States = 3,
    /// The member has applied entries again after a restart, with the same replies as before but
    /// another state.
    ReplayedState = 4,
}

impl DivergenceCause {
    const ALL: [Self; 4] = [Self::Replay, Self::Replies, Self::States, Self::ReplayedState];

    /// Whether the member differs from its own earlier run.
    pub(in crate::member) fn is_replay(self) -> bool {
        matches!(self, Self::Replay | Self::ReplayedState)
    }
}

/// A member's private metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberMetadata {
    /// The incarnation IDs of its peers.
    pub peer_incarnations: PeerIncarnations,
    /// The quarantine, which survives a restart.
    pub quarantine: Option<Quarantine>,
    /// Whether the disk was recognised as an older image, and the member has not recovered yet.
    pub is_rolled_back: bool,
    /// The highest boot count that the member has reached while it ran, if it has raised the count.
    /// The next start must exceed it.
    pub boots_min: u32,
    /// The newest start of each peer.
    pub peer_boots: BTreeMap<NodeId, Boot>,
    /// The running hash at the last command that the member has applied, or shortly before.
    pub replay_mark: Option<ReplayMark>,
    /// The divergence, which survives a restart.
    pub divergence: Option<Divergence>,
}

impl MemberMetadata {
    /// Encodes the metadata.
    ///
    /// # Panics
    /// If it holds the starts of more than 65,535 peers.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let flag = |is_set: bool, bit: u16| if is_set { bit } else { 0 };
        let flags =
            flag(self.quarantine.is_some(), QUARANTINED) | flag(self.is_rolled_back, ROLLED_BACK);
        let cause = self.divergence.map_or(0, |divergence| divergence.cause as u16);
        let is_marked = self.replay_mark.is_some() || self.divergence.is_some();
        let mut bytes = BytesMut::with_capacity(TYPICAL_BYTES);
        bytes.put_u16_le(if is_marked { MARKED_VERSION } else { VERSION });
        bytes.put_u16_le(flags | cause << CAUSE_SHIFT);
        bytes.put_u32_le(self.boots_min);
        let quarantine = self
            .quarantine
            .map_or([0; 3], |quarantine| [quarantine.index.0, quarantine.own, quarantine.others]);
        quarantine.into_iter().for_each(|word| bytes.put_u64_le(word));
        bytes.put_u16_le(u16::try_from(self.peer_boots.len()).expect("a member has few peers"));
        for (peer, boot) in &self.peer_boots {
            bytes.put_u64_le(peer.0);
            bytes.put_u32_le(boot.count);
            bytes.put_u64_le(boot.boot_id);
        }
        if is_marked {
            let mark = self.replay_mark.map_or([0; 3], |ReplayMark { log_id, hash, .. }| {
                [log_id.index.0, log_id.term.0, hash]
            });
            mark.into_iter().for_each(|word| bytes.put_u64_le(word));
            let state = self.replay_mark.and_then(|mark| mark.state).unwrap_or_default();
            bytes.put_u64_le(state.index.0);
            bytes.put_u64_le(state.digest);
            bytes.put_u16_le(state.level);
            bytes.put_u64_le(self.divergence.map_or(0, |divergence| divergence.index.0));
        }
        bytes.extend_from_slice(&self.peer_incarnations.encode());
        bytes.freeze()
    }

    /// Decodes metadata. Empty input yields the default.
    ///
    /// # Errors
    /// If the bytes are malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<MemberMetadata, MetadataError> {
        if bytes.is_empty() {
            return Ok(MemberMetadata::default());
        }
        let (version, _) = version_of(bytes)?;
        if version != VERSION && version != MARKED_VERSION {
            return Err(MetadataError::Version(version));
        }
        let truncated = MetadataError::Length(bytes.len());
        let (mut head, rest) = bytes.split_at_checked(HEAD_BYTES).ok_or(truncated)?;
        head.advance(2);
        let (flags, boots_min) = (head.get_u16_le(), head.get_u32_le());
        let (index, own, others) = (Index(head.get_u64_le()), head.get_u64_le(), head.get_u64_le());
        let split = rest.split_at_checked(usize::from(head.get_u16_le()) * BOOT_BYTES);
        let (mut boots, rest) = split.ok_or(truncated)?;
        let (mut mark, incarnations) = match version {
            MARKED_VERSION => rest.split_at_checked(MARK_BYTES).ok_or(truncated)?,
            _ => (&[0; MARK_BYTES][..], rest),
        };
        let log_id = LogId { index: Index(mark.get_u64_le()), term: Term(mark.get_u64_le()) };
        let hash = mark.get_u64_le();
        let (digested, digest) = (Index(mark.get_u64_le()), mark.get_u64_le());
        let state = StateMark { index: digested, digest, level: mark.get_u16_le() };
        let state = (digested > Index(0)).then_some(state);
        let diverged_at = Index(mark.get_u64_le());
        let is_flagged = |cause: &DivergenceCause| *cause as u16 == flags >> CAUSE_SHIFT;
        let cause = DivergenceCause::ALL.into_iter().find(is_flagged);

        let mut peer_boots = BTreeMap::new();
        while boots.has_remaining() {
            let peer = NodeId(boots.get_u64_le());
            peer_boots
                .insert(peer, Boot { count: boots.get_u32_le(), boot_id: boots.get_u64_le() });
        }
        let metadata = MemberMetadata {
            peer_incarnations: PeerIncarnations::decode(incarnations)?,
            quarantine: (flags & QUARANTINED != 0).then_some(Quarantine { index, own, others }),
            is_rolled_back: flags & ROLLED_BACK != 0,
            boots_min,
            peer_boots,
            replay_mark: (log_id.index > Index(0)).then_some(ReplayMark { log_id, hash, state }),
            divergence: cause.map(|cause| Divergence { index: diverged_at, cause }),
        };
        // This rejects unknown flags, and peers that are out of order.
        if metadata.encode() == bytes { Ok(metadata) } else { Err(MetadataError::Encoding) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_metadata_decodes_to_itself() {
        let mut metadata = MemberMetadata::default();
        assert_eq!(MemberMetadata::decode(&[]), Ok(metadata.clone()));
        for _ in 0..2 {
            assert_eq!(MemberMetadata::decode(&metadata.encode()), Ok(metadata.clone()));
            metadata.peer_incarnations.insert(NodeId(7), 99);
            assert_eq!(MemberMetadata::decode(&metadata.encode()), Ok(metadata.clone()));
            metadata.peer_boots.insert(NodeId(7), Boot { count: 3, boot_id: u64::MAX });
            (metadata.is_rolled_back, metadata.boots_min) = (true, 4);
            assert_eq!(MemberMetadata::decode(&metadata.encode()), Ok(metadata.clone()));
            metadata = MemberMetadata::default();
            metadata.quarantine = Some(Quarantine { index: Index(5), own: 6, others: u64::MAX });
        }
    }

    #[test]
    fn only_a_mark_or_a_divergence_needs_version_3() {
        let log_id = LogId { index: Index(9), term: Term(2) };
        let mut metadata = MemberMetadata::default();
        metadata.peer_incarnations.insert(NodeId(7), 99);
        let mark = |state| Some(ReplayMark { log_id, hash: 5, state });
        let state = StateMark { index: Index(7), digest: 6, level: 3 };
        for replay_mark in [None, mark(None), mark(Some(state))] {
            let causes = DivergenceCause::ALL.map(|cause| Divergence { index: Index(8), cause });
            for divergence in causes.map(Some).into_iter().chain([None]) {
                let metadata = MemberMetadata { replay_mark, divergence, ..metadata.clone() };
                let bytes = metadata.encode();
                assert_eq!(bytes[0] == 3, replay_mark.is_some() || divergence.is_some());
                assert_eq!(MemberMetadata::decode(&bytes), Ok(metadata));
            }
        }
    }

    #[test]
    fn metadata_of_an_unknown_version_is_rejected() {
        assert_eq!(MemberMetadata::decode(&[4, 0]), Err(MetadataError::Version(4)));
    }

    #[test]
    fn truncated_metadata_is_rejected() {
        let quarantine = Some(Quarantine { index: Index(5), own: 6, others: 7 });
        let mut metadata = MemberMetadata { quarantine, ..MemberMetadata::default() };
        metadata.peer_incarnations.insert(NodeId(7), 99);
        metadata.peer_boots.insert(NodeId(7), Boot { count: 3, boot_id: 4 });
        let bytes = metadata.encode();
        let whole = [HEAD_BYTES + BOOT_BYTES, bytes.len()];
        for length in (1..=bytes.len()).filter(|length| !whole.contains(length)) {
            assert!(
                MemberMetadata::decode(&bytes[..length]).is_err(),
                "{length} of {}",
                bytes.len()
            );
        }
    }
}
