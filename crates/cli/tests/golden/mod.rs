//! The servers open the files of each release, and decode its commands.
//!
//! Each server is the only member of its cluster, so that no port in its files matters.

#[path = "../../../../tests/support/golden.rs"]
mod releases;
mod store;
mod zookeeper;

use std::io;
use std::net::TcpListener;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use crate::fronts::{START_ATTEMPTS_MAX, until};

/// Each server is filled in two runs, with the same data under these names. The early data is in
/// the stored state or the full backup, and the late data in the log or the incremental backups.
const EARLY: &str = "early";
const LATE: &str = "late";

/// A server's process, which is killed on drop.
struct Server {
    process: Child,
    ports: [u16; 2],
}

impl Server {
    /// Runs the command that `on_ports` returns for two free ports, until it logs `ready`.
    fn start(ready: &str, on_ports: impl Fn([u16; 2]) -> Command) -> Server {
        let mut said = String::new();
        for _ in 0..START_ATTEMPTS_MAX {
            let sockets = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
            let ports = sockets.map(|socket| socket.local_addr().expect("it is bound").port());
            let log = tempfile::NamedTempFile::new().expect("a file");
            let process = on_ports(ports).stderr(log.reopen().expect("a file")).spawn();
            let mut server = Server { process: process.expect("the binary runs"), ports };

            let is_ready = until(|| {
                let has_ended = server.process.try_wait()?.is_some();
                said = std::fs::read_to_string(&log)?;
                if has_ended || said.contains(ready) {
                    return Ok(!has_ended);
                }
                Err(io::Error::other(said.clone()))
            });
            if is_ready {
                return server;
            }
        }
        panic!("the server does not start:\n{said}");
    }

    /// Shuts the server down cleanly.
    fn stop(mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("the server runs");
        self.process.wait().expect("the server is a child of this process");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
