//! A sum in memory, the same in a file, and clusters of them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jangada::replica::Replica;
use jangada::{
    CommandBatch, Config, ConfigBuilder, Context, Durable, DurableStateMachine, DurableView,
    IntoReplica, Node, NodeError, NodeId, Replicated, Session, SessionLimits, SnapshotView,
    StateMachine, StorageError, raw,
};
use serde::{Deserialize, Serialize};

use crate::journals::places;

/// Adds the lengths of its commands. The command "2" has version 2, and counts a hundred times.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sum<const VERSION: u16> {
    pub(crate) sum: u64,
    /// What queries and checksums add to the sum. No reply shows it.
    pub(crate) error: u64,
}

impl<const VERSION: u16> StateMachine for Sum<VERSION> {
    type Command = String;
    type Reply = u64;

    const COMMAND_VERSION: u16 = VERSION;
    const CHECKSUM_INTERVAL: u64 = 8;
    // So that only the checksum finds an `error`.
    const COMPARES_STATES: bool = false;

    fn apply(&mut self, command: String, context: &Context) -> u64 {
        assert!(context.version <= VERSION, "a program receives no command that is too new for it");
        let factor = if context.version == 2 { 100 } else { 1 };
        self.sum += factor * command.len() as u64;
        self.sum
    }

    fn command_version(command: &String) -> u16 {
        if command == "2" { 2 } else { 1 }
    }

    fn checksum(&self, _: u16) -> Option<u64> {
        Some(self.sum + self.error)
    }
}

/// A mistake that an application can make in its durable state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mistake {
    IgnoresBatch,
    IgnoresRecords,
    DoesNotStoreRecords,
    DoesNotStoreSessions,
    KeepsFirstValue,
    IgnoresDeletions,
    /// Its view shows the last sync.
    StaleView,
    ViewWithoutRecords,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Contents {
    sum: u64,
    records: BTreeMap<u64, Vec<u8>>,
}

/// A sum in a file. Unsynced transactions are lost at a restart. Its views are streams if `STREAMS`
/// is set, and otherwise copies. The two kinds also differ in their limits on sessions.
pub(crate) struct FileSum<const STREAMS: bool> {
    directory: PathBuf,
    contents: Contents,
    mistake: Option<Mistake>,
    /// The keys of the records that came with the last command.
    pub(crate) last_keys: Vec<u64>,
    pub(crate) streams_written: Arc<AtomicU64>,
}

pub(crate) type OnDisk = FileSum<false>;
pub(crate) type Streaming = FileSum<true>;

impl<const STREAMS: bool> FileSum<STREAMS> {
    pub(crate) fn with(mistake: Option<Mistake>, directory: &Path) -> Durable<Self> {
        let open = move |directory: &Path| {
            let (contents, directory) = (read(directory)?, directory.to_owned());
            let (last_keys, streams_written) = Default::default();
            Ok(FileSum { directory, contents, mistake, last_keys, streams_written })
        };
        Durable::new(directory, open).sync_after_bytes(64 << 10)
    }
}

fn read(directory: &Path) -> Result<Contents, StorageError> {
    match fs::read(directory.join("sum")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contents::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

fn write(directory: &Path, contents: &Contents) -> Result<(), StorageError> {
    Ok(fs::write(directory.join("sum"), serde_json::to_vec(contents)?)?)
}

impl<const STREAMS: bool> Replicated for FileSum<STREAMS> {
    type Command = String;
    type Reply = u64;

    const CHECKSUM_INTERVAL: u64 = 8;
    const SESSION_LIMITS: SessionLimits = {
        let mut limits = SessionLimits::DEFAULT;
        if STREAMS {
            limits.sessions_max -= 1;
        }
        limits
    };
}

impl<const STREAMS: bool> DurableStateMachine for FileSum<STREAMS> {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        if self.mistake == Some(Mistake::IgnoresBatch) {
            return Ok(());
        }
        let Contents { sum, records: stored } = &mut self.contents;
        let before = *sum;
        let records = batch.apply(|command, _| {
            *sum += command.len() as u64;
            Ok(*sum)
        })?;
        let mut keys = Vec::new();
        for record in records.filter(|_| self.mistake != Some(Mistake::IgnoresRecords)) {
            let key = record.key();
            keys.push(key);
            match (self.mistake, record.value()) {
                (Some(Mistake::DoesNotStoreRecords), _) => {}
                (Some(Mistake::DoesNotStoreSessions), _) if key > 0 => {}
                (Some(Mistake::KeepsFirstValue), Some(_)) if stored.contains_key(&key) => {}
                (Some(Mistake::IgnoresDeletions), None) => {}
                (_, Some(value)) => drop(stored.insert(key, value.to_vec())),
                (_, None) => drop(stored.remove(&key)),
            }
        }
        if *sum > before {
            self.last_keys = keys;
        }
        Ok(())
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        Ok(self.contents.records.clone().into_iter().collect())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        write(&self.directory, &self.contents)
    }

    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        let contents = match self.mistake {
            Some(Mistake::StaleView) => read(&self.directory)?,
            Some(Mistake::ViewWithoutRecords) => {
                Contents { sum: self.contents.sum, records: BTreeMap::new() }
            }
            _ => self.contents.clone(),
        };
        // More than a window of chunks.
        let ballast = vec![b' '; 3 << 20];
        if !STREAMS {
            fs::write(scratch.join("ballast"), ballast)?;
            write(scratch, &contents)?;
            return Ok(DurableView::Files);
        }
        let written = self.streams_written.clone();
        Ok(DurableView::Stream(SnapshotView::new(move |output| {
            written.fetch_add(1, Ordering::Relaxed);
            output.write_all(&ballast)?;
            Ok(serde_json::to_writer(output, &contents)?)
        })))
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), StorageError> {
        assert!(self.contents.records.is_empty(), "only an empty state machine loads");
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        self.contents = serde_json::from_slice(&bytes)?;
        Ok(())
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(self.contents.sum))
    }
}

/// A state machine of these tests.
pub(crate) trait Summing: Replicated<Command = String, Reply = u64> + Sized {
    type Unopened: IntoReplica<Machine = Self>;

    fn at(directory: &Path) -> Self::Unopened;
    fn sum(&self) -> u64;
}

impl<const VERSION: u16> Summing for Sum<VERSION> {
    type Unopened = Self;

    fn at(_: &Path) -> Self {
        Sum::default()
    }

    fn sum(&self) -> u64 {
        self.sum + self.error
    }
}

impl<const STREAMS: bool> Summing for FileSum<STREAMS> {
    type Unopened = Durable<Self>;

    fn at(directory: &Path) -> Durable<Self> {
        FileSum::with(None, directory)
    }

    fn sum(&self) -> u64 {
        self.contents.sum
    }
}

pub(crate) type Running<M> = Node<M>;

/// The addresses and directories of members, which are numbered from 1.
pub(crate) struct Cluster {
    folder: tempfile::TempDir,
    members: Vec<(NodeId, String)>,
}

impl Cluster {
    pub(crate) fn new() -> Cluster {
        Cluster::of(3)
    }

    pub(crate) fn of(size: u64) -> Cluster {
        Cluster { folder: tempfile::tempdir().expect("a folder"), members: places(size) }
    }

    fn directory(&self, id: u64) -> PathBuf {
        self.folder.path().join(id.to_string())
    }

    pub(crate) fn state_directory(&self, id: u64) -> PathBuf {
        self.directory(id).join("state")
    }

    pub(crate) fn builder(&self, id: u64) -> ConfigBuilder {
        let builder = Config::builder(NodeId(id), self.directory(id)).members(self.members.clone());
        builder.retained_log_bytes(0).advanced(|raw| {
            raw.log_options.segment_bytes_min = 64 << 10;
            raw.log_options.segment_bytes_max = 64 << 10;
        })
    }

    pub(crate) fn config(&self, id: u64) -> Config {
        self.builder(id).build().expect("the configuration is valid")
    }

    /// The same member in the lower layer, which can restore a backup without starting.
    pub(crate) fn raw_config(&self, id: u64) -> raw::Config {
        let log = self.directory(id).join("log");
        let mut config = raw::Config::new(NodeId(id), self.members.iter().cloned(), log);
        config.log_options.segment_bytes_min = 64 << 10;
        config.log_options.segment_bytes_max = 64 << 10;
        config
    }

    pub(crate) fn machine<M: Summing>(&self, id: u64) -> M::Unopened {
        M::at(&self.state_directory(id))
    }

    pub(crate) fn replica<M: Summing>(&self, id: u64) -> Replica<M> {
        self.machine::<M>(id).into_replica().expect("a sound disk")
    }

    pub(crate) fn try_start<M: Summing>(&self, id: u64) -> Result<Running<M>, NodeError> {
        Node::start(self.config(id), self.machine::<M>(id)).wait()
    }

    pub(crate) fn start<M: Summing>(&self, id: u64) -> Running<M> {
        self.try_start(id).expect("the member starts")
    }

    pub(crate) fn start_all<M: Summing>(&self) -> Vec<Running<M>> {
        self.members.iter().map(|(id, _)| self.start(id.0)).collect()
    }
}

pub(crate) fn session<M: Summing>(node: &Running<M>) -> Session<M> {
    node.handle().session().wait().expect("the member runs")
}

/// Reads linearizably.
pub(crate) fn sum<M: Summing>(node: &Running<M>) -> u64 {
    until("a read", || node.handle().read(M::sum).wait().ok())
}

pub(crate) fn until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < deadline, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
