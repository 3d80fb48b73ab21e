//! Surveys the hosts that remain after a loss, and carries out a [plan](crate::recovery) on them.
//!
//! A shard's keys are divided into *ranges*, each of which is a Raft group. The *directory* lists
//! them. It is the state of the root group, and each forced recovery of that group begins a new
//! *history* with a higher number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, join_all};
use jangada::driver::HOST_ID_MAX;
use jangada::{GroupId, GroupStatus, Index, NodeId, ReadLevel};
use jangada_raft::{ADDRESS_BYTES_MAX, MEMBERS_MAX, RoleKind};

use super::{OWN_STATE, Router, failed, has_leader};
use crate::adoption::adopt;
use crate::directory::{Change, Directory};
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

const DIRECTORY_WAITS: &str =
    "the shard directory waits for a leader, or for a host to catch up; see the health";

const UNKNOWN_HOSTS: &str = "no remaining host has heard from the shard directory since its start, \
    so other hosts may run of which they do not know; name all that remain in `force_ranges_with`";

/// What each host has answered to a survey.
type Answers = BTreeMap<NodeId, Result<Inventory, Error>>;

impl<S: Shard> Router<S> {
    /// Takes the next steps of a forced recovery from the loss of these hosts. Succeeds with the
    /// lost keys once no step is left. Until then it fails, and the client calls again.
    /// `remaining` has all other hosts with their addresses, or is empty.
    pub(super) async fn force_ranges(
        &self,
        lost: Vec<NodeId>,
        remaining: Vec<(NodeId, String)>,
    ) -> Result<Vec<LostKeys>, Error> {
        let is_unfit = |(host, address): &(NodeId, String)| {
            lost.contains(host) || address.len() > ADDRESS_BYTES_MAX
        };
        if remaining.len() > MEMBERS_MAX || remaining.iter().any(is_unfit) {
            return Err(Error::invalid("name each host either as lost, or with its address"));
        }
        let named: Vec<NodeId> = remaining.iter().map(|(host, _)| *host).collect();
        lock(&self.named).retain(|_, _| named.is_empty());
        lock(&self.named).extend(remaining);

        let mut surveys = Vec::new();
        for _ in 0..SURVEYS {
            surveys.push(self.survey_without(&lost, &named).await?);
        }
        let mut earlier: Vec<Plan> = surveys.iter().map(Survey::plan).collect();
        let last = earlier.pop().expect("there is a survey");

        // Take the steps on which all plans agree. Only the next call can see their results.
        let range_steps = agreed_range_steps(&last, &earlier);
        let directory_step = agreed_directory_step(&last, &earlier);
        if named.is_empty() && !surveys.iter().all(Survey::knows_hosts) {
            return Err(match directory_step {
                DirectoryStep::Force(..) => Error::invalid(UNKNOWN_HOSTS),
                _ => Error::unavailable(DIRECTORY_WAITS),
            });
        }
        let changes_directory =
            matches!(directory_step, DirectoryStep::Force(..) | DirectoryStep::Adopt(_));
        if changes_directory || !range_steps.is_empty() {
            let (for_directory, for_ranges) =
                join(self.recover_directory(directory_step, surveys), self.distribute(range_steps))
                    .await;
            for_directory.and(for_ranges).map_err(Error::with_doubt)?;
            return Err(Error::in_doubt("the recovery goes on; call again to complete it"));
        }

        // No step is due, so the recovery is complete unless something still waits or changes.
        if let Some(group) = first_unfinished_group(&last, &earlier) {
            return Err(Error::Unavailable(format!(
                "range {group} waits for a leader, its own or that of another range; if the health \
                 shows a troubled replica, restart its host, or else stop that host for good and \
                 name it as lost"
            )));
        }
        if directory_step != DirectoryStep::Serve {
            return Err(Error::unavailable(DIRECTORY_WAITS));
        }
        if earlier.iter().any(|plan| plan.lost != last.lost) {
            return Err(Error::unavailable("the ranges have changed meanwhile; call again"));
        }
        Ok(last.lost)
    }

    /// Asks all hosts that remain for their inventories. Fails if one of them does not answer, or
    /// if a host in `lost` still runs.
    async fn survey_without(&self, lost: &[NodeId], named: &[NodeId]) -> Result<Survey, Error> {
        let current = self.read_current_directory().await;
        let is_current = current.is_some();
        let mut directory = current.unwrap_or_else(|| self.directory());
        // A host that was down may know none of those that remain. So hosts without a leader
        // announce themselves to each other.
        let mut announced = if is_current { Vec::new() } else { self.announced_hosts()? };
        announced.extend(named);

        // Ask the hosts that this one knows, and then those that their answers bring to light.
        let mut answers = Answers::new();
        let mut needed = BTreeSet::from_iter(self.root.raw().status().configuration.members());
        needed.extend(directory.hosts.keys());
        loop {
            needed.retain(|host| !lost.contains(host));
            let unasked: Vec<NodeId> =
                needed.iter().copied().filter(|host| !answers.contains_key(host)).collect();
            if unasked.is_empty() {
                break;
            }

            let known = if is_current { None } else { Some(directory.position()) };
            let asked = join_all(unasked.iter().map(|host| self.inventory_of(*host, known))).await;
            answers.extend(unasked.into_iter().zip(asked));

            // Without a current directory, this host may have missed shards and hosts for good. So
            // it takes the newest copy of any host, and goes on to the hosts that the others know.
            if !is_current {
                directory = self.keep_newest_copy(&mut answers);
                needed = known_hosts(&directory, &answers, &announced);
            }
        }

        // A host that was asked may have turned out to be removed, and then does not count.
        answers.retain(|host, _| needed.contains(host));
        let hosts = check_answers(answers, lost)?;
        let own = self.groups.host_id();
        if lost.contains(&own) {
            return Err(Error::HostRuns(own));
        }
        Ok(Survey { directory, is_current, hosts })
    }

    /// Reads the directory linearizably. Returns `None` if the directory does not serve.
    async fn read_current_directory(&self) -> Option<Arc<Directory>> {
        if !has_leader(&self.root.status()) {
            return None;
        }
        self.read(Directory::clone).await.ok().map(Arc::new)
    }

    /// Takes the copies of the directory out of `answers`, and makes the newest one this host's,
    /// unless its own is as new. Returns the copy that this host then has.
    fn keep_newest_copy(&self, answers: &mut Answers) -> Arc<Directory> {
        let mut newest = lock(&self.copy);
        for inventory in answers.values_mut().flatten() {
            let Some(copy) = inventory.copy.take() else { continue };
            if copy.position() > newest.position() {
                *newest = Arc::new(copy);
            }
        }
        newest.clone()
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
    /// `known`, the history and the applied index of the caller's copy. `None` asks for no copy.
    pub(super) async fn inventory(&self, known: Option<(u64, Index)>) -> Inventory {
        // The host may have published a range since its agent last copied the directory.
        if known.is_some() {
            self.read_own_directory().await;
        }
        let copy = self.directory();
        let is_newer = known.is_some_and(|known| copy.position() > known);

        let replicas = self.groups.list().into_iter().map(|status| self.examine(status));
        let replicas = join_all(replicas).await;

        Inventory {
            root: self.root_member(),
            report: self.introduction(),
            replicas,
            connected: self.connected_hosts(),
            has_heard_leader: self.has_heard_leader.load(Ordering::Relaxed)
                || has_leader(&self.root.status()),
            copy: if is_newer { Some(Directory::clone(&copy)) } else { None },
        }
    }

    /// Describes this host's member of the root group, whose state is the directory.
    fn root_member(&self) -> RootMember {
        let status = self.root.raw().status();
        let addresses = |host| status.configuration.addresses.get(&host).cloned();
        let hosts = status.configuration.members();
        RootMember {
            log: Log::of(&status),
            term: status.soft_state.term,
            durable_term: status.durable_term,
            commit: status.commit,
            leads: status.soft_state.role == RoleKind::Leader,
            hosts: hosts.map(|host| (host, addresses(host).unwrap_or_default())).collect(),
            removed: status.applied_state.membership.removed().to_vec(),
        }
    }

    fn connected_hosts(&self) -> Vec<NodeId> {
        self.groups.hosts().iter().filter(|host| host.is_up).map(|host| host.id).collect()
    }

    /// Describes this host's replica of a group, and leaves out what cannot be read now.
    async fn examine(&self, GroupStatus { id: group, leader, .. }: GroupStatus) -> Replica {
        let host = self.groups.host_id();
        let mut replica = Replica { group, host, log: None, header: None, is_current: false };

        // A replica that is opening or has failed shows nothing, and one within a split only its
        // log.
        let Ok(range) = self.groups.get(group) else { return replica };
        let status = range.raw().status();
        replica.log = Some(Log::of(&status));
        if status.applied_state.pending_split().is_some() {
            return replica;
        }

        // A leader counts as such only if a quorum confirms its read.
        let leads = leader == Some(host);
        let level = if leads { ReadLevel::Linearizable } else { OWN_STATE };
        let read = range.read_at(level, |range: &Range<S>, _| range.header().cloned());
        if let Some(Ok(header)) = within(&*self.runtime, READ_TIMEOUT, read).await {
            replica.header = header;
            replica.is_current = leads;
        }
        replica
    }

    async fn recover_directory(
        &self,
        step: DirectoryStep,
        surveys: Vec<Survey>,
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
                let mut adopted = adopt_surveyed(surveys, history);
                // An older host would take the IDs for the epochs.
                if !self.knows_restores() {
                    adopted.epoch_offset = 0;
                }
                tracing::warn!(
                    history,
                    shards = adopted.shards.len(),
                    "replacing the shard directory"
                );
                self.change(Change::Adopt(Box::new(adopted))).await.map(drop)
            }
        }
    }

    /// Makes this host the directory's only voter, and the other remaining hosts its learners. The
    /// `jangada` library refuses that while the host is in contact with a leader. The next survey
    /// shows the result.
    pub(super) fn force_directory(&self, force: DirectoryForce) -> Result<Served, Error> {
        let DirectoryForce { after, commit, hosts } = force;

        // All hosts but those in `hosts` are given up. If one of them runs, the result could be a
        // split brain.
        if let Some(running) = self.connected_hosts().iter().find(|id| !hosts.contains_key(id)) {
            return Err(Error::HostRuns(*running));
        }

        // This host was chosen for having the highest commit index, which a restart can lower.
        let status = self.root.raw().status();
        if status.commit < commit {
            return Err(Error::unavailable("the host has restarted meanwhile; call again"));
        }
        if status.quarantine.is_some() || status.needs_snapshot {
            let reason = "its member of the shard directory cannot lead".to_owned();
            return Err(Error::HostMissing(self.groups.host_id(), reason));
        }
        if !hosts.keys().all(|host| (NodeId(1)..=HOST_ID_MAX).contains(host)) {
            return Err(Error::invalid("no host can have such an ID"));
        }

        self.root.raw().force(after, hosts);
        Ok(Served::Done)
    }

    /// Has each step taken by its host. No step may be [`Step::Wait`].
    async fn distribute(&self, steps: Vec<(GroupId, Step)>) -> Result<(), Error> {
        let mut by_host: BTreeMap<NodeId, Vec<(GroupId, Step)>> = BTreeMap::new();
        for (group, step) in steps {
            match step.host() {
                Some(host) => by_host.entry(host).or_default().push((group, step)),
                // The step is `Forget`, which changes only the directory.
                None => drop(self.change(Change::Forget(group)).await?),
            }
        }

        // All hosts work at the same time. The next call plans the steps beyond the limit again.
        let calls = by_host.into_iter().map(|(host, mut steps)| async move {
            steps.truncate(STEPS_MAX);
            if host == self.groups.host_id() {
                self.take_steps(steps).await
            } else {
                self.ask(host, Call::Steps(steps), 2 * STEPS_TIMEOUT).await
            }
        });
        for result in join_all(Vec::from_iter(calls)).await {
            result?;
        }
        Ok(())
    }

    /// Takes steps on this host, all at the same time, and returns the first error.
    pub(super) async fn take_steps(&self, steps: Vec<(GroupId, Step)>) -> Result<Served, Error> {
        let steps = steps.into_iter().take(STEPS_MAX);
        let taking = join_all(steps.map(|(group, step)| self.take_step(group, step)));

        // A timeout is no error, because the next survey shows what is still to be done.
        let Some(results) = within(&*self.runtime, STEPS_TIMEOUT, taking).await else {
            return Ok(Served::Done);
        };
        for result in results {
            result?;
        }
        Ok(Served::Done)
    }

    /// Takes a step if its precondition holds on this host. The sender's survey may be old, and the
    /// sender may be wrong.
    async fn take_step(&self, group: GroupId, step: Step) -> Result<(), Error> {
        if step.host() != Some(self.groups.host_id()) {
            return Err(Error::invalid("the step is not for this host"));
        }
        let status = self.groups.status(group).map_err(Error::unavailable)?;
        let replica = self.examine(status).await;

        let refused = |reason| Err(Error::Unavailable(format!("range {group} {reason}")));
        match step {
            // The library refuses a range that hears from a leader.
            Step::Force(_) => {
                let forced = self.groups.force_single_member_with(group, RangeCommand::Suspend);
                forced.await.map_err(Error::in_doubt)
            }
            // Resuming drops all keys outside `span`, so a range that serves must never do it.
            Step::Resume(_, span) => {
                let Some(header) = replica.header.filter(|header| header.is_suspended) else {
                    return refused("is not suspended");
                };
                self.resume(group, span, header.epoch).await
            }
            // A replica that has any data may be the last copy of its range.
            Step::Discard(_) => {
                if !replica.is_empty() {
                    return refused("has data on this host, and so is not discarded");
                }
                self.groups.force_delete(group).await.map_err(Error::in_doubt)
            }
            Step::Wait | Step::Forget => unreachable!("such a step names no host"),
        }
    }

    /// Lets a suspended range serve `span`. A fencing token is an epoch with a log index, and a
    /// forced range may reuse the indexes of commands that it has lost. So it needs a new epoch, to
    /// keep its tokens above theirs.
    async fn resume(&self, group: GroupId, span: Span, old_epoch: u64) -> Result<(), Error> {
        let epoch = self.epoch_above(old_epoch).await?;
        let range = self.groups.get(group).map_err(Error::unavailable)?;
        tracing::warn!(%group, ?span, epoch, "a forced range serves these keys again");
        range.propose(RangeCommand::Resume(span, epoch)).await.map(drop).map_err(failed)
    }
}

/// The steps of the last plan that all earlier plans have too, except for waiting.
fn agreed_range_steps(last: &Plan, earlier: &[Plan]) -> Vec<(GroupId, Step)> {
    let mut agreed = Vec::new();
    for (group, step) in &last.steps {
        let is_agreed = earlier.iter().all(|plan| plan.steps.get(group) == Some(step));
        if is_agreed && *step != Step::Wait {
            agreed.push((*group, step.clone()));
        }
    }
    agreed
}

/// What all plans ask for the directory, or waiting if they differ.
fn agreed_directory_step(last: &Plan, earlier: &[Plan]) -> DirectoryStep {
    if earlier.iter().all(|plan| plan.directory == last.directory) {
        last.directory.clone()
    } else {
        DirectoryStep::Wait
    }
}

/// The first group of the last plan that keeps the recovery from being complete.
fn first_unfinished_group(last: &Plan, earlier: &[Plan]) -> Option<GroupId> {
    for (group, step) in &last.steps {
        // A plan has no step for a sound range. One that was sound in an earlier survey is without
        // a leader only for a moment, which has nothing to do with the loss.
        let was_sound = earlier.iter().any(|plan| !plan.steps.contains_key(group));
        let waits_briefly = *step == Step::Wait && was_sound;
        if !waits_briefly {
            return Some(*group);
        }
    }
    None
}

/// Returns the inventories in `answers`. Fails if a host has given none, or if it is connected to a
/// host in `lost`.
fn check_answers(answers: Answers, lost: &[NodeId]) -> Result<BTreeMap<NodeId, Inventory>, Error> {
    let mut inventories = BTreeMap::new();
    for (host, answer) in answers {
        let inventory = match answer {
            Ok(inventory) => inventory,
            Err(error) => return Err(Error::HostMissing(host, error.without_doubt().to_string())),
        };
        if let Some(running) = inventory.connected.iter().find(|peer| lost.contains(peer)) {
            return Err(Error::HostRuns(*running));
        }
        inventories.insert(host, inventory);
    }
    Ok(inventories)
}

/// The hosts that the directory or any host knows or that have announced themselves, and of whose
/// removal no host knows.
fn known_hosts(directory: &Directory, answers: &Answers, announced: &[NodeId]) -> BTreeSet<NodeId> {
    let members = || answers.values().flatten().map(|inventory| &inventory.root);

    let mut hosts: BTreeSet<NodeId> = directory.hosts.keys().copied().collect();
    hosts.extend(members().flat_map(|member| member.hosts.keys()));
    hosts.extend(announced);

    hosts.retain(|host| !members().any(|member| member.removed.contains(host)));
    hosts
}

/// Makes the directory for `history` from the last survey's copy and hosts, and from the ranges
/// that any of the surveys has found.
fn adopt_surveyed(mut surveys: Vec<Survey>, history: u64) -> Directory {
    // One survey may miss a range that moves. The last one that has it counts.
    let mut ranges = BTreeMap::new();
    for range in surveys.iter().flat_map(Survey::led_ranges) {
        ranges.insert(range.group, range);
    }

    let last = surveys.pop().expect("there is a survey");
    let reports = last.hosts.into_iter().map(|(id, inventory)| (id, inventory.report)).collect();
    adopt(Arc::unwrap_or_clone(last.directory), history, reports, ranges.into_values().collect())
}
