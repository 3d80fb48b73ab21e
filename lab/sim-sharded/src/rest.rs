//! What must hold once the faults, the clients and the operator have stopped.
//!
//! The cluster is *in order* when the ranges of each shard cover all keys exactly once, each has
//! three voters that agree, and nothing is left of any other member. It is *at rest* when it has
//! stayed so for a while in which no balancer has acted. Then each key is used once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jangada::driver::{Place, host_of};
use jangada::host::{MemberState, member_name};
use jangada::raw::Status;
use jangada::{GroupId, NodeId};
use jangada_raft::RoleKind;
use jangada_shards::driver::{Directory, covers_all_keys, plan};
use jangada_sim::Rest;

use crate::application::Kind;
use crate::departures::Departure;
use crate::journal::{Name, Subject};
use crate::model::{Existence, SHARDS};
use crate::operator::REPLICAS;
use crate::process::{Death, Server};
use crate::world::{Stopped, World};

/// The time within which the cluster must come to rest. The balancer needs many rounds, because it
/// pauses after each action, and the loads that it has measured fade only slowly.
const SETTLE_US: u64 = 120_000_000;

/// For how long nothing may change. It is twice the balancer's pause.
const QUIET_US: u64 = 4_000_000;

/// The interval between two polls of the cluster.
const POLL_INTERVAL_US: u64 = 500_000;

/// A member that has failed is moved away, which needs a quorum. If one is still there after this
/// time, the operator restarts its host.
const RESTART_AFTER_US: u64 = 20_000_000;

/// The most messages of a group at rest in one second. The root group sends about 500, for
/// heartbeats and reports. Two hosts that answer each other without end send over 3,000.
const MESSAGES_PER_SECOND_MAX: u64 = 2_000;

/// By how many segments the log may exceed its limit, while it reclaims the oldest.
const EXTRA_SEGMENTS: u64 = 2;

/// Why the cluster is not at rest.
struct Unrest {
    invariant: &'static str,
    group: Option<GroupId>,
    seen: String,
}

fn require(
    holds: bool,
    invariant: &'static str,
    group: Option<GroupId>,
    seen: impl FnOnce() -> String,
) -> Result<(), Unrest> {
    if holds { Ok(()) } else { Err(Unrest { invariant, group, seen: seen() }) }
}

const WORK_FINISHES: &str = "once faults stop, all pending work finishes";
const RANGES_SERVE: &str = "once faults stop, each range has three voters and serves";
const KEYS_ARE_COVERED: &str = "once faults stop, the ranges cover all keys exactly once";
const IS_PLACED: &str =
    "once faults stop, each group is spread over the zones and off drained hosts";
const NOTHING_IS_LEFT: &str = "once faults stop, nothing is left of removed members";
const LOG_IS_BOUNDED: &str = "once faults stop, the log is within its limit";
const BALANCER_RESTS: &str = "once faults stop, the balancer stops acting";

impl Server {
    /// The hosted members of all event threads, with their status if they run.
    pub(crate) fn members(&self) -> Vec<(Place, MemberState, Option<Status>)> {
        let mut members = Vec::new();
        for thread in self.process.iter().flat_map(|process| &process.threads) {
            let host = thread.host.borrow();
            let hosted =
                host.members().into_iter().filter(|(place, _)| place.group != GroupId::ROOT);
            members.extend(hosted.map(|(place, state)| (place, state, host.status(place.group))));
        }
        members
    }

    /// The status of a group's member, if it runs here.
    pub(crate) fn status(&self, group: GroupId) -> Option<Status> {
        let threads = &self.process.as_ref()?.threads;
        threads.iter().find_map(|thread| thread.host.borrow().status(group))
    }
}

impl World {
    /// Stops the faults, waits for the cluster to come to rest, and checks that it serves.
    pub(crate) fn finish(&mut self) -> Result<Rest, Stopped> {
        self.journal.note(Subject::default(), format_args!("the faults stop"));
        self.stop_faults();
        (self.is_calm, self.has_agents) = (true, true);
        if self.setup.departure == Departure::Attrition && !self.leaving.is_empty() {
            self.run_until("the directory's votes have left the dead hosts", &|world| {
                world.check_votes().is_ok()
            })?;
            self.journal.count("directories healed");
            self.depart();
        }
        let rest = self.come_to_rest()?;
        self.use_all_keys()?;
        Ok(rest)
    }

    fn come_to_rest(&mut self) -> Result<Rest, Stopped> {
        let calm_us = self.now_us();
        let (mut leader_after_us, mut quiet_since_us, mut changes) = (None, calm_us, 0);
        let mut last_unrest = None;
        while self.now_us() < calm_us + SETTLE_US {
            self.run_for(POLL_INTERVAL_US)?;
            let elapsed_us = self.now_us() - calm_us;
            if leader_after_us.is_none() && self.are_all_ranges_led() {
                leader_after_us = Some(elapsed_us);
            }
            if elapsed_us % RESTART_AFTER_US < POLL_INTERVAL_US {
                self.restart_hosts_with_failed_members();
            }
            let order = self.check_order();
            // The agents place leaders by load and the library by count, so the two would undo
            // each other's work. If the library's balancer is on, that is the one that must rest.
            self.has_agents = order.is_err() || !self.setup.balances_leaders;
            let before = std::mem::replace(&mut changes, self.changes());
            let quiet = order.and_then(|()| {
                require(changes == before, BALANCER_RESTS, None, || "groups still change".into())
            });
            if let Err(unrest) = quiet {
                (last_unrest, quiet_since_us) = (Some(unrest), self.now_us());
                self.checker.take_busiest();
            } else if self.now_us() >= quiet_since_us + QUIET_US {
                last_unrest = self.check_directory()?.and_then(|()| self.check_logs()).err();
                if last_unrest.is_none() {
                    self.check_messages(self.now_us() - quiet_since_us)?;
                    let settled_after_us = quiet_since_us - calm_us;
                    let leader_after_us = leader_after_us.unwrap_or(elapsed_us);
                    return Ok(Rest { left_out: 0, leader_after_us, settled_after_us });
                }
            }
        }
        let Unrest { invariant, group, seen } = last_unrest.expect("the cluster is not at rest");
        Err(self.checker.fail(group, invariant, format!("after {SETTLE_US} us, {seen}")))
    }

    /// A number that rises with everything that a balancer may cause.
    fn changes(&self) -> u64 {
        let kinds = ["actions of the balancer", "elections", "members created", "splits"];
        kinds.into_iter().map(|kind| self.journal.count_of(kind)).sum()
    }

    fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let leads = |status: Status| status.soft_state.role == RoleKind::Leader;
        self.servers
            .iter()
            .find(|server| server.status(group).is_some_and(leads))
            .map(|server| server.id)
    }

    fn are_all_ranges_led(&self) -> bool {
        self.directory().ranges.keys().all(|group| self.leader_of(*group).is_some())
    }

    /// The survivor's copy of the directory.
    pub(crate) fn directory(&self) -> Arc<Directory> {
        let process = self.servers[self.setup.survivor].process.as_ref();
        process.map(|process| process.router.directory()).unwrap_or_default()
    }

    fn restart_hosts_with_failed_members(&mut self) {
        for host in self.servers.ids() {
            let has_failed = self.servers[host].members().iter().any(|(place, state, _)| {
                matches!(state, MemberState::Failed(_)) && !self.checker.is_excused(place.group)
            });
            if has_failed {
                self.end(host, Death::Killed);
            }
        }
    }

    fn check_order(&self) -> Result<(), Unrest> {
        let directory = self.directory();
        let mut groups: BTreeMap<GroupId, Vec<Status>> = BTreeMap::new();
        for server in self.servers.iter() {
            let host = server.id;
            let root = server.status(GroupId::ROOT);
            let is_led = root.is_some_and(|root| {
                root.soft_state.leader.is_some() && root.can_serve && !root.is_recovering
            });
            require(is_led, WORK_FINISHES, Some(GroupId::ROOT), || {
                format!("host {host} is down, is recovering, has no leader or cannot serve")
            })?;
            let members = server.members();
            check_files(server, &members)?;
            for (Place { group, .. }, state, status) in members {
                let is_range = directory.ranges.contains_key(&group);
                let invariant = if is_range { RANGES_SERVE } else { NOTHING_IS_LEFT };
                require(is_range && status.is_some(), invariant, Some(group), || {
                    format!("host {host} has a member that is {state:?}")
                })?;
                groups.entry(group).or_default().extend(status);
            }
        }
        require(!self.is_departing, WORK_FINISHES, None, || {
            format!("the hosts {:?} cannot leave: {:?}", self.leaving, self.last_refusal)
        })?;
        self.check_votes()?;
        for &group in directory.ranges.keys() {
            check_range(group, groups.get(&group).map_or(&[], Vec::as_slice))?;
            self.check_place(group, groups[&group].iter().map(|own| host_of(own.id)).collect())?;
            require(!self.checker.is_suspended(group), RANGES_SERVE, Some(group), || {
                "it was forced, and has not resumed".to_owned()
            })?;
            let version = groups[&group][0].applied_state.versions().commands;
            require(version == self.common_version, WORK_FINISHES, Some(group), || {
                format!("it has the version {version}, although all hosts support more")
            })?;
        }
        self.check_shards(&directory)?;
        let waiting = self.executor.waiting_host();
        require(waiting.is_none(), WORK_FINISHES, None, || {
            format!("a request or an operation still waits on host {waiting:?}")
        })
    }

    /// Checks that the directory's votes are placed as the replicas of a range are.
    fn check_votes(&self) -> Result<(), Unrest> {
        let root = &self.servers[self.setup.survivor].root_configuration;
        let is_settled = !root.is_joint() && root.pending_voters.is_empty();
        let remaining = self.servers.iter().filter(|server| !self.leaving.contains(&server.id));
        require(
            is_settled && root.voters.len() == REPLICAS.min(remaining.count()),
            IS_PLACED,
            Some(GroupId::ROOT),
            || format!("it has {root:?}"),
        )?;
        self.check_place(GroupId::ROOT, root.voters.clone())
    }

    fn check_place(&self, group: GroupId, hosts: Vec<NodeId>) -> Result<(), Unrest> {
        let zones = |hosts: &[NodeId]| {
            hosts.iter().map(|host| self.setup.zone_of(*host)).collect::<BTreeSet<_>>().len()
        };
        let mut usable = self.servers.ids();
        usable.retain(|host| !self.leaving.contains(host));
        let is_placed =
            hosts.iter().all(|host| usable.contains(host)) && zones(&hosts) == zones(&usable);
        require(is_placed, IS_PLACED, Some(group), || format!("it is on {hosts:?}"))
    }

    fn check_shards(&self, directory: &Directory) -> Result<(), Unrest> {
        for (shard, name) in SHARDS.into_iter().enumerate() {
            let is_listed = directory.shards.contains_key(name);
            let existence = if is_listed { Existence::Present } else { Existence::Absent };
            let is_known =
                self.model.existence(shard) == existence && !self.model.is_excused(shard);
            require(is_known, WORK_FINISHES, None, || {
                format!("{name} is not as its owner wants it: {:?}", directory.shards.get(name))
            })?;
        }
        directory.shards.iter().try_for_each(|(name, shard)| {
            let spans =
                shard.ranges.values().map(|group| &directory.ranges[group].range.header.span);
            require(!shard.is_deleting, WORK_FINISHES, None, || {
                format!("{name} is being deleted")
            })?;
            require(covers_all_keys(spans.clone()), KEYS_ARE_COVERED, None, || {
                format!("the ranges of {name} have {:?}", Vec::from_iter(spans))
            })
        })
    }

    /// Checks that the agents' balancer is quiet because it is content, and not because it is
    /// stuck.
    fn check_directory(&mut self) -> Result<Result<(), Unrest>, Stopped> {
        if self.setup.balances_leaders {
            return Ok(Ok(()));
        }
        let host = self.setup.survivor;
        let read = self.servers[host].running().root.read(Directory::clone);
        let read = self.begin(host, read);
        let directory = self.wait("a read of the directory", &read)?;
        let is_content = directory.as_ref().is_ok_and(|directory| {
            directory.ranges.values().all(|entry| entry.action.is_none())
                && plan(directory, &self.setup.balancer()).is_empty()
        });
        Ok(require(is_content, BALANCER_RESTS, None, || format!("the directory is {directory:?}")))
    }

    fn check_logs(&self) -> Result<(), Unrest> {
        let shared_max = self.setup.log_bytes_max + EXTRA_SEGMENTS * self.setup.segment_bytes;
        // A log that only the root group has ever used is purged as that member's options say.
        let member = &self.setup.member;
        let unshared_max = shared_max + member.save_after_bytes + member.trailing_bytes_max;

        self.servers.iter().try_for_each(|server| {
            let Some(process) = &server.process else { return Ok(()) };
            let wal = process.log.shared.wal();
            let bytes = wal.bytes();
            let bytes_max = if wal.is_shared() { shared_max } else { unshared_max };
            require(bytes <= bytes_max, LOG_IS_BOUNDED, None, || {
                format!("the log of host {} has {bytes} bytes", server.id)
            })
        })
    }

    fn check_messages(&mut self, quiet_us: u64) -> Result<(), Stopped> {
        match self.checker.take_busiest() {
            Some((messages, group))
                if messages * 1_000_000 > MESSAGES_PER_SECOND_MAX * quiet_us =>
            {
                let seen = format!("it has sent {messages} in {quiet_us} us");
                Err(self.checker.fail(Some(group), "a group at rest sends few messages", seen))
            }
            _ => Ok(()),
        }
    }

    /// Repeats the last query of each key, and then its last command, through a new client.
    fn use_all_keys(&mut self) -> Result<(), Stopped> {
        // These requests are load, to which the balancer must not react any more.
        self.has_agents = false;
        let last = self.model.operations().map(|(shard, operation)| {
            ((operation.kind == Kind::Propose, shard, operation.key.clone()), operation.clone())
        });
        let last: BTreeMap<_, _> = last.collect();
        let client = self.new_client();
        for ((_, shard, key), operation) in last {
            let answer = self.call(client.clone(), shard, operation);
            if let Err(error) = self.wait("a request", &answer)?
                && self.model.existence(shard) == Existence::Present
            {
                let seen = format!("a request for {key:?} of {} fails: {error}", SHARDS[shard]);
                return Err(self.checker.fail(None, RANGES_SERVE, seen));
            }
        }
        Ok(())
    }
}

/// Checks that the members of a range are exactly its three voters, and that they agree.
fn check_range(group: GroupId, members: &[Status]) -> Result<(), Unrest> {
    let leader = members.iter().find(|member| member.soft_state.role == RoleKind::Leader);
    let Some(leader) = leader else {
        return require(false, RANGES_SERVE, Some(group), || "it has no leader".to_owned());
    };
    let membership = &leader.applied_state.membership;
    let voters = &membership.configuration().voters;
    require(
        membership.is_settled() && voters.len() == REPLICAS,
        RANGES_SERVE,
        Some(group),
        || format!("its leader has {:?}", membership.configuration()),
    )?;
    for member in members {
        let host = host_of(member.id);
        require(voters.contains(&member.id), NOTHING_IS_LEFT, Some(group), || {
            format!("host {host} has a member that {} does not list", Name(group))
        })?;
        let is_current = member.applied_state.applied.index == leader.last
            && member.applied_state.pending_split().is_none()
            && member.soft_state.leader == Some(leader.id)
            && !member.is_recovering;
        require(is_current, RANGES_SERVE, Some(group), || {
            format!("host {host} has not caught up")
        })?;
        require(member.can_serve, RANGES_SERVE, Some(group), || {
            format!("host {host} reports that it cannot serve")
        })?;
    }
    require(members.len() == REPLICAS, RANGES_SERVE, Some(group), || {
        format!("only {} of its voters exist", members.len())
    })
}

/// Checks that each file of the hosted groups belongs to one of the host's members.
fn check_files(
    server: &Server,
    members: &[(Place, MemberState, Option<Status>)],
) -> Result<(), Unrest> {
    let prefixes: Vec<String> = members.iter().map(|(place, ..)| member_name(*place)).collect();
    // A host that has lost data keeps the files of members that its log no longer knows.
    let has_lost =
        server.process.as_ref().is_some_and(|process| process.log.shared.groups().has_lost);
    server.groups_disk.listing().into_iter().try_for_each(|(name, _)| {
        let mut rests = prefixes.iter().filter_map(|prefix| name.strip_prefix(prefix.as_str()));
        let is_owned = rests.any(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()));
        let group = name.get(..16).and_then(|digits| digits.parse().ok());
        require(is_owned || has_lost, NOTHING_IS_LEFT, group, || {
            format!("host {} has the file {name}", server.id)
        })
    })
}
