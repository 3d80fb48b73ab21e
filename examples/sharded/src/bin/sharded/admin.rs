//! The requests of an operator: the state of the cluster, its hosts, and ranges without a quorum.

use jangada::{GroupError, GroupId, GroupState, MemberError, MemberRole, NodeId};
use jangada_sharded::balancer;
use jangada_sharded::directory::{self, Action, Directory, HostId};
use jangada_sharded::range::Span;
use jangada_sharded::router::Error;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::http::{Api, PATIENCE};

/// The root group needs this many voters to survive the loss of one.
const VOTERS_MIN: usize = 3;

/// The cluster, as the directory on one host has it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Status {
    /// What needs attention, in words. Empty in a healthy cluster.
    pub(crate) problems: Vec<String>,
    /// The host that has responded, and the processor time that it has used.
    pub(crate) id: HostId,
    pub(crate) cpu_seconds: f64,
    pub(crate) hosts: Vec<HostRow>,
    pub(crate) ranges: Vec<RangeRow>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct HostRow {
    pub(crate) id: HostId,
    pub(crate) address: String,
    pub(crate) replicas: usize,
    pub(crate) leaders: usize,
    /// `None` for a host that has stopped reporting.
    pub(crate) load: Option<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RangeRow {
    pub(crate) group: String,
    pub(crate) span: Span,
    pub(crate) hosts: Vec<HostId>,
    pub(crate) leader: HostId,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) action: Option<Action>,
}

impl Api {
    pub(crate) fn status(&self) -> Status {
        let mut directory = Directory::clone(&self.router.directory());
        // The actions are taken out, so that the loads are the present ones, not the planned ones.
        let ranges = directory.ranges.values_mut().map(|entry| RangeRow {
            group: entry.range.group.to_string(),
            span: entry.range.span.clone(),
            hosts: entry.range.hosts.clone(),
            leader: entry.range.leader,
            bytes: entry.range.bytes,
            requests: entry.load.requests,
            action: entry.action.take(),
        });
        let ranges: Vec<RangeRow> = ranges.collect();
        let (loads, problems) = (balancer::loads(&directory), self.problems(&directory));
        let hosts = directory.hosts.into_iter().map(|(id, host)| HostRow {
            id,
            address: host.address,
            replicas: ranges.iter().filter(|range| range.hosts.contains(&id)).count(),
            leaders: ranges.iter().filter(|range| range.leader == id).count(),
            load: loads.get(&id).copied(),
        });
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let cpu_seconds = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
        Status {
            problems,
            id: self.groups.host_id().0,
            cpu_seconds,
            hosts: hosts.collect(),
            ranges,
        }
    }

    fn problems(&self, directory: &Directory) -> Vec<String> {
        let mut problems = Vec::new();
        if self.root.status().leader.is_none() {
            problems.push("the root group has no leader, so this status is out of date".to_owned());
        }
        for host in self.groups.hosts() {
            if !host.is_up {
                problems.push(format!("host {} is down", host.id.0));
            } else if host.is_full {
                problems.push(format!("the disk of host {} is full", host.id.0));
            }
        }
        for (id, host) in &directory.hosts {
            let failed = |group| format!("the replica of range {group} on host {id} has failed");
            problems.extend(host.failed.iter().map(failed));
        }
        for entry in
            directory.ranges.values().filter(|entry| !directory.is_recent(entry.reported_in))
        {
            problems.push(format!("no leader reports range {}", entry.range.group));
        }
        problems
    }

    /// The replicas on this host, as they are now. This needs no quorum of any group.
    pub(crate) fn replicas(&self) -> Value {
        let rows = self.groups.list().into_iter().map(|replica| {
            let log = self.groups.get(replica.id).ok().map(|handle| handle.status());
            let failure = match replica.state {
                GroupState::Failed(reason) => Some(reason),
                _ => None,
            };
            json!({
                "group": replica.id.to_string(),
                "hosts": replica.hosts.iter().map(|host| host.0).collect::<Vec<_>>(),
                "leader": replica.leader.map(|host| host.0),
                "last_term": log.as_ref().map(|log| log.last_term.0),
                "last_index": log.as_ref().map(|log| log.last.0),
                "failure": failure,
            })
        });
        rows.collect()
    }

    /// Continues a range from the replica on this host. The balancer then gives it new ones.
    pub(crate) async fn force_range(&self, group: &str) -> Result<Value, Error> {
        let group = group.parse::<GroupId>().map_err(|error| Error::Invalid(error.to_string()))?;
        match self.groups.force_single_member(group).await {
            Ok(()) => Ok(json!({})),
            Err(GroupError::HasQuorum(_)) => Err(Error::Invalid(format!(
                "range {group} has a leader or a majority of its hosts, and recovers by itself"
            ))),
            Err(error @ (GroupError::InDoubt { .. } | GroupError::Stopped)) => {
                Err(Error::InDoubt(error.to_string()))
            }
            Err(error) => Err(Error::Invalid(error.to_string())),
        }
    }

    /// Three or five voters are enough for the root group, so a further host is a learner there.
    pub(crate) async fn add_host(
        &self,
        id: HostId,
        peer: String,
        votes: Option<bool>,
    ) -> Result<Value, Error> {
        if id == 0 || id > u64::from(u32::MAX) {
            return Err(Error::Invalid(format!("a host's ID is from 1 to {}", u32::MAX)));
        }
        let added = match votes {
            Some(true) => self.root.add_member(NodeId(id), peer),
            Some(false) | None => self.root.add_learner(NodeId(id), peer),
        };
        let added = tokio::time::timeout(PATIENCE, added).await.map_err(|_| {
            Error::InDoubt(format!("host {id} must run and catch up before it votes; repeat this"))
        })?;
        added.map(|()| json!({})).map_err(member_error)
    }

    pub(crate) async fn remove_host(&self, id: HostId) -> Result<Value, Error> {
        let is_needed = self.root.read(move |directory| {
            balancer::loads(directory).contains_key(&id)
                || directory.ranges.values().any(|entry| entry.range.hosts.contains(&id))
        });
        if is_needed.await.map_err(|error| Error::Unavailable(error.to_string()))? {
            return Err(Error::Invalid(format!(
                "host {id} runs or still has replicas; stop it, and wait until they are replaced"
            )));
        }
        let mut voters = self.root.members();
        voters.retain(|member| member.role == MemberRole::Voter);
        if voters.len() <= VOTERS_MIN && voters.iter().any(|voter| voter.id.0 == id) {
            return Err(Error::Invalid(format!(
                "host {id} is one of only {} voters; first repeat /add-host for another running \
                 host, with \"votes\": true",
                voters.len()
            )));
        }
        self.root.remove_member(NodeId(id)).await.map_err(member_error)?;
        let forgotten = self.root.propose(directory::Command::Forget(id)).await;
        forgotten.map(|()| json!({})).map_err(|error| Error::InDoubt(error.to_string()))
    }
}

fn member_error(error: MemberError) -> Error {
    match error {
        MemberError::NoLeader | MemberError::Unavailable | MemberError::Stopped => {
            Error::InDoubt(error.to_string())
        }
        _ => Error::Invalid(error.to_string()),
    }
}
