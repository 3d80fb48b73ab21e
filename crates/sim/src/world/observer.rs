//! Lets a debugger watch a run.
//!
//! An observer does not change the trace hash.

use std::cell::RefCell;
use std::rc::Rc;

use jangada_net::PeerMessage;
use jangada_raft::{Input, Message, NodeId, Output, Raft};

use crate::world::panics::caught;

/// An event of a run.
#[derive(Clone, Debug)]
pub enum Observation {
    /// A consensus module handled an input.
    Step(Box<Step>),
    /// The state that a restart would find on a stopped member's disk.
    Stored(Box<Raft>),
    /// An election timer was reset.
    ElectionTimer {
        /// The member.
        member: NodeId,
        /// When it fires.
        due_us: u64,
    },
    /// A message was sent.
    Sent {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Payload,
        /// When it arrives, if known. Its arrival or loss is then reported.
        due_us: Option<u64>,
        /// Whether it was dropped on a broken connection.
        is_blocked: bool,
    },
    /// A message is no longer in flight.
    Landed {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// Its position on the link, from 0.
        position: usize,
        /// Whether it was lost.
        is_lost: bool,
    },
    /// The state of hosts and links, changed or not.
    Conditions(Conditions),
    /// A line of the timeline.
    Note {
        /// The member concerned.
        member: Option<NodeId>,
        /// A sentence.
        text: String,
    },
    /// A timeline line about a client.
    Response {
        /// The member called.
        member: NodeId,
        /// A sentence.
        text: String,
    },
    /// A failed check or a panic.
    Violation(String),
}

/// What a message says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Payload {
    /// A consensus message.
    Raft(Message),
    /// The name of any other message.
    Other(String),
}

impl From<&PeerMessage> for Payload {
    fn from(message: &PeerMessage) -> Payload {
        match message {
            PeerMessage::Raft(message) => Payload::Raft(message.clone()),
            PeerMessage::Append { request, .. } => {
                Payload::Raft(Message::AppendRequest(request.clone()))
            }
            other => {
                let text = format!("{other:?}");
                Payload::Other(text.chars().take_while(char::is_ascii_alphabetic).collect())
            }
        }
    }
}

impl std::fmt::Display for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Payload::Raft(message) => message.fmt(f),
            Payload::Other(name) => name.fmt(f),
        }
    }
}

/// One step of a consensus module.
#[derive(Clone, Debug)]
pub struct Step {
    /// The host, which may be a clone.
    pub member: NodeId,
    /// The module before the step.
    pub before: Raft,
    /// The input.
    pub input: Input,
    /// The outputs, in order.
    pub outputs: Vec<Output>,
    /// The module after the step.
    pub after: Raft,
}

/// The faults in effect.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Conditions {
    /// Stopped members.
    pub down: Vec<NodeId>,
    /// Paused members.
    pub paused: Vec<NodeId>,
    /// Members with a slow disk.
    pub slow: Vec<NodeId>,
    /// Cut links, from sender to receiver.
    pub cut: Vec<(NodeId, NodeId)>,
}

/// Receives the observations of a run.
pub trait Observer {
    /// Takes the next observation. `at_us` never decreases.
    fn observe(&mut self, at_us: u64, observation: Observation);
}

thread_local! {
    static OBSERVER: RefCell<Option<Rc<RefCell<dyn Observer>>>> = const { RefCell::new(None) };
}

/// Calls `run`, and passes this thread's observations to `observer`. Timeline lines need a plan
/// that keeps lines.
pub fn observed<T>(observer: Rc<RefCell<dyn Observer>>, run: impl FnOnce() -> T) -> T {
    let outer = OBSERVER.replace(Some(observer));
    let result = run();
    OBSERVER.set(outer);
    result
}

pub(crate) fn is_observed() -> bool {
    OBSERVER.with_borrow(Option::is_some)
}

pub(crate) fn emit(at_us: u64, observation: impl FnOnce() -> Observation) {
    if let Some(observer) = OBSERVER.with_borrow(Clone::clone) {
        observer.borrow_mut().observe(at_us, observation());
    }
}

impl Observation {
    /// Steps a copy, which decides the same because the module is deterministic.
    pub(crate) fn step(member: NodeId, before: Raft, input: Input) -> Observation {
        let (mut after, mut outputs) = (before.clone(), Vec::new());
        match caught(|| after.step(input.clone(), &mut outputs)) {
            Ok(()) => Observation::Step(Box::new(Step { member, before, input, outputs, after })),
            Err(panic) => {
                let input = match input {
                    Input::Receive { from, message } => format!("{message}, from {from}"),
                    input => format!("{input:?}"),
                };
                let said = panic.said;
                Observation::Violation(format!("{member} stops at an assertion: {said} ({input})."))
            }
        }
    }

    pub(crate) fn sent(from: NodeId, to: NodeId, message: Message) -> Observation {
        let message = Payload::Raft(message);
        Observation::Sent { from, to, message, due_us: None, is_blocked: false }
    }
}

pub(crate) fn cut_links(
    members: &[NodeId],
    is_cut: impl Fn(NodeId, NodeId) -> bool,
) -> Vec<(NodeId, NodeId)> {
    let pairs = members.iter().flat_map(|from| members.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to && is_cut(*from, *to)).collect()
}
