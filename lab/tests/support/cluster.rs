//! A cluster of real processes on the loopback interface: Jangada or etcd, with the same flags.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::client::Client;
use super::ports::free_port;
use super::process::Process;
use super::third_party::Etcd;
use super::until;

/// The time limit of an HTTP request, longer than any single response takes. Callers then retry.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The flag of members that join automatically, and their files in the cluster's folder.
const AUTO: &str = "--initial-cluster-state=auto";
const MEMBERS_FILE: &str = "members";
const SECRET_FILE: &str = "secret";

#[derive(Clone, Debug)]
pub(crate) enum Program {
    Jangada,
    /// The Jangada at this path, such as an optimised one for a benchmark.
    JangadaAt(PathBuf),
    Etcd(Etcd),
}

impl Program {
    fn command(&self) -> Command {
        match self {
            Program::Jangada => {
                let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
                command.arg("server");
                command
            }
            Program::JangadaAt(path) => Command::new(path),
            Program::Etcd(etcd) => Command::new(&etcd.path),
        }
    }

    pub(crate) fn name(&self) -> String {
        match self {
            Program::Jangada => "jangada".to_owned(),
            Program::JangadaAt(path) => path.display().to_string(),
            Program::Etcd(etcd) => format!("etcd {}", etcd.version),
        }
    }
}

/// The program, the flags and the data directories of a cluster that is still to be made.
pub(crate) struct Plan {
    program: Program,
    flags: Vec<String>,
    folders: Vec<Option<PathBuf>>,
    token: String,
}

impl Plan {
    pub(crate) fn new(program: Program, members: usize) -> Plan {
        let token = format!("token-{}", fastrand::u64(..));
        Plan { program, flags: Vec::new(), folders: vec![None; members], token }
    }

    /// Members of the binary under test that report the version of this etcd.
    pub(crate) fn like(etcd: &Etcd, members: usize) -> Plan {
        Plan::new(Program::Jangada, members).flag("reported-version", &etcd.version)
    }

    /// Members that join automatically. All are declared, until [`Cluster::declare`] changes that.
    pub(crate) fn joining(members: usize) -> Plan {
        let mut plan = Plan::new(Program::Jangada, members);
        plan.flags.push(AUTO.to_owned());
        plan.flag("initial-cluster-file", MEMBERS_FILE).flag("cluster-secret-file", SECRET_FILE)
    }

    pub(crate) fn flag(mut self, flag: &str, value: impl ToString) -> Plan {
        self.flags.push(format!("--{flag}={}", value.to_string()));
        self
    }

    pub(crate) fn folder(mut self, member: usize, folder: &Path) -> Plan {
        self.folders[member] = Some(folder.to_owned());
        self
    }

    pub(crate) fn prepare(self) -> Cluster {
        let home = TempDir::new().expect("a temporary folder can be made");
        let Plan { program, flags, token, folders } = self;
        let mut cluster = Cluster { program, flags, token, members: Vec::new(), home };
        for folder in &folders {
            let member = cluster.lay_out();
            if let Some(folder) = folder {
                cluster.members[member].data.clone_from(folder);
            }
        }
        if cluster.is_joining() {
            let secret = cluster.home().join(SECRET_FILE);
            std::fs::write(secret, "the secret of this cluster").expect("a file can be written");
            cluster.declare(folders.len());
        }
        cluster
    }

    pub(crate) async fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        cluster.begin().await;
        cluster
    }
}

pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) data: PathBuf,
    pub(crate) log: PathBuf,
    pub(crate) client_url: String,
    pub(crate) peer_url: String,
    /// `--initial-cluster` of a member that joins an existing cluster.
    joins: Option<String>,
    process: Option<Process>,
}

/// The processes and files of a cluster. Members are identified by position, from 0.
pub(crate) struct Cluster {
    pub(crate) program: Program,
    flags: Vec<String>,
    token: String,
    pub(crate) members: Vec<Member>,
    home: TempDir,
}

impl Cluster {
    pub(crate) async fn three() -> Cluster {
        Plan::new(Program::Jangada, 3).start().await
    }

    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn endpoints(&self) -> String {
        let urls: Vec<&str> =
            self.members.iter().map(|member| member.client_url.as_str()).collect();
        urls.join(",")
    }

    fn is_joining(&self) -> bool {
        self.flags.iter().any(|flag| flag == AUTO)
    }

    /// Declares the first `count` servers as the members.
    pub(crate) fn declare(&self, count: usize) {
        let line = |member: &Member| format!("{}={}\n", member.name, member.peer_url);
        let (file, text) = (self.home().join(MEMBERS_FILE), self.members[..count].iter().map(line));
        std::fs::write(file.with_extension("new"), text.collect::<String>()).expect("it fits");
        std::fs::rename(file.with_extension("new"), file).expect("a file can be moved");
    }

    pub(crate) fn command(&self, member: usize) -> Command {
        let first = self.members.iter().filter(|member| member.joins.is_none());
        let initial: Vec<String> =
            first.map(|member| format!("{}={}", member.name, member.peer_url)).collect();
        let member = &self.members[member];
        let (initial, state) = match &member.joins {
            Some(initial) => (initial.clone(), "existing"),
            None => (initial.join(","), "new"),
        };
        let bootstrap = [
            format!("--initial-cluster={initial}"),
            format!("--initial-cluster-token={}", self.token),
            format!("--initial-cluster-state={state}"),
        ];
        let mut command = self.program.command();
        command
            .arg(format!("--name={}", member.name))
            .arg(format!("--data-dir={}", member.data.display()))
            .arg(format!("--listen-client-urls={}", member.client_url))
            .arg(format!("--advertise-client-urls={}", member.client_url))
            .arg(format!("--listen-peer-urls={}", member.peer_url))
            .arg(format!("--initial-advertise-peer-urls={}", member.peer_url))
            .args(if self.is_joining() { &[][..] } else { &bootstrap })
            .args(&self.flags)
            .current_dir(self.home.path());
        command
    }

    /// The flags of `snapshot restore` for a member that has not started yet.
    pub(crate) fn restore_flags(&self, member: usize) -> Vec<String> {
        let wanted = [
            "--name=",
            "--data-dir=",
            "--initial-cluster=",
            "--initial-cluster-token=",
            "--initial-advertise-peer-urls=",
        ];
        let command = self.command(member);
        let words = command.get_args().filter_map(|word| word.to_str());
        words
            .filter(|word| wanted.iter().any(|flag| word.starts_with(flag)))
            .map(Into::into)
            .collect()
    }

    /// Prepares another server, which is not a member yet. Returns its position.
    pub(crate) fn lay_out(&mut self) -> usize {
        let name = format!("m{}", self.members.len() + 1);
        self.members.push(Member {
            log: self.home.path().join(format!("{name}.log")),
            data: self.home.path().join(format!("{name}.data")),
            client_url: format!("http://127.0.0.1:{}", free_port()),
            peer_url: format!("http://127.0.0.1:{}", free_port()),
            name,
            joins: None,
            process: None,
        });
        self.members.len() - 1
    }

    /// Makes a prepared server start as if the members that `initial` names had added it.
    pub(crate) fn claim(&mut self, member: usize, initial: &str) {
        self.members[member].joins = Some(initial.to_owned());
    }

    /// Adds a prepared server through `asked`, and starts it. Returns its ID.
    pub(crate) async fn join(&mut self, member: usize, asked: usize, is_learner: bool) -> u64 {
        let urls = [self.members[member].peer_url.clone()];
        let added =
            until(async || self.client(asked).member_add(&urls, is_learner).await.ok()).await;
        let id = added.member.expect("the new member is named").id;
        let name = |other: &etcdserverpb::Member| match other.id == id {
            true => self.members[member].name.clone(),
            false => other.name.clone(),
        };
        let initial: Vec<String> = added
            .members
            .iter()
            .flat_map(|other| {
                other.peer_ur_ls.iter().map(move |url| format!("{}={url}", name(other)))
            })
            .collect();
        self.members[member].joins = Some(initial.join(","));
        self.start(member);
        id
    }

    pub(crate) async fn id(&self, member: usize) -> u64 {
        let status = until(async || self.client(member).status().await.ok()).await;
        status.header.expect("every answer has a header").member_id
    }

    pub(crate) fn start(&mut self, member: usize) {
        self.start_with(member, &[]);
    }

    pub(crate) fn start_with(&mut self, member: usize, flags: &[&str]) {
        assert!(!self.is_running(member), "a member runs once");
        let mut command = self.command(member);
        command.args(flags);
        let member = &mut self.members[member];
        member.process = Some(Process::start(&member.name, command, &member.log));
    }

    /// Makes the first start of all members.
    pub(crate) async fn begin(&mut self) {
        let members = 0..self.members.len();
        members.clone().for_each(|member| self.start(member));
        if self.is_joining() {
            self.init().await;
        }
        for member in members {
            self.ready(member).await;
        }
    }

    /// Lets members that join automatically begin a cluster, unless they restore one.
    pub(crate) async fn init(&self) {
        let secret = format!("--cluster-secret-file={SECRET_FILE}");
        let command = self.jangada(0, &["init", "--allow-existing", &secret]);
        let mut init = Process::start("init", command, &self.home().join("init.log"));
        assert!(init.ended().await.success());
    }

    /// Lets the running members begin a cluster without the named ones. The first member must run.
    pub(crate) async fn begin_without(&self, names: &str) {
        let mut command = self.jangada(0, &["init", "--without", names, "--timeout=60s"]);
        let data = &self.members[0].data;
        command.arg("--data-dir").arg(data);
        until(async || data.exists().then_some(())).await;
        let mut init = Process::start("init", command, &self.home().join("init.log"));
        assert!(init.ended().await.success());
    }

    /// A command of the command line that asks this member, in the cluster's folder.
    pub(crate) fn jangada(&self, member: usize, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        command.args(words).env("JANGADA_ENDPOINTS", &self.members[member].client_url);
        command.current_dir(self.home());
        command
    }

    /// Runs such a command for the first member. Returns its output, or else its error.
    pub(crate) fn output(&self, line: &str) -> Result<String, String> {
        let words: Vec<_> = line.split(' ').collect();
        let done = self.jangada(0, &words).output().expect("the program runs");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    pub(crate) async fn start_all(&mut self) {
        for member in 0..self.members.len() {
            self.start(member);
        }
        for member in 0..self.members.len() {
            self.ready(member).await;
        }
    }

    pub(crate) fn is_running(&self, member: usize) -> bool {
        self.members[member].process.as_ref().is_some_and(|process| process.status().is_none())
    }

    pub(crate) fn process(&mut self, member: usize) -> &mut Process {
        self.members[member].process.as_mut().expect("the member was started")
    }

    /// Waits until the member reports that it is healthy, which includes a linearizable read.
    pub(crate) async fn ready(&self, member: usize) {
        let member = &self.members[member];
        let address = member.client_url.trim_start_matches("http://").to_owned();
        until(|| {
            let process = member.process.as_ref().expect("the member was started");
            if let Some(status) = process.status() {
                panic!("{} ended ({status}) instead of serving:\n{}", member.name, process.tail());
            }
            let address = address.clone();
            async move {
                let answer = get_http(&address, "/health").await?;
                answer.contains("\"health\":\"true\"").then_some(())
            }
        })
        .await;
    }

    pub(crate) async fn kill(&mut self, member: usize) {
        self.process(member).kill().await;
    }

    /// Kills a member, and deletes its data.
    pub(crate) async fn wipe(&mut self, member: usize) {
        self.kill(member).await;
        std::fs::remove_dir_all(&self.members[member].data).expect("the member had data");
    }

    pub(crate) async fn terminate(&mut self, member: usize) -> ExitStatus {
        let process = self.process(member);
        process.signal(Signal::TERM);
        process.ended().await
    }

    pub(crate) fn client(&self, member: usize) -> Client {
        Client::new(&self.members[member].client_url)
    }

    pub(crate) async fn metric(&self, member: usize, name: &str) -> Option<u64> {
        let address = self.members[member].client_url.trim_start_matches("http://");
        let text = get_http(address, "/metrics").await?;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.parse().ok()
    }

    /// Waits until a running member knows a running leader. Returns the leader's position.
    pub(crate) async fn leader(&self) -> usize {
        until(|| async {
            for member in (0..self.members.len()).filter(|member| self.is_running(*member)) {
                let status = self.client(member).status().await;
                if let Ok(status) = status
                    && status.leader != 0
                    && status.header.is_some_and(|header| header.member_id == status.leader)
                {
                    return Some(member);
                }
            }
            None
        })
        .await
    }
}

/// Sends a GET request. Returns the whole response with its header, or `None` if there is none.
pub(crate) async fn get_http(address: &str, path: &str) -> Option<String> {
    let ask = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let question =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(question.as_bytes()).await.ok()?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.ok()?;
        Some(String::from_utf8_lossy(&answer).into_owned())
    };
    tokio::time::timeout(ANSWER_LIMIT, ask).await.ok()?
}
