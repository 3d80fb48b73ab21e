//! The least that a put can cost: a gRPC call that waits until two of three minimal processes have
//! synced a record.
//!
//! Each syncs on its serving thread, to avoid a hand-off.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use http::request::Parts;
use http_body_util::Full;
use jangada_etcd_proto::etcdserverpb::{RangeResponse, ResponseHeader};
use jangada_etcd_proto::mvccpb::KeyValue;
use jangada_http2::frames::PREFACE;
use jangada_http2::{Budget, Limits, ServerResponse};
use prost::Message;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;

use crate::connection::Access;
use crate::error::BenchError;
use crate::http2::Channel;
use crate::latency::{Latency, Recorder};
use crate::operation;
use crate::runtime;

const RECORD_BYTES: usize = 512;
const FILE_BYTES: usize = 4 << 20;
const WARM_UP: usize = 200;
const READY: Duration = Duration::from_secs(10);

/// The measured latencies.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct PutBaseline {
    /// A call that waits until a majority has synced.
    pub put: Latency,
    /// An empty call.
    pub call: Latency,
}

/// The processes, killed on drop.
#[derive(Debug)]
pub struct Cluster {
    processes: Vec<Child>,
    leader: String,
    folder: PathBuf,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

impl Cluster {
    /// Starts three processes. With the arguments `follower` or `leader`, `program` must run
    /// [`follow`] or [`lead`].
    ///
    /// # Errors
    ///
    /// [`BenchError::Baseline`]: a process cannot be started, or does not report its address.
    pub fn start(
        program: &Path,
        follower: &[&str],
        leader: &[&str],
        folder: &Path,
    ) -> Result<Cluster, BenchError> {
        let problem = |error| BenchError::Baseline { what: "three bare processes", error };
        let folder = folder.join(format!(".jangada-baseline-put-{}", std::process::id()));
        std::fs::create_dir(&folder).map_err(problem)?;
        let mut cluster = Cluster { processes: Vec::new(), leader: String::new(), folder };
        let mut followers = Vec::new();
        for number in 1..3 {
            let file = cluster.folder.join(format!("follower-{number}"));
            let mut command = Command::new(program);
            command.args(follower).arg(file);
            followers.push(cluster.spawn(command).map_err(problem)?);
        }
        let mut command = Command::new(program);
        command.args(leader).arg(cluster.folder.join("leader")).args(followers);
        cluster.leader = cluster.spawn(command).map_err(problem)?;
        Ok(cluster)
    }

    fn spawn(&mut self, mut command: Command) -> io::Result<String> {
        let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().expect("it was asked for");
        self.processes.push(process);
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            let read = BufReader::new(output).read_line(&mut line).map(|_| line);
            let _ = sender.send(read);
        });
        let line = receiver.recv_timeout(READY).map_err(|_| io::ErrorKind::TimedOut)??;
        match line.trim() {
            "" => Err(io::ErrorKind::UnexpectedEof.into()),
            address => Ok(address.to_owned()),
        }
    }

    /// The leader's address.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.leader
    }

    /// Measures each kind of call for half of `duration`.
    ///
    /// # Errors
    ///
    /// [`BenchError::Unreachable`]: a call failed.
    pub fn measure(&self, duration: Duration) -> Result<PutBaseline, BenchError> {
        let unreachable =
            |problem: String| BenchError::Unreachable { endpoint: self.leader.clone(), problem };
        runtime::block_on(async {
            let channel =
                Channel::open(&self.leader, &Access::default()).await.map_err(unreachable)?;
            let times = async |path| -> Result<Latency, BenchError> {
                let mut recorder = Recorder::default();
                let mut warm_up = WARM_UP;
                let mut end = Instant::now() + duration / 2;
                while Instant::now() < end {
                    let begin = Instant::now();
                    let answer = channel.call(path, ()).await;
                    answer.map_err(|status| unreachable(status.message().to_owned()))?;
                    if warm_up > 0 {
                        warm_up -= 1;
                        end = Instant::now() + duration / 2;
                        continue;
                    }
                    recorder.record(begin.elapsed());
                }
                Ok(recorder.latency())
            };
            Ok(PutBaseline { put: times(PUT).await?, call: times(CALL).await? })
        })
    }
}

const PUT: &str = "/baseline/Put";
pub(crate) const CALL: &str = "/baseline/Call";

fn read_answer() -> Bytes {
    let kv = KeyValue {
        key: vec![b'k'; 16].into(),
        value: vec![b'v'; 256].into(),
        create_revision: 1 << 20,
        mod_revision: 1 << 20,
        version: 1,
        ..KeyValue::default()
    };
    let (cluster_id, member_id) = (u64::MAX, u64::MAX);
    let header = ResponseHeader { cluster_id, member_id, revision: 1 << 20, raft_term: 1 };
    let answer =
        RangeResponse { header: Some(header), kvs: vec![kv], count: 1, ..RangeResponse::default() };
    let mut framed = vec![0; 5];
    framed[1..].copy_from_slice(&(answer.encoded_len() as u32).to_be_bytes());
    answer.encode(&mut framed).expect("a vector grows");
    framed.into()
}

struct Log {
    file: File,
    next: usize,
}

impl Log {
    fn create(path: &Path) -> io::Result<Log> {
        let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
        file.write_all(&vec![1; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Log { file, next: 0 })
    }

    fn append(&mut self) -> io::Result<()> {
        self.file.write_all_at(&[2; RECORD_BYTES], (self.next * RECORD_BYTES) as u64)?;
        self.next = (self.next + 1) % (FILE_BYTES / RECORD_BYTES);
        self.file.sync_data()
    }
}

/// Runs a follower until its leader disconnects.
///
/// # Errors
///
/// I/O fails.
pub fn follow(file: &Path) -> io::Result<()> {
    let mut log = Log::create(file)?;
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    println!("{}", listener.local_addr()?);
    let (mut leader, _) = listener.accept()?;
    leader.set_nodelay(true)?;
    let mut record = [0; RECORD_BYTES];
    loop {
        match leader.read_exact(&mut record) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        log.append()?;
        leader.write_all(&[1])?;
    }
}

struct Leader {
    log: Log,
    followers: Vec<tokio::net::TcpStream>,
    /// Outstanding confirmations, by follower.
    owed: Vec<u64>,
}

/// Runs a leader until it is killed.
///
/// # Errors
///
/// I/O fails.
pub fn lead(file: &Path, followers: &[SocketAddr]) -> io::Result<()> {
    let log = Log::create(file)?;
    let mut links = Vec::new();
    for follower in followers {
        let link = TcpStream::connect(follower)?;
        link.set_nodelay(true)?;
        link.set_nonblocking(true)?;
        links.push(link);
    }
    runtime::block_on(async {
        let followers: io::Result<Vec<_>> =
            links.into_iter().map(tokio::net::TcpStream::from_std).collect();
        let owed = vec![0; followers.as_ref().map_or(0, Vec::len)];
        let leader = Rc::new(Mutex::new(Leader { log, followers: followers?, owed }));
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await?;
        println!("{}", listener.local_addr()?);
        loop {
            let (client, _) = listener.accept().await?;
            client.set_nodelay(true)?;
            let leader = Rc::clone(&leader);
            tokio::task::spawn_local(async move {
                let _ = serve(leader, client).await;
            });
        }
    })
}

const LIMITS: Limits = Limits {
    streams_max: 10_000,
    stream_window_bytes: 1 << 20,
    connection_window_bytes: 1 << 20,
    head_bytes_max: 8 << 10,
    unsent_bytes_max: 1 << 20,
    ping_interval: Duration::from_secs(3600),
    ping_timeout: Duration::from_secs(3600),
    client_ping_interval_min: Duration::ZERO,
};

async fn serve(leader: Rc<Mutex<Leader>>, mut client: tokio::net::TcpStream) -> io::Result<()> {
    client.read_exact(&mut [0; PREFACE.len()]).await?;
    let read = read_answer();
    let service = |head: Arc<Parts>, _| {
        let (leader, read) = (Rc::clone(&leader), read.clone());
        async move {
            if head.uri.path() == operation::RANGE {
                return ServerResponse::Call(read);
            }
            if head.uri.path() == PUT
                && let Err(error) = leader.lock().await.put().await
            {
                let mut failed = Response::new(Full::new(Bytes::from(error.to_string())));
                *failed.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
                return ServerResponse::Http(failed);
            }
            ServerResponse::Call(Bytes::from_static(&[0; 5]))
        }
    };
    let budget = Budget::new(1 << 30, 1 << 30);
    jangada_http2::serve(client, &[], LIMITS, budget, std::future::pending(), service).await
}

impl Leader {
    async fn put(&mut self) -> io::Result<()> {
        let Leader { log, followers, owed } = self;
        for (follower, owed) in followers.iter_mut().zip(owed.iter_mut()) {
            follower.write_all(&[3; RECORD_BYTES]).await?;
            *owed += 1;
        }
        log.append()?;
        // A confirmation may belong to an earlier record.
        let [one, other] = &mut followers[..] else {
            return Err(io::Error::other("a leader has two followers"));
        };
        while owed.iter().all(|owed| *owed > 0) {
            let (mut from_one, mut from_other) = ([0; 64], [0; 64]);
            tokio::select! {
                read = one.read(&mut from_one) => owed[0] -= count(read?)?,
                read = other.read(&mut from_other) => owed[1] -= count(read?)?,
            }
        }
        Ok(())
    }
}

fn count(read: usize) -> io::Result<u64> {
    if read == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(read as u64) }
}
