//! **Unstable.** Production members, with a person or a script in place of the random faults.
//!
//! As in the [`World`](crate::World), each member is a process of the
//! [simulated runtime](crate::runtime). The timing is that of the paper (§9.3), so that messages
//! and timeouts are visible at one speed.
//!
//! | part | responsible for |
//! |---|---|
//! | `action` | what a script can do |
//! | `hosts` | starting, stepping and ending processes, and their disks |
//! | `network`, `links` | connections, and the messages in flight |
//! | `checks` | the [specification](crate::specification) and the invariants |
//! | `machine` | the state machine |
//!
//! 1. The arrival or the loss of each message is reported.
//! 2. A violation does not end the run, so that its consequences can be seen. Only a member that
//!    panics stops.
//! 3. Logs are never purged, so no member needs a snapshot.
//! 4. Members announce no feature level. A leader then appends no entry for the cluster version,
//!    and logs can equal the paper's figures.
//! 5. A member that starts does not read to catch up, so that only a script causes reads.

mod action;
mod checks;
mod hosts;
mod links;
mod machine;
mod network;

use std::collections::{BTreeMap, BTreeSet};

use jangada::driver::{Event, ReadBatch, RequestId};
use jangada::raw::Options;
use jangada_entry::{EntryBuilder, EntryType, HEADER_BYTES, ProposalId};
use jangada_net::ConfigurationTag;
use jangada_raft::{Configuration, MemberChange, NodeId, Raft, RoleKind, Timer};

use crate::choices::Choices;
use crate::specification::Specification;
use crate::world::Death;
use crate::world::addresses::first_address;
use crate::world::node::MemberOrigin;
use crate::world::observer::{Conditions, Observation, cut_links};
use crate::world::queue::Queue;
pub use action::Action;
use hosts::Host;
use links::{Flight, TIMING};
use network::{NetworkEvent, SimNetwork};

/// The highest member ID. A cluster of seven can add two members.
pub const MEMBERS_MAX: u64 = 9;

/// The minimum election timeout. The maximum is twice that.
const ELECTION_US: u64 = 150_000;

/// The heartbeat interval: a third of the minimum election timeout.
const HEARTBEAT_US: u64 = 50_000;

/// A cluster that only fails on request.
pub struct Sandbox {
    choices: Choices,
    founders: Vec<NodeId>,
    /// What a process starts with.
    options: Options,
    hosts: BTreeMap<NodeId, Host>,
    network: SimNetwork,
    /// The attempts to connect. This queue also keeps the time.
    dials: Queue<NetworkEvent>,
    /// In the order in which they were sent.
    flights: Vec<Flight>,
    has_manual_timers: bool,
    /// Numbers the requests of clients and operators.
    requests: u64,
    /// `None` after its first violation, because its state is then undefined.
    specification: Option<Specification>,
    /// The numbers of the cluster invariants that were reported as violated.
    violated: BTreeSet<u32>,
    observations: Vec<(u64, Observation)>,
}

impl std::fmt::Debug for Sandbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sandbox").field("now_us", &self.now_us()).finish_non_exhaustive()
    }
}

impl Sandbox {
    /// Starts a cluster, clamped to 1 to [`MEMBERS_MAX`] members. The seed decides timeouts and
    /// delays.
    #[must_use]
    pub fn new(members: u64, seed: u64) -> Sandbox {
        let members = members.clamp(1, MEMBERS_MAX);
        let founders: Vec<NodeId> = (1..=members).map(NodeId).collect();
        let configuration = Configuration::of_voters(founders.iter().copied());
        let joiners = (members + 1..=MEMBERS_MAX).map(NodeId);
        let mut sandbox = Sandbox {
            choices: Choices::of_seed(seed),
            options: Options {
                heartbeat_interval_us: HEARTBEAT_US,
                election_timeout_us: ELECTION_US,
                // As by default, seven election timeouts.
                leader_wait_us: 7 * ELECTION_US,
                ..Options::default()
            },
            hosts: founders.iter().map(|id| (*id, Host::new(*id, MemberOrigin::Founds))).collect(),
            founders: founders.clone(),
            network: SimNetwork::new(TIMING),
            dials: Queue::new(),
            flights: Vec::new(),
            has_manual_timers: false,
            requests: 0,
            specification: Some(Specification::with_joiners(&configuration, joiners)),
            violated: BTreeSet::new(),
            observations: Vec::new(),
        };
        sandbox.start_together(&founders);
        sandbox
    }

    /// The simulated time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.dials.now_us()
    }

    /// A member's consensus module, if its process runs.
    #[must_use]
    pub fn raft(&self, member: NodeId) -> Option<&Raft> {
        Some(self.hosts.get(&member)?.node.running.as_ref()?.process.member().raft())
    }

    /// The observations since the last call, each with its time.
    pub fn take_observations(&mut self) -> Vec<(u64, Observation)> {
        std::mem::take(&mut self.observations)
    }

    /// Processes all events of the next instant that has any, if that is due by `end_us`.
    /// Otherwise advances the time to `end_us` and returns false.
    pub fn advance(&mut self, end_us: u64) -> bool {
        let next_us = self.next_us().filter(|at_us| *at_us <= end_us);
        // The events of a member that was paused are overdue.
        let now_us = next_us.unwrap_or(end_us).max(self.now_us());
        loop {
            while let Some(dial) = self.dials.pop_until(now_us) {
                self.dial(dial);
            }
            self.deliver();
            for id in self.ids() {
                self.work(id);
            }
            if self.next_us().is_none_or(|at_us| now_us < at_us) {
                return next_us.is_some();
            }
        }
    }

    /// Carries out an action. It has no effect if it does not apply, such as a kill of a member
    /// that is down.
    ///
    /// # Errors
    /// If the action names a member that does not exist.
    pub fn act(&mut self, action: &Action) -> Result<(), String> {
        if let Some(unknown) = action.members().iter().find(|id| !self.hosts.contains_key(*id)) {
            return Err(format!("there is no member {unknown}"));
        }
        match *action {
            Action::Kill(id) if self.raft(id).is_some() => {
                self.note(id, format!("The process of {id} is killed."));
                self.end(id, Death::Killed);
            }
            Action::PowerOff(id) if self.raft(id).is_some() => {
                self.note(id, format!("{id} loses power, and with it any unsynced writes."));
                self.end(id, Death::PowerLost);
            }
            Action::Kill(_) | Action::PowerOff(_) => {}
            Action::LoseLog(id) => {
                self.note(id, format!("{id} goes down and loses its log. Term and vote remain."));
                self.end(id, Death::PowerLost);
                self.lose_log(id);
            }
            Action::Restart(id) if self.raft(id).is_none() => {
                self.note(id, format!("{id} restarts as a follower, from what its disk holds."));
                self.start(id);
            }
            Action::Restart(_) => {}
            Action::Pause(id) => self.host(id).is_paused = self.raft(id).is_some(),
            Action::Resume(id) => self.host(id).is_paused = false,
            Action::SlowDisk(id) => self.host(id).is_slow = true,
            Action::FastDisk(id) => self.host(id).is_slow = false,
            Action::Timeout(id) if self.is_responsive(id) => self.time_out(id),
            Action::Timeout(_) => {}
            Action::Cut(from, to) => self.cut(from, to),
            Action::Connect(from, to) => self.repair(|network| network.restore(from, to)),
            Action::Isolate(ref side) => {
                for other in self.ids().into_iter().filter(|id| !side.contains(id)) {
                    for id in side {
                        self.cut(*id, other);
                        self.cut(other, *id);
                    }
                }
            }
            Action::Heal => self.repair(SimNetwork::heal),
            Action::Lose(from, to, position) => self.lose(from, to, position),
            Action::Propose(id) => self.request(id, |proposal_id| {
                let empty = EntryBuilder::buffer(0);
                Event::Propose(EntryBuilder::new(empty, EntryType::Command, 1, 0, proposal_id))
            }),
            Action::Read(id) => {
                self.request(id, |proposal_id| Event::Read(ReadBatch(proposal_id.sequence)))
            }
            Action::Transfer(to) => self.request(None, |proposal_id| Event::TransferLeadership {
                request_id: RequestId(proposal_id.sequence),
                to: Some(to),
            }),
            Action::Voters(ref voters) => self.change_voters(voters)?,
            Action::ManualTimers => {
                self.has_manual_timers = true;
                self.ids().into_iter().for_each(|id| self.schedule(id));
            }
            Action::RandomTimers => self.randomise_timers(),
            Action::Batch(entries) => self.limit_appends(entries),
        }
        self.observe_conditions();
        Ok(())
    }

    fn next_us(&self) -> Option<u64> {
        let hosts = self.hosts.values().filter_map(Host::next_us);
        hosts.chain(self.next_arrival().map(|(at_us, _)| at_us)).chain(self.dials.next_us()).min()
    }

    /// `event` receives an ID that no other request has.
    fn request(&mut self, member: Option<NodeId>, event: impl FnOnce(ProposalId) -> Event) {
        let running = self.hosts.keys().filter_map(|id| self.raft(*id));
        let leaders = running.filter(|raft| raft.role() == RoleKind::Leader);
        let text = match member.or(leaders.max_by_key(|raft| raft.term()).map(Raft::id)) {
            Some(id) if self.is_responsive(id) => {
                self.requests += 1;
                let sequence = self.requests;
                let running =
                    self.host(id).node.running.as_mut().expect("a responsive member runs");
                running.process.push(event(ProposalId { boot_id: running.boot_id, sequence }));
                return self.step(id);
            }
            Some(id) => format!("The request fails: {id} does not respond."),
            None => "The request fails: there is no leader.".to_owned(),
        };
        self.observe(Observation::Note { member, text });
    }

    fn change_voters(&mut self, voters: &[NodeId]) -> Result<(), String> {
        if voters.iter().any(|id| !(1..=MEMBERS_MAX).contains(&id.0)) {
            return Err(format!("members are numbered from 1 to {MEMBERS_MAX}"));
        }
        for id in voters {
            if !self.hosts.contains_key(id) {
                self.note(*id, format!("{id} starts with an empty log and no configuration."));
                self.hosts.insert(*id, Host::new(*id, MemberOrigin::Joins));
                self.start(*id);
            }
        }
        let addresses = voters.iter().map(|id| (*id, vec![first_address(*id)])).collect();
        let change = MemberChange { voters: voters.to_vec(), addresses, ..MemberChange::default() };
        self.request(None, |proposal_id| Event::ChangeMembers {
            request_id: RequestId(proposal_id.sequence),
            change,
            tag: ConfigurationTag::ANY,
        });
        Ok(())
    }

    fn randomise_timers(&mut self) {
        self.has_manual_timers = false;
        for id in self.ids() {
            let after_us = self.choices.between(ELECTION_US, 2 * ELECTION_US);
            let due_us = self.now_us() + after_us;
            if let Some(running) = &mut self.host(id).node.running {
                *running.process.member_mut().timer_deadline_mut(Timer::Election) = Some(due_us);
            }
            self.schedule(id);
        }
    }

    fn limit_appends(&mut self, entries: u64) {
        // A command has no payload here, so no entry is shorter.
        self.options.limits.append_bytes_max = entries.max(1).saturating_mul(HEADER_BYTES as u64);
        let mut running = self.ids();
        running.retain(|id| self.raft(*id).is_some());
        if self.now_us() > 0 {
            let text = "The members restart with a new limit for append requests.".to_owned();
            self.observe(Observation::Note { member: None, text });
        }
        running.iter().for_each(|id| self.end(*id, Death::Killed));
        self.start_together(&running);
    }

    fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    fn is_responsive(&self, id: NodeId) -> bool {
        self.raft(id).is_some() && !self.hosts[&id].is_paused
    }

    fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("the member exists")
    }

    fn observe_conditions(&mut self) {
        let those = |is: fn(&Host) -> bool| -> Vec<NodeId> {
            self.hosts.iter().filter(|(_, host)| is(host)).map(|(id, _)| *id).collect()
        };
        let conditions = Conditions {
            down: those(|host| host.node.running.is_none()),
            paused: those(|host| host.is_paused),
            slow: those(|host| host.is_slow),
            cut: cut_links(&self.ids(), |from, to| self.network.blocks(from, to)),
        };
        self.observe(Observation::Conditions(conditions));
    }

    fn note(&mut self, member: NodeId, text: String) {
        self.observe(Observation::Note { member: Some(member), text });
    }

    fn observe(&mut self, observation: Observation) {
        self.observations.push((self.now_us(), observation));
    }
}
