//! Membership changes by clients, with etcd's checks.
//!
//! Joint consensus (§6) guarantees safety. These checks only prevent the loss of a quorum.
//!
//! Invariants:
//! 1. An accepted change names members that exist, or IDs and URLs that do not exist yet.
//! 2. The last voter is never removed, whatever the settings.
//! 3. Clients see a new voter that is still catching up (thesis §4.2.1) as a voter.
//! 4. After an accepted change, the connected voters are a quorum, except when a single voter gets
//!    its second, or with `--strict-reconfig-check=false`.

mod ask;
mod checks;
mod connectivity;

pub use ask::members_of;
pub(crate) use ask::{is_learner, steps, without_promotion};
pub(crate) use checks::keeps_quorum;
pub use checks::{Rules, check};
pub(crate) use connectivity::Connectivity;

/// How long a member must have been connected to count as healthy, as in etcd. A quorum must not
/// depend on a member with an unstable connection.
const HEALTHY_AFTER: std::time::Duration = std::time::Duration::from_secs(5);

/// A change of the membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Add a member.
    Add {
        /// A never-used ID.
        id: u64,
        /// Its peer URLs.
        peer_urls: Vec<String>,
        /// Its role.
        role: NewRole,
    },
    /// Remove a member for good.
    Remove {
        /// The member's ID.
        id: u64,
    },
    /// Change a member's peer URLs.
    Update {
        /// The member's ID.
        id: u64,
        /// Its new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Promote a learner to a voter.
    Promote {
        /// The learner's ID.
        id: u64,
    },
}

/// The role of a new member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewRole {
    /// Receives the log and does not vote.
    Learner,
    /// Votes as soon as it has caught up with the log (thesis §4.2.1).
    Voter,
    /// Votes at once. Until it has caught up, the cluster may lack a quorum.
    VoterAtOnce,
}

/// A member, as clients see it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// Its name; empty until published.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
    /// Its client URLs; empty until published.
    pub client_urls: Vec<String>,
    /// Whether it is a learner.
    pub is_learner: bool,
    /// The queried member's connection to it.
    pub connection: Connection,
}

/// State of a connection between two members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Connection {
    /// Not connected.
    #[default]
    None,
    /// Connected for less than five seconds.
    Fresh,
    /// Connected for longer, or the member itself.
    Lasting,
}
