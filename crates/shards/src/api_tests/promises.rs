//! The loads of `lab/tests/promises`, which every front must outlast within its memory while it
//! serves a quiet client (`docs/adr/036-bounded-fronts.md`).
//!
//! That suite starts the project's servers, and reads their audit logs. A host is a library and has
//! no such log, so each test here runs two hosts in a process of its own. All connections go to the
//! first host, and half of them ask for the second one.

use std::process::Command;

use futures_util::SinkExt;
use futures_util::future::try_join_all;
use jangada::GroupId;
use jangada::replica::encode_value;
use tokio::net::{TcpSocket, TcpStream};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::{create, encoded, least_limits, repeat, request, start_hosts};
use crate::REQUEST_BYTES_MAX;
use crate::net::{Network, PATH, PIECE_BYTES};
use crate::protocol::{Call, Served};
use crate::runtime::Runtime;

/// Set in the process that runs a single test.
const IS_ALONE: &str = "JANGADA_TEST_IS_ALONE";

/// The connections that a host admits.
const CONNECTIONS: usize = 100;

/// What the two hosts may grow by. Each has 32 MiB for clients, 16 MiB for forwards, and 25 MiB for
/// its connections. Each load asks for several times as much.
const GROWTH_MIB_MAX: u64 = 2 * (32 + 16 + 25);

const LARGE_BYTES: usize = 500_000;

/// What a client does that never reads a response.
#[derive(Clone, Copy, Debug)]
enum Load {
    /// Asks for many large answers on each of several connections.
    SlowReader,
    /// Asks for thousands of answers that are not quite large.
    Repeater,
    /// Sends the beginning of a large request, on more connections than the host admits.
    Idler,
}

impl Load {
    fn connections(self) -> u64 {
        match self {
            Load::SlowReader => 8,
            Load::Repeater => 8,
            Load::Idler => 2 * CONNECTIONS as u64,
        }
    }

    /// What a connection sends for the host `to`.
    fn messages(self, to: u64, group: GroupId) -> Vec<Message> {
        let query = |bytes: usize| {
            let request = request(to, Call::Query(group, encoded(&bytes)));
            Message::binary(encode_value(&(0, request)).unwrap())
        };
        match self {
            Load::SlowReader => vec![query(LARGE_BYTES); 160],
            Load::Repeater => vec![query(30_000); 2000],
            Load::Idler => vec![
                Message::text(REQUEST_BYTES_MAX.to_string()),
                Message::binary(vec![0; PIECE_BYTES]),
            ],
        }
    }
}

#[test]
fn slow_readers_take_no_more_than_the_host_has() {
    run_alone(Load::SlowReader);
}

#[test]
fn repeaters_take_no_more_than_the_host_has() {
    run_alone(Load::Repeater);
}

#[test]
fn idle_clients_take_no_more_than_the_host_has() {
    run_alone(Load::Idler);
}

#[tokio::test]
async fn hosts_that_forward_more_than_their_memory_to_each_other_serve_it_all() {
    let folder = tempfile::tempdir().unwrap();
    let limits = least_limits().with_memory_bytes(2 << 20);
    let hosts = start_hosts(2, folder.path(), |_, host| host.limits(limits.clone())).await;
    let group = create(&hosts[0].0, "a").await;
    let network = Network::new(None, None);

    let large_request = Call::Propose(group, None, encoded(&"x".repeat(100_000)));
    let large_answer = Call::Query(group, encoded(&100_000));
    let mut calls = Vec::new();
    for call in [large_request, large_answer, Call::List].iter().cycle().take(90) {
        calls.push(repeat(&network, &hosts[0].1, request(2, call.clone())));
        calls.push(repeat(&network, &hosts[1].1, request(1, call.clone())));
    }
    try_join_all(calls).await.unwrap();
}

/// Runs the calling test again in a new process, whose memory no other test changes.
fn run_alone(load: Load) {
    if std::env::var_os(IS_ALONE).is_some() {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        return runtime.worker_threads(2).enable_all().build().unwrap().block_on(outlast(load));
    }

    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has the name of the test");
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output =
        command.args(["--exact", test, "--nocapture"]).env(IS_ALONE, "1").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    println!("{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains("grown by"));
}

async fn outlast(load: Load) {
    let folder = tempfile::tempdir().unwrap();
    let limits = least_limits().with_connections(CONNECTIONS);
    let hosts = start_hosts(2, folder.path(), |_, host| host.limits(limits.clone())).await;
    let (first, address) = &hosts[0];
    let group = create(first, "a").await;
    let quiet = Network::new(None, None);
    serve_quiet_client(&quiet, address, group).await;
    let before = peak_mib();

    for number in 0..load.connections() {
        // The host may refuse the connection, or close it at any time.
        let Some(mut socket) = connect(address).await else { continue };
        let messages = load.messages(1 + number % 2, group);
        tokio::spawn(async move {
            let mut messages = futures_util::stream::iter(messages.into_iter().map(Ok));
            drop(socket.send_all(&mut messages).await);
            std::future::pending::<()>().await;
        });
    }
    wait_until_stalled(first).await;

    // A small request needs nothing that the load can keep, so no connection is closed for it.
    let closed = || first.limiter().usage().iter().map(|usage| usage.disconnected).sum::<u64>();
    if let Load::Repeater = load {
        for to in [1, 2] {
            quiet.send(address, request(to, Call::Query(group, encoded(&1)))).await;
        }
        assert_eq!(closed(), 0);

        // The second host knows the address of the load only from the first one.
        let clients = hosts[1].0.limiter().clients();
        let knows_the_load = clients.iter().any(|usage| usage.client == "127.0.0.2");
        assert!(knows_the_load || !cfg!(target_os = "linux"), "{clients:?}");
    }
    serve_quiet_client(&Network::new(None, None), address, group).await;

    let grown = peak_mib() - before;
    println!("{load:?}: grown by {grown} MiB");
    assert!(grown < GROWTH_MIB_MAX, "the hosts have grown by {grown} MiB");
}

/// Connects from another address than the quiet client, where the system has one.
async fn connect(address: &str) -> Option<WebSocketStream<TcpStream>> {
    let socket = TcpSocket::new_v4().unwrap();
    drop(socket.bind(([127, 0, 0, 2], 0).into()));
    socket.set_recv_buffer_size(4096).unwrap();
    let stream = socket.connect(address.parse().unwrap()).await.ok()?;
    Some(client_async(format!("ws://{address}{PATH}"), stream).await.ok()?.0)
}

/// Waits until the load has used up some memory of the host, and the host grants no more.
async fn wait_until_stalled(host: &crate::ShardHost<super::Filler>) {
    let memory = || {
        let all = host.limiter().usage().into_iter();
        Vec::from_iter(all.filter(|usage| usage.resource.name().ends_with("_bytes")))
    };
    let stalled = async {
        loop {
            let before = memory();
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
            let mut pairs = before.iter().zip(memory());
            if pairs.any(|(old, new)| new.used >= new.total && new.granted == old.granted) {
                return;
            }
        }
    };
    tokio::time::timeout(super::PATIENCE, stalled).await.expect("the load reaches a limit");
}

/// Writes, and reads a small and a large answer, on the first host and through it.
async fn serve_quiet_client(network: &Network, address: &str, group: GroupId) {
    let serve = async |to| {
        let write = Call::Propose(group, None, encoded(&"quiet"));
        repeat(network, address, request(to, write)).await.unwrap();
        for bytes in [1, LARGE_BYTES] {
            let read = request(to, Call::Query(group, encoded(&bytes)));
            let Ok(Served::Answer(answer, _)) = repeat(network, address, read).await else {
                panic!("a query has an answer");
            };
            assert_eq!(answer.decode::<String>().unwrap().len(), bytes);
        }
    };
    tokio::join!(serve(1), serve(2));
}

/// The most memory that this process has had, in MiB; 0 if the system does not tell.
fn peak_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}
