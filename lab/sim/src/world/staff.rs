//! The operator's work on servers: restarts with other flags, new addresses, and full disks.
//! `service.rs` defines what clients may expect meanwhile.

use jangada::driver::Event;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::faults::Fault;
use crate::world::addresses::first_address;
use crate::world::node::{MemberOrigin, SimNode};
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// How long a filled disk stays full, which can exceed the time for which writes may fail.
const FILLED_US: (u64, u64) = (5_000_000, 40_000_000);

/// How long a stopped member stays down: long enough for the others to consider it down.
const STOPPED_US: (u64, u64) = (5_000_000, 60_000_000);

/// The delay until an added member's server starts.
const START_US: (u64, u64) = (1_000, 5_000_000);

/// The most servers at the same time.
const SERVERS_MAX: usize = 7;
/// The most servers in a whole run, including removed ones.
const SERVERS_EVER: usize = 40;

/// How often a restart kills the process instead of stopping it gracefully.
const KILLS_ONE_IN: u64 = 4;

/// The number of addresses through which each member rotates.
const ADDRESSES_PER_MEMBER: u64 = 3;

/// The free space that remains on a filled disk.
const ROOM_BYTES: u64 = 1 << 16;

impl<A: Application> World<A> {
    /// Draws the operator's actions on servers for one fault period.
    pub(crate) fn inject_server_operations(&mut self) {
        if self.should_inject(Fault::AddressChanged) {
            self.change_addresses();
        }
        if self.should_inject(Fault::VolumesMissing) {
            self.lose_volumes();
        }
        for member in self.members() {
            if self.should_inject(Fault::MemberRestarted) && self.nodes[&member].running.is_some() {
                self.counts.count(Fault::MemberRestarted);
                let flags = self.other_flags();
                self.nodes.get_mut(&member).expect("listed").flags = Some(flags);
                self.restart(member);
            }
            if self.should_inject(Fault::MemberStopped) && self.nodes[&member].running.is_some() {
                self.counts.count(Fault::MemberStopped);
                let until_us = self.now_us() + self.choices.between(STOPPED_US.0, STOPPED_US.1);
                self.nodes.get_mut(&member).expect("listed").stopped_until_us = until_us;
                self.restart(member);
            }
            if self.should_inject(Fault::DiskFilled) {
                self.fill_disks(member);
            }
        }
    }

    /// Fills the disk of one member, of the leader, or of several members that share their storage.
    /// The operator may restart a member to repair that.
    fn fill_disks(&mut self, member: NodeId) {
        let members = self.members();
        let filled = match self.choices.below(4) {
            0 => self.leader().into_iter().collect(),
            1 => members.into_iter().filter(|_| self.choices.below(3) != 0).collect(),
            _ => vec![member],
        };
        for member in filled {
            self.fill_disk(member);
            if self.choices.below(4) == 0 {
                self.restart(member);
            }
        }
    }

    /// Stops a process gracefully, as with SIGTERM, or kills it. It restarts later.
    pub fn restart(&mut self, member: NodeId) {
        let Some(node) = self.nodes.get_mut(&member).filter(|node| node.running.is_some()) else {
            return;
        };
        if self.choices.below(KILLS_ONE_IN) == 0 {
            return self.end(member, Death::Killed);
        }
        node.is_stopping = true;
        self.record(Who::Member(member), format_args!("receives SIGTERM"));
        self.note(format_args!("{member} receives SIGTERM"));
        self.submit(member, Event::LeaveLeadership);
    }

    /// Ends a process that should stop, once it no longer leads.
    pub(crate) fn finish_shutdown(&mut self, member: NodeId) {
        if self.nodes[&member].is_stopping {
            self.end(member, Death::Killed);
        }
    }

    /// Whether another server may be added.
    #[must_use]
    pub fn has_room_for_a_server(&self) -> bool {
        self.members().len() < SERVERS_MAX && self.nodes.len() < SERVERS_EVER
    }

    /// Starts a server for each listed member that has none.
    pub fn start_listed_servers(&mut self) {
        let Some(listed) = self.invariants.configuration() else { return };
        let addresses = listed.addresses.iter();
        let missing = addresses.filter(|(id, _)| !self.nodes.contains_key(id));
        let missing: Vec<_> = missing.map(|(id, at)| (*id, at.concat())).collect();
        for (id, address) in missing {
            let after_us = self.choices.between(START_US.0, START_US.1);
            self.start_server_after(id, address, after_us);
        }
    }

    fn start_server_after(&mut self, id: NodeId, address: String, after_us: u64) {
        let mut node = SimNode::new(id, MemberOrigin::Asks);
        node.address = address;
        self.nodes.insert(id, node);
        self.queue.push(self.now_us() + after_us, ScheduledEvent::Start(id));
    }

    /// Whether the committed member list has a member at this address.
    #[must_use]
    pub fn is_listed_at(&self, member: NodeId, address: &String) -> bool {
        let listed = self.invariants.configuration().and_then(|all| all.addresses.get(&member));
        self.nodes.contains_key(&member) && listed.is_some_and(|listed| listed.contains(address))
    }

    /// Restarts a member's server at its new address, which the cluster already knows.
    pub fn move_server(&mut self, member: NodeId, address: String) {
        let Some(node) = self.nodes.get_mut(&member) else { return };
        node.next_address = Some(address);
        let given = self.addresses();
        self.nodes.get_mut(&member).expect("the node exists").given = given;
        self.restart(member);
    }

    /// Counts an action of the operator through the API.
    pub fn count(&mut self, fault: Fault) {
        self.counts.count(fault);
    }

    fn other_flags(&mut self) -> jangada::raw::Options {
        let choices = &mut self.choices;
        let mut options = self.options.member;
        options.heartbeat_interval_us = *choices.pick(&[50_000, 100_000, 250_000]);
        options.trailing_bytes_max = *choices.pick(&[0, 64 << 10, 64 << 20]);
        options.snapshot_chunk_bytes = *choices.pick(&[8 << 10, 256 << 10]);
        options.limits.inflight_messages_max = *choices.pick(&[4, 256]);
        options
    }

    /// Members that move restart with all new addresses in their flags, while the others keep their
    /// flags. Every third move leads back to the initial addresses.
    ///
    /// A server stays where it is listed until a quorum has heard it, because its key is learned
    /// only there (`docs/adr/008`). If it has no member list with the others' keys, it cannot
    /// follow them either, and gets their new addresses too.
    fn change_addresses(&mut self) {
        let is_known = |member: &NodeId| {
            let heard_by = &self.nodes[member].heard_by;
            self.invariants.have_quorum(|peer| peer == *member || heard_by.contains(&peer))
        };
        let (members, mut unheard): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(is_known);
        unheard.retain(|member| self.nodes[member].peer_keys.is_empty());
        if members.is_empty() {
            return;
        }
        let moving: Vec<NodeId> = match self.choices.below(3) {
            0 => vec![*self.choices.pick(&members)],
            1 => members.into_iter().filter(|_| self.choices.below(2) == 0).collect(),
            _ => members,
        };
        if moving.is_empty() {
            return;
        }
        self.counts.count(Fault::AddressChanged);
        let place = self.counts.of(Fault::AddressChanged) % ADDRESSES_PER_MEMBER;
        for member in &moving {
            let address = match place {
                0 => first_address(*member),
                place => format!("http://member-{member}-{place}:2380"),
            };
            self.record(Who::Member(*member), format_args!("moves to {address}"));
            self.nodes.get_mut(member).expect("listed").next_address = Some(address);
        }
        let given = self.addresses();
        for member in moving.into_iter().chain(unheard) {
            self.nodes.get_mut(&member).expect("listed").given.clone_from(&given);
            self.restart(member);
        }
    }

    fn fill_disk(&mut self, member: NodeId) {
        let disk = &self.nodes[&member].disk;
        if disk.is_limited() {
            return;
        }
        self.counts.count(Fault::DiskFilled);
        disk.set_capacity(Some(disk.used_bytes() + self.choices.below(ROOM_BYTES)));
        let lasts_us = self.choices.between(FILLED_US.0, FILLED_US.1);
        let until_us = self.now_us() + lasts_us;
        let node = self.nodes.get_mut(&member).expect("listed");
        node.full_until_us = node.full_until_us.max(Some(until_us));
        let seconds = until_us as f64 / 1e6;
        self.record(Who::Member(member), format_args!("has a full disk until {seconds:.3} s"));
        self.note(format_args!("{member}'s disk is full until {until_us}"));
        self.queue.push(until_us, ScheduledEvent::Freed(member));
    }
}
