//! Each front on three real processes: an acknowledged write outlasts a killed leader.
//!
//! The machine may be busy and the binary is not optimised, so any request may time out and leaders
//! may change at any time. Each request is therefore repeated until the cluster answers it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::time::{Duration, Instant};

use bytes::BufMut;
use jangada_zookeeper::wire::{Put, Reader, op, put_create, put_frame};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Ends a test that hangs. It is far above what a step needs.
const HANG: Duration = Duration::from_secs(180);

/// How long a client waits for a response before it tries again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a cluster is started on other ports, because another program may have taken one.
pub(crate) const START_ATTEMPTS_MAX: usize = 5;

/// The distance from a member's port for etcd's API to its port for Consul's, in `jangada dev`.
const CONSUL_OFFSET: u16 = 8500 - 2379;

/// ZooKeeper's error code for a node that exists already.
const NODE_EXISTS: i32 = -110;

#[test]
fn etcd_keeps_a_key_when_the_leader_is_killed() {
    let client = |port: u16, words: &[&str]| {
        let output =
            crate::jangada().arg(format!("--endpoints=127.0.0.1:{port}")).args(words).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    outlast_the_leader(Front {
        flags: &[],
        leads: has_leader_metric,
        write: &|port, key, value| client(port, &["put", key, value]).map(drop),
        read: &|port, key| client(port, &["get", key, "--print-value-only"]),
    });
}

#[test]
fn consul_keeps_a_key_when_the_leader_is_killed() {
    outlast_the_leader(Front {
        flags: &["--consul"],
        leads: has_leader_metric,
        write: &|port, key, value| {
            let stored = http(port + CONSUL_OFFSET, &format!("PUT /v1/kv/{key}"), value)?;
            assert_eq!(stored.trim(), "true");
            Ok(())
        },
        read: &|port, key| {
            http(port + CONSUL_OFFSET, &format!("GET /v1/kv/{key}?raw&consistent"), "")
        },
    });
}

#[test]
fn zookeeper_keeps_a_node_when_the_leader_is_killed() {
    outlast_the_leader(Front {
        flags: &["--zookeeper"],
        leads: |port| Ok(exchange(port, "srvr")?.contains("Mode: leader")),
        write: &|port, key, value| {
            let create =
                |out: &mut Vec<u8>| put_create(out, &format!("/{key}"), value.as_bytes(), 0);
            match ZooKeeperSession::open(port)?.request(op::CREATE, create)? {
                // An earlier attempt may have created the node, and lost its reply.
                Ok(_) | Err(NODE_EXISTS) => Ok(()),
                Err(code) => Err(io::Error::other(format!("error {code}"))),
            }
        },
        read: &|port, key| {
            let path = format!("/{key}");
            let failed = |code| io::Error::other(format!("error {code}"));
            let mut session = ZooKeeperSession::open(port)?;
            session.request(op::SYNC, |out| out.put_string(&path))?.map_err(failed)?;
            let reply = session.request(op::GET_DATA, |out| {
                out.put_string(&path);
                // No watch.
                out.put_u8(0);
            });
            let body = reply?.map_err(failed)?;
            Ok(Reader(&body).string().expect("the reply begins with the data").into_owned())
        },
    });
}

#[test]
fn members_stop_when_dev_is_killed() {
    for flags in [&[][..], &["--zookeeper"]] {
        let mut cluster = Cluster::start(flags);
        cluster.dev.kill().expect("dev runs");
        cluster.dev.wait().expect("dev is a child of this process");

        // A member holds the lock on its log file until it exits. Its process ID would tell less,
        // because in a container nobody may collect the exit status of an orphan.
        for name in ["m1.log", "m2.log", "m3.log"] {
            let log = File::open(cluster.home.path().join("cluster").join(name)).expect("a log");
            until(|| Ok(log.try_lock()?));
        }
        for member in &cluster.members {
            until(|| match connect(member.port) {
                Ok(_) => Err(io::Error::other("the member still listens")),
                Err(_) => Ok(()),
            });
        }
    }
}

/// How to start and call one front. Each call takes the client port of the member to ask.
struct Front<'a> {
    /// The options of `jangada dev`.
    flags: &'a [&'a str],
    leads: fn(u16) -> io::Result<bool>,
    write: &'a dyn Fn(u16, &str, &str) -> io::Result<()>,
    /// A linearizable read.
    read: &'a dyn Fn(u16, &str) -> io::Result<String>,
}

fn outlast_the_leader(front: Front<'_>) {
    let cluster = Cluster::start(front.flags);
    check_welcome(&cluster);
    until(|| (front.write)(cluster.members[0].port, "before", "one"));
    let leader = until(|| {
        let leads = |member: &&Member| (front.leads)(member.port).unwrap_or(false);
        cluster.members.iter().find(leads).ok_or(io::Error::other("no member leads"))
    });
    kill_process(leader.pid, Signal::KILL).expect("the leader runs");

    let others: Vec<&Member> =
        cluster.members.iter().filter(|member| member.pid != leader.pid).collect();
    until(|| (front.write)(others[0].port, "after", "two"));
    for member in others {
        assert_eq!(until(|| (front.read)(member.port, "before")), "one");
        assert_eq!(until(|| (front.read)(member.port, "after")), "two");
    }
}

/// `jangada dev` and its members say if the build is a debug build, and the user is not invited to
/// kill the member that serves the web page.
fn check_welcome(cluster: &Cluster) {
    let welcome = cluster.output();
    let log = std::fs::read_to_string(cluster.home.path().join("cluster/m2.log")).expect("a log");
    for text in [&welcome, &log] {
        assert_eq!(text.contains("use --release"), cfg!(debug_assertions), "{text}");
    }

    let first = cluster.members[0].pid.as_raw_nonzero();
    assert!(!welcome.contains(&format!("kill -9 {first} ")), "{welcome}");
}

/// A cluster of `jangada dev`, which is stopped on drop.
struct Cluster {
    dev: Child,
    members: Vec<Member>,
    home: TempDir,
}

struct Member {
    pid: Pid,
    port: u16,
}

impl Cluster {
    fn start(flags: &[&str]) -> Cluster {
        let mut said = String::new();
        for _ in 0..START_ATTEMPTS_MAX {
            let mut cluster = Cluster::spawn(flags);
            if cluster.becomes_ready() {
                cluster.members = cluster.recorded_members();
                assert_eq!(cluster.members.len(), 3);
                return cluster;
            }
            said = cluster.output();
        }
        panic!("jangada dev does not start:\n{said}");
    }

    fn spawn(flags: &[&str]) -> Cluster {
        let home = tempfile::tempdir().expect("a folder");
        let output = File::create(home.path().join("output")).expect("a file");
        // The third member's port lies 30,000 higher, which is still below the ephemeral ports.
        let base_port = fastrand::u16(110..270) * 10;
        let mut command = crate::jangada();
        command.arg("dev").arg("--dir").arg(home.path().join("cluster")).args(flags);
        command.arg(format!("--base-port={base_port}"));
        command.stderr(output.try_clone().expect("a second descriptor")).stdout(output);
        Cluster { dev: command.spawn().expect("the binary runs"), members: Vec::new(), home }
    }

    /// Waits until `jangada dev` has welcomed the user, or has ended.
    fn becomes_ready(&mut self) -> bool {
        until(|| {
            if self.dev.try_wait()?.is_some() {
                return Ok(false);
            }
            let output = self.output();
            if output.contains("Ctrl-C stops") { Ok(true) } else { Err(io::Error::other(output)) }
        })
    }

    fn recorded_members(&self) -> Vec<Member> {
        let members = jangada_cli::extension::dev_members(&self.home.path().join("cluster"));
        let member = |member: jangada_cli::extension::DevMember| {
            let address: std::net::SocketAddr = member.endpoint.parse().expect("an address");
            let pid = Pid::from_raw(member.pid.cast_signed()).expect("a process ID");
            Member { pid, port: address.port() }
        };
        members.expect("dev has recorded its members").into_iter().map(member).collect()
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.home.path().join("output")).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Ok(None) = self.dev.try_wait() {
            // `jangada dev` stops its members first, and kills those that take too long.
            let _ = kill_process(Pid::from_child(&self.dev), Signal::TERM);
            let _ = self.dev.wait();
        }
        if std::thread::panicking() {
            for name in ["output", "cluster/m1.log", "cluster/m2.log", "cluster/m3.log"] {
                let text = std::fs::read_to_string(self.home.path().join(name));
                eprintln!("--- {name}\n{}", text.unwrap_or_default());
            }
        }
    }
}

/// Repeats an attempt until it succeeds. Panics with its last error if the test hangs.
pub(crate) fn until<T>(mut attempt: impl FnMut() -> io::Result<T>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(error) => assert!(began.elapsed() < HANG, "no success in {HANG:?}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn has_leader_metric(port: u16) -> io::Result<bool> {
    Ok(http(port, "GET /metrics", "")?.lines().any(|line| line == "etcd_server_is_leader 1"))
}

/// Returns the body of a response with the status 200. HTTP/1.0 keeps it from being chunked.
pub(crate) fn http(port: u16, method_and_path: &str, body: &str) -> io::Result<String> {
    let headers = format!("Host: 127.0.0.1\r\nContent-Length: {}\r\n", body.len());
    let response = exchange(port, &format!("{method_and_path} HTTP/1.0\r\n{headers}\r\n{body}"))?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(response)),
    }
}

/// Sends a text, and returns all that the member sends until it closes the connection.
fn exchange(port: u16, request: &str) -> io::Result<String> {
    let mut stream = connect(port)?;
    stream.write_all(request.as_bytes())?;
    io::read_to_string(stream)
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}

pub(crate) struct ZooKeeperSession(TcpStream);

impl ZooKeeperSession {
    pub(crate) fn open(port: u16) -> io::Result<ZooKeeperSession> {
        let mut session = ZooKeeperSession(connect(port)?);
        session.call(|out| {
            // The protocol's version and the last zxid, the timeout, and no session to resume.
            out.put_bytes(0, 12);
            out.put_i32(30_000);
            out.put_i64(0);
            out.put_buffer(Some(&[0; 16]));
        })?;
        Ok(session)
    }

    /// Returns the body of the reply, or its error code.
    pub(crate) fn request(
        &mut self,
        operation: i32,
        body: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<Result<Vec<u8>, i32>> {
        let mut reply = self.call(|out| {
            out.put_i32(1);
            out.put_i32(operation);
            body(out);
        })?;
        // The header has the request's number, a zxid and the error code.
        Ok(match Reader(&reply[12..]).i32().expect("a reply has a header") {
            0 => Ok(reply.split_off(16)),
            code => Err(code),
        })
    }

    /// Sends a frame, and returns the content of the next frame from the server.
    fn call(&mut self, content: impl FnOnce(&mut Vec<u8>)) -> io::Result<Vec<u8>> {
        let mut frame = Vec::new();
        put_frame(&mut frame, content);
        self.0.write_all(&frame)?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let mut reply = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut reply)?;
        Ok(reply)
    }
}
