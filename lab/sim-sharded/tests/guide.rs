//! Runs the code of `docs/library/shards.md`, and shows that the simulation finds planted bugs.

#[path = "../../../crates/shards/tests/counters.rs"]
mod counters;
#[path = "../../../crates/shards/examples/tenants/stock.rs"]
mod stock;

use jangada::{Context, StateMachine};
use jangada_shards::{Key, KeyRanges, QueryContext, Shard, Span, Splittable};
use jangada_sim::Scenario;
use jangada_sim_sharded::{Choices, Plan, Request, ShardSimulation};
use serde::{Deserialize, Serialize};

use counters::{Command, Counters};
use stock::{Add, Stock};

fn any_request(choices: &mut Choices, _number: u64) -> Request<Command, String> {
    let key = format!("key-{}", choices.below(30));
    match choices.below(3) {
        0 => Request::Query(key),
        _ => Request::Propose(Command::Add(key, choices.below(10))),
    }
}

#[test]
fn counters_survive_splits_and_faults() {
    ShardSimulation::new("counters", Counters::default, any_request).test();
}

#[test]
fn tenants_survive_faults_and_are_never_split() {
    let simulation = ShardSimulation::new("tenants", Stock::default, |choices, _| {
        let item = format!("item-{}", choices.below(5));
        Request::Propose(Add { item, amount: choices.below(9) as i64 - 4 })
    });
    let counts = simulation.seeds(0..1).try_test().unwrap_or_else(|failure| panic!("{failure}"));
    let has = |what| counts.keys().any(|[_, own, _]| *own == what);
    assert!(has("moves") && !has("splits"), "{counts:?}");
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Bug {
    DropsTheBorder,
    KeepsEverything,
    CountsAcrossKeys,
}

#[derive(Clone, Serialize, Deserialize)]
struct Faulty {
    bug: Bug,
    counters: Counters,
    commands: u64,
}

impl StateMachine for Faulty {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, mut command: Command, context: &Context) -> u64 {
        match (&mut command, self.bug) {
            (Command::Keep(span), Bug::DropsTheBorder) => span.start.0.push(0),
            (Command::Keep(span), Bug::KeepsEverything) => *span = Span::default(),
            (Command::Add(..), Bug::CountsAcrossKeys) => self.commands += 1,
            _ => {}
        }
        self.counters.apply(command, context) + self.commands
    }
}

impl Shard for Faulty {
    type Layout = KeyRanges;
    type Query = String;
    type Answer = u64;

    fn query(&self, key: String, context: &QueryContext) -> u64 {
        self.counters.query(key, context)
    }
}

impl Splittable for Faulty {
    fn command_key(command: &Command) -> Option<Key> {
        Counters::command_key(command)
    }

    fn query_key(key: &String) -> Key {
        key.into()
    }

    fn keep(span: Span) -> Command {
        Command::Keep(span)
    }

    fn bytes(&self) -> u64 {
        self.counters.bytes()
    }

    fn middle_key(&self) -> Option<Key> {
        self.counters.middle_key()
    }
}

fn with(bug: Bug) -> ShardSimulation {
    let machine = move || Faulty { bug, counters: Counters::default(), commands: 0 };
    ShardSimulation::new("faulty", machine, any_request)
}

#[test]
fn bugs_of_a_split_are_found_without_a_check_alone_and_in_a_cluster() {
    for bug in [Bug::DropsTheBorder, Bug::CountsAcrossKeys] {
        let alone = with(bug).try_test().expect_err("it has a bug").reason;
        println!("{alone}");
        assert!(alone.contains("after a split at \"key-"), "{alone}");
        let in_cluster = with(bug).run(&Plan::default()).expect_err("it has a bug").invariant;
        assert!(in_cluster.contains("unsplit state"), "{in_cluster}");
    }
    let failure = with(Bug::KeepsEverything).try_test().expect_err("it has a bug");
    assert!(failure.invariant.contains("both halves smaller"), "{failure}");
}

#[test]
fn the_guide_shows_only_code_that_is_compiled() {
    // The formatter may break lines differently, and add commas when it does.
    let bare = |code: &str| {
        code.replace("pub(crate)", "")
            .replace("use stock::{Add, Stock};", "")
            .replace([' ', '\n', ','], "")
    };
    let compiled = bare(concat!(
        include_str!("guide.rs"),
        include_str!("../../../crates/shards/examples/tenants/stock.rs"),
        include_str!("../../../crates/shards/examples/tenants/main.rs"),
        include_str!("../../../crates/shards/tests/counters.rs"),
        include_str!("../../../crates/shards/tests/jobs.rs"),
        include_str!("../../../crates/shards/tests/main.rs"),
        include_str!("../../../crates/shards/tests/port.rs"),
    ));
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/shards.md");
    let page = std::fs::read_to_string(page).expect("the page exists");
    let blocks = page.split("```rust").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<_> = blocks.collect();
    assert_eq!(blocks.len(), 7);
    for block in blocks {
        assert!(compiled.contains(&bare(block)), "the page has changed; copy it again:{block}");
    }
}
