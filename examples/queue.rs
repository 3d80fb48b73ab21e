//! A message queue with consumer groups and exactly-once publishing. `queue.md` explains it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use jangada::{Context, LocalCluster, Session, StateMachine};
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

/// Limits timeouts, because adding a huge one to the time would panic on every member.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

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
        timeout: Duration,
    },
    Acknowledge {
        group: String,
        offset: u64,
    },
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Reply {
    Done,
    Published { offset: u64 },
    Message { offset: u64, body: String },
    Empty,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    /// The offset of the first message.
    first: u64,
    messages: VecDeque<String>,
    groups: BTreeMap<String, Group>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Group {
    /// The first message that was never delivered.
    next: u64,
    /// The delivered messages, each with the time at which it is delivered again.
    unacknowledged: BTreeMap<u64, SystemTime>,
}

impl StateMachine for Queue {
    type Command = Command;
    type Reply = Result<Reply, String>;

    fn apply(&mut self, command: Command, context: &Context) -> Result<Reply, String> {
        const UNKNOWN: &str = "unknown group; subscribe first";
        let end = self.first + self.messages.len() as u64;
        match command {
            Command::Subscribe { group: text } | Command::Publish { body: text }
                if text.len() > TEXT_BYTES_MAX =>
            {
                Err("the text is too long; shorten it".into())
            }
            Command::Subscribe { group } => {
                if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group) {
                    return Err("too many groups; unsubscribe one".into());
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
                Err("the queue is full; retry when the slowest group has caught up".into())
            }
            Command::Publish { body } => {
                self.messages.push_back(body);
                Ok(Reply::Published { offset: end })
            }
            Command::Receive { group, timeout } => {
                let group = self.groups.get_mut(&group).ok_or(UNKNOWN)?;
                let overdue = group.unacknowledged.iter().find(|(_, due)| **due <= context.time);
                let offset = match overdue {
                    Some((offset, _)) => *offset,
                    None if group.next == end => return Ok(Reply::Empty),
                    None if group.unacknowledged.len() >= UNACKNOWLEDGED_MAX => {
                        return Err("too many messages in flight; acknowledge some".into());
                    }
                    None => group.next,
                };
                group.next = group.next.max(offset + 1);
                group.unacknowledged.insert(offset, context.time + timeout.min(TIMEOUT_MAX));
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
}

impl Queue {
    /// Drops the messages that every group has acknowledged.
    fn drop_consumed(&mut self) {
        let needed = |group: &Group| *group.unacknowledged.keys().next().unwrap_or(&group.next);
        let Some(needed) = self.groups.values().map(needed).min() else { return };
        self.messages.drain(..(needed - self.first) as usize);
        self.first = needed;
    }
}

type Failure = Box<dyn std::error::Error>;

/// Runs one consumer of a group until no message is left. Returns the bodies that it has processed.
async fn consume(session: Session<Queue>, group: &str) -> Result<Vec<String>, Failure> {
    let receive = || Command::Receive { group: group.into(), timeout: Duration::from_secs(600) };
    let mut bodies = Vec::new();
    while let Reply::Message { offset, body } = session.propose(receive()).await?? {
        bodies.push(body);
        session.propose(Command::Acknowledge { group: group.into(), offset }).await??;
    }
    Ok(bodies)
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let cluster = LocalCluster::start(3, |_| Queue::default())?;
    let members = cluster.handles();
    // A session retries through leader changes and lost replies, and applies each command once.
    let producer = members[0].session().await?;
    for group in ["billing", "shipping"] {
        producer.propose(Command::Subscribe { group: group.into() }).await??;
    }
    // All orders are in flight together, and still enter the queue in this order.
    let orders: Vec<String> = (0..100).map(|number| format!("order {number}")).collect();
    let publish = |order: &String| producer.propose(Command::Publish { body: order.clone() });
    let in_flight: Vec<_> = orders.iter().map(publish).collect();
    for (offset, published) in (0..).zip(in_flight) {
        assert_eq!(published.await??, Reply::Published { offset });
    }
    println!("published {} orders", orders.len());

    // A consumer takes a message and fails before it acknowledges.
    let receive = Command::Receive { group: "billing".into(), timeout: Duration::ZERO };
    members[1].propose(receive).await??;
    for group in ["billing", "shipping"] {
        let (one, other) = (members[1].session().await?, members[2].session().await?);
        let (one, other) = tokio::try_join!(consume(one, group), consume(other, group))?;
        let processed = [one, other].concat();
        println!("two consumers of {group} have processed {} orders", processed.len());
        assert_eq!(processed.len(), orders.len());
        assert_eq!(BTreeSet::from_iter(&processed), BTreeSet::from_iter(&orders));
    }
    assert_eq!(members[0].read(|queue| queue.messages.len()).await?, 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use jangada::{Index, Snapshot};

    use super::*;

    fn at(seconds: u64) -> Context {
        Context::new(Index(1), SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
    }

    #[test]
    fn each_group_processes_each_message_once() {
        main().expect("the example runs");
    }

    #[test]
    fn a_message_is_delivered_again_after_its_timeout_and_a_snapshot() {
        let mut queue = Queue::default();
        let receive = || Command::Receive { group: "a".into(), timeout: Duration::from_secs(10) };
        let message = Ok(Reply::Message { offset: 0, body: "one".into() });
        assert_eq!(queue.apply(Command::Subscribe { group: "a".into() }, &at(0)), Ok(Reply::Done));
        assert!(queue.apply(Command::Publish { body: "one".into() }, &at(0)).is_ok());
        assert_eq!(queue.apply(receive(), &at(0)), message);
        let (mut state, mut loaded) = (Vec::new(), Queue::default());
        queue.view().write_to(&mut state).expect("it fits into memory");
        loaded.load(&mut state.as_slice()).expect("it reads what it wrote");
        assert_eq!(loaded.apply(receive(), &at(9)), Ok(Reply::Empty));
        assert_eq!(loaded.apply(receive(), &at(10)), message);
    }

    #[test]
    fn a_full_queue_refuses_messages() {
        let mut queue = Queue::default();
        let mut publish = || queue.apply(Command::Publish { body: String::new() }, &at(0));
        assert!((0..MESSAGES_MAX).all(|_| publish().is_ok()));
        assert!(publish().is_err());
    }
}
