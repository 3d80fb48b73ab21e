//! Notices that this member's disk was put back to an older image, and makes the member recover
//! (`docs/adr/005-cloned-and-rolled-back-members.md`).
//!
//! Nothing on such a disk shows that it is old, so the member depends on its peers. They remember
//! the boot count of each member, and reject a new process whose count has not risen. The rejected
//! member then takes three steps:
//!
//! 1. It starts to recover in the consensus module, which stops its votes.
//! 2. It writes a mark, so that a restart continues the recovery, and a higher boot count. Both are
//!    in one write of its metadata.
//! 3. Once that write is durable, it shows the higher count, and the peers accept it.
//!
//! Invariants:
//! 1. A peer that has rejected a boot count sees a higher one only while this member is durably
//!    marked, or after it has recovered.
//! 2. While the member is marked, its consensus module is recovering or receives no input.

use std::collections::BTreeMap;

use jangada_net::PeerMessage;
use jangada_net::handshake::Boot;
use jangada_raft::{Input, LogId, Message, NodeId, RecoveryNonce};

use crate::machine::StateMachine;
use crate::machine::applied_state::mix;
use crate::member::log::metadata::MemberMetadata;
use crate::member::{Effect, Member, RepairCommand};

/// Limits the peers whose newest start is remembered: more than a cluster can have, and few enough
/// for the log's limit on metadata.
const PEER_BOOTS_MAX: usize = 256;

/// A recovering member reports that it waits after this many election timeouts without a leader.
/// An election takes at most two, unless votes split.
const WAIT_TIMEOUTS: u64 = 5;

/// How often it repeats that report.
const WAIT_REPORT_INTERVAL_US: u64 = 60_000_000;

/// A step in a member's recovery, for its operator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RecoveryReport {
    /// The member has learned that its disk is an older image.
    RolledBack {
        /// The peer that knows a later state of this member.
        reporter: NodeId,
    },
    /// The member cannot recover, because the others elect no leader without it.
    Waiting {
        /// The last entry of its log.
        last: LogId,
    },
    /// The member votes and counts again.
    Recovered,
}

impl std::fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RecoveryReport::RolledBack { .. } => {
                "this member runs on an older copy of its data directory, and may have forgotten \
                 votes and entries; it recovers from the other members without voting"
            }
            RecoveryReport::Waiting { .. } => {
                "this member cannot recover, because the others elect no leader without its vote; \
                 start the members that are down; if that leaves no majority of members that are \
                 not recovering, stop all members, keep every data directory, and start one with \
                 `force_new_cluster` (in the server, --force-new-cluster): choose the member whose \
                 last entry has the highest term, and then the highest index, even if it is \
                 recovering; writes that only the others hold are then lost"
            }
            RecoveryReport::Recovered => "this member has recovered, and votes again",
        })
    }
}

/// What a member knows about lost data of its own, and about the starts of its peers.
#[derive(Debug)]
pub(in crate::member) struct Recovery {
    /// Whether the disk is known to be an older image, from which the member has not recovered.
    pub(in crate::member) is_rolled_back: bool,
    /// Whether the log has lost entries to corruption, and the member has not recovered.
    pub(in crate::member) is_corrupted: bool,
    /// The boot count that peers have made this member reach; 0 if none has.
    pub(in crate::member) boots_min: u32,
    /// The value of `boots_min` that the driver knows.
    boots_min_reported: u32,
    /// The newest start of each peer.
    pub(in crate::member) peer_boots: BTreeMap<NodeId, Boot>,
    /// The recoveries that this process began after its start.
    begun: u64,
    /// No wait is reported before this time.
    report_us: u64,
}

impl Recovery {
    pub(in crate::member) fn new(metadata: &MemberMetadata, is_corrupted: bool) -> Recovery {
        Recovery {
            is_rolled_back: metadata.is_rolled_back,
            is_corrupted,
            boots_min: metadata.boots_min,
            boots_min_reported: metadata.boots_min,
            peer_boots: metadata.peer_boots.clone(),
            begun: 0,
            report_us: 0,
        }
    }
}

impl<M: StateMachine> Member<M> {
    /// The newest start of each peer that this member has met, also before its own restart. The
    /// transport rejects earlier ones.
    #[must_use]
    pub fn peer_boots(&self) -> &BTreeMap<NodeId, Boot> {
        &self.recovery.peer_boots
    }

    /// Whether the member has everything that it ever acknowledged, as far as it knows.
    pub(crate) fn is_intact(&self) -> bool {
        self.raft.recovering().is_none() && !self.recovery.is_rolled_back && !self.is_repairing()
    }

    /// Remembers a peer's start. Otherwise a restart of all members would hide an older image.
    pub(in crate::member) fn peer_started(&mut self, peer: NodeId, boot: Boot) {
        let boots = &mut self.recovery.peer_boots;
        let has_room = boots.len() < PEER_BOOTS_MAX || boots.contains_key(&peer);
        if has_room && boots.insert(peer, boot) != Some(boot) {
            self.queue_metadata();
        }
    }

    /// `reporter` has met a start of this member with the count `boots`, and rejects this process.
    pub(super) fn boot_count_rejected(&mut self, reporter: NodeId, boots: u32) {
        if boots < self.recovery.boots_min {
            return; // The rejection is late, or the reporter waits for the other process to go.
        }
        // A peer that is down may have met a still higher count. Counts begin at the Unix time in
        // seconds and rise more slowly, so the present time is likely to exceed all of them.
        let time_s = u32::try_from(self.now.wall_ms / 1000).unwrap_or(0);
        self.recovery.boots_min = boots.saturating_add(1).max(time_s);
        self.rolled_back(reporter);
    }

    /// Marks the disk as an older image, and begins to recover.
    ///
    /// It reports that even if the member is marked already. The mark may be part of the image,
    /// from an earlier rollback from which the host's other members had recovered by then.
    pub(in crate::member) fn rolled_back(&mut self, reporter: NodeId) {
        self.recovery.is_rolled_back = true;
        self.effects.push(Effect::Recovery(RecoveryReport::RolledBack { reporter }));
        self.queue_metadata();
        self.recover_if_rolled_back();
    }

    /// Starts a recovery if the member is marked (invariant 2). A recovery that is in progress
    /// suffices, because it began after this start.
    pub(in crate::member) fn recover_if_rolled_back(&mut self) {
        if self.recovery.is_rolled_back && self.raft.recovering().is_none() {
            self.recovery.begun += 1;
            // A recovery at a start takes the boot ID itself. The hash keeps the two kinds apart,
            // even if boot IDs are counters. A leader ignores a recovery whose nonce it has seen.
            let nonce = RecoveryNonce(mix(self.boot_id, self.recovery.begun));
            self.input(Input::StartRecovery(nonce));
        }
    }

    /// Tells the driver to show the raised boot count. Call it only when all metadata is durable
    /// (invariant 1).
    pub(in crate::member) fn advertise_boot_count(&mut self) {
        let Recovery { boots_min, boots_min_reported, .. } = &mut self.recovery;
        if std::mem::replace(boots_min_reported, *boots_min) != *boots_min {
            self.effects.push(Effect::RaiseBootCount(*boots_min));
        }
    }

    /// Clears the marks in the log and the metadata, because the recovery is complete.
    pub(in crate::member) fn recovered(&mut self) {
        self.recovery.is_corrupted = false;
        if let Some(hosted) = &mut self.hosted {
            hosted.recovered(self.raft.last_index());
        }
        self.effects.push(Effect::Repair(RepairCommand::EndRecovering));
        if std::mem::take(&mut self.recovery.is_rolled_back) {
            self.queue_metadata();
        }
        self.effects.push(Effect::Recovery(RecoveryReport::Recovered));
    }

    /// Tells the operator when a recovery cannot end because there is no leader. The election timer
    /// keeps a recovering member stepping, so this needs no deadline of its own.
    pub(in crate::member) fn tick_recovery(&mut self) {
        let now_us = self.now.monotonic_us;
        let patience_us = WAIT_TIMEOUTS * self.options.election_timeout_us;
        if self.raft.recovering().is_none() || self.recovery.report_us == 0 {
            self.recovery.report_us = now_us + patience_us;
            return;
        }
        let contact_us = self.connections.leader_contact_us;
        if now_us < self.recovery.report_us
            || contact_us.is_some_and(|us| now_us < us + patience_us)
        {
            return;
        }
        self.recovery.report_us = now_us + WAIT_REPORT_INTERVAL_US;
        // It never campaigns, so nothing else would make it forget a leader that has stepped down.
        self.input(Input::ForgetLeader);
        let last = self.raft.last_log_id();
        self.effects.push(Effect::Recovery(RecoveryReport::Waiting { last }));
    }

    /// Whether a leader's message shows that this member has lost entries that it acknowledged. A
    /// heartbeat names no commit index beyond those.
    pub(in crate::member) fn shows_rollback(
        &mut self,
        from: NodeId,
        message: &PeerMessage,
    ) -> bool {
        let term = self.raft.term();
        match message {
            _ if self.is_repairing() || self.raft.recovering().is_some() => false,
            PeerMessage::Raft(Message::Heartbeat(heartbeat)) if term <= heartbeat.term => {
                self.identities.last_heartbeat = Some((from, heartbeat.term, heartbeat.commit));
                self.raft.durable_index() < heartbeat.commit
            }
            // The image's log may be long enough, with entries that this leader has replaced.
            PeerMessage::Append { request, .. } if term == request.term => {
                self.identities.last_heartbeat.is_some_and(|(leader, led_in, index)| {
                    (leader, led_in) == (from, term)
                        && self.conflicts_up_to(index, request)
                        && !self.conflicts_up_to(self.raft.commit_index(), request)
                })
            }
            _ => false,
        }
    }
}
