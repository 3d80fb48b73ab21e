//! Finds out whether a member without a leader has been removed from its group.
//!
//! A member that is down or cut off during its removal never receives the entry that removes it,
//! because no leader sends to it afterwards. The member would stay on its host for ever. A voter at
//! least campaigns, and its vote requests are answered with `Removed`, but learners, empty members
//! and failed members send nothing. So the host sends [`HostMessage::Probe`] on behalf of every
//! member that has had no leader for an election timeout.
//!
//! The probes go to the member's peers, but the group may have left all of their hosts too. So each
//! round also probes one other host, and successive rounds go through those hosts in turn.
//!
//! For example, the group G is on the hosts 1, 2 and 3. While host 3 is down, G moves to the hosts
//! 4, 5 and 6. When host 3 returns, it probes the hosts 1 and 2, which have only tombstones of G
//! and do not answer. It also probes host 4, 5 or 6. The applied membership there has removed the
//! member on host 3, so the answer is `Removed`, and host 3 removes its member.

use jangada_net::{HostMessage, Route};
use jangada_raft::NodeId;

use super::members::Members;
use super::table::{Key, Stage};
use crate::member::{generation_of, host_of};

impl Members {
    /// Sends probes for each member that has had no leader for an election timeout.
    pub(super) fn probe_for_leaderless(&mut self) {
        let now_us = self.now.monotonic_us;
        let timeout_us = self.options.election_timeout_us;
        let leaderless = self.table.iter().filter(|(_, slot)| {
            let follows = match &slot.stage {
                Stage::Running(running) => !running.leads,
                // An opening member is probed for too, because its opening may hang.
                Stage::Opening(_) | Stage::Closing(_) | Stage::Failed(_) => {
                    slot.leaving().is_none()
                }
                Stage::Removing { .. } => false,
            };
            follows && slot.leader_seen_us + timeout_us <= now_us
        });
        for key in leaderless.map(|(key, _)| key).collect::<Vec<Key>>() {
            self.probe(key);
        }
    }

    /// Sends a probe on behalf of one member to its peers, to its contact, and to one other
    /// connected host.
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
        // Each review picks the next host. Adding the key spreads the probes of many members over
        // the hosts.
        let Some(turn) = (self.reviews as usize).wrapping_add(key).checked_rem(further.len())
        else {
            return;
        };
        let from_generation = generation_of(slot.place.member);
        // The generation of that host's member is unknown. A probe is answered whichever generation
        // it names.
        let route = Route { group: slot.place.group.0, from_generation, to_generation: 0 };
        self.out.tell_host(further[turn], route, HostMessage::Probe);
    }
}
