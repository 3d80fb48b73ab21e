//! Tells the hosted members about changes of other hosts, and of the disk that holds the log.
//!
//! Connections, versions and the disk belong to the host, but each member must react when they
//! change. For example, a member campaigns early when its leader's host goes down, and stops voting
//! when the disk turns out to be an older image. The first event thread learns of most changes, and
//! announces them to all threads. Each thread tells the affected members, and remembers the current
//! state for members that open later or gain a peer later.
//!
//! For example, when the connection to host 2 breaks, the root member gets `PeerDown` with the ID
//! of that host. Every running member with a peer on host 2 then gets its own `PeerDown`, with the
//! member ID of that peer.

use std::sync::atomic::Ordering;

use jangada_net::{HostMessage, HostState, Route};
use jangada_raft::NodeId;

use super::contract::HostIo;
use super::mailbox::Note;
use super::members::Members;
use super::shared::HostRow;
use super::table::{Key, Stage};
use crate::handle::lock;
use crate::log::requests::Origin;
use crate::member::{Event, GroupEvent, GroupId, Peers, RecoveryReport, host_of};

/// Limits the time that one check can add to a stall, beyond the heartbeat interval. A longer gap
/// between two checks means that the whole process was suspended, so the log is not to blame.
const CHECK_DELAY_US_MAX: u64 = 1_000_000;

/// A change that concerns the members of all event threads.
#[derive(Clone, Copy, Debug)]
pub(super) enum HostChange {
    /// Something has changed about the host with this ID.
    Peer(NodeId, LinkChange),
    /// The log's disk has become full, or has space again.
    Space { is_full: bool },
    /// The peer `reporter` has revealed that the log's disk is an older image.
    RolledBack { reporter: NodeId },
    /// All hosts have supported these encoded versions.
    Agreed(u16),
}

/// A change of another host, or of a connection to that host.
#[derive(Clone, Copy, Debug)]
pub(super) enum LinkChange {
    Up,
    Down,
    /// The host's pulses have stopped.
    Silent,
    /// They have resumed.
    Heard,
    /// The connection that carries entries is up.
    EntriesUp,
    /// The connection that carries entries has broken.
    EntriesLost,
    /// The connection that carries snapshots has broken.
    SnapshotsLost,
    /// The host has reported these encoded versions of its hosted state machine.
    Level(u16),
    /// The root group has removed the host.
    Forgotten,
}

impl LinkChange {
    /// The event that reports this change to a member whose peer on that host is `peer`.
    fn event(self, peer: NodeId) -> Event {
        match self {
            LinkChange::Up => Event::PeerUp(peer),
            LinkChange::Down | LinkChange::Forgotten => Event::PeerDown(peer),
            LinkChange::Silent => Event::Group(GroupEvent::PeerSilent(peer)),
            LinkChange::Heard => Event::Group(GroupEvent::PeerHeard(peer)),
            LinkChange::EntriesUp => Event::ConnectionUp(peer),
            LinkChange::EntriesLost => Event::ConnectionLost(peer),
            LinkChange::SnapshotsLost => Event::SnapshotsLost(peer),
            LinkChange::Level(level) => Event::Group(GroupEvent::PeerLevel { peer, level }),
        }
    }

    /// Whether a member that follows `leader` must be told of this change at the host of `peer`.
    fn concerns(self, peer: NodeId, leader: Option<NodeId>) -> bool {
        match self {
            LinkChange::Silent => leader == Some(peer),
            LinkChange::Heard => leader.is_none(),
            _ => true,
        }
    }
}

/// The last known state of another host. Each event thread keeps its own copy.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    pub(super) is_up: bool,
    /// The encoded versions of the host's hosted state machine, once the host has reported them.
    level: Option<u16>,
}

/// The last known state of the log and its disk. Each event thread keeps its own copy.
#[derive(Debug, Default)]
pub(super) struct LogHealth {
    pub(super) is_full: bool,
    /// Whether the log may have lost members, for example because the disk is an older image.
    pub(super) has_lost: bool,
    /// How often this process has learned that its disk is an older image.
    pub(super) rollbacks: u32,
    /// For how long this thread has waited without the log completing any of its requests, in
    /// microseconds. `None` if the thread is not waiting, or the log has progressed since the last
    /// check.
    stalled_us: Option<u64>,
    /// The time of the last check for a stall, in monotonic microseconds.
    checked_us: u64,
}

impl LogHealth {
    pub(super) fn new(has_lost: bool) -> LogHealth {
        LogHealth { has_lost, ..LogHealth::default() }
    }

    pub(super) fn progressed(&mut self) {
        self.stalled_us = None;
    }
}

/// Detecting and announcing changes, which is mostly the work of the first event thread.
impl Members {
    /// Inspects an event for the root member. If the event reports a change of a connection,
    /// announces that change to the hosted members.
    pub(super) fn follow_connections(&mut self, event: &Event) {
        let (host, change) = match *event {
            Event::HandshakeCompleted { peer, incarnation, .. } => {
                // Stop trusting a host with another incarnation ID at once. The root member notices
                // the mismatch only in its next step, and messages are routed before that step.
                return self.trusted.retain(|known| known.0 != peer || known.1 == incarnation);
            }
            Event::PeerUp(host) => (host, LinkChange::Up),
            Event::PeerDown(host) => (host, LinkChange::Down),
            Event::ConnectionUp(host) => (host, LinkChange::EntriesUp),
            Event::ConnectionLost(host) => (host, LinkChange::EntriesLost),
            Event::SnapshotsLost(host) => (host, LinkChange::SnapshotsLost),
            _ => return,
        };
        self.announce(HostChange::Peer(host, change));
        match change {
            LinkChange::Up => {
                self.update_host(host, |row| row.is_up = true);
                let state = HostMessage::State(self.own_state());
                self.out.tell_host(host, Route::root(GroupId::ROOT.0), state);
            }
            // Forget the host's report, because the host may return with another version of the
            // program, or without groups.
            LinkChange::Down => {
                self.update_host(host, |row| {
                    row.is_up = false;
                    row.state = None;
                    row.lacks_groups = false;
                });
            }
            _ => {}
        }
    }

    /// Updates the list of hosts from the peers of the root member.
    pub(super) fn follow_hosts(&mut self, peers: &Peers) {
        let own = self.shared.host_id();
        let is_host = |id: &NodeId| {
            *id == own
                || peers.addresses.contains_key(id) && !peers.membership.removed().contains(id)
        };
        let own_state = self.own_state();
        let mut hosts = lock(&self.shared.hosts);
        hosts.retain(|id, _| is_host(id));
        hosts.insert(
            own,
            HostRow { id: own, is_up: true, state: Some(own_state), lacks_groups: false },
        );
        for &id in peers.addresses.keys().filter(|id| is_host(id)) {
            let is_up = self.links.get(&id).is_some_and(|link| link.is_up);
            hosts.entry(id).or_insert(HostRow { id, is_up, state: None, lacks_groups: false });
        }
        drop(hosts);
        self.is_listed = peers.membership.lists(own);
        self.shared.notify();
        for host in &peers.removed {
            if self.links.contains_key(host) {
                self.announce(HostChange::Peer(*host, LinkChange::Forgotten));
            }
        }
    }

    /// Records the state that another host has reported, and announces a change of its versions.
    pub(super) fn host_reported(&mut self, host: NodeId, state: HostState) {
        if host == self.shared.host_id() || !lock(&self.shared.hosts).contains_key(&host) {
            return;
        }
        self.update_host(host, |row| row.state = Some(state));
        if self.links.get(&host).and_then(|link| link.level) != Some(state.level) {
            self.announce(HostChange::Peer(host, LinkChange::Level(state.level)));
        }
        self.agree_on(state.agreed_level);
        self.agree_with_hosts();
    }

    /// Records that a host runs no groups, so that its versions do not matter.
    pub(super) fn host_lacks_groups(&mut self, host: NodeId) {
        self.update_host(host, |row| row.lacks_groups = row.is_up && row.state.is_none());
    }

    /// Sends this host's state to all others.
    pub(super) fn report_to_hosts(&mut self) {
        self.agree_with_hosts();
        let state = self.own_state();
        self.update_host(self.shared.host_id(), |row| row.state = Some(state));
        for (host, _) in self.links.iter().filter(|(_, link)| link.is_up) {
            self.out.tell_host(*host, Route::root(GroupId::ROOT.0), HostMessage::State(state));
        }
    }

    fn own_state(&self) -> HostState {
        let counts = self.shared.counts();
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let members = narrow(counts.members);
        let leaders = narrow(counts.leaders);
        HostState {
            level: self.factory.level(),
            agreed_level: self.agreed_level,
            is_full: self.log.is_full,
            lacks_quorum: counts.without_quorum > 0,
            members,
            leaders,
        }
    }

    /// Updates the host's row in `SharedHost`, and has the watchers notified if the row has
    /// changed.
    fn update_host(&mut self, host: NodeId, update: impl FnOnce(&mut HostRow)) {
        if let Some(row) = lock(&self.shared.hosts).get_mut(&host) {
            let before = *row;
            update(row);
            self.should_notify |= *row != before;
        }
    }

    /// Applies a change on this thread, and posts it to all other threads. The mailbox keeps the
    /// order of posts, so the other threads see the change before any message that this thread
    /// passes on later.
    pub(super) fn announce(&mut self, change: HostChange) {
        for thread in (0..self.shared.mailbox.threads()).filter(|thread| *thread != self.thread) {
            self.out.post_to(thread, Note::Changed(change));
        }
        self.host_changed(change);
        if let HostChange::Space { is_full } = change {
            self.shared.is_full.store(is_full, Ordering::Relaxed);
            self.report_to_hosts();
        }
    }
}

/// Applying changes, which every event thread does for its own members.
impl Members {
    /// Applies an announced change to this thread's state and to its members.
    pub(super) fn host_changed(&mut self, change: HostChange) {
        match change {
            HostChange::Peer(host, change) => self.link_changed(host, change),
            HostChange::Space { is_full } => {
                self.log.is_full = is_full;
                self.push_to_all(|| if is_full { Event::LogFull } else { Event::LogHasSpace });
            }
            HostChange::RolledBack { reporter } => self.rolled_back(reporter),
            HostChange::Agreed(level) => self.level_agreed(level),
        }
    }

    /// Records a change of another host, and tells each running member that has a peer on that
    /// host.
    fn link_changed(&mut self, host: NodeId, change: LinkChange) {
        match change {
            LinkChange::Up => self.links.entry(host).or_default().is_up = true,
            LinkChange::Down => self.links.entry(host).or_default().is_up = false,
            LinkChange::Level(level) => self.links.entry(host).or_default().level = Some(level),
            LinkChange::Forgotten => _ = self.links.remove(&host),
            LinkChange::Silent
            | LinkChange::Heard
            | LinkChange::EntriesUp
            | LinkChange::EntriesLost
            | LinkChange::SnapshotsLost => {}
        }
        for (key, slot) in self.table.iter_mut() {
            let Stage::Running(running) = &mut slot.stage else { continue };
            for peer in slot.peers.iter().filter(|peer| host_of(**peer) == host) {
                if change.concerns(*peer, running.member.raft().leader()) {
                    running.member.push(change.event(*peer));
                    self.schedule.enqueue(key);
                }
            }
        }
    }

    /// Makes every member recover because the disk is an older image, including the members that
    /// are still opening.
    fn rolled_back(&mut self, reporter: NodeId) {
        self.log.has_lost = true;
        self.log.rollbacks += 1;
        // Every thread requests the mark itself. The log keeps the order of requests only within
        // one thread, and the mark must follow the openings that this thread has requested.
        self.out.mark_loss();
        let event = || Event::Group(GroupEvent::DiskRolledBack { reporter });
        self.push_to_all(event);
        for (_, slot) in self.table.iter_mut() {
            let Stage::Opening(opening) = &mut slot.stage else { continue };
            match &mut opening.origin {
                // The log has not been asked to open this member yet, and the group's ID is
                // random, so the disk cannot have lost anything of the group.
                Origin::Bootstrap if opening.machine.is_none() && !opening.has_log => continue,
                Origin::Empty { is_recovering, .. } => *is_recovering = true,
                Origin::Bootstrap | Origin::Existing | Origin::Forced { .. } => {}
            }
            opening.events.push(event());
        }
    }

    pub(super) fn push_to_all(&mut self, event: impl Fn() -> Event) {
        for (key, slot) in self.table.iter_mut() {
            if let Some(running) = slot.running_mut() {
                running.member.push(event());
                self.schedule.enqueue(key);
            }
        }
    }

    /// Records a member's current peers. For each new peer, tells the member whether the peer's
    /// host is up and which versions that host supports.
    pub(super) fn follow_peers(&mut self, key: Key, peers: &Peers) {
        self.should_notify = true;
        // A predecessor on this host may be a peer for a moment, but it is gone already.
        let own = self.shared.host_id();
        // The peers may still include an earlier generation on this host, which is gone already.
        let listed = peers.addresses.keys().copied().filter(|peer| host_of(*peer) != own).collect();
        let before = std::mem::replace(&mut self.table[key].peers, listed);
        for &peer in peers.addresses.keys().filter(|peer| !before.contains(peer)) {
            let link = self.links.get(&host_of(peer)).copied().unwrap_or_default();
            if let Some(level) = link.level {
                self.push(key, LinkChange::Level(level).event(peer));
            }
            if link.is_up {
                self.push(key, Event::PeerUp(peer));
            }
        }
    }

    /// Acts on a step in a member's recovery. All members share one disk, so if one of them finds
    /// that disk rolled back, the others must recover too.
    pub(super) fn recovery_reported(&mut self, key: Key, report: RecoveryReport) {
        let group = self.table[key].place.group;
        match report {
            // Only the first report is announced, because that announcement makes all members
            // recover.
            RecoveryReport::RolledBack { reporter } if self.log.rollbacks == 0 => {
                tracing::warn!(%group, reporter = %host_of(reporter), "{report}");
                self.announce(HostChange::RolledBack { reporter });
            }
            RecoveryReport::Waiting { last } => tracing::error!(
                %group,
                last_term = last.term.0,
                last_index = last.index.0,
                "a member cannot recover, because the others elect no leader without its vote; \
                 start the hosts that are down; if that leaves no majority of members that are not \
                 recovering, choose the host whose last entry has the highest term, and then the \
                 highest index, stop the group's other hosts, call `force_single_member` on the \
                 chosen one, and start them again; writes that only they hold are then lost"
            ),
            RecoveryReport::RolledBack { .. } | RecoveryReport::Recovered => {
                tracing::debug!(%group, "{report}");
            }
        }
    }

    /// Ends the process if the log has stalled, because a restart may help. The root member has the
    /// same check, but notices a stall only while it waits for a write of its own, and an idle root
    /// member never writes.
    pub(super) fn check_for_stall(&mut self, io: &mut dyn HostIo) {
        let log = &mut self.log;
        let now_us = self.now.monotonic_us;
        let since_us = now_us - std::mem::replace(&mut log.checked_us, now_us);
        let since_us = since_us.min(self.options.heartbeat_interval_us + CHECK_DELAY_US_MAX);
        // A log that waits for space is not stalled.
        let is_waiting = self.out.syncs_awaited > 0 && !log.is_full;
        log.stalled_us = is_waiting.then(|| log.stalled_us.map_or(0, |us| us + since_us));
        if let Some(stalled_us) = log.stalled_us.take_if(|us| *us >= self.options.stall_abort_us) {
            io.abort(stalled_us);
        }
    }
}
