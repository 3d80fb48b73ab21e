//! Instruction counts of the hot paths. Unlike times, they do not depend on the host's load.
//!
//! ```text
//! cargo bench-lab --bench instructions              # fails if a number has risen
//! cargo bench-lab --bench instructions -- --update  # stores the present numbers
//! ```
//!
//! Each path runs under valgrind with two round counts, and the difference removes the start-up
//! cost. `instructions.json` holds the expected counts for one toolchain and target.

mod parts;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use bytes::{Bytes, BytesMut};
use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use jangada::NodeId;
use jangada::raw::{Configuration, Entry};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_kv::{
    COMMAND_VERSION, CommittedCommand, PutFlags, RangeRequest, WriteHandle, encode_put,
};
use jangada_raft::{HardState, Index, LogId, Term};
use jangada_wal::{Batch, Identity, MemoryDisk, Wal};
use parts::leader::Leader;
use serde::{Deserialize, Serialize};

/// Allows for changes in inlining.
const RISE_PERCENT_MAX: f64 = 4.0;
const ROUNDS: u64 = 100;
const BATCH: u64 = 64;
const VALUE_BYTES: usize = 256;
const KEYS: u64 = 1000;

struct HotPath {
    name: &'static str,
    run: fn(u64),
    operations: u64,
}

const PATHS: [HotPath; 7] = [
    HotPath { name: "raft: batch of 64, 3 members", run: |rounds| raft(3, rounds), operations: 1 },
    HotPath { name: "raft: batch of 64, 5 members", run: |rounds| raft(5, rounds), operations: 1 },
    HotPath { name: "entry: make and check", run: entry, operations: BATCH },
    HotPath { name: "wal: append, entry of 256 B", run: append, operations: BATCH },
    HotPath { name: "kv: apply a put of 256 B", run: apply, operations: BATCH },
    HotPath { name: "kv: get", run: get, operations: BATCH },
    HotPath { name: "kv: range of 100 keys", run: range, operations: 1 },
];

/// Counts the instructions of the hot paths and compares them with the stored numbers.
#[derive(Parser)]
struct Options {
    /// Store the numbers instead of comparing them
    #[arg(long)]
    update: bool,
    /// Where the numbers are stored
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json"))]
    file: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Run one path, by its position, for this many rounds: this is what is counted
    #[arg(long, hide = true, num_args = 2, value_names = ["PLACE", "ROUNDS"])]
    run: Option<Vec<u64>>,
    /// Cargo passes this to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Expected {
    toolchain: String,
    target: String,
    /// Instructions per operation, by path.
    instructions: BTreeMap<String, u64>,
}

type Failure = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let options = Options::parse();
    if let Some([place, rounds]) = options.run.as_deref() {
        let place = usize::try_from(*place).expect("a place among the paths");
        (PATHS[place].run)(*rounds);
        return ExitCode::SUCCESS;
    }
    match count(&options) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all counts are within the limit.
fn count(options: &Options) -> Result<bool, Failure> {
    let mut counted = Expected {
        toolchain: toolchain()?,
        target: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        instructions: BTreeMap::new(),
    };
    for (place, HotPath { name, operations, .. }) in PATHS.iter().enumerate() {
        let (few, many) = (instructions(place, ROUNDS)?, instructions(place, 3 * ROUNDS)?);
        let each = (many - few) / (2 * ROUNDS * operations);
        counted.instructions.insert((*name).to_owned(), each);
    }
    if options.json {
        println!("{}", serde_json::to_string_pretty(&counted)?);
    }
    if options.update {
        std::fs::write(&options.file, serde_json::to_string_pretty(&counted)? + "\n")?;
        println!("{} has the counts of now", options.file.display());
        return Ok(true);
    }
    compare(&expected(&options.file)?, &counted, options.json)
}

fn expected(file: &Path) -> Result<Expected, Failure> {
    let text = std::fs::read_to_string(file)
        .map_err(|error| format!("{}: {error}; write it with --update", file.display()))?;
    Ok(serde_json::from_str(&text)?)
}

/// Returns whether all counts are within the limit.
fn compare(expected: &Expected, counted: &Expected, quiet: bool) -> Result<bool, Failure> {
    let of_the_file = (&expected.toolchain, &expected.target);
    let of_now = (&counted.toolchain, &counted.target);
    if of_the_file != of_now {
        let other = format!(
            "the counts belong to {} on {}, this is {} on {}: store new ones with --update",
            of_the_file.0, of_the_file.1, of_now.0, of_now.1
        );
        return Err(other.into());
    }
    let mut table = Table::new();
    table.load_style(presets::ASCII_BORDERS_ONLY_CONDENSED);
    table.set_header(["path", "instructions", "expected", "change"]);
    let mut risen = Vec::new();
    for (name, count) in &counted.instructions {
        let Some(before) = expected.instructions.get(name) else {
            return Err(format!("nothing is written down of \"{name}\": use --update").into());
        };
        let percent = (*count as f64 / *before as f64 - 1.0) * 100.0;
        let change = format!("{percent:+.1} %");
        table.add_row([name, &count.to_string(), &before.to_string(), &change]);
        if percent > RISE_PERCENT_MAX {
            risen.push(format!("{name} takes {change} instructions"));
        }
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    if !quiet {
        println!("{table}\nInstructions for each operation; {}.", counted.toolchain);
    }
    for risen in &risen {
        eprintln!(
            "{risen}: more than {RISE_PERCENT_MAX} % are too many; if they must be, --update"
        );
    }
    Ok(risen.is_empty())
}

fn toolchain() -> Result<String, Failure> {
    let output = Command::new("rustc").arg("--version").output()?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.split(' ').take(2).collect::<Vec<_>>().join(" "))
}

fn instructions(place: usize, rounds: u64) -> Result<u64, Failure> {
    let output = Command::new("valgrind")
        .args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"])
        .arg(std::env::current_exe()?)
        .args(["--run", &place.to_string(), &rounds.to_string()])
        // Makes every x86-64 processor copy memory in the same way.
        .env("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-AVX2,-AVX512F,-ERMS,-FSRM")
        .output()
        .map_err(|error| format!("valgrind: {error}; it is a package of that name"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    let refs = text.lines().find_map(|line| {
        let (label, count) = line.split_once("refs:")?;
        label.trim_end().ends_with('I').then(|| count.trim().replace(',', ""))
    });
    match refs {
        Some(refs) if output.status.success() => Ok(refs.parse()?),
        _ => Err(format!("valgrind counted nothing:\n{text}").into()),
    }
}

fn raft(members: u64, rounds: u64) {
    let mut leader = Leader::elected(members);
    for _ in 0..rounds {
        leader.replicate(BATCH, BATCH * 320);
    }
}

fn frame(index: u64) -> Entry {
    let mut buffer = EntryBuilder::buffer(VALUE_BYTES);
    buffer.resize(buffer.len() + VALUE_BYTES, 7);
    let proposal_id = ProposalId { boot_id: 1, sequence: index };
    let log_id = LogId { index: Index(index), term: Term(1) };
    EntryBuilder::new(buffer, EntryType::Command, 1, 0, proposal_id).stamp(log_id, 0)
}

fn entry(rounds: u64) {
    for index in 1..=rounds * BATCH {
        let mut bytes = Bytes::copy_from_slice(black_box(frame(index)).bytes());
        black_box(Entry::decode(&mut bytes).expect("what was made is whole"));
    }
}

fn append(rounds: u64) {
    let options = jangada_wal::Options { seed: Some(1), ..jangada_wal::Options::default() };
    let identity = Identity { member: 1, incarnation: 1, ..Identity::default() };
    let configuration = Configuration::of_voters([NodeId(1)]);
    let (mut wal, _) = Wal::create(MemoryDisk::new(), options, identity, configuration)
        .expect("a log in an empty folder");
    let hard_state = HardState { term: Term(1), vote: Some(NodeId(1)) };
    for round in 0..rounds {
        let after = Index(round * BATCH);
        let entries: Vec<Entry> = (1..=BATCH).map(|at| frame(after.0 + at)).collect();
        let batch = Batch { hard_state, metadata: None, after, entries: &entries };
        wal.append(&batch).expect("memory does not fail");
    }
}

fn key(number: u64) -> String {
    format!("/registry/pods/default/{:06}", number % KEYS)
}

fn put(machine: &mut WriteHandle, round: u64) {
    let first = round * BATCH + 1;
    let payloads: Vec<Bytes> = (first..first + BATCH)
        .map(|index| {
            let mut payload = BytesMut::new();
            let key = key(index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20);
            let value = [7; VALUE_BYTES];
            encode_put(&mut payload, key.as_bytes(), &value, 0, PutFlags::default());
            payload.freeze()
        })
        .collect();
    let entries = payloads.iter().zip(first..).map(|(payload, index)| CommittedCommand {
        index,
        term: 1,
        time_ms: 0,
        version: COMMAND_VERSION,
        payload,
    });
    black_box(machine.apply(entries).expect("puts are commands"));
    machine.end_batch(first + BATCH - 1, Bytes::new());
    machine.log_durable(first + BATCH - 1);
}

fn machine() -> WriteHandle {
    WriteHandle::open(None, jangada_kv::Options::default()).expect("memory does not fail")
}

fn apply(rounds: u64) {
    let mut machine = machine();
    (0..rounds).for_each(|round| put(&mut machine, round));
}

fn filled() -> WriteHandle {
    let mut machine = machine();
    (0..4 * KEYS / BATCH).for_each(|round| put(&mut machine, round));
    machine
}

fn get(rounds: u64) {
    let machine = filled();
    let reader = machine.reader();
    for number in 0..rounds * BATCH {
        let range = RangeRequest { key: key(number * 7).into(), ..RangeRequest::default() };
        let found = reader.with_latest(&range, |_, row| row.is_some());
        assert_eq!(found, Some(true), "a key can be read");
    }
}

fn range(rounds: u64) {
    let machine = filled();
    let reader = machine.reader();
    for number in 0..rounds {
        let (key, range_end) = (key(number * 7).into(), Bytes::from_static(b"\0"));
        let range = RangeRequest { key, range_end, limit: 100, ..RangeRequest::default() };
        black_box(reader.range(&range).1.expect("keys can be read"));
    }
}
