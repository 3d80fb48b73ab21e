//! The guide's requests over HTTP.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Returns the whole response.
fn post(address: &str, path: &str, body: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let headers = format!("host: test\r\nconnection: close\r\ncontent-length: {}", body.len());
    write!(stream, "POST /{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}

#[test]
fn writes_swaps_and_scans_work_across_ranges() {
    let _ports = crate::PORTS.blocking_lock();
    // The ports lie above those of the demonstration, and below those of outgoing connections.
    let first = fastrand::Rng::with_seed(std::process::id().into()).u16(30_000..32_000);
    let all = (first..).map(|port| format!("127.0.0.1:{port}"));
    let mut free = all.filter(|address| TcpListener::bind(address).is_ok());
    let [peer, address, http] = [(); 3].map(|()| free.next().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let line = format!(
        "serve --exit-with-input --round-ms 100 --range-bytes 1 --id 1 --initial-hosts 1={peer} \
         --address {address} --http {http} --data-dir"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_sharded"));
    command.args(line.split(' ')).arg(folder.path()).stdin(Stdio::piped()).stderr(Stdio::null());
    let mut host = command.spawn().unwrap();
    let expect = |path, body, text| {
        let response = post(&http, path, body).unwrap();
        assert!(response.contains(text), "{path} {body}: {response}");
    };
    let await_ranges = |count| {
        let line = format!("jangada_shards_ranges{{shard=\"store\"}} {count}\n");
        let deadline = Instant::now() + Duration::from_secs(120);
        while !post(&http, "metrics", "").is_ok_and(|metrics| metrics.contains(&line)) {
            assert!(Instant::now() < deadline, "there are no {count} ranges");
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    await_ranges(1);
    expect("put", r#"{"key": "a", "value": "1"}"#, r#""succeeded":true"#);
    expect("put", r#"{"key": "b", "value": "2"}"#, r#""previous":null"#);
    expect("swap", r#"{"key": "c", "expected": null, "value": "3"}"#, r#""succeeded":true"#);
    expect("swap", r#"{"key": "c", "expected": "2", "value": null}"#, r#""succeeded":false"#);
    expect("swap", r#"{"key": "c", "expected": "3"}"#, "400 Bad Request");
    await_ranges(3);
    expect("scan", "", r#"[["a","1"],["b","2"],["c","3"]]"#);
    expect("scan", r#"{"limit": 2}"#, r#""next":"c""#);
    expect("scan", r#"{"start": "aa", "end": "c"}"#, r#"[["b","2"]]"#);
    expect("delete", r#"{"key": "b"}"#, r#""previous":"2""#);
    expect("get", r#"{"key": "b"}"#, r#""value":null"#);
    expect("health", "", "has only 1 of 3 replicas");
    host.kill().unwrap();
    host.wait().unwrap();
}
