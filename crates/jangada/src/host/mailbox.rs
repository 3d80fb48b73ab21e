//! The queues through which all events reach a host's event threads.
//!
//! A group always belongs to the same event thread, so its member needs no lock. Other threads
//! reach the member by posting events to the queue of that thread. Messages from the network are
//! the exception: they all go to the first thread, because only the root member knows which hosts
//! are trusted.
//!
//! Invariants:
//! 1. The events that one thread posts to another keep their order.
//! 2. Nothing is dropped under a queue's lock, since dropping an event may post another.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use super::contract::HostEvent;
use super::goal::Goal;
use super::jobs::Completion;
use super::output::Envelope;
use super::peers::HostChange;
use super::splits::SplitNote;
use crate::handle::lock;
use crate::log::requests::LogResponse;
use crate::member::{Event, GroupId, Place};

/// Delivers events to the event threads of a host. A mailbox is cheap to clone, and usable from any
/// thread. Events for a thread that has ended are dropped.
#[derive(Clone)]
pub struct Mailbox(Arc<Queues>);

struct Queues {
    threads: Box<[Mutex<Queue>]>,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Queue {
    events: Vec<HostEvent>,
    /// Wakes the queue's thread. It is set while that thread may be asleep.
    waker: Option<Waker>,
    /// Whether the queue's thread has ended, so that new events are dropped.
    is_closed: bool,
}

/// An event that one part of the host sends to another. A runtime never needs to handle one.
pub struct Internal {
    thread: usize,
    pub(super) note: Note,
}

/// The content of an [`Internal`] event.
pub(super) enum Note {
    /// A handle has a request for the member of this group.
    Woken(GroupId),
    /// A job of a member has ended.
    Completed(Box<Completion>),
    /// The last job of a closing member has ended.
    Closed(GroupId),
    /// An application has asked for an operation.
    Goal(Box<dyn Goal>),
    /// From the first thread: a message from a trusted host.
    Arrived(Envelope),
    /// To the first thread: the outgoing messages of another thread's iteration.
    Send(Vec<Envelope>),
    /// An event for a member, if it still runs.
    Event(Box<(Place, Event)>),
    /// A change of another host or of the disk, which concerns all members.
    Changed(HostChange),
    /// A note between the threads of a split's old and new group.
    Split(Box<SplitNote>),
}

impl Mailbox {
    pub(super) fn new(threads: usize) -> Mailbox {
        let threads = (0..threads).map(|_| Mutex::default()).collect();
        Mailbox(Arc::new(Queues { threads, is_stopping: AtomicBool::new(false) }))
    }

    /// Queues an event, and wakes its thread.
    pub fn push(&self, event: HostEvent) {
        self.append(self.thread_for(&event), [event]);
    }

    /// Queues the events in order, and wakes each of their threads once.
    pub fn push_all(&self, events: impl IntoIterator<Item = HostEvent>) {
        if self.threads() == 1 {
            return self.append(0, events);
        }
        let mut parts: Vec<Vec<HostEvent>> = (0..self.threads()).map(|_| Vec::new()).collect();
        for event in events {
            parts[self.thread_for(&event)].push(event);
        }
        for (thread, events) in parts.into_iter().enumerate() {
            self.append(thread, events);
        }
    }

    /// Whether the host has begun to close.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.is_stopping.load(Ordering::Acquire)
    }

    pub(super) fn threads(&self) -> usize {
        self.0.threads.len()
    }

    /// The event thread to which a group belongs.
    pub(super) fn thread_of(&self, group: GroupId) -> usize {
        match self.threads() {
            1 => 0,
            threads => (group.0 % threads as u64) as usize,
        }
    }

    /// Posts a note to the thread of `group`.
    pub(super) fn post(&self, group: GroupId, note: Note) {
        self.push(note.for_thread(self.thread_of(group)));
    }

    /// A waker that has the member of `group` collect the requests of its handles.
    pub(super) fn waker_for(&self, group: GroupId) -> Waker {
        Arc::new(MemberWaker { mailbox: self.clone(), group }).into()
    }

    /// Adds events to the thread's queue, and wakes the thread if it may be asleep.
    pub(super) fn append(&self, thread: usize, events: impl IntoIterator<Item = HostEvent>) {
        let mut queue = lock(&self.0.threads[thread]);
        if queue.is_closed {
            drop(queue); // mailbox invariant 2
            return events.into_iter().for_each(drop);
        }
        queue.events.extend(events);
        let waker = if queue.events.is_empty() { None } else { queue.waker.take() };
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Moves the thread's queued events to the end of `events`. If `events` is still empty
    /// afterwards, `waker` is woken when the next event arrives. A thread that has other work
    /// passes `None`, which saves a needless wake-up.
    pub(super) fn take(&self, thread: usize, events: &mut Vec<HostEvent>, waker: Option<&Waker>) {
        let mut queue = lock(&self.0.threads[thread]);
        if events.is_empty() {
            std::mem::swap(events, &mut queue.events);
        } else {
            events.append(&mut queue.events);
        }
        match (waker.filter(|_| events.is_empty()), &mut queue.waker) {
            (Some(waker), Some(known)) => known.clone_from(waker),
            (waker, known) => *known = waker.cloned(),
        }
    }

    /// Asks all threads to close.
    pub(super) fn stop(&self) {
        if self.0.is_stopping.swap(true, Ordering::AcqRel) {
            return;
        }
        for queue in &self.0.threads {
            let waker = lock(queue).waker.take();
            waker.into_iter().for_each(Waker::wake);
        }
    }

    /// Drops the thread's queued events, and makes the queue drop all later ones.
    pub(super) fn close(&self, thread: usize) {
        let closed = Queue { is_closed: true, ..Queue::default() };
        let left = std::mem::replace(&mut *lock(&self.0.threads[thread]), closed);
        drop(left); // mailbox invariant 2
    }

    /// The event thread that must handle an event.
    fn thread_for(&self, event: &HostEvent) -> usize {
        match event {
            HostEvent::Received { .. }
            | HostEvent::Root(_)
            | HostEvent::Log(LogResponse::Space { .. }) => 0,
            HostEvent::Log(
                LogResponse::Event(place, _)
                | LogResponse::Opened(place, _)
                | LogResponse::Removed(place),
            ) => self.thread_of(place.group),
            HostEvent::Internal(internal) => internal.thread,
        }
    }
}

impl Note {
    pub(super) fn for_thread(self, thread: usize) -> HostEvent {
        HostEvent::Internal(Internal { thread, note: self })
    }
}

struct MemberWaker {
    mailbox: Mailbox,
    group: GroupId,
}

impl Wake for MemberWaker {
    fn wake(self: Arc<Self>) {
        self.mailbox.post(self.group, Note::Woken(self.group));
    }
}

impl std::fmt::Debug for Mailbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mailbox({} threads)", self.threads())
    }
}

impl std::fmt::Debug for Internal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Internal(for thread {})", self.thread)
    }
}
