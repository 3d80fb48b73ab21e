//! Tells the hosted members about other hosts, and about the disk of the log.
//!
//! Connections, versions and the disk belong to the host, but each member must react to them: it
//! campaigns early when its leader's host is down, and stops voting when the disk is an older
//! image. The first event thread learns such news, and announces it to all threads. Each thread
//! tells the members that it concerns, and remembers it for those that open or gain a peer later.

use std::sync::atomic::Ordering;

use jangada_net::{HostMessage, HostState, Route};
use jangada_raft::NodeId;

use super::contract::HostIo;
use super::mailbox::Note;
use super::members::Members;
use super::shared::HostRow;
use super::table::{Key, Life};
use crate::handle::lock;
use crate::log::requests::Origin;
use crate::member::{Event, GroupEvent, GroupId, Peers, RecoveryReport, host_of};

/// Limits how much of the time between two checks counts towards a stall, beyond the heartbeat
/// interval. A longer gap means that the process was suspended, and the log's thread with it.
const CHECK_DELAY_US_MAX: u64 = 1_000_000;

/// News that concerns the members of all event threads.
#[derive(Clone, Copy, Debug)]
pub(super) enum HostChange {
    Peer(NodeId, LinkChange),
    Space { is_full: bool },
    RolledBack { witness: NodeId },
}

/// News about another host.
#[derive(Clone, Copy, Debug)]
pub(super) enum LinkChange {
    Up,
    Down,
    EntriesUp,
    EntriesLost,
    SnapshotsLost,
    /// The encoded versions of its hosted state machine.
    Level(u16),
    /// The root group has removed it.
    Forgotten,
}

impl LinkChange {
    fn event(self, peer: NodeId) -> Event {
        match self {
            LinkChange::Up => Event::PeerUp(peer),
            LinkChange::Down | LinkChange::Forgotten => Event::PeerDown(peer),
            LinkChange::EntriesUp => Event::ConnectionUp(peer),
            LinkChange::EntriesLost => Event::ConnectionLost(peer),
            LinkChange::SnapshotsLost => Event::SnapshotsLost(peer),
            LinkChange::Level(level) => Event::Group(GroupEvent::PeerLevel { peer, level }),
        }
    }
}

/// What a thread remembers about another host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    pub(super) is_up: bool,
    level: Option<u16>,
}

/// What a thread knows about the log.
#[derive(Debug, Default)]
pub(super) struct LogHealth {
    pub(super) is_full: bool,
    /// Whether the disk may have forgotten members.
    pub(super) has_lost: bool,
    /// How often this process has learned that its disk is an older image.
    pub(super) rollbacks: u32,
    /// For how long the log has completed nothing that this thread waits for, in microseconds.
    /// `None` if it has since the last check.
    stalled_us: Option<u64>,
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

/// What only the first event thread does.
impl Members {
    /// Looks at an event of the root member for news about a host.
    pub(super) fn follow_connections(&mut self, event: &Event) {
        let (host, change) = match *event {
            Event::HandshakeCompleted { peer, incarnation, .. } => {
                // The root member sees this only in its step, after further messages were routed.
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
            // It may come back as another program, or without groups.
            LinkChange::Down => {
                self.update_host(host, |row| (row.is_up, row.state) = (false, None))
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
        hosts.insert(own, HostRow { id: own, is_up: true, state: Some(own_state) });
        for &id in peers.addresses.keys().filter(|id| is_host(id)) {
            let is_up = self.links.get(&id).is_some_and(|link| link.is_up);
            hosts.entry(id).or_insert(HostRow { id, is_up, state: None });
        }
        drop(hosts);
        self.shared.notify();
        for host in &peers.removed {
            if self.links.contains_key(host) {
                self.announce(HostChange::Peer(*host, LinkChange::Forgotten));
            }
        }
    }

    pub(super) fn host_reported(&mut self, host: NodeId, state: HostState) {
        if host == self.shared.host_id() || !lock(&self.shared.hosts).contains_key(&host) {
            return;
        }
        self.update_host(host, |row| row.state = Some(state));
        if self.links.get(&host).and_then(|link| link.level) != Some(state.level) {
            self.announce(HostChange::Peer(host, LinkChange::Level(state.level)));
        }
    }

    /// Sends this host's state to all others.
    pub(super) fn report_to_hosts(&mut self) {
        let state = self.own_state();
        self.update_host(self.shared.host_id(), |row| row.state = Some(state));
        for (host, _) in self.links.iter().filter(|(_, link)| link.is_up) {
            self.out.tell_host(*host, Route::root(GroupId::ROOT.0), HostMessage::State(state));
        }
    }

    fn own_state(&self) -> HostState {
        let counts = self.shared.counts();
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let (members, leaders) = (narrow(counts.members), narrow(counts.leaders));
        HostState { level: self.factory.level(), is_full: self.log.is_full, members, leaders }
    }

    fn update_host(&mut self, host: NodeId, update: impl FnOnce(&mut HostRow)) {
        if let Some(row) = lock(&self.shared.hosts).get_mut(&host) {
            let before = *row;
            update(row);
            self.has_news |= *row != before;
        }
    }

    /// Tells all threads. The others learn it before any message that arrives later.
    pub(super) fn announce(&mut self, change: HostChange) {
        for thread in (0..self.shared.mailbox.threads()).filter(|it| *it != self.thread) {
            self.out.post_to(thread, Note::Changed(change));
        }
        self.host_changed(change);
        if let HostChange::Space { is_full } = change {
            self.shared.is_full.store(is_full, Ordering::Relaxed);
            self.report_to_hosts();
        }
    }
}

/// What each event thread does.
impl Members {
    pub(super) fn host_changed(&mut self, change: HostChange) {
        match change {
            HostChange::Peer(host, change) => self.link_changed(host, change),
            HostChange::Space { is_full } => {
                self.log.is_full = is_full;
                self.push_to_all(|| if is_full { Event::LogFull } else { Event::LogHasSpace });
            }
            HostChange::RolledBack { witness } => self.rolled_back(witness),
        }
    }

    fn link_changed(&mut self, host: NodeId, change: LinkChange) {
        match change {
            LinkChange::Up => self.links.entry(host).or_default().is_up = true,
            LinkChange::Down => self.links.entry(host).or_default().is_up = false,
            LinkChange::Level(level) => self.links.entry(host).or_default().level = Some(level),
            LinkChange::Forgotten => _ = self.links.remove(&host),
            LinkChange::EntriesUp | LinkChange::EntriesLost | LinkChange::SnapshotsLost => {}
        }
        for (key, slot) in self.table.iter_mut() {
            let Life::Running(running) = &mut slot.life else { continue };
            for peer in slot.peers.iter().filter(|peer| host_of(**peer) == host) {
                running.member.push(change.event(*peer));
                self.schedule.enqueue(key);
            }
        }
    }

    /// Makes every member recover, including those that are not running yet.
    fn rolled_back(&mut self, witness: NodeId) {
        self.log.has_lost = true;
        self.log.rollbacks += 1;
        // Each thread asks, so that the mark follows the openings which it has requested so far.
        self.out.mark_loss();
        let event = || Event::Group(GroupEvent::DiskRolledBack { witness });
        self.push_to_all(event);
        for (_, slot) in self.table.iter_mut() {
            let Life::Opening(opening) = &mut slot.life else { continue };
            match &mut opening.origin {
                // Its ID is random, so no earlier state of the disk has held it.
                Origin::Founder if opening.machine.is_none() && !opening.has_log => continue,
                Origin::Empty { is_recovering, .. } => *is_recovering = true,
                Origin::Founder | Origin::Existing | Origin::Forced { .. } => {}
            }
            opening.events.push(event());
        }
    }

    fn push_to_all(&mut self, event: impl Fn() -> Event) {
        for (key, slot) in self.table.iter_mut() {
            if let Some(running) = slot.running_mut() {
                running.member.push(event());
                self.schedule.enqueue(key);
            }
        }
    }

    /// Records a member's peers, and tells it what is known about the hosts of the new ones.
    pub(super) fn follow_peers(&mut self, key: Key, peers: &Peers) {
        self.has_news = true;
        // A predecessor on this host may be a peer for a moment, but it is gone already.
        let own = self.shared.host_id();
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
            // Otherwise another member has reported it, once for all groups.
            RecoveryReport::RolledBack { witness } if self.log.rollbacks == 0 => {
                tracing::warn!(%group, witness = %host_of(witness), "{report}");
                self.announce(HostChange::RolledBack { witness });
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

    /// Ends the process if the log has stalled, since a restart may help. The root member notices
    /// that only if it has written itself, which an idle one never does.
    pub(super) fn check_for_stall(&mut self, io: &mut dyn HostIo) {
        let (log, now_us) = (&mut self.log, self.now.monotonic_us);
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
