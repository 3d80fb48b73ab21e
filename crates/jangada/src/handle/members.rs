//! Adds and removes one member at a time, and sees each change through.
//!
//! [`Handle::change_members`] is one request to one leader. It fails if another change is in
//! progress, ends in doubt if the leader changes, and returns before a new member votes. The calls
//! here name a *goal* instead. They compare it with the committed membership, request whatever is
//! missing, and repeat that until the goal is reached. Each request names the configuration that it
//! was made from, so a repeated or late one never undoes another change.
//!
//! Retrying needs a timer, and the caller may have no async runtime. Changes are rare, so each call
//! simply has a thread until it is answered. That thread only runs the future of
//! [`Handle::pursue`], which a caller with a [`Clock`] of its own, such as a simulator, awaits
//! itself.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use jangada_net::ConfigurationTag;
use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};
use serde::{Deserialize, Serialize};

use crate::handle::admin::ResponseFuture;
use crate::handle::clock::{Clock, ThreadClock};
use crate::handle::{Handle, ReadError, block_on};
use crate::machine::StateMachine;
use crate::machine::applied_state::{Membership, members_of};
use crate::member::{ChangeError, StopReason};

/// The pause before a request is repeated or the membership is looked at again: about the time that
/// a step of a change takes.
const PAUSE: Duration = Duration::from_millis(20);

/// How long an obstacle that may pass by itself is retried: long enough for a member that has just
/// started to connect to its peers.
const PATIENCE: Duration = Duration::from_secs(3);

/// How often a change that waits for a joining member says so.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// After this time, the hosts' reports show all that had happened before: a second until a host
/// reviews its members, another until it reports, and the way through the network.
const REPORT_DELAY: Duration = Duration::from_millis(2500);

/// Fails if hosted groups still need this host.
pub(crate) type RemovalCheck = dyn Fn(NodeId) -> Result<(), MemberError> + Send + Sync;

/// One member of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterMember {
    /// The member's ID. In a hosted group: the ID of its host.
    pub id: NodeId,
    /// The address at which its peers reach it. Empty in a hosted group, and in a cluster within
    /// one process.
    pub address: String,
    /// Whether it votes.
    pub role: MemberRole,
}

/// Whether a member votes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRole {
    /// It votes, counts for the quorum, and may lead.
    Voter,
    /// It was added as a voter, and becomes one as soon as it has caught up (thesis section 4.2.1).
    Joining,
    /// It receives the log and does not vote.
    Learner,
}

/// Why a member was not added, removed or updated. Nothing was changed, unless the variant says
/// otherwise.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberError {
    /// The member was removed, and IDs are never reused.
    #[error("member {0} was removed; add the host under a new ID, with a new directory")]
    Removed(NodeId),
    /// The cluster has no such member.
    #[error("the cluster has no member {0}; check the ID against the member list")]
    Unknown(NodeId),
    /// A member with this ID has another address.
    #[error("member {id} exists already, at {address}; give the new member another ID")]
    IdInUse {
        /// The ID.
        id: NodeId,
        /// The address of the existing member.
        address: String,
    },
    /// Another member has this address.
    #[error("member {by} has the address {address}; remove that member first, or use another")]
    AddressInUse {
        /// The address.
        address: String,
        /// The member that has it.
        by: NodeId,
    },
    /// The built-in transport cannot dial this address.
    #[error("cannot dial the address {0:?}; write it as host:port, with a port from 1 to 65535")]
    Address(String),
    /// The member that was to be a learner votes, or is about to.
    #[error("member {0} was added as a voter; give the learner another ID")]
    IsVoter(NodeId),
    /// The member is the only voter.
    #[error("member {0} is the last voter; add another before you remove it")]
    LastVoter(NodeId),
    /// The cluster would stall, because too few of the remaining voters are reachable or intact.
    #[error(
        "too few of the remaining voters are running and up to date to form a majority; start \
         them, or remove the failed members first"
    )]
    NoQuorum,
    /// The host still runs members of hosted groups.
    #[error(
        "host {host} still has members of {groups} groups; move them away with \
         `Groups::set_hosts` before you remove it"
    )]
    HasGroups {
        /// The host.
        host: NodeId,
        /// The number of those groups.
        groups: u32,
    },
    /// The host is down, and a hosted group that has no quorum may need it to return.
    #[error(
        "a group on host {on} has no quorum, and a removed host could never return to it; start \
         the hosts that are down, or first call `Groups::force_single_member` for that group"
    )]
    GroupWithoutQuorum {
        /// A host with a member of that group.
        on: NodeId,
    },
    /// The address is empty or too long, or the cluster is at its largest size.
    #[error("a cluster has at most 32 voters and 64 members, and an address has 1 to 512 bytes")]
    Invalid,
    /// The leader's member list differs from this member's, although both are up to date.
    #[error(
        "the initial members of this cluster were given different member lists; make this change \
         on the leader"
    )]
    ListsDiffer,
    /// No leader was found in time. The change may still take effect, and can be repeated safely.
    #[error("no leader was found in time; the change may still take effect, and can be repeated")]
    NoLeader,
    /// This member is quarantined, or cannot start a thread. The change may still take effect.
    #[error("this member cannot complete the change; repeat it on another member")]
    Unavailable,
    /// This member is stopping. The change may still take effect.
    #[error("this member is stopping; the change may still take effect, and can be repeated")]
    Stopped,
    /// The handle belongs to a hosted group, whose members follow from its hosts.
    #[error("this is a hosted group; change its hosts with `Groups::set_hosts`")]
    HostedGroup,
}

impl MemberError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.is_in_doubt() || *self == Self::NoQuorum
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::NoLeader | Self::Unavailable | Self::Stopped)
    }
}

/// What a call wants to be true of one member.
#[derive(Debug)]
#[non_exhaustive]
pub enum MemberGoal {
    /// It votes, and has this address: [`Handle::add_member`].
    Voter(String),
    /// It is a learner with this address: [`Handle::add_learner`].
    Learner(String),
    /// It has this address: [`Handle::update_member`].
    Address(String),
    /// It is no member any more: [`Handle::remove_member`].
    Removed,
}

impl MemberGoal {
    /// The outcome for a member that has been removed.
    fn after_removal(&self, id: NodeId) -> Result<(), MemberError> {
        if matches!(self, MemberGoal::Removed) { Ok(()) } else { Err(MemberError::Removed(id)) }
    }
}

/// What brings a membership closer to a goal.
#[derive(PartialEq, Eq, Debug)]
enum Step {
    Done,
    /// The leader is about to leave a joint configuration.
    Retry,
    /// Nothing can be done until the joining members have caught up.
    AwaitJoining,
    Request(MemberChange),
}

impl<M: StateMachine> Handle<M> {
    /// The members as of the last applied entry, ordered by ID. In a hosted group: their hosts.
    #[must_use]
    pub fn members(&self) -> Vec<ClusterMember> {
        let (mut members, naming) = (list(self.membership().configuration()), self.naming());
        members.iter_mut().for_each(|member| member.id = naming.show(member.id));
        members.sort_unstable_by_key(|member| member.id);
        members
    }

    /// Adds a voter or promotes a learner, as [`crate::Handle::add_member`] describes.
    pub fn add_member(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.pursue_on_thread(id, MemberGoal::Voter(address.into()))
    }

    /// Adds a learner, as [`crate::Handle::add_learner`] describes.
    pub fn add_learner(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.pursue_on_thread(id, MemberGoal::Learner(address.into()))
    }

    /// Removes a member, as [`crate::Handle::remove_member`] describes.
    pub fn remove_member(&self, id: NodeId) -> ResponseFuture<Result<(), MemberError>> {
        self.pursue_on_thread(id, MemberGoal::Removed)
    }

    /// Lists a member at a new address, as [`crate::Handle::update_member`] describes.
    pub fn update_member(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.pursue_on_thread(id, MemberGoal::Address(address.into()))
    }

    /// Brings a member to `goal`, as the four methods above do, but within the calling task and on
    /// `clock`.
    ///
    /// # Errors
    /// As the method that `goal` names.
    ///
    /// # Cancel safety
    /// Dropping the future ends the retries. A request that was made may still take effect.
    pub async fn pursue(
        &self,
        id: NodeId,
        goal: MemberGoal,
        clock: &dyn Clock,
    ) -> Result<(), MemberError> {
        self.pursue_while_awaited(id, &goal, clock, &|| false).await
    }

    fn pursue_on_thread(
        &self,
        id: NodeId,
        goal: MemberGoal,
    ) -> ResponseFuture<Result<(), MemberError>> {
        let (response, responder) = ResponseFuture::new();
        let handle = self.clone();
        let spawned = std::thread::Builder::new().name("jangada-members".into()).spawn(move || {
            let clock = ThreadClock(Instant::now());
            let is_abandoned = || responder.is_abandoned();
            let outcome =
                block_on(pin!(handle.pursue_while_awaited(id, &goal, &clock, &is_abandoned)));
            responder.answer(outcome);
        });
        if spawned.is_ok() {
            response
        } else {
            ResponseFuture::ready(Err(MemberError::Unavailable))
        }
    }

    async fn pursue_while_awaited(
        &self,
        id: NodeId,
        goal: &MemberGoal,
        clock: &dyn Clock,
        is_abandoned: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), MemberError> {
        if self.shared().is_hosted() {
            return Err(MemberError::HostedGroup);
        }
        let outcome = self.reach(id, goal, clock, is_abandoned).await;
        // A member that is removed may stop before it hears the response to its own request.
        let is_reached = matches!(goal, MemberGoal::Removed) && self.knows_removed(id);
        if is_reached { Ok(()) } else { outcome }
    }

    /// Takes steps until the goal is reached or cannot be.
    async fn reach(
        &self,
        id: NodeId,
        goal: &MemberGoal,
        clock: &dyn Clock,
        is_abandoned: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), MemberError> {
        if let MemberGoal::Voter(address)
        | MemberGoal::Learner(address)
        | MemberGoal::Address(address) = goal
            && self.shared().uses_tcp.load(Ordering::Relaxed)
            && !is_dialable(address)
        {
            return Err(MemberError::Address(address.clone()));
        }
        let check =
            self.shared().removal_check.get().filter(|_| matches!(goal, MemberGoal::Removed));
        if check.is_some() {
            clock.sleep(REPORT_DELAY).await;
        }
        let mut obstructed_since = None;
        loop {
            // A removal is final, so it needs no leader to confirm it. A member that has removed
            // itself would find none.
            if self.knows_removed(id) {
                return goal.after_removal(id);
            }
            self.catch_up().await?;
            let membership = self.membership();
            let obstacle = match next_step(&membership, id, goal)? {
                Step::Done => return Ok(()),
                Step::Retry => None,
                Step::AwaitJoining => {
                    self.await_joining(&membership, clock, is_abandoned).await?;
                    None
                }
                Step::Request(change) => match check.map_or(Ok(()), |check| check(id)) {
                    Ok(()) => self.request(membership.configuration(), change).await?,
                    Err(obstacle) => Some(obstacle),
                },
            };
            let since = obstructed_since.take().unwrap_or_else(|| clock.now());
            match obstacle {
                Some(error) if clock.now() >= since + PATIENCE => return Err(error),
                Some(_) => obstructed_since = Some(since),
                None => {}
            }
            clock.sleep(PAUSE).await;
        }
    }

    fn knows_removed(&self, id: NodeId) -> bool {
        self.membership().removed().contains(&id)
            || self.stop_reason() == Some(StopReason::Removed(id))
    }

    /// Waits until this member has applied every change that is complete.
    async fn catch_up(&self) -> Result<(), MemberError> {
        self.read_barrier().await.map_err(|error| match error {
            ReadError::NoLeader | ReadError::Lagging => MemberError::NoLeader,
            ReadError::Busy | ReadError::Quarantined => MemberError::Unavailable,
            ReadError::Stopped => MemberError::Stopped,
        })
    }

    /// Asks the leader once. Returns an obstacle that is final only if it lasts.
    async fn request(
        &self,
        current: &Configuration,
        change: MemberChange,
    ) -> Result<Option<MemberError>, MemberError> {
        let removes_voter = current.voters.iter().any(|voter| !change.voters.contains(voter));
        if removes_voter && !self.reaches_majority_of(&change.voters) {
            return Ok(Some(MemberError::NoQuorum));
        }
        match self.change_members_if_match(ConfigurationTag::of(current), change).await {
            // The next look at the membership shows what has happened.
            Ok(_)
            | Err(
                ChangeError::NoLeader
                | ChangeError::InProgress
                | ChangeError::TransferInProgress
                | ChangeError::RemovedBefore
                | ChangeError::Busy
                | ChangeError::InDoubt,
            ) => Ok(None),
            Err(ChangeError::Conflict) if self.has_changed_from(current) => Ok(None),
            Err(ChangeError::Conflict) => Ok(Some(MemberError::ListsDiffer)),
            Err(ChangeError::Recovering) => Ok(Some(MemberError::NoQuorum)),
            Err(ChangeError::InvalidMembership) => Err(MemberError::Invalid),
            Err(ChangeError::Stopped) => Err(MemberError::Stopped),
            Err(ChangeError::HostedGroup) => Err(MemberError::HostedGroup),
        }
    }

    fn has_changed_from(&self, configuration: &Configuration) -> bool {
        self.with_status(|status| *status.configuration != *configuration)
    }

    /// Whether this member is connected to a majority of `voters`, counting itself. A configuration
    /// is in force once it is appended, so one without a running majority could not be undone.
    fn reaches_majority_of(&self, voters: &[NodeId]) -> bool {
        let (own, connected) = self.with_status(|status| (status.id, status.connected.clone()));
        let is_reached = |id: &&NodeId| **id == own || connected.contains_key(id);
        voters.iter().filter(is_reached).count() > voters.len() / 2
    }

    /// Waits until the membership differs from `seen`, or nobody waits for the result any more.
    async fn await_joining(
        &self,
        seen: &Arc<Membership>,
        clock: &dyn Clock,
        is_abandoned: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), MemberError> {
        let mut log_at = clock.now() + LOG_INTERVAL;
        while self.membership() == *seen && !is_abandoned() && !self.is_stopped() {
            if log_at <= clock.now() {
                log_at += LOG_INTERVAL;
                let members = list(seen.configuration()).into_iter();
                let joining = members.filter(|member| member.role == MemberRole::Joining);
                let joining: Vec<_> =
                    joining.map(|member| format!("{} at {}", member.id, member.address)).collect();
                tracing::warn!(
                    joining = joining.join(", "),
                    "a membership change waits for new members to catch up; start or remove them"
                );
            }
            clock.sleep(PAUSE).await;
        }
        if is_abandoned() || self.is_stopped() { Err(MemberError::Stopped) } else { Ok(()) }
    }
}

fn list(configuration: &Configuration) -> Vec<ClusterMember> {
    let mut ids: Vec<NodeId> = members_of(configuration).collect();
    ids.sort_unstable();
    ids.dedup();
    let member = |id| {
        let role = match (configuration.is_voter(id), configuration.pending_voters.contains(&id)) {
            (true, _) => MemberRole::Voter,
            (false, true) => MemberRole::Joining,
            (false, false) => MemberRole::Learner,
        };
        let address = configuration.addresses.get(&id).and_then(|all| all.first());
        ClusterMember { id, address: address.cloned().unwrap_or_default(), role }
    };
    ids.into_iter().map(member).collect()
}

/// Compares a committed membership with the goal for the member `id`.
fn next_step(membership: &Membership, id: NodeId, goal: &MemberGoal) -> Result<Step, MemberError> {
    if membership.removed().contains(&id) {
        return goal.after_removal(id).map(|()| Step::Done);
    }
    let current = membership.configuration();
    if current.is_joint() {
        return Ok(Step::Retry);
    }
    let member = list(current).into_iter().find(|member| member.id == id);
    let mut change = unchanged(current);
    if let MemberGoal::Voter(address)
    | MemberGoal::Learner(address)
    | MemberGoal::Address(address) = goal
    {
        check_address(current, id, address)?;
        change.addresses.insert(id, vec![address.clone()]);
    }
    match (goal, member.as_ref().map(|member| (member.role, &member.address))) {
        (MemberGoal::Voter(address) | MemberGoal::Learner(address), Some((_, listed)))
            if !listed.is_empty() && !is_same(address, listed) =>
        {
            return Err(MemberError::IdInUse { id, address: listed.clone() });
        }
        (MemberGoal::Voter(_), Some((MemberRole::Voter, _))) => return Ok(Step::Done),
        (MemberGoal::Voter(_), Some((MemberRole::Joining, _))) => return Ok(Step::AwaitJoining),
        (MemberGoal::Voter(_), Some((MemberRole::Learner, _)) | None) => {
            change.learners.retain(|learner| *learner != id);
            change.voters.push(id);
        }
        (MemberGoal::Learner(_), Some((MemberRole::Learner, _))) => return Ok(Step::Done),
        (MemberGoal::Learner(_), Some(_)) => return Err(MemberError::IsVoter(id)),
        (MemberGoal::Learner(_), None) => change.learners.push(id),
        (MemberGoal::Address(_) | MemberGoal::Removed, None) => {
            return Err(MemberError::Unknown(id));
        }
        (MemberGoal::Address(address), Some((_, listed))) if address == listed => {
            return Ok(Step::Done);
        }
        (MemberGoal::Address(_), Some(_)) => {}
        (MemberGoal::Removed, Some((MemberRole::Voter, _)))
            if !current.pending_voters.is_empty() =>
        {
            return Ok(Step::AwaitJoining);
        }
        (MemberGoal::Removed, Some(_)) if change.voters == [id] => {
            return Err(MemberError::LastVoter(id));
        }
        (MemberGoal::Removed, Some(_)) => {
            change.voters.retain(|voter| *voter != id);
            change.learners.retain(|learner| *learner != id);
        }
    }
    Ok(Step::Request(change))
}

/// The request that changes nothing: members that are joining still become voters.
fn unchanged(current: &Configuration) -> MemberChange {
    let Configuration { voters, mut learners, pending_voters, .. } = current.clone();
    let voters = if pending_voters.is_empty() { voters } else { pending_voters };
    learners.retain(|learner| !voters.contains(learner));
    MemberChange { voters, learners, catch_up: CatchUp::First, ..MemberChange::default() }
}

fn check_address(current: &Configuration, id: NodeId, address: &str) -> Result<(), MemberError> {
    if address.is_empty() {
        return Err(MemberError::Invalid);
    }
    let mut others = current.addresses.iter().filter(|(other, _)| **other != id);
    match others.find(|(_, listed)| listed.iter().any(|listed| is_same(listed, address))) {
        Some((by, _)) => Err(MemberError::AddressInUse { address: address.to_owned(), by: *by }),
        None => Ok(()),
    }
}

/// Whether two addresses differ at most in their schemes. A path counts, because an application's
/// transport may tell members apart by it.
fn is_same(one: &str, other: &str) -> bool {
    fn place(address: &str) -> &str {
        address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/')
    }
    place(one) == place(other)
}

/// Whether `address` has the host and the port that the built-in transport needs.
pub(crate) fn is_dialable(address: &str) -> bool {
    let parts = jangada_net::host_port(address).rsplit_once(':');
    parts.is_some_and(|(host, port)| {
        !host.is_empty() && port.parse().is_ok_and(|port: u16| port > 0)
    })
}
