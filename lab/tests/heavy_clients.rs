//! Honest clients that ask for much, all from one address, as behind a sidecar or a NAT. etcd 3.7.5
//! serves each of these situations, and no limit may act on them while the member has room.

use std::time::Duration;

use jangada_etcd::proto::{etcdserverpb as pb, v3lockpb};
use pb::watch_request::RequestUnion;
use prost::Message;
use tonic::Code;

use crate::support::cluster::{Plan, Program, get_http};
use crate::support::raw::{DATA, END_HEADERS, FRAME_BYTES_MAX, HEADERS, Raw, frame, head, message};
use crate::support::target::Target;
use crate::support::{run, users};

const LIMIT: Duration = Duration::from_secs(240);

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Enough for all these clients. The default depends on the machine.
const AMPLE_BYTES: u64 = 2 << 30;

fn framed(request: &impl Message) -> Vec<u8> {
    message(request.encoded_len() as u32, &request.encode_to_vec())
}

fn list(prefix: &str) -> pb::RangeRequest {
    let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
    pb::RangeRequest { key, range_end, ..Default::default() }
}

fn watch(number: u32) -> Vec<u8> {
    let create = pb::WatchCreateRequest { key: format!("k{number}").into(), ..Default::default() };
    framed(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

async fn next_watch_response(raw: &mut Raw) -> pb::WatchResponse {
    let frame = raw.until(|frame| frame.kind == DATA).await.expect("the connection was closed");
    pb::WatchResponse::decode(&frame.payload[5..]).unwrap()
}

/// The labels of the limits that have acted, apart from the turns of busy connections.
async fn limits_that_acted(target: &Target) -> Vec<String> {
    let metrics = get_http(&target.address, "/metrics").await.unwrap();
    let samples =
        metrics.lines().filter_map(|line| line.strip_prefix("jangada_client_limited_total"));
    let samples: Vec<_> = samples.filter_map(|sample| sample.split_once(' ')).collect();
    assert!(!samples.is_empty());
    let acted =
        samples.into_iter().filter(|(labels, count)| *count != "0" && !labels.contains("threads"));
    acted.map(|(labels, _)| labels.to_owned()).collect()
}

/// Stores 40 MB under `big/`, and one key under `small/`.
async fn fill(target: &mut Target) {
    let value = "v".repeat(1_000_000);
    for number in 0..40 {
        target.client.put_key(&format!("big/{number}"), &value).await.unwrap();
    }
    target.client.put_key("small/a", "1").await.unwrap();
}

/// Opens a connection whose call begins to respond, and then stalls for lack of a window.
async fn slow_reader(target: &Target, path: &str, request: &impl Message) -> Raw {
    let mut raw = Raw::open(&target.address).await;
    raw.call(1, path, &framed(request)).await;
    raw.until(|frame| frame.kind == DATA || frame.has_field("grpc-status=8"))
        .await
        .filter(|frame| frame.kind == DATA)
        .expect("the response does not begin");
    raw
}

#[test]
fn slow_readers_delay_no_list_and_no_snapshot_from_their_address() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(AMPLE_BYTES).await;
        fill(&mut target).await;
        let mut slow = Vec::new();
        for _ in 0..7 {
            slow.push(slow_reader(&target, RANGE, &list("big")).await);
            let snapshot = "/etcdserverpb.Maintenance/Snapshot";
            slow.push(slow_reader(&target, snapshot, &pb::SnapshotRequest {}).await);
        }
        assert_eq!(target.client.range(list("small")).await.unwrap().kvs.len(), 1);
        assert_eq!(limits_that_acted(&target).await, [""; 0]);
    });
}

#[test]
fn when_slow_readers_have_all_memory_small_lists_pass_and_a_large_one_displaces_them() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(32 << 20).await;
        // A sorted response holds keys and short values. Long ones soon move to the engine.
        for txn in 0..240 {
            let put = |number| {
                let (key, value) =
                    (format!("big/{txn}/{number:0303}").into(), vec![b'v'; 100].into());
                let put = pb::PutRequest { key, value, ..Default::default() };
                pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
            };
            let success = (0..128).map(put).collect();
            target.client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        }
        target.client.put_key("small/a", "1").await.unwrap();
        let sort_target = pb::range_request::SortTarget::Mod.into();
        let sorted = pb::RangeRequest { sort_target, ..list("big") };
        let mut slow = slow_reader(&target, RANGE, &sorted).await;
        assert_eq!(target.client.range(list("small")).await.unwrap().kvs.len(), 1);
        assert_eq!(limits_that_acted(&target).await, [""; 0]);

        let mut large = slow_reader(&target, RANGE, &list("big")).await;
        assert!(slow.until(|_| false).await.is_none(), "the first reader stays connected");
        large.open_windows().await;
        large.until(|frame| frame.has_field("grpc-status=0")).await.unwrap();
        let acted = ["waited", "disconnected"]
            .map(|action| format!("{{action=\"{action}\",limit=\"response_bytes\"}}"));
        assert_eq!(limits_that_acted(&target).await, acted);
        target.cluster.process(0).logged("closed a connection because a limit is reached").await;
    });
}

/// jetcd opens a stream for each watcher.
#[test]
fn a_connection_takes_25_000_watch_streams() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(AMPLE_BYTES).await;
        let mut raw = Raw::open(&target.address).await;
        raw.open_windows().await;
        for first in (0..25_000).step_by(500) {
            let calls = (first..first + 500).flat_map(|number| {
                let stream = 2 * number + 1;
                let head = frame(HEADERS, END_HEADERS, stream, &head(WATCH, &[]));
                [head, frame(DATA, 0, stream, &watch(number))].concat()
            });
            assert!(raw.send(&calls.collect::<Vec<_>>()).await);
            for _ in 0..500 {
                assert!(!next_watch_response(&mut raw).await.canceled);
            }
        }
        target.client.put_key("k24999", "1").await.unwrap();
        assert_eq!(next_watch_response(&mut raw).await.events.len(), 1);
    });
}

/// Creates watchers on one stream, and returns the responses.
async fn create_watchers(raw: &mut Raw, count: u32) -> Vec<pb::WatchResponse> {
    raw.open_windows().await;
    assert!(raw.send(&frame(HEADERS, END_HEADERS, 1, &head(WATCH, &[]))).await);
    let mut responses = Vec::new();
    // Each batch is answered before the next is sent, which keeps within the stream's window.
    for first in (0..count).step_by(500) {
        let requests: Vec<u8> = (first..first + 500).flat_map(watch).collect();
        assert!(requests.len() <= FRAME_BYTES_MAX && raw.send(&frame(DATA, 0, 1, &requests)).await);
        for _ in 0..500 {
            responses.push(next_watch_response(raw).await);
        }
    }
    responses
}

/// The Go client puts all its watchers on one stream.
#[test]
fn a_stream_takes_70_000_watchers() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(AMPLE_BYTES).await;
        let mut raw = Raw::open(&target.address).await;
        assert!(create_watchers(&mut raw, 70_000).await.iter().all(|response| !response.canceled));
        target.client.put_key("k69999", "1").await.unwrap();
        assert_eq!(next_watch_response(&mut raw).await.watch_id, 69_999);
    });
}

#[test]
fn watchers_beyond_the_memory_are_refused_and_the_others_go_on() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(32 << 20).await;
        let mut raw = Raw::open(&target.address).await;
        let responses = create_watchers(&mut raw, 100_000).await;
        assert_eq!(responses.last().unwrap().cancel_reason, "etcdserver: too many requests");
        target.client.put_key("k7", "1").await.unwrap();
        assert_eq!(next_watch_response(&mut raw).await.watch_id, 7);
    });
}

#[test]
fn a_lock_that_has_had_many_holders_is_taken_without_a_wait() {
    run(LIMIT, async {
        let mut target = Target::with_client_memory(AMPLE_BYTES).await;
        for first in (0..20_000).step_by(100) {
            let put = |number| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                    key: format!("lock/{number:016x}").into(),
                    ..Default::default()
                })),
            };
            let success = (first..first + 100).map(put).collect();
            target.client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        }
        let pb::RangeRequest { key, range_end, .. } = list("lock");
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        target.client.delete_range(delete).await.unwrap();
        let mut locks = v3lockpb::lock_client::LockClient::new(target.channel());
        for _ in 0..20 {
            let lock = v3lockpb::LockRequest { name: "lock".into(), lease: 0 };
            let key = locks.lock(lock).await.unwrap().into_inner().key;
            locks.unlock(v3lockpb::UnlockRequest { key }).await.unwrap();
        }
        assert_eq!(limits_that_acted(&target).await, [""; 0]);
    });
}

#[test]
fn a_user_beyond_its_rate_is_refused_and_named_in_the_log() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4);
        let mut target = Target::of(plan.flag("client-rates", "root=1,other=1000")).await;
        users::enable(&mut users::users(&target.cluster, 0)).await;
        let token = users::login(&target.cluster, 0).await;
        let mut kv = pb::kv_client::KvClient::new(target.channel());
        let mut read = async || {
            let mut request = tonic::Request::new(list("small"));
            request.metadata_mut().insert("token", token.parse().unwrap());
            kv.range(request).await
        };
        read().await.unwrap();
        let refusal = loop {
            if let Err(refusal) = read().await {
                break refusal;
            }
        };
        let expected = (Code::ResourceExhausted, "etcdserver: too many requests");
        assert_eq!((refusal.code(), refusal.message()), expected);
        assert_eq!(limits_that_acted(&target).await, [r#"{action="refused",limit="rate"}"#]);
        target.cluster.process(0).logged("refused a client because a limit is reached").await;
    });
}

#[test]
fn watch_streams_do_not_count_towards_the_rate_of_their_user() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4);
        let target = Target::of(plan.flag("client-rates", "root=1")).await;
        users::enable(&mut users::users(&target.cluster, 0)).await;
        let token = users::login(&target.cluster, 0).await;
        let block = head(WATCH, &[("token", token.as_bytes())]);
        let mut raw = Raw::open(&target.address).await;
        for number in 0..50 {
            let stream = 2 * number + 1;
            let begin = frame(HEADERS, END_HEADERS, stream, &block);
            assert!(raw.send(&[begin, frame(DATA, 0, stream, &watch(number))].concat()).await);
            let response = next_watch_response(&mut raw).await;
            assert!(response.created && !response.canceled, "{response:?}");
        }
        assert_eq!(limits_that_acted(&target).await, [""; 0]);
    });
}
