//! Plants the usual bugs in an application's state machine. The simulator must find each, and
//! describe it in the application's own words.

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "these are the bugs")]

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use jangada::StorageError;
use jangada::raw::{
    ApplyResult, Durable, DurableStateMachine, Entry, SnapshotError, SnapshotSupport, StateMachine,
};
use jangada_sim::{
    Choices, Fault, FaultPlan, Found, Plan, Scenario, Simulated, Simulation, SweepOptions, explore,
    open_durable,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    HashOrder,
    WallClock,
    Random,
    FieldNotSaved,
    Panic,
    /// Strikes too late for the checks of the state machine alone.
    LateRandom,
    MarkNotStored,
    MarkStoredApart,
}

/// A queue of tickets for each of 256 desks. A command names a desk.
struct Desks {
    bug: Bug,
    /// The last ticket of each desk, and when it was issued.
    tickets: BTreeMap<u8, (u64, u64)>,
    issued: u64,
}

impl Desks {
    fn new(bug: Bug) -> Desks {
        Desks { bug, tickets: BTreeMap::new(), issued: 0 }
    }

    /// The digest is constant, so that only the simulator's own comparisons can find a bug.
    fn issue(&mut self, command: &Entry) -> ApplyResult<u64> {
        let desk = command.payload()[0];
        assert!(self.bug != Bug::Panic || desk < 250, "there is no such desk");
        self.issued += 1;
        let time = match self.bug {
            Bug::WallClock => SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs(),
            Bug::Random => fastrand::u64(..),
            Bug::LateRandom if self.issued >= 210 => fastrand::u64(..),
            _ => command.header().time_ms / 1000,
        };
        self.tickets.insert(desk, (self.issued, time));
        if self.tickets.len() > 64 {
            let closed = match self.bug {
                Bug::HashOrder => self.tickets.iter().collect::<HashMap<_, _>>().into_keys().next(),
                _ => self.tickets.keys().next(),
            };
            let closed = *closed.expect("there are desks");
            self.tickets.remove(&closed);
        }
        ApplyResult { reply: self.issued, digest: 0 }
    }

    fn encode(&self) -> Vec<u8> {
        let issued = if self.bug == Bug::FieldNotSaved { 0 } else { self.issued };
        let tickets = self.tickets.iter().flat_map(|(desk, it)| [u64::from(*desk), it.0, it.1]);
        [issued].into_iter().chain(tickets).flat_map(u64::to_le_bytes).collect()
    }

    fn decode(&mut self, bytes: &[u8]) {
        let words: Vec<_> = bytes.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).collect();
        self.issued = words[0];
        self.tickets = words[1..].chunks(3).map(|it| (it[0] as u8, (it[1], it[2]))).collect();
    }
}

impl StateMachine for Desks {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        results.extend(commands.iter().map(|command| self.issue(command)));
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(self.encode());
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        self.decode(state);
        Ok(())
    }
}

/// The same in a file, which holds the length of the mark, the mark and the desks.
struct DesksOnDisk {
    desks: Desks,
    file: PathBuf,
    mark: Vec<u8>,
}

impl DesksOnDisk {
    fn open(bug: Bug, directory: &Path) -> DesksOnDisk {
        let (mut desks, file, mut mark) = (Desks::new(bug), directory.join("desks"), Vec::new());
        if let Ok(bytes) = fs::read(&file) {
            let (length, rest) = bytes.split_first_chunk().expect("the file is whole");
            let (stored, state) = rest.split_at(usize::from_le_bytes(*length));
            desks.decode(state);
            mark = stored.to_vec();
        }
        DesksOnDisk { desks, file, mark }
    }

    fn write(&self, file: &Path) -> Result<(), StorageError> {
        let length = self.mark.len().to_le_bytes();
        let bytes = [&length[..], &self.mark, &self.desks.encode()].concat();
        // Some file systems sync a file that is truncated and rewritten.
        let _ = fs::remove_file(file);
        Ok(fs::write(file, bytes)?)
    }
}

impl DurableStateMachine for DesksOnDisk {
    type Reply = u64;

    const CHECKSUM_INTERVAL: u64 = 50;

    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(Some(self.mark.clone()).filter(|mark| !mark.is_empty()))
    }

    fn begin(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<u64>, StorageError> {
        let result = self.desks.issue(command);
        if self.desks.bug == Bug::MarkStoredApart {
            self.write(&self.file)?;
        }
        Ok(result)
    }

    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError> {
        if self.desks.bug != Bug::MarkNotStored {
            self.mark = mark.to_vec();
        }
        self.write(&self.file)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError> {
        self.write(&into.join("desks"))
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        let add = |sum: u64, byte: u8| sum.wrapping_mul(257).wrapping_add(byte.into());
        Ok(Some(self.desks.encode().into_iter().fold(0, add)))
    }
}

fn command(choices: &mut Choices, _: u64) -> Vec<u8> {
    // The padding fills the logs, so that members need snapshots.
    vec![choices.below(256) as u8; 1_000]
}

fn words(command: &[u8]) -> String {
    format!("a ticket for desk {}", command[0])
}

fn in_memory(bug: Bug) -> Simulation<Desks> {
    Simulation::new("desks", move || Desks::new(bug), command).describe(words)
}

fn on_disk(bug: Bug) -> Simulation<Durable<Simulated<DesksOnDisk>>> {
    let open = move |directory: &Path| Ok(DesksOnDisk::open(bug, directory));
    Simulation::durable("desks", move |disk, _| open_durable(disk, open), command).describe(words)
}

fn explored(simulation: &dyn Scenario) -> Result<jangada_sim::run::sweep::Progress, Box<Found>> {
    let faults = FaultPlan { given: vec![(Fault::ProcessKilled, 30_000)], ..FaultPlan::all() };
    let plan = Plan { faults, ..Plan::default() };
    let seeds_max = std::env::var("JANGADA_SIM_SEEDS").map_or(24, |it| it.parse().expect("seeds"));
    explore(&SweepOptions { plan, worlds: vec![simulation], seeds_max, threads: 1 })
}

#[track_caller]
fn check(simulation: &dyn Scenario, expected: &[&str]) {
    let found = explored(simulation).expect_err("the bug is found");
    let reason = &found.first.failure.reason;
    println!("{reason}");
    for part in expected {
        assert!(reason.contains(part), "{part:?} is missing in:\n{found}");
    }
}

const COMMAND: &str = "(a ticket for desk ";

#[test]
fn the_order_of_a_hash_map_is_found() {
    check(&in_memory(Bug::HashOrder), &[COMMAND, "states of these two differ", "hash map"]);
}

#[test]
fn a_wall_clock_in_seconds_is_found() {
    check(&in_memory(Bug::WallClock), &[COMMAND, "Look for a clock"]);
}

#[test]
fn random_numbers_are_found() {
    check(&on_disk(Bug::Random), &["after #1 (a ticket for desk ", "random numbers"]);
}

#[test]
fn a_field_that_is_not_saved_is_found() {
    let expected = [COMMAND, "restored from a snapshot: 1 ", "covers every field"];
    check(&in_memory(Bug::FieldNotSaved), &expected);
}

#[test]
fn a_commit_without_its_mark_is_found() {
    check(&on_disk(Bug::MarkNotStored), &["store the mark in the same transaction"]);
}

#[test]
fn effects_that_are_stored_before_their_mark_are_found() {
    check(&on_disk(Bug::MarkStoredApart), &["restarted with the mark of #", "one transaction"]);
}

#[test]
fn a_panic_is_reported_with_its_command() {
    let expected = ["panics while it applies", "(a ticket for desk 25", "there is no such desk"];
    check(&in_memory(Bug::Panic), &expected);
}

#[test]
fn members_whose_states_differ_late_are_found() {
    let simulation = in_memory(Bug::LateRandom);
    let plan = Plan { faults: FaultPlan::none(), ..Plan::default() };
    let reason = simulation.run(&plan).expect_err("the bug is found").reason;
    println!("{reason}");
    assert!(reason.contains(COMMAND) && reason.contains("differ:\n  member "), "{reason}");
}

#[test]
fn without_a_bug_all_seeds_hold() {
    let simulations: [&dyn Scenario; 2] = [&in_memory(Bug::None), &on_disk(Bug::None)];
    for simulation in simulations {
        let held = explored(simulation).unwrap_or_else(|found| panic!("{found}"));
        println!(
            "{} seeds, {} requests, {} snapshots",
            held.seeds, held.requests, held.operator_actions.snapshots
        );
        assert!(held.operator_actions.snapshots > 0, "no member has needed a snapshot");
    }
}
