//! Who the other members are, and what this member knows about each of them.
//!
//! | module | concern |
//! |---|---|
//! | `connections` | which peers are connected, and answer |
//! | `identities` | whether a peer still has the data directory with which it was first met |
//! | `recovery`, `running_count` | whether this member's own disk is an older image |
//! | `membership` | changes of the configuration, and this member's removal |
//! | `version` | the cluster version, which all members support |

pub(super) mod connections;
pub(super) mod identities;
pub(super) mod membership;
pub(super) mod recovery;
pub(super) mod running_count;
pub(super) mod version;
