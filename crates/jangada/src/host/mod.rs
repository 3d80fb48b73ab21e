//! **Unstable.** The host: all members of one process, as a sans-I/O component.
//!
//! If each group had its own thread, log and connections, a process could afford only a few dozen
//! groups. So one [`Host`] steps many members, and turns their effects into one write to a shared
//! log, one write to each connection, and jobs for a shared pool of workers. The host reads no
//! clock and opens no socket, so the simulator runs the same code as a server.
//!
//! A process has one `Host` for each event thread, and each hosted group belongs to one of those
//! threads. The first thread also runs the member of the root group. A process without hosted
//! groups runs only that member, and the host then adds nothing but a queue to the member's path.
//!
//! | module | concern |
//! |---|---|
//! | `contract`, `mailbox`, `output` | the host's inputs and outputs |
//! | `root` | the member of the root group |
//! | `members`, `table`, `schedule` | the hosted members of a thread, and when each is stepped |
//! | `routing` | which member gets a message, and what the host answers itself |
//! | `lifecycle`, `jobs` | opening, failing and removing members, and their blocking work |
//! | `closing` | the orderly stop of the hosted members |
//! | `factory`, `files`, `erased` | all that depends on the type of the state machine or the disk |
//! | `peers` | telling members about other hosts and about the disk |
//! | `probes`, `splits`, `balance` | finding removed members, seeding new groups, moving leaders |
//! | `health`, `upgrades` | members that cannot serve; the versions that groups may use |
//! | `shared`, `goal`, `operations` | the applications' view, and their operations |

mod balance;
mod closing;
mod contract;
mod erased;
mod factory;
mod files;
mod goal;
mod health;
mod jobs;
mod lifecycle;
mod mailbox;
mod members;
pub(crate) mod operations;
mod output;
mod peers;
mod probes;
mod root;
mod routing;
mod schedule;
mod shared;
mod splits;
mod table;
#[cfg(test)]
mod tests;
mod upgrades;

use std::sync::Arc;
use std::task::Waker;

use jangada_net::{HostMessage, PeerMessage};
use jangada_raft::Raft;

pub use contract::{GroupsStart, HostEvent, HostIo, HostStart, Machines, Readiness, StartedHost};
pub use factory::Factory;
pub use files::{member_name, parse_member_name};
pub use mailbox::{Internal, Mailbox};
pub use shared::{HostCounts, MemberState, SharedHost};

use crate::driver::Driver;
use crate::driver::serving::ServingDriver;
use crate::handle::Inbox;
use crate::handle::members::MemberError;
use crate::log::requests::LogResponse;
use crate::machine::StateMachine;
use crate::member::{
    Event, GroupId, HOST_ID_MAX, Member, Now, Peers, Place, StartError, Status, StopReason,
};
use erased::{AnyMember, RootMember};
use members::Members;
use output::Envelope;
use peers::HostChange;
use root::Root;

/// The members of one event thread.
///
/// A runtime calls [`Host::poll`], and then [`Host::step`] if the host is ready or
/// [`Host::next_step_us`] has come. To stop, it calls [`Host::close`], goes on until
/// [`Host::is_closed`], drops the host, and waits for all jobs. Only then have all state machines
/// been dropped.
pub struct Host {
    /// The number of this event thread. The first thread is 0.
    thread: usize,
    mailbox: Mailbox,
    /// The events that were taken from the mailbox for the next step.
    inbox: Vec<HostEvent>,
    /// The member of the root group. `None` on every event thread but the first.
    root: Option<Root>,
    /// This thread's hosted members. `None` on a host without groups, and once they have closed.
    members: Option<Box<Members>>,
    is_closing: bool,
}

impl Host {
    /// Starts a host. The hosted members open in the background once the host is stepped.
    ///
    /// The call blocks while it removes the files of members that a crash has left behind.
    ///
    /// # Errors
    /// If the host cannot have groups because of its ID or its root group's, or if their directory
    /// cannot be read.
    pub fn start<R: StateMachine>(start: HostStart<R>) -> Result<StartedHost<R>, StartError> {
        let HostStart { root, root_group, boot_id, groups } = start;
        let place = Place { group: GroupId(root_group), member: root.id() };
        let (mut driver, root) = ServingDriver::new(boot_id, root_group, root);
        driver.use_worker();
        let mut others = Host::for_each_thread(place, Box::new(driver), groups)?;
        let first = others.remove(0);
        let shared = first.members.as_ref().map(|members| members.shared.clone());
        if let Some(shared) = shared.as_ref().map(Arc::downgrade) {
            root.shared().removal_check.get_or_init(|| {
                Box::new(move |host| {
                    health::check_removal(
                        &shared.upgrade().ok_or(MemberError::Stopped)?.hosts(),
                        host,
                    )
                })
            });
        }
        Ok(StartedHost { mailbox: first.mailbox.clone(), first, others, root, shared })
    }

    /// Builds one `Host` for each event thread, and gives the root member to the first. This part
    /// of the start is not generic, so it is compiled only once.
    fn for_each_thread(
        place: Place,
        root: Box<dyn RootMember>,
        groups: Option<GroupsStart>,
    ) -> Result<Vec<Host>, StartError> {
        let host = |thread, mailbox: &Mailbox, members| Host {
            thread,
            mailbox: mailbox.clone(),
            inbox: Vec::new(),
            root: None,
            members,
            is_closing: false,
        };
        let mut hosts = Vec::new();
        if let Some(groups) = groups {
            check(place, &groups)?;
            let mailbox = Mailbox::new(groups.event_threads);
            let shared = Arc::new(SharedHost::new(place.member, mailbox.clone(), groups.seed));
            for (thread, members) in Members::start(&shared, &*root, groups)?.enumerate() {
                hosts.push(host(thread, &mailbox, Some(Box::new(members))));
            }
        } else {
            hosts.push(host(0, &Mailbox::new(1), None));
        }
        hosts[0].root = Some(Root::new(place, root));
        Ok(hosts)
    }

    /// Collects the inputs for the next step. If there are none, `waker` is woken when the next
    /// input arrives.
    pub fn poll(&mut self, waker: &Waker) -> Readiness {
        let found = self.root.as_mut().map_or(Inbox::Empty, |root| root.collect(waker));
        let has_work = found == Inbox::Filled
            || self.members.as_ref().is_some_and(|members| members.has_work());
        self.mailbox.take(self.thread, &mut self.inbox, (!has_work).then_some(waker));
        // The stop flag is read after the waker is registered. In the opposite order, a stop
        // between the two would wake nobody.
        if !self.is_closing && (found == Inbox::Stopping || self.mailbox.is_stopping()) {
            return Readiness::Stopping;
        }
        if has_work || !self.inbox.is_empty() { Readiness::Ready } else { Readiness::Idle }
    }

    /// Runs one iteration, which steps the members that have events or whose deadline has come,
    /// each at most once. Returns whether a client has received a response. The caller must flush
    /// the network afterwards.
    ///
    /// # Panics
    /// If the root group's state machine has panicked. The host must then be dropped.
    pub fn step(&mut self, now: Now, io: &mut dyn HostIo) -> bool {
        let mut inbox = std::mem::take(&mut self.inbox);
        if let Some(members) = &mut self.members {
            members.begin_iteration(now);
        }
        for event in inbox.drain(..) {
            self.dispatch(event, io);
        }
        self.inbox = inbox;
        let mut members = self.members.as_deref_mut();
        let mut has_answered = members.as_mut().is_some_and(|members| members.step(io));
        // The root member is stepped last. Its write is sent to the log before it applies entries,
        // and the writes that the hosted members have just made can then share that sync.
        if let Some(root) = &mut self.root {
            has_answered |= root.step(now, io, members.as_deref_mut());
        }
        if let Some(members) = members {
            members.out.emit(io);
        }
        self.drop_saved_members(io);
        has_answered
    }

    /// Gives one event to the root member, to the hosted members, or to both.
    fn dispatch(&mut self, event: HostEvent, io: &mut dyn HostIo) {
        let root = self.root.as_mut();
        let members = self.members.as_deref_mut();
        match (event, root, members) {
            (HostEvent::Received { .. }, ..) if self.is_closing => {}
            (HostEvent::Received { from, route, message }, Some(root), members)
                if route.group == root.place.group.0 =>
            {
                match (message, members) {
                    (PeerMessage::Host(HostMessage::State(state)), Some(members)) => {
                        members.host_reported(from, state);
                    }
                    (PeerMessage::Host(HostMessage::State(_)), None) => {
                        // If this is lost, the peer's next report is answered.
                        let _ = io.send(from, route, &PeerMessage::Host(HostMessage::Unknown));
                    }
                    (PeerMessage::Host(HostMessage::Unknown), Some(members)) => {
                        members.host_lacks_groups(from);
                    }
                    (PeerMessage::Host(_), _) => {}
                    (message, _) => root.push(Event::Received { from, message }),
                }
            }
            (HostEvent::Received { from, route, message }, _, Some(members)) => {
                members.received(Envelope { host: from, route, message }, io);
            }
            (HostEvent::Root(event), Some(root), members) => {
                if let Some(members) = members {
                    members.follow_connections(&event);
                }
                root.push(event);
            }
            (HostEvent::Log(LogResponse::Event(place, event)), Some(root), _)
                if place.group == root.place.group =>
            {
                root.push(event);
            }
            (HostEvent::Log(LogResponse::Space { is_full }), Some(root), members) => {
                root.push(if is_full { Event::LogFull } else { Event::LogHasSpace });
                if let Some(members) = members {
                    members.announce(HostChange::Space { is_full });
                }
            }
            (HostEvent::Log(response), _, Some(members)) => members.log_responded(response),
            (HostEvent::Internal(internal), _, Some(members)) => members.note(internal.note, io),
            // This host has no groups, or has closed them.
            _ => {}
        }
    }

    /// The time at which the host must be stepped again if no event arrives earlier, in
    /// microseconds of the monotonic clock. Returns 0 while the host has work left.
    #[must_use]
    pub fn next_step_us(&self) -> u64 {
        let root_us = self.root.as_ref().map_or(u64::MAX, Root::next_step_us);
        self.members.as_ref().map_or(root_us, |members| members.next_step_us().min(root_us))
    }

    /// Returns the reason if the root member has stopped on its own. The runtime must then close
    /// the host.
    #[must_use]
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.root.as_ref().and_then(Root::stop_reason)
    }

    /// Fails all requests in flight, and asks the other event threads to close. The members then
    /// save their states, so the host must be stepped until it [is closed](Host::is_closed).
    pub fn close(&mut self, now: Now, io: &mut dyn HostIo) {
        self.is_closing = true;
        self.mailbox.stop();
        if let Some(members) = &mut self.members {
            members.begin_closing(now);
        }
        self.drop_saved_members(io);
        if let Some(root) = &mut self.root {
            root.close(now);
        }
    }

    /// Drops the hosted members once all have closed. That may block, so it happens in jobs.
    fn drop_saved_members(&mut self, io: &mut dyn HostIo) {
        if let Some(mut members) = self.members.take_if(|members| members.are_closed()) {
            members.close(io);
        }
    }

    /// Whether the host may be dropped, because its members have written their logs and states.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closing && self.members.is_none() && self.root.as_ref().is_none_or(Root::is_closed)
    }

    /// The consensus module of the root member, if this thread runs it.
    #[must_use]
    pub fn root_raft(&self) -> Option<&Raft> {
        self.raft(GroupId::ROOT)
    }

    /// The status of the root member, if this thread runs it.
    #[must_use]
    pub fn root_status(&self) -> Option<Status> {
        self.status(GroupId::ROOT)
    }

    /// The hosts to connect to, if this thread runs the root member.
    #[must_use]
    pub fn root_peers(&self) -> Option<Peers> {
        self.running(GroupId::ROOT).map(AnyMember::peers)
    }

    /// The consensus module of a member that this thread runs.
    #[must_use]
    pub fn raft(&self, group: GroupId) -> Option<&Raft> {
        self.running(group).map(AnyMember::raft)
    }

    /// The status of a member that this thread runs.
    #[must_use]
    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.running(group).map(AnyMember::status)
    }

    /// A member that this thread runs, if its state machine is an `M`.
    #[must_use]
    pub fn member<M: StateMachine>(&self, group: GroupId) -> Option<&Member<M>> {
        self.running(group)?.as_any().downcast_ref()
    }

    /// The driver of the root member, if this thread runs it and its state machine is an `M`. For a
    /// simulator: the host notices a change only when the next event makes it step the member.
    pub fn root_driver<M: StateMachine>(&mut self) -> Option<&mut Driver<M>> {
        self.root.as_mut()?.driver_as_any()?.downcast_mut()
    }

    /// The hosted members of this thread, ordered by group.
    #[must_use]
    pub fn members(&self) -> Vec<(Place, MemberState)> {
        let slots = self.members.iter().flat_map(|members| members.table.iter());
        let mut members: Vec<_> = slots.map(|(_, slot)| (slot.place, slot.state())).collect();
        members.sort_unstable_by_key(|(place, _)| *place);
        members
    }

    /// The members that were removed from this thread, each with a flag that is true if its whole
    /// group was deleted.
    #[must_use]
    pub fn tombstones(&self) -> Vec<(Place, bool)> {
        let tombstones = self.members.iter().flat_map(|members| members.tombstones.values());
        tombstones.map(|tombstone| (tombstone.place, tombstone.is_deleted)).collect()
    }

    /// Turns the fast path on or off. With the fast path, which is the default, idle members handle
    /// heartbeats without a full step. A simulator turns it off to compare the two ways.
    pub fn set_fast_path(&mut self, is_on: bool) {
        if let Some(members) = &mut self.members {
            members.uses_fast_path = is_on;
        }
    }

    /// Makes the host call [`HostIo::inspect_member`], [`HostIo::inspect_effect`] and
    /// [`HostIo::intercept_response`] from now on.
    pub fn inspect_members(&mut self) {
        if let Some(root) = &mut self.root {
            root.is_inspected = true;
        }
        if let Some(members) = &mut self.members {
            members.is_inspected = true;
        }
    }

    fn running(&self, group: GroupId) -> Option<&dyn AnyMember> {
        if group == GroupId::ROOT {
            return self.root.as_ref()?.member();
        }
        Some(&*self.members.as_ref()?.table.find(group)?.running()?.member)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // After a panic, the other event threads would otherwise run on without this one.
        self.mailbox.stop();
        self.mailbox.close(self.thread);
    }
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let members = self.members().into_iter();
        let members: Vec<_> =
            members.map(|(place, state)| (place, state, self.status(place.group))).collect();
        f.debug_struct("Host")
            .field("thread", &self.thread)
            .field("root", &self.root_status())
            .field("members", &members)
            .field("tombstones", &self.tombstones())
            .finish_non_exhaustive()
    }
}

/// Checks that the root member's ID and group, and the number of threads, allow hosted groups.
fn check(root: Place, groups: &GroupsStart) -> Result<(), StartError> {
    let problem = if root.member.0 == 0 || root.member > HOST_ID_MAX {
        format!(
            "a host with groups needs an ID from 1 to {}, but this one has the ID {}; add it to \
             the cluster under such an ID",
            HOST_ID_MAX.0, root.member.0
        )
    } else if root.group != GroupId::ROOT {
        format!("`group` is {}, but a host with further groups needs 0 there", root.group.0)
    } else if groups.event_threads == 0 {
        "event_threads is 0; make it at least 1".to_owned()
    } else {
        return Ok(());
    };
    Err(StartError::Options(problem))
}
