//! Starts a host: its node, its agent and its HTTP interface.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jangada::{Config, Durable, GroupId, Node, NodeId};
use jangada_sharded::agent::Agent;
use jangada_sharded::balancer::Settings;
use jangada_sharded::directory::Directory;
use jangada_sharded::disk::DiskRange;
use jangada_sharded::router::Router;
use tokio::net::TcpListener;

use crate::http::Api;
use crate::{Failure, interrupted};

/// The time between two ticks of the agent. It adds about twice to the pause of a split.
const TICK: Duration = Duration::from_millis(10);

/// The file in the data directory that holds a recent copy of the directory.
const SAVED_DIRECTORY: &str = "directory.json";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The ID of this host, from 1 to 4294967295. It is never used again.
    #[arg(long)]
    id: u64,
    /// Where this host keeps its log and its ranges.
    #[arg(long)]
    data_dir: PathBuf,
    /// The host:port at which clients reach this host.
    #[arg(long)]
    http: String,
    /// The founders of the cluster, as ID=host:port for their peers.
    #[arg(long, value_delimiter = ',', value_parser = founder, required_unless_present = "join")]
    founders: Vec<(NodeId, String)>,
    /// For a later host: the address at which any host takes peers.
    #[arg(long, requires = "peer", conflicts_with = "founders")]
    join: Option<String>,
    /// For a later host: the host:port at which its peers reach it.
    #[arg(long, requires = "join")]
    peer: Option<String>,
    /// A range with more bytes is split.
    #[arg(long, default_value_t = Settings::default().range_bytes_max)]
    range_bytes: u64,
    /// A range with more requests in a second may be split.
    #[arg(long, default_value_t = Settings::default().range_requests_max)]
    range_requests: u64,
    /// The milliseconds of a round, in which every host reports once.
    #[arg(long, default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u64).range(100..=60_000))]
    round_ms: u64,
    /// The rounds after which the replicas of a silent host are replaced.
    #[arg(long, default_value_t = Settings::default().down_after_rounds)]
    #[arg(value_parser = clap::value_parser!(u64).range(4..))]
    down_after_rounds: u64,
    /// The rounds for which a range is left alone after an action.
    #[arg(long, default_value_t = Settings::default().pause_rounds)]
    pause_rounds: u64,
    /// Ends the process when its input ends, so that it cannot outlive its parent.
    #[arg(long, hide = true)]
    exit_with_input: bool,
}

fn founder(text: &str) -> Result<(NodeId, String), &'static str> {
    let parts = text.split_once('=').and_then(|(id, address)| Some((id.parse().ok()?, address)));
    let (id, address) = parts.ok_or("write each founder as ID=host:port")?;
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
    let settings = Settings {
        round: Duration::from_millis(arguments.round_ms),
        range_bytes_max: arguments.range_bytes,
        range_requests_max: arguments.range_requests,
        down_after_rounds: arguments.down_after_rounds,
        pause_rounds: arguments.pause_rounds,
        ..Settings::default()
    };
    let (address, saved) = (arguments.http, arguments.data_dir.join(SAVED_DIRECTORY));

    // The balancer places leaders by their load, which the library would undo to even their number.
    let config = Config::builder(NodeId(arguments.id), arguments.data_dir).balance_leaders(false);
    let config = match arguments.peer.zip(arguments.join) {
        Some((own, other)) => config.address(own).join(other),
        None => config.members(arguments.founders),
    };
    let open = |_: GroupId, directory: &Path| Durable::new(directory, DiskRange::open);
    tracing::info!("starting; a new host waits for the other founders, or until it is added");
    let (node, groups) =
        Node::start_with_groups(config.build()?, Directory::default(), open).await?;
    let listener = TcpListener::bind(&address).await;
    let listener = listener.map_err(|error| format!("cannot listen at {address}: {error}"))?;
    tracing::info!(address, "serving clients");

    let root = node.handle().clone();
    let (send_api, api) = tokio::sync::oneshot::channel();
    let agent = move || {
        let mut agent = Agent::new(root.clone(), groups.clone(), address, settings);
        let _ = send_api.send(Api { root: root.clone(), groups, router: agent.router().clone() });
        let began = Instant::now();
        while !root.is_stopped() {
            agent.tick(began.elapsed());
            std::thread::sleep(TICK);
        }
    };
    let agent = tokio::task::spawn_blocking(agent);
    let api = api.await?;
    tokio::spawn(keep_directory(api.router.clone(), saved, settings.round));
    tokio::spawn(api.serve(listener));

    tokio::select! {
        signal = interrupted() => signal?,
        // The agent ends when the node has stopped by itself, unless it has panicked.
        ended = agent => {
            ended?;
            return Err(node.stopped().await.into());
        }
    }
    Ok(node.stop().await?)
}

/// Gives the router the copy of the directory that the last run has saved, and saves a new one in
/// each round. The copy is only a hint, so it is not synced, and a damaged one is ignored.
async fn keep_directory(router: Router<DiskRange>, path: PathBuf, round: Duration) {
    let saved = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    router.learn_directory(Arc::new(saved.unwrap_or_default()));
    let staged = path.with_extension("new");
    loop {
        tokio::time::sleep(round).await;
        let bytes = serde_json::to_vec(&*router.directory()).expect("a directory is valid JSON");
        let save = || std::fs::write(&staged, bytes).and_then(|()| std::fs::rename(&staged, &path));
        if let Err(error) = tokio::task::block_in_place(save) {
            tracing::debug!(%error, "cannot save the copy of the directory");
        }
    }
}
