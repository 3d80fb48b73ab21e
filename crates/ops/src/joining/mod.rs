//! Lets servers bootstrap, join and leave a cluster automatically (`docs/adr/032-joining.md`).
//!
//! An orchestrator starts every server with the same configuration each time, so the configuration
//! cannot say whether to bootstrap, join or repair a cluster. It only *declares* the servers. They
//! find out the rest by *visits*, in which both sides say what data they have (`visit_handler.rs`).
//!
//! A *server* is the program at a declared address. A *member* is the Raft identity, with its data,
//! that a server runs. A server that has lost its disk returns as another member.
//!
//! | a server | visits | and may |
//! |---|---|---|
//! | without data, a *newcomer* | all declared servers | bootstrap a cluster (`bootstrap.rs`) |
//! | whose flags list the initial members | nobody | let its member begin (`consent.rs`) |
//! | that was admitted | | restart before its log names the members (`start.rs`) |
//! | that leads | those without a connected member | admit a newcomer (`reconcile.rs`) |
//! | that is any member | the same | learn that it must not go on (`watch.rs`) |
//! | that is a learner without a leader | all declared servers | start over (`abandoned.rs`) |
//! | whose member has stopped | | set its data aside, and join again (`rejoin.rs`) |
//!
//! All of this reads time from a [`Runtime`] and reaches other servers through a
//! [`VisitTransport`], so the simulator runs it too. `jangada server` and the ZooKeeper server
//! differ only in their [`Policy`].
//!
//! Invariants:
//! 1. A member ID is given to one process only. So a server that has lost its disk never returns
//!    under the ID whose votes and entries it has forgotten.
//! 2. An empty cluster is bootstrapped only if, at one moment, all declared voters were without
//!    data, none of them was in contact with a member, and none of them saw a backup. Only an order
//!    of `jangada init` (`init.rs`) waives a witness, and only one that does not answer.
//! 3. A member is removed only if a newcomer has proven to be at its address, or if it is no longer
//!    declared. Absence alone never suffices.
//! 4. A member that has a leader acts only on what it finds by visiting a declared server. One
//!    without a leader also believes a visitor, but only if that has proven to be one of the
//!    cluster's servers.

mod abandoned;
mod bootstrap;
mod consent;
mod history;
mod init;
mod init_file;
mod obstacle;
mod reconcile;
mod rejoin;
mod start;
mod tcp;
mod visit_handler;
mod watch;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use crate::journal::{EventKind, Journal, Notice};
pub use bootstrap::{Arrival, Census};
pub use history::History;
pub use init::{BACKUPS_WITNESS, InitOrder, InitProgress, InitRequest, InitStage};
pub use init_file::{InitFile, answer_init_file};
pub use obstacle::Obstacle;
pub use reconcile::reconciler;
pub use rejoin::{ExitCause, IfRemoved, NextStep, holds_data};
use serde::{Deserialize, Serialize};
pub use start::{Start, forget_joined_members};
pub use tcp::TcpVisitTransport;
pub use visit_handler::{
    Admission, LocalData, Newcomer, Occupant, Source, VisitHandler, VisitResponse,
};
pub use watch::{OtherCluster, StopCause};

use crate::membership::Member;
use crate::runtime::{Runtime, TokioRuntime};

/// The shortest secret of a cluster. Whoever answers at a declared address gets an HMAC under the
/// secret from each visitor, and can test guesses against that at leisure.
pub const SECRET_BYTES_MIN: usize = 16;

/// A server that is meant to be a member.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Declared {
    /// Its name.
    pub name: String,
    /// Its peer URLs; at least one.
    pub peer_urls: Vec<String>,
    /// Where it receives visits, if not at its peer URLs.
    pub visit_url: Option<String>,
    /// Whether it follows without a vote.
    pub is_observer: bool,
    /// Whatever else its server's configuration says about it.
    pub details: String,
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
    /// The server of this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Declared> {
        self.0.iter().find(|server| server.name == name)
    }

    /// The servers that are meant to vote.
    pub fn voters(&self) -> impl Iterator<Item = &Declared> {
        self.0.iter().filter(|server| !server.is_observer)
    }
}

/// What a kind of server decides in its own way.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Who must answer before a cluster is bootstrapped from a backup or from another system's
    /// files. An empty cluster always needs all voters.
    pub bootstrap_quorum: BootstrapQuorum,
    /// Whether an empty cluster begins only on an order of `jangada init`. Such servers must admit
    /// only each other as visitors, because a visitor may bring the order.
    pub needs_init: bool,
    /// Whether a server's own line in its declaration has the address at which the others reach it.
    /// If not, servers compare only their names.
    pub knows_own_address: bool,
    /// Whether the leader changes the members only while the others have been healthy for a while.
    pub is_strict: bool,
    /// Makes the ID of a new member on this server from a random number. The ID must not be 0.
    pub member_id: fn(&Declared, u64) -> u64,
    /// The document that explains how servers join.
    pub guide: &'static str,
}

impl Default for Policy {
    /// The careful policy of `jangada server`.
    fn default() -> Policy {
        Policy {
            bootstrap_quorum: BootstrapQuorum::All,
            needs_init: true,
            knows_own_address: true,
            is_strict: true,
            member_id: |_, random| random,
            guide: "docs/operating/joining.md",
        }
    }
}

/// Who must answer before a cluster is bootstrapped with data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BootstrapQuorum {
    /// All declared voters. One that does not answer may hold the only copy of the data.
    All,
    /// A majority of the voters, and all others that answer, as in ZooKeeper.
    Majority,
}

/// How a server reaches the others: by TCP, or in the simulator.
pub trait VisitTransport {
    /// Carries a request to the [`VisitHandler`] of whatever runs at the address of `server`, and
    /// returns its response. Completes within seconds.
    ///
    /// # Errors
    /// Why there is no response that counts, as a phrase for the log.
    fn carry(
        &self,
        server: &Declared,
        request: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, String>>;

    /// Whether only the cluster's own servers can visit this one, because a visitor must have their
    /// secret, or a certificate that no client has.
    fn admits_only_servers(&self) -> bool;
}

/// One server's part in bootstrapping and joining. It outlives the server's members. Clones
/// share it.
#[derive(Clone, Debug)]
pub struct Joiner<S = TcpVisitTransport, R = TokioRuntime> {
    handler: Arc<VisitHandler>,
    transport: S,
    /// The server's own clock. In a simulation it drifts from the one that times requests.
    clock: R,
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Combines the `handler` of a server's incoming visits with the `transport` for its own.
    pub fn new(handler: Arc<VisitHandler>, transport: S, clock: R) -> Joiner<S, R> {
        Joiner { handler, transport, clock }
    }

    /// What this server tells its visitors.
    pub fn visit_handler(&self) -> &Arc<VisitHandler> {
        &self.handler
    }

    /// The server's own clock.
    pub fn clock(&self) -> &R {
        &self.clock
    }

    /// Finds out who runs on `server`, and offers a newcomer the `admission`, if there is one.
    ///
    /// # Errors
    /// Why there is no answer that counts, as a phrase for the log.
    pub async fn visit(
        &self,
        server: &Declared,
        admission: Option<Admission>,
    ) -> Result<VisitResponse, String> {
        let request = self.handler.request(server, admission);
        let response = self.transport.carry(server, request).await?;
        visit_handler::decode_response(&response)
    }

    /// Draws the ID of a new member on `server`.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn member_id(&self, server: &Declared) -> std::io::Result<u64> {
        Ok((self.handler.policy.member_id)(server, self.random()?))
    }

    /// Draws a number above zero that nobody can guess.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn random(&self) -> std::io::Result<u64> {
        let mut bytes = [0; 8];
        self.clock.draw_secret(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes).max(1))
    }
}

#[cfg(test)]
mod tests;
