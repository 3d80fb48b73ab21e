//! What the applied state of a hosted group records about changes of the group as a whole.
//!
//! | bytes | field, little-endian |
//! |---|---|
//! | 1 | flags: bit 0, deleted; bit 1, there is a last split; bit 2, that split is pending |
//! | 8 | the index of the last configuration or split |
//! | 24 | with bit 1: the split's `based_on`, its index, and the new group |
//! | 12.. | with bit 2: the old group (8), a length (4), and the payload of the split entry |

use bytes::{BufMut, Bytes};
use jangada_entry::Split;
use jangada_raft::Index;

const DELETED: u8 = 1;
const HAS_SPLIT: u8 = 2;
const PENDING: u8 = 4;

/// The changes of a hosted group as of an applied entry. The new group of a split inherits them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupHistory {
    pub(crate) changed_at: Index,
    pub(crate) last_split: Option<LastSplit>,
    /// Set only together with `last_split`, and for the same split.
    pub(crate) pending_split: Option<PendingSplit>,
    pub(crate) is_deleted: bool,
}

/// The last split that has taken effect in a group, or that has created it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastSplit {
    /// The change on which the split was based.
    pub based_on: Index,
    /// The index of the split entry.
    pub index: Index,
    /// The group that the split has created.
    pub new_group: u64,
}

/// A split whose entry is the last applied one. The state is still whole, and it is the same in
/// both groups. Each drops the other's half in its next batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingSplit {
    /// The group whose log holds the split entry.
    pub old_group: u64,
    /// The group that the split creates.
    pub new_group: u64,
    /// The index of the split entry.
    pub index: Index,
    /// The payload of the split entry, which is known to be valid.
    payload: Bytes,
}

impl PendingSplit {
    /// The command that `group` applies before its next entry, and the version of its encoding.
    pub(crate) fn command_of(&self, group: u64) -> (&[u8], u16) {
        let split = Split::decode(&self.payload).expect("a pending split was decoded before");
        (if group == self.new_group { split.right } else { split.left }, split.version)
    }
}

impl GroupHistory {
    /// The history once the split entry at `index` of `old_group` has taken effect; `None` if its
    /// payload is invalid.
    pub(crate) fn of_split(old_group: u64, index: Index, payload: &[u8]) -> Option<GroupHistory> {
        let Split { based_on, new_group, .. } = Split::decode(payload)?;
        // A slice of the entry would keep the buffer of a whole message alive.
        let payload = Bytes::copy_from_slice(payload);
        Some(GroupHistory {
            changed_at: index,
            last_split: Some(LastSplit { based_on, index, new_group }),
            pending_split: Some(PendingSplit { old_group, new_group, index, payload }),
            is_deleted: false,
        })
    }

    /// The length of the encoding.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let pending = self.pending_split.as_ref().map_or(0, |split| 12 + split.payload.len());
        9 + self.last_split.map_or(0, |_| 24) + pending
    }

    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        bytes.put_u8(
            flag(self.is_deleted, DELETED)
                | flag(self.last_split.is_some(), HAS_SPLIT)
                | flag(self.pending_split.is_some(), PENDING),
        );
        bytes.put_u64_le(self.changed_at.0);
        if let Some(LastSplit { based_on, index, new_group }) = self.last_split {
            [based_on.0, index.0, new_group].into_iter().for_each(|word| bytes.put_u64_le(word));
        }
        if let Some(PendingSplit { old_group, payload, .. }) = &self.pending_split {
            bytes.put_u64_le(*old_group);
            bytes.put_u32_le(u32::try_from(payload.len()).expect("a split's size is limited"));
            bytes.put_slice(payload);
        }
    }

    /// Takes a history off the front of `bytes`; `None` if it is truncated or inconsistent.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<GroupHistory> {
        let [flags] = take(bytes)?;
        if flags & !(DELETED | HAS_SPLIT | PENDING) != 0 {
            return None;
        }
        let word = |bytes: &mut &[u8]| take(bytes).map(u64::from_le_bytes);
        let changed_at = Index(word(bytes)?);
        let is_deleted = flags & DELETED != 0;
        let mut history = GroupHistory { changed_at, is_deleted, ..GroupHistory::default() };
        if flags & HAS_SPLIT != 0 {
            let (based_on, index) = (Index(word(bytes)?), Index(word(bytes)?));
            history.last_split = Some(LastSplit { based_on, index, new_group: word(bytes)? });
        }
        if flags & PENDING == 0 {
            return Some(history);
        }
        let old_group = word(bytes)?;
        let length = usize::try_from(u32::from_le_bytes(take(bytes)?)).ok()?;
        let pending = GroupHistory::of_split(old_group, changed_at, bytes.split_off(..length)?)?;
        (!is_deleted && pending.last_split == history.last_split).then_some(pending)
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_decodes_to_itself_and_not_if_it_is_truncated() {
        let split = Split { based_on: Index(3), new_group: 9, version: 2, left: b"l", right: b"r" };
        let payload = split.encode().expect("it is small");
        let pending = GroupHistory::of_split(7, Index(5), &payload).expect("it is valid");
        let sides =
            pending.pending_split.as_ref().map(|split| [split.command_of(7), split.command_of(9)]);
        assert_eq!(sides, Some([(&b"l"[..], 2), (&b"r"[..], 2)]));
        let deleted = GroupHistory { pending_split: None, is_deleted: true, ..pending.clone() };
        for history in [GroupHistory::default(), pending, deleted] {
            let mut bytes = Vec::new();
            history.encode(&mut bytes);
            assert_eq!(bytes.len(), history.encoded_bytes());
            assert_eq!(GroupHistory::decode(&mut &bytes[..]), Some(history));
            assert!((0..bytes.len()).all(|end| GroupHistory::decode(&mut &bytes[..end]).is_none()));
        }
    }
}
