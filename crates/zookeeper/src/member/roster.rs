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

use jangada::NodeId;
use jangada::net::ConfigurationTag;
use jangada::raw::{CatchUp, Configuration, MemberChange};
use jangada_ops::Cluster;

use super::census::{Admission, Listener, ServerState};
use super::{COMMAND_VERSION, Context, founding, new_member_id, server_of};
use crate::ensemble::{Ensemble, Server, ServerId};
use crate::state::Command;

/// The pause between two rounds. A round costs next to nothing while all servers are connected.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// How often the leader compares its own file with the ensemble. If the two differ, the leader also
/// asks the other servers for their files.
const DECLARATION_INTERVAL: Duration = Duration::from_secs(1);

/// How long the rounds must keep failing before a warning is logged, and between two warnings.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(15);

/// The longest time for which the reply to a reconfig waits for Raft's members to change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often Raft's members are checked while the reply to a reconfig waits.
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a part of a round. An error is only logged, because the next round tries again.
type Outcome = Result<(), Box<dyn Error>>;

/// Runs rounds of membership changes whenever this member leads. Never returns.
pub(crate) async fn lead(context: &Context) {
    let mut quiet_since = Instant::now();
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        let Some(ensemble) =
            leader_ensemble(context).filter(|ensemble| !ensemble.servers.is_empty())
        else {
            continue;
        };
        let changed = change_roles(context, &ensemble).await;
        match admit_newcomers(context, &ensemble).await.and(changed) {
            Err(_) if quiet_since.elapsed() < PROBLEM_INTERVAL => continue,
            Err(error) => tracing::warn!(%error, "the members differ from the ensemble"),
            Ok(()) => {}
        }
        quiet_since = Instant::now();
    }
}

/// Lets operators change the ensemble by editing the servers' files. Never returns.
///
/// If this member leads, and a majority of the voters lists the same servers as this server's file,
/// the list is proposed as the new ensemble. With `reconfigEnabled` the files may be out of date,
/// so they can then only turn a standalone server into an ensemble, or back.
pub(crate) async fn declare(context: &Context, listener: &Listener) {
    loop {
        tokio::time::sleep(DECLARATION_INTERVAL).await;
        let Some(present) = leader_ensemble(context) else { continue };
        let own = listener.answer();
        let is_dynamic = context.config.service.rules.has_reconfig
            && !present.servers.is_empty()
            && !own.declared.servers.is_empty();
        let differs = |(id, server): (&ServerId, &Server)| {
            *id != own.id && present.servers[id].host != server.host
        };
        if is_dynamic
            || present.has_shape_of(&own.declared) && !own.declared.servers.iter().any(differs)
        {
            continue;
        }
        let answers =
            context.census.ask(own.declared.servers.iter().filter(|(id, _)| **id != own.id)).await;
        let agrees = |id| {
            id == own.id
                || answers
                    .get(&id)
                    .is_some_and(|answer| answer.declared.has_shape_of(&own.declared))
        };
        let declared = Ensemble { version: present.version, ..founding::resolve(&own, &answers) };
        let membership = context.handle().membership();
        if declared != *present
            && membership.configuration().is_quorum(|voter| agrees(server_of(voter)))
        {
            tracing::info!(%declared, "a majority of the voters lists other servers than before");
            let command = Command::Declare(declared.to_string().into()).encode();
            // If the proposal fails, the next round makes it again.
            let _ = context.handle().propose_buffer(command, COMMAND_VERSION).await;
        }
    }
}

/// Returns those participants of `ensemble` that are running, either as members of this cluster or
/// as newcomers.
pub(crate) async fn running(context: &Context, ensemble: &Ensemble) -> BTreeSet<ServerId> {
    let mut running: BTreeSet<ServerId> = connected(context).into_iter().map(server_of).collect();
    let answers =
        context.census.ask(ensemble.servers.iter().filter(|(id, _)| !running.contains(id))).await;
    let own = ServerState::Member { cluster: context.member().status().cluster_id };
    let is_usable = |state| state == own || matches!(state, ServerState::Newcomer { .. });
    running.extend(
        answers.into_values().filter(|answer| is_usable(answer.state)).map(|answer| answer.id),
    );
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

/// Returns the ensemble if this member leads a cluster that has its first tree.
fn leader_ensemble(context: &Context) -> Option<Arc<Ensemble>> {
    context.member().leads_in()?;
    context
        .service
        .with(|service| service.is_open().then(|| Arc::clone(service.state().ensemble())))
}

/// Returns the IDs of this member and of the members that it is connected to.
fn connected(context: &Context) -> BTreeSet<NodeId> {
    context
        .handle()
        .with_status(|status| status.connected.keys().copied().chain([status.id]).collect())
}

/// Promotes, demotes and removes members, and updates their addresses, as [`goal`] decides. Does
/// nothing while the configuration is joint.
async fn change_roles(context: &Context, ensemble: &Ensemble) -> Outcome {
    let membership = context.handle().membership();
    let present = membership.configuration();
    let address = |server: &Server| context.census.peer_address(server);
    let wanted = goal(ensemble, present, &connected(context), address);
    if present.outgoing.is_empty() && wanted != no_change(present) {
        let tag = ConfigurationTag::of(present);
        let next = context.handle().change_members_if_match(tag, wanted).await?;
        for member in present.addresses.keys().filter(|member| !next.addresses.contains_key(member))
        {
            tracing::info!(server = server_of(*member), %member, "a server is no longer a member");
        }
    }
    Ok(())
}

/// Asks each server of the ensemble that has no connected member for its state, and admits those
/// that are newcomers.
async fn admit_newcomers(context: &Context, ensemble: &Ensemble) -> Outcome {
    // Read the members before asking the servers. A server that then answers as a newcomer cannot
    // be running any of these members, so its old member is safe to remove.
    let membership = context.handle().membership();
    let connected = connected(context);
    let is_present =
        |id| connected.iter().any(|member| server_of(*member) == id && membership.lists(*member));
    let answers =
        context.census.ask(ensemble.servers.iter().filter(|(id, _)| !is_present(**id))).await;
    let mut present = membership.configuration().clone();
    let mut outcome = Ok(());
    for (id, answer) in answers {
        match answer.state {
            ServerState::Newcomer { ticket, .. } => {
                present = admit(context, ensemble, present, id, ticket).await?
            }
            ServerState::Member { cluster } if cluster != context.member().status().cluster_id => {
                let advice = "if its data is not needed, move its folder jangada away";
                outcome =
                    Err(format!("server.{id} is a member of another cluster; {advice}").into());
            }
            ServerState::Member { .. } => {
                outcome = Err(format!("server.{id} runs, but is not connected").into())
            }
        }
    }
    outcome
}

/// Admits the newcomer on server `id` as a learner, after removing any earlier member of that
/// server. Returns the new configuration.
///
/// If the admission is lost on its way, the next round finds a newcomer again, and replaces the
/// learner in the same way.
async fn admit(
    context: &Context,
    ensemble: &Ensemble,
    mut present: Configuration,
    id: ServerId,
    ticket: u64,
) -> Result<Configuration, Box<dyn Error>> {
    let change = |present: &Configuration, change| {
        context.handle().change_members_if_match(ConfigurationTag::of(present), change)
    };
    let is_former = |member: &NodeId| server_of(*member) == id;
    if present.voters.iter().chain(&present.learners).any(is_former) {
        // Pending promotions are called off, or the removal would wait for them.
        let others = |members: &[NodeId]| {
            members.iter().copied().filter(|member| !is_former(member)).collect()
        };
        let voters = others(&present.voters);
        let learners = others(&present.learners);
        present =
            change(&present, MemberChange { voters, learners, ..MemberChange::default() }).await?;
        tracing::info!(server = id, "removed a member whose server has no data");
    }
    let member = new_member_id(id)?;
    let server = &ensemble.servers[&id];
    let own = vec![context.census.peer_address(server)];
    let mut addition = no_change(&present);
    addition.learners.push(member);
    addition.addresses.insert(member, own);
    present = change(&present, addition).await?;

    let members = context.handle().member_list_for(context.member().status().cluster_id, member);
    let members = members.ok_or("a new member was removed again")?;
    let (ensemble, ensemble_zxid) = context.service.with(|service| {
        (Ensemble::clone(service.state().ensemble()), service.state().ensemble_zxid())
    });
    let admission =
        Admission { members, is_founder: false, has_first_tree: false, ensemble, ensemble_zxid };
    context
        .census
        .ask_one(id, server, Some((ticket, admission)))
        .await
        .ok_or("a newcomer has stopped answering")?;
    tracing::info!(server = id, %member, "admitted a server");
    Ok(present)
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
    let may_shrink = ensemble
        .is_quorum(|id| members.intersection(connected).any(|member| server_of(*member) == id));
    let mut goal = MemberChange { addresses: present.addresses.clone(), ..MemberChange::default() };
    for member in members {
        let server = ensemble.servers.get(&server_of(member));
        let votes = present.voters.contains(&member);
        goal.addresses.extend(server.map(|server| (member, vec![address(server)])));
        match server {
            Some(Server { is_observer: false, .. }) if votes || connected.contains(&member) => {
                goal.voters.push(member)
            }
            _ if votes && !may_shrink => goal.voters.push(member),
            Some(_) => goal.learners.push(member),
            None => goal.learners.extend(connected.get(&member)),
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
    fn voters_stay_until_a_majority_of_the_new_participants_is_there() {
        assert_eq!(check("VVV", "--PPP"), "VVV");
        assert_eq!(check("VVVl", "--PPP"), "VVVL");
        assert_eq!(check("VVv", "-PP"), "VVV");
    }
}
