//! Servers that declare their members, visit those to which they are not connected, and admit
//! those without data.
//!
//! The library has no such part, so an [`Application`] brings that of its server. The operator
//! keeps the declaration of all servers up to date.
//!
//! 1. A visit stops a member only if it was removed, or if it runs on a copied disk.
//! 2. A server without data founds no cluster, whatever has happened to the members.

use std::rc::Rc;

use jangada::raw::StopReason;
use jangada_net::visit::Visits;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::application::joining::{DeclaredServer, Server};
use crate::invariants::{Violation, require};
use crate::runtime::executor::Spawner;
use crate::runtime::{Arrival, Dismissal, News};
use crate::world::node::{CLUSTER, MemberOrigin};
use crate::world::timeline::Who;
use crate::world::{Death, World};

impl<A: Application> World<A> {
    /// Declares the present servers. Those vote that do so in the newest configuration.
    pub(super) fn declare_servers(&self) {
        if self.joining.is_none() {
            return;
        }
        let listed = self.invariants.configuration();
        let declare = |(id, address)| {
            let is_voter = listed.is_none_or(|listed| listed.voters.contains(&id));
            let is_to_be_admitted = self.nodes[&id].origin == MemberOrigin::Waits;
            (id, DeclaredServer { address, is_voter, is_to_be_admitted })
        };
        self.declared.replace(self.addresses().into_iter().map(declare).collect());
    }

    /// Starts the part that a new process has in joining, if it has one.
    pub(super) fn start_joining(&mut self, machine: NodeId) -> Option<Visits> {
        let watch = self.joining.as_ref()?.watch;
        let handle = self.running(machine).process.handle().clone();
        let server = self.server_on(machine);
        Some(self.transports.watch(self.now_us(), machine, |tasks| watch(server(tasks), handle)))
    }

    /// Starts a server without data.
    pub(super) fn wait_as_newcomer(&mut self, machine: NodeId) {
        let wait = self.joining.as_ref().expect("only declared servers wait").wait;
        self.record(Who::Member(machine), format_args!("has no data, and waits"));
        let server = self.server_on(machine);
        self.transports.prepare(self.now_us(), machine, |tasks| async move {
            News::Arrived(wait(server(tasks)).await)
        });
    }

    fn server_on(&self, machine: NodeId) -> Box<dyn FnOnce(Spawner) -> Server> {
        self.declare_servers();
        let node = &self.nodes[&machine];
        let (id, address, options) = (node.id, node.address.clone(), self.options.member);
        let (declared, network) = (Rc::clone(&self.declared), Rc::clone(&self.network));
        let cluster = CLUSTER;
        Box::new(move |spawner| Server {
            cluster,
            id,
            options,
            address,
            declared,
            network,
            spawner,
        })
    }

    /// Starts the member of a server that was admitted. An admission may get lost after the leader
    /// has listed the member, so a server that has waited in vain asks for the list instead.
    pub(super) fn arrive(&mut self, machine: NodeId, arrival: Arrival) -> Result<(), Violation> {
        let list = match arrival {
            Arrival::Admitted(list) => Some(list),
            Arrival::TimedOut => None,
            Arrival::Founds => {
                let seen = format!("server {machine} bootstraps one:\n{}", self.describe());
                return Err(Violation { invariant: "no second cluster is bootstrapped", seen });
            }
        };
        self.operator.actions.admitted += u64::from(list.is_some());
        self.nodes.get_mut(&machine).expect("there is such a machine").origin = MemberOrigin::Asks;
        self.take_member_list(machine, list);
        Ok(())
    }

    /// Ends a process that has learned in a visit that it must not go on.
    pub(super) fn dismiss(&mut self, machine: NodeId, why: Dismissal) -> Result<(), Violation> {
        self.note(format_args!("{machine} is dismissed: {why:?}"));
        self.operator.actions.dismissed += 1;
        let Dismissal::Parted(reason) = why else {
            return self.handle_stop(machine, StopReason::Removed(self.member_of(machine)));
        };
        self.record(Who::Member(machine), format_args!("stops: {reason}"));
        let node = self.nodes.get_mut(&machine).expect("there is such a machine");
        require(node.was_copied || node.is_abandoned, "only a copy is taken for one", || {
            format!("member {machine} stops: {reason}")
        })?;
        // A server keeps its member ID here, so it stays down like one with a corrupt log.
        node.refused = true;
        self.end(machine, Death::Killed);
        Ok(())
    }
}
