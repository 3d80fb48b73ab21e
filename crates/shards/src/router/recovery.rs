//! Surveys the hosts that remain after a loss, and carries out a [plan](crate::recovery) on them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use jangada::{GroupId, GroupStatus, Index, NodeId, ReadLevel};

use super::{OWN_STATE, Router, failed, value};
use crate::directory::{Change, Directory};
use crate::error::Error;
use crate::lock;
use crate::machine::Shard;
use crate::protocol::{Call, Served, unexpected};
use crate::range::{Range, RangeCommand};
use crate::recovery::{Log, Plan, Replica, Step, plan};
use crate::runtime::within;

/// A step is taken only if this many surveys in a row call for it. The hosts answer at different
/// moments while ranges split and move, so one survey may miss a replica. For example, the first
/// survey finds the empty half of a split, the second finds that split complete, and only the third
/// is certain to find the replicas that have been filled.
const SURVEYS: usize = 3;

/// How long a survey waits for the state of a replica, and for the answer of a host.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a host may take for its steps. It watches a group for a few election timeouts before it
/// forces the group. Steps that take longer go on, and the next attempt sees their results.
const STEPS_TIMEOUT: Duration = Duration::from_secs(6);

/// Limits the steps of a host in one attempt, so that they fit into a request.
const STEPS_MAX: usize = 1024;

/// The replicas on a host, and perhaps its copy of the directory.
type Inventory = (Vec<Replica>, Option<Directory>);

impl<S: Shard> Router<S> {
    /// Takes the next steps of a recovery from the loss of these hosts. Succeeds with the lost keys
    /// once no step is left.
    pub(super) async fn force_ranges(&self, lost: Vec<NodeId>) -> Result<Served, Error> {
        let mut plans = Vec::new();
        for _ in 0..SURVEYS {
            plans.push(self.plan_without(&lost).await?);
        }
        let last = plans.pop().expect("there is a survey");
        let is_agreed = |group, step| plans.iter().all(|plan| plan.steps.get(group) == Some(step));
        let due = last.steps.iter().filter(|(group, step)| is_agreed(*group, *step));
        let due: Vec<_> = due.filter(|(_, step)| **step != Step::Wait).collect();
        if !due.is_empty() {
            self.distribute(&due).await.map_err(Error::with_doubt)?;
            return Err(Error::in_doubt("the recovery goes on; call again to complete it"));
        }
        // A range that is without a leader only for a moment has nothing to do with the loss.
        let is_open = |(group, step): &(&GroupId, &Step)| {
            **step != Step::Wait || plans.iter().all(|plan| plan.steps.contains_key(group))
        };
        if let Some((group, _)) = last.steps.iter().find(is_open) {
            return Err(Error::Unavailable(format!(
                "range {group} waits for a leader, its own or that of another range; if the health \
                 shows a troubled replica, restart its host, or else stop that host for good and \
                 name it as lost"
            )));
        }
        if plans.iter().any(|plan| plan.lost != last.lost) {
            return Err(Error::unavailable("the ranges have changed meanwhile; call again"));
        }
        value(&last.lost)
    }

    async fn plan_without(&self, lost: &[NodeId]) -> Result<Plan, Error> {
        if let Some(host) =
            self.groups.hosts().iter().find(|own| own.is_up && lost.contains(&own.id))
        {
            return Err(Error::Unavailable(format!(
                "host {} still runs; name only hosts that are stopped for good",
                host.id.0
            )));
        }
        let members = self.root.raw().status().configuration;
        let has_quorum = members.is_quorum(|voter| !lost.contains(&voter));
        let directory =
            if has_quorum { self.read(Directory::clone).await?.into() } else { self.directory() };
        let hosts = members.members().chain(directory.hosts.keys().copied());
        let hosts: BTreeSet<NodeId> = hosts.filter(|host| !lost.contains(host)).collect();
        // Without a quorum, this host may have missed shards and hosts for good. So the plan needs
        // the newest copy of the directory that any host has.
        let known = (!has_quorum).then_some(directory.applied);
        let asked = hosts.into_iter().map(|host| self.inventory_of(host, known));
        let (replicas, copies): (Vec<_>, Vec<_>) = try_join_all(asked).await?.into_iter().unzip();
        if let Some(newest) = copies.into_iter().flatten().max_by_key(|copy| copy.applied) {
            *lock(&self.copy) = newest.into();
            return Err(Error::unavailable("the host has had an old directory; call again"));
        }
        let mut plan = plan(&directory, &replicas.concat());
        plan.steps.retain(|_, step| has_quorum || *step != Step::Forget);
        Ok(plan)
    }

    async fn inventory_of(&self, host: NodeId, known: Option<Index>) -> Result<Inventory, Error> {
        if host == self.groups.host_id() {
            return Ok(self.inventory(known).await);
        }
        match self.ask(host, Call::Inventory(known), SURVEY_TIMEOUT).await {
            Ok(Served::Value(inventory)) => inventory.decode(),
            Ok(_) => Err(unexpected()),
            Err(error) => Err(Error::Unavailable(format!(
                "host {} may have the last replica of a range; start it, or name it as lost: {}",
                host.0,
                error.without_doubt()
            ))),
        }
    }

    /// The replicas on this host, and its copy of the directory if that has applied more than
    /// `known`.
    pub(super) async fn inventory(&self, known: Option<Index>) -> Inventory {
        let replicas = self.groups.list().into_iter().map(|status| self.examine(status));
        let copy = self.directory();
        let is_newer = known.is_some_and(|known| copy.applied > known);
        (join_all(replicas).await, is_newer.then(|| Directory::clone(&copy)))
    }

    async fn examine(&self, GroupStatus { id: group, leader, .. }: GroupStatus) -> Replica {
        let host = self.groups.host_id();
        let mut replica = Replica { group, host, log: None, header: None, is_current: false };
        let Ok(range) = self.groups.get(group) else { return replica };
        let status = range.raw().status();
        replica.log = Some(Log {
            member: status.id,
            last: (status.last_term, status.last),
            voters: status.configuration.voters.clone(),
            outgoing: status.configuration.outgoing.clone(),
            is_recovering: status.is_recovering,
        });
        if status.applied_state.pending_split().is_some() {
            return replica;
        }
        let leads = leader == Some(host);
        let level = if leads { ReadLevel::Linearizable } else { OWN_STATE };
        let read = range.read_at(level, |range: &Range<S>, _| range.header().cloned());
        if let Some(Ok(header)) = within(&*self.runtime, READ_TIMEOUT, read).await {
            (replica.header, replica.is_current) = (header, leads);
        }
        replica
    }

    /// Gives each step to its host.
    async fn distribute(&self, steps: &[(&GroupId, &Step)]) -> Result<(), Error> {
        let own = self.groups.host_id();
        let host_of = |step: &Step| match step {
            Step::Force(host) | Step::Resume(host, _) | Step::Discard(host) => *host,
            Step::Wait | Step::Forget => own,
        };
        let hosts: BTreeSet<NodeId> = steps.iter().map(|(_, step)| host_of(step)).collect();
        let calls = hosts.into_iter().map(|host| {
            let steps = steps.iter().filter(|(_, step)| host_of(step) == host).take(STEPS_MAX);
            let steps = steps.map(|(group, step)| (**group, (*step).clone())).collect();
            async move {
                match host == own {
                    true => self.take_steps(steps).await,
                    false => self.ask(host, Call::Steps(steps), 2 * STEPS_TIMEOUT).await,
                }
            }
        });
        join_all(Vec::from_iter(calls)).await.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) async fn take_steps(&self, steps: Vec<(GroupId, Step)>) -> Result<Served, Error> {
        let steps = steps.into_iter().take(STEPS_MAX).map(|(group, step)| self.take(group, step));
        let results = within(&*self.runtime, STEPS_TIMEOUT, join_all(steps)).await;
        results.into_iter().flatten().collect::<Result<(), Error>>().map(|()| Served::Done)
    }

    async fn take(&self, group: GroupId, step: Step) -> Result<(), Error> {
        match step {
            Step::Wait => Ok(()),
            Step::Force(_) => {
                let forced = self.groups.force_single_member_with(group, RangeCommand::Suspend);
                forced.await.map_err(Error::in_doubt)
            }
            Step::Resume(_, span) => {
                let range = self.groups.get(group).map_err(Error::unavailable)?;
                tracing::warn!(%group, ?span, "a forced range serves these keys again");
                range.propose(RangeCommand::Resume(span)).await.map(drop).map_err(failed)
            }
            Step::Discard(_) => self.groups.force_delete(group).await.map_err(Error::in_doubt),
            Step::Forget => self.change(Change::Forget(group)).await.map(drop),
        }
    }
}
