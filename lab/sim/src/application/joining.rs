//! What an application brings if its servers declare their members, and what they get to see.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use jangada::raw::{Handle, Options, StateMachine};
use jangada_net::visit::Visits;
use jangada_raft::NodeId;

use crate::application::Recorder;
use crate::runtime::executor::Spawner;
use crate::runtime::network::Network;
use crate::runtime::{Arrival, Dismissal};

/// A task of a server, which the runtime's executor polls.
pub type Task<T> = Pin<Box<dyn Future<Output = T>>>;

/// A server's part in joining.
#[derive(Debug)]
pub struct Joining<M: StateMachine> {
    /// Waits as a server without data.
    pub wait: fn(Server) -> Task<Arrival>,
    /// Starts the watch of a member that has just been opened.
    pub watch: Watch<M>,
}

/// Returns what answers a member's visitors, and a task that completes if the member must stop.
pub type Watch<M> = fn(Server, Handle<Recorder<M>>) -> (Visits, Task<Dismissal>);

/// The declared servers, which change while a process runs.
pub type DeclaredServers = Rc<RefCell<BTreeMap<NodeId, DeclaredServer>>>;

/// A server that is meant to be a member.
#[derive(Clone, Debug)]
pub struct DeclaredServer {
    /// Its peer URL.
    pub address: String,
    /// Whether it is meant to vote.
    pub is_voter: bool,
    /// Whether the operator leaves it to the leader to add it.
    pub is_to_be_admitted: bool,
}

/// A server's process.
#[derive(Debug)]
pub struct Server {
    /// The ID of its cluster.
    pub cluster: u64,
    /// The ID that its member has, or is to get.
    pub id: NodeId,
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
