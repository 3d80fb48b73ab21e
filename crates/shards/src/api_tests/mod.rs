//! Tests of the port that send what a [`Client`](crate::Client) never would.

#[path = "../../../../tests/support/amplification.rs"]
mod amplification;
mod costs;
mod promises;
mod roles;
mod steps;

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use jangada::{Config, Context, GroupId, NodeId, StateMachine};
use serde::{Deserialize, Serialize};

use crate::net::Network;
use crate::protocol::{Blob, Call, Request, Served, Versioned};
use crate::runtime::Runtime;
use crate::{
    ClientLimits, Error, Key, QueryContext, Shard, ShardHost, ShardHostBuilder, ShardSettings,
    SingleRange,
};

/// How long a test repeats a call. It is ample on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);

/// Keeps the length of the last command, and answers with as many bytes as are asked for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Filler(usize);

impl StateMachine for Filler {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, text: String, _: &Context) {
        self.0 = text.len();
    }
}

impl Shard for Filler {
    type Layout = SingleRange;
    type Query = usize;
    type Answer = String;

    fn query(&self, bytes: usize, _: &QueryContext) -> String {
        "x".repeat(bytes)
    }
}

/// Starts the hosts 1 to `count`, and returns each with its address for clients.
async fn start_hosts(
    count: u64,
    folder: &Path,
    configure: impl Fn(NodeId, ShardHostBuilder) -> ShardHostBuilder,
) -> Vec<(ShardHost<Filler>, String)> {
    let bind = || {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        (socket.local_addr().unwrap().to_string(), socket)
    };
    let (members, sockets): (Vec<_>, Vec<_>) = (0..count).map(|_| bind()).unzip();
    let mut hosts = Vec::new();
    for (id, socket) in (1..).map(NodeId).zip(sockets) {
        let peers = Config::builder(id, folder.join(id.0.to_string()))
            .members((1..).map(NodeId).zip(&members))
            .listener(socket)
            .snapshot_after_bytes(1 << 20);
        let (address, socket) = bind();
        let host = ShardHostBuilder::new(peers, &address).listener(socket);
        let host = configure(id, host.settings(ShardSettings::for_tests()));
        hosts.push((host.start(Filler::default).await.unwrap(), address));
    }
    hosts
}

/// Small limits, which are the same on any machine.
fn least_limits() -> ClientLimits {
    ClientLimits::default().with_memory_bytes(32 << 20).with_threads(1).with_connections(32)
}

fn request(to: u64, call: Call) -> Request {
    Request { to: Some(NodeId(to)), is_forwarded: false, cluster: None, call }
}

fn encoded(value: &impl Serialize) -> Versioned {
    Versioned(1, Blob::encode(value, usize::MAX).unwrap())
}

/// Sends a request until it succeeds, or fails for good.
async fn repeat(network: &Network, address: &str, request: Request) -> Result<Served, Error> {
    let attempts = async {
        loop {
            match network.send(address, request.clone()).await.result {
                Err(error) if error.is_transient() => {}
                result => return result,
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, attempts).await.expect("the request is served in the end")
}

/// Creates a shard, and returns the group of its range.
async fn create(host: &ShardHost<Filler>, name: &str) -> GroupId {
    host.client().with_timeout(PATIENCE).create(name).await.unwrap();
    let locate = request(host.id().0, Call::Locate(name.to_owned(), Key::default()));
    match host.router().serve(locate, None).await.result {
        Ok(Served::Route(route)) => route.group,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_seeds_of_the_fuzzer_are_valid() {
    for seed in crate::fuzz::seeds() {
        assert!(crate::fuzz::check(&seed), "{seed:?}");
    }
}
