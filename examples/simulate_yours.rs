//! Tests your own state machine in a simulated world with every kind of fault.
//!
//! `cargo run --release --manifest-path lab/sim/Cargo.toml --example simulate_yours` finds the bug
//! in this one and shrinks the run. With `-- mended`, every seed passes.
//!
//! In your own package, add `jangada-sim` to `dev-dependencies` and call [`Simulation::test`].

use std::collections::BTreeSet;

use jangada::{Context, StateMachine};
use jangada_sim::Simulation;
use serde::{Deserialize, Serialize};

/// Counts deposits. A retried deposit has the same number, and must count only once.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Account {
    balance: usize,
    seen: BTreeSet<u64>,
    remembers_all: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Deposit(u64);

impl StateMachine for Account {
    type Command = Deposit;
    type Reply = usize;

    fn apply(&mut self, Deposit(number): Deposit, _: &Context) -> usize {
        self.balance += usize::from(self.seen.insert(number));
        // The bug: to keep the set small, the account forgets all but the newest number. That is
        // enough for one client, but only until another client's deposit comes in between.
        self.seen.retain(|seen| self.remembers_all || *seen == number);
        self.balance
    }
}

/// The state machine, the commands of its clients, and what must hold.
fn simulation(remembers_all: bool) -> Simulation<Account> {
    let account = move || Account { remembers_all, ..Account::default() };
    Simulation::new("account", account, |_, number| Deposit(number))
        .retrying()
        .check("each deposit counts once", |account, sent| match account.balance {
            balance if balance == sent.len() => Ok(()),
            balance => Err(format!("the balance is {balance} after {} deposits", sent.len())),
        })
        .seeds(0..24)
}

fn main() {
    simulation(std::env::args().any(|word| word == "mended")).test();
}

#[test]
fn the_bug_is_found_and_reported_with_a_timeline() {
    let report = simulation(false).try_test().expect_err("the bug is found").to_string();
    for part in ["each deposit counts once", "it retries", "Deposit(", "JANGADA_SIM_SEED="] {
        assert!(report.contains(part), "{part:?} is missing in:\n{report}");
    }
}

#[test]
fn without_the_bug_the_same_seeds_hold() {
    simulation(true).test();
}
