//! Changes Raft's members until they match the ensemble. Only the leader does this.
//!
//! The ensemble lists the servers that should be members. It changes with a client's reconfig, or
//! when a majority of the voters has other servers in its files, as after a rolling restart. The
//! leader keeps no plan. Each round compares the present members with the ensemble, so a new leader
//! continues wherever the previous one stopped.
//!
//! For example, a client replaces server 3 with server 4 in the ensemble of servers 1, 2 and 3:
//!
//! 1. The client's member checks that a majority of the servers 1, 2 and 4 is running, and proposes
//!    the reconfig as an ordinary write. Applying the write changes only the ensemble.
//! 2. In its next round, the leader finds that servers 1 and 2 are a majority of the new ensemble,
//!    and demotes server 3 to a learner. The leader also finds a newcomer on server 4, adds a
//!    learner for it, and sends it an admission.
//! 3. Once server 4 is connected, the leader promotes it to a voter. The client gets its reply
//!    then, or after [`SETTLE_TIMEOUT`].
//! 4. The operator switches server 3 off, and the leader removes its member.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use jangada::NodeId;
use jangada::raw::{CatchUp, Configuration, MemberChange, Status};
use jangada_net::ConfigurationTag;
use jangada_ops::joining::{Declared, Occupant, VisitResponse, VisitTransport};
use jangada_ops::membership::{Connection, Member};
use jangada_ops::{Application, Cluster, LocalMember, Runtime};

use super::bootstrap::Terms;
use super::servers::{Servers, ensemble_of, id_of, resolve};
use super::{Context, server_of};
use crate::ensemble::{Ensemble, Server, ServerId};
use crate::state::Origin;

/// The pause between two rounds. A round costs next to nothing while all servers are connected.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// How often the leader compares its own file with the ensemble. If the two differ, the leader also
/// asks the other servers for their files.
const DECLARATION_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time for which the reply to a reconfig waits for Raft's members to change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often Raft's members are checked while the reply to a reconfig waits.
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a part of a round. An error is only logged, because the next round tries again.
type Outcome = Result<(), Box<dyn Error>>;

/// A replicated state that has an ensemble.
pub trait HasEnsemble: Application {
    /// The ensemble, with the zxid at which it was set; `None` until the cluster has its first
    /// tree, and once that is closed.
    fn ensemble(&self) -> Option<(Arc<Ensemble>, i64)>;

    /// What the cluster has begun with.
    fn origin(&self) -> Origin;

    /// The command that replaces the ensemble without a reconfig, and the command's version.
    fn declare_command(&self, ensemble: &Ensemble) -> (BytesMut, u16);
}

/// Keeps the members of a cluster in line with its ensemble, and that with the servers' files.
#[derive(Debug)]
pub struct Roster<'a, A: HasEnsemble, S, R> {
    /// The member of this server, which acts only while it leads.
    pub member: &'a LocalMember<A, R>,
    /// Its way to the other servers.
    pub servers: &'a Servers<S, R>,
    /// The servers in its file.
    pub file: &'a Ensemble,
}

impl<A: HasEnsemble, S: VisitTransport, R: Runtime> Roster<'_, A, S, R> {
    /// Never returns. Do not call it before the member has passed its check at the start.
    pub async fn run(&self) {
        futures_util::future::join(self.lead(), self.declare()).await;
    }

    /// Runs rounds of membership changes whenever this member leads.
    async fn lead(&self) {
        let joiner = &self.servers.joiner;
        let mut quiet_since = joiner.clock().now();
        loop {
            joiner.clock().pause(ROUND_INTERVAL).await;
            let Some((ensemble, zxid)) = self.leader_ensemble() else { continue };
            // A standalone server has no members to change.
            if ensemble.servers.is_empty() {
                continue;
            }

            let changed = self.change_roles(&ensemble).await;
            let mut problems = self.admit_newcomers(&ensemble, zxid).await;
            if let Err(error) = changed {
                problems.push(error.to_string());
            }
            joiner.report_waits(&problems, &mut quiet_since);
        }
    }

    /// Lets operators change the ensemble by editing the servers' files.
    ///
    /// If this member leads, and a majority of the voters lists the same servers as this server's
    /// file, the list is proposed as the new ensemble. With `reconfigEnabled` the files may be out
    /// of date, so they can then only turn a standalone server into an ensemble, or back.
    async fn declare(&self) {
        let &Roster { member, servers, file } = self;
        let own = servers.own;
        loop {
            servers.joiner.clock().pause(DECLARATION_INTERVAL).await;
            let Some((present, _)) = self.leader_ensemble() else { continue };
            if servers.follows_reconfigs(file, &present) || self.file_matches(&present) {
                continue;
            }

            // Ask for the other servers' files. They also tell this server's host, which its own
            // file may give as `0.0.0.0`.
            let answers = servers.ask(file, |id| id != own).await;
            let files = answers.iter().map(|answer| ensemble_of(&answer.declaration));
            let declared =
                Ensemble { version: present.version, ..resolve(file.clone(), own, files) };
            if declared == *present {
                continue;
            }

            let agrees = |id: ServerId| {
                let mut its_answers =
                    answers.iter().filter(|answer| id_of(&answer.name) == Some(id));
                id == own
                    || its_answers.any(|answer| ensemble_of(&answer.declaration).has_shape_of(file))
            };
            let membership = member.handle().membership();
            if !membership.configuration().is_quorum(|voter| agrees(server_of(voter))) {
                continue;
            }

            tracing::info!(%declared, "a majority of the voters lists other servers than before");
            let (command, version) = member.application().declare_command(&declared);
            // If the proposal fails, the next round makes it again.
            let _ = member.handle().propose_buffer(command, version).await;
        }
    }

    /// Whether this server's file says the same as the `present` ensemble. Its own host is not
    /// compared, because its own line may only say where it listens.
    fn file_matches(&self, present: &Ensemble) -> bool {
        if !present.has_shape_of(self.file) {
            return false;
        }
        let mut others = self.file.servers.iter().filter(|(id, _)| **id != self.servers.own);
        others.all(|(id, server)| present.servers[id].host == server.host)
    }

    /// Returns the ensemble if this member leads a cluster that has its first tree.
    fn leader_ensemble(&self) -> Option<(Arc<Ensemble>, i64)> {
        self.member.leads_in()?;
        self.member.application().ensemble()
    }

    /// Promotes, demotes and removes members, and updates their addresses, as [`goal`] decides.
    /// Does nothing while the configuration is joint.
    async fn change_roles(&self, ensemble: &Ensemble) -> Outcome {
        let membership = self.member.handle().membership();
        let present = membership.configuration();
        let address = |server: &Server| self.servers.peer_url(server);
        let wanted = goal(ensemble, present, &self.member.handle().with_status(connected), address);
        let is_joint = !present.outgoing.is_empty();
        if is_joint || wanted == no_change(present) {
            return Ok(());
        }

        // The change fails if the configuration is no longer the one from which it was derived.
        let tag = ConfigurationTag::of(present);
        let next = self.member.handle().change_members_if_match(tag, wanted).await?;
        for member in present.addresses.keys() {
            if !next.addresses.contains_key(member) {
                tracing::info!(server = server_of(*member), %member, "a server is no longer a member");
            }
        }
        Ok(())
    }

    /// Visits each server of the ensemble that has no connected member, and admits those that are
    /// newcomers. Returns why the others are no members.
    async fn admit_newcomers(&self, ensemble: &Ensemble, ensemble_zxid: i64) -> Vec<String> {
        let members = self.member.members();
        let is_missing = |server: &Declared| {
            let is_there = |member: &Member| {
                member.name == server.name && member.connection != Connection::None
            };
            !members.iter().any(is_there)
        };
        let missing: Vec<_> =
            self.servers.declaration(ensemble).0.into_iter().filter(is_missing).collect();

        let ensemble = ensemble.clone();
        let terms = Terms {
            is_initial_member: false,
            origin: self.member.application().origin(),
            senders: Vec::new(),
            ensemble,
            ensemble_zxid,
        };
        self.servers.joiner.admit(self.member, &members, &missing, &terms.encode()).await
    }
}

/// Returns those participants of `ensemble` that are running, either as members of this cluster or
/// as newcomers.
pub(crate) async fn running(context: &Context, ensemble: &Ensemble) -> BTreeSet<ServerId> {
    let mut running: BTreeSet<ServerId> =
        context.handle().with_status(connected).into_iter().map(server_of).collect();
    let answers = context.servers.ask(ensemble, |id| !running.contains(&id)).await;
    let is_usable = |answer: &&VisitResponse| match &answer.occupant {
        Occupant::Member(history) => history.cluster == context.member().status().cluster_id,
        Occupant::Newcomer(_) => true,
    };
    running.extend(answers.iter().filter(is_usable).filter_map(|answer| id_of(&answer.name)));
    ensemble.participants().filter(|id| running.contains(id)).collect()
}

/// Waits until all `running` participants are voters and all voters are participants, or until
/// [`SETTLE_TIMEOUT`]. The reply to a reconfig waits for this, because an operator may switch off
/// the removed servers as soon as the reply arrives.
pub(crate) async fn settle(context: &Context, running: &BTreeSet<ServerId>) {
    let ensemble = context.service.with(|service| Arc::clone(service.state().ensemble()));
    let is_settled = || {
        let membership = context.handle().membership();
        let Configuration { voters, outgoing, .. } = membership.configuration();
        let voting: BTreeSet<ServerId> = voters.iter().copied().map(server_of).collect();
        outgoing.is_empty()
            && voting.is_superset(running)
            && voting.is_subset(&ensemble.participants().collect())
    };
    let began = Instant::now();
    while !is_settled() && began.elapsed() < SETTLE_TIMEOUT {
        tokio::time::sleep(SETTLE_INTERVAL).await;
    }
}

/// Whether `member` counts in every quorum, as far as the member with this `status` knows.
///
/// Only such a member is reported as a follower, because a script for rolling restarts takes that
/// word as the sign that it may stop the next server. A promotion from two voters to three needs
/// both former voters until the configuration that ends it is committed (Raft paper §6).
pub(crate) fn is_full_voter(status: &Status, member: NodeId) -> bool {
    let applied = status.applied_state.membership.configuration();
    votes_in_both_halves(applied, member) && votes_in_both_halves(&status.configuration, member)
}

/// Whether `member` is a voter and, if the configuration is joint, was one before.
fn votes_in_both_halves(configuration: &Configuration, member: NodeId) -> bool {
    configuration.voters.contains(&member)
        && (!configuration.is_joint() || configuration.outgoing.contains(&member))
}

/// Returns the IDs of a member and of the members that it is connected to.
fn connected(status: &Status) -> BTreeSet<NodeId> {
    status.connected.keys().copied().chain([status.id]).collect()
}

/// Returns the membership change that keeps everything as it is in `present`. Learners whose
/// promotion is pending are listed as voters, so that the change does not cancel their promotion.
fn no_change(present: &Configuration) -> MemberChange {
    let is_pending = !present.pending_voters.is_empty();
    let voters = if is_pending { &present.pending_voters } else { &present.voters };
    let learners =
        present.learners.iter().copied().filter(|learner| !voters.contains(learner)).collect();
    MemberChange {
        voters: voters.clone(),
        learners,
        addresses: present.addresses.clone(),
        catch_up: CatchUp::First,
    }
}

/// Returns the roles and addresses that the present members should have under `ensemble`.
///
/// A learner is promoted only while it is connected. A voter that is no longer a participant keeps
/// its vote until a majority of the participants is connected. Otherwise a list of servers that
/// never start could cost the quorum, or leave the data on a single disk. For example, when the
/// servers 1, 2 and 3 change to 3, 4 and 5, servers 1 and 2 vote until server 4 or 5 is connected.
///
/// As in ZooKeeper, a server that has left the ensemble follows without a vote, and keeps its
/// clients, until it is switched off.
fn goal(
    ensemble: &Ensemble,
    present: &Configuration,
    connected: &BTreeSet<NodeId>,
    address: impl Fn(&Server) -> String,
) -> MemberChange {
    let members: BTreeSet<NodeId> =
        present.voters.iter().chain(&present.learners).copied().collect();
    let is_running = |id| members.intersection(connected).any(|member| server_of(*member) == id);
    let has_new_majority = ensemble.is_quorum(is_running);

    let mut goal = MemberChange { addresses: present.addresses.clone(), ..MemberChange::default() };
    for member in members {
        let server = ensemble.servers.get(&server_of(member));
        if let Some(server) = server {
            goal.addresses.insert(member, vec![address(server)]);
        }

        let is_participant = server.is_some_and(|server| !server.is_observer);
        let is_connected = connected.contains(&member);
        let should_vote = if present.voters.contains(&member) {
            is_participant || !has_new_majority
        } else {
            is_participant && is_connected
        };

        // A member that gets no role is removed.
        if should_vote {
            goal.voters.push(member);
        } else if server.is_some() || is_connected {
            goal.learners.push(member);
        }
    }
    goal
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the role that `goal` gives each member, with one letter per server. In `members` and
    /// in the result, `V` is a voter and `L` a learner, and small letters are not connected. In
    /// `servers`, `P` is a participant and `O` an observer. `-` means that there is none.
    fn check(members: &str, servers: &str) -> String {
        let those = |letters: &'static str| {
            (1..)
                .zip(members.chars())
                .filter(move |(_, letter)| letters.contains(*letter))
                .map(|(id, _)| NodeId(id))
        };
        let present = Configuration {
            voters: those("Vv").collect(),
            learners: those("Ll").collect(),
            ..Configuration::default()
        };
        let line = |(id, letter)| {
            format!(
                "server.{id}=h{id}:1:2:{}\n",
                if letter == 'O' { "observer" } else { "participant" }
            )
        };
        let text: String =
            (1..).zip(servers.chars()).filter(|(_, letter)| *letter != '-').map(line).collect();
        let goal = goal(
            &text.parse().expect("it is valid"),
            &present,
            &those("VL").collect(),
            Server::peer_address,
        );
        let role = |id| match (goal.voters.contains(&id), goal.learners.contains(&id)) {
            (true, _) => 'V',
            (_, true) => 'L',
            _ => '-',
        };
        those("VvLl").map(role).collect()
    }

    #[test]
    fn members_get_the_roles_of_their_servers() {
        assert_eq!(check("VVv", "PPP"), "VVV", "absence alone removes nobody");
        assert_eq!(check("VVVLlL", "PPPPPO"), "VVVVLL");
        assert_eq!(check("VVVl", "PPO-"), "VVL-");
        assert_eq!(check("VvVLL", "--PPP"), "L-VVV");
    }

    #[test]
    fn a_promotion_counts_once_it_has_ended_and_the_former_voters_count_throughout() {
        let [old, other, new] = [1, 2, 3].map(NodeId);
        let ended = Configuration::of_voters([old, other, new]);
        let joint = Configuration { outgoing: vec![old, other], ..ended.clone() };
        assert!(votes_in_both_halves(&joint, old));
        assert!(!votes_in_both_halves(&joint, new));
        assert!(votes_in_both_halves(&ended, new));
    }

    #[test]
    fn voters_stay_until_a_majority_of_the_new_participants_is_there() {
        assert_eq!(check("VVV", "--PPP"), "VVV");
        assert_eq!(check("VVVl", "--PPP"), "VVVL");
        assert_eq!(check("VVv", "-PP"), "VVV");
    }
}
