//! The state of one tenant: how much of each item it has in stock.

use std::collections::BTreeMap;

use jangada::{Context, StateMachine};
use jangada_shards::{QueryContext, Shard, SingleRange};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Stock(BTreeMap<String, u64>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Add {
    pub(crate) item: String,
    pub(crate) amount: i64,
}

impl StateMachine for Stock {
    type Command = Add;
    /// The new count, or `None` if there is too little to take.
    type Reply = Option<u64>;

    fn apply(&mut self, Add { item, amount }: Add, _: &Context) -> Option<u64> {
        let count = self.0.get(&item).unwrap_or(&0).checked_add_signed(amount)?;
        self.0.insert(item, count);
        Some(count)
    }
}

impl Shard for Stock {
    type Layout = SingleRange;
    type Query = String;
    type Answer = u64;

    fn query(&self, item: String, _: &QueryContext) -> u64 {
        self.0.get(&item).copied().unwrap_or(0)
    }
}
