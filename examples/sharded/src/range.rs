//! The state machine of one range, whatever stores its rows.
//!
//! A request may reach a range long after its sender has looked it up, and the range may have split
//! meanwhile. So a range keeps its *span* of keys in its replicated state, and every command and
//! query checks it. That check alone makes the store linearizable; all routing is a hint.
//!
//! Invariants:
//! 1. No key is in the spans of two ranges. Only the first range claims keys, and a split gives
//!    each key to exactly one side.
//! 2. A range has no row outside its span.

use jangada::{Replicated, StorageError};
use serde::{Deserialize, Serialize};

/// Ends a page of a scan, because the range applies no command while it is read.
pub const PAGE_BYTES_MAX: u64 = 1 << 20;

/// The keys from `start` up to, but without, `end`. The default is all keys.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Span {
    /// The first key.
    pub start: String,
    /// The first key beyond the span, if there is one.
    pub end: Option<String>,
}

impl Span {
    /// Whether `key` is in the span.
    pub fn contains(&self, key: &str) -> bool {
        self.start.as_str() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Whether no key is in the span.
    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    /// The keys that are in both spans.
    pub fn intersect(&self, other: &Span) -> Span {
        let start = (&self.start).max(&other.start).clone();
        Span { start, end: self.end.iter().chain(&other.end).min().cloned() }
    }
}

/// A client's change of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    pub key: String,
    /// The new value, or `None` to delete the key.
    pub value: Option<String>,
    /// What the key must hold for the write to take effect.
    pub condition: Condition,
}

/// The comparison of a compare-and-swap.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing is compared.
    Always,
    /// The key must have this value, or be absent if this is `None`.
    Holds(Option<String>),
}

/// The result of a [`Write`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Written {
    /// Whether the condition held. Otherwise nothing has changed.
    pub succeeded: bool,
    /// The key's value before the write.
    pub previous: Option<String>,
}

/// What a range applies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Puts, deletes or swaps a key.
    Write(Write),
    /// Gives all keys to a range that has never had any. Only the first range receives this.
    Claim,
    /// Gives up the keys outside this span. Each side of a split applies one.
    Narrow(Span),
    /// Returns the space of those keys to the file system. It is a command of its own, so that its
    /// time is not added to the pause of the split.
    Compact,
}

impl Command {
    /// The two commands for [`Groups::split`](jangada::Groups::split): the old group keeps the keys
    /// below `key`, and the new group gets the others.
    pub fn split_at(key: &str) -> (Command, Command) {
        let left = Span { start: String::new(), end: Some(key.to_owned()) };
        let right = Span { start: key.to_owned(), end: None };
        (Command::Narrow(left), Command::Narrow(right))
    }

    /// Whether a host with a nearly full disk must accept the command, because it frees space.
    pub fn frees_space(&self) -> bool {
        matches!(self, Command::Write(Write { value: None, .. }) | Command::Compact)
    }
}

/// The reply to a [`Command`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The result of a write.
    Written(Written),
    /// The key of a write is not in this range, and nothing has changed.
    WrongRange,
    /// Any other command was applied.
    Done,
}

/// The result of a scan within one range.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// Keys and their values, in the order of the keys.
    pub rows: Vec<(String, String)>,
    /// The key at which the scan continues, unless it is complete.
    pub next: Option<String>,
}

/// The state of a range apart from its rows.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The range's keys. A group that was created, rather than split off, has none at first.
    pub span: Option<Span>,
    /// The size of all keys and values.
    pub bytes: u64,
    /// Whether the range was narrowed since the last [`Command::Compact`].
    pub needs_compaction: bool,
}

/// The rows of a range, while commands are applied.
pub trait Rows {
    /// The value of a key.
    fn get(&self, key: &str) -> Result<Option<String>, StorageError>;

    /// Sets a key, or removes it if `value` is `None`.
    fn set(&mut self, key: &str, value: Option<&str>) -> Result<(), StorageError>;

    /// Removes the rows outside `span`, and returns the sum of their [sizes](row_bytes).
    fn retain(&mut self, span: &Span) -> Result<u64, StorageError>;
}

/// What a row adds to the size of its range.
pub fn row_bytes(key: &str, value: &str) -> u64 {
    (key.len() + value.len()) as u64
}

impl Header {
    /// Whether `key` belongs to this range.
    pub fn owns(&self, key: &str) -> bool {
        self.span.as_ref().is_some_and(|span| span.contains(key))
    }

    /// Applies a command. An error means that the storage has failed.
    pub fn apply(&mut self, rows: &mut dyn Rows, command: Command) -> Result<Reply, StorageError> {
        match command {
            Command::Write(write) if !self.owns(&write.key) => return Ok(Reply::WrongRange),
            Command::Write(write) => return self.write(rows, &write).map(Reply::Written),
            // A claim may be repeated after a split, and must not take the keys back then.
            Command::Claim => self.span = Some(self.span.take().unwrap_or_default()),
            Command::Narrow(kept) => {
                if let Some(span) = &mut self.span {
                    *span = span.intersect(&kept);
                    self.bytes -= rows.retain(span)?;
                    self.needs_compaction = true;
                }
            }
            Command::Compact => self.needs_compaction = false,
        }
        Ok(Reply::Done)
    }

    fn write(&mut self, rows: &mut dyn Rows, write: &Write) -> Result<Written, StorageError> {
        let previous = rows.get(&write.key)?;
        let succeeded = match &write.condition {
            Condition::Always => true,
            Condition::Holds(expected) => *expected == previous,
        };
        if succeeded {
            rows.set(&write.key, write.value.as_deref())?;
            let size = |value: Option<&str>| value.map_or(0, |value| row_bytes(&write.key, value));
            self.bytes = self.bytes + size(write.value.as_deref()) - size(previous.as_deref());
        }
        Ok(Written { succeeded, previous })
    }
}

/// Receives a key and its value, and returns whether it wants the next row.
pub type Visitor<'a> = dyn FnMut(&str, &str) -> bool + 'a;

/// A range with its storage, and the queries on it. An error means that the storage has failed.
pub trait Range: Replicated<Command = Command, Reply = Reply> {
    /// The state apart from the rows.
    fn header(&self) -> &Header;

    /// Shows the rows from the key `start` on to `visitor`, in the order of their keys.
    fn visit(&self, start: &str, visitor: &mut Visitor<'_>) -> Result<(), StorageError>;

    /// Reads at most `limit` rows of `wanted`, as far as they are in this range. Returns `None` if
    /// the first key of `wanted` belongs to another range.
    fn scan(&self, wanted: &Span, limit: usize) -> Result<Option<Page>, StorageError> {
        let Some(span) = self.header().span.as_ref().filter(|span| span.contains(&wanted.start))
        else {
            return Ok(None);
        };
        let next = span.end.clone().filter(|end| wanted.contains(end));
        let (mut page, mut bytes) = (Page { rows: Vec::new(), next }, 0);
        self.visit(&wanted.start, &mut |key, value| {
            if !wanted.contains(key) {
                return false;
            }
            if page.rows.len() == limit || bytes >= PAGE_BYTES_MAX {
                page.next = Some(key.to_owned());
                return false;
            }
            bytes += row_bytes(key, value);
            page.rows.push((key.to_owned(), value.to_owned()));
            true
        })?;
        Ok(Some(page))
    }

    /// The key that divides the range's size most evenly, if the range has two rows.
    fn middle_key(&self) -> Result<Option<String>, StorageError> {
        let (mut middle, mut below) = (None, 0);
        self.visit("", &mut |key, value| {
            if below > 0 {
                key.clone_into(middle.get_or_insert_default());
            }
            below += row_bytes(key, value);
            middle.is_none() || below <= self.header().bytes / 2
        })?;
        Ok(middle)
    }
}
