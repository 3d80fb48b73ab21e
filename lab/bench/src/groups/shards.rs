//! One host process of a sharded service, with default settings and a counter in each shard.
//!
//! The process also runs a third of the clients, so that their processor time counts. They write to
//! any shard, and reach even their own host over TCP.

use std::rc::Rc;

use futures_util::future::try_join_all;
use jangada::{Bytes, Config, Context, NodeId, StateMachine};
use jangada_shards::driver::Blob;
use jangada_shards::{Client, QueryContext, Shard, ShardHostBuilder, SingleRange};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::host::{HostSettings, Tally, answer_requests, failed, host_ids, write};
use super::protocol::{HOSTS, Reply, Request};
use crate::error::BenchError;
use crate::runtime::block_on;

/// Counts commands. It runs on workers, as a state machine does by default.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = Blob;
    type Reply = u64;

    fn apply(&mut self, _: Blob, _: &Context) -> u64 {
        self.0 += 1;
        self.0
    }
}

impl Shard for Counter {
    type Layout = SingleRange;
    type Query = ();
    type Answer = u64;

    fn query(&self, (): (), _: &QueryContext) -> u64 {
        self.0
    }
}

/// Runs a host, and answers the requests on standard input until that ends.
pub(crate) fn run_shard_host(settings: &HostSettings<'_>) -> Result<(), BenchError> {
    let id = NodeId(settings.id.into());
    let for_peers = |id: NodeId| format!("127.0.0.1:{}", u64::from(settings.base_port) + id.0 - 1);
    let for_clients = |id: NodeId| for_peers(NodeId(id.0 + u64::from(HOSTS)));
    let own_of = |count: usize| (usize::from(settings.id) - 1..count).step_by(HOSTS.into());
    let names = Vec::from_iter((0..settings.groups).map(|number| format!("shard-{number}")));
    let peers =
        Config::builder(id, settings.directory).members(host_ids().map(|id| (id, for_peers(id))));
    block_on(async {
        let host = ShardHostBuilder::new(peers, for_clients(id)).start(Counter::default).await;
        let _host = host.map_err(|error| failed("the host cannot start", error))?;
        let client = Client::<Counter>::new(host_ids().map(for_clients));
        let (tally, mut writers) = (Rc::new(Tally::default()), JoinSet::new());
        let serve = async |request| {
            let mut reply = Reply::default();
            let refused = |error| failed("the shards do not serve", error);
            match request {
                Request::Create => {
                    let creating = own_of(names.len()).map(|number| client.create(&names[number]));
                    try_join_all(creating).await.map_err(refused)?;
                }
                Request::Read => {
                    try_join_all(names.iter().map(|name| client.query(name, ())))
                        .await
                        .map_err(refused)?;
                }
                Request::Leaders => {
                    let health = client.health().await.map_err(refused)?;
                    reply.leaders =
                        health.ranges().filter(|own| own.leader == Some(id)).count() as u64;
                }
                Request::Start(load) => {
                    for number in own_of(load.clients) {
                        let (client, name) = (client.clone(), names[number % load.groups].clone());
                        let propose = async move |command: &[u8]| {
                            client
                                .propose(&name, Blob(Bytes::copy_from_slice(command)))
                                .await
                                .is_ok()
                        };
                        writers.spawn_local(write(propose, load.command_bytes, Rc::clone(&tally)));
                    }
                    reply.clients = writers.len() as u64;
                }
                Request::Stop => {
                    tally.is_stopped.set(true);
                    std::mem::take(&mut writers).join_all().await;
                }
                Request::Count | Request::Latencies => {}
                _ => return Err(failed("a host of shards lacks this", format!("{request:?}"))),
            }
            Ok(tally.complete(request, reply))
        };
        answer_requests(serve).await
    })
}
