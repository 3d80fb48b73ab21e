//! Runs one member of the replicated database.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

use jangada::{Config, Durable, Node, NodeId};
use jangada_sqlite::database::Database;
use jangada_sqlite::http;

const USAGE: &str = "\
usage: jangada-sqlite --id N --dir DIR --http ADDRESS
  --members N=ADDRESS,...
                    the initial members of the cluster, or else:
  --peer ADDRESS    this later member's address, as given to POST /members
  --join ADDRESS    the address of any other member
  --cluster N       the cluster's ID, the same on all members (default 1)
  --restore FILE    restore a backup into an empty DIR first
  --release N       behave as release 1 or 2 of this program (default 2)
  --log-bytes N     bytes of entries between syncs of the database, and kept in
                    the log for members that lag (default 16777216)";

const FLAGS: [&str; 10] =
    ["id", "dir", "http", "members", "peer", "join", "cluster", "restore", "release", "log-bytes"];

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let ended = Flags::parse().and_then(|flags| match flags.number("release", 2)? {
        1 => run::<1>(&flags),
        2 => run::<2>(&flags),
        _ => Err("there are the releases 1 and 2".into()),
    });
    let Err(error) = ended else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

fn run<const RELEASE: u16>(flags: &Flags) -> Result<(), Failure> {
    let id = NodeId(flags.require("id")?.parse().map_err(|_| "--id must be a number")?);
    let directory = Path::new(flags.require("dir")?);
    let log_bytes = flags.number("log-bytes", 16 << 20)?;
    let config = Config::builder(id, directory).cluster_id(flags.number("cluster", 1)?);
    let config = match flags.0.get("join") {
        Some(other) => config.address(flags.require("peer")?).join(other),
        None => config.members(members(flags.require("members")?).ok_or(USAGE)?),
    };
    let config = config.snapshot_after_bytes(log_bytes).build()?;
    let database = Durable::new(directory.join("database"), Database::<RELEASE>::open)
        .sync_after_bytes(log_bytes);
    let node = match flags.0.get("restore") {
        Some(backup) => {
            let file = File::open(backup).map_err(|error| format!("{backup}: {error}"))?;
            Node::restore(config, file, database).wait()?
        }
        None => Node::start(config, database).wait()?,
    };
    http::serve(tiny_http::Server::http(flags.require("http")?)?, node.handle())?;
    Err(node.stopped().wait().into())
}

fn members(list: &str) -> Option<Vec<(NodeId, &str)>> {
    let pairs = list.split(',').map(|member| member.split_once('='));
    pairs.map(|pair| pair.and_then(|(id, at)| Some((NodeId(id.parse().ok()?), at)))).collect()
}

struct Flags(BTreeMap<&'static str, String>);

impl Flags {
    fn parse() -> Result<Flags, Failure> {
        let (mut flags, mut words) = (BTreeMap::new(), std::env::args().skip(1));
        while let Some(word) = words.next() {
            let name = FLAGS.into_iter().find(|name| word.strip_prefix("--") == Some(name));
            let name = name.ok_or(USAGE)?;
            flags.insert(name, words.next().ok_or(USAGE)?);
        }
        Ok(Flags(flags))
    }

    fn require(&self, name: &str) -> Result<&str, Failure> {
        Ok(self.0.get(name).ok_or_else(|| format!("--{name} is missing\n{USAGE}"))?)
    }

    fn number(&self, name: &str, default: u64) -> Result<u64, Failure> {
        let parsed = self.0.get(name).map_or(Ok(default), |value| value.parse());
        Ok(parsed.map_err(|_| format!("--{name} must be a number"))?)
    }
}
