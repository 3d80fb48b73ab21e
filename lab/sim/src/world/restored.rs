//! Restores a backup in place of all members, and drops all observations of the old cluster.

use jangada_raft::{Configuration, Index, NodeId};

use crate::application::Application;
use crate::disk::SimDisk;
use crate::faults::Fault;
use crate::invariants::Invariants;
use crate::world::forced::Remains;
use crate::world::node::{MemberOrigin, SimNode};
use crate::world::service::Service;
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// The delay until a restored server starts.
const START_US: (u64, u64) = (1_000, 3_000_000);

/// A server of the new cluster.
#[derive(Debug)]
pub struct RestoredServer {
    /// Its member ID.
    pub id: NodeId,
    /// Its address.
    pub address: String,
    /// The disk with the restored data.
    pub disk: SimDisk,
}

impl<A: Application> World<A> {
    /// Replaces all members by those of a new cluster.
    pub fn restore_backup(&mut self, servers: Vec<RestoredServer>) {
        self.counts.count(Fault::BackupRestored);
        self.record(Who::World, format_args!("all members are replaced by a backup"));
        self.note(format_args!("a backup is restored"));
        let before: Vec<NodeId> = self.nodes.keys().copied().collect();
        for machine in before {
            self.end(machine, Death::Killed);
            let node = self.nodes.get_mut(&machine).expect("listed");
            (node.gone, node.forces_new_cluster) = (true, false);
        }
        let ids: Vec<NodeId> = servers.iter().map(|server| server.id).collect();
        let addresses = servers.iter().map(|server| (server.id, vec![server.address.clone()]));
        let configuration = Configuration {
            addresses: addresses.collect(),
            ..Configuration::of_voters(ids.iter().copied())
        };
        self.invariants = Invariants::restored(&ids, configuration);
        self.ledger.reset_voters(&ids);
        self.service = Service::default();
        self.applied_max = Index(1);
        let number = self.remains.map_or(0, |remains| remains.number) + 1;
        self.remains = Some(Remains { number, last: Index(0) });
        for RestoredServer { id, address, disk } in servers {
            let mut node = SimNode::new(id, MemberOrigin::Joins);
            (node.address, node.disk) = (address, disk);
            self.nodes.insert(id, node);
        }
        let given = self.addresses();
        for id in ids {
            self.nodes.get_mut(&id).expect("the node exists").given.clone_from(&given);
            let after_us = self.choices.between(START_US.0, START_US.1);
            self.queue.push(self.now_us() + after_us, ScheduledEvent::Start(id));
        }
    }
}
