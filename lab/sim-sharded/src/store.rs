//! The world `sharded`: a key-value store, simulated as a user's service is.

use std::collections::BTreeMap;

use jangada::{Context, StateMachine};
use jangada_shards::{Key, KeyRanges, QueryContext, Shard, Span, Splittable};
use jangada_sim::{Failure, FaultRates, Held, Plan, Scenario};
use serde::{Deserialize, Serialize};

use crate::application::Request;
use crate::simulation::ShardSimulation;

/// The number of keys. It also limits the number of a shard's ranges.
pub(crate) const KEYS: u64 = 24;

/// The label of the random sequence that decides the size of the values.
const VALUES_LABEL: u64 = 0x7368_6172_6402;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Store(BTreeMap<String, String>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Set(String, Option<String>),
    Keep(Span),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Get(String),
    /// The first three values from this key on.
    Scan(String),
}

impl StateMachine for Store {
    type Command = Command;
    /// The previous value.
    type Reply = Option<String>;

    fn apply(&mut self, command: Command, _: &Context) -> Option<String> {
        match command {
            Command::Set(key, Some(value)) => self.0.insert(key, value).as_ref().map(unpadded),
            Command::Set(key, None) => self.0.remove(&key).as_ref().map(unpadded),
            Command::Keep(span) => {
                self.0.retain(|key, _| span.contains(key));
                None
            }
        }
    }

    fn is_essential(command: &Command) -> bool {
        matches!(command, Command::Set(_, None))
    }
}

fn unpadded(value: impl AsRef<str>) -> String {
    value.as_ref().trim_end_matches('.').to_owned()
}

impl Shard for Store {
    type Layout = KeyRanges;
    type Query = Query;
    type Answer = Vec<String>;

    fn query(&self, query: Query, _: &QueryContext) -> Vec<String> {
        match query {
            Query::Get(key) => self.0.get(&key).into_iter().map(unpadded).collect(),
            Query::Scan(key) => {
                self.0.range(key..).take(3).map(|(_, value)| unpadded(value)).collect()
            }
        }
    }
}

impl Splittable for Store {
    fn command_key(command: &Command) -> Option<Key> {
        match command {
            Command::Set(key, _) => Some(key.into()),
            Command::Keep(_) => None,
        }
    }

    fn query_key((Query::Get(key) | Query::Scan(key)): &Query) -> Key {
        key.into()
    }

    fn keep(span: Span) -> Command {
        Command::Keep(span)
    }

    fn bytes(&self) -> u64 {
        self.0.values().map(|value| value.len() as u64).sum()
    }

    fn middle_key(&self) -> Option<Key> {
        self.0.keys().nth((self.0.len() / 2).max(1)).map(Key::from)
    }
}

pub(crate) fn key(number: u64) -> String {
    format!("k{number:02}")
}

/// The store under requests whose values are all different, and have this size.
pub(crate) fn simulation(value_bytes: usize) -> ShardSimulation {
    ShardSimulation::new("sharded", Store::default, move |choices, number| {
        let key = key(choices.below(KEYS));
        match choices.below(10) {
            0..=2 => Request::Query(Query::Get(key)),
            3 => Request::Scan(Query::Scan(key)),
            4 => Request::Propose(Command::Set(key, None)),
            _ => Request::Propose(Command::Set(key, Some(format!("{number:.<value_bytes$}")))),
        }
    })
}

/// The scenario `sharded`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardedScenario;

impl Scenario for ShardedScenario {
    fn name(&self) -> &'static str {
        simulation(0).name()
    }

    fn about(&self) -> &'static str {
        simulation(0).about()
    }

    fn rates(&self, plan: &Plan) -> FaultRates {
        simulation(0).rates(plan)
    }

    fn members(&self, plan: &Plan) -> u64 {
        simulation(0).members(plan)
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        simulation(*plan.seed.choices().apart(VALUES_LABEL).pick(&[20, 20, 700])).run(plan)
    }
}
