//! The payload of entries of type [`crate::EntryType::Split`]. `docs/internals/log-format.md`
//! describes the layout.

use jangada_raft::Index;

/// The most bytes of each command of a split. That is room for a long key, yet both commands fit
/// into the applied state, which holds them while the split is pending.
pub const SPLIT_COMMAND_BYTES_MAX: usize = 16 << 10;

/// Forks a group into two. Each side then applies one command, which drops the other side's half of
/// the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Split<'a> {
    /// The index of the group's last configuration or split when this split was prepared. The entry
    /// has no effect if there has been another since.
    pub based_on: Index,
    /// The group to create.
    pub new_group: u64,
    /// The version of the encoding of both commands.
    pub version: u16,
    /// The command of the old group.
    pub left: &'a [u8],
    /// The command of the new group.
    pub right: &'a [u8],
}

impl<'a> Split<'a> {
    /// Encodes the payload; `None` if a command exceeds [`SPLIT_COMMAND_BYTES_MAX`].
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let left_bytes = u16::try_from(self.left.len()).ok().filter(|_| self.fits())?;
        let (based_on, new_group) = (self.based_on.0.to_le_bytes(), self.new_group.to_le_bytes());
        let (version, left_bytes) = (self.version.to_le_bytes(), left_bytes.to_le_bytes());
        Some([&based_on[..], &new_group, &version, &left_bytes, self.left, self.right].concat())
    }

    /// Decodes a payload; `None` if it is truncated, or a command is too long.
    #[must_use]
    pub fn decode(payload: &'a [u8]) -> Option<Split<'a>> {
        let (based_on, rest) = payload.split_first_chunk()?;
        let (new_group, rest) = rest.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (left_bytes, rest) = rest.split_first_chunk()?;
        let (left, right) = rest.split_at_checked(u16::from_le_bytes(*left_bytes).into())?;
        let split = Split {
            based_on: Index(u64::from_le_bytes(*based_on)),
            new_group: u64::from_le_bytes(*new_group),
            version: u16::from_le_bytes(*version),
            left,
            right,
        };
        split.fits().then_some(split)
    }

    fn fits(&self) -> bool {
        self.left.len().max(self.right.len()) <= SPLIT_COMMAND_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPLIT: Split<'_> =
        Split { based_on: Index(7), new_group: u64::MAX, version: 2, left: b"left", right: b"" };

    #[test]
    fn an_encoded_split_decodes_to_itself() {
        for split in [SPLIT, Split { left: b"", right: b"right", ..SPLIT }] {
            assert_eq!(Split::decode(&split.encode().expect("it is small")), Some(split));
        }
    }

    #[test]
    fn truncated_and_oversized_splits_are_rejected() {
        let payload = SPLIT.encode().expect("it is small");
        assert!((0..payload.len()).all(|length| Split::decode(&payload[..length]).is_none()));
        let long = vec![0; SPLIT_COMMAND_BYTES_MAX + 1];
        assert_eq!(Split { right: &long, ..SPLIT }.encode(), None);
        assert_eq!(Split::decode(&[payload, long].concat()), None);
    }
}
