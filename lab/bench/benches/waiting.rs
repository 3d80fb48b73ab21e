//! How quickly waiters and timers act, and what idle waiters cost.
//!
//! ```text
//! cargo bench-lab --bench waiting
//! ```
//!
//! Three members run in this process, with their logs in memory. Commands go to the leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use jangada::{ChangedKeys, Context, Handle, LocalCluster, NodeId, StateMachine};
use jangada_bench::measure::{Arguments, Metric, Subject, Suite};
use serde::{Deserialize, Serialize};

const IDLE_WAITERS: u64 = 10_000;
const TIMER_DELAY: Duration = Duration::from_millis(30);

/// The delays of waiters and timers, and the time of a proposal beside waiters on other keys.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    arguments: Arguments,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters {
    counts: BTreeMap<u64, u64>,
    timer: Option<SystemTime>,
}

/// Counts for a key, and replaces the timer.
#[derive(Serialize, Deserialize)]
struct Count {
    key: u64,
    timer: Option<SystemTime>,
}

impl StateMachine for Counters {
    type Command = Count;
    type Reply = u64;

    fn apply(&mut self, Count { key, timer }: Count, _: &Context) -> u64 {
        self.timer = timer;
        let count = self.counts.entry(key).or_default();
        *count += 1;
        *count
    }

    fn next_timer(&self, _: u16) -> Option<(SystemTime, Count)> {
        Some((self.timer?, Count { key: 0, timer: None }))
    }

    fn changed_keys(command: &Count, keys: &mut ChangedKeys) {
        keys.add(&command.key);
    }
}

fn main() {
    let Options { arguments } = Options::parse();
    let mut suite = Suite::new("waiting", &arguments);
    let waiter = Subject::new("from the proposal", |time| measure(time, 0, wake_waiter));
    suite.scenario("a waiter at a follower", vec![waiter]);
    let timer = Subject::new("from its time", |time| measure(time, 0, fire_timer));
    suite.scenario("a timer, seen at a follower", vec![timer]);
    let alone = Subject::new("alone", |time| measure(time, 0, propose));
    let crowded = Subject::new("10,000 waiters", |time| measure(time, IDLE_WAITERS, propose));
    suite.scenario("a proposal", vec![alone, crowded]);
    suite.finish();
}

/// Repeats a step on the leader and a follower, beside this many idle waiters on the leader.
fn measure(
    time: Duration,
    idle: u64,
    step: fn(&Handle<Counters>, &Handle<Counters>) -> Duration,
) -> Vec<Metric> {
    let cluster = LocalCluster::start(3, |_| Counters::default()).expect("the members start");
    let [leader, follower, _] = cluster.handles() else { unreachable!("there are three") };
    while leader.transfer_leadership(Some(NodeId(1))).wait().is_err() {}
    let wait = |key| leader.wait_for_key(&key, move |state| state.counts.get(&key).copied());
    let _waiters: Vec<_> = (1..=idle).map(wait).collect();
    leader.read(|_| ()).wait().expect("it leads");

    let (began, mut times) = (Instant::now(), Vec::new());
    while began.elapsed() < time {
        times.push(step(leader, follower));
    }
    times.sort();
    let at = |percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e3;
    vec![Metric::new("median", "ms", at(50)), Metric::new("p99", "ms", at(99))]
}

fn propose(leader: &Handle<Counters>, _: &Handle<Counters>) -> Duration {
    let began = Instant::now();
    leader.propose(Count { key: 0, timer: None }).wait().expect("it leads");
    began.elapsed()
}

fn wake_waiter(leader: &Handle<Counters>, follower: &Handle<Counters>) -> Duration {
    let count = |state: &Counters| state.counts.get(&0).copied();
    let before = follower.read(count).wait().expect("there is a leader");
    let waiting = follower.wait_for_key(&0, move |state| (count(state) > before).then_some(()));
    follower.read(|_| ()).wait().expect("there is a leader");

    let began = Instant::now();
    drop(leader.propose(Count { key: 0, timer: None }));
    waiting.wait().expect("there is a leader");
    began.elapsed()
}

fn fire_timer(leader: &Handle<Counters>, follower: &Handle<Counters>) -> Duration {
    let due = SystemTime::now() + TIMER_DELAY;
    leader.propose(Count { key: 0, timer: Some(due) }).wait().expect("it leads");
    let fired = follower.wait_for(|state| state.timer.is_none().then_some(()));
    fired.wait().expect("there is a leader");
    due.elapsed().unwrap_or_default()
}
