//! Servers for ZooKeeper's clients, each with its `zoo.cfg` and `myid`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::client::word;
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::until;

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_jangada-lab");

/// The settings of all servers. The digest is that of `super:test`.
const SETTINGS: &str = "maxSessionTimeout=120000\nminSessionTimeout=100\n4lw.commands.whitelist=*\n\
                        clientPortAddress=127.0.0.1\nadmin.serverAddress=127.0.0.1\n\
                        DigestAuthenticationProvider.superDigest=super:D/InIHSb7yEEbrWz8b9l71RjZJU=\n";

pub(crate) struct Ensemble {
    pub(crate) servers: Vec<Server>,
    pub(crate) folder: TempDir,
}

pub(crate) struct Server {
    pub(crate) process: Option<Process>,
    pub(crate) data: PathBuf,
    pub(crate) port: u16,
    pub(crate) admin_url: String,
    /// Its line in the ensemble.
    pub(crate) line: String,
}

impl Ensemble {
    /// Prepares `count` servers, which all list the first `listed`.
    pub(crate) fn plan(count: usize, listed: usize, settings: &str) -> Ensemble {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let server = |id| {
            let (port, admin_url) = (free_port(), format!("http://127.0.0.1:{}", free_port()));
            let line =
                format!("server.{id}=127.0.0.1:{}:{};127.0.0.1:{port}", free_port(), free_port());
            Server {
                process: None,
                data: folder.path().join(format!("s{id}")),
                port,
                admin_url,
                line,
            }
        };
        let ensemble = Ensemble { servers: (1..=count).map(server).collect(), folder };
        (0..count).for_each(|number| ensemble.configure(number, listed, settings));
        ensemble
    }

    pub(crate) async fn start(count: usize, settings: &str) -> Ensemble {
        let mut ensemble = Ensemble::plan(count, count, settings);
        ensemble.start_all(0..count).await;
        ensemble
    }

    /// Writes a server's files, in which it names itself by a wildcard.
    pub(crate) fn configure(&self, number: usize, listed: usize, settings: &str) {
        let Server { data, port, admin_url, line, .. } = &self.servers[number];
        let admin_port = admin_url.rsplit(':').next().expect("it has a port");
        let mut text = format!(
            "dataDir={}\nclientPort={port}\nadmin.serverPort={admin_port}\n{SETTINGS}{settings}\n",
            data.display()
        );
        self.servers[..listed].iter().for_each(|server| text += &format!("{}\n", server.line));
        text += &line.replacen("127.0.0.1", "0.0.0.0", 1);
        fs::create_dir_all(data).expect("it is writable");
        fs::write(data.join("myid"), (number + 1).to_string()).expect("it is writable");
        fs::write(data.with_extension("cfg"), text).expect("it is writable");
    }

    pub(crate) async fn start_all(&mut self, numbers: impl IntoIterator<Item = usize> + Clone) {
        numbers.clone().into_iter().for_each(|number| self.servers[number].spawn(&[]));
        for number in numbers {
            self.servers[number].mode().await;
        }
    }

    /// Begins an empty ensemble on all servers but one.
    pub(crate) async fn start_without(&mut self, absent: usize) {
        let name = format!("server.{}", absent + 1);
        let others = self.servers.iter_mut().enumerate().filter(|(number, _)| *number != absent);
        let mut others: Vec<&mut Server> = others.map(|(_, server)| server).collect();
        others.iter_mut().for_each(|server| server.spawn(&[]));
        others[0].process().logged(&format!("{name} may hold data")).await;

        let mut init = Command::new(BINARY);
        init.args(["init", "--without", &name, "--data-dir"]).arg(&others[0].data);
        let mut init = Process::start("init", init, &self.folder.path().join("init.log"));
        assert!(init.ended().await.success());
        for server in others {
            server.mode().await;
        }
    }

    pub(crate) async fn leader(&self) -> usize {
        until(async || {
            for (number, server) in self.servers.iter().enumerate() {
                if word(server.port, "srvr").await.contains("Mode: leader") {
                    return Some(number);
                }
            }
            None
        })
        .await
    }
}

impl Server {
    pub(crate) fn spawn(&mut self, flags: &[&str]) {
        let mut command = Command::new(BINARY);
        command.arg("zookeeper").arg(self.data.with_extension("cfg")).args(flags);
        self.process = Some(Process::start(&self.line, command, &self.data.with_extension("log")));
    }

    pub(crate) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("it was started")
    }

    pub(crate) async fn kill(&mut self) {
        self.process().kill().await;
    }

    pub(crate) async fn wipe(&mut self) {
        self.kill().await;
        fs::remove_dir_all(self.data.join("jangada")).expect("it has data");
    }

    /// Waits until it serves, and returns its role.
    pub(crate) async fn mode(&self) -> String {
        until(async || {
            assert!(
                self.process.as_ref().is_some_and(|process| process.status().is_none()),
                "{} has ended",
                self.line
            );
            word(self.port, "srvr")
                .await
                .lines()
                .find_map(|line| Some(line.strip_prefix("Mode: ")?.to_owned()))
        })
        .await
    }
}
