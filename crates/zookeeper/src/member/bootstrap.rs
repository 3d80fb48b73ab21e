//! Bootstraps a cluster, once `jangada_ops::joining` has chosen this server for that.
//!
//! This server draws the IDs of the cluster and of all participants, and admits the participants
//! that have answered. These *initial members* all start with the same configuration, so Raft
//! itself demands a majority of them.
//!
//! An empty cluster needs the answers of all participants. A move or a restore needs a majority.
//! For example, servers 1 and 2 start on ZooKeeper's files, which end at the zxids 5 and 7 of one
//! epoch. Server 3 is down.
//!
//! 1. Servers 1 and 2 visit each other, and both see a majority. Server 1 waits, because server 2
//!    has the newer data.
//! 2. Server 2 waits for two seconds in case server 3 starts. It then draws three member IDs, and
//!    admits itself and server 1.
//! 3. The two members elect a leader, and server 2 sends its tree (`first_tree.rs`).
//! 4. Server 3 starts later as a newcomer. The leader replaces the member that was drawn for server
//!    3, just as if the server had lost its disk (`roster.rs`).
//!
//! A bootstrap can fail halfway. Its members then find no leader, and become newcomers again
//! (`Joiner::await_failed_admission`).

use std::cmp::Reverse;
use std::io;

use futures_util::future::join_all;
use jangada::NodeId;
use jangada_net::{MemberInfo, MemberList};
use jangada_ops::Runtime;
use jangada_ops::joining::{Admission, Census, Declared, Newcomer, Source, VisitTransport};
use serde::{Deserialize, Serialize};

use super::servers::{Servers, ensemble_of, id_of, resolve};
use super::{member_id, server_of};
use crate::ensemble::{Ensemble, ServerId};
use crate::state::{Origin, Position, Surplus};

/// The placeholder address of a standalone server, which no peer ever dials.
const NO_ADDRESS: &str = "http://localhost:0";

/// The [details](Admission::details) of an admission.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Terms {
    /// Whether the members of the admission are the cluster's first configuration.
    #[serde(rename = "is_founder")]
    pub is_initial_member: bool,
    /// What the cluster has begun with or, for an initial member, the best that it may begin with.
    /// If that is a backup, whichever initial member is given one sends the first tree.
    pub origin: Origin,
    /// The initial members whose own data may become the first tree, with the newest first.
    pub senders: Vec<ServerId>,
    /// The servers that should be members.
    pub ensemble: Ensemble,
    /// The zxid at which `ensemble` was set; -1 before the cluster has its first tree.
    pub ensemble_zxid: i64,
}

impl Terms {
    /// Takes the terms out of an admission.
    ///
    /// # Errors
    /// They are malformed.
    pub fn take(admission: &mut Admission) -> io::Result<Terms> {
        Ok(serde_json::from_str(&std::mem::take(&mut admission.details))?)
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("the terms have only text as keys")
    }
}

/// Bootstraps the cluster of a server whose file lists `ensemble`. Sends an admission to each other
/// participant that has answered, and returns the own one.
///
/// # Errors
/// The system has no random numbers.
pub async fn bootstrap<S: VisitTransport, R: Runtime>(
    servers: &Servers<S, R>,
    ensemble: &Ensemble,
    census: &Census,
) -> io::Result<Admission> {
    let Servers { joiner, own, .. } = servers;
    let own = *own;

    // This server's own line may only say where it listens, so its host comes from the others.
    let answers = census.answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let others = answers.filter(|answer| answer.name != census.own.name);
    let files = others.map(|answer| ensemble_of(&answer.declaration));
    let ensemble = resolve(ensemble.clone(), own, files);

    // Every participant becomes a voter, even one that has not answered. The file of a standalone
    // server lists nobody.
    let standalone = if ensemble.servers.is_empty() { Some(own) } else { None };
    let mut members = Vec::new();
    for id in ensemble.participants().chain(standalone) {
        let url = ensemble.servers.get(&id).map(|server| servers.peer_url(server));
        let addresses = vec![url.unwrap_or_else(|| NO_ADDRESS.to_owned())];
        let id = NodeId(member_id(id, joiner.random()?));
        members.push(MemberInfo { id, is_voter: true, addresses });
    }
    members.sort_by_key(|member| member.id);
    let list = MemberList { cluster: joiner.random()?, members, ..MemberList::default() };

    let (origin, senders) = origin_of(census);
    let terms = Terms { is_initial_member: true, origin, senders, ensemble, ensemble_zxid: -1 };
    let admission = |server: &Declared, newcomer: &Newcomer| {
        let mut ids = list.members.iter().map(|member| member.id);
        let member = ids.find(|member| Some(server_of(*member)) == id_of(&server.name));
        let members = MemberList { member, ..list.clone() };
        Admission { ticket: newcomer.ticket, members, details: terms.encode() }
    };

    // An offer that fails is not repeated. The leader admits that server later.
    let (own, others): (Vec<_>, Vec<_>) =
        census.voting_newcomers().partition(|(server, _)| server.name == census.own.name);
    let source = census.source();
    tracing::info!(servers = others.len() + 1, ?source, "bootstrapping an ensemble");
    let offer = |(server, newcomer)| joiner.visit(server, Some(admission(server, newcomer)));
    join_all(others.into_iter().map(offer)).await;
    let (server, newcomer) = own.first().expect("the bootstrapping server is a participant");
    Ok(admission(server, newcomer))
}

/// Returns the [`Terms::origin`] and the [`Terms::senders`] of a cluster that is bootstrapped now.
fn origin_of(census: &Census) -> (Origin, Vec<ServerId>) {
    let oldest_complete = census.oldest_complete_source();
    let origin = |source| match source {
        Source::Empty => Origin::Empty,
        Source::Backup => Origin::Backup,
        Source::Import { epoch, index } => Origin::Files {
            position: Position { epoch, zxid: index },
            is_complete: oldest_complete.is_some(),
        },
    };
    let newest = origin(census.source());

    // Whether a server with this source may send the first tree.
    let is_enough = |source| match newest {
        // The files must hold every acknowledged write. Without a majority of servers with files,
        // only the newest are good enough. And the server with the newest files must be able to
        // join a cluster that has begun with these.
        Origin::Files { position, .. } => {
            source >= oldest_complete.unwrap_or(census.source())
                && origin(source).surplus_of(position) != Surplus::Writes
        }
        Origin::Empty => true,
        // Whichever server is given a backup sends it, so none is listed.
        Origin::Backup => false,
    };

    let mut senders = Vec::new();
    for (server, newcomer) in census.voting_newcomers() {
        let source = newcomer.local_data.source;
        if is_enough(source)
            && let Some(id) = id_of(&server.name)
        {
            senders.push((Reverse(source), id));
        }
    }
    senders.sort_unstable();
    (newest, senders.into_iter().map(|(_, server)| server).collect())
}
