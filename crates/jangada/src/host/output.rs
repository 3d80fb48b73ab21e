//! Collects the output of all hosted members during one iteration, and emits it together.
//!
//! A system call or a sync for each member would cost more than the member's step. So an iteration
//! ends with one flush of the network, one write to the log, and one batch of events for each event
//! thread.
//!
//! Invariants:
//! 1. The log receives the requests of one member in the order in which they were made.
//! 2. Messages leave before the write, so that the followers' disks write in parallel.
//! 3. Only the first event thread sends, since it owns the connections.

use std::any::Any;
use std::collections::BTreeMap;

use jangada_net::{
    ConnectionClass, ForwardRefusal, HostMessage, PeerMessage, Route, SendError, SnapshotMessage,
};
use jangada_raft::{Index, NodeId, SoftState};

use super::contract::{HostEvent, HostIo};
use super::mailbox::{Mailbox, Note};
use crate::driver::Io;
use crate::driver::job::Job;
use crate::driver::serving::ServingIo;
use crate::log::requests::LogRequest;
use crate::machine::saved::jobs::StateJob;
use crate::member::log::metadata::Quarantine;
use crate::member::{
    Event, GroupId, LogBatch, LogPurge, LogRead, Peers, Place, RecoveryReport, RepairCommand,
    SnapshotWork, generation_of, host_of, member_id,
};

/// A message with its route. `host` is the sender of an incoming message, or the receiver of an
/// outgoing one.
pub(super) struct Envelope {
    pub(super) host: NodeId,
    pub(super) route: Route,
    pub(super) message: PeerMessage,
}

/// The output of an iteration so far.
pub(super) struct Outbox {
    own_host: NodeId,
    thread: usize,
    mailbox: Mailbox,
    /// The messages to send: the host's own, and on every thread but the first also those of the
    /// members.
    messages: Vec<Envelope>,
    /// The requests that go to the log before the write.
    earlier: Vec<LogRequest>,
    /// The members' batches, which go to the log as one write.
    writes: Vec<(Place, LogBatch)>,
    /// The requests that go to the log after the write, because their members have a batch in it.
    later: Vec<LogRequest>,
    /// The bytes of the entries in `writes`.
    pub(super) write_bytes: usize,
    /// The number of the hosted members' writes, openings and removals that the log has not
    /// completed yet.
    pub(super) syncs_awaited: usize,
    pub(super) jobs: Vec<Job>,
    /// The events for each thread, including this one.
    posts: Vec<Vec<HostEvent>>,
}

impl Outbox {
    pub(super) fn new(own_host: NodeId, thread: usize, mailbox: Mailbox) -> Outbox {
        Outbox {
            own_host,
            thread,
            posts: (0..mailbox.threads()).map(|_| Vec::new()).collect(),
            mailbox,
            messages: Vec::new(),
            earlier: Vec::new(),
            writes: Vec::new(),
            later: Vec::new(),
            write_bytes: 0,
            syncs_awaited: 0,
            jobs: Vec::new(),
        }
    }

    /// Sends a member's message. If the send fails, returns the event that reports this to the
    /// member. Threads other than the first only queue the message, and learn of a failure later.
    pub(super) fn send(
        &mut self,
        io: &mut dyn HostIo,
        from: Place,
        to: NodeId,
        message: PeerMessage,
    ) -> Option<Event> {
        let host = host_of(to);
        let route = route(from, to);
        if self.thread > 0 {
            self.messages.push(Envelope { host, route, message });
            return None;
        }
        let error = io.send(host, route, &message).err()?;
        not_sent(to, message, &error)
    }

    /// Queues a [`HostMessage`] for the member `to`, on behalf of the local member `from`.
    pub(super) fn tell(&mut self, from: Place, to: NodeId, message: HostMessage) {
        self.tell_host(host_of(to), route(from, to), message);
    }

    pub(super) fn tell_host(&mut self, host: NodeId, route: Route, message: HostMessage) {
        self.messages.push(Envelope { host, route, message: PeerMessage::Host(message) });
    }

    /// Sends queued messages, and posts an event to each member whose message could not be sent.
    /// Only the first thread calls this.
    pub(super) fn send_all(&mut self, io: &mut dyn HostIo, messages: Vec<Envelope>) {
        for Envelope { host, route, message } in messages {
            let Err(error) = io.send(host, route, &message) else { continue };
            if message.class() == ConnectionClass::Control {
                continue;
            }
            let member = member_id(route.from_generation, self.own_host);
            if let Some(event) = not_sent(member_id(route.to_generation, host), message, &error) {
                self.post_event(Place { group: GroupId(route.group), member }, event);
            }
        }
    }

    fn write(&mut self, place: Place, batch: LogBatch) {
        self.write_bytes += batch.entries.iter().map(|entry| entry.bytes().len()).sum::<usize>();
        self.syncs_awaited += 1;
        self.writes.push((place, batch));
    }

    /// Adds the root member's batch to this iteration's write. The batch does not count in
    /// `syncs_awaited`, because its response goes to the root member.
    pub(super) fn join_root_write(&mut self, place: Place, batch: LogBatch) {
        self.writes.push((place, batch));
    }

    /// Queues a member's request to the log, other than a write. The request follows this
    /// iteration's write if the member has a batch in that write, and precedes it otherwise. This
    /// keeps invariant 1, because a member has at most one write in flight and so cannot add
    /// another batch after the request.
    pub(super) fn request(&mut self, place: Place, request: LogRequest) {
        if let LogRequest::Open { .. } | LogRequest::Remove { .. } = request {
            self.syncs_awaited += 1;
        }
        if self.writes.iter().rev().any(|(writer, _)| writer.group == place.group) {
            self.later.push(request);
        } else {
            self.earlier.push(request);
        }
    }

    /// Asks the log to record, before this iteration's write, that the disk may have lost members.
    pub(super) fn mark_loss(&mut self) {
        self.earlier.push(LogRequest::MarkLoss);
    }

    /// Posts a note to the thread of `group`.
    pub(super) fn post(&mut self, group: GroupId, note: Note) {
        self.post_to(self.mailbox.thread_of(group), note);
    }

    pub(super) fn post_to(&mut self, thread: usize, note: Note) {
        self.posts[thread].push(note.for_thread(thread));
    }

    pub(super) fn post_event(&mut self, place: Place, event: Event) {
        self.post(place.group, Note::Event(Box::new((place, event))));
    }

    /// Passes the collected output to the network, the event threads, the log and the workers.
    pub(super) fn emit(&mut self, io: &mut dyn HostIo) {
        if !self.messages.is_empty() {
            let messages = std::mem::take(&mut self.messages);
            match self.thread {
                0 => self.send_all(io, messages),
                _ => self.post_to(0, Note::Send(messages)),
            }
        }
        for (thread, events) in self.posts.iter_mut().enumerate() {
            if !events.is_empty() {
                self.mailbox.append(thread, events.drain(..));
            }
        }
        self.earlier.drain(..).for_each(|request| io.log(request));
        if !self.writes.is_empty() {
            if self.thread == 0 {
                io.flush(); // output invariant 2
            }
            // The next iteration probably has about as many batches as this one.
            let next = Vec::with_capacity(self.writes.len());
            io.log(LogRequest::Write(std::mem::replace(&mut self.writes, next)));
            self.write_bytes = 0;
        }
        self.later.drain(..).for_each(|request| io.log(request));
        self.jobs.drain(..).for_each(|job| io.run(job));
    }
}

fn route(from: Place, to: NodeId) -> Route {
    Route {
        group: from.group.0,
        from_generation: generation_of(from.member),
        to_generation: generation_of(to),
    }
}

/// Returns the event that tells a member that its message to the member `to` was not sent, or
/// `None` if the member need not know.
///
/// Commands that could not be forwarded never left this host, so they are not in doubt. They either
/// wait for the connection, or fail as if the leader had refused them. Responses to leader calls
/// and admin requests also wait for the connection.
pub(super) fn not_sent(to: NodeId, message: PeerMessage, error: &SendError) -> Option<Event> {
    if let PeerMessage::LeaderCallResponse { .. } | PeerMessage::AdminResponse { .. } = message
        && matches!(error, SendError::NotConnected)
    {
        return Some(Event::NotAnswered { peer: to, response: message });
    }
    let PeerMessage::Forward { term, proposals } = message else {
        return match message.class() {
            // Nothing waits for padding, and the next round repeats it.
            _ if message == PeerMessage::Padding => None,
            ConnectionClass::Snapshots => Some(Event::SnapshotsLost(to)),
            ConnectionClass::Entries => Some(Event::ConnectionLost(to)),
            // The protocol repeats a dropped control message.
            ConnectionClass::Control => None,
        };
    };
    let reason = match error {
        SendError::UnknownPeer | SendError::NotConnected => {
            return Some(Event::NotForwarded { leader: to, term, proposals });
        }
        SendError::Full => ForwardRefusal::Busy,
        SendError::Message(_) => ForwardRefusal::NotLeader,
    };
    let boot_id = proposals.first().map_or(0, |proposal| proposal.proposal_id.boot_id);
    let sequences = proposals.iter().map(|proposal| proposal.proposal_id.sequence).collect();
    let message = PeerMessage::ForwardRefused { term, boot_id, sequences, reason };
    Some(Event::Received { from: to, message })
}

/// Carries out the effects of one step of a hosted member.
pub(super) struct HostedIo<'a> {
    pub(super) place: Place,
    pub(super) io: &'a mut dyn HostIo,
    pub(super) out: &'a mut Outbox,
    pub(super) is_inspected: bool,
    /// The effects that need the member or its slot, which the step has borrowed.
    pub(super) deferred: &'a mut Vec<Deferred>,
}

/// An effect that the host carries out after the member's step.
pub(super) enum Deferred {
    /// A message was not sent, and the member must receive this event.
    NotSent(Event),
    /// A snapshot message that the member has addressed to its own ID, for the other group of a
    /// split.
    Seed(SnapshotMessage),
    /// A job that uses the member's state machine.
    Machine(Job),
    /// Work on a snapshot.
    Work(SnapshotWork),
    /// A job on the files of the member's saved states.
    State(StateJob),
    /// The member's peers have changed.
    Peers(Peers),
    /// The role, the term or the leader has changed.
    Changed,
    Recovery(RecoveryReport),
}

impl Io for HostedIo<'_> {
    fn write(&mut self, batch: LogBatch) {
        self.out.write(self.place, batch);
    }

    fn read(&mut self, read: LogRead) {
        self.out.request(self.place, LogRequest::Read(self.place, read));
    }

    fn purge(&mut self, purge: LogPurge) {
        self.out.request(self.place, LogRequest::Purge(self.place, purge));
    }

    fn repair(&mut self, command: RepairCommand) {
        self.out.request(self.place, LogRequest::Repair(self.place, command));
    }

    fn work(&mut self, work: SnapshotWork) {
        self.deferred.push(Deferred::Work(work));
    }

    fn state_job(&mut self, job: StateJob) {
        self.deferred.push(Deferred::State(job));
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Snapshot(message) if to == self.place.member => {
                self.deferred.push(Deferred::Seed(message));
            }
            message => {
                if let Some(event) = self.out.send(self.io, self.place, to, message) {
                    self.deferred.push(Deferred::NotSent(event));
                }
            }
        }
    }

    fn peers(&mut self, peers: Peers) {
        self.deferred.push(Deferred::Peers(peers));
    }

    fn raise_boot_count(&mut self, _: u32) {
        unreachable!("only the root member counts starts")
    }

    fn abort(&mut self, stalled_us: u64) {
        self.io.abort(stalled_us);
    }

    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {
        unreachable!("only the root member checks incarnations")
    }

    fn changed(&mut self, SoftState { term, role, .. }: SoftState) {
        tracing::debug!(group = %self.place.group, term = term.0, ?role, "raft state changed");
        self.deferred.push(Deferred::Changed);
    }

    fn recovery(&mut self, report: RecoveryReport) {
        self.deferred.push(Deferred::Recovery(report));
    }

    fn quarantined(&mut self, Quarantine { index, own, others }: Quarantine) {
        tracing::error!(
            group = %self.place.group,
            index = index.0,
            own = format!("{own:x}"),
            others = format!("{others:x}"),
            "a member is quarantined because its state differs from that of a majority: it serves \
             no requests until a snapshot of another member replaces its state"
        );
    }

    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>) {
        let hashes = hashes.iter().map(|(id, hash)| format!("{}: {hash:x}", host_of(*id)));
        tracing::error!(
            group = %self.place.group,
            index = index.0,
            hashes = hashes.collect::<Vec<_>>().join(", "),
            "the states of a group differ between its hosts, and no majority agrees on one: find \
             out which is right, and call `Handle::trust_state` on that host"
        );
    }
}

impl ServingIo for HostedIo<'_> {
    fn run(&mut self, job: Job) {
        self.deferred.push(Deferred::Machine(job));
    }

    fn inspect_member(&mut self, member: &dyn Any) {
        if self.is_inspected {
            self.io.inspect_member(self.place, member);
        }
    }

    fn inspect_effect(&mut self, effect: &dyn Any) {
        if self.is_inspected {
            self.io.inspect_effect(self.place, effect);
        }
    }
}
