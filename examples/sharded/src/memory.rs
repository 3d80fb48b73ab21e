//! A range in memory, for the simulator.

use std::collections::BTreeMap;
use std::ops::Bound;

use jangada::{Context, StateMachine, StorageError};
use serde::{Deserialize, Serialize};

use super::range::{Command, Header, Range, Reply, Rows, Span, Visitor, row_bytes};

/// A range whose rows are in a map.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemoryRange {
    /// The state apart from the rows.
    pub header: Header,
    /// The keys and their values.
    pub rows: BTreeMap<String, String>,
}

impl StateMachine for MemoryRange {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command, _: &Context) -> Reply {
        self.header.apply(&mut self.rows, command).expect("a map cannot fail")
    }

    fn is_essential(command: &Command) -> bool {
        command.frees_space()
    }
}

impl Range for MemoryRange {
    fn header(&self) -> &Header {
        &self.header
    }

    fn visit(&self, start: &str, visitor: &mut Visitor<'_>) -> Result<(), StorageError> {
        let mut rows = self.rows.range::<str, _>((Bound::Included(start), Bound::Unbounded));
        rows.all(|(key, value)| visitor(key, value));
        Ok(())
    }
}

impl Rows for BTreeMap<String, String> {
    fn get(&self, key: &str) -> Result<Option<String>, StorageError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn set(&mut self, key: &str, value: Option<&str>) -> Result<(), StorageError> {
        match value {
            Some(value) => self.insert(key.to_owned(), value.to_owned()),
            None => self.remove(key),
        };
        Ok(())
    }

    fn retain(&mut self, span: &Span) -> Result<u64, StorageError> {
        let outside = self.iter().filter(|(key, _)| !span.contains(key));
        let bytes = outside.map(|(key, value)| row_bytes(key, value)).sum();
        BTreeMap::retain(self, |key, _| span.contains(key));
        Ok(bytes)
    }
}
