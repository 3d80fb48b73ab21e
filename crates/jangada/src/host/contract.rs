//! The contract between a [`Host`](super::Host) and its runtime: the inputs that the runtime
//! provides, and the I/O that the runtime carries out for the host.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use jangada_net::{ConnectionClass, PeerMessage, Route, SendError, TransportEvent};
use jangada_raft::{Index, NodeId, SoftState};

use super::factory::Factory;
use super::mailbox::{Internal, Mailbox};
use super::{Host, SharedHost};
use crate::driver::job::Job;
use crate::handle::Handle;
use crate::log::requests::{HostedGroups, LogRequest, LogResponse};
use crate::machine::StateMachine;
use crate::machine::saved::jobs::StateJob;
use crate::machine::versions::Versions;
use crate::member::log::metadata::Quarantine;
use crate::member::{
    Event, GroupId, Member, PeerRejection, Peers, Place, RecoveryReport, SnapshotWork,
};

/// The arguments of [`Host::start`]. `R` is the root group's state machine.
pub struct HostStart<R: StateMachine> {
    /// The member of the root group. Its ID is the host ID, and all members use its options.
    pub root: Member<R>,
    /// The root group's number in the log and on the wire. It must be 0 if there are `groups`.
    pub root_group: u64,
    /// The boot ID with which `root` was started. It must be unique to this run of the process.
    pub boot_id: u64,
    /// `None` for a host that has only the root group.
    pub groups: Option<GroupsStart>,
}

impl<R: StateMachine> std::fmt::Debug for HostStart<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostStart").field("groups", &self.groups).finish_non_exhaustive()
    }
}

/// The arguments that a host needs in order to run hosted groups.
#[derive(Debug)]
pub struct GroupsStart {
    /// Opens the state machines of the hosted groups, and manages their files.
    pub factory: Factory,
    /// The members and tombstones that were found in the log when it was opened.
    pub found: HostedGroups,
    /// The number of event threads, at least 1.
    pub event_threads: usize,
    /// Whether the host gives leadership to hosts that lead fewer groups.
    pub balances_leaders: bool,
    /// The seed of all random decisions, including the IDs of new groups. It must differ between
    /// hosts, and between runs.
    pub seed: u64,
}

/// A host that has started. It does nothing until it is stepped.
pub struct StartedHost<R: StateMachine> {
    /// The host for the first event thread, which runs the root member and sends all messages.
    pub first: Host,
    /// One host for each further event thread.
    pub others: Vec<Host>,
    /// Delivers events to all of the event threads.
    pub mailbox: Mailbox,
    /// A handle to the root member.
    pub root: Handle<R>,
    /// The applications' view of the hosted groups; `None` for a host without groups.
    pub shared: Option<Arc<SharedHost>>,
}

impl<R: StateMachine> std::fmt::Debug for StartedHost<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StartedHost").field("first", &self.first).finish_non_exhaustive()
    }
}

/// The state machines of a host's groups. Workers call these methods, which may block.
///
/// The host never has two state machines for one place, and removes a place only once its state
/// machine has been dropped.
pub trait Machines: Send + Sync + 'static {
    /// The state machine that all hosted groups run.
    type Machine: StateMachine;

    /// What this program supports. A simulator can thus run two builds with one type.
    fn versions(&self) -> Versions {
        Versions::of::<Self::Machine>()
    }

    /// Opens a member's state machine, or creates an empty one.
    ///
    /// # Errors
    /// A description of the failure, for the operator. Only this member fails, and the other groups
    /// keep running.
    fn open(&self, place: Place) -> Result<Self::Machine, String>;

    /// Durably removes whatever the member's state machine has stored, which may be nothing.
    ///
    /// # Errors
    /// If the disk fails. The next start tries again.
    fn remove(&self, _place: Place) -> io::Result<()> {
        Ok(())
    }

    /// The group and the generation of each member whose state machine has stored anything.
    ///
    /// # Errors
    /// If the disk fails.
    fn list(&self) -> io::Result<Vec<(GroupId, u32)>> {
        Ok(Vec::new())
    }
}

/// An input of a host. A [`Mailbox`] delivers each event to the event thread that handles it.
#[derive(Debug)]
pub enum HostEvent {
    /// A message has arrived, for any group.
    Received {
        /// The host that has sent the message.
        from: NodeId,
        /// The message's group, and the generations of its sender and receiver.
        route: Route,
        /// The message.
        message: PeerMessage,
    },
    /// An event for the root member. All events about the connections to a peer must arrive as this
    /// variant, because the host also passes them on to the hosted members.
    Root(Event),
    /// The log has responded. The responses for one member must keep their order.
    Log(LogResponse),
    /// A notification from one of the host's own jobs, handles or event threads.
    Internal(Internal),
}

impl HostEvent {
    /// Calls `push` with what an event of the transport means to the host, if anything.
    pub fn of_transport(event: TransportEvent, mut push: impl FnMut(HostEvent)) {
        use ConnectionClass::{Entries, Snapshots};
        let event = match event {
            TransportEvent::Received { from, route, message } => {
                return push(HostEvent::Received { from, route, message });
            }
            TransportEvent::Started { peer, boot } => Event::PeerStarted { peer, boot },
            TransportEvent::Claimed(claim) => Event::Claimed(claim),
            TransportEvent::Rejected { by, code } => match PeerRejection::of(code) {
                Some(reason) => Event::Rejected { by, reason },
                None => return,
            },
            TransportEvent::Up { peer, incarnation, level } => {
                push(HostEvent::Root(Event::HandshakeCompleted { peer, incarnation, level }));
                Event::PeerUp(peer)
            }
            TransportEvent::Down { peer, .. } => Event::PeerDown(peer),
            TransportEvent::ConnectionUp { peer, class: Entries } => Event::ConnectionUp(peer),
            TransportEvent::ConnectionLost { peer, class: Entries } => Event::ConnectionLost(peer),
            TransportEvent::ConnectionLost { peer, class: Snapshots } => Event::SnapshotsLost(peer),
            TransportEvent::ConnectionUp { .. }
            | TransportEvent::ConnectionLost { .. }
            | TransportEvent::Moved { .. }
            | TransportEvent::Refused { .. } => return,
        };
        push(HostEvent::Root(event));
    }
}

/// The result of [`Host::poll`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    /// There is nothing to do before [`Host::next_step_us`], or before the waker wakes.
    Idle,
    /// The host must be stepped.
    Ready,
    /// The host was asked to stop, or another of its event threads has ended: call
    /// [`Host::close`].
    Stopping,
}

/// The network, the log, the workers and the operator, as a runtime provides them to a host.
///
/// Further event threads call only [`HostIo::log`], [`HostIo::run`], [`HostIo::abort`] and the
/// methods for inspection. The methods from [`HostIo::work`] to [`HostIo::hashes_differ`] carry out
/// effects of the root member, like those of [`Io`](crate::driver::Io) with the same names.
pub trait HostIo {
    /// Queues a message for another host. The message must leave with the next [`HostIo::flush`] at
    /// the latest.
    ///
    /// # Errors
    /// If the message was not queued. The host reports the failure to the sending member.
    fn send(&mut self, to: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError>;
    /// Passes buffered messages to the operating system. The host calls it before a write to the
    /// log, and before the root member applies entries. The runtime also flushes after the step.
    fn flush(&mut self);
    /// Passes a request to the log, which must serve the requests of one event thread in order.
    fn log(&mut self, request: LogRequest);
    /// Passes a job to any worker.
    fn run(&mut self, job: Job);
    /// Ends the process, because a write to the log has stalled.
    fn abort(&mut self, stalled_us: u64);

    /// Works on a snapshot, and reports that with [`HostEvent::Root`].
    fn work(&mut self, work: SnapshotWork);
    /// Works on the files of saved states, and reports that with [`HostEvent::Root`].
    fn state_job(&mut self, job: StateJob);
    /// Sets the hosts to connect to.
    fn peers(&mut self, peers: Peers);
    /// Makes the transport report at least this boot count in all later handshakes.
    fn raise_boot_count(&mut self, boots: u32);
    /// Reports that the host `peer` has presented the incarnation ID `actual`, although it first
    /// presented `expected`.
    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64);
    /// Reports a change of role, term or leader.
    fn changed(&mut self, _soft_state: SoftState) {}
    /// Reports a step in the root member's recovery.
    fn recovery(&mut self, _report: RecoveryReport) {}
    /// Reports that the root member's state differs from the majority's.
    fn quarantined(&mut self, _quarantine: Quarantine) {}
    /// Reports that the states of the root group differ, and that no majority agrees on one.
    fn hashes_differ(&mut self, _index: Index, _hashes: BTreeMap<NodeId, u64>) {}

    /// Lets a simulator check a member, once [`Host::inspect_members`] has been called. The host
    /// calls this after each half of a member's step, before the effects of that half, and after
    /// each step on the fast path. `member` is a [`Member`] of the group's state machine.
    fn inspect_member(&mut self, _place: Place, _member: &dyn Any) {}
    /// Lets a simulator check each effect of a member before it is carried out, once
    /// [`Host::inspect_members`] has been called. `effect` is an [`Effect`](crate::driver::Effect)
    /// with the state machine's reply. A step on the fast path only sends messages, and has no
    /// effects to inspect.
    fn inspect_effect(&mut self, _place: Place, _effect: &dyn Any) {}
    /// Lets a simulator that submits requests as events take their responses, once
    /// [`Host::inspect_members`] has been called. `response` is an `Option` with a
    /// [`Response`](crate::driver::Response) of the root member. If it stays there, the member's
    /// handles receive it.
    fn intercept_response(&mut self, _response: &mut dyn Any) {}
}
