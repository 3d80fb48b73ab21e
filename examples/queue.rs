//! A message queue with consumer groups and exactly-once publishing. `queue.md` explains it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use jangada::raw::{
    ApplyResult, Entry, LocalCluster, Options, Session, Sessions, SnapshotError, SnapshotSupport,
    StateMachine, StoredReply,
};
use serde::{Deserialize, Serialize};

/// Limits the stored messages, because a group that stops consuming must not fill the members'
/// memory.
const MESSAGES_MAX: usize = 10_000;

/// Limits bodies and names. They must be small because a session stores each reply, and a reply
/// holds a body.
const TEXT_BYTES_MAX: usize = 1024;

/// Limits the consumer groups, all of which each acknowledgement looks at.
const GROUPS_MAX: usize = 100;

/// Limits a group's messages in flight, and thus the search for one whose consumer has failed.
const UNACKNOWLEDGED_MAX: usize = 1000;

#[derive(Serialize, Deserialize)]
enum Command {
    /// Creates a group, which begins with the oldest message that the queue still holds.
    Subscribe {
        group: String,
    },
    Unsubscribe {
        group: String,
    },
    Publish {
        body: String,
    },
    /// Takes the group's next message. Without an acknowledgement in time, it is delivered again.
    Receive {
        group: String,
        timeout_ms: u64,
    },
    Acknowledge {
        group: String,
        offset: u64,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Reply {
    Done,
    Published { offset: u64 },
    Message { offset: u64, body: String },
    Empty,
    Refused(String),
}

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    /// The offset of the first message.
    first: u64,
    messages: VecDeque<String>,
    /// Ordered maps only: every member must iterate in the same order.
    groups: BTreeMap<String, Group>,
}

#[derive(Serialize, Deserialize)]
struct Group {
    /// The first message that was never delivered.
    next: u64,
    /// The delivered messages, each with the time at which it is delivered again.
    unacknowledged: BTreeMap<u64, u64>,
}

impl Queue {
    fn execute(&mut self, command: Command, now_ms: u64) -> Result<Reply, &'static str> {
        const UNKNOWN: &str = "unknown group; subscribe first";
        let end = self.first + self.messages.len() as u64;
        match command {
            Command::Subscribe { group: text } | Command::Publish { body: text }
                if text.len() > TEXT_BYTES_MAX =>
            {
                Err("the text is too long; shorten it")
            }
            Command::Subscribe { group } => {
                if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group) {
                    return Err("too many groups; unsubscribe one");
                }
                let new = Group { next: self.first, unacknowledged: BTreeMap::new() };
                self.groups.entry(group).or_insert(new);
                Ok(Reply::Done)
            }
            Command::Unsubscribe { group } => {
                self.groups.remove(&group);
                self.drop_consumed();
                Ok(Reply::Done)
            }
            Command::Publish { .. } if self.messages.len() >= MESSAGES_MAX => {
                Err("the queue is full; retry when the slowest group has caught up")
            }
            Command::Publish { body } => {
                self.messages.push_back(body);
                Ok(Reply::Published { offset: end })
            }
            Command::Receive { group, timeout_ms } => {
                let group = self.groups.get_mut(&group).ok_or(UNKNOWN)?;
                let overdue = group.unacknowledged.iter().find(|(_, due_ms)| **due_ms <= now_ms);
                let offset = match overdue {
                    Some((offset, _)) => *offset,
                    None if group.next == end => return Ok(Reply::Empty),
                    None if group.unacknowledged.len() >= UNACKNOWLEDGED_MAX => {
                        return Err("too many messages in flight; acknowledge some");
                    }
                    None => group.next,
                };
                group.next = group.next.max(offset + 1);
                group.unacknowledged.insert(offset, now_ms.saturating_add(timeout_ms));
                let body = self.messages[(offset - self.first) as usize].clone();
                Ok(Reply::Message { offset, body })
            }
            Command::Acknowledge { group, offset } => {
                self.groups.get_mut(&group).ok_or(UNKNOWN)?.unacknowledged.remove(&offset);
                self.drop_consumed();
                Ok(Reply::Done)
            }
        }
    }

    /// Drops the messages that every group has acknowledged.
    fn drop_consumed(&mut self) {
        let needed = |group: &Group| *group.unacknowledged.keys().next().unwrap_or(&group.next);
        let Some(needed) = self.groups.values().map(needed).min() else { return };
        self.messages.drain(..(needed - self.first) as usize);
        self.first = needed;
    }
}

impl StateMachine for Queue {
    type Reply = Reply;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Reply>>) {
        for entry in commands {
            // A bad command is in every member's log. A panic would stop them all, at every start.
            let command = serde_json::from_slice(entry.payload()).map_err(|_| "invalid command");
            // The time comes from the entry, so it is the same on every member.
            let reply = command.and_then(|command| self.execute(command, entry.header().time_ms));
            let reply = reply.unwrap_or_else(|why| Reply::Refused(why.to_owned()));
            let digest = self.first << 32 | u64::from(crc32c::crc32c(&json(&reply)));
            results.push(ApplyResult { reply, digest });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(json(self));
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        *self = serde_json::from_slice(state).map_err(|e| SnapshotError::Invalid(e.to_string()))?;
        Ok(())
    }
}

/// A session stores the reply, and returns it again if the command is repeated.
impl StoredReply for Reply {
    fn store(&self, bytes: &mut BytesMut) {
        bytes.extend_from_slice(&json(self));
    }

    fn restore(bytes: &Bytes) -> Option<Reply> {
        serde_json::from_slice(bytes).ok()
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("JSON can express these types")
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Proposes a command. The session retries through leader changes and lost replies, and the command
/// is applied once.
fn request(session: &Session<Queue>, command: &Command) -> Result<Reply, Failure> {
    match session.propose(&json(command)).wait()? {
        Reply::Refused(why) => Err(why.into()),
        reply => Ok(reply),
    }
}

/// Runs one consumer of a group until no message is left. Returns the bodies that it has processed.
fn consume(session: &Session<Queue>, group: &str) -> Result<Vec<String>, Failure> {
    let receive = Command::Receive { group: group.into(), timeout_ms: 600_000 };
    let mut bodies = Vec::new();
    while let Reply::Message { offset, body } = request(session, &receive)? {
        bodies.push(body);
        request(session, &Command::Acknowledge { group: group.into(), offset })?;
    }
    Ok(bodies)
}

fn main() -> Result<(), Failure> {
    let machine = |_| Sessions::new(Queue::default()).expect("it starts empty");
    let cluster = LocalCluster::start(3, Options::default(), machine)?;
    let open = || Session::open(cluster.handles().to_vec()).wait();
    let producer = open()?;
    for group in ["billing", "shipping"] {
        request(&producer, &Command::Subscribe { group: group.into() })?;
    }
    let orders: Vec<String> = (0..100).map(|number| format!("order {number}")).collect();
    for order in &orders {
        request(&producer, &Command::Publish { body: order.clone() })?;
    }
    println!("published {} orders", orders.len());

    // A consumer takes a message and fails before it acknowledges.
    request(&open()?, &Command::Receive { group: "billing".into(), timeout_ms: 0 })?;
    for group in ["billing", "shipping"] {
        let processed = std::thread::scope(|scope| {
            let consumers = [(); 2].map(|()| scope.spawn(|| consume(&open()?, group)));
            let ended = consumers.map(|consumer| consumer.join().expect("consumers do not panic"));
            ended.into_iter().collect::<Result<Vec<_>, _>>()
        })?
        .concat();
        println!("two consumers of {group} have processed {} orders", processed.len());
        assert_eq!(processed.len(), orders.len());
        assert_eq!(BTreeSet::from_iter(&processed), BTreeSet::from_iter(&orders));
    }
    let left = cluster.handles()[0].read(|queue| queue.machine().messages.len()).wait()?;
    println!("the queue holds {left} messages");
    assert_eq!(left, 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_processes_each_message_once() {
        main().expect("the example runs");
    }

    #[test]
    fn a_message_is_delivered_again_after_its_timeout_and_a_snapshot() {
        let mut queue = Queue::default();
        let receive = || Command::Receive { group: "a".into(), timeout_ms: 10 };
        let message = Ok(Reply::Message { offset: 0, body: "one".into() });
        assert_eq!(queue.execute(Command::Subscribe { group: "a".into() }, 0), Ok(Reply::Done));
        assert!(queue.execute(Command::Publish { body: "one".into() }, 0).is_ok());
        assert_eq!(queue.execute(receive(), 0), message);
        let (mut state, mut loaded) = (Vec::new(), Queue::default());
        queue.save(&mut state);
        loaded.load(&state).expect("it reads what it wrote");
        assert_eq!(loaded.execute(receive(), 9), Ok(Reply::Empty));
        assert_eq!(loaded.execute(receive(), 10), message);
    }

    #[test]
    fn a_full_queue_refuses_messages() {
        let mut queue = Queue::default();
        let mut publish = || queue.execute(Command::Publish { body: String::new() }, 0);
        assert!((0..MESSAGES_MAX).all(|_| publish().is_ok()));
        assert!(publish().is_err());
    }
}
