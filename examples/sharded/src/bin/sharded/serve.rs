//! Starts a host with its HTTP interface.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jangada::{Config, NodeId};
use jangada_sharded::Store;
use jangada_shards::{ShardHostBuilder, ShardSettings};
use tokio::net::TcpListener;

use crate::{Failure, SHARD, http, interrupted};

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The ID of this host, from 1 to 4294967295. It is never used again.
    #[arg(long)]
    id: u64,
    /// Where this host keeps its log and its ranges.
    #[arg(long)]
    data_dir: PathBuf,
    /// The host:port for typed clients, and for requests from other hosts.
    #[arg(long)]
    address: String,
    /// The host:port for HTTP.
    #[arg(long)]
    http: Option<String>,
    /// The rack or data centre. A range's replicas go to different zones.
    #[arg(long)]
    zone: Option<String>,
    /// The initial hosts of the cluster, as ID=host:port for their peers.
    #[arg(long, value_delimiter = ',', value_parser = host_entry, required_unless_present = "join")]
    initial_hosts: Vec<(NodeId, String)>,
    /// For a later host: the address at which any host takes peers.
    #[arg(long, requires = "peer", conflicts_with = "initial_hosts")]
    join: Option<String>,
    /// For a later host: the host:port at which its peers reach it.
    #[arg(long, requires = "join")]
    peer: Option<String>,
    /// A range with more bytes is split.
    #[arg(long, default_value_t = ShardSettings::default().range_bytes_max)]
    range_bytes: u64,
    /// A range with more requests in a second may be split.
    #[arg(long, default_value_t = ShardSettings::default().range_requests_max)]
    range_requests: u64,
    /// The milliseconds of a round, in which every host reports once.
    #[arg(long, default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u64).range(100..=60_000))]
    round_ms: u64,
    /// The rounds after which the replicas of a silent host are replaced.
    #[arg(long, default_value_t = ShardSettings::default().down_after_rounds)]
    #[arg(value_parser = clap::value_parser!(u64).range(4..))]
    down_after_rounds: u64,
    /// The rounds for which a range is left alone after an action.
    #[arg(long, default_value_t = ShardSettings::default().pause_rounds)]
    pause_rounds: u64,
    /// Ends the process when its input ends, so that it cannot outlive its parent.
    #[arg(long, hide = true)]
    exit_with_input: bool,
}

fn host_entry(text: &str) -> Result<(NodeId, String), &'static str> {
    let parts = text.split_once('=').and_then(|(id, address)| Some((id.parse().ok()?, address)));
    let (id, address) = parts.ok_or("write each initial host as ID=host:port")?;
    Ok((NodeId(id), address.to_owned()))
}

pub(crate) async fn run(arguments: Arguments) -> Result<(), Failure> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    if arguments.exit_with_input {
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(1);
        });
    }
    let settings = ShardSettings::default()
        .with_round(Duration::from_millis(arguments.round_ms))
        .with_range_bytes_max(arguments.range_bytes)
        .with_range_requests_max(arguments.range_requests)
        .with_down_after_rounds(arguments.down_after_rounds)
        .with_pause_rounds(arguments.pause_rounds);
    let peers = Config::builder(NodeId(arguments.id), arguments.data_dir);
    let peers = match arguments.peer.zip(arguments.join) {
        Some((own, other)) => peers.address(own).join(other),
        None => peers.members(arguments.initial_hosts),
    };
    tracing::info!("starting; a new host waits for the other initial hosts, or until it is added");
    let host = ShardHostBuilder::new(peers, arguments.address).settings(settings);
    let host =
        Arc::new(host.zone(arguments.zone.unwrap_or_default()).start_durable(Store::open).await?);
    let client = host.client();
    tokio::spawn(async move {
        while let Err(error) = client.create(SHARD).await {
            tracing::warn!(%error, "cannot make sure that the store exists");
        }
    });
    if let Some(address) = arguments.http {
        let listener = TcpListener::bind(&address).await;
        let listener = listener.map_err(|error| format!("cannot listen at {address}: {error}"))?;
        tokio::spawn(http::serve(host.clone(), listener));
    }
    tokio::select! {
        signal = interrupted() => Ok(signal?),
        exit = host.stopped() => Err(exit.into()),
    }
}
