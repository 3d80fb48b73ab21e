//! Plans a forced recovery: how the shard directory and the ranges continue once some hosts are
//! lost for good. The plan is a pure function of what the remaining hosts show. A *range* is a Raft
//! group that holds a span of one shard's keys, its members are its *replicas*, and its *header* is
//! the part of its state that names the shard and the span. The directory lists the shards and
//! their ranges.
//!
//! A range without a majority is *forced*: its most complete replica becomes its only voter. That
//! replica may have missed a split, and so may claim keys that another range serves. Which keys it
//! claims is known only after it has applied its log. So a forced range is *suspended* by the same
//! write that forces it, and serves nothing until all ranges of its shard have a leader again. It
//! then *resumes* with the keys that no other range has.
//!
//! For example, the range P on the hosts 1, 2 and 3 has split off Q at "m", and Q has moved to the
//! hosts 2, 4 and 5. Host 1 has missed the split, and the hosts 2 and 3 are lost:
//!
//! ```text
//! Force P on host 1     P has all keys again, and is suspended; Q still has its majority
//! Resume P with ""..m   P drops its old copy of Q's keys, and serves
//! ```
//!
//! If Q had been lost with all its replicas, P would resume with all keys, and the directory would
//! forget Q. Each plan is made anew from what the hosts show, so a recovery that was interrupted
//! continues with the next one.
//!
//! A range resumes in a new *epoch*, a number that the directory gives out so that the range's
//! fencing tokens keep rising although entries were lost. The directory is the state of the *root
//! group*, which has a member on every host, and each forced recovery of that group begins a new
//! *history* with a higher number. If the directory has lost its majority too, the order is:
//!
//! 1. Force the directory and the ranges. The newest valid copy of the directory says which groups
//!    need no recovery.
//! 2. Wait until every remaining host has durably recorded the directory's new history. Another
//!    loss then leads to a still later history, and so to higher IDs and epochs.
//! 3. Replace the directory by an [adoption](crate::adoption), once every group that the copy lacks
//!    has a leader and so can be read.
//! 4. Resume the ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jangada::driver::host_of;
use jangada::raw::{Configuration, Status};
use jangada::{GroupId, Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::directory::{Descriptor, Directory, HostReport};
use crate::key::{Span, gaps};
use crate::range::{Header, ShardId};

/// Keys of which no remaining host has a range. Requests for them fail, and so does a backup of
/// their shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LostKeys {
    /// The name of the shard.
    pub shard: String,
    /// The keys.
    pub span: Span,
}

/// What one remaining host shows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Inventory {
    pub(crate) report: HostReport,
    pub(crate) root: RootMember,
    pub(crate) replicas: Vec<Replica>,
    /// The hosts to which it is connected.
    pub(crate) connected: Vec<NodeId>,
    /// Whether it has followed a leader of the directory since its start.
    #[serde(default)]
    pub(crate) has_heard_leader: bool,
    /// Its copy of the directory, if that was asked for and is newer.
    pub(crate) copy: Option<Directory>,
}

/// A host's member of the root group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RootMember {
    pub(crate) log: Log,
    pub(crate) term: Term,
    /// The term of its last durable entry.
    pub(crate) durable_term: Term,
    pub(crate) commit: Index,
    pub(crate) leads: bool,
    /// The hosts in its newest configuration, with their addresses for peers.
    pub(crate) hosts: BTreeMap<NodeId, Vec<String>>,
    /// The hosts of whose removal it knows.
    pub(crate) removed: Vec<NodeId>,
}

/// A replica on a host that remains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) group: GroupId,
    pub(crate) host: NodeId,
    /// `None` while the replica opens, and after it has failed.
    pub(crate) log: Option<Log>,
    /// `None` before the *claim*, the command that makes a new group a range, and while its state
    /// cannot be read, as within a split.
    pub(crate) header: Option<Header>,
    /// Whether it leads, and has read its header linearizably.
    pub(crate) is_current: bool,
}

/// What decides whether a replica can be elected.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Log {
    pub(crate) member: NodeId,
    /// The term and the index of its last entry.
    pub(crate) last: (Term, Index),
    /// The voters of its newest configuration. Empty if it has received nothing of its group.
    pub(crate) voters: Vec<NodeId>,
    /// The former voters, while that configuration is a joint one.
    pub(crate) outgoing: Vec<NodeId>,
    /// Whether its disk has lost data, so that it votes only after a leader has caught it up.
    pub(crate) is_recovering: bool,
    /// Whether it campaigns. A learner does not, however complete its log is.
    pub(crate) is_voter: bool,
}

/// What the directory needs next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DirectoryStep {
    /// Nothing, because it serves.
    Serve,
    /// Nothing can be done yet, because it elects a leader, or some host has yet to catch up.
    Wait,
    /// Make this host its only voter.
    Force(NodeId, DirectoryForce),
    /// Replace it by an adoption, for this history.
    Adopt(u64),
}

/// Tells a host to become the directory's only voter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DirectoryForce {
    /// The highest term of any remaining host. The new history begins above it.
    pub(crate) after: Term,
    /// The highest commit index of any remaining host. The chosen host had it during the survey,
    /// and refuses if a restart has lowered its own since.
    pub(crate) commit: Index,
    /// The remaining hosts, with their addresses for peers.
    pub(crate) hosts: BTreeMap<NodeId, Vec<String>>,
}

/// What a group needs next.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Nothing can be done yet, because the group or another one of its shard has no leader.
    Wait,
    /// Force the group to continue from its replica on this host.
    Force(NodeId),
    /// Let the suspended range on this host serve these keys.
    Resume(NodeId, Span),
    /// Delete the empty replica on this host, because no replica remains that could fill it.
    Discard(NodeId),
    /// Remove this lost range from the directory, because the range from which it was split serves
    /// those keys again.
    Forget,
}

impl Step {
    /// The host that takes the step, if it concerns a replica.
    pub(crate) fn host(&self) -> Option<NodeId> {
        match self {
            Step::Force(host) | Step::Resume(host, _) | Step::Discard(host) => Some(*host),
            Step::Wait | Step::Forget => None,
        }
    }
}

/// The next steps of a recovery. It is complete once there are none, and the directory serves.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) directory: DirectoryStep,
    pub(crate) steps: BTreeMap<GroupId, Step>,
    pub(crate) lost: Vec<LostKeys>,
}

/// A range with a leader.
#[derive(Clone, Copy)]
struct LedRange<'a> {
    group: GroupId,
    /// The host of the leader.
    host: NodeId,
    header: &'a Header,
}

/// What all remaining hosts have shown.
pub(crate) struct Survey {
    /// The newest *valid* copy of the directory: one that was not taken between a forced recovery
    /// of the root group and its adoption, when the state may hold changes that never took place.
    pub(crate) directory: Arc<Directory>,
    /// Whether that copy was read linearizably, so that the directory serves.
    pub(crate) is_current: bool,
    pub(crate) hosts: BTreeMap<NodeId, Inventory>,
}

/// The groups of a [`Survey`] that matter to a recovery, sorted by their condition.
#[derive(Default)]
struct Groups<'a> {
    /// The ranges with a leader, by their shards.
    led: BTreeMap<ShardId, Vec<LedRange<'a>>>,
    /// The suspended ranges of shards that are still being created.
    suspended_in_creation: Vec<LedRange<'a>>,
    /// The groups without a leader, each with its replicas, except for those in `empty`.
    leaderless: Vec<(GroupId, Vec<&'a Replica>)>,
    /// The shards of the groups in `leaderless`. `None` stands for a group of an unknown shard.
    unsettled: BTreeSet<Option<ShardId>>,
    /// The groups whose replicas have all received nothing, each with the host of one replica.
    empty: Vec<(GroupId, NodeId)>,
}

impl Groups<'_> {
    /// Whether all ranges of the shard have a leader, so that their keys are known. A leaderless
    /// group of an unknown shard may belong to any shard.
    fn is_settled(&self, shard: ShardId) -> bool {
        !self.unsettled.contains(&None) && !self.unsettled.contains(&Some(shard))
    }
}

impl Replica {
    /// Whether the replica runs, but has received nothing of its group.
    pub(crate) fn is_empty(&self) -> bool {
        self.log.as_ref().is_some_and(Log::is_empty)
    }
}

impl Log {
    pub(crate) fn of(status: &Status) -> Log {
        let applied = status.applied_state.membership.configuration();
        Log {
            member: status.id,
            last: (status.last_term, status.last),
            voters: status.configuration.voters.clone(),
            outgoing: status.configuration.outgoing.clone(),
            is_recovering: status.is_recovering,
            // A member campaigns until its demotion is committed.
            is_voter: status.configuration.is_voter(status.id) || applied.is_voter(status.id),
        }
    }

    /// Whether the member has received nothing of its group.
    pub(crate) fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }
}

impl Survey {
    /// Plans the next steps.
    pub(crate) fn plan(&self) -> Plan {
        let groups = self.sort_groups();
        let mut plan = Plan {
            directory: self.plan_directory(&groups),
            steps: plan_leaderless(&groups),
            lost: Vec::new(),
        };

        // A range resumes in an epoch that only a serving directory can give out.
        if self.is_current {
            self.plan_resumptions(&groups, &mut plan);
            self.compare_with_directory(&groups, &mut plan);
        }
        plan
    }

    /// Whether the surveyed hosts know all others. Those that were down may have missed new ones.
    pub(crate) fn knows_hosts(&self) -> bool {
        self.is_current || self.hosts.values().any(|inventory| inventory.has_heard_leader)
    }

    /// The groups that have a leader, as their leaders have described them.
    pub(crate) fn led_ranges(&self) -> impl Iterator<Item = Descriptor> {
        self.replicas().filter(|replica| replica.is_current).filter_map(|leader| {
            let hosts = leader.log.as_ref()?.voters.iter().copied().map(host_of).collect();
            Some(Descriptor::new(leader.group, leader.header.clone()?, hosts, leader.host))
        })
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.hosts.values().flat_map(|inventory| &inventory.replicas)
    }

    fn root_members(&self) -> impl Iterator<Item = &RootMember> {
        self.hosts.values().map(|inventory| &inventory.root)
    }

    /// Sorts the groups by their condition, and leaves out those that need no recovery.
    fn sort_groups(&self) -> Groups<'_> {
        let mut by_group: BTreeMap<GroupId, Vec<&Replica>> = BTreeMap::new();
        for replica in self.replicas() {
            by_group.entry(replica.group).or_default().push(replica);
        }

        let mut groups = Groups::default();
        for (group, replicas) in by_group {
            let known_header = self.header_of(group, &replicas);
            if self.is_to_be_removed(group, known_header) {
                continue;
            }

            let Some(leader) = replicas.iter().find(|replica| replica.is_current) else {
                if replicas.iter().all(|replica| replica.is_empty()) {
                    groups.empty.push((group, replicas[0].host));
                } else {
                    groups.unsettled.insert(known_header.map(|header| header.shard));
                    groups.leaderless.push((group, replicas));
                }
                continue;
            };

            // A leader without a header has claimed no keys yet.
            let Some(header) = &leader.header else { continue };
            let range = LedRange { group, host: leader.host, header };
            if !self.is_in_creation(group) {
                groups.led.entry(header.shard).or_default().push(range);
            } else if header.is_suspended {
                groups.suspended_in_creation.push(range);
            }
        }

        // Of two ranges with the same first key, one that serves has the better claim, and then one
        // that the directory lists.
        for ranges in groups.led.values_mut() {
            ranges.sort_by_key(|&LedRange { group, header, .. }| {
                (&header.span.start, header.is_suspended, !self.is_listed(group))
            });
        }
        groups
    }

    /// The header of a group as the directory lists it, or else as one of its replicas has it.
    fn header_of<'a>(&'a self, group: GroupId, replicas: &[&'a Replica]) -> Option<&'a Header> {
        if let Some(entry) = self.directory.ranges.get(&group) {
            return Some(&entry.range.header);
        }

        // During a restore, a replica may still have the header of the group that was backed up.
        let mut headers = replicas.iter().filter_map(|replica| replica.header.as_ref());
        headers.find(|header| header.belongs_to(group))
    }

    /// Whether the hosts remove this group anyway, because it belongs to no shard or to one that is
    /// being deleted. They need no majority of the group for that.
    fn is_to_be_removed(&self, group: GroupId, header: Option<&Header>) -> bool {
        self.directory.is_garbage(group, header)
            || header.is_some_and(|header| self.directory.is_deleting(header))
    }

    fn is_listed(&self, group: GroupId) -> bool {
        self.directory.ranges.contains_key(&group)
    }

    /// Whether the group belongs to a shard that is still being created. The directory gives such
    /// groups IDs below [`GroupId::DRAWN_MIN`], whereas a split draws a higher one.
    fn is_in_creation(&self, group: GroupId) -> bool {
        !self.is_listed(group) && group < GroupId::DRAWN_MIN
    }

    /// Decides what the directory needs: steps 1 to 3 in the description of this module.
    fn plan_directory(&self, groups: &Groups<'_>) -> DirectoryStep {
        if self.is_current {
            return DirectoryStep::Serve;
        }

        // With a leader, the root group needs no forced recovery, but may just have had one.
        let highest_term = self.root_members().map(|member| member.term).max().unwrap_or_default();
        if self.root_members().any(|member| member.leads) {
            let history = highest_term.history();
            if self.is_adoption_due(history, groups) {
                return DirectoryStep::Adopt(history);
            }
            return DirectoryStep::Wait;
        }

        let logs: Vec<&Log> = self.root_members().map(|member| &member.log).collect();
        if can_elect(&logs) {
            return DirectoryStep::Wait;
        }

        // The other remaining members go on as learners, so the voter must have every entry that
        // they have applied. The log whose last entry has the highest term may lack one (figure 8
        // of the Raft paper), but the log with the highest commit index cannot.
        let voter = self
            .root_members()
            .filter(|member| !member.log.is_empty())
            .max_by_key(|member| (member.commit, member.log.last, member.log.member));
        let Some(voter) = voter else { return DirectoryStep::Wait };

        let hosts = self.hosts.keys().map(|&host| (host, self.peer_addresses(host, voter)));
        let force =
            DirectoryForce { after: highest_term, commit: voter.commit, hosts: hosts.collect() };
        DirectoryStep::Force(voter.log.member, force)
    }

    /// Whether to replace the directory by an adoption now that the root group is in `history`.
    fn is_adoption_due(&self, history: u64, groups: &Groups<'_>) -> bool {
        // The root group was not forced, or the adoption has taken place already.
        if self.directory.history >= history {
            return false;
        }

        // A host that has not stored the new history could begin the same one after another loss,
        // and would then give out the same IDs and epochs again.
        if self.root_members().any(|member| member.durable_term.history() != history) {
            return false;
        }

        // An unlisted group may belong to a shard that must be adopted, but it can be read only
        // once it has a leader.
        groups.leaderless.iter().all(|(group, _)| self.is_listed(*group))
    }

    /// The addresses of `host` for peers, as `voter` knows them, or else as any other member does.
    fn peer_addresses(&self, host: NodeId, voter: &RootMember) -> Vec<String> {
        let mut members = std::iter::once(voter).chain(self.root_members());
        members.find_map(|member| member.hosts.get(&host)).cloned().unwrap_or_default()
    }

    /// Decides with which keys each suspended range resumes, or that it must wait.
    fn plan_resumptions(&self, groups: &Groups<'_>, plan: &mut Plan) {
        // Such a range has never been split, so it keeps all its keys.
        for range in &groups.suspended_in_creation {
            plan.steps.insert(range.group, Step::Resume(range.host, range.header.span.clone()));
        }

        for (&shard, ranges) in &groups.led {
            for (range, span) in ranges.iter().zip(divide(ranges)) {
                if !range.header.is_suspended {
                    continue;
                }

                // A range without a leader may turn out to have some of these keys.
                if groups.is_settled(shard) {
                    plan.steps.insert(range.group, Step::Resume(range.host, span));
                } else {
                    plan.steps.insert(range.group, Step::Wait);
                }
            }
        }
    }

    /// For each shard whose ranges all serve, finds the listed ranges that others have replaced,
    /// and the keys that no range has.
    fn compare_with_directory(&self, groups: &Groups<'_>, plan: &mut Plan) {
        for (name, shard) in &self.directory.shards {
            let ranges = groups.led.get(&shard.id).map(Vec::as_slice).unwrap_or_default();
            let is_any_suspended = ranges.iter().any(|range| range.header.is_suspended);
            if shard.is_deleting || !groups.is_settled(shard.id) || is_any_suspended {
                continue;
            }

            // If the directory lists another range within the keys of one that serves, that other
            // range is lost, and its keys have gone back to the range from which it was split.
            for range in ranges {
                let span = &range.header.span;
                let from_start = shard.ranges.range(&span.start..);
                for (_, &listed) in from_start.take_while(|(first_key, _)| span.has(first_key)) {
                    if listed != range.group {
                        plan.steps.insert(listed, Step::Forget);
                    }
                }
            }

            for span in gaps(ranges.iter().map(|range| &range.header.span)) {
                plan.lost.push(LostKeys { shard: name.clone(), span });
            }
        }
    }
}

/// Returns the steps for the groups without a leader.
fn plan_leaderless(groups: &Groups<'_>) -> BTreeMap<GroupId, Step> {
    let mut steps = BTreeMap::new();
    for (group, replicas) in &groups.leaderless {
        let step = match host_to_force(replicas) {
            Some(host) => Step::Force(host),
            None => Step::Wait,
        };
        steps.insert(*group, step);
    }

    // A range without a leader may be within a split. An empty replica may belong to the new half,
    // and get its state once that range continues.
    if groups.leaderless.is_empty() {
        for &(group, host) in &groups.empty {
            steps.insert(group, Step::Discard(host));
        }
    }
    steps
}

/// The host from whose replica a group without a leader is to continue, or `None` to wait.
fn host_to_force(replicas: &[&Replica]) -> Option<NodeId> {
    // A replica that does not run may be the most complete one, so the choice waits for it.
    let mut logs = Vec::new();
    for replica in replicas {
        logs.push(replica.log.as_ref()?);
    }

    // An election loses nothing, but a forced recovery may.
    if can_elect(&logs) {
        return None;
    }

    let candidates = logs.into_iter().filter(|log| !log.is_empty());
    let most_complete = candidates.max_by_key(|log| (log.last, host_of(log.member)))?;
    Some(host_of(most_complete.member))
}

/// Whether one of these members can win an election with the votes of the others.
fn can_elect(logs: &[&Log]) -> bool {
    logs.iter().any(|candidate| can_win(candidate, logs))
}

/// Whether `candidate` campaigns, and would get a quorum of votes from the members in `logs`.
fn can_win(candidate: &Log, logs: &[&Log]) -> bool {
    if !candidate.is_voter || candidate.is_recovering {
        return false;
    }

    // A member votes only for a candidate whose log is at least as complete as its own (§5.4.1).
    let grants_vote = |voter: NodeId| match logs.iter().find(|log| log.member == voter) {
        Some(log) => !log.is_recovering && log.last <= candidate.last,
        None => false,
    };
    let configuration = Configuration {
        voters: candidate.voters.clone(),
        outgoing: candidate.outgoing.clone(),
        ..Configuration::default()
    };
    configuration.is_quorum(grants_vote)
}

/// Returns the keys that each range of a shard is to serve. The ranges are ordered by their first
/// keys, and of two with the same first key, the one with the better claim comes first.
fn divide(ranges: &[LedRange<'_>]) -> Vec<Span> {
    let mut spans = Vec::new();
    // The keys of the last range so far that has kept any.
    let mut taken: Option<Span> = None;
    for (place, range) in ranges.iter().enumerate() {
        let span = &range.header.span;
        let limit = if !range.header.is_suspended {
            // A range that serves keeps all its keys.
            None
        } else if taken.as_ref().is_some_and(|taken| taken.has(&span.start)) {
            // A range with a better claim has the first key, so this range keeps nothing.
            Some(span.start.clone())
        } else {
            // This range ends where the next one begins, because that one was split from it and so
            // has the newer state.
            let mut starts = ranges[place..].iter().map(|later| &later.header.span.start);
            starts.find(|start| **start > span.start).cloned()
        };

        let kept = span.intersect(&Span { start: span.start.clone(), end: limit });
        if !kept.is_empty() {
            taken = Some(kept.clone());
        }
        spans.push(kept);
    }
    spans
}
