//! What the guide tells an operator to do, over HTTP.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Three founders. A host ends when its [`Child`] is dropped, because its input ends then.
struct Cluster {
    folder: tempfile::TempDir,
    http: Vec<String>,
    founders: String,
}

impl Cluster {
    fn new() -> Cluster {
        // The ports lie above those of the demonstration, and below those of outgoing connections.
        let first = fastrand::Rng::with_seed(std::process::id().into()).u16(30_000..32_000);
        let all = (first..).map(|port| format!("127.0.0.1:{port}"));
        let mut free = all.filter(|address| TcpListener::bind(address).is_ok());
        let http = free.by_ref().take(3).collect();
        let founders: Vec<_> = (1..=3).zip(free).map(|(id, peer)| format!("{id}={peer}")).collect();
        Cluster { folder: tempfile::tempdir().unwrap(), http, founders: founders.join(",") }
    }

    fn start(&self, id: usize) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sharded"));
        command.args(["serve", "--exit-with-input", "--round-ms", "100", "--id", &id.to_string()]);
        command.args(["--http", &self.http[id - 1], "--founders", &self.founders]);
        command.arg("--data-dir").arg(self.folder.path().join(id.to_string()));
        command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    }

    /// Returns the status and the body of the response. Redirects are not followed.
    fn post(&self, id: usize, path: &str, body: &Value) -> Option<(u16, Value)> {
        let (mut stream, body) = (TcpStream::connect(&self.http[id - 1]).ok()?, body.to_string());
        let headers = format!("host: test\r\nconnection: close\r\ncontent-length: {}", body.len());
        write!(stream, "POST /{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, serde_json::from_str(body).ok()?))
    }

    fn ok(&self, id: usize, path: &str, body: &Value) -> Option<Value> {
        self.post(id, path, body).filter(|(status, _)| *status == 200).map(|(_, body)| body)
    }
}

fn until<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        match attempt() {
            Some(result) => return result,
            None => assert!(Instant::now() < deadline, "gave up waiting for {what}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn the_last_of_three_hosts_restarts_reports_the_trouble_and_continues_a_range() {
    let (cluster, nothing) = (Cluster::new(), json!({}));
    let mut hosts = [1, 2, 3].map(|id| cluster.start(id));
    let put = json!({ "key": "tea", "value": "green" });
    let last = until("a write", || (1..=3).find(|id| cluster.ok(*id, "put", &put).is_some()));
    let saved = cluster.folder.path().join(format!("{last}/directory.json"));
    until("a saved range", || {
        std::fs::read_to_string(&saved).ok().filter(|text| text.contains("span"))
    });
    let status = until("a healthy cluster", || {
        cluster.ok(last, "status", &nothing).filter(|status| status["problems"] == json!([]))
    });
    let range = json!({ "group": status["ranges"][0]["group"] });

    let refusal = |path, body: &Value| cluster.post(last, path, body).unwrap().0;
    assert_eq!(refusal("swap", &json!({ "key": "tea", "expected": "green" })), 400);
    assert_eq!(refusal("force-range", &range), 400);

    for host in &mut hosts {
        host.kill().unwrap();
        host.wait().unwrap();
    }
    let mut host = cluster.start(last);
    let status = until("the saved directory", || {
        cluster.ok(last, "status", &nothing).filter(|status| status["ranges"] != json!([]))
    });
    let problems = status["problems"].to_string();
    assert!(problems.contains("out of date") && problems.matches("is down").count() == 2);
    assert_eq!(cluster.ok(last, "replicas", &nothing).unwrap()[0]["group"], range["group"]);
    until("the forced range", || cluster.ok(last, "force-range", &range));
    let read = until("a read", || cluster.ok(last, "get", &json!({ "key": "tea" })));
    assert_eq!(read, json!({ "value": "green" }));
    host.kill().unwrap();
    host.wait().unwrap();
}
