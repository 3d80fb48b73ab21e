//! The processes of the demonstration's cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::Failure;

pub(super) type HostId = u64;

/// The hosts that found the cluster.
pub(super) const INITIAL_HOSTS: [HostId; 3] = [1, 2, 3];

/// The hosts that join later.
pub(super) const LATER: [HostId; 2] = [4, 5];

/// Small ranges and short rounds, so that a minute shows what otherwise takes an hour.
const SETTINGS: &str = "--range-bytes 32768 --range-requests 10 --round-ms 250 --pause-rounds 4 \
                        --down-after-rounds 12";

/// The ports to choose from. They lie below those that the system gives to outgoing connections,
/// one of which could otherwise take a port before its host starts.
const PORTS: std::ops::Range<u16> = 10_000..30_000;

/// How many lines of each host's log an error shows.
const LOG_LINES: usize = 20;

/// Dropping this kills the hosts and removes their files. If this process is killed itself, the
/// hosts see their input end, and exit.
pub(super) struct Hosts {
    running: BTreeMap<HostId, Child>,
    addresses: BTreeMap<HostId, Addresses>,
    program: PathBuf,
    pub(super) folder: TempDir,
}

struct Addresses {
    client: String,
    peer: String,
}

impl Hosts {
    pub(super) fn new(program: PathBuf) -> Result<Hosts, Failure> {
        let first = fastrand::Rng::with_seed(std::process::id().into()).u16(PORTS);
        let all =
            (first..PORTS.end).chain(PORTS.start..first).map(|port| format!("127.0.0.1:{port}"));
        let mut free = all.filter(|address| TcpListener::bind(address).is_ok());
        let mut addresses = BTreeMap::new();
        for id in INITIAL_HOSTS.into_iter().chain(LATER) {
            let (client, peer) = free.next().zip(free.next()).ok_or("there is no free port")?;
            addresses.insert(id, Addresses { client, peer });
        }
        let folder = tempfile::Builder::new().prefix("sharded-").tempdir()?;
        Ok(Hosts { running: BTreeMap::new(), addresses, program, folder })
    }

    pub(super) fn start(&mut self, id: HostId) -> Result<(), Failure> {
        let mut command = Command::new(&self.program);
        command.args(["serve", "--exit-with-input", "--id", &id.to_string()]);
        command.args(["--address", self.client(id)]).args(SETTINGS.split(' '));
        command.arg("--data-dir").arg(self.folder.path().join(id.to_string()));
        if INITIAL_HOSTS.contains(&id) {
            let initial_hosts = INITIAL_HOSTS.map(|id| format!("{id}={}", self.peer(id)));
            command.args(["--initial-hosts", &initial_hosts.join(",")]);
        } else {
            command.args(["--peer", self.peer(id), "--join", self.peer(INITIAL_HOSTS[0])]);
        }
        let log = File::create(self.folder.path().join(format!("{id}.log")))?;
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn()?;
        self.running.insert(id, child);
        Ok(())
    }

    /// Ends a host with SIGKILL.
    pub(super) fn kill(&mut self, id: HostId) {
        if let Some(mut child) = self.running.remove(&id) {
            // These fail only if the host has ended already.
            let _ = (child.kill(), child.wait());
        }
    }

    /// The hosts that should be running. It is an error if one has ended by itself.
    pub(super) fn running(&mut self) -> Result<Vec<HostId>, Failure> {
        for (id, child) in &mut self.running {
            if let Some(status) = child.try_wait()? {
                return Err(format!("host {id} has ended with {status}").into());
            }
        }
        Ok(self.running.keys().copied().collect())
    }

    /// The processor time of each running host in clock ticks, where `/proc` tells it.
    pub(super) fn cpu_ticks(&self) -> BTreeMap<HostId, f64> {
        let ticks = |child: &Child| {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).ok()?;
            // The fields utime and stime of proc(5).
            let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
            times.map(|time| time.parse::<f64>().ok()).sum::<Option<f64>>()
        };
        self.running.iter().map(|(id, child)| (*id, ticks(child).unwrap_or(0.0))).collect()
    }

    pub(super) fn client(&self, id: HostId) -> &str {
        &self.addresses[&id].client
    }

    pub(super) fn peer(&self, id: HostId) -> &str {
        &self.addresses[&id].peer
    }

    /// The end of each host's log.
    pub(super) fn logs(&self) -> String {
        let tail = |id: &HostId| {
            let log = std::fs::read_to_string(self.folder.path().join(format!("{id}.log"))).ok()?;
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            Some(format!("\n\nthe end of the log of host {id}:\n{tail}"))
        };
        self.addresses.keys().filter_map(tail).collect()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        INITIAL_HOSTS.into_iter().chain(LATER).for_each(|id| self.kill(id));
    }
}
