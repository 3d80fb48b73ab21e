//! The log's entries, bytes and syncs per second.
//!
//! ```text
//! cargo bench-lab --bench log -- [--dir DIRECTORY]
//! ```
//!
//! The baseline overwrites a file and calls fdatasync. The growing file shows a log without
//! preallocation.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use clap::Parser;
use jangada::NodeId;
use jangada::driver::{Log, LogBatch, LogPurge};
use jangada::raw::{Configuration, Entry};
use jangada_bench::measure::{Arguments, Metric, Subject, Suite};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_raft::{HardState, Index, LogId, Term, WriteNumber};
use jangada_wal::{FileDisk, Identity, Preallocation, Prepared, Wal};

const PAYLOAD_BYTES: usize = 256;
const SECTOR: usize = 512;
const FILE_BYTES: usize = 64 << 20;
const TRAILING_BYTES: u64 = 128 << 20;
/// About as rarely as the member purges.
const PURGE_BATCHES: u64 = 1024;
const WARM_UP_BYTES: u64 = 160 << 20;

/// Entries, bytes and syncs per second that the log makes durable.
#[derive(Parser)]
struct Options {
    /// Where the files are: on the disk to measure
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    #[command(flatten)]
    arguments: Arguments,
}

fn main() -> io::Result<()> {
    let Options { dir, arguments } = Options::parse();
    std::fs::create_dir_all(&dir)?;
    let mut suite = Suite::new("log", &arguments);
    for frames in [1, 16, 64, 256] {
        let scenario = format!("batches of {frames}");
        if !suite.wants(&scenario) {
            continue;
        }
        let folder = tempfile::tempdir_in(&dir)?;
        let mut driven = Driven::open(&folder.path().join("log"), frames);
        let mut baseline = Bare::over(&folder.path().join("baseline"), driven.batch_bytes())?;
        let mut growing = Bare::growing(&folder.path().join("growing"), driven.batch_bytes())?;
        driven.warm_up();
        let subjects = vec![
            Subject::new("jangada-wal", |time| driven.run(time)),
            Subject::new("baseline: write + fdatasync", |time| baseline.run(time, frames)),
            Subject::new("growing file + fdatasync", |time| growing.run(time, frames)),
        ];
        suite.scenario(&scenario, subjects);
    }
    suite.finish();
    Ok(())
}

#[derive(Default)]
struct Sum {
    syncs: u64,
    bytes: u64,
    time: Duration,
}

impl Sum {
    fn metrics(&self, frames: usize) -> Vec<Metric> {
        let seconds = self.time.as_secs_f64();
        let syncs = self.syncs as f64 / seconds;
        vec![
            Metric::new("syncs", "/s", syncs),
            Metric::new("frames", "/s", syncs * frames as f64),
            Metric::new("bytes", "/s", self.bytes as f64 / seconds),
        ]
    }
}

struct Driven {
    wal: Wal<FileDisk>,
    preallocations: Option<mpsc::Sender<Preallocation>>,
    prepared: mpsc::Receiver<Prepared>,
    preparing: bool,
    background: Option<JoinHandle<()>>,
    configuration: Configuration,
    frames: usize,
    last: LogId,
    batches: u64,
}

impl Driven {
    fn open(folder: &Path, frames: usize) -> Driven {
        let disk = FileDisk::open(folder).expect("a new folder");
        let configuration = Configuration::of_voters([NodeId(1)]);
        let identity = Identity { member: 1, ..Identity::default() };
        let options = jangada_wal::Options::default();
        let (wal, _) = Wal::create(disk.clone(), options, identity, configuration.clone())
            .expect("a log in a new folder");
        let (preallocations, to_run) = mpsc::channel::<Preallocation>();
        let (done, prepared) = mpsc::channel();
        let background = std::thread::spawn(move || {
            for preallocation in to_run {
                if done.send(preallocation.run(&disk)).is_err() {
                    return;
                }
            }
        });
        let mut driven = Driven {
            wal,
            preallocations: Some(preallocations),
            prepared,
            preparing: false,
            background: Some(background),
            configuration,
            frames,
            last: LogId::default(),
            batches: 0,
        };
        driven.prepare();
        driven
    }

    fn batch_bytes(&self) -> usize {
        let frame = jangada_entry::HEADER_BYTES + PAYLOAD_BYTES;
        (frame * self.frames).next_multiple_of(SECTOR)
    }

    fn warm_up(&mut self) {
        let mut bytes = 0;
        let frames = std::mem::replace(&mut self.frames, 1024);
        while bytes < WARM_UP_BYTES {
            bytes += self.append().bytes;
        }
        self.frames = frames;
    }

    fn run(&mut self, time: Duration) -> Vec<Metric> {
        let mut sum = Sum::default();
        while sum.time < time {
            let one = self.append();
            sum.syncs += 1;
            sum.bytes += one.bytes;
            sum.time += one.time;
        }
        sum.metrics(self.frames)
    }

    fn append(&mut self) -> Sum {
        let after = self.last.index;
        let entries: Vec<Entry> = (1..=self.frames as u64).map(|at| frame(after.0 + at)).collect();
        self.last = entries.last().expect("a batch has entries").log_id();
        let bytes = entries.iter().map(|entry| entry.bytes().len() as u64).sum();
        self.batches += 1;
        let batch = LogBatch {
            number: WriteNumber(self.batches),
            last: self.last,
            hard_state: HardState { term: Term(1), vote: Some(NodeId(1)) },
            metadata: None,
            reset: None,
            after,
            entries,
        };
        let begin = Instant::now();
        Log::append(&mut self.wal, &batch).expect("the disk has space");
        self.prepare();
        if self.batches.is_multiple_of(PURGE_BATCHES) {
            let purge = LogPurge {
                up_to: self.last,
                configuration: self.configuration.clone(),
                trailing_bytes: TRAILING_BYTES,
                needed: None,
            };
            Log::purge(&mut self.wal, &purge).expect("the disk works");
        }
        Sum { syncs: 1, bytes, time: begin.elapsed() }
    }

    fn prepare(&mut self) {
        while let Ok(prepared) = self.prepared.try_recv() {
            self.preparing = false;
            self.wal.prepared(prepared).expect("the disk has space");
        }
        if !self.preparing
            && let Some(preallocation) = self.wal.preallocation()
            && let Some(preallocations) = &self.preallocations
        {
            self.preparing = preallocations.send(preallocation).is_ok();
        }
    }
}

impl Drop for Driven {
    fn drop(&mut self) {
        self.preallocations = None;
        if let Some(background) = self.background.take() {
            let ended = background.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the background thread panicked");
        }
    }
}

fn frame(index: u64) -> Entry {
    let mut buffer = EntryBuilder::buffer(PAYLOAD_BYTES);
    buffer.resize(buffer.len() + PAYLOAD_BYTES, 7);
    let proposal_id = ProposalId { boot_id: 1, sequence: index };
    let log_id = LogId { index: Index(index), term: Term(1) };
    EntryBuilder::new(buffer, EntryType::Command, 1, 0, proposal_id).stamp(log_id, 0)
}

struct Bare {
    file: File,
    bytes: Vec<u8>,
    offset: usize,
    /// Where writing wraps around. `None` if the file grows.
    end: Option<usize>,
}

impl Bare {
    fn over(path: &Path, bytes: usize) -> io::Result<Bare> {
        let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
        file.write_all(&vec![1; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Bare { file, bytes: vec![2; bytes], offset: 0, end: Some(FILE_BYTES) })
    }

    fn growing(path: &Path, bytes: usize) -> io::Result<Bare> {
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        Ok(Bare { file, bytes: vec![2; bytes], offset: 0, end: None })
    }

    fn run(&mut self, time: Duration, frames: usize) -> Vec<Metric> {
        if self.end.is_none() {
            self.file.set_len(0).expect("the disk works");
            self.offset = 0;
        }
        let mut sum = Sum::default();
        let begin = Instant::now();
        while sum.time < time {
            if self.end.is_some_and(|end| end < self.offset + self.bytes.len()) {
                self.offset = 0;
            }
            self.file.write_all_at(&self.bytes, self.offset as u64).expect("the disk works");
            self.file.sync_data().expect("the disk works");
            self.offset += self.bytes.len();
            sum.syncs += 1;
            sum.bytes += self.bytes.len() as u64;
            sum.time = begin.elapsed();
        }
        sum.metrics(frames)
    }
}
