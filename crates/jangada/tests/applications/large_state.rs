//! A large state in memory is saved, sent to a new member and loaded, while writes go on.
//!
//! Each member is a process of its own, so that its peak memory can be measured: the test runs its
//! own binary again. `JANGADA_STATE_MEGABYTES` sets the size.

use std::collections::BTreeMap;
use std::env;
use std::io::Read;
use std::process::{self, Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use jangada::{Config, ConfigBuilder, Context, Handle, MemberRole, Node, NodeId, StateMachine};
use nix::sys::resource::{UsageWho, getrusage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::applications::machines::until;

const NAME: &str = "applications::large_state::nightly::a_large_state_is_saved_sent_and_loaded_without_a_second_copy";

const VALUE_BYTES: u64 = 4000;

/// The writes replace the values of the keys below this one.
const HOT_KEYS: u64 = 1000;

/// What a process needs whatever its state, and may use if that is more than a tenth of the state.
const FIXED_BYTES: u64 = 100_000_000;

/// Only ends a run that hangs.
const HANG: Duration = Duration::from_secs(3600);

/// How many values this process has serialised, and how many writes succeeded meanwhile.
static SERIALISED: AtomicU64 = AtomicU64::new(0);
static WRITES_DURING_SAVE: AtomicU64 = AtomicU64::new(0);

/// A string that the clones of a table share.
#[derive(Clone)]
struct Value(Arc<str>);

impl Value {
    fn of(number: u64) -> Value {
        Value(format!("{number:020}").repeat(VALUE_BYTES as usize / 20).into())
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // On a fast disk, a small state could be saved between two writes.
        if SERIALISED.fetch_add(1, SeqCst) == 0 {
            until("a write", || (WRITES_DURING_SAVE.load(SeqCst) > 0).then_some(()));
        }
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        String::deserialize(deserializer).map(|text| Value(text.into()))
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    rows: BTreeMap<u64, Value>,
    is_complete: bool,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Generates values, so that the state need not pass through the log.
    Fill(std::ops::Range<u64>),
    Put(u64, String),
    Complete,
}

impl StateMachine for Table {
    type Command = Command;
    type Reply = ();

    const READ_BACK_BYTES_MAX: u64 = 32 << 20;
    const COMPARES_STATES: bool = false;

    fn apply(&mut self, command: Command, _: &Context) {
        match command {
            Command::Fill(keys) => self.rows.extend(keys.map(|key| (key, Value::of(key)))),
            Command::Put(key, text) => drop(self.rows.insert(key, Value(text.into()))),
            Command::Complete => self.is_complete = true,
        }
    }
}

fn variable(name: &str) -> String {
    env::var(name).expect("the first process has set it")
}

fn keys() -> u64 {
    let megabytes = env::var("JANGADA_STATE_MEGABYTES").map_or(Ok(200), |text| text.parse::<u64>());
    (megabytes.expect("a number of megabytes") * 1_000_000 / VALUE_BYTES).max(HOT_KEYS)
}

/// Kills the process if the test fails.
struct Member(Child);

impl Member {
    fn has_succeeded(&mut self) -> Option<bool> {
        self.0.try_wait().expect("it is a child").map(|status| status.success())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The first save is due after a megabyte of writes, and so only once the table is filled.
fn builder(id: u64) -> ConfigBuilder {
    Config::builder(NodeId(id), variable("JANGADA_STATE_DIRECTORY"))
        .request_timeout(HANG)
        .snapshot_after_bytes(1 << 20)
        .retained_log_bytes(0)
        .advanced(|raw| {
            raw.log_options.segment_bytes_min = 256 << 10;
            raw.log_options.segment_bytes_max = 256 << 10;
        })
}

fn run_sender() {
    let config = builder(1).members([(NodeId(1), variable("JANGADA_STATE_SENDER"))]);
    let node = Node::start(config.build().unwrap(), Table::default()).wait().unwrap();
    let (handle, keys) = (node.handle(), keys());
    for first in (0..keys).step_by(1000) {
        handle.propose(Command::Fill(first..keys.min(first + 1000))).wait().unwrap();
    }
    let term = handle.status().term;

    let mut writer = Writer { handle, count: 0, slowest: Duration::ZERO };
    let is_saving = || (1..keys).contains(&SERIALISED.load(SeqCst));
    while handle.status().purged.0 == 0 {
        WRITES_DURING_SAVE.fetch_add(writer.write_while(is_saving), SeqCst);
    }
    let (during_save, slowest) = (WRITES_DURING_SAVE.load(SeqCst), writer.slowest);
    println!("sender: {during_save} writes during the save; the slowest took {slowest:.1?}");

    let added = handle.add_member(NodeId(2), variable("JANGADA_STATE_RECEIVER"));
    let is_sending = || handle.raw().status().snapshots_by_peer.values().any(|peer| peer.sending);
    let mut during_transfer = 0;
    writer.slowest = Duration::ZERO;
    while handle.status().snapshots_sent == 0 {
        during_transfer += writer.write_while(is_sending);
    }
    let slowest = writer.slowest;
    println!(
        "sender: {during_transfer} writes during the transfer; the slowest took {slowest:.1?}"
    );
    assert!(during_save > 0 && during_transfer > 0);
    assert_eq!(handle.status().term, term, "the leader was not deposed");

    added.wait().unwrap();
    assert!(handle.members().iter().all(|member| member.role == MemberRole::Voter));
    handle.propose(Command::Complete).wait().unwrap();
    check_peak_memory("sender");
    // The receiver's reads need this member until the first process closes the pipe.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

/// Writes one value after the other. Every write must succeed.
struct Writer<'a> {
    handle: &'a Handle<Table>,
    count: u64,
    slowest: Duration,
}

impl Writer<'_> {
    /// Writes once. Returns 1 if the condition held both before and after that, and otherwise 0.
    fn write_while(&mut self, holds: impl Fn() -> bool) -> u64 {
        std::thread::sleep(Duration::from_millis(2));
        self.count += 1;
        let put = Command::Put(self.count % HOT_KEYS, Value::of(self.count).0.to_string());
        let (held, began) = (holds(), Instant::now());
        self.handle.propose(put).wait().unwrap();
        self.slowest = self.slowest.max(began.elapsed());
        u64::from(held && holds())
    }
}

fn run_receiver() {
    let config = builder(2).address(variable("JANGADA_STATE_RECEIVER"));
    let config = config.join(variable("JANGADA_STATE_SENDER")).build().unwrap();
    let node = Node::start(config, Table::default()).wait().unwrap();
    while node.handle().read(|table| table.is_complete).wait() != Ok(true) {
        std::thread::sleep(Duration::from_millis(100));
    }
    let check = |table: &Table| {
        let is_intact = |(key, value): (&u64, &Value)| value.0 == Value::of(*key).0;
        (table.rows.len() as u64, table.rows.range(HOT_KEYS..).all(is_intact))
    };
    assert_eq!(node.handle().read(check).wait(), Ok((keys(), true)));
    assert_eq!(node.handle().status().snapshots_installed, 1);
    check_peak_memory("receiver");
}

/// Compares the peak resident memory of this process with the bytes of the state's values.
fn check_peak_memory(role: &str) {
    // macOS counts in bytes, and Linux in KiB.
    let unit_bytes = if cfg!(target_os = "macos") { 1 } else { 1024 };
    let peak = getrusage(UsageWho::RUSAGE_SELF).unwrap().max_rss() as u64 * unit_bytes;
    let state = keys() * VALUE_BYTES;
    let (peak_mb, state_mb, ratio) =
        (peak / 1_000_000, state / 1_000_000, peak as f64 / state as f64);
    println!("{role}: peak memory {peak_mb} MB for a state of {state_mb} MB ({ratio:.3} times)");
    assert!(peak <= state + FIXED_BYTES.max(state / 10), "the {role} has used too much memory");
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "starts processes and measures their memory; .ci/nightly runs it with 3 GB"]
    fn a_large_state_is_saved_sent_and_loaded_without_a_second_copy() {
        match env::var("JANGADA_STATE_ROLE").as_deref() {
            Ok("sender") => return run_sender(),
            Ok("receiver") => return run_receiver(),
            _ => {}
        }
        let folder = tempfile::tempdir().unwrap();
        let addresses = [(); 2].map(|()| crate::journals::free_address());
        let [mut sender, mut receiver] = ["sender", "receiver"].map(|role| {
            let mut command = process::Command::new(env::current_exe().unwrap());
            command.args([NAME, "--exact", "--ignored", "--nocapture"]).stdin(Stdio::piped());
            command.env("JANGADA_STATE_ROLE", role);
            command.env("JANGADA_STATE_DIRECTORY", folder.path().join(role));
            command.env("JANGADA_STATE_SENDER", &addresses[0]);
            command.env("JANGADA_STATE_RECEIVER", &addresses[1]);
            Member(command.spawn().unwrap())
        });
        let deadline = Instant::now() + HANG;
        while receiver.has_succeeded().is_none() {
            assert_eq!(sender.has_succeeded(), None, "the sender has ended early");
            assert!(Instant::now() < deadline, "the members hang");
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(receiver.has_succeeded(), Some(true), "the receiver has failed");
        drop(sender.0.stdin.take());
        assert!(until("the sender's end", || sender.has_succeeded()), "the sender has failed");
    }
}
