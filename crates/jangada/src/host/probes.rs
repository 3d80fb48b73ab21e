//! Finds out whether a member without a leader has been removed.
//!
//! A member that was down or cut off during its removal never receives the entry, because no leader
//! sends to it any more. It would stay for ever. A voter at least campaigns, and gets an answer
//! that way, but a learner, an empty member and a failed one send nothing. So the host asks for all
//! of them, with [`HostMessage::Probe`].
//!
//! It asks the member's peers, and one further host in turn: the group may have moved on so far
//! that none of the peers has a member of it any more.

use jangada_net::{HostMessage, Route};
use jangada_raft::NodeId;

use super::members::Members;
use super::table::{Key, Life};
use crate::member::{generation_of, host_of};

impl Members {
    /// Probes for each member that has had no leader for an election timeout.
    pub(super) fn probe_for_leaderless(&mut self) {
        let (now_us, timeout_us) = (self.now.monotonic_us, self.options.election_timeout_us);
        let leaderless = self.table.iter().filter(|(_, slot)| {
            let follows = match &slot.life {
                Life::Running(running) => !running.leads,
                // An opening that hangs must not keep a removed member either.
                Life::Opening(_) | Life::Closing(_) | Life::Failed(_) => slot.leaving().is_none(),
                Life::Removing { .. } => false,
            };
            follows && slot.led_us + timeout_us <= now_us
        });
        for key in leaderless.map(|(key, _)| key).collect::<Vec<Key>>() {
            self.probe(key);
        }
    }

    pub(super) fn probe(&mut self, key: Key) {
        let slot = &self.table[key];
        let contact = slot.contact.filter(|contact| !slot.peers.contains(contact));
        let known = || slot.peers.iter().copied().chain(contact);
        for peer in known() {
            self.out.tell(slot.place, peer, HostMessage::Probe);
        }
        let is_further = |host: &NodeId| known().all(|peer| host_of(peer) != *host);
        let up = self.links.iter().filter(|(_, link)| link.is_up).map(|(host, _)| *host);
        let further: Vec<NodeId> = up.filter(is_further).collect();
        // The key spreads the probes of many members over the hosts.
        let Some(turn) = (self.reviews as usize).wrapping_add(key).checked_rem(further.len())
        else {
            return;
        };
        let from_generation = generation_of(slot.place.member);
        let route = Route { group: slot.place.group.0, from_generation, to_generation: 0 };
        self.out.tell_host(further[turn], route, HostMessage::Probe);
    }
}
