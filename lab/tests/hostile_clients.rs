//! Clients that send nothing, read nothing, or send nonsense.

use std::time::Duration;

use crate::support::cluster::{Plan, Program, get_http};
use crate::support::raw::{
    DATA, END_HEADERS, END_STREAM, HEADERS, PING, PREFACE, RST_STREAM, Raw, SETTINGS, frame, head,
    head_of_json, message,
};
use crate::support::target::{GROWTH_BYTES_MAX, Target};
use crate::support::{run, until};
use jangada_etcd::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tonic::{Code, Request};

const LIMIT: Duration = Duration::from_secs(240);

const IDLE: usize = 1000;

const IDLE_BYTES_MAX: u64 = 64 << 20;

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[test]
fn many_idle_connections_cost_little() {
    run(LIMIT, async {
        jangada_listen::raise_open_files_limit();
        let mut server = Target::start().await;
        server.client.put_key("a", "1").await.expect("it serves");
        let before = server.resident_bytes();
        let mut crowd = Vec::new();
        for number in 0..IDLE {
            crowd.push(match number % 4 {
                0 => Raw::connect(&server.address).await,
                1 => {
                    let mut raw = Raw::connect(&server.address).await;
                    raw.send(&PREFACE[..12]).await;
                    raw
                }
                2 => Raw::open(&server.address).await,
                _ => {
                    let mut raw = Raw::open(&server.address).await;
                    raw.send(&frame(HEADERS, END_HEADERS, 1, &head(WATCH, &[]))).await;
                    raw
                }
            });
        }
        for raw in crowd.iter_mut().skip(2).step_by(4) {
            let settings = raw.until(|frame| frame.kind == SETTINGS).await;
            assert!(settings.is_some(), "it is served");
        }
        server.assert_well(before, IDLE_BYTES_MAX, "a crowd that does nothing").await;
        drop(crowd);
        server.assert_well(before, IDLE_BYTES_MAX, "the crowd is gone").await;
    });
}

#[test]
fn a_client_that_reads_nothing_costs_bounded_memory_and_delays_no_other() {
    run(LIMIT, async {
        let mut server = Target::start().await;
        let value = "v".repeat(1 << 20);
        for number in 0..4 {
            let written = server.client.put_key(&format!("large/{number}"), &value).await;
            written.expect("it serves");
        }
        let range = |count_only| pb::RangeRequest {
            key: "large/".into(),
            range_end: "large0".into(),
            count_only,
            ..pb::RangeRequest::default()
        };
        // A warm-up, which is not measured.
        server.client.range(range(false)).await.expect("it serves");
        let before = server.resident_bytes();
        let asked = message(16, b"\x0a\x06large/\x12\x06large0");
        let mut deaf = Raw::open(&server.address).await;
        for stream in 0..200 {
            deaf.call(2 * stream + 1, RANGE, &asked).await;
        }
        for _ in 0..100 {
            server.client.range(range(true)).await.expect("others are served");
        }
        server.assert_well(before, GROWTH_BYTES_MAX, "unread responses").await;
        deaf.open_windows().await;
        for _ in 0..200 {
            let end = deaf.until(|frame| frame.flags & END_STREAM != 0 && frame.stream > 0).await;
            assert!(end.is_some_and(|end| end.has_field("grpc-status=0")), "a response is lost");
        }
    });
}

#[test]
fn unread_previous_values_cost_bounded_memory() {
    run(LIMIT, async {
        let mut server = Target::start().await;
        let value = "v".repeat(1 << 20);
        for number in 0..200 {
            server.client.put_key(&format!("{number:03}"), &value).await.expect("it serves");
        }
        let mut raw = Raw::open(&server.address).await;
        for number in 0..200 {
            // An empty value, and `prev_kv`.
            let put = [b"\x0a\x03", format!("{number:03}").as_bytes(), b"\x20\x01"].concat();
            raw.call(2 * number + 1, PUT, &message(7, &put)).await;
        }
        until(async || {
            let last = server.client.get_key("199").await.expect("it serves");
            last.is_some_and(|value| value.is_empty()).then_some(())
        })
        .await;
        let metrics = get_http(&server.address, "/metrics").await.expect("it serves");
        let sent = metrics.lines().find_map(|line| line.strip_prefix(SENT_BYTES));
        let sent: f64 = sent.and_then(|sent| sent.trim().parse().ok()).expect("it is counted");
        assert!(sent < f64::from(64 << 20), "{sent} bytes of responses wait for the client");
    });
}

/// Sets SETTINGS_INITIAL_WINDOW_SIZE to 1 KiB.
async fn with_small_windows(address: &str) -> Raw {
    let mut raw = Raw::open(address).await;
    assert!(raw.send(&frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 4, 0])).await);
    raw
}

async fn until_quiet(raw: &mut Raw) {
    while let Ok(Some(_)) = tokio::time::timeout(Duration::from_secs(1), raw.next()).await {}
}

fn framed(request: &impl prost::Message) -> Vec<u8> {
    message(u32::try_from(request.encoded_len()).expect("it is small"), &request.encode_to_vec())
}

#[test]
fn unread_responses_of_any_method_keep_within_the_memory_for_responses() {
    const STREAMS: std::ops::Range<u32> = 0..400;
    run(LIMIT, async {
        let mut server = Target::start().await;
        let (mut http, large) = (server.http().await, "v".repeat(1_400_000));
        http.post("/v3/lease/grant", r#"{"ID":7,"TTL":3600}"#.to_owned()).await;
        server.client.put_key("e/1", &large).await.expect("it serves");
        let put = pb::PutRequest { key: large.clone().into(), lease: 7, ..Default::default() };
        server.client.put(put).await.expect("it serves");
        let range = framed(&pb::RangeRequest { key: "e/1".into(), ..Default::default() });
        let election = message(3, b"\x0a\x01e");
        let keys = framed(&pb::LeaseTimeToLiveRequest { id: 7, keys: true });
        let watch = br#"{"create_request":{"key":"ZS8x"}}"#.to_vec();
        for (path, request) in [
            (RANGE, &range),
            ("/v3electionpb.Election/Leader", &election),
            ("/v3electionpb.Election/Observe", &election),
            ("/etcdserverpb.Lease/LeaseTimeToLive", &keys),
            ("/v3/watch", &watch),
        ] {
            let (before, mut raw) =
                (server.resident_bytes(), with_small_windows(&server.address).await);
            let block = if request == &watch { head_of_json(path) } else { head(path, &[]) };
            let calls = STREAMS.flat_map(|call| {
                let stream = 2 * call + 1;
                [
                    frame(HEADERS, END_HEADERS, stream, &block),
                    frame(DATA, END_STREAM, stream, request),
                ]
            });
            assert!(raw.send(&calls.collect::<Vec<_>>().concat()).await);
            until_quiet(&mut raw).await;
            if request == &watch {
                server.client.put_key("e/1", &large).await.expect("it serves");
                until_quiet(&mut raw).await;
            }
            server.assert_well(before, GROWTH_BYTES_MAX, path).await;
        }
    });
}

/// The least `--client-memory`. A quarter of it is for responses.
const LITTLE_MEMORY_BYTES: u64 = 32 << 20;

/// Requests the events of the keys under `k/`.
fn watch_from(start_revision: i64, prev_kv: bool) -> Vec<u8> {
    let (key, range_end) = ("k/".into(), "k0".into());
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    framed(&pb::WatchRequest { request_union: Some(create) })
}

/// The next response of a connection's only watch stream.
async fn next_watch_response(raw: &mut Raw) -> pb::WatchResponse {
    let mut bytes = Vec::new();
    loop {
        bytes.extend(raw.until(|frame| frame.kind == DATA).await.expect("it is open").payload);
        let length = u32::from_be_bytes(bytes[1..5].try_into().expect("it has a prefix"));
        if bytes.len() == 5 + length as usize {
            return prost::Message::decode(&bytes[5..]).expect("it is a response");
        }
    }
}

#[test]
fn watches_that_stall_at_different_revisions_keep_within_the_memory_for_responses() {
    const STREAMS: u32 = 128;
    const WAITED: &str = r#"jangada_client_limited_total{action="waited",limit="response_bytes"}"#;
    run(LIMIT, async {
        let mut server = Target::with_client_memory(LITTLE_MEMORY_BYTES).await;
        let (value, mut revisions) = ("v".repeat(1 << 20), Vec::new());
        for _ in 0..STREAMS {
            revisions.push(server.client.put_key("k/a", &value).await.expect("it serves"));
        }
        let mut deaf = with_small_windows(&server.address).await;
        for (call, revision) in (0..STREAMS).zip(&revisions) {
            assert!(deaf.call(2 * call + 1, WATCH, &watch_from(*revision, false)).await);
        }
        // In the end each stream either has its event, or waits for memory.
        until(async || {
            let metrics = get_http(&server.address, "/metrics").await.expect("it serves");
            let sample = |name: &str| {
                let sample = metrics.lines().find_map(|line| line.strip_prefix(name));
                sample.map_or(0.0, |sample| sample.trim().parse::<f64>().expect("it is a number"))
            };
            let unsent = sample(SENT_BYTES);
            assert!(unsent < f64::from(32 << 20), "{unsent} bytes of events wait for the client");
            (sample(WAITED) + unsent / f64::from(1 << 20) >= f64::from(STREAMS)).then_some(())
        })
        .await;

        let mut honest = Raw::open(&server.address).await;
        honest.open_windows().await;
        assert!(honest.call(1, WATCH, &watch_from(revisions[0], false)).await);
        let mut received = Vec::new();
        while received.len() < revisions.len() {
            let events = next_watch_response(&mut honest).await.events;
            received.extend(
                events.into_iter().map(|event| event.kv.expect("it is a put").mod_revision),
            );
        }
        assert_eq!(received, revisions);
        assert!(deaf.until(|_| false).await.is_none(), "the hoarder loses its connection");
    });
}

#[test]
fn watchers_receive_a_revision_that_exceeds_the_memory_for_responses() {
    const KEYS: usize = 12;
    run(LIMIT, async {
        let mut server = Target::with_client_memory(LITTLE_MEMORY_BYTES).await;
        let (value, keys) = ("v".repeat(1 << 20), (0..KEYS).map(|key| format!("k/{key:02}")));
        for key in keys.clone() {
            server.client.put_key(&key, &value).await.expect("it serves");
        }
        let (key, range_end) = ("k/".into(), "k0".into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        let deleted = server.client.delete_range(delete).await.expect("it serves");
        let revision = deleted.header.expect("it has a header").revision;

        let mut raw = Raw::open(&server.address).await;
        raw.open_windows().await;
        assert!(raw.call(1, WATCH, &watch_from(revision, true)).await);
        assert!(next_watch_response(&mut raw).await.created);
        let events = next_watch_response(&mut raw).await.events;
        let previous = events.into_iter().map(|event| event.prev_kv.expect("it was requested").key);
        assert_eq!(previous.collect::<Vec<_>>(), keys.collect::<Vec<_>>());

        // The conversion to JSON must not wait for the memory that its own events hold.
        let create = serde_json::json!({"create_request": {
            "key": "ay8=", "range_end": "azA=", "start_revision": revision, "prev_kv": true,
        }});
        let begin = frame(HEADERS, END_HEADERS, 3, &head_of_json("/v3/watch"));
        assert!(
            raw.send(&[begin, frame(DATA, 0, 3, create.to_string().as_bytes())].concat()).await
        );
        let mut bytes = 0;
        while bytes < KEYS * value.len() {
            bytes += raw.until(|frame| frame.kind == DATA).await.expect("it is open").payload.len();
        }
    });
}

#[test]
fn responses_that_were_read_give_their_memory_back() {
    const WATCHES: u32 = 24;
    run(LIMIT, async {
        let mut server = Target::start().await;
        let mut raw = Raw::open(&server.address).await;
        raw.open_windows().await;
        let mut said = Vec::new();
        for stream in (1..2 * WATCHES).step_by(2) {
            said.extend(frame(HEADERS, END_HEADERS, stream, &head_of_json("/v3/watch")));
            said.extend(frame(DATA, 0, stream, br#"{"create_request":{"key":"YQ=="}}"#));
        }
        assert!(raw.send(&said).await);
        for _ in 0..3 {
            for _ in 0..WATCHES {
                let line = raw.until(|frame| frame.kind == DATA && frame.payload.ends_with(b"\n"));
                line.await.expect("each watch receives its line");
            }
            server.client.put_key("a", &"v".repeat(1_400_000)).await.expect("it serves");
        }
    });
}

#[test]
fn puts_that_keep_their_value_count_for_the_quota() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("quota-backend-bytes", 2 << 20);
        let mut server = Target::of(plan).await;
        server.client.put_key("a", &"v".repeat(1_400_000)).await.expect("it fits once");
        let put = pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() };
        let refusal = server.client.put(put).await.expect_err("it would be stored twice");
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    });
}

/// Counts a response when it is encoded.
const SENT_BYTES: &str = "etcd_network_client_grpc_sent_bytes_total ";

#[test]
fn unread_responses_have_a_bound_for_all_connections_together() {
    run(LIMIT, async {
        let mut server = Target::start().await;
        let value = "v".repeat(1 << 20);
        for number in 0..8 {
            let written = server.client.put_key(&format!("large/{number}"), &value).await;
            written.expect("it serves");
        }
        let before = server.resident_bytes();
        // "large/" up to "large0".
        let asked = r#"{"key":"bGFyZ2Uv","range_end":"bGFyZ2Uw"}"#;
        let post = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{asked}",
            asked.len()
        );
        let mut deaf = Vec::new();
        for _ in 0..100 {
            let mut raw = Raw::connect(&server.address).await;
            raw.send(post.as_bytes()).await;
            deaf.push(raw);
            server.client.put_key("well", "still").await.expect("others are served");
        }
        server.assert_well(before, GROWTH_BYTES_MAX, "answers on many connections").await;
    });
}

#[test]
fn floods_of_invalid_bytes_get_errors_or_a_closed_connection() {
    run(LIMIT, async {
        let mut server = Target::start().await;
        server.client.put_key("a", "1").await.expect("it serves");
        let before = server.resident_bytes();
        let mut dice = fastrand::Rng::with_seed(7);

        for number in 0..200 {
            let mut raw = Raw::connect(&server.address).await;
            if number % 2 == 0 {
                raw.send(PREFACE).await;
            }
            let noise: Vec<u8> = (0..dice.usize(1..4000)).map(|_| dice.u8(..)).collect();
            raw.send(&noise).await;
        }
        server.assert_well(before, GROWTH_BYTES_MAX, "noise").await;

        let mut raw = Raw::open(&server.address).await;
        let mut stream = 1;
        for _ in 0..300 {
            let noise: Vec<u8> = (0..dice.usize(1..200)).map(|_| dice.u8(..)).collect();
            let length = u32::try_from(noise.len()).expect("it is small");
            let mut said = match dice.u8(0..4) {
                0 => message(u32::MAX, &noise),
                1 => message(length + 1, &noise),
                2 => message(length, &noise),
                _ => noise,
            };
            if dice.u8(0..8) == 0 {
                said[0] = 1;
            }
            let path = [RANGE, PUT, WATCH, "/etcdserverpb.KV/Fly", "/"][dice.usize(0..5)];
            assert!(raw.call(stream, path, &said).await, "it is answered call by call");
            stream += 2;
        }
        raw.call(stream, "/etcdserverpb.Maintenance/Status", &message(0, &[])).await;
        let answered = raw.until(|frame| frame.stream == stream && frame.kind == DATA).await;
        assert!(answered.is_some(), "the connection serves on");
        server.assert_well(before, GROWTH_BYTES_MAX, "malformed messages").await;

        for _ in 0..8 {
            let mut raw = Raw::open(&server.address).await;
            raw.send(&frame(HEADERS, END_HEADERS, 1, &head(PUT, &[]))).await;
            raw.send(&frame(DATA, 0, 1, &message(u32::MAX, &[b'x'; 8 << 10]))).await;
            let status = raw.until(|frame| frame.stream == 1 && frame.kind == HEADERS).await;
            assert!(status.is_some(), "it is refused before it has come");
        }
        server.assert_well(before, GROWTH_BYTES_MAX, "oversized messages").await;

        for kind in [RST_STREAM, PING, SETTINGS] {
            let mut raw = Raw::open(&server.address).await;
            for number in 0..20_000_u32 {
                let stream = 2 * number + 1;
                let said = match kind {
                    RST_STREAM => [
                        frame(HEADERS, END_HEADERS, stream, &head(RANGE, &[])),
                        frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()),
                    ]
                    .concat(),
                    PING => frame(PING, 0, 0, &[0; 8]),
                    _ => frame(SETTINGS, 0, 0, &[]),
                };
                let sending = tokio::time::timeout(Duration::from_secs(1), raw.send(&said));
                if sending.await != Ok(true) {
                    break;
                }
            }
            let flood = format!("a flood of frames of kind {kind}");
            server.assert_well(before, GROWTH_BYTES_MAX, &flood).await;
        }
    });
}

#[test]
fn floods_of_unauthorised_requests_are_refused() {
    run(LIMIT, async {
        let mut server = Target::of(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        server.client.put_key("a", "1").await.expect("it serves");
        let mut auth = AuthClient::new(server.channel());
        let add = pb::AuthUserAddRequest {
            name: "root".to_owned(),
            password: "secret".to_owned(),
            ..pb::AuthUserAddRequest::default()
        };
        auth.user_add(add).await.expect("it is added");
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.expect("it is granted");
        auth.auth_enable(pb::AuthEnableRequest {}).await.expect("it is enabled");
        let login = |password: &str| pb::AuthenticateRequest {
            name: "root".to_owned(),
            password: password.to_owned(),
        };
        let token =
            auth.authenticate(login("secret")).await.expect("it is right").into_inner().token;
        let before = server.resident_bytes();

        let mut flood = tokio::task::JoinSet::new();
        for number in 0..8 {
            let mut kv = pb::kv_client::KvClient::new(server.channel());
            let mut auth = AuthClient::new(server.channel());
            flood.spawn(async move {
                for turn in 0..250 {
                    let put = pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() };
                    let mut put = Request::new(put);
                    let token = format!("token.{number}.{turn}").parse().expect("it is text");
                    put.metadata_mut().insert("token", token);
                    let refused = kv.put(put).await.expect_err("no user has this token");
                    assert_eq!(refused.code(), Code::Unauthenticated);
                    let get = pb::RangeRequest { key: "a".into(), ..pb::RangeRequest::default() };
                    let refused = kv.range(get).await.expect_err("it does not say who it is");
                    assert_eq!(refused.code(), Code::InvalidArgument);
                    if turn % 10 == 0 {
                        let wrong = pb::AuthenticateRequest {
                            name: "root".to_owned(),
                            password: turn.to_string(),
                        };
                        let refused = auth.authenticate(wrong).await.expect_err("it is wrong");
                        assert!([Code::InvalidArgument, Code::Unknown].contains(&refused.code()));
                    }
                }
            });
        }
        let mut kv = pb::kv_client::KvClient::new(server.channel());
        let mut served = 0;
        while !flood.is_empty() {
            let put = pb::PutRequest { key: "a".into(), ..pb::PutRequest::default() };
            let mut put = Request::new(put);
            put.metadata_mut().insert("token", token.parse().expect("it is text"));
            kv.put(put).await.expect("root may");
            served += 1;
            while let Some(ended) = flood.try_join_next() {
                ended.expect("the refusals are the right ones");
            }
        }
        assert!(served > 0);
        server.assert_small(before, GROWTH_BYTES_MAX, "floods of the unauthorised");
        until(async || auth.authenticate(login("secret")).await.ok()).await;
    });
}
