//! Compares HTTP/2 frames, headers and trailers with etcd's.

use std::io::{Read, Write};
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::raw::{self, DATA, END_HEADERS, END_STREAM, HEADERS, Raw};
use crate::support::{run, third_party, until, users};
use jangada_etcd::methods::{METHODS, Method};
use jangada_etcd::proto::etcdserverpb as pb;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};

const LIMIT: Duration = Duration::from_secs(180);

const CALLS: &[(Method, &str)] = &[
    (Method::Put, r#"{"key":"YQ=="}"#),
    (Method::Range, r#"{"key":"YQ=="}"#),
    (Method::RangeStream, r#"{"key":"YQ==","sort_target":"MOD"}"#),
    (Method::Watch, r#"{"create_request":{"key":"YQ==","start_revision":2}}"#),
    (Method::DeleteRange, r#"{"key":"YQ=="}"#),
    (Method::Compact, r#"{"revision":99}"#),
    (Method::LeaseGrant, r#"{"ID":1,"TTL":600}"#),
    (Method::LeaseKeepAlive, r#"{"ID":1}"#),
    (Method::Lock, r#"{"name":"YQ==","lease":2}"#),
    (Method::Lock, r#"{"name":"YQ==","lease":1}"#),
    (Method::Unlock, r#"{"key":"YS8x"}"#),
    (Method::Campaign, r#"{"name":"YQ==","lease":2}"#),
    (Method::Campaign, r#"{"name":"YQ==","lease":1}"#),
    (Method::Leader, r#"{"name":"YQ=="}"#),
    (Method::Observe, r#"{"name":"YQ=="}"#),
    (Method::Proclaim, r#"{"leader":{"name":"YQ==","key":"YS8x","rev":99,"lease":1}}"#),
    (Method::LeaseRevoke, r#"{"ID":1}"#),
    (Method::MemberUpdate, r#"{"ID":1,"peerURLs":["http://127.0.0.1:1"]}"#),
    (Method::UserAdd, r#"{"name":"u","password":"p"}"#),
    (Method::RoleAdd, r#"{"name":"r"}"#),
    (Method::RoleGrantPermission, r#"{"name":"r","perm":{"key":"YQ=="}}"#),
    (Method::UserGrantRole, r#"{"user":"u","role":"r"}"#),
    (Method::UserChangePassword, r#"{"name":"u","password":"q"}"#),
];

#[derive(Default)]
struct Response {
    frames: Vec<String>,
    data: Vec<u8>,
}

fn encode(method: Method, json: &str) -> Vec<u8> {
    let row = method.description();
    let pool = DescriptorPool::decode(jangada_etcd::proto::DESCRIPTORS).expect("it is complete");
    let service = pool.get_service_by_name(row.service).expect("it is described");
    let kind = service.methods().find(|one| one.name() == row.name).expect("it exists").input();
    let message = DynamicMessage::deserialize(kind, &mut serde_json::Deserializer::from_str(json));
    message.expect("the JSON fits").encode_to_vec()
}

async fn call(cluster: &Cluster, method: Method, encoding: &str, message: &[u8]) -> Response {
    let mut raw = Raw::open(cluster.members[0].client_url.trim_start_matches("http://")).await;
    raw.open_windows().await;
    let mut body = raw::message(message.len() as u32, message);
    if encoding == "gzip" {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(message).expect("a vector grows");
        let compressed = encoder.finish().expect("a vector grows");
        body = raw::message(compressed.len() as u32, &compressed);
        body[0] = 1;
    }
    let row = method.description();
    let path = format!("/{}/{}", row.service, row.name);
    let head = raw::head(&path, &[("grpc-encoding", encoding.as_bytes())]);
    raw.send(
        &[raw::frame(HEADERS, END_HEADERS, 1, &head), raw::frame(DATA, END_STREAM, 1, &body)]
            .concat(),
    )
    .await;
    // These streams do not end, or have a length of their own.
    let frames_max = match method {
        Method::Snapshot => 1,
        Method::Observe | Method::HealthWatch => 2,
        Method::Watch => 3,
        _ => usize::MAX,
    };
    let mut response = Response::default();
    while response.frames.len() < frames_max {
        let frame = raw.until(|frame| frame.stream == 1 && frame.kind <= HEADERS).await;
        let raw::Frame { kind, flags, payload, fields, .. } =
            frame.expect("the call gets a response");
        response.frames.push(if kind == HEADERS {
            fields.join(";")
        } else {
            response.data.extend(&payload);
            let is_one =
                payload.len() >= 5 && payload[1..5] == (payload.len() as u32 - 5).to_be_bytes();
            format!("one message: {is_one}, compressed: {:?}", payload.first())
        });
        if flags & END_STREAM != 0 {
            break;
        }
    }
    response
}

#[test]
fn every_method_has_the_frames_and_fields_of_etcd() {
    let listed = |method| CALLS.iter().any(|(listed, _)| *listed == method);
    let others =
        METHODS.iter().filter(|row| !listed(row.method)).map(|row| (row.method, Vec::new()));
    let calls = CALLS.iter().map(|(method, json)| (*method, encode(*method, json)));
    let calls: Vec<_> = calls
        .chain([(Method::Put, Vec::new()), (Method::Unlock, Vec::new())])
        .chain(others)
        .collect();
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let mut differences = Vec::new();
        // Before 3.6, etcd is built without gzip.
        let encodings =
            if "3.6" < &*etcd.version { &["identity", "gzip", "br"][..] } else { &["identity"] };
        for encoding in encodings {
            let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
            let ours = Plan::like(etcd, 1).start().await;
            for (method, message) in &calls {
                let expected = call(&theirs, *method, encoding, message).await.frames;
                let found = call(&ours, *method, encoding, message).await.frames;
                if expected != found && !expected[0].contains("12;grpc-message=unknown ") {
                    differences.push(format!(
                        "{method:?}, {encoding}:\n etcd {expected:?}\n ours {found:?}"
                    ));
                }
                // etcd drops a membership change that follows another at once.
                if method.description().service.ends_with("Cluster") {
                    theirs.client(0).put_key("between", "").await.expect("it leads");
                }
            }
        }
        assert!(differences.is_empty(), "etcd {}:\n{}", etcd.version, differences.join("\n"));
    });
}

fn put(bytes: usize) -> Vec<u8> {
    let (key, value) = ("a".into(), vec![7; bytes].into());
    pb::PutRequest { key, value, ..pb::PutRequest::default() }.encode_to_vec()
}

#[test]
fn an_event_that_fits_into_a_frame_has_one_of_its_own() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        call(&cluster, Method::Put, "identity", &put(10_000)).await;
        let watch =
            encode(Method::Watch, r#"{"create_request":{"key":"YQ==","start_revision":2}}"#);
        for (encoding, flag) in [("identity", 0), ("gzip", 1)] {
            let frames = call(&cluster, Method::Watch, encoding, &watch).await.frames;
            assert_eq!(
                frames[1..],
                vec![format!("one message: true, compressed: Some({flag})"); 2]
            );
        }
    });
}

#[test]
fn compressed_messages_count_with_their_decompressed_size() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let status = async |method, message: Vec<u8>| {
            call(&cluster, method, "gzip", &message).await.frames.pop().expect("there is a status")
        };
        assert_eq!(status(Method::Put, put(1 << 20)).await, "grpc-status=0;grpc-message=");
        let range = encode(Method::Range, r#"{"key":"YQ=="}"#);
        let compressed = call(&cluster, Method::Range, "gzip", &range).await.data;
        let mut message = Vec::new();
        flate2::read::GzDecoder::new(&compressed[5..]).read_to_end(&mut message).expect("gzip");
        let response = pb::RangeResponse::decode(&*message).expect("it is complete");
        assert!(response.kvs[0].value == vec![7; 1 << 20]);
        // A compressed message could not be streamed, so a very long one is sent as it is.
        let reads = vec![r#"{"request_range":{"key":"YQ=="}}"#; 33].join(",");
        let txn = encode(Method::Txn, &format!(r#"{{"success":[{reads}]}}"#));
        let plain = call(&cluster, Method::Txn, "gzip", &txn).await.data;
        let response = pb::TxnResponse::decode(&plain[5..]).expect("it is complete");
        assert_eq!((plain[0], response.responses.len()), (0, 33));

        assert!(status(Method::Put, put(3 << 20)).await.contains("after decompression larger"));
        users::enable(&mut users::users(&cluster, 0)).await;
        // Decoding would fail with another error.
        assert!(status(Method::Put, vec![0; 1 << 20]).await.contains("user name is empty"));
        // These need no credentials, and have no large messages.
        assert!(status(Method::HealthCheck, vec![0; 1 << 20]).await.contains("too large"));
    });
}

#[test]
fn a_write_that_was_never_proposed_gets_the_code_that_clients_retry() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        cluster.kill(1).await;
        let mut client = cluster.client(0);
        until(async || client.status().await.ok().filter(|status| status.leader == 0)).await;
        // On a busy host the timer may win, which leaves the write in doubt.
        let mut attempt = 0;
        let key = until(async || {
            attempt += 1;
            let key = format!("attempt {attempt}");
            let status = client.put_key(&key, "").await.expect_err("there is no quorum");
            (status.code() == tonic::Code::DeadlineExceeded).then_some(key)
        });
        let key = key.await;
        cluster.start(1);
        until(async || client.put_key("later", "").await.ok()).await;
        assert_eq!(until(async || client.get_key(&key).await.ok()).await, None);
    });
}
