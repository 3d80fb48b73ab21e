//! Who may make which call.
//!
//! A role follows from the common name of a certificate. Hosts thus need no list of names, which
//! could differ between them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::protocol::{Call, Contents};

const OPERATOR_PREFIX: &str = "jangada-operator-";
const HOST_PREFIX: &str = "jangada-host-";

/// What the holder of a certificate may do. Each role includes those before it. Without TLS,
/// everyone has every role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessRole {
    /// Creates and lists shards, proposes, queries and reads the health. Every certificate from the
    /// trusted authorities has this role.
    Client,
    /// Also deletes, backs up and restores shards, manages hosts and starts a forced recovery. The
    /// common name begins with `jangada-operator-`.
    Operator,
    /// Also sends the steps of a forced recovery, and forwards the requests of others. The common
    /// name begins with `jangada-host-`.
    Host,
}

impl AccessRole {
    /// The role of a certificate with this common name.
    pub(crate) fn of(common_name: Option<&str>) -> AccessRole {
        match common_name {
            Some(name) if name.starts_with(HOST_PREFIX) => AccessRole::Host,
            Some(name) if name.starts_with(OPERATOR_PREFIX) => AccessRole::Operator,
            _ => AccessRole::Client,
        }
    }

    /// What the common name of a certificate with this role begins with.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            AccessRole::Client => "",
            AccessRole::Operator => OPERATOR_PREFIX,
            AccessRole::Host => HOST_PREFIX,
        }
    }

    /// Fails with [`Error::Denied`] unless this role may make the call.
    pub(crate) fn authorize(self, call: &Call) -> Result<(), Error> {
        let needed = AccessRole::needed_for(call);
        if !self.includes(needed) {
            return Err(Error::Denied(needed));
        }
        Ok(())
    }

    /// Whether this role may do all that `other` may. The variants are declared in rising order.
    fn includes(self, other: AccessRole) -> bool {
        self >= other
    }

    /// The lowest role that may make the call. Each call is named, so that a new one must be given
    /// a role.
    fn needed_for(call: &Call) -> AccessRole {
        match call {
            // Using shards, and the steps that create an empty one (`Reserve` to `Publish`).
            // `Found` starts a range of the new shard.
            Call::Locate(..)
            | Call::OpenSession(_)
            | Call::Propose(..)
            | Call::Query(..)
            | Call::Wait(..)
            | Call::Find(_)
            | Call::List
            | Call::Reserve(_)
            | Call::Renew(_)
            | Call::Found(_, Contents::Empty(_))
            | Call::Publish(_)
            | Call::Health => AccessRole::Client,
            // Deleting, backing up (`Export`, `Download`) or restoring a shard (`Upload`, and
            // `Found` with a backup), and managing the hosts.
            Call::Delete(..)
            | Call::Export(_)
            | Call::Download(..)
            | Call::Upload(..)
            | Call::Found(_, Contents::Backup(..))
            | Call::AddHost(..)
            | Call::Drain(_)
            | Call::Undrain(_)
            | Call::RemoveHost(_)
            | Call::ReserveRestore(_)
            | Call::ForceRanges(_)
            | Call::ForceRangesWith(..) => AccessRole::Operator,
            // What hosts ask of each other, for the health and for a forced recovery.
            Call::Replicas
            | Call::Inventory(_)
            | Call::Announce(..)
            | Call::Steps(_)
            | Call::ForceDirectory(_) => AccessRole::Host,
        }
    }
}

impl fmt::Display for AccessRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AccessRole::Client => "client",
            AccessRole::Operator => "operator",
            AccessRole::Host => "host",
        })
    }
}
