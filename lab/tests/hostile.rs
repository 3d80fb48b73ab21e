//! Hostile clients without credentials.

use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::Http;
use crate::support::ports::free_port;
use crate::support::raw::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_BYTES_MAX, Frame, GOAWAY, HEADERS, PING,
    PREFACE, RST_STREAM, Raw, SETTINGS, WINDOW_UPDATE, frame, head, head_of_get, message,
};
use crate::support::run;
use crate::support::target::{GROWTH_BYTES_MAX, Target};
use jangada_tls::{Dialer, DialerSettings, Protocol, Trust};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const LIMIT: Duration = Duration::from_secs(240);

/// RFC 9113, section 7.
const REFUSED_STREAM: u32 = 7;
const ENHANCE_YOUR_CALM: u32 = 11;

const PART_BYTES: usize = 1 << 20;

const PRIORITY: u8 = 2;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

const OPEN_WEBSOCKET: &str = "GET /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\n\
                              Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                              Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

async fn enable_auth(http: &mut Http) {
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        assert_eq!(http.post(path, body).await.status, 200, "{path}");
    }
}

#[test]
fn an_anonymous_client_learns_nothing_from_the_size_of_a_transaction() {
    run(LIMIT, async {
        let plan =
            Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4).flag("max-txn-ops", 20_000);
        let target = Target::of(plan).await;
        let mut http = target.http().await;
        let put = |number| json!({"request_put": {"key": format!("a{number:07}")}});
        let puts = json!({"success": (0..20_000).map(put).collect::<Vec<_>>()});
        assert_eq!(http.post("/v3/kv/txn", puts.to_string()).await.status, 200);
        // Together they examine more keys than a transaction may.
        let ranges = vec![json!({"request_range": {"key": "AA==", "range_end": "AA=="}}); 60];
        let reads = json!({"success": ranges}).to_string();
        let writes = json!({"success": ranges, "failure": [put(0)]}).to_string();
        for expected in ["too many operations in txn request", "user name is empty"] {
            for txn in [&reads, &writes] {
                let answered = http.post("/v3/kv/txn", txn.clone()).await.json();
                assert_eq!(answered["message"], format!("etcdserver: {expected}"));
            }
            if expected.starts_with("too many") {
                enable_auth(&mut http).await;
            }
        }
    });
}

#[test]
fn a_write_that_is_not_permitted_raises_no_alarm() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("quota-backend-bytes", 1 << 20);
        let target = Target::of(plan).await;
        let mut http = target.http().await;
        let user = json!({"name": "ada", "password": "secret"}).to_string();
        http.post("/v3/auth/user/add", user.clone()).await;
        enable_auth(&mut http).await;
        let login = http.post("/v3/auth/authenticate", user).await.json();
        let token = [("authorization", login["token"].as_str().expect("the password is right"))];
        let put = json!({"key": "YQ==", "value": "AAAA".repeat(400_000)}).to_string();
        let refusal = http.ask("POST", "/v3/kv/put", &token, put).await.json();
        assert_eq!(refusal["message"], "etcdserver: permission denied");
    });
}

#[test]
fn a_stream_rejects_large_messages_from_anonymous_clients() {
    run(LIMIT, async {
        let target = Target::of(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        let mut http = target.http().await;
        enable_auth(&mut http).await;
        let mut raw = Raw::open(&target.address).await;
        raw.send(&frame(HEADERS, END_HEADERS, 1, &head(WATCH, &[]))).await;
        raw.send(&frame(DATA, 0, 1, &message(PART_BYTES as u32, b"begin"))).await;
        let ends = |frame: &Frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0;
        let refused = raw.until(ends).await.expect("the member answers");
        assert!(refused.has_field("grpc-status=8"), "{refused:?}");

        let large = format!(r#"{{}}{{"unknown":"{}"}}"#, "x".repeat(PART_BYTES));
        let begin = format!(
            "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            large.len()
        );
        let mut stream = TcpStream::connect(&target.address).await.expect("it accepts");
        // Small enough to be read before the member closes the connection.
        let sent = [begin.as_bytes(), &large.as_bytes()[..33 << 10]].concat();
        stream.write_all(&sent).await.expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("it answers");
        assert!(answer.contains("request is too large"), "{answer}");
    });
}

#[test]
fn json_is_not_translated_for_a_client_without_credentials() {
    run(LIMIT, async {
        let target = Target::of(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        let mut http = target.http().await;
        enable_auth(&mut http).await;
        for (token, code) in [(Some("none.1"), 16), (None, 3)] {
            let mut raw = Raw::open(&target.address).await;
            let token: Vec<_> = token.iter().map(|token| ("token", token.as_bytes())).collect();
            raw.send(&frame(HEADERS, END_HEADERS, 1, &head(PUT, &token))).await;
            raw.send(&frame(DATA, 0, 1, &message(PART_BYTES as u32, b"begin"))).await;
            let refused = raw.until(|frame| frame.kind == HEADERS && frame.stream == 1).await;
            let refused = refused.expect("the member answers");
            assert!(refused.has_field(&format!("grpc-status={code}")), "{refused:?}");
        }
        let large = format!(r#"{{"success":[{{"request_put":{{"value":"{}"#, "A".repeat(1 << 20));
        let known = http.post("/v3/auth/authenticate", r#"{"name":"root","password":"r"}"#).await;
        let known = known.json()["token"].as_str().expect("there is a token").to_owned();
        for (body, token, code, message) in [
            ("{,}", "none.1", 16, "etcdserver: invalid auth token"),
            (&*large, "none.1", 16, "etcdserver: invalid auth token"),
            (&*large, "", 3, "etcdserver: user name is empty"),
            (&*large, &*known, 3, "the request's JSON is cut short; send whole objects"),
        ] {
            let headers = [("authorization", token)];
            let headers = if token.is_empty() { &headers[..0] } else { &headers[..] };
            let answered = http.ask("POST", "/v3/kv/txn", headers, body.to_owned()).await.json();
            assert_eq!((&answered["code"], &answered["message"]), (&json!(code), &json!(message)));
        }
    });
}

fn long_call(stream: u32, path: &str, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).expect("it is small");
    let mut said = frame(HEADERS, END_HEADERS, stream, &head(path, &[]));
    for part in message(length, content).chunks(FRAME_BYTES_MAX) {
        said.extend(frame(DATA, 0, stream, part));
    }
    said.extend(frame(DATA, END_STREAM, stream, &[]));
    said
}

#[test]
fn messages_of_very_many_fields_hold_up_no_other_client() {
    run(LIMIT, async {
        let mut target = Target::start().await;
        let mut attackers = Vec::new();
        for _ in 0..4 {
            attackers.push(Raw::open(&target.address).await);
        }
        // Field 15 is unknown, and field 2 of a transaction is an operation.
        let put = [&b"\x0a\x04junk\x12\x01x"[..], &[15 << 3, 1].repeat(30_000)].concat();
        let txn = [2 << 3 | 2, 0].repeat(30_000);
        let attack = async {
            for raw in &mut attackers {
                let calls = (0..100).map(|call| match call % 2 {
                    0 => long_call(2 * call + 1, PUT, &put),
                    _ => long_call(2 * call + 1, "/etcdserverpb.KV/Txn", &txn),
                });
                let said: Vec<u8> = calls.flatten().collect();
                assert!(raw.send(&said).await, "the member reads them");
            }
            for raw in &mut attackers {
                let (mut written, mut refused) = (0, 0);
                while written + refused < 100 {
                    let ends =
                        |frame: &Frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0;
                    let end = raw.until(ends).await.expect("each call is answered");
                    match end.has_field("grpc-status=3") {
                        true => refused += 1,
                        false => written += 1,
                    }
                }
                assert_eq!((written, refused), (50, 50));
            }
        };
        target.serves_during(attack).await;
        let junk = target.client.get_key("junk").await.expect("it serves");
        assert_eq!(junk.as_deref(), Some("x"), "what is unknown is left out");
    });
}

async fn send_until_stuck(stream: &mut TcpStream, bytes: &[u8]) -> usize {
    let mut sent = 0;
    while sent < bytes.len() {
        let sending = stream.write(&bytes[sent..]);
        match tokio::time::timeout(Duration::from_millis(500), sending).await {
            Ok(Ok(count @ 1..)) => sent += count,
            _ => break,
        }
    }
    sent
}

fn code_of(goaway: &Frame) -> u32 {
    let code = goaway.payload[4..8].try_into().expect("a GOAWAY has a code");
    u32::from_be_bytes(code)
}

#[test]
fn requests_that_never_end_keep_within_the_memory_for_clients() {
    run(LIMIT, async {
        let mut target = Target::start().await;

        // Ignores flow control.
        let mut raw = Raw::open(&target.address).await;
        target
            .keeps_within_memory("bodies that never end, on many streams", async {
                let body = frame(DATA, 0, 0, &[b'x'; 12 << 10]);
                for stream in (1..16_000_u32).step_by(2) {
                    let path = [PUT, WATCH, RANGE][stream as usize % 3];
                    let begin = frame(DATA, 0, stream, &message(PART_BYTES as u32, &[]));
                    let mut said =
                        [frame(HEADERS, END_HEADERS, stream, &head(path, &[])), begin].concat();
                    for _ in 0..5 {
                        let from = said.len();
                        said.extend(&body);
                        said[from + 5..from + 9].copy_from_slice(&stream.to_be_bytes());
                    }
                    if send_until_stuck(&mut raw.stream, &said).await < said.len() {
                        return;
                    }
                }
            })
            .await;
        let refused = raw.until(|frame| frame.kind == RST_STREAM).await.expect("it is still open");
        let code = u32::from_be_bytes(refused.payload.try_into().expect("a reset has a code"));
        assert!([REFUSED_STREAM, ENHANCE_YOUR_CALM].contains(&code), "{code}");
        drop(raw);

        let mut raw = Raw::open(&target.address).await;
        target
            .keeps_within_memory("calls without a body, on many streams", async {
                for part in 0..1000_u32 {
                    let call = |at: u32| {
                        frame(HEADERS, END_HEADERS, 400 * part + 2 * at + 1, &head(PUT, &[]))
                    };
                    let said: Vec<u8> = (0..200).flat_map(call).collect();
                    if send_until_stuck(&mut raw.stream, &said).await < said.len() {
                        return;
                    }
                }
            })
            .await;
        drop(raw);

        let post =
            "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4000000\r\n\r\n{";
        // A text of 3 MB, masked with zeros.
        let text = [&[0x81, 0xff][..], &3_000_000_u64.to_be_bytes(), &[0; 4]].concat();
        let of_websocket = [OPEN_WEBSOCKET.as_bytes(), &text].concat();
        for (what, begin) in [
            ("JSON that never ends, on many connections", post.as_bytes().to_vec()),
            ("messages of websockets that never end", of_websocket),
        ] {
            let mut streams = tokio::task::JoinSet::new();
            for _ in 0..100 {
                let (address, begin) = (target.address.clone(), begin.clone());
                streams.spawn(async move {
                    let mut stream = TcpStream::connect(address).await.expect("it accepts");
                    send_until_stuck(&mut stream, &begin).await;
                    send_until_stuck(&mut stream, &[b' '; 2_900_000]).await;
                    stream
                });
            }
            let mut open = Vec::new();
            let attack = async {
                while let Some(stream) = streams.join_next().await {
                    open.push(stream.expect("it does not panic"));
                }
            };
            target.keeps_within_memory(what, attack).await;
        }
    });
}

/// Header blocks that add a long path to the table, and that refer to it.
fn long_path() -> [Vec<u8>; 2] {
    // RFC 7541: POST, http, and `:path` with incremental indexing; then the table's first entry.
    let first = [&b"\x83\x86\x44\x7f\xbd\x1d/"[..], &[b'a'; 3899]].concat();
    [first, b"\x83\x86\xbe\x01\x01a".to_vec()]
}

#[test]
fn compressed_headers_keep_within_the_memory_for_clients() {
    run(LIMIT, async {
        let (mut target, [first, further]) = (Target::start().await, long_path());
        let (before, mut open) = (target.resident_bytes(), Vec::new());
        for _ in 0..30 {
            let mut raw = Raw::open(&target.address).await;
            // No response body can leave, and unknown frames make the member's reads large.
            let mut said = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
            said.extend(frame(0xfa, 0, 0, &[0; 16_000]).repeat(7));
            said.extend(
                [frame(HEADERS, END_HEADERS, 1, &first), frame(PING, 0, 0, &[0; 8])].concat(),
            );
            assert!(raw.send(&said).await);
            raw.until(|frame| frame.kind == PING).await.expect("it answers");
            open.push(raw);
        }
        let request = |call: u32| frame(HEADERS, END_HEADERS, 2 * call + 1, &further);
        let requests: Vec<u8> = (1..4300).flat_map(request).collect();
        for raw in &mut open {
            send_until_stuck(&mut raw.stream, &requests).await;
            target.assert_well(before, GROWTH_BYTES_MAX, "compressed headers").await;
        }
    });
}

#[test]
fn unread_metrics_and_summaries_keep_within_the_memory_for_responses() {
    const STREAMS: u32 = 800;
    run(LIMIT, async {
        let mut target = Target::with_client_memory(32 << 20).await;
        let mut http = Http::connect(&format!("http://{}", target.address)).await;
        for id in 1..=40 {
            http.post("/v3/lease/grant", json!({"ID": id, "TTL": 3600}).to_string()).await;
            for number in 0..8 {
                let key = format!("{id:04}{number:04}{}", "AAAA".repeat(170));
                http.post("/v3/kv/put", json!({"key": key, "lease": id}).to_string()).await;
            }
        }
        for path in ["/metrics", "/ui/data/leases"] {
            let mut raw = Raw::open(&target.address).await;
            // SETTINGS_INITIAL_WINDOW_SIZE: no response body can leave.
            let mut said = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
            for stream in (1..2 * STREAMS).step_by(2) {
                said.extend(frame(HEADERS, END_HEADERS | END_STREAM, stream, &head_of_get(path)));
            }
            assert!(raw.send(&said).await);
            let mut built = 0;
            let pause = Duration::from_secs(2);
            while let Ok(Some(frame)) = tokio::time::timeout(pause, raw.next()).await {
                built += u32::from(frame.kind == HEADERS);
            }
            assert!(built < STREAMS / 2, "{path}: {built} responses wait");
            target.assert_well(None, 0, path).await;
        }
    });
}

#[test]
fn a_websocket_that_reads_no_pongs_is_not_read_either() {
    run(LIMIT, async {
        let target = Target::start().await;
        let mut stream = TcpStream::connect(&target.address).await.expect("it accepts");
        stream.write_all(OPEN_WEBSOCKET.as_bytes()).await.expect("it reads");
        let pings = [&[0x89, 0x80 | 125][..], &[0; 4 + 125]].concat().repeat(500_000);
        assert!(send_until_stuck(&mut stream, &pings).await < pings.len());
    });
}

#[test]
fn a_flood_of_idle_frames_closes_the_connection() {
    run(LIMIT, async {
        let mut target = Target::start().await;
        for kind in [DATA, PRIORITY, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION] {
            let mut raw = Raw::open(&target.address).await;
            let begin = |stream, flags| frame(HEADERS, flags, stream, &head(RANGE, &[]));
            let attack = async {
                let (first, flood) = match kind {
                    DATA => (begin(1, END_HEADERS), frame(DATA, 0, 1, &[])),
                    PRIORITY => (vec![], frame(PRIORITY, 0, 1, &[0; 5])),
                    WINDOW_UPDATE => (vec![], frame(WINDOW_UPDATE, 0, 0, &1_u32.to_be_bytes())),
                    PING => (vec![], frame(PING, 0, 0, &[0; 8])),
                    CONTINUATION => (begin(1, 0), frame(CONTINUATION, 0, 1, &[])),
                    _ => (vec![], frame(SETTINGS, 0, 0, &[])),
                };
                raw.send(&first).await;
                for part in 0..1000_u32 {
                    let said: Vec<u8> = match kind {
                        RST_STREAM => (0..100)
                            .flat_map(|at| {
                                let stream = 200 * part + 2 * at + 1;
                                let end = frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
                                [begin(stream, END_HEADERS), end].concat()
                            })
                            .collect(),
                        _ => flood.repeat(100),
                    };
                    if send_until_stuck(&mut raw.stream, &said).await < said.len() {
                        break;
                    }
                }
            };
            target.serves_during(attack).await;
            // A reset may overtake the GOAWAY.
            if let Some(end) = raw.until(|frame| frame.kind == GOAWAY).await {
                assert_eq!(code_of(&end), ENHANCE_YOUR_CALM, "frames of kind {kind}");
            }
            assert!(raw.until(|_| false).await.is_none(), "the connection ends");
        }
    });
}

#[test]
fn floods_on_many_connections_hold_up_no_other_client() {
    run(LIMIT, async {
        let mut target = Target::start().await;
        let cancelled = |stream| {
            let end = frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
            [frame(HEADERS, END_HEADERS, stream, &head(RANGE, &[])), end].concat()
        };
        let flood: Vec<u8> = (0..3000).flat_map(|call| cancelled(2 * call + 1)).collect();
        let flood = std::sync::Arc::new(flood);
        let mut floods = tokio::task::JoinSet::new();
        for _ in 0..32 {
            let (address, flood) = (target.address.clone(), std::sync::Arc::clone(&flood));
            floods.spawn(async move {
                for _ in 0..4 {
                    let mut raw = Raw::open(&address).await;
                    send_until_stuck(&mut raw.stream, &flood).await;
                }
            });
        }
        let attack = async {
            while let Some(ended) = floods.join_next().await {
                ended.expect("it does not panic");
            }
        };
        target.keeps_within_memory("floods on many connections", attack).await;
    });
}

/// Only Linux has the whole loopback network.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
fn unknown_connections_at_the_peer_port_lock_out_no_member() {
    run(LIMIT, async {
        let mut target = Target::over(Cluster::three().await).await;
        let mut strangers = tokio::task::JoinSet::new();
        for member in &target.cluster.members {
            let address = member.peer_url.trim_start_matches("http://").parse();
            let address: std::net::SocketAddr = address.expect("it is on loopback");
            strangers.spawn(async move {
                let mut open = std::collections::VecDeque::new();
                loop {
                    for _ in 0..5 {
                        let socket = TcpSocket::new_v4().expect("there is a socket");
                        socket.bind(([127, 0, 0, 2], 0).into()).expect("loopback is a network");
                        open.extend(socket.connect(address).await);
                    }
                    open.drain(..open.len().saturating_sub(200));
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        }
        let leader = target.cluster.leader().await;
        let follower = if leader == 2 { 1 } else { 2 };
        target.cluster.kill(follower).await;
        target.client.put_key("well", "alone").await.expect("a majority serves");
        target.cluster.start(follower);
        target.cluster.ready(follower).await;
        let mut client = target.cluster.client(follower);
        let found = client.get_key("well").await.expect("it has joined the others");
        assert_eq!(found.as_deref(), Some("alone"));
        strangers.shutdown().await;
        target.serves_during(async {}).await;
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
fn unknown_connections_at_the_metrics_port_lock_out_no_probe() {
    run(LIMIT, async {
        let metrics = format!("127.0.0.1:{}", free_port());
        let plan = Plan::new(Program::Jangada, 1);
        let plan = plan.flag("listen-metrics-urls", format!("http://{metrics}"));
        let target = Target::of(plan).await;
        let address: std::net::SocketAddr = metrics.parse().expect("it is on loopback");
        let mut open = Vec::new();
        for _ in 0..40 {
            let socket = TcpSocket::new_v4().expect("there is a socket");
            socket.bind(([127, 0, 0, 2], 0).into()).expect("loopback is a network");
            let stream = socket.connect(address).await.expect("the kernel accepts");
            let mut raw = Raw::over(stream);
            raw.send(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await;
            open.push(raw);
        }
        let mut probe = Http::connect(&format!("http://{metrics}")).await;
        for path in ["/livez", "/metrics"] {
            assert_eq!(probe.ask("GET", path, &[], "").await.status, 200, "{path}");
        }
        drop((open, target));
    });
}

async fn shake_hands(dialer: &Dialer, address: &str) {
    let stream = TcpStream::connect(address).await.expect("the member accepts");
    let _ = dialer.connect("127.0.0.1", stream).await;
}

#[test]
fn floods_of_handshakes_cause_no_election() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).flag("peer-auto-tls", true).prepare();
        for member in &mut cluster.members {
            member.peer_url = member.peer_url.replace("http://", "https://");
        }
        let secured = format!("127.0.0.1:{}", free_port());
        let clients = format!("{},https://{secured}", cluster.members[0].client_url);
        cluster.start_with(0, &["--auto-tls", &format!("--listen-client-urls={clients}")]);
        cluster.start(1);
        cluster.start(2);
        for member in 0..3 {
            cluster.ready(member).await;
        }
        let dialer = Dialer::open(DialerSettings {
            own: None,
            trust: Trust::Any,
            passwords: jangada_tls::Passwords::default(),
            server_name: None,
            protocol: Protocol::default(),
            alpn_protocols: vec![b"h2".to_vec()],
        });
        let dialer = std::sync::Arc::new(dialer.expect("there is nothing to read"));
        let peers = cluster.members.iter().map(|member| &member.peer_url["https://".len()..]);
        let addresses: Vec<String> =
            peers.map(str::to_owned).chain([secured.clone(), secured.clone()]).collect();
        let mut target = Target::over(cluster).await;
        let mut floods = tokio::task::JoinSet::new();
        for address in addresses {
            let dialer = std::sync::Arc::clone(&dialer);
            floods.spawn(async move {
                for _ in 0..300 {
                    shake_hands(&dialer, &address).await;
                }
            });
        }
        let attack = async {
            while let Some(ended) = floods.join_next().await {
                ended.expect("it does not panic");
            }
        };
        target.serves_during(attack).await;
        let stream = TcpStream::connect(&secured).await.expect("the member accepts");
        dialer.connect("127.0.0.1", stream).await.expect("the handshake succeeds");
    });
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn large_json_holds_up_no_other_client() {
        run(LIMIT, async {
            let mut target = Target::start().await;
            let mut attackers = [target.http().await, target.http().await];
            let operation = r#"{"request_range":{"key":"YQ==","range_end":"Yg==","limit":"1"}}"#;
            let body = format!(r#"{{"success":[{}]}}"#, [operation; 20_000].join(","));
            let attack = async {
                for _ in 0..10 {
                    for attacker in &mut attackers {
                        let answered = attacker.post("/v3/kv/txn", body.clone()).await;
                        assert_eq!(
                            answered.json()["message"],
                            "etcdserver: too many operations in txn request"
                        );
                    }
                }
            };
            target.serves_during(attack).await;
        });
    }
}
