//! Surveys the hosts that remain after a loss, and carries out a [plan](crate::recovery) on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use jangada::driver::HOST_ID_MAX;
use jangada::{GroupId, GroupStatus, Index, NodeId, ReadLevel};
use jangada_raft::RoleKind;

use super::{OWN_STATE, Router, failed, has_leader};
use crate::adoption::adopt;
use crate::directory::{Change, Directory, Outcome};
use crate::error::Error;
use crate::key::Span;
use crate::lock;
use crate::machine::Shard;
use crate::protocol::{Call, Served, unexpected};
use crate::range::{Range, RangeCommand};
use crate::recovery::{
    DirectoryForce, DirectoryStep, Inventory, Log, LostKeys, Plan, Replica, RootMember, Step,
    Survey,
};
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
pub(crate) const STEPS_MAX: usize = 1024;

/// What each host has answered to a survey.
type Answers = BTreeMap<NodeId, Result<Inventory, Error>>;

impl<S: Shard> Router<S> {
    /// Takes the next steps of a recovery from the loss of these hosts. Succeeds with the lost keys
    /// once no step is left.
    pub(super) async fn force_ranges(&self, lost: Vec<NodeId>) -> Result<Vec<LostKeys>, Error> {
        let mut surveys = Vec::new();
        for _ in 0..SURVEYS {
            surveys.push(self.survey_without(&lost).await?);
        }
        let mut plans: Vec<Plan> = surveys.iter().map(Survey::plan).collect();
        let last = plans.pop().expect("there is a survey");

        let is_agreed = |group, step| plans.iter().all(|plan| plan.steps.get(group) == Some(step));
        let due = last.steps.iter().filter(|(group, step)| is_agreed(*group, *step));
        let due: Vec<_> = due.filter(|(_, step)| **step != Step::Wait).collect();
        let directory = match plans.iter().all(|plan| plan.directory == last.directory) {
            true => last.directory,
            false => DirectoryStep::Wait,
        };
        if !due.is_empty()
            || matches!(directory, DirectoryStep::Force(..) | DirectoryStep::Adopt(_))
        {
            let (for_directory, for_ranges) =
                join(self.recover_directory(directory, surveys), self.distribute(&due)).await;
            for_directory.and(for_ranges).map_err(Error::with_doubt)?;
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
        if directory != DirectoryStep::Serve {
            return Err(Error::unavailable(
                "the directory waits for a leader, or for a host to catch up; see the health",
            ));
        }
        if plans.iter().any(|plan| plan.lost != last.lost) {
            return Err(Error::unavailable("the ranges have changed meanwhile; call again"));
        }
        Ok(last.lost)
    }

    /// Asks all hosts that remain for their inventories.
    async fn survey_without(&self, lost: &[NodeId]) -> Result<Survey, Error> {
        let current = match has_leader(&self.root.status()) {
            true => self.read(Directory::clone).await.ok().map(Arc::new),
            false => None,
        };
        let is_current = current.is_some();
        let mut directory = current.unwrap_or_else(|| self.directory());

        // Without a current directory, this host may have missed shards and hosts for good. So it
        // takes the newest copy that any host has, and goes on to the hosts that the others know.
        let announced = if is_current { Vec::new() } else { self.announced_hosts()? };
        let mut answers = Answers::new();
        let mut needed = BTreeSet::from_iter(self.root.raw().status().configuration.members());
        needed.extend(directory.hosts.keys());
        loop {
            needed.retain(|host| !lost.contains(host));
            let unasked = Vec::from_iter(needed.iter().filter(|host| !answers.contains_key(host)));
            if unasked.is_empty() {
                break;
            }
            let known = (!is_current).then_some(directory.position());
            let asked = join_all(unasked.iter().map(|host| self.inventory_of(**host, known))).await;
            answers.extend(unasked.into_iter().copied().zip(asked));
            if !is_current {
                directory = self.keep_newest_copy(&mut answers);
                needed = known_hosts(&directory, &answers, &announced);
            }
        }

        let mut hosts = BTreeMap::new();
        for (host, answer) in answers.into_iter().filter(|(host, _)| needed.contains(host)) {
            let missing =
                |error: Error| Error::HostMissing(host, error.without_doubt().to_string());
            let inventory = answer.map_err(missing)?;
            if let Some(running) = inventory.connected.iter().find(|own| lost.contains(own)) {
                return Err(Error::HostRuns(*running));
            }
            hosts.insert(host, inventory);
        }
        match self.groups.host_id() {
            own if lost.contains(&own) => Err(Error::HostRuns(own)),
            _ => Ok(Survey { directory, is_current, hosts }),
        }
    }

    /// Takes the copies of the directory out of `answers`, and makes the newest one this host's.
    fn keep_newest_copy(&self, answers: &mut Answers) -> Arc<Directory> {
        let mut own = lock(&self.copy);
        for copy in answers.values_mut().flatten().filter_map(|inventory| inventory.copy.take()) {
            if copy.position() > own.position() {
                *own = Arc::new(copy);
            }
        }
        own.clone()
    }

    async fn inventory_of(
        &self,
        host: NodeId,
        known: Option<(u64, Index)>,
    ) -> Result<Inventory, Error> {
        if host == self.groups.host_id() {
            return Ok(self.inventory(known).await);
        }
        match self.ask(host, Call::Inventory(known), SURVEY_TIMEOUT).await? {
            Served::Value(inventory) => inventory.decode(),
            _ => Err(unexpected()),
        }
    }

    /// What this host shows, with its copy of the directory if that has a later position than
    /// `known`.
    pub(super) async fn inventory(&self, known: Option<(u64, Index)>) -> Inventory {
        // The host may have published a range since its agent last copied the directory.
        if known.is_some() {
            self.read_own_directory().await;
        }
        let copy = self.directory();
        let is_newer = known.is_some_and(|known| copy.position() > known);

        let replicas = self.groups.list().into_iter().map(|status| self.examine(status));
        let replicas = join_all(replicas).await;

        let status = self.root.raw().status();
        let addresses = |host| status.configuration.addresses.get(&host).cloned();
        let hosts = status.configuration.members();
        let root = RootMember {
            log: Log::of(&status),
            term: status.soft_state.term,
            durable_term: status.durable_term,
            commit: status.commit,
            leads: status.soft_state.role == RoleKind::Leader,
            hosts: hosts.map(|host| (host, addresses(host).unwrap_or_default())).collect(),
            removed: status.applied_state.membership.removed().to_vec(),
        };
        Inventory {
            report: self.introduction(),
            root,
            replicas,
            connected: self.connected_hosts(),
            copy: is_newer.then(|| Directory::clone(&copy)),
        }
    }

    fn connected_hosts(&self) -> Vec<NodeId> {
        self.groups.hosts().iter().filter(|host| host.is_up).map(|host| host.id).collect()
    }

    async fn examine(&self, GroupStatus { id: group, leader, .. }: GroupStatus) -> Replica {
        let host = self.groups.host_id();
        let mut replica = Replica { group, host, log: None, header: None, is_current: false };
        let Ok(range) = self.groups.get(group) else { return replica };
        let status = range.raw().status();
        replica.log = Some(Log::of(&status));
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

    async fn recover_directory(
        &self,
        step: DirectoryStep,
        mut surveys: Vec<Survey>,
    ) -> Result<(), Error> {
        match step {
            DirectoryStep::Serve | DirectoryStep::Wait => Ok(()),
            DirectoryStep::Force(host, force) if host == self.groups.host_id() => {
                self.force_directory(force).map(drop)
            }
            DirectoryStep::Force(host, force) => {
                self.ask(host, Call::ForceDirectory(force), SURVEY_TIMEOUT).await.map(drop)
            }
            DirectoryStep::Adopt(history) => {
                // One survey may miss a range that moves. The last one that has it counts.
                let ranges = surveys.iter().flat_map(Survey::led_ranges);
                let ranges: BTreeMap<_, _> = ranges.map(|range| (range.group, range)).collect();
                let Survey { directory, hosts, .. } = surveys.pop().expect("there is a survey");
                let hosts = hosts.into_iter().map(|(id, host)| (id, host.report)).collect();
                let copy = Arc::unwrap_or_clone(directory);
                let adopted = adopt(copy, history, hosts, ranges.into_values().collect());
                tracing::warn!(history, shards = adopted.shards.len(), "replacing the directory");
                self.change(Change::Adopt(Box::new(adopted))).await.map(drop)
            }
        }
    }

    /// Makes this host the directory's only voter. The library refuses that while the host is in
    /// contact with a leader. The next survey shows the result.
    pub(super) fn force_directory(&self, force: DirectoryForce) -> Result<Served, Error> {
        let DirectoryForce { after, commit, hosts } = force;
        if let Some(running) = self.connected_hosts().iter().find(|id| !hosts.contains_key(id)) {
            return Err(Error::HostRuns(*running));
        }
        let status = self.root.raw().status();
        if status.commit < commit {
            return Err(Error::unavailable("the host has restarted meanwhile; call again"));
        }
        if status.quarantine.is_some() || status.needs_snapshot {
            let reason = "its member of the directory cannot lead".to_owned();
            return Err(Error::HostMissing(self.groups.host_id(), reason));
        }
        if !hosts.keys().all(|host| (NodeId(1)..=HOST_ID_MAX).contains(host)) {
            return Err(Error::invalid("no host can have such an ID"));
        }
        self.root.raw().force(after, hosts);
        Ok(Served::Done)
    }

    /// Gives each step to its host.
    async fn distribute(&self, steps: &[(&GroupId, &Step)]) -> Result<(), Error> {
        let mut by_host: BTreeMap<NodeId, Vec<(GroupId, Step)>> = BTreeMap::new();
        for &(&group, step) in steps {
            match step.host() {
                Some(host) => by_host.entry(host).or_default().push((group, step.clone())),
                None => drop(self.change(Change::Forget(group)).await?),
            }
        }

        let calls = by_host.into_iter().map(|(host, mut steps)| async move {
            steps.truncate(STEPS_MAX);
            match host == self.groups.host_id() {
                true => self.take_steps(steps).await,
                false => self.ask(host, Call::Steps(steps), 2 * STEPS_TIMEOUT).await,
            }
        });
        join_all(Vec::from_iter(calls)).await.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) async fn take_steps(&self, steps: Vec<(GroupId, Step)>) -> Result<Served, Error> {
        let steps = steps.into_iter().take(STEPS_MAX).map(|(group, step)| self.take(group, step));
        let results = within(&*self.runtime, STEPS_TIMEOUT, join_all(steps)).await;
        results.into_iter().flatten().collect::<Result<(), Error>>().map(|()| Served::Done)
    }

    /// Takes a step if its precondition holds on this host. The sender's survey may be old, and the
    /// sender may be wrong.
    async fn take(&self, group: GroupId, step: Step) -> Result<(), Error> {
        let refused = |reason| Err(Error::Unavailable(format!("range {group} {reason}")));
        if step.host() != Some(self.groups.host_id()) {
            return Err(Error::invalid("the step is not for this host"));
        }
        let replica = self.examine(self.groups.status(group).map_err(Error::unavailable)?).await;

        match step {
            // The library refuses a range that hears from a leader.
            Step::Force(_) => {
                let forced = self.groups.force_single_member_with(group, RangeCommand::Suspend);
                forced.await.map_err(Error::in_doubt)
            }
            Step::Resume(_, span) if replica.header.is_some_and(|own| own.is_suspended) => {
                self.resume(group, span).await
            }
            Step::Resume(..) => refused("is not suspended"),
            Step::Discard(_) if replica.log.is_some_and(|log| log.is_empty()) => {
                self.groups.force_delete(group).await.map_err(Error::in_doubt)
            }
            Step::Discard(_) => refused("has data on this host, and so is not discarded"),
            Step::Wait | Step::Forget => unreachable!("such a step names no host"),
        }
    }

    async fn resume(&self, group: GroupId, span: Span) -> Result<(), Error> {
        let Outcome::Epoch(epoch) = self.change(Change::NextEpoch).await? else {
            return Err(unexpected());
        };
        let range = self.groups.get(group).map_err(Error::unavailable)?;
        tracing::warn!(%group, ?span, epoch, "a forced range serves these keys again");
        range.propose(RangeCommand::Resume(span, epoch)).await.map(drop).map_err(failed)
    }
}

/// The hosts that the directory or any host knows or that have announced themselves, and of whose
/// removal no host knows.
fn known_hosts(directory: &Directory, answers: &Answers, announced: &[NodeId]) -> BTreeSet<NodeId> {
    let members = || answers.values().flatten().map(|inventory| &inventory.root);
    let listed = members().flat_map(|member| member.hosts.keys()).chain(directory.hosts.keys());
    let is_removed = |host: &&NodeId| members().any(|member| member.removed.contains(host));
    listed.chain(announced).filter(|host| !is_removed(host)).copied().collect()
}
