//! Operates a cluster under load.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const CLIENTS: u64 = 4;

fn request(address: &str, line: &str, body: &str) -> Option<(u16, Vec<u8>)> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).ok()?;
    let request = format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    let status = str::from_utf8(response.get(9..12)?).ok()?.parse().ok()?;
    Some((status, response.split_off(end + 4)))
}

fn succeeds(address: &str, line: &str, body: &str) -> Option<String> {
    let (_, body) = request(address, line, body).filter(|(status, _)| *status == 200)?;
    String::from_utf8(body).ok().filter(|body| body.is_empty() || body.ends_with('\n'))
}

#[track_caller]
fn until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(180);
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < deadline, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

struct Cluster {
    folder: tempfile::TempDir,
    id: u64,
    addresses: BTreeMap<u64, (String, String)>,
    releases: BTreeMap<u64, u16>,
    running: BTreeMap<u64, Child>,
}

impl Cluster {
    fn new() -> Cluster {
        // Below the ephemeral ports, which could take those of a killed member.
        let first = 20_000 + std::process::id() % 500 * 20;
        let ports = (first..).map(|port| format!("127.0.0.1:{port}"));
        let mut free = ports.filter(|address| TcpListener::bind(address).is_ok());
        let mut next = || free.next().expect("there are ports");
        Cluster {
            folder: tempfile::tempdir().expect("a folder"),
            id: 1,
            addresses: (1..=5).map(|id| (id, (next(), next()))).collect(),
            releases: (1..=3).map(|id| (id, 1)).collect(),
            running: BTreeMap::new(),
        }
    }

    fn members(&self) -> Vec<u64> {
        self.releases.keys().copied().collect()
    }

    fn http(&self, id: u64) -> &str {
        &self.addresses[&id].1
    }

    fn directory(&self, id: u64) -> PathBuf {
        self.folder.path().join(format!("cluster-{}-member-{id}", self.id))
    }

    fn command(&self, id: u64) -> Command {
        let members = self.releases.keys().map(|id| format!("{id}={}", self.addresses[id].0));
        let log = self.folder.path().join(format!("{id}.log"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-sqlite"));
        command.args(["--id", &id.to_string(), "--cluster", &self.id.to_string()]);
        // The members 4 and 5 join the first cluster, and are founders of the restored one.
        if self.id == 1 && id > 3 {
            let other = self.releases.keys().find(|other| **other != id).expect("there are others");
            command.args(["--peer", &self.addresses[&id].0, "--join", &self.addresses[other].0]);
        } else {
            command.args(["--members", &members.collect::<Vec<_>>().join(",")]);
        }
        command.args(["--release", &self.releases[&id].to_string(), "--log-bytes", "20000"]);
        command.args(["--http", self.http(id), "--dir"]).arg(self.directory(id));
        command.stderr(File::options().create(true).append(true).open(log).expect("a file"));
        command
    }

    fn start(&mut self, id: u64) {
        self.running.insert(id, self.command(id).spawn().expect("the program starts"));
    }

    fn kill(&mut self, id: u64) {
        let mut child = self.running.remove(&id).expect("it runs");
        child.kill().and_then(|()| child.wait()).expect("the process ends");
    }

    fn status(&self, id: u64, name: &str) -> Option<String> {
        let status = succeeds(self.http(id), "GET /status", "")?;
        status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
    }

    fn number(&self, id: u64, name: &str) -> u64 {
        until(name, || self.status(id, name)?.parse().ok())
    }

    fn leader(&self) -> u64 {
        let leads = |id: &u64| self.status(*id, "leader").as_deref() == Some("true");
        until("a leader", || self.running.keys().copied().find(leads))
    }

    #[track_caller]
    fn query(&self, id: u64, sql: &str) -> String {
        until(sql, || succeeds(self.http(id), "POST /query", sql))
    }

    fn change_members(&self, line: &str) {
        until(line, || succeeds(self.http(self.leader()), line, ""));
    }

    fn wait_for_voters(&self) {
        let voters: Vec<_> = self.releases.keys().map(u64::to_string).collect();
        for id in self.members() {
            until("the voters", || (self.status(id, "voters")? == voters.join(",")).then_some(()));
        }
    }

    fn add(&mut self, id: u64) {
        self.releases.insert(id, 1);
        self.start(id);
        self.change_members(&format!("POST /members?id={id}&peer={}", self.addresses[&id].0));
        self.wait_for_voters();
    }

    fn remove(&mut self, id: u64) {
        self.kill(id);
        self.releases.remove(&id);
        self.change_members(&format!("DELETE /members?id={id}"));
        self.wait_for_voters();
    }

    fn compare(&self) -> BTreeSet<(u64, u64)> {
        let dump = |id: u64| {
            let tables =
                "SELECT name FROM sqlite_schema WHERE name != 'jangada_records' ORDER BY 1";
            let rows = |table| self.query(id, &format!("SELECT rowid, * FROM {table} ORDER BY 1"));
            self.query(id, tables).lines().map(rows).collect::<String>()
        };
        let members = self.members();
        let first = dump(members[0]);
        for id in &members {
            assert!(dump(*id) == first, "the rows of members {} and {id} differ", members[0]);
            assert_eq!(self.status(*id, "quarantined").as_deref(), Some("false"));
        }
        // A snapshot would have hidden a divergence.
        for id in self.addresses.keys() {
            let log = fs::read_to_string(self.folder.path().join(format!("{id}.log")));
            let log = log.unwrap_or_default().to_lowercase();
            assert!(!log.contains("quarantine") && !log.contains("panic"), "member {id}");
        }
        let rows = self.query(members[0], "SELECT client, serial FROM writes");
        let row = |line: &str| {
            let (client, serial) = line.split_once('\t').expect("two columns");
            (client.parse().expect("a number"), serial.parse().expect("a number"))
        };
        let distinct: BTreeSet<_> = rows.lines().map(row).collect();
        assert_eq!(distinct.len(), rows.lines().count(), "no command is applied twice");
        distinct
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.running.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.kill(id));
        for id in self.addresses.keys().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.folder.path().join(format!("{id}.log")));
            let log = log.unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            println!("member {id}:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
    }
}

struct Load {
    stops: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(cluster: &Cluster) -> Load {
        let mut load =
            Load { stops: Arc::default(), acknowledged: Arc::default(), clients: Vec::new() };
        let addresses: Vec<_> = cluster.addresses.values().map(|(_, http)| http.clone()).collect();
        for first in 0..CLIENTS as usize {
            let (stops, acknowledged) = (load.stops.clone(), load.acknowledged.clone());
            let addresses = addresses.clone();
            load.clients.push(std::thread::spawn(move || {
                let mut at = first;
                let mut send = |line: &str, sql: &str| {
                    until(line, || {
                        let response = succeeds(&addresses[at % addresses.len()], line, sql);
                        let response = response.filter(|text| !text.is_empty());
                        at += usize::from(response.is_none());
                        response
                    })
                };
                let session: u64 = send("POST /sessions", "").trim().parse().expect("an ID");
                for serial in (1..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                    let line = format!("POST /execute?session={session}&serial={serial}");
                    let sql =
                        format!("INSERT INTO writes (client, serial) VALUES ({session}, {serial})");
                    assert_eq!(send(&line, &sql), "1\n");
                    acknowledged.lock().expect("no client panics").insert((session, serial));
                }
            }));
        }
        load
    }

    fn acknowledged(&self) -> BTreeSet<(u64, u64)> {
        self.acknowledged.lock().expect("no client panics").clone()
    }

    fn wait_for(&self, writes: usize) {
        let count = || self.acknowledged.lock().expect("no client panics").len();
        let goal = count() + writes;
        until("writes", || (goal <= count()).then_some(()));
    }

    fn stop(mut self) -> BTreeSet<(u64, u64)> {
        self.stops.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|client| client.join().expect("the client succeeds"));
        self.acknowledged()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stops.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_acknowledged_write_is_lost_and_all_databases_are_equal() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|id| cluster.start(id));
    let schema = "CREATE TABLE IF NOT EXISTS writes (client INTEGER, serial INTEGER)";
    until("the schema", || succeeds(cluster.http(1), "POST /execute", schema));
    reject_invalid_sql(&cluster);

    let load = Load::start(&cluster);
    for _ in 0..20 {
        load.wait_for(200);
        let leader = cluster.leader();
        cluster.kill(leader);
        load.wait_for(20);
        cluster.start(leader);
    }
    println!("killed the leader 20 times: {} writes", load.acknowledged().len());
    replace_members(&mut cluster, &load);
    upgrade(&mut cluster, &load);

    let before = load.acknowledged();
    let follower = cluster.members().into_iter().find(|id| *id != cluster.leader());
    let address = cluster.http(follower.expect("only one member leads"));
    let (_, backup) = until("a backup", || {
        request(address, "GET /backup", "").filter(|response| response.0 == 200)
    });
    load.wait_for(100);
    let all = load.stop();
    assert!(cluster.compare() == all, "the rows are the acknowledged writes");
    println!("all members are equal: {} writes", all.len());

    restore(&mut cluster, &backup);
    let mut expected = cluster.compare();
    assert!(before.is_subset(&expected) && expected.is_subset(&all) && expected != all);
    println!("restored all members from {} bytes: {} writes", backup.len(), expected.len());
    assert_eq!(cluster.number(cluster.leader(), "command_version"), 2);
    let load = Load::start(&cluster);
    load.wait_for(200);
    expected.extend(load.stop());
    assert!(cluster.compare() == expected, "the rows are the acknowledged writes");
    println!("all members are equal: {} writes", expected.len());
}

fn reject_invalid_sql(cluster: &Cluster) {
    for (sql, expected) in [
        ("INSERT INTO writes VALUES (0, 0); nonsense", "syntax error"),
        ("INSERT INTO writes VALUES (0, random())", "random() may differ"),
        ("CREATE TABLE t (at DEFAULT CURRENT_TIME); INSERT INTO t DEFAULT VALUES", "may differ"),
        ("INSERT INTO writes VALUES (0, 0); COMMIT", "not authorized"),
        ("DELETE FROM jangada_records", "not authorized"),
        ("CREATE TABLE temp.t (a)", "not authorized"),
        ("ATTACH 'other' AS other", "not authorized"),
    ] {
        let answered = |(status, _): &(u16, Vec<u8>)| *status != 503;
        let (status, body) =
            until(sql, || request(cluster.http(2), "POST /execute", sql).filter(answered));
        let body = String::from_utf8_lossy(&body);
        assert!(status == 400 && body.contains(expected), "{sql}: {status} {body}");
    }
    assert_eq!(cluster.query(3, "SELECT count(*) FROM writes"), "0\n");
}

fn replace_members(cluster: &mut Cluster, load: &Load) {
    for id in cluster.members() {
        until("a purge", || (cluster.number(id, "purged") > 0).then_some(()));
    }
    cluster.add(4);
    assert!(cluster.number(4, "snapshots") > 0, "it needs purged entries");
    cluster.remove(cluster.leader().min(3));
    load.wait_for(100);
    println!("added and removed a member: {} writes", load.acknowledged().len());

    // With its log, a member keeps its identity.
    let id = cluster.members()[0];
    cluster.kill(id);
    fs::remove_dir_all(cluster.directory(id).join("database")).expect("a sound disk");
    cluster.start(id);
    until("a snapshot", || (cluster.number(id, "snapshots") > 0).then_some(()));

    // Without it, it must return as a new member.
    cluster.remove(id);
    fs::remove_dir_all(cluster.directory(id)).expect("a sound disk");
    cluster.add(5);
    load.wait_for(100);
    println!("restored a member from an empty disk: {} writes", load.acknowledged().len());
}

fn upgrade(cluster: &mut Cluster, load: &Load) {
    let (line, sql) = ("POST /execute?author=ana", "CREATE TABLE IF NOT EXISTS upgraded (a)");
    let members = cluster.members();
    for id in &members {
        for asked in &members {
            let (status, _) = until("a response", || request(cluster.http(*asked), line, sql));
            assert_eq!(status, 409, "member {id} does not understand the command yet");
        }
        cluster.kill(*id);
        cluster.releases.insert(*id, 2);
        cluster.start(*id);
        cluster.query(*id, "SELECT 1");
        load.wait_for(100);
    }
    for id in &members {
        until("a command of version 2", || succeeds(cluster.http(*id), line, sql));
        assert_eq!(cluster.query(*id, "SELECT DISTINCT author FROM jangada_audit"), "ana\n");
    }

    let id = members[0];
    cluster.kill(id);
    cluster.releases.insert(id, 1);
    let refused = cluster.command(id).stderr(std::process::Stdio::piped()).output();
    let refused = String::from_utf8(refused.expect("the program runs").stderr).expect("text");
    assert!(refused.contains("with command version 2"), "{refused}");
    cluster.releases.insert(id, 2);
    cluster.start(id);
    cluster.query(id, "SELECT 1");
    println!("upgraded member by member: {} writes", load.acknowledged().len());
}

fn restore(cluster: &mut Cluster, backup: &[u8]) {
    let file = cluster.folder.path().join("backup");
    fs::write(&file, backup).expect("a sound disk");
    cluster.members().into_iter().for_each(|id| cluster.kill(id));
    cluster.id += 1;
    for id in cluster.members() {
        let restored = cluster.command(id).arg("--restore").arg(&file).spawn();
        cluster.running.insert(id, restored.expect("the program starts"));
    }
}
