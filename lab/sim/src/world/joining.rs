//! Servers that declare their members, and visit those to which they are not connected.
//!
//! The library has no such part, so an [`Application`] brings that of its server. The operator keeps
//! the declaration of all servers up to date.
//!
//! Invariant: a visit stops a member only if it was removed, or if it runs on a copied disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use jangada::StopReason;
use jangada::raw::{Handle, Options, StateMachine};
use jangada_net::visit::Visits;
use jangada_raft::NodeId;

use crate::application::{Application, Witness};
use crate::invariants::{Violation, require};
use crate::runtime::Dismissal;
use crate::runtime::executor::Spawner;
use crate::runtime::network::Network;
use crate::world::node::CLUSTER;
use crate::world::timeline::Who;
use crate::world::{Death, World};

/// Starts a server's part in joining. Returns what answers its visitors, and a task that completes
/// if the member must stop.
pub type Joining<M> = fn(Server<M>) -> (Visits, Pin<Box<dyn Future<Output = Dismissal>>>);

/// The declared servers, which change while a process runs.
pub type DeclaredServers = Rc<RefCell<BTreeMap<NodeId, DeclaredServer>>>;

/// A server that is meant to be a member.
#[derive(Clone, Debug)]
pub struct DeclaredServer {
    /// Its peer URL.
    pub address: String,
    /// Whether it is meant to vote.
    pub is_voter: bool,
}

/// A process whose member has just been opened.
pub struct Server<M: StateMachine> {
    /// The ID of its cluster.
    pub cluster: u64,
    /// Its member.
    pub handle: Handle<Witness<M>>,
    /// The member's limits and intervals.
    pub options: Options,
    /// Where it listens.
    pub address: String,
    /// What the operator declares.
    pub declared: DeclaredServers,
    /// The network.
    pub network: Rc<Network>,
    /// Adds tasks that end with the process.
    pub spawner: Spawner,
}

impl<M: StateMachine> std::fmt::Debug for Server<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl<A: Application> World<A> {
    /// Declares the present servers. Those vote that do so in the newest configuration.
    pub(super) fn declare_servers(&self) {
        if self.joining.is_none() {
            return;
        }
        let listed = self.invariants.configuration();
        let declare = |(id, address)| {
            let is_voter = listed.is_none_or(|listed| listed.voters.contains(&id));
            (id, DeclaredServer { address, is_voter })
        };
        self.declared.replace(self.addresses().into_iter().map(declare).collect());
    }

    /// Starts the part that a new process has in joining, if it has one.
    pub(super) fn start_joining(&mut self, machine: NodeId) -> Option<Visits> {
        let joining = self.joining?;
        self.declare_servers();
        let node = &self.nodes[&machine];
        let process = &node.running.as_ref()?.process;
        let server = |spawner| Server {
            cluster: CLUSTER,
            handle: process.handle().clone(),
            options: self.options.member,
            address: node.address.clone(),
            declared: Rc::clone(&self.declared),
            network: Rc::clone(&self.network),
            spawner,
        };
        Some(self.transports.watch(self.queue.now_us(), machine, |it| joining(server(it))))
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
        // No leader admits servers here, so it stays down like one with a corrupt log.
        node.refused = true;
        self.end(machine, Death::Killed);
        Ok(())
    }
}
