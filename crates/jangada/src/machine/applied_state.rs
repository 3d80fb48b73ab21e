//! The state that the member keeps about the cluster, apart from the application's.
//!
//! The state machine stores [`AppliedState`] with every batch, and snapshots carry it.
//! [`PeerIncarnations`] stays in this member's log.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::{ConfigurationError, decode_configuration, encode_configuration};
use jangada_raft::{Configuration, Index, LogId, NodeId, Term};

use crate::machine::group_history::{GroupHistory, LastSplit, PendingSplit};
use crate::machine::versions::Versions;

/// The version of the encoding of [`AppliedState`].
const RECORD_VERSION: u16 = 2;

/// The version of an encoding in which a [`GroupHistory`] precedes the membership.
const HOSTED_RECORD_VERSION: u16 = 3;

/// The position of the generation within the ID of a hosted member.
pub(crate) const GENERATION_SHIFT: u32 = 32;

/// The bytes of the four words that follow the version: index, term, time and hash.
const RECORD_BYTES: usize = 32;

/// Limits the removed members that are remembered, since the list is stored with every batch. The
/// handshake no longer rejects older ones, but they still have no vote.
pub const REMOVED_MAX: usize = 128;

/// What the member remembers of all applied entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppliedState {
    /// The last applied entry.
    pub applied: LogId,
    /// Its cluster time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The running hash of every entry's index, term and effect digest.
    pub hash: u64,
    /// The encoded [`Versions`] that every member supports; 0 until a leader has determined them.
    pub version: u16,
    /// The membership at that entry.
    pub membership: Arc<Membership>,
    /// The changes of a hosted group as a whole. `None` before the first, and in the root group.
    pub group: Option<Arc<GroupHistory>>,
}

/// The present and the removed members as of an applied entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    configuration: Configuration,
    removed: Vec<NodeId>,
    /// Both, as [`AppliedState`] encodes them.
    bytes: Bytes,
}

impl Default for Membership {
    fn default() -> Membership {
        Membership::new(Configuration::default())
    }
}

impl Membership {
    /// The membership of a cluster that has never removed a member.
    #[must_use]
    pub fn new(configuration: Configuration) -> Membership {
        Membership::of(configuration, Vec::new())
    }

    fn of(configuration: Configuration, removed: Vec<NodeId>) -> Membership {
        let payload = encode_configuration(&configuration);
        let mut bytes = BytesMut::with_capacity(6 + removed.len() * 8 + payload.len());
        bytes.put_u16_le(u16::try_from(removed.len()).expect("the length is within its limit"));
        removed.iter().for_each(|id| bytes.put_u64_le(id.0));
        bytes.put_slice(&payload);
        Membership { configuration, removed, bytes: bytes.freeze() }
    }

    /// The configuration as of that entry.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Former members, oldest first; at most [`REMOVED_MAX`].
    #[must_use]
    pub fn removed(&self) -> &[NodeId] {
        &self.removed
    }

    /// Whether the configuration lists the member in any role.
    #[must_use]
    pub fn lists(&self, member: NodeId) -> bool {
        members_of(&self.configuration).any(|listed| listed == member)
    }

    /// Whether no change of members is in progress, and all members vote.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let Configuration { outgoing, learners, pending_voters, .. } = &self.configuration;
        outgoing.is_empty() && learners.is_empty() && pending_voters.is_empty()
    }

    /// In a hosted group: the highest generation of all present and removed members, or 0. It never
    /// falls, because more members are remembered than a configuration can have.
    #[must_use]
    pub fn generation_max(&self) -> u32 {
        let all = members_of(&self.configuration).chain(self.removed.iter().copied());
        all.map(generation_of).max().unwrap_or(0)
    }

    /// In a hosted group: whether the member has been removed for good. Every later member gets a
    /// generation above [`Membership::generation_max`], so one that has none and is not listed
    /// never will be. That also holds for a member that [`Membership::removed`] has forgotten.
    #[must_use]
    pub fn has_removed(&self, member: NodeId) -> bool {
        !self.lists(member) && generation_of(member) <= self.generation_max()
    }

    /// The membership once `next` is applied. Members that `next` does not list count as removed.
    #[must_use]
    pub fn followed_by(&self, next: Configuration) -> Membership {
        let mut removed = self.removed.clone();
        for id in members_of(&self.configuration) {
            if !removed.contains(&id) {
                removed.push(id);
            }
        }
        removed.retain(|id| !members_of(&next).any(|member| member == *id));
        let old = removed.len().saturating_sub(REMOVED_MAX);
        removed.drain(..old);
        Membership::of(next, removed)
    }

    fn decode(bytes: &[u8]) -> Result<Membership, MetadataError> {
        let length = MetadataError::Length(bytes.len());
        let (count, rest) = bytes.split_first_chunk::<2>().ok_or(length)?;
        let count = usize::from(u16::from_le_bytes(*count));
        let (ids, payload) = rest.split_at_checked(count * 8).ok_or(length)?;
        if count > REMOVED_MAX {
            return Err(length);
        }
        let removed: Vec<NodeId> = (0..count).map(|at| NodeId(word(ids, at))).collect();
        let configuration = decode_configuration(payload).map_err(MetadataError::Configuration)?;
        let twice = removed.iter().enumerate().any(|(at, id)| removed[..at].contains(id));
        if twice || members_of(&configuration).any(|member| removed.contains(&member)) {
            return Err(MetadataError::Order);
        }
        Ok(Membership::of(configuration, removed))
    }
}

/// The generation of a hosted member.
#[must_use]
pub fn generation_of(member: NodeId) -> u32 {
    (member.0 >> GENERATION_SHIFT) as u32
}

/// All members that the configuration lists in any role. Some may occur twice.
pub(crate) fn members_of(configuration: &Configuration) -> impl Iterator<Item = NodeId> + '_ {
    let Configuration { voters, outgoing, learners, pending_voters, .. } = configuration;
    [voters, outgoing, learners, pending_voters].into_iter().flatten().copied()
}

/// Why stored metadata cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// An unsupported version.
    #[error(
        "the node's metadata has version {0}, which this program does not support; start a \
         program that is at least as new as the program that wrote it"
    )]
    Version(u16),
    /// It is truncated or too long.
    #[error("the node's metadata has an impossible length of {0} bytes")]
    Length(usize),
    /// Peers are duplicated or out of order.
    #[error("the node's metadata lists a peer twice, or peers out of order")]
    Order,
    /// It holds values that no member writes.
    #[error("the node's metadata holds values that no member writes; it is corrupt")]
    Encoding,
    /// Its configuration cannot be decoded.
    #[error("in the node's metadata: {0}")]
    Configuration(#[source] ConfigurationError),
}

/// Hashes two words into one, by folding the halves of their product. The second factor is made
/// odd, because a zero would cancel the other one. The last XOR makes that lowest bit of `b` count.
pub(crate) fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x9e37_79b9_7f4a_7c15) * u128::from(b ^ 0xd1b5_4a32_d192_ed03 | 1);
    (product as u64) ^ ((product >> 64) as u64) ^ b
}

impl AppliedState {
    /// The versions that every member supports.
    #[must_use]
    pub fn versions(&self) -> Versions {
        Versions::decode(self.version)
    }

    /// In a hosted group: the index of the last configuration entry, or of the last split that has
    /// taken effect; 0 if there is none.
    #[must_use]
    pub fn changed_at(&self) -> Index {
        self.group.as_ref().map_or(Index(0), |group| group.changed_at)
    }

    /// The last split that has taken effect in this group, or that has created it.
    #[must_use]
    pub fn last_split(&self) -> Option<LastSplit> {
        self.group.as_ref()?.last_split
    }

    /// The split that the last applied entry has begun.
    #[must_use]
    pub fn pending_split(&self) -> Option<&PendingSplit> {
        self.group.as_ref()?.pending_split.as_ref()
    }

    /// Whether the last applied entry has deleted the group.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.is_deleted)
    }

    /// The history of a hosted group, in order to change it.
    pub(crate) fn group_mut(&mut self) -> &mut GroupHistory {
        Arc::make_mut(self.group.get_or_insert_default())
    }

    /// Advances the applied state by one entry, and chains the entry's log ID and effect digest
    /// into the running hash.
    pub fn chain(&mut self, log_id: LogId, time_ms: u64, digest: u64) {
        assert!(log_id.index == self.applied.index.next(), "entries are applied in order");
        self.applied = log_id;
        self.time_ms = time_ms;
        let name = mix(log_id.index.0, log_id.term.0.rotate_left(32));
        self.hash = mix(mix(self.hash, name), digest);
    }

    /// Encodes the applied state.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut head = [0; 2 + RECORD_BYTES + 2];
        let words = [self.applied.index.0, self.applied.term.0, self.time_ms, self.hash];
        let (version, group_bytes) = match &self.group {
            Some(group) => (HOSTED_RECORD_VERSION, group.encoded_bytes()),
            None => (RECORD_VERSION, 0),
        };
        head[..2].copy_from_slice(&version.to_le_bytes());
        for (place, word) in head[2..].as_chunks_mut().0.iter_mut().zip(words) {
            *place = word.to_le_bytes();
        }
        head[2 + RECORD_BYTES..].copy_from_slice(&self.version.to_le_bytes());
        let mut bytes = Vec::with_capacity(head.len() + group_bytes + self.membership.bytes.len());
        bytes.extend_from_slice(&head);
        if let Some(group) = &self.group {
            group.encode(&mut bytes);
        }
        bytes.extend_from_slice(&self.membership.bytes);
        bytes.into()
    }

    /// Decodes an applied state.
    ///
    /// # Errors
    /// The bytes are invalid or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<AppliedState, MetadataError> {
        let length = MetadataError::Length(bytes.len());
        let (version, body) = version_of(bytes)?;
        if version != RECORD_VERSION && version != HOSTED_RECORD_VERSION {
            return Err(MetadataError::Version(version));
        }
        let (body, rest) = body.split_at_checked(RECORD_BYTES).ok_or(length)?;
        let (level, mut rest) = rest.split_first_chunk::<2>().ok_or(length)?;
        let group = (version == HOSTED_RECORD_VERSION)
            .then(|| GroupHistory::decode(&mut rest).map(Arc::new).ok_or(MetadataError::Encoding))
            .transpose()?;
        Ok(AppliedState {
            applied: LogId { index: Index(word(body, 0)), term: Term(word(body, 1)) },
            time_ms: word(body, 2),
            hash: word(body, 3),
            version: u16::from_le_bytes(*level),
            membership: Arc::new(Membership::decode(rest)?),
            group,
        })
    }
}

/// Splits the version off the front of an encoding.
pub(crate) fn version_of(bytes: &[u8]) -> Result<(u16, &[u8]), MetadataError> {
    let (version, body) =
        bytes.split_first_chunk::<2>().ok_or(MetadataError::Length(bytes.len()))?;
    Ok((u16::from_le_bytes(*version), body))
}

fn word(body: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(body[at * 8..at * 8 + 8].try_into().expect("eight bytes"))
}

/// Each peer's first reported incarnation ID. A server that lost its disk reports another one, and
/// must not count: it has forgotten its votes and acknowledgements.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerIncarnations {
    by_peer: BTreeMap<NodeId, u64>,
}

impl PeerIncarnations {
    /// The incarnation ID that `peer` first reported.
    #[must_use]
    pub fn of(&self, peer: NodeId) -> Option<u64> {
        self.by_peer.get(&peer).copied()
    }

    /// Forgets removed peers.
    pub fn forget(&mut self, removed: &[NodeId]) {
        self.by_peer.retain(|peer, _| !removed.contains(peer));
    }

    /// Records the incarnation ID of a new peer.
    ///
    /// # Panics
    /// If the peer has reported a different incarnation.
    pub fn insert(&mut self, peer: NodeId, incarnation: u64) {
        let before = self.by_peer.insert(peer, incarnation);
        assert!(
            before.is_none_or(|expected| expected == incarnation),
            "a peer keeps its incarnation"
        );
    }

    /// All peers, ordered by member ID.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        self.by_peer.iter().map(|(peer, incarnation)| (*peer, *incarnation))
    }

    /// Encodes the incarnations, as the end of the member's metadata.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.by_peer.len() * 16);
        for (peer, incarnation) in &self.by_peer {
            bytes.put_u64_le(peer.0);
            bytes.put_u64_le(*incarnation);
        }
        bytes.freeze()
    }

    /// Decodes the incarnations, which must use all of `body`.
    pub(crate) fn decode(body: &[u8]) -> Result<PeerIncarnations, MetadataError> {
        if !body.len().is_multiple_of(16) {
            return Err(MetadataError::Length(body.len()));
        }
        let mut by_peer = BTreeMap::new();
        for at in 0..body.len() / 16 {
            let (peer, incarnation) = (NodeId(word(body, at * 2)), word(body, at * 2 + 1));
            if by_peer.last_key_value().is_some_and(|(before, _)| peer <= *before) {
                return Err(MetadataError::Order);
            }
            by_peer.insert(peer, incarnation);
        }
        Ok(PeerIncarnations { by_peer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_metadata_decodes_to_itself() {
        let mut applied_state = AppliedState::default();
        applied_state.chain(LogId { index: Index(1), term: Term(3) }, 1000, 42);
        assert_eq!(AppliedState::decode(&applied_state.encode()), Ok(applied_state.clone()));
        applied_state.version = 7;
        let two = Configuration::of_voters([NodeId(1), NodeId(2)]);
        let three = Membership::new(Configuration::of_voters([1, 2, 3].map(NodeId)));
        applied_state.membership = Arc::new(three.followed_by(two));
        assert_eq!(AppliedState::decode(&applied_state.encode()), Ok(applied_state.clone()));
        applied_state.group_mut().changed_at = Index(1);
        assert_eq!(AppliedState::decode(&applied_state.encode()), Ok(applied_state));
        let mut incarnations = PeerIncarnations::default();
        incarnations.insert(NodeId(7), 99);
        incarnations.insert(NodeId(2), 98);
        assert_eq!(PeerIncarnations::decode(&incarnations.encode()), Ok(incarnations));
        assert_eq!(PeerIncarnations::decode(&[]), Ok(PeerIncarnations::default()));
    }

    #[test]
    fn removed_members_are_remembered_and_can_return() {
        let of = |ids: &[u64]| Configuration::of_voters(ids.iter().copied().map(NodeId));
        let membership = Membership::new(of(&[1, 2, 3]));
        let joint = Configuration { outgoing: of(&[1, 2, 3]).voters, ..of(&[3, 4]) };
        let membership = membership.followed_by(joint);
        assert_eq!(membership.removed(), [], "a joint configuration removes no member");
        let membership = membership.followed_by(of(&[3, 4]));
        assert_eq!(membership.removed(), [NodeId(1), NodeId(2)]);
        assert_eq!(membership.followed_by(of(&[1, 3, 4])).removed(), [NodeId(2)]);
    }

    #[test]
    fn a_hosted_member_counts_as_removed_even_if_the_list_has_forgotten_it() {
        let member = |generation: u64| NodeId(generation << GENERATION_SHIFT | 7);
        let mut membership = Membership::default();
        assert!(!membership.has_removed(member(1)), "an empty member knows of no removal");
        for generation in 1..=200 {
            membership = membership.followed_by(Configuration::of_voters([member(generation)]));
        }
        assert!(!membership.removed().contains(&member(1)));
        let removed = [1, 199, 200, 201].map(|number| membership.has_removed(member(number)));
        assert_eq!((removed, membership.generation_max()), ([true, true, false, false], 200));
    }

    #[test]
    fn the_list_of_removed_members_is_bounded() {
        let mut membership = Membership::default();
        for id in 1..=2 * REMOVED_MAX as u64 {
            membership = membership.followed_by(Configuration::of_voters([NodeId(id)]));
        }
        let last = NodeId(2 * REMOVED_MAX as u64 - 1);
        assert_eq!((membership.removed().len(), membership.removed().last()), (128, Some(&last)));
    }

    #[test]
    fn unknown_versions_and_lengths_are_rejected() {
        assert_eq!(AppliedState::decode(&[9, 0]), Err(MetadataError::Version(9)));
        assert_eq!(AppliedState::decode(&[1]), Err(MetadataError::Length(1)));
        assert_eq!(AppliedState::decode(&[2, 0, 5]), Err(MetadataError::Length(3)));
        assert_eq!(PeerIncarnations::decode(&[1, 0, 5]), Err(MetadataError::Length(3)));
    }

    /// Otherwise the member cannot restart (store world, seed 10).
    #[test]
    fn a_member_of_two_lists_is_removed_once() {
        let before = Configuration {
            learners: vec![NodeId(4)],
            pending_voters: vec![NodeId(1), NodeId(4)],
            ..Configuration::of_voters([NodeId(1)])
        };
        let after = Membership::new(before).followed_by(Configuration::of_voters([NodeId(1)]));
        assert_eq!(after.removed(), [NodeId(4)]);
        assert_eq!(Membership::decode(&after.bytes), Ok(after));
    }

    #[test]
    fn a_peer_that_occurs_twice_is_rejected() {
        let mut incarnations = PeerIncarnations::default();
        incarnations.insert(NodeId(7), 99);
        let once = incarnations.encode();
        let twice = [&once[..], &once[..8], &98_u64.to_le_bytes()].concat();
        assert_eq!(PeerIncarnations::decode(&twice), Err(MetadataError::Order));
    }

    #[test]
    fn the_running_hash_depends_on_order_term_and_effects() {
        let run = |entries: &[(u64, u64)]| {
            let mut applied_state = AppliedState::default();
            for (at, (term, digest)) in entries.iter().enumerate() {
                let index = Index(at as u64 + 1);
                applied_state.chain(LogId { index, term: Term(*term) }, 0, *digest);
            }
            applied_state.hash
        };
        let base = run(&[(1, 5), (1, 6), (2, 7)]);
        assert_ne!(base, run(&[(1, 6), (1, 5), (2, 7)]));
        assert_ne!(base, run(&[(1, 5), (2, 6), (2, 7)]));
        assert_ne!(base, run(&[(1, 5), (1, 6), (2, 8)]));
        assert_ne!(base, run(&[(1, 0), (1, 6), (2, 7)]));
        assert_ne!(base, run(&[(1, 5), (1, 6), (2, 6)]), "the lowest bit counts");
    }
}
