//! A message queue with consumer groups and exactly-once publishing. `queue.md` explains it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use jangada::{ChangedKeys, Context, Handle, LocalCluster, StateMachine};
use serde::{Deserialize, Serialize};

/// Limits the stored messages, because a group that stops consuming must not fill the members'
/// memory.
const MESSAGES_MAX: usize = 10_000;

/// Limits bodies and names. They must be small because a session stores each reply, and a reply
/// holds a body.
const TEXT_BYTES_MAX: usize = 1024;

/// Limits the consumer groups, all of which each acknowledgement looks at.
const GROUPS_MAX: usize = 100;

/// Limits a group's delivered messages that lack an acknowledgement.
const UNACKNOWLEDGED_MAX: usize = 1000;

/// Limits timeouts, because adding a huge one to the time would panic on every member.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

const UNKNOWN: &str = "unknown group; subscribe first";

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
    /// The command of a timer: a consumer has not acknowledged this message in time.
    Expire {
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
    /// The deadlines of all messages in flight, each with its group and offset.
    timers: BTreeSet<(SystemTime, String, u64)>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Group {
    /// The first message that was never delivered.
    next: u64,
    /// The messages that consumers work on, each with its deadline.
    in_flight: BTreeMap<u64, SystemTime>,
    /// The messages that have missed their deadline, and are delivered again.
    overdue: BTreeSet<u64>,
}

impl Group {
    /// The message to deliver next, in a queue that ends before `end`.
    fn deliverable(&self, end: u64) -> Option<u64> {
        let has_new = self.next < end && self.in_flight.len() < UNACKNOWLEDGED_MAX;
        self.overdue.first().copied().or(has_new.then_some(self.next))
    }

    /// The oldest message that the group has not acknowledged.
    fn oldest_needed(&self) -> u64 {
        let delivered = self.in_flight.keys().take(1).chain(self.overdue.first());
        delivered.copied().min().unwrap_or(self.next)
    }
}

impl StateMachine for Queue {
    type Command = Command;
    type Reply = Result<Reply, String>;

    fn apply(&mut self, command: Command, context: &Context) -> Result<Reply, String> {
        let end = self.end();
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
                let new = Group { next: self.first, ..Group::default() };
                self.groups.entry(group).or_insert(new);
                Ok(Reply::Done)
            }
            Command::Unsubscribe { group } => {
                self.groups.remove(&group);
                self.timers.retain(|(_, name, _)| *name != group);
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
            Command::Receive { group: name, timeout } => {
                let group = self.groups.get_mut(&name).ok_or(UNKNOWN)?;
                let Some(offset) = group.deliverable(end) else { return Ok(Reply::Empty) };
                let deadline = context.time + timeout.min(TIMEOUT_MAX);
                group.next = group.next.max(offset + 1);
                group.overdue.remove(&offset);
                group.in_flight.insert(offset, deadline);
                self.timers.insert((deadline, name, offset));
                let body = self.messages[(offset - self.first) as usize].clone();
                Ok(Reply::Message { offset, body })
            }
            Command::Acknowledge { group, offset } => {
                self.take_back(&group, offset)?;
                self.groups.get_mut(&group).ok_or(UNKNOWN)?.overdue.remove(&offset);
                self.drop_consumed();
                Ok(Reply::Done)
            }
            Command::Expire { group, offset } => {
                if self.take_back(&group, offset)? {
                    self.groups.get_mut(&group).ok_or(UNKNOWN)?.overdue.insert(offset);
                }
                Ok(Reply::Done)
            }
        }
    }

    fn next_timer(&self, _: u16) -> Option<(SystemTime, Command)> {
        let (deadline, group, offset) = self.timers.first()?.clone();
        Some((deadline, Command::Expire { group, offset }))
    }

    /// Consumers wait for the key of their group.
    fn changed_keys(command: &Command, keys: &mut ChangedKeys) {
        match command {
            Command::Publish { .. } => keys.add_all(),
            Command::Subscribe { group }
            | Command::Unsubscribe { group }
            | Command::Receive { group, .. }
            | Command::Acknowledge { group, .. }
            | Command::Expire { group, .. } => keys.add(group),
        }
    }
}

impl Queue {
    /// The offset of the next message to be published.
    fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    /// Ends the delivery of a message with its timer. Returns whether it was in flight.
    fn take_back(&mut self, group: &str, offset: u64) -> Result<bool, String> {
        let deadline = self.groups.get_mut(group).ok_or(UNKNOWN)?.in_flight.remove(&offset);
        Ok(deadline.is_some_and(|deadline| self.timers.remove(&(deadline, group.into(), offset))))
    }

    /// Drops the messages that every group has acknowledged.
    fn drop_consumed(&mut self) {
        let Some(needed) = self.groups.values().map(Group::oldest_needed).min() else { return };
        self.messages.drain(..(needed - self.first) as usize);
        self.first = needed;
    }
}

type Failure = Box<dyn std::error::Error>;

/// Runs one consumer of a group, until the group has acknowledged this many messages. Returns the
/// bodies that it has processed.
async fn consume(
    member: &Handle<Queue>,
    name: &'static str,
    messages: u64,
) -> Result<Vec<String>, Failure> {
    let receive = || Command::Receive { group: name.into(), timeout: Duration::from_secs(600) };
    // `None` keeps the consumer waiting, and `Some(false)` ends it.
    let has_work = move |queue: &Queue| {
        let group = queue.groups.get(name).filter(|group| group.oldest_needed() < messages);
        group.map_or(Some(false), |group| group.deliverable(queue.end()).map(|_| true))
    };
    let (session, mut bodies) = (member.session().await?, Vec::new());
    while member.wait_for_key(name, has_work).await? {
        // Another consumer may have been quicker.
        if let Reply::Message { offset, body } = session.propose(receive()).await?? {
            bodies.push(body);
            session.propose(Command::Acknowledge { group: name.into(), offset }).await??;
        }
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

    // A consumer takes a message and fails before it acknowledges. A timer brings it back.
    let receive = Command::Receive { group: "billing".into(), timeout: Duration::from_millis(300) };
    members[1].propose(receive).await??;
    for group in ["billing", "shipping"] {
        let consumer = |member| consume(member, group, orders.len() as u64);
        let (one, other) = tokio::try_join!(consumer(&members[1]), consumer(&members[2]))?;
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
        let (deadline, expire) = loaded.next_timer(1).expect("a message is in flight");
        assert_eq!(deadline, at(10).time);
        assert_eq!(loaded.apply(expire, &at(10)), Ok(Reply::Done));
        assert!(loaded.next_timer(1).is_none());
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
