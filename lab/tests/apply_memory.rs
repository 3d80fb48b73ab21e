//! Small requests that concern more values than a member has memory for.

use std::time::Duration;

use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

use crate::support;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::Http;

const LIMIT: Duration = Duration::from_secs(300);

const KEYS: usize = 256;
const VALUE_BYTES: usize = 512 << 10;

/// A third of the values. A member that loaded those beyond its cache would exceed it.
const GROWTH_BYTES_MAX: u64 = (KEYS * VALUE_BYTES / 3) as u64;

fn prefix() -> pb::RangeRequest {
    pb::RangeRequest { key: "objects/".into(), range_end: "objects0".into(), ..Default::default() }
}

fn first_by(target: SortTarget) -> pb::RangeRequest {
    let (sort_target, sort_order) = (target.into(), SortOrder::Descend.into());
    pb::RangeRequest { sort_target, sort_order, limit: 1, ..prefix() }
}

fn value(at: usize) -> Bytes {
    vec![at as u8; VALUE_BYTES].into()
}

fn with_a_put(request: Request) -> pb::TxnRequest {
    let put = Request::RequestPut(pb::PutRequest { key: "other".into(), ..Default::default() });
    let success = [put, request].map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: success.into(), ..Default::default() }
}

/// The keys that the last operation of a transaction returns.
fn returned(mut response: pb::TxnResponse) -> Vec<Bytes> {
    let kvs = match response.responses.pop().and_then(|operation| operation.response) {
        Some(Response::ResponseRange(range)) => range.kvs,
        Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs,
        other => panic!("{other:?}"),
    };
    kvs.into_iter().map(|kv| kv.value).collect()
}

fn peak_bytes(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}

/// Checks the peak memory of both members. The first answers `request`, the second only applies it.
async fn bounded<T>(cluster: &mut Cluster, what: &str, request: impl Future<Output = T>) -> T {
    let pids = [0, 1].map(|member| cluster.process(member).pid().as_raw_nonzero().get());
    // This resets the peak to the present size.
    pids.iter().for_each(|pid| std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap());
    let before = pids.map(peak_bytes);
    let response = request.await;
    support::until(async || cluster.client(1).get_key("other").await.ok()).await;
    for (member, (pid, before)) in pids.into_iter().zip(before).enumerate() {
        let grown = peak_bytes(pid).saturating_sub(before);
        println!("{what}: member {member} grew by {} MiB", grown >> 20);
        assert!(grown < GROWTH_BYTES_MAX, "{what}: member {member} grew by {grown} bytes");
    }
    response
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn no_member_loads_a_whole_prefix_for_one_request() {
    support::run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 2).flag("memory-budget", 64 << 20);
        let plan = plan.flag("max-txn-ops", KEYS);
        let cluster = &mut plan.start().await;
        let client = &mut Client::with_limit(&cluster.members[0].client_url, LIMIT);
        for at in 0..KEYS {
            let key = format!("objects/{at:03}").into();
            let put = pb::PutRequest { key, value: value(at), ..Default::default() };
            support::until(async || client.put(put.clone()).await.ok()).await;
        }
        let is_all = |values: Vec<Bytes>| values.into_iter().eq((0..KEYS).map(value));

        for target in [SortTarget::Mod, SortTarget::Value] {
            let newest = bounded(cluster, "newest key", client.range(first_by(target))).await;
            assert!(newest.unwrap().kvs[0].value == value(KEYS - 1));
        }
        let txn = with_a_put(Request::RequestRange(first_by(SortTarget::Create)));
        let response = bounded(cluster, "newest key in a transaction", client.txn(txn)).await;
        assert!(returned(response.unwrap()) == [value(KEYS - 1)]);

        let mut txn = with_a_put(Request::RequestRange(prefix()));
        txn.compare.push(pb::Compare {
            result: pb::compare::CompareResult::NotEqual.into(),
            target: pb::compare::CompareTarget::Value.into(),
            target_union: Some(pb::compare::TargetUnion::Value("x".into())),
            key: prefix().key,
            range_end: prefix().range_end,
        });
        let response = bounded(cluster, "comparison and list", client.txn(txn)).await;
        assert!(is_all(returned(response.unwrap())));

        let mut twice = with_a_put(Request::RequestRange(prefix()));
        twice.success.push(twice.success[1].clone());
        let response = bounded(cluster, "more than the store holds", client.txn(twice)).await;
        assert!(is_all(returned(response.unwrap())));

        let mut http = Http::connect(&cluster.members[0].client_url).await;
        let all = r#"{"request_range": {"key": "b2JqZWN0cy8=", "range_end": "b2JqZWN0czA="}}"#;
        let txn = format!(r#"{{"success": [{all}, {{"request_put": {{"key": "eA=="}}}}]}}"#);
        let json = bounded(cluster, "list as JSON", http.post("/v3/kv/txn", txn)).await.json();
        let kvs = json["responses"][0]["response_range"]["kvs"].as_array().unwrap();
        let base64_bytes = VALUE_BYTES.div_ceil(3) * 4;
        assert!(kvs.iter().map(|kv| kv["value"].as_str().unwrap().len()).eq([base64_bytes; KEYS]));

        let keep = |at| {
            let key = format!("objects/{at:03}").into();
            let put = pb::PutRequest { key, ignore_value: true, ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: (0..KEYS).map(keep).collect(), ..Default::default() };
        bounded(cluster, "puts with ignore_value", async {
            client.txn(txn).await.unwrap();
            // The next write waits while the storage engine commits those rows.
            let put = pb::PutRequest { key: "other".into(), ..Default::default() };
            support::until(async || client.put(put.clone()).await.ok()).await;
        })
        .await;

        let (key, range_end) = (prefix().key, prefix().range_end);
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
        let response = bounded(cluster, "deletion", client.delete_range(delete)).await.unwrap();
        assert!(is_all(response.prev_kvs.into_iter().map(|kv| kv.value).collect()));

        let revision = response.header.unwrap().revision - 1;
        let past = client.range_stream(pb::RangeRequest { revision, ..prefix() });
        let parts = bounded(cluster, "stream of deleted keys", past).await.unwrap();
        assert!(is_all(parts.into_iter().flat_map(|part| part.kvs).map(|kv| kv.value).collect()));
    });
}
