//! A sum in memory, the same in a file, and clusters of them.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jangada::raw::{
    ApplyResult, Config, Durable, DurableStateMachine, Entry, Node, Session, Sessions,
    SnapshotError, SnapshotSupport, StateMachine,
};
use jangada::{NodeError, NodeId, StorageError};

/// Adds the lengths of its commands. Commands of version 2 count a hundred times.
#[derive(Default)]
pub(crate) struct Sum<const VERSION: u16> {
    pub(crate) sum: u64,
    /// Added to the sum at the next command. The digest does not show that.
    pub(crate) error: u64,
}

impl<const VERSION: u16> StateMachine for Sum<VERSION> {
    type Reply = u64;

    const COMMAND_VERSION: u16 = VERSION;
    const CHECKSUM_INTERVAL: u64 = 8;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            let version = command.header().version;
            assert!(version <= VERSION, "a program receives no command that is too new for it");
            let factor = if version == 2 { 100 } else { 1 };
            self.sum += factor * command.payload().len() as u64 + std::mem::take(&mut self.error);
            results.push(ApplyResult { reply: self.sum, digest: 0 });
        }
    }

    fn checksum(&self, _: u16) -> Option<u64> {
        Some(self.sum)
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.sum.to_le_bytes());
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        let sum = state.try_into().map_err(|_| SnapshotError::Invalid("no sum".to_owned()))?;
        self.sum = u64::from_le_bytes(sum);
        Ok(())
    }
}

/// Unsynced commits are lost at a restart.
pub(crate) struct FileSum {
    directory: PathBuf,
    pub(crate) sum: u64,
    mark: Option<Vec<u8>>,
}

impl FileSum {
    fn open(directory: &Path) -> Result<FileSum, StorageError> {
        let bytes = fs::read(directory.join("sum")).unwrap_or_else(|_| vec![0; 8]);
        let (sum, mark) = bytes.split_first_chunk().ok_or("the file is truncated")?;
        let mark = (!mark.is_empty()).then(|| mark.to_vec());
        Ok(FileSum { directory: directory.to_owned(), sum: u64::from_le_bytes(*sum), mark })
    }

    fn write(&self, directory: &Path) -> Result<(), StorageError> {
        let mark = self.mark.as_deref().unwrap_or_default();
        Ok(fs::write(directory.join("sum"), [&self.sum.to_le_bytes(), mark].concat())?)
    }
}

impl DurableStateMachine for FileSum {
    type Reply = u64;

    const CHECKSUM_INTERVAL: u64 = 8;

    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.mark.clone())
    }

    fn begin(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<u64>, StorageError> {
        self.sum += command.payload().len() as u64;
        Ok(ApplyResult { reply: self.sum, digest: self.sum })
    }

    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError> {
        self.mark = Some(mark.to_vec());
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.write(&self.directory)
    }

    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError> {
        // More than a window of chunks.
        fs::write(into.join("ballast"), vec![7; 3 << 20])?;
        self.write(into)
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(self.sum))
    }
}

/// A state machine of these tests.
pub(crate) trait Summing: StateMachine<Reply = u64> + Sized {
    fn open(directory: &Path) -> Self;
    fn sum(&self) -> u64;
}

impl<const VERSION: u16> Summing for Sum<VERSION> {
    fn open(_: &Path) -> Self {
        Sum::default()
    }

    fn sum(&self) -> u64 {
        self.sum
    }
}

pub(crate) type OnDisk = Durable<FileSum>;

impl Summing for OnDisk {
    fn open(directory: &Path) -> Self {
        Durable::open(directory, FileSum::open).expect("a sound disk").sync_after_bytes(64 << 10)
    }

    fn sum(&self) -> u64 {
        self.machine().sum
    }
}

pub(crate) type Running<M> = Node<Sessions<M>>;

/// The addresses and directories of three members, which are numbered from 1.
pub(crate) struct Cluster {
    folder: tempfile::TempDir,
    members: Vec<(NodeId, String)>,
}

impl Cluster {
    pub(crate) fn new() -> Cluster {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let address = |listener: &TcpListener| listener.local_addr().expect("bound").to_string();
        let members = (1..).map(NodeId).zip(listeners.iter().map(address)).collect();
        Cluster { folder: tempfile::tempdir().expect("a folder"), members }
    }

    pub(crate) fn config(&self, id: u64) -> Config {
        let log = self.folder.path().join(format!("log-{id}"));
        let mut config = Config::new(NodeId(id), self.members.iter().cloned(), log);
        config.options.trailing_bytes_max = 0;
        config.log_options.segment_bytes_min = 64 << 10;
        config.log_options.segment_bytes_max = 64 << 10;
        config
    }

    pub(crate) fn state_directory(&self, id: u64) -> PathBuf {
        self.folder.path().join(format!("state-{id}"))
    }

    pub(crate) fn machine<M: Summing>(&self, id: u64) -> Sessions<M> {
        Sessions::new(M::open(&self.state_directory(id))).unwrap()
    }

    pub(crate) fn try_start<M: Summing>(&self, id: u64) -> Result<Running<M>, NodeError> {
        Node::start(self.config(id), self.machine(id))
    }

    pub(crate) fn start<M: Summing>(&self, id: u64) -> Running<M> {
        self.try_start(id).expect("the member starts")
    }

    pub(crate) fn start_all<M: Summing>(&self) -> Vec<Running<M>> {
        (1..=3).map(|id| self.start(id)).collect()
    }
}

pub(crate) fn session<M: Summing>(node: &Running<M>) -> Session<M> {
    Session::open([node.handle().clone()]).wait().expect("the member runs")
}

/// Reads linearizably.
pub(crate) fn sum<M: Summing>(node: &Running<M>) -> u64 {
    until("a read", || node.handle().read(|it| it.machine().sum()).wait().ok())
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
