//! `dev`: a durable cluster of child processes on this host.
//!
//! It does not restart members, so that users can kill and restart them by hand.
//!
//! Invariants:
//! 1. It changes or deletes only folders that it created.
//! 2. No member outlives this process.

mod child;
pub(crate) mod cluster_file;
mod folder;
pub(crate) mod health;
pub(crate) mod plan;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::arguments::{self, Dev};
use crate::client::Client;
use crate::client::leader::leader_among;
use crate::failure::Failure;
use crate::signals::{Signals, Wake};
use child::Child;
use cluster_file::{ClusterFile, DevMember};
use folder::Folder;
use plan::Plan;

const POLL: Duration = Duration::from_millis(50);
const SLOW: Duration = Duration::from_secs(3);
const ANSWER: Duration = Duration::from_secs(2);
const STOP: Duration = Duration::from_secs(10);

pub(crate) fn run(options: &Dev, program: &OsString) -> Result<(), Failure> {
    let plan = Plan::new(options.members, options.base_port)?;
    check_ports(&plan)?;
    let folder = Folder::prepare(&options.dir, options.fresh, &plan)?;
    Client::block_on(async {
        let signals = Signals::open()?;
        Cluster::start(plan, folder, program)?.live(signals).await
    })
}

/// Another server on a member's address would respond in its place.
fn check_ports(plan: &Plan) -> Result<(), Failure> {
    let addresses = plan.members.iter().flat_map(|member| [member.endpoint(), member.peer()]);
    for address in addresses {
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

    async fn live(mut self, mut signals: Signals) -> Result<(), Failure> {
        if self.wait_ready(&mut signals).await?.is_end() {
            return self.stop(&mut signals).await;
        }
        self.welcome().await?;
        while self.children.iter().any(Child::runs) {
            if signals.next().await.is_end() {
                return self.stop(&mut signals).await;
            }
            self.tell_ended();
        }
        Err(Failure::Failed("all members have ended; their logs say why".to_owned()))
    }

    /// Returns [`Wake::Child`] once all are ready, or else the stop signal.
    async fn wait_ready(&mut self, signals: &mut Signals) -> Result<Wake, Failure> {
        let mut reported_at = self.begin;
        let mut waiting: Vec<usize> = (0..self.children.len()).collect();
        loop {
            let mut reasons = Vec::new();
            let mut still = Vec::new();
            for number in waiting {
                let member = &self.plan.members[number];
                if let Err(reason) = health::check(&member.endpoint()).await {
                    reasons.push(format!("{} is not ready: {reason}", member.name));
                    still.push(number);
                }
            }
            waiting = still;
            if waiting.is_empty() {
                return Ok(Wake::Child);
            }
            if reported_at.elapsed() >= SLOW {
                reported_at = Instant::now();
                reasons.iter().for_each(|reason| tell!("{reason}"));
            }
            if let Some(wake) = signals.within(POLL).await.filter(|wake| wake.is_end()) {
                return Ok(wake);
            }
            if let Some(sentence) = self.first_ended() {
                self.stop(signals).await?;
                return Err(Failure::Failed(sentence));
            }
        }
    }

    fn first_ended(&mut self) -> Option<String> {
        let ended = self.children.iter_mut().find_map(|child| {
            child.ended().map(|how| format!("{} {how} before it was ready", child.name()))
        })?;
        let ends: Vec<String> = self.children.iter().filter_map(Child::last_words).collect();
        Some(format!("{ended}; its log ends with:\n{}", ends.join("\n")))
    }

    fn tell_ended(&mut self) {
        for child in &mut self.children {
            if let Some(how) = child.ended() {
                tell!(
                    "{} (process {}) {how}; start it again with:\n  {} server --config-file {} \
                     2>>{}",
                    child.name(),
                    child.pid(),
                    self.program,
                    child.config_path().display(),
                    child.log_path().display()
                );
            }
        }
    }

    async fn welcome(&self) -> io::Result<()> {
        let endpoints: Vec<String> = self.plan.members.iter().map(plan::Member::endpoint).collect();
        let client = Client::new(&arguments::Client::of(endpoints.clone(), ANSWER));
        let leader = leader_among(&client, &endpoints).await.ok().map(|(endpoint, _)| endpoint);
        let mut out = io::stdout().lock();
        let (bold, plain) = if out.is_terminal() { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
        writeln!(out, "{bold}See the cluster at http://{}/{plain}\n", endpoints[0])?;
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
        let mut leader_pid = None;
        for (member, child) in self.plan.members.iter().zip(&self.children) {
            let leads = leader.as_ref() == Some(&member.endpoint());
            if leads {
                leader_pid = Some(child.pid());
            }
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
        writeln!(out, "  export JANGADA_ENDPOINTS={all}")?;
        writeln!(out, "  {program} put greeting hello")?;
        writeln!(out, "  {program} get greeting --endpoints {last}")?;
        writeln!(out, "  {program} status")?;
        if let Some(pid) = leader_pid.filter(|_| self.children.len() > 2) {
            let folder = self.folder.path().display();
            writeln!(out, "  kill -9 {pid}    # the leader; the others continue")?;
            if cfg!(feature = "lab") {
                writeln!(out, "  {program} bench failover --dir {folder}    # measures just that")?;
            }
        }
        writeln!(out, "\nCtrl-C stops all members.")?;
        out.flush()
    }

    async fn stop(&mut self, signals: &mut Signals) -> Result<(), Failure> {
        tell!("stopping");
        self.children.iter_mut().for_each(Child::terminate);
        let begin = Instant::now();
        while self.children.iter_mut().any(Child::still_runs) && begin.elapsed() < STOP {
            signals.within(POLL).await;
        }
        let mut clean = true;
        for (member, child) in self.plan.members.iter().zip(&mut self.children) {
            if child.still_runs() {
                tell!("{} did not stop within {STOP:?} and is killed", child.name());
                child.kill();
                clean = false;
            } else if !child.ended_well() {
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
