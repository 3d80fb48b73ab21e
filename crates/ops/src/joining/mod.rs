//! Members that join by themselves (`docs/adr/032-joining.md`).
//!
//! An orchestrator starts every server with the same flags each time, so those flags cannot say
//! whether a cluster is to be founded, joined or repaired. They only *declare* its members. A
//! server without data is a *newcomer*, which does nothing but wait on its peer port. The leader
//! visits the declared servers that it is not connected to, and admits a newcomer as a new learner,
//! in place of any earlier member at that address (`reconcile.rs`). If all declared servers are
//! newcomers, the first founds a cluster of one, and then admits the others in the same way
//! (`founding.rs`).
//!
//! Invariants:
//! 1. A member ID is given to one process only. So a server that has lost its disk never returns
//!    under the ID whose votes and entries it has forgotten.
//! 2. A cluster is founded only if, at one moment, all declared servers were without data.
//! 3. A member is removed only if a newcomer has proven to be at its address, or if a majority of
//!    the voters no longer declares it. Absence alone never suffices.

mod founding;
mod reconcile;

use std::collections::BTreeSet;

pub use founding::{Obstacle, may_found};
pub use jangada::net::newcomer::{Admission, Newcomer, Occupant};
pub use reconcile::reconciler;
use serde::{Deserialize, Serialize};

use crate::membership::Member;

/// A server that is meant to be a member.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Declared {
    /// Its name.
    pub name: String,
    /// Its peer URLs; at least one.
    pub peer_urls: Vec<String>,
}

impl Declared {
    /// Whether `member` runs or ran on this server. Either name or address suffices, so that a
    /// member which is renamed or moves is not taken for one that has left.
    fn is(&self, member: &Member) -> bool {
        self.name == member.name || self.has_one_of(&member.peer_urls)
    }

    fn has_one_of(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }
}

/// All servers that are meant to be members, ordered by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Declaration(pub BTreeSet<Declared>);

impl Declaration {
    /// A hash by which two servers compare their declarations.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.encode());
        u64::from_le_bytes(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// The server of this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Declared> {
        self.0.iter().find(|server| server.name == name)
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a declaration holds only text")
    }
}

/// What a server knows of the declared servers, and how it reaches them: by TCP, or in the
/// simulator.
pub trait Site {
    /// The servers that this one declares now.
    fn declaration(&self) -> Declaration;

    /// Finds out who runs on `server`, and offers a newcomer the `admission`, if there is one.
    /// Completes within seconds.
    ///
    /// # Errors
    /// Why there is no answer that counts, as a phrase for the log.
    fn visit(
        &self,
        server: &Declared,
        admission: Option<Admission>,
    ) -> impl Future<Output = Result<Occupant, String>>;
}
