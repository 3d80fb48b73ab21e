//! `bench compare`: compares Jangada with a real etcd on the same host, with the same flags.
//!
//! Both clusters run all the time. Each scenario measures one right after the other, so that slow
//! changes of the host's speed affect both.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use jangada_bench::Access;
use jangada_bench::baseline;
use jangada_bench::load::{self, Operation, Report, Stop};
use jangada_bench::status;
use serde_json::json;

use super::side_by_side::{self, Runs, Scenario};
use crate::arguments::{self, Compare, Format, Measurable};
use crate::client::Client;
use crate::dev::health;
use crate::dev::plan::{Member, Plan};
use crate::failure::Failure;
use crate::output;

/// The distance between the base ports of Jangada's cluster and etcd's, which run side by side.
pub(super) const PORT_STEP: u16 = 1000;
/// The default time limit for a cluster to serve after a start.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval of the readiness checks when their duration is not measured.
const POLL: Duration = Duration::from_millis(50);
/// Interval of the readiness checks while their duration is measured.
const POLL_CLOSELY: Duration = Duration::from_millis(2);
/// A load is given up if no request is answered for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn run(client: &arguments::Client, compare: &Compare) -> Result<(), Failure> {
    let folder = Workspace::make(&compare.dir)?;
    let baseline = baseline::measure(&folder.path)?;
    let servers =
        contestants(&folder.path, Some(&compare.etcd), compare.base_port, compare.memory_budget)?;
    let mut scenarios = Vec::new();
    for operation in compare.operations.iter().copied().map(operation_of) {
        for clients in &compare.clients {
            let mut measured: Vec<Runs> = servers
                .iter()
                .map(|(name, _)| Runs { server: name.clone(), reports: Vec::new() })
                .collect();
            for run in 1..=compare.runs {
                tell!("{}, {clients} clients, run {run} of {}", operation.name(), compare.runs);
                for ((_, server), measured) in servers.iter().zip(&mut measured) {
                    measured.reports.push(server.measure(compare, operation, *clients)?);
                }
            }
            scenarios.push(Scenario(measured));
        }
    }
    if client.output == Some(Format::Json) {
        return Ok(output::print_json(&json!({"scenarios": scenarios, "baseline": baseline}))?);
    }
    Ok(side_by_side::print(&scenarios, Some(&baseline))?)
}

/// Starts a cluster of Jangada, after one of etcd if that program exists.
pub(super) fn contestants(
    folder: &Path,
    etcd: Option<&Path>,
    base_port: u16,
    memory_budget: Option<u64>,
) -> Result<Vec<(String, Contestant)>, Failure> {
    let mut servers = Vec::new();
    if let Some(program) = etcd
        && let Some(name) = etcd_name(program)
    {
        let port = base_port.saturating_add(PORT_STEP);
        servers.push((name, Contestant::start(folder, "etcd", program, port)?));
    }
    let flags = memory_budget.iter().map(|bytes| format!("--memory-budget={bytes}")).collect();
    let setup = Setup { flags, ..Setup::plain(3) };
    let jangada = Contestant::start_with(folder, "jangada", &own_program()?, base_port, setup)?;
    servers.push(("jangada".to_owned(), jangada));
    Ok(servers)
}

pub(super) fn own_program() -> Result<PathBuf, Failure> {
    std::env::current_exe()
        .map_err(|error| Failure::Failed(format!("this program has no path: {error}")))
}

pub(super) fn etcd_name(program: &Path) -> Option<String> {
    let version = version_of(program);
    if version.is_none() {
        tell!(
            "{} is no etcd that runs, so there is nothing to compare with; name one with --etcd",
            program.display()
        );
    }
    version.map(|version| format!("etcd {version}"))
}

fn operation_of(measurable: Measurable) -> Operation {
    match measurable {
        Measurable::Put => Operation::Put,
        Measurable::Get => Operation::GetLinearizable,
        Measurable::SerializableGet => Operation::GetSerializable,
        Measurable::Txn => Operation::Txn,
        Measurable::Mixed => Operation::Mixed { reads_percent: 90 },
        Measurable::Range => Operation::RangeLinearizable { keys: 100 },
        Measurable::KeepAlive => Operation::KeepAlive,
    }
}

/// The first line of `--version`; `None` if the program does not exist.
pub(super) fn version_of(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let first = text.lines().next().filter(|_| output.status.success())?;
    Some(first.trim_start_matches("etcd Version: ").to_owned())
}

/// A new folder, deleted on drop.
pub(super) struct Workspace {
    pub(super) path: PathBuf,
}

impl Workspace {
    pub(super) fn make(other: &Path) -> Result<Workspace, Failure> {
        let path = other.join(format!("jangada-bench-{}", std::process::id()));
        std::fs::create_dir(&path)
            .map_err(|error| Failure::Failed(format!("{}: {error}", path.display())))?;
        Ok(Workspace { path })
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            tell!("{} is left behind: {error}", self.path.display());
        }
    }
}

/// The size and the settings of a temporary cluster.
pub(super) struct Setup {
    pub(super) members: u16,
    pub(super) flags: Vec<String>,
    /// With a dialer, members serve clients over TLS.
    pub(super) access: Access,
}

impl Setup {
    pub(super) fn plain(members: u16) -> Setup {
        Setup { members, flags: Vec::new(), access: Access::default() }
    }

    fn url(&self, member: &Member) -> String {
        let scheme = if self.access.dialer.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", member.endpoint())
    }

    fn endpoint(&self, member: &Member) -> String {
        if self.access.dialer.is_some() { self.url(member) } else { member.endpoint() }
    }
}

/// A temporary cluster of etcd or of Jangada. Its processes are killed on drop.
pub(super) struct Contestant {
    name: String,
    pub(super) program: PathBuf,
    pub(super) plan: Plan,
    pub(super) folder: PathBuf,
    processes: Vec<Child>,
    /// The leader's endpoint comes first, so that a single connection goes to the leader on both
    /// sides.
    pub(super) endpoints: Vec<String>,
    pub(super) setup: Setup,
    /// The time limit for a start.
    pub(super) patience: Duration,
}

impl Drop for Contestant {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // The data is deleted, so no graceful shutdown is needed. Errors mean that the process
            // has exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Contestant {
    pub(super) fn start(
        folder: &Path,
        name: &str,
        program: &Path,
        base_port: u16,
    ) -> Result<Contestant, Failure> {
        Contestant::start_with(folder, name, program, base_port, Setup::plain(3))
    }

    pub(super) fn start_with(
        folder: &Path,
        name: &str,
        program: &Path,
        base_port: u16,
        setup: Setup,
    ) -> Result<Contestant, Failure> {
        let plan = plan(setup.members, base_port)?;
        let endpoints = plan.members.iter().map(|member| setup.endpoint(member)).collect();
        let folder = folder.to_path_buf();
        let (name, program) = (name.to_owned(), program.to_path_buf());
        let (processes, patience) = (Vec::new(), READY_TIMEOUT);
        let mut contestant =
            Contestant { name, program, plan, folder, processes, endpoints, setup, patience };
        for member in 0..contestant.plan.members.len() {
            let process = contestant.spawn(member)?;
            contestant.processes.push(process);
        }
        Client::block_on(contestant.ready(POLL))?;
        let leader =
            Client::block_on(status::leader(&contestant.endpoints, &contestant.setup.access))?;
        contestant.endpoints.sort_by_key(|endpoint| *endpoint != leader);
        Ok(contestant)
    }

    fn spawn(&self, member: usize) -> Result<Child, Failure> {
        let member = &self.plan.members[member];
        let home = self.home(member);
        spawn(&self.program, &self.plan, member, &home, "new", &self.setup).map_err(|error| {
            Failure::Failed(format!("{} cannot be started: {error}", self.program.display()))
        })
    }

    fn home(&self, member: &Member) -> PathBuf {
        self.folder.join(format!("{}-{}", self.name, member.name))
    }

    fn last_log_lines(&self) -> String {
        let last = |member: &Member| {
            let log = std::fs::read_to_string(self.home(member).with_extension("log"));
            format!("{}: {}", member.name, log.unwrap_or_default().lines().last().unwrap_or(""))
        };
        self.plan.members.iter().map(last).collect::<Vec<_>>().join("\n")
    }

    /// Kills and restarts a follower, or the only member. Returns the time from the restart until
    /// all members are ready.
    pub(super) fn restart(&mut self) -> Result<Duration, Failure> {
        let leader = &self.endpoints[0];
        let follower =
            self.plan.members.iter().position(|member| self.setup.endpoint(member) != *leader);
        let follower = follower.unwrap_or(0);
        self.processes[follower].kill().map_err(unkillable)?;
        self.restart_killed(follower)
    }

    /// Restarts a killed member. Returns how long it takes until all members serve a linearizable
    /// read.
    pub(super) fn restart_killed(&mut self, member: usize) -> Result<Duration, Failure> {
        self.processes[member].wait().map_err(unkillable)?;
        let begin = Instant::now();
        self.processes[member] = self.spawn(member)?;
        Client::block_on(self.ready(POLL_CLOSELY))?;
        Ok(begin.elapsed())
    }

    /// The leader's position and process ID.
    pub(super) fn leader(&self) -> Result<(usize, u32), Failure> {
        let leader = Client::block_on(status::leader(&self.endpoints, &self.setup.access))?;
        let place =
            self.plan.members.iter().position(|member| self.setup.endpoint(member) == leader);
        let place = place.expect("the leader was found among these endpoints");
        Ok((place, self.processes[place].id()))
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }

    async fn ready(&self, poll: Duration) -> Result<(), Failure> {
        let (name, patience) = (&self.name, self.patience);
        let begin = Instant::now();
        for member in &self.plan.members {
            while let Err(reason) = self.check(member).await {
                if begin.elapsed() >= patience {
                    return Err(Failure::Failed(format!(
                        "{name} does not serve on {} after {patience:?}: {reason}; other \
                         --base-port may be free; the members' logs end with:\n{}",
                        member.endpoint(),
                        self.last_log_lines()
                    )));
                }
                tokio::time::sleep(poll).await;
            }
        }
        Ok(())
    }

    /// The health check cannot use TLS, so a secured member only has to know a leader.
    async fn check(&self, member: &Member) -> Result<(), String> {
        if self.setup.access.dialer.is_none() {
            return health::check(&member.endpoint()).await;
        }
        let member_status =
            status::member_status(&self.setup.url(member), &self.setup.access).await;
        match member_status.map_err(|error| error.to_string())?.leader {
            0 => Err("it has no leader".to_owned()),
            _ => Ok(()),
        }
    }

    fn measure(
        &self,
        compare: &Compare,
        operation: Operation,
        clients: usize,
    ) -> Result<Report, Failure> {
        let options = load::Options {
            endpoints: self.endpoints.clone(),
            access: Access::default(),
            operation,
            clients,
            // As in etcd's published benchmarks.
            connections: clients.min(if clients <= 64 { 16 } else { 100 }),
            stop: Stop::Duration(compare.duration),
            rate: None,
            key_space: compare.key_space,
            key_order: load::KeyOrder::Random,
            busy: load::Busy::Fails,
            value_bytes: compare.val_size,
            stall: STALL_TIMEOUT,
            pids: self.pids(),
            disk: Some(self.folder.clone()),
            seed: 1,
        };
        Ok(load::run(&options, &|_| {})?)
    }
}

/// Consecutive ports, for clusters that are restarted repeatedly. The ports of [`Plan::new`] reach
/// into the range of outgoing connections, where a closed connection occupies its port for a
/// minute.
pub(super) fn plan(count: u16, base_port: u16) -> Result<Plan, Failure> {
    let port = |number: u16| base_port.checked_add(2 * number).filter(|port| *port < u16::MAX);
    let member = |number| Some(Member { name: format!("m{}", number + 1), port: port(number)? });
    let members = (0..count).map(member).collect::<Option<Vec<_>>>();
    members
        .map(|members| Plan { members })
        .ok_or_else(|| Failure::Usage(format!("{count} members do not fit above port {base_port}")))
}

fn unkillable(error: io::Error) -> Failure {
    Failure::Failed(format!("a member cannot be killed: {error}"))
}

/// `state` is `new` or `existing`. etcd and Jangada take the same flags.
pub(super) fn spawn(
    program: &Path,
    plan: &Plan,
    member: &Member,
    home: &Path,
    state: &str,
    setup: &Setup,
) -> io::Result<Child> {
    let client = setup.url(member);
    let peer = format!("http://{}", member.peer());
    let log = File::create(home.with_extension("log"))?;
    let mut command = Command::new(program);
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(variable);
        }
    }
    command
        .args(["--name", &member.name])
        .arg("--data-dir")
        .arg(home)
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &plan.initial_cluster()])
        .args(["--initial-cluster-state", state])
        .args(&setup.flags)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
}
