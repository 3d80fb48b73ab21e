//! Runs one member of the replicated database.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use jangada::net::fetch_member_list;
use jangada::raw::{Config, Durable, Node, Sessions};
use jangada::NodeId;
use jangada_sqlite::database::Database;
use jangada_sqlite::http;

const USAGE: &str = "\
usage: jangada-sqlite --id N --dir DIR --http ADDRESS --members N=ADDRESS,...
  --join            this member was added to a running cluster (POST /members)
  --cluster N       the cluster's ID, the same on all members (default 1)
  --restore FILE    restore a backup into an empty DIR, and exit
  --release N       behave as release 1 or 2 of this program (default 2)
  --log-bytes N     bytes of entries between syncs of the database, and kept in
                    the log for members that lag (default 16777216)";

const FLAGS: [&str; 9] =
    ["id", "dir", "http", "members", "join", "cluster", "restore", "release", "log-bytes"];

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
    let directory = Path::new(flags.require("dir")?);
    let log_bytes = flags.number("log-bytes", 16 << 20)?;
    let mut config = config(flags, &directory.join("log"))?;
    config.options.trailing_bytes_max = log_bytes;
    // The log is purged in whole segments.
    config.log_options.segment_bytes_max = log_bytes.clamp(64 << 10, 64 << 20);
    config.log_options.segment_bytes_min = log_bytes.clamp(64 << 10, 1 << 20);
    let database = Durable::open(directory.join("database"), Database::<RELEASE>::open)?;
    let machine = Sessions::new(database.sync_after_bytes(log_bytes))?;
    if let Some(backup) = flags.0.get("restore") {
        let file = File::open(backup).map_err(|error| format!("{backup}: {error}"))?;
        let summary = jangada::raw::restore(file, &mut config, machine)?;
        println!("restored the state as of entry {}", summary.applied.index);
        return Ok(());
    }
    let server = tiny_http::Server::http(flags.require("http")?)?;
    let node = Node::start(config, machine)?;
    http::serve(server, node.handle())?;
    Ok(node.wait()?)
}

fn config(flags: &Flags, log: &Path) -> Result<Config, Failure> {
    let id = NodeId(flags.require("id")?.parse().map_err(|_| "--id must be a number")?);
    let member = |member: &str| {
        let (id, address) = member.split_once('=')?;
        Some((NodeId(id.parse().ok()?), address.to_owned()))
    };
    let members: Option<Vec<_>> = flags.require("members")?.split(',').map(member).collect();
    let members = members.ok_or("--members must look like 1=127.0.0.1:7001,2=127.0.0.1:7002")?;
    // A member that has a log follows it.
    if !flags.0.contains_key("join") || log.exists() {
        let cluster = flags.number("cluster", 1)?;
        return Ok(Config { cluster, ..Config::new(id, members, log) });
    }
    let addresses = |is_own: bool| -> Vec<String> {
        let members = members.iter().filter(|(member, _)| (*member == id) == is_own);
        members.map(|(_, address)| address.clone()).collect()
    };
    let timeout = Duration::from_secs(30);
    let list = fetch_member_list(&addresses(false), &addresses(true), None, timeout)?;
    Ok(Config::join(&list, log).ok_or("add this member first, with POST /members")?)
}

struct Flags(BTreeMap<&'static str, String>);

impl Flags {
    fn parse() -> Result<Flags, Failure> {
        let (mut flags, mut words) = (BTreeMap::new(), std::env::args().skip(1));
        while let Some(word) = words.next() {
            let name = FLAGS.into_iter().find(|name| word.strip_prefix("--") == Some(name));
            let name = name.ok_or(USAGE)?;
            let value = if name == "join" { Some(String::new()) } else { words.next() };
            flags.insert(name, value.ok_or(USAGE)?);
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
