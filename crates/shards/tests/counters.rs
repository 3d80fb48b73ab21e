//! The guide's state machine that splits.

use std::collections::BTreeMap;

use jangada::{Context, StateMachine};
use jangada_shards::{Key, KeyRanges, QueryContext, Shard, Span, Splittable};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counters(BTreeMap<String, u64>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Add(String, u64),
    Keep(Span),
}

impl StateMachine for Counters {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, command: Command, _: &Context) -> u64 {
        match command {
            Command::Add(key, amount) => {
                let count = self.0.entry(key).or_default();
                *count = count.saturating_add(amount);
                *count
            }
            Command::Keep(span) => {
                self.0.retain(|key, _| span.contains(key));
                0
            }
        }
    }
}

impl Shard for Counters {
    type Layout = KeyRanges;
    type Query = String;
    type Answer = u64;

    fn query(&self, key: String, _: &QueryContext) -> u64 {
        self.0.get(&key).copied().unwrap_or(0)
    }
}

impl Splittable for Counters {
    fn command_key(command: &Command) -> Option<Key> {
        match command {
            Command::Add(key, _) => Some(key.into()),
            Command::Keep(_) => None,
        }
    }

    fn query_key(key: &String) -> Key {
        key.into()
    }

    fn keep(span: Span) -> Command {
        Command::Keep(span)
    }

    fn bytes(&self) -> u64 {
        100 * self.0.len() as u64
    }

    fn middle_key(&self) -> Option<Key> {
        self.0.keys().nth((self.0.len() / 2).max(1)).map(Key::from)
    }
}
