//! A host that joins while the groups split and move.
//!
//! The host asks the older ones for the member list until it finds itself there, as a node of the
//! library does. The operator adds it to the root group as a learner. The balancer then gives it
//! ranges, possibly before all other hosts have heard of it.

use jangada::NodeId;
use jangada_net::{ConfigurationTag, MemberList};
use jangada_raft::{CatchUp, Configuration, MemberChange};

use crate::network::address_of;
use crate::operator::REPLICAS;
use crate::world::{Event, World};

/// The time until the operator asks for the new host, and until it asks again.
pub(crate) const ADD_US: (u64, u64) = (100_000, 8_000_000);

impl World {
    pub(crate) fn founders(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.setup.founders()).map(NodeId)
    }

    /// Whether this is a host, but no founder.
    pub(crate) fn is_new(&self, host: NodeId) -> bool {
        (self.setup.founders() + 1..=self.servers.last_id().0).contains(&host.0)
    }

    pub(crate) fn has_yet_to_join(&self, host: NodeId) -> bool {
        self.is_new(host) && self.servers[host].member_list.is_none()
    }

    /// The configuration with which a host creates the log of its root member.
    pub(crate) fn first_configuration(&self, host: NodeId) -> Configuration {
        if self.is_new(host) {
            return Configuration::default();
        }
        let voters = self.setup.root_voters as usize;
        Configuration {
            addresses: self.founders().map(|id| (id, vec![address_of(id)])).collect(),
            learners: self.founders().skip(voters).collect(),
            ..Configuration::of_voters(self.founders().take(voters))
        }
    }

    /// Asks any founder to add the last host, again and again until that host has joined.
    pub(crate) fn add_host(&mut self) {
        let new = NodeId(self.setup.hosts);
        if !self.has_yet_to_join(new) {
            return;
        }
        self.schedule(ADD_US, Event::AddHost);
        let asked = NodeId(self.load.between(1, self.setup.founders()));
        let Some(process) = &self.servers[asked].process else { return };
        let current = process.root.raw().membership().configuration().clone();
        if current.is_member(new) {
            return;
        }
        let tag = ConfigurationTag::of(&current);
        let Configuration { voters, mut learners, mut addresses, .. } = current;
        learners.push(new);
        addresses.insert(new, vec![address_of(new)]);
        let change = MemberChange { voters, learners, addresses, catch_up: CatchUp::First };
        let added = process.root.raw().change_members_if_match(tag, change);
        self.spawn(asked, added, move |world, result| {
            let result = result.map(drop);
            world.journal.note(asked, format_args!("was asked to add host {new}: {result:?}"));
        });
    }

    /// Starts further hosts if the operator has had to give up so many that too few remain. Returns
    /// all such replacements, which the operator must add.
    pub(crate) fn start_replacements(&mut self) -> Vec<NodeId> {
        while self.servers.iter().count() < REPLICAS {
            let server = self.servers.add();
            server.command_version = self.common_version;
            let host = server.id;
            self.journal.count("hosts replaced");
            self.start(host);
        }
        self.servers.ids().into_iter().filter(|host| host.0 > self.setup.hosts).collect()
    }

    pub(crate) fn ask_for_member_list(&mut self, host: NodeId) {
        let seeds = (1..host.0).map(NodeId).map(address_of).collect();
        self.transports.ask(self.now_us(), host, address_of(host), seeds);
    }

    /// Starts the new host with the list in which it has found itself, or lets it ask again.
    pub(crate) fn take_member_list(&mut self, host: NodeId, list: Option<MemberList>) {
        if list.is_some() {
            self.journal.count("hosts joined");
        }
        self.servers[host].member_list = list;
        self.start(host);
    }
}
