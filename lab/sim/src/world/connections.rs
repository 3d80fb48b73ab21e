//! Connects the members to their transports, and lets new servers ask for the member list.

use std::io;

use jangada::driver::{Event, Peers};
use jangada::host::HostEvent;
use jangada_net::{MemberList, PeerMessage, Route, SendError};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::invariants::Violation;
use crate::runtime::network::MessageFaults;
use crate::runtime::{ExitReason, News, Notice};
use crate::world::node::MemberOrigin;
use crate::world::timeline::Who;
use crate::world::topology::Topology;
use crate::world::{ScheduledEvent, World};

impl<A: Application> World<A> {
    /// Partitions the network in this way, until it [heals](World::heal). Replaces any other
    /// partition.
    pub fn shape(&mut self, topology: &Topology) {
        self.note(format_args!("the network: {topology}"));
        self.record(Who::World, format_args!("the network is cut: {topology}"));
        self.network.heal();
        for (from, to) in topology.cut(&self.members()) {
            self.network.cut(from, to);
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        self.note(format_args!("the network heals"));
        self.record(Who::World, format_args!("the network heals"));
        self.network.heal();
        self.timeliness.network_healed();
        self.cut_off_left_out();
    }

    /// Runs the transports, and passes on what they report. Returns whether they have reported
    /// anything.
    pub(super) fn run_transports(&mut self) -> Result<bool, Violation> {
        self.transports.run(self.now_us());
        let mut has_news = false;
        while let Some((machine, news)) = self.transports.take_news() {
            has_news = true;
            match news {
                News::Notice(Notice::Event(event)) => HostEvent::of_transport(event, |event| {
                    self.deliver(machine, root_event(event));
                }),
                News::Notice(Notice::Heard(from, peer)) => {
                    self.check_heard(machine, from, &peer)?
                }
                News::Arrived(arrival) => self.arrive(machine, arrival)?,
                News::Polled => self.wake(machine),
                News::Dismissed(why) => self.dismiss(machine, why)?,
                News::Listed(list) => self.take_member_list(machine, list),
            }
        }
        Ok(has_news)
    }

    /// Sends a message of a running member. Its host already knows if there is no connection.
    pub(super) fn send(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &PeerMessage,
    ) -> Result<(), Violation> {
        let World { transports, queue, choices, injector, counts, .. } = self;
        let faults = MessageFaults { choices, injector, counts };
        match transports.send(queue.now_us(), (from, to), (Route::root(0), message), faults) {
            Err(SendError::Message(error)) => Err(Violation {
                invariant: "every message can be encoded",
                seen: format!("member {from} sends {message:?}: {error}"),
            }),
            _ => Ok(()),
        }
    }

    /// Applies a running member's new list of peers.
    pub(super) fn update_peers(&mut self, member: NodeId, peers: &Peers) -> Result<(), Violation> {
        let saved = self.transports.at(self.now_us(), member, |endpoint| endpoint.follow(peers));
        self.check_saved(member, saved)
    }

    /// Saves what a running member's transport has learned about its peers.
    pub(super) fn save_peers(&mut self, member: NodeId) -> Result<(), Violation> {
        let running = self.nodes[&member].running.as_ref().expect("the process runs");
        let knows_members = || running.process.member().status().knows_members();
        let saved = self.transports.at(self.queue.now_us(), member, |it| it.save(knows_members));
        self.check_saved(member, saved)
    }

    /// A process goes on with a full disk. Any other error needs an injected fault as its cause.
    fn check_saved(&mut self, member: NodeId, saved: io::Result<()>) -> Result<(), Violation> {
        match saved.map_err(ExitReason::from) {
            Err(exit_reason) if !exit_reason.is_full() => self.handle_exit(member, exit_reason),
            _ => Ok(()),
        }
    }

    /// Lets a new server ask the others whether it has been added.
    pub(super) fn ask_for_member_list(&mut self, member: NodeId) {
        let mut seeds = self.addresses();
        let address = seeds.remove(&member).unwrap_or_default();
        self.transports.ask(self.now_us(), member, address, seeds.into_values().collect());
    }

    /// Starts a new server with the members and keys that it was told, or lets it ask again.
    pub(super) fn take_member_list(&mut self, member: NodeId, list: Option<MemberList>) {
        if let Some(MemberList { members, keys, .. }) = list {
            self.note(format_args!("{member} finds itself among {members:?}"));
            self.record(Who::Member(member), format_args!("has received the member list"));
            let node = self.nodes.get_mut(&member).expect("there is such a member");
            node.given = members.into_iter().map(|it| (it.id, it.addresses.concat())).collect();
            (node.origin, node.peer_keys) = (MemberOrigin::Joins, keys);
        }
        self.queue.push(self.now_us(), ScheduledEvent::Start(member));
    }
}

fn root_event(event: HostEvent) -> Event {
    match event {
        HostEvent::Received { from, message, .. } => Event::Received { from, message },
        HostEvent::Root(event) => event,
        other => unreachable!("no transport reports {other:?}"),
    }
}
