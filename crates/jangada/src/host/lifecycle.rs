//! The lifecycle of a hosted member: how the host opens, runs, fails and removes it.
//!
//! ```text
//!   job: open the       the log       job: start                    its jobs      the log writes
//!   state machine  ->   opens it  ->  the member  ->  Running  ->   end      ->   a tombstone
//!   \------------------ Opening -----------------/                  Closing       Removing
//!                                                                     |
//!                                                                     +-> Failed, or Opening again
//! ```
//!
//! For example, host 3 is asked to create a member of the group G. A job opens an empty state
//! machine, the log durably records the member, and a second job starts it. When G later removes
//! the member, the host fails the member's requests and waits for its jobs, such as one that is
//! writing a snapshot. The log then writes a tombstone, and a last job removes the files.
//!
//! A panic, a storage error or an error during the start fails only that member. A failed member
//! keeps its data and its slot, so that no peer can have it created again as an empty member. The
//! next start of the host tries to open it again.
//!
//! # Generations and tombstones
//!
//! If a removed member came back empty under the same ID, it would have forgotten its votes, and
//! could help to elect a second leader in one term. So a member's ID consists of its host and a
//! *generation*, and a group gives each new member a higher generation than all earlier ones. A
//! *tombstone* records the generation that a host has removed:
//!
//! ```text
//! event                                host 3 then has
//! G adds host 3                        the member of generation 2
//! G moves from host 3 to host 4        a tombstone of generation 2
//! a delayed `Create` for 2 arrives     the same tombstone; the message is dropped
//! G moves back to host 3               a new, empty member of generation 4
//! ```
//!
//! The host removes a member's files only after the tombstone is durable. A crash between the two
//! steps leaves files behind, which the next start removes.
//!
//! Invariants:
//! 1. The host creates a member only if, as far as the log knows, it has never had that generation
//!    of the group or a later one. If the log may have lost members, the new member starts as
//!    recovering.
//! 2. A member's place is opened again, or removed, only after all of its jobs have ended.
//! 3. A member starts only from a log that is durable.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use jangada_net::HostMessage;
use jangada_raft::{Configuration, Index, NodeId, Term};

use super::contract::HostIo;
use super::erased::HostedMember;
use super::factory::{Contents, MemberPlan, OpenedMachine};
use super::health::Health;
use super::jobs::{Lease, Outcome, disposal_job};
use super::members::Members;
use super::shared::{MemberState, Row};
use super::table::{AfterClosing, Key, Opening, Running, Slot, Stage};
use crate::log::requests::{LogRequest, OpenedLog, Origin};
use crate::member::{Event, GroupEvent, GroupId, Place, StartError, StopReason};

/// No member is created in a higher term than this, so that a faulty host cannot use up the terms
/// of a group. Restores and elections together stay far below it.
const CREATED_TERM_MAX: Term = Term(u64::MAX / 2);

/// The record of a removed member, which keeps the host from creating that member again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tombstone {
    pub(super) place: Place,
    /// Whether the member's whole group was deleted. No later generation is created either then.
    pub(super) is_deleted: bool,
}

impl Tombstone {
    pub(super) fn state(self) -> MemberState {
        if self.is_deleted { MemberState::Deleted } else { MemberState::Removed }
    }
}

/// A request to create an empty member, which comes from a peer or from a split on this host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Creation {
    pub(super) place: Place,
    /// The term in which the member starts.
    pub(super) term: Term,
    /// The peer that has asked for the member; `None` if a split on this host has.
    pub(super) contact: Option<NodeId>,
    /// Set if the old member of a split has shown that this member cannot have existed before. The
    /// value is the host's count of rollbacks at that time, and the proof holds only while the
    /// count is unchanged. See `splits`.
    pub(super) new_as_of_rollbacks: Option<u32>,
}

impl Members {
    /// Handles [`HostMessage::Create`].
    pub(super) fn creation_requested(
        &mut self,
        place: Place,
        from: NodeId,
        term: Term,
        split: Option<(u64, Index)>,
    ) {
        if term > CREATED_TERM_MAX {
            self.shared.dropped_messages.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let creation = Creation { place, term, contact: Some(from), new_as_of_rollbacks: None };
        match split {
            Some((old, index)) if self.log.has_lost => {
                self.ask_old_member(GroupId(old), index, creation);
            }
            _ => self.create(creation),
        }
    }

    /// Creates an empty member if invariant 1 allows it. If the disk is full, or an earlier member
    /// of the group must be removed first, the request is dropped, because the requester repeats
    /// it.
    pub(super) fn create(&mut self, creation: Creation) {
        let Creation { place, term, contact, new_as_of_rollbacks } = creation;
        if !self.is_unknown(place) {
            return;
        }
        if let Some(earlier) = self.table.key_of(place.group) {
            // A group never has two members on one host, so the request for a later generation
            // proves that the group has removed the earlier member.
            return self.removed_in(earlier, term);
        }
        if self.log.is_full {
            return;
        }
        let is_recovering = self.log.has_lost && new_as_of_rollbacks != Some(self.log.rollbacks);
        let key = self.open(place, Origin::Empty { term, is_recovering }, Contents::Nothing);
        self.table[key].contact = contact;
    }

    /// Removes a member, because a peer knows of its removal as of `term`.
    pub(super) fn removed_in(&mut self, key: Key, term: Term) {
        if !self.table[key].is_beyond(term) {
            self.close_member(key, AfterClosing::Remove { is_deleted: false });
        }
    }

    /// Adds a slot for a member and begins to open it. The group must have no slot on this host.
    pub(super) fn open(&mut self, place: Place, origin: Origin, contents: Contents) -> Key {
        self.tombstones.remove(&place.group);
        let stage = self.begin_opening(place, origin, contents);
        let leader_seen_us = self.now.monotonic_us;
        let slot = Slot {
            place,
            stage,
            peers: Vec::new(),
            contact: None,
            leader_seen_us,
            parent: None,
            health: Health::default(),
            last_term: Term(0),
        };
        let key = self.table.insert(slot);
        self.publish(key);
        key
    }

    /// The first step of an opening: queues the job that opens the state machine. Returns the stage
    /// for the member's slot.
    fn begin_opening(&mut self, place: Place, origin: Origin, contents: Contents) -> Stage {
        let lease = Lease::new(place.group, self.shared.mailbox.clone());
        let factory = self.factory.clone();
        self.jobs.queue_opening(&lease, "open", move || match factory.open(place, contents) {
            Ok(machine) => Outcome::Opened(machine),
            Err(description) => Outcome::Failed(description),
        });
        let events = Vec::new();
        let messages = Vec::new();
        let opening = Opening { lease, origin, machine: None, has_log: false, events, messages };
        Stage::Opening(Box::new(opening))
    }

    /// The second step of an opening: asks the log to open the member, and tells the log which
    /// entry the state machine has applied last.
    pub(super) fn machine_opened(&mut self, key: Key, machine: Box<dyn OpenedMachine>) {
        let Slot { place, stage: Stage::Opening(opening), .. } = &mut self.table[key] else {
            unreachable!("only an opening member opens its state machine")
        };
        if let Origin::Forced { time_ms, .. } = &mut opening.origin {
            *time_ms = machine.time_ms();
        }
        let place = *place;
        let origin = opening.origin.clone();
        let mut last_applied = machine.last_applied();
        if origin == Origin::Bootstrap {
            last_applied.configuration = Configuration::of_voters([place.member]);
        }
        opening.machine = Some(machine);
        self.out.request(place, LogRequest::Open { place, last_applied, origin });
    }

    /// The third step of an opening: queues the job that starts the member from its state machine
    /// and its log.
    pub(super) fn log_opened(&mut self, place: Place, opened: Result<Box<OpenedLog>, String>) {
        let Some(key) = self.table.key_at(place) else { return };
        let Stage::Opening(opening) = &mut self.table[key].stage else { return };
        let log = match opened {
            Ok(log) => log,
            Err(description) => return self.fail(key, description),
        };
        let machine = opening.machine.take().expect("the log opens after the state machine");
        opening.has_log = true;
        let plan = MemberPlan {
            place,
            log,
            now: self.now,
            // Each opening gets its own boot ID. A member that is opened twice in one process
            // numbers its proposals from 1 again, so the process's boot ID would repeat proposal
            // IDs.
            boot_id: self.shared.next_random(),
            seed: self.shared.next_random(),
            level: self.factory.level(),
            options: self.options,
            budgets: self.budgets.clone(),
            ping_results: self.ping_results.clone(),
        };
        self.jobs.queue_opening(&opening.lease, "start", move || match machine.start(plan) {
            Ok(member) => Outcome::Started(member),
            Err(StartError::Removed(_)) => Outcome::Gone { is_deleted: false },
            Err(StartError::Deleted) => Outcome::Gone { is_deleted: true },
            Err(error) => Outcome::Failed(error.to_string()),
        });
    }

    /// The last step of an opening: marks the member as running, and gives it the events and
    /// messages that arrived while it opened.
    pub(super) fn member_started(
        &mut self,
        key: Key,
        member: Box<dyn HostedMember>,
        io: &mut dyn HostIo,
    ) {
        let slot = &mut self.table[key];
        let Stage::Opening(opening) = &mut slot.stage else {
            unreachable!("only an opening member is started")
        };
        let events = std::mem::take(&mut opening.events);
        let messages = std::mem::take(&mut opening.messages);
        let place = slot.place;
        let contact = slot.contact;
        let peers = member.peers();
        let applied = member.applied_state().applied.index;
        slot.stage = Stage::Running(Running {
            handle: member.handle(),
            member,
            lease: opening.lease.clone(),
            waker: self.shared.mailbox.waker_for(place.group),
            is_woken: true,
            leads: false,
            awaited_split: None,
            rollbacks_seen: self.log.rollbacks.wrapping_sub(1),
            idle_reviews: 0,
            transferred_us: None,
            state_jobs: None,
        });
        slot.peers.clear();
        slot.leader_seen_us = self.now.monotonic_us;
        self.schedule.enqueue(key);
        self.push(key, Event::Group(GroupEvent::AgreedLevel(self.agreed_level)));
        events.into_iter().for_each(|event| self.push(key, event));
        if self.log.is_full {
            self.push(key, Event::LogFull);
        }
        self.follow_peers(key, &peers);
        for (from, message) in messages {
            // The membership was not available when the message arrived, so the check for a removed
            // sender happens here.
            let running = self.table[key].running().expect("the member was just started");
            if !running.member.applied_state().membership.has_removed(from) {
                self.deliver(key, from, message, io);
            }
        }
        if let Some(contact) = contact {
            self.out.tell(place, contact, HostMessage::Present { applied });
        }
        self.new_member_started(key);
        self.publish(key);
    }

    /// Logs the error and stops the member, which keeps its data.
    pub(super) fn fail(&mut self, key: Key, description: String) {
        tracing::error!(
            group = %self.table[key].place.group,
            error = description,
            "a member has failed and stopped, and keeps its data; the other groups go on; remove \
             the cause and restart this host, or move the group to another host"
        );
        self.close_member(key, AfterClosing::Fail(Arc::from(description)));
    }

    /// Stops the member in any stage, and fails its requests. `after` says what the host does once
    /// the member's jobs have ended.
    ///
    /// If the member is closing already, `after` replaces the earlier action, unless that action is
    /// a removal. A removal can only become a deletion, and only until the tombstone is requested.
    pub(super) fn close_member(&mut self, key: Key, after: AfterClosing) {
        let clock_ms = self.history_clock_ms();
        let slot = &mut self.table[key];
        let place = slot.place;
        let is_deleted = match after {
            AfterClosing::Remove { is_deleted } => Some(is_deleted),
            AfterClosing::Fail(_) | AfterClosing::Force(_) => None,
        };
        let becomes_deletion = is_deleted == Some(true) && matches!(slot.stage, Stage::Closing(_));
        if slot.leaving().is_some() && !becomes_deletion {
            return;
        }
        let reason = is_deleted.map(|is_deleted| match is_deleted {
            true => StopReason::Deleted,
            false => StopReason::Removed(self.shared.host_id()),
        });
        slot.last_term = match after {
            AfterClosing::Force(_) => slot.term().after_force(clock_ms),
            AfterClosing::Remove { .. } | AfterClosing::Fail(_) => slot.term(),
        };
        let before = std::mem::replace(&mut slot.stage, Stage::Closing(after));
        let has_no_jobs = matches!(before, Stage::Failed(_));
        self.release(place.group, before, reason);
        self.schedule.clear_deadline(key);
        self.splitting.remove(&key);
        self.publish(key);
        // A failed member has no lease left that could report the end of its jobs.
        if has_no_jobs {
            self.closed(place.group);
        }
    }

    /// Revokes the lease of an opening or running member, and queues a job that drops the member
    /// with its state machine. The lease posts `Note::Closed` once the member's last job has ended.
    fn release(&mut self, group: GroupId, stage: Stage, reason: Option<StopReason>) {
        match stage {
            Stage::Opening(opening) => {
                let lease = opening.lease.clone();
                lease.revoke();
                self.out.jobs.push(disposal_job(group, opening, lease));
            }
            Stage::Running(mut running) => {
                running.member.fail_requests(reason);
                self.shared.leaders.fetch_sub(running.leads.into(), Ordering::Relaxed);
                let lease = running.lease.clone();
                lease.revoke();
                self.out.jobs.push(disposal_job(group, running, lease));
            }
            Stage::Closing(_) | Stage::Failed(_) | Stage::Removing { .. } => {}
        }
    }

    /// Carries out the member's [`AfterClosing`] action, once its last job has ended (invariant 2).
    pub(super) fn closed(&mut self, group: GroupId) {
        let key = self.table.key_of(group).expect("a closing member keeps its slot");
        let place = self.table[key].place;
        let Stage::Closing(after) = &self.table[key].stage else {
            unreachable!("a member holds its lease until it closes")
        };
        self.table[key].stage = match *after {
            AfterClosing::Fail(ref description) => Stage::Failed(description.clone()),
            AfterClosing::Force(ref command) => {
                let clock_ms = self.history_clock_ms();
                let origin = Origin::Forced { time_ms: 0, clock_ms, command: command.clone() };
                self.begin_opening(place, origin, Contents::Stored)
            }
            AfterClosing::Remove { is_deleted } => {
                self.out.request(place, LogRequest::Remove { place, is_deleted });
                Stage::Removing { is_deleted }
            }
        };
    }

    /// Completes a removal once the tombstone is durable: frees the slot, and has a job remove the
    /// member's files.
    pub(super) fn tombstone_written(&mut self, place: Place) {
        let key = self.table.key_at(place).expect("a member keeps its slot until its tombstone");
        let is_deleted = self.table[key].leaving().expect("only a leaving member gets a tombstone");
        tracing::debug!(group = %place.group, is_deleted, "removed a member");
        self.table.remove(key);
        self.record_tombstone(Tombstone { place, is_deleted });
        // This place is never opened again, so nothing needs to wait for the job.
        self.out.jobs.push(self.factory.removal_job(place));
    }

    /// Remembers a durable tombstone, and publishes it to applications.
    pub(super) fn record_tombstone(&mut self, tombstone: Tombstone) {
        let place = tombstone.place;
        self.tombstones.insert(place.group, tombstone);
        self.publish_row(Row {
            place,
            state: tombstone.state(),
            handle: None,
            health: Health::default(),
        });
    }

    /// Sends `Deleted` to the member's peers if the member leads. The leader stops as soon as it
    /// has applied the deletion, so its followers may not have learned that the entry is committed.
    pub(super) fn announce_deletion(&mut self, key: Key) {
        let slot = &self.table[key];
        if slot.running().is_some_and(|running| running.leads) {
            for peer in &slot.peers {
                self.out.tell(slot.place, *peer, HostMessage::Deleted);
            }
        }
    }

    /// Publishes the member's current state and handle to applications.
    pub(super) fn publish(&mut self, key: Key) {
        let slot = &self.table[key];
        let handle = slot.running().map(|running| running.handle.clone());
        self.publish_row(Row {
            place: slot.place,
            state: slot.state(),
            handle,
            health: slot.health.clone(),
        });
    }

    fn publish_row(&mut self, row: Row) {
        self.wake_goals(row.place.group);
        self.shared.publish(row);
        self.should_notify = true;
    }

    /// Stops all members, because the host is stopping. Applications still find the members' rows
    /// in `SharedHost`, but requests through their handles fail.
    pub(super) fn close(&mut self, io: &mut dyn HostIo) {
        for (_, slot) in std::mem::take(&mut self.table).iter_mut() {
            let stage = std::mem::replace(&mut slot.stage, Stage::Removing { is_deleted: false });
            self.release(slot.place.group, stage, None);
        }
        self.jobs.abandon(&mut self.out.jobs);
        self.out.jobs.drain(..).for_each(|job| io.run(job));
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        // Watchers must learn of the stop, even if a panic has caused it.
        self.shared.mailbox.stop();
        self.shared.notify();
    }
}
