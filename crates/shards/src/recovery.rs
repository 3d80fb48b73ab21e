//! Plans how the ranges continue once some hosts are lost for good. It is a pure function of the
//! [`Directory`] and of the replicas that remain.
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

use std::collections::{BTreeMap, BTreeSet};

use jangada::raw::Configuration;
use jangada::{GroupId, Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::directory::Directory;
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

/// A replica on a host that remains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) group: GroupId,
    pub(crate) host: NodeId,
    /// `None` while the replica opens, and after it has failed.
    pub(crate) log: Option<Log>,
    /// `None` before its claim, and while its state cannot be read, as within a split.
    pub(crate) header: Option<Header>,
    /// Whether it leads, and has read its header linearizably.
    pub(crate) is_current: bool,
}

/// What decides whether a replica can be elected.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Log {
    pub(crate) member: NodeId,
    pub(crate) last: (Term, Index),
    /// The voters of its newest configuration. Empty if it has received nothing of its group.
    pub(crate) voters: Vec<NodeId>,
    pub(crate) outgoing: Vec<NodeId>,
    /// Whether its disk has lost data, so that it votes only after a leader has caught it up.
    pub(crate) is_recovering: bool,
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
    /// Remove the range from the directory, because another range has its keys again.
    Forget,
}

/// The next steps of a recovery. It is complete once there are none.
#[derive(Default, Debug)]
pub(crate) struct Plan {
    pub(crate) steps: BTreeMap<GroupId, Step>,
    pub(crate) lost: Vec<LostKeys>,
}

/// A range with a leader.
#[derive(Clone, Copy)]
struct Led<'a> {
    group: GroupId,
    host: NodeId,
    header: &'a Header,
}

/// Plans the next steps. `replicas` must be those of all hosts that remain.
pub(crate) fn plan(directory: &Directory, replicas: &[Replica]) -> Plan {
    let mut groups: BTreeMap<GroupId, Vec<&Replica>> = BTreeMap::new();
    replicas.iter().for_each(|replica| groups.entry(replica.group).or_default().push(replica));
    let mut plan = Plan::default();
    let mut shards: BTreeMap<ShardId, Vec<Led<'_>>> = BTreeMap::new();
    // The shards that have a range without a leader. `None` may be any shard.
    let mut unsettled: BTreeSet<Option<ShardId>> = BTreeSet::new();
    let mut discards = Vec::new();
    for (group, replicas) in groups {
        let listed = directory.ranges.get(&group).map(|entry| &entry.range.header);
        let known = listed.or_else(|| replicas.iter().find_map(|replica| replica.header.as_ref()));
        // The agents remove such a group, with or without a majority.
        if directory.is_garbage(group, known) || known.is_some_and(|own| directory.is_deleting(own))
        {
            continue;
        }
        let is_empty =
            |replica: &&Replica| replica.log.as_ref().is_some_and(|log| log.voters.is_empty());
        match replicas.iter().find(|replica| replica.is_current) {
            Some(Replica { header: None, .. }) => {}
            Some(&&Replica { host, header: Some(ref header), .. }) => {
                let is_in_creation = listed.is_none()
                    && group < GroupId::DRAWN_MIN
                    && directory.has_given_out(header.shard);
                if !is_in_creation {
                    shards.entry(header.shard).or_default().push(Led { group, host, header });
                } else if header.is_suspended {
                    // Such a range has never been split.
                    plan.steps.insert(group, Step::Resume(host, header.span.clone()));
                }
            }
            None if replicas.iter().all(is_empty) => {
                discards.push((group, Step::Discard(replicas[0].host)));
            }
            None => {
                plan.steps.insert(group, host_to_force(&replicas).map_or(Step::Wait, Step::Force));
                unsettled.insert(known.map(|header| header.shard));
            }
        }
    }
    // An empty replica may yet be filled by a range that is within its split.
    if unsettled.is_empty() {
        plan.steps.extend(discards);
    }
    let is_settled = |shard| !unsettled.contains(&None) && !unsettled.contains(&Some(shard));
    for (shard, ranges) in &mut shards {
        ranges.sort_by_key(|Led { group, header, .. }| {
            (&header.span.start, header.is_suspended, !directory.ranges.contains_key(group))
        });
        for (range, span) in ranges.iter().zip(divide(ranges)) {
            if range.header.is_suspended {
                let step =
                    if is_settled(*shard) { Step::Resume(range.host, span) } else { Step::Wait };
                plan.steps.insert(range.group, step);
            }
        }
    }
    for (name, shard) in &directory.shards {
        let ranges = shards.remove(&shard.id).unwrap_or_default();
        if shard.is_deleting
            || !is_settled(shard.id)
            || ranges.iter().any(|range| range.header.is_suspended)
        {
            continue;
        }
        for Led { group, header: Header { span, .. }, .. } in &ranges {
            let within = shard.ranges.range(&span.start..).take_while(|(key, _)| span.has(key));
            let replaced = within.map(|(_, listed)| *listed).filter(|listed| listed != group);
            plan.steps.extend(replaced.map(|listed| (listed, Step::Forget)));
        }
        let lost = gaps(ranges.iter().map(|range| &range.header.span));
        plan.lost.extend(lost.into_iter().map(|span| LostKeys { shard: name.clone(), span }));
    }
    plan
}

/// The host of the most complete replica, if no replica can win an election (§5.4.1). A replica
/// that does not run may be the most complete one, so the choice waits for it.
fn host_to_force(replicas: &[&Replica]) -> Option<NodeId> {
    let logs = replicas.iter().map(|replica| Some((replica.log.as_ref()?, replica.host)));
    let logs: Vec<(&Log, NodeId)> = logs.collect::<Option<_>>()?;
    let candidates = || logs.iter().filter(|(log, _)| !log.voters.is_empty());
    let can_win = |candidate: &Log| {
        let Log { voters, outgoing, .. } = candidate.clone();
        Configuration { voters, outgoing, ..Configuration::default() }.is_quorum(|voter| {
            let own = logs.iter().find(|(log, _)| log.member == voter);
            own.is_some_and(|(log, _)| !log.is_recovering && log.last <= candidate.last)
        })
    };
    if candidates().any(|(log, _)| can_win(log)) {
        return None;
    }
    candidates().max_by_key(|(log, host)| (log.last, *host)).map(|(_, host)| *host)
}

/// The keys that each range of a shard is to serve. The ranges are ordered by their first keys, and
/// of two with the same first key, the one with the better claim comes first.
///
/// A range that serves keeps its keys. A suspended one ends where the next range begins, because a
/// later range was split from it and so has the newer state.
fn divide(ranges: &[Led<'_>]) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    let mut last = None::<Span>;
    for (place, Led { header: Header { span, is_suspended, .. }, .. }) in ranges.iter().enumerate()
    {
        let mut later = ranges[place..].iter().map(|range| &range.header.span.start);
        let end = match &last {
            _ if !is_suspended => None,
            Some(last) if last.has(&span.start) => Some(span.start.clone()),
            _ => later.find(|start| **start > span.start).cloned(),
        };
        let kept = span.intersect(&Span { start: span.start.clone(), end });
        if !kept.is_empty() {
            last = Some(kept.clone());
        }
        spans.push(kept);
    }
    spans
}
