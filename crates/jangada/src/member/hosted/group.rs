//! The names of groups and of their members, and what a host tells a hosted member.
//!
//! A *host* is one process with one data directory. Every host is a member of the *root group*, and
//! its member ID there is its *host ID*. All other groups are *hosted groups*.
//!
//! A member that leaves a host and later returns to it has forgotten its votes and entries, so it
//! must be another member. The ID of a hosted member therefore consists of a *generation* and the
//! host ID, and each new member gets a generation above that of all earlier ones in its group.

use std::str::FromStr;
use std::sync::Arc;

use jangada_raft::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use super::budgets::Budgets;
use crate::machine::applied_state::GENERATION_SHIFT;

pub use crate::machine::applied_state::generation_of;
pub use jangada_entry::SPLIT_COMMAND_BYTES_MAX;

/// Identifies a group. Its text form has 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct GroupId(pub u64);

impl GroupId {
    /// The root group, of which every host is a member.
    pub const ROOT: GroupId = GroupId(0);

    /// The lowest ID that the library draws automatically, in `create`, `restore` and `split`.
    /// Lower ones are for [`Groups::create_as`](crate::Groups::create_as).
    pub const DRAWN_MIN: GroupId = GroupId(1 << 63);
}

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A text is not a [`GroupId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid group ID; write it as 16 hexadecimal digits")]
pub struct ParseGroupIdError;

impl FromStr for GroupId {
    type Err = ParseGroupIdError;

    fn from_str(text: &str) -> Result<GroupId, ParseGroupIdError> {
        if text.len() != 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseGroupIdError);
        }
        u64::from_str_radix(text, 16).map(GroupId).map_err(|_| ParseGroupIdError)
    }
}

/// One member of one group on this host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Place {
    /// The group.
    pub group: GroupId,
    /// The member's ID in that group.
    pub member: NodeId,
}

/// The highest ID of a host that has hosted groups, since it must fit into half a member ID.
pub const HOST_ID_MAX: NodeId = NodeId(u32::MAX as u64);

/// The ID of a hosted member.
///
/// # Panics
/// If `host` is above [`HOST_ID_MAX`].
#[must_use]
pub fn member_id(generation: u32, host: NodeId) -> NodeId {
    assert!(host <= HOST_ID_MAX, "a host with groups has an ID of 32 bits");
    NodeId(u64::from(generation) << GENERATION_SHIFT | host.0)
}

/// The host of a hosted member.
#[must_use]
pub fn host_of(member: NodeId) -> NodeId {
    NodeId(member.0 & HOST_ID_MAX.0)
}

/// Whether `later` has taken the place of `earlier` on their host.
pub(in crate::member) fn is_replaced(earlier: NodeId, later: NodeId) -> bool {
    host_of(earlier) == host_of(later) && earlier < later
}

/// What a hosted member needs from its host: see [`Member::hosted`](crate::member::Member::hosted).
#[derive(Clone, Debug)]
pub struct Hosting {
    /// The budgets that all hosted members of the host share.
    pub budgets: Arc<Budgets>,
    /// The [results](crate::member::Member::ping_results) of the host's root member.
    pub ping_results: Arc<crate::member::PingResults>,
    /// The log's last index when this member last ended a recovery; 0 if it never has.
    pub recovered_at: Index,
}

/// An event from a host with several groups. The root member ignores all but
/// [`GroupEvent::Persist`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum GroupEvent {
    /// A peer's host has reported which versions it supports.
    PeerLevel {
        /// The peer's member ID.
        peer: NodeId,
        /// The encoded [`Versions`](crate::raw::Versions) of the hosted state machine there.
        level: u16,
    },
    /// The pulses of this peer's host have stopped.
    PeerSilent(NodeId),
    /// They have resumed.
    PeerHeard(NodeId),
    /// All hosts have supported these encoded versions. The group rises no higher.
    AgreedLevel(u16),
    /// The root group has found that the host's disk is an older image. The member recovers.
    DiskRolledBack {
        /// The host that knows a later state of this one.
        reporter: NodeId,
    },
    /// The shared log needs space. The member saves or persists its state, and purges its log.
    Persist,
    /// This group, which a split has created, has committed an entry. The member of the old group
    /// may drop the new group's half of the state.
    SplitEstablished(GroupId),
    /// The old group's member on this host leads, so this member of a split's new group should
    /// campaign as soon as it can.
    CampaignSoon,
    /// Proposes a change. Only a leader can append it, so a follower forwards it. Nothing reports
    /// whether it is lost, but it is safe to repeat, and the status shows its result.
    Propose(GroupChange),
}

/// A change of a hosted group as a whole.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum GroupChange {
    /// Ends the group. Each member stops when it applies the entry.
    Delete,
    /// Forks the group into two.
    Split {
        /// The group's [`changed_at`](crate::driver::AppliedState::changed_at) when the split was
        /// prepared. The entry has no effect if the group has changed since.
        based_on: Index,
        /// The group to create.
        new_group: GroupId,
        /// The command that the old group applies next, of at most [`SPLIT_COMMAND_BYTES_MAX`].
        left: bytes::Bytes,
        /// The command that the new group applies first, of at most [`SPLIT_COMMAND_BYTES_MAX`].
        right: bytes::Bytes,
        /// The version of the encoding of both commands.
        version: u16,
    },
}

/// A split for whose new group a member of the old group waits: see
/// [`Member::awaited_split`](crate::member::Member::awaited_split).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AwaitedSplit {
    /// The new group.
    pub new_group: GroupId,
    /// The index of the split entry.
    pub index: Index,
    /// The term of the split entry.
    pub term: Term,
    /// Whether the waiting member leads the old group.
    pub leads: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_id_holds_its_generation_and_its_host() {
        for (generation, host) in [(1, NodeId(7)), (u32::MAX, HOST_ID_MAX)] {
            let member = member_id(generation, host);
            assert_eq!((generation_of(member), host_of(member)), (generation, host));
        }
    }

    #[test]
    fn a_group_id_is_written_and_parsed_as_16_hexadecimal_digits() {
        assert_eq!(GroupId(0xab).to_string(), "00000000000000ab");
        assert_eq!("00000000000000ab".parse(), Ok(GroupId(0xab)));
        for text in ["", "ab", "+0000000000000ab", "0000000000000xab"] {
            assert_eq!(text.parse::<GroupId>(), Err(ParseGroupIdError));
        }
    }
}
