//! `dev`: a durable cluster of child processes on this host.
//!
//! A member that ends is not restarted: the command exists for killing a member and restarting it
//! by hand.
//!
//! Invariants:
//! 1. Only folders that this command has created are written to or deleted.
//! 2. No member outlives this process, however that ends.

mod child;
mod folder;
mod health;
mod plan;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::arguments::{self, Dev};
use crate::client::Client;
use crate::client::leader::leader_among;
use crate::cluster_file::{ClusterFile, DevMember};
use crate::failure::Failure;
use crate::server::BUILD_NOTICE;
use crate::signals::{Signals, Wake};
use child::Child;
use folder::Folder;
use plan::{Plan, Protocol};

/// How often the members are checked while they start or stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this time, a line explains what a member is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for finding the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member may take to stop: it transfers leadership and closes its log.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the first member is restarted so that another leads. Once is enough, unless the
/// machine is so busy that the handover fails.
const RESTARTS_MAX: usize = 5;

pub(crate) fn run(options: &Dev, program: &OsString) -> Result<(), Failure> {
    let protocol = if options.zookeeper { Protocol::ZooKeeper } else { Protocol::Etcd };
    let plan = Plan {
        protocol,
        has_consul: options.consul,
        ..Plan::new(options.members, options.base_port)?
    };
    check_ports(&plan)?;
    let folder = Folder::prepare(&options.dir, options.fresh, &plan)?;
    Client::block_on(async {
        let signals = Signals::open()?;
        Cluster::start(plan, folder, program)?.supervise(signals).await
    })
}

/// Fails if a planned port is in use, because another server would respond in the member's place.
fn check_ports(plan: &Plan) -> Result<(), Failure> {
    let addresses = plan.members.iter().flat_map(|member| [member.endpoint(), member.peer()]);
    let consul =
        plan.members.iter().filter(|_| plan.has_consul).flat_map(plan::Member::consul_ports);
    for address in addresses.chain(consul.map(|port| format!("127.0.0.1:{port}"))) {
        TcpListener::bind(&address).map_err(|error| {
            Failure::Failed(format!(
                "{address} cannot be used: {error}; end what listens there, or choose other ports \
                 with --base-port"
            ))
        })?;
    }
    Ok(())
}

struct Cluster {
    plan: Plan,
    folder: Folder,
    program: String,
    children: Vec<Child>,
    begin: Instant,
}

impl Cluster {
    fn start(plan: Plan, folder: Folder, program: &OsString) -> Result<Cluster, Failure> {
        let mut children = Vec::new();
        for member in &plan.members {
            children.push(Child::start(member, &plan, &folder)?);
        }
        let program = program.to_string_lossy().into_owned();
        let cluster = Cluster { plan, folder, program, children, begin: Instant::now() };
        cluster.write_file()?;
        Ok(cluster)
    }

    fn write_file(&self) -> Result<(), Failure> {
        let members =
            self.plan.members.iter().zip(&self.children).map(|(member, child)| DevMember {
                name: member.name.clone(),
                pid: child.pid(),
                endpoint: member.endpoint(),
                peer: member.peer(),
            });
        let file = ClusterFile { pid: std::process::id(), members: members.collect() };
        file.write(self.folder.path())
    }

    /// Waits until the members are ready, and then reports their exits until a signal stops them.
    async fn supervise(mut self, mut signals: Signals) -> Result<(), Failure> {
        if self.wait_ready(&mut signals).await?.is_end() {
            return self.stop(&mut signals).await;
        }

        // The welcome invites the user to kill the leader. The web page and the clients' default
        // endpoint must survive that, and the first member serves both.
        let mut leader = self.leader().await;
        for _ in 0..RESTARTS_MAX {
            if leader != Some(0) || !self.survives_a_kill() {
                break;
            }
            if self.restart_first(&mut signals).await?.is_end() {
                return self.stop(&mut signals).await;
            }
            leader = self.leader().await;
        }

        self.welcome(leader)?;
        while self.children.iter().any(Child::runs) {
            if signals.next().await.is_end() {
                return self.stop(&mut signals).await;
            }
            self.report_exits();
        }
        Err(Failure::Failed("all members have ended; their logs say why".to_owned()))
    }

    /// Returns [`Wake::Child`] when all members are ready, otherwise the signal to stop.
    async fn wait_ready(&mut self, signals: &mut Signals) -> Result<Wake, Failure> {
        let mut reported_at = self.begin;
        let mut waiting: Vec<usize> = (0..self.children.len()).collect();
        loop {
            let mut reasons = Vec::new();
            let mut still = Vec::new();
            for number in waiting {
                let member = &self.plan.members[number];
                let health = match self.plan.protocol {
                    Protocol::Etcd => health::check(&member.endpoint()).await,
                    Protocol::ZooKeeper => jangada_zookeeper::mode_of(&member.endpoint()).map(drop),
                };
                if let Err(reason) = health {
                    reasons.push(format!("{} is not ready: {reason}", member.name));
                    still.push(number);
                }
            }
            waiting = still;
            if waiting.is_empty() {
                return Ok(Wake::Child);
            }
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                reasons.iter().for_each(|reason| tell!("{reason}"));
            }
            if let Some(wake) = signals.within(POLL_INTERVAL).await.filter(|wake| wake.is_end()) {
                return Ok(wake);
            }
            if let Some(description) = self.first_ended() {
                self.stop(signals).await?;
                return Err(Failure::Failed(description));
            }
        }
    }

    /// Whether a majority remains if one member is killed.
    fn survives_a_kill(&self) -> bool {
        self.children.len() > 2
    }

    fn endpoints(&self) -> Vec<String> {
        self.plan.members.iter().map(plan::Member::endpoint).collect()
    }

    /// The position of the member that reports itself as the leader.
    async fn leader(&self) -> Option<usize> {
        let endpoints = self.endpoints();
        match self.plan.protocol {
            Protocol::Etcd => {
                let client = Client::new(&arguments::Client::of(endpoints.clone(), LEADER_TIMEOUT));
                let (leader, _) = leader_among(&client, &endpoints).await.ok()?;
                endpoints.iter().position(|endpoint| *endpoint == leader)
            }
            Protocol::ZooKeeper => endpoints.iter().position(|address| {
                jangada_zookeeper::mode_of(address).is_ok_and(|mode| mode != "follower")
            }),
        }
    }

    /// Stops the first member and starts it again. Returns as [`Cluster::wait_ready`] does.
    ///
    /// A leader that stops hands its role over. Unlike a request to transfer leadership, that works
    /// with every protocol, and needs no password if authentication is enabled.
    async fn restart_first(&mut self, signals: &mut Signals) -> Result<Wake, Failure> {
        let first = &mut self.children[0];
        let begin = Instant::now();
        first.terminate();
        while first.poll_running() && begin.elapsed() < STOP_TIMEOUT {
            if let Some(wake) = signals.within(POLL_INTERVAL).await.filter(|wake| wake.is_end()) {
                return Ok(wake);
            }
        }
        first.kill();

        *first = Child::start(&self.plan.members[0], &self.plan, &self.folder)?;
        self.write_file()?;
        self.wait_ready(signals).await
    }

    /// How the first member ended that exited before all were ready.
    fn first_ended(&mut self) -> Option<String> {
        let ended = self.children.iter_mut().find_map(|child| {
            child.ended().map(|how| format!("{} {how} before it was ready", child.name()))
        })?;
        let ends: Vec<String> = self.children.iter().filter_map(Child::log_tail).collect();
        Some(format!("{ended}; its log ends with:\n{}", ends.join("\n")))
    }

    fn report_exits(&mut self) {
        for child in &mut self.children {
            if let Some(how) = child.ended() {
                tell!(
                    "{} (process {}) {how}; start it again with:\n  {} {} {} 2>>{}",
                    child.name(),
                    child.pid(),
                    self.program,
                    child::command_of(self.plan.protocol),
                    child.config_path().display(),
                    child.log_path().display()
                );
            }
        }
    }

    /// Prints the members, and some commands to try. `leader` is a position among the members.
    #[expect(clippy::disallowed_methods, reason = "it prints no data of users, and has bold text")]
    fn welcome(&self, leader: Option<usize>) -> io::Result<()> {
        let endpoints = self.endpoints();
        let leader_pid = leader.map(|leader| self.children[leader].pid());
        let page = match self.plan.protocol {
            Protocol::Etcd => endpoints[0].clone(),
            Protocol::ZooKeeper => format!("127.0.0.1:{}", self.plan.members[0].admin_port()),
        };
        let mut out = io::stdout().lock();
        let (bold, plain) = if out.is_terminal() { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
        writeln!(out, "{bold}See the cluster at http://{page}/{plain}\n")?;
        writeln!(
            out,
            "{bold}{} ready{plain} in {:.1} s; data and logs in {}\n",
            match self.children.len() {
                1 => "One member is".to_owned(),
                count => format!("{count} members are"),
            },
            self.begin.elapsed().as_secs_f64(),
            self.folder.path().display()
        )?;
        writeln!(out, "  {:<8}{:<10}{:<18}{:<18}role", "member", "process", "clients", "members")?;
        for (member, child) in self.plan.members.iter().zip(&self.children) {
            let leads = leader_pid == Some(child.pid());
            writeln!(
                out,
                "  {:<8}{:<10}{:<18}{:<18}{}",
                member.name,
                child.pid(),
                member.endpoint(),
                member.peer(),
                if leads { "leader" } else { "follower" }
            )?;
        }
        let program = &self.program;
        let all = endpoints.join(",");
        let last = endpoints.last().expect("there is at least one member");
        writeln!(out, "\n{bold}Try in another terminal:{plain}")?;
        let is_etcd = self.plan.protocol == Protocol::Etcd;
        if is_etcd {
            writeln!(out, "  export JANGADA_ENDPOINTS={all}")?;
            writeln!(out, "  {program} put greeting hello")?;
            writeln!(out, "  {program} get greeting --endpoints {last}")?;
            writeln!(out, "  {program} status")?;
        } else {
            writeln!(out, "  zkCli.sh -server {all}    # or any other client")?;
            writeln!(out, "  curl http://{page}/commands/monitor")?;
        }
        if self.plan.has_consul {
            let [http, dns] = self.plan.members[0].consul_ports();
            let register = format!("127.0.0.1:{http}/v1/agent/service/register");
            writeln!(out, r#"  curl -X PUT {register} -d '{{"Name":"web"}}'"#)?;
            writeln!(out, "  dig @127.0.0.1 -p {dns} web.service.consul")?;
        }
        if let Some(pid) = leader_pid.filter(|_| self.survives_a_kill()) {
            let folder = self.folder.path().display();
            writeln!(out, "  kill -9 {pid}    # the leader; the others continue")?;
            if is_etcd && crate::lab::find().is_some() {
                writeln!(out, "  {program} bench failover --dir {folder}    # measures just that")?;
            }
        }
        if let Some(notice) = BUILD_NOTICE {
            writeln!(out, "\nNote: {notice}.")?;
        }
        writeln!(out, "\nCtrl-C stops all members.")?;
        out.flush()
    }

    /// Stops all members at the same time, and kills those that exceed the timeout.
    async fn stop(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        tell!("stopping");
        self.children.iter_mut().for_each(Child::terminate);
        let begin = Instant::now();
        while self.children.iter_mut().any(Child::poll_running) && begin.elapsed() < STOP_TIMEOUT {
            signals.within(POLL_INTERVAL).await;
        }
        let mut clean = true;
        for (member, child) in self.plan.members.iter().zip(&mut self.children) {
            if child.poll_running() {
                tell!("{} did not stop within {STOP_TIMEOUT:?} and is killed", child.name());
                child.kill();
                clean = false;
            } else if !child.exited_cleanly() {
                let (how, tail) = (child.ended().unwrap_or_default(), child.log_tail());
                tell!("{} {how}; its log ends with:\n{}", child.name(), tail.unwrap_or_default());
                clean = false;
            } else if TcpStream::connect(member.endpoint()).is_ok() {
                tell!(
                    "{} was started again by hand and still runs; end it where you started it",
                    member.name
                );
            }
        }
        if clean { Ok(()) } else { Err(Failure::AlreadyReported) }
    }
}
