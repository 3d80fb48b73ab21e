//! Members whose index reaches the limit of their memory, or shrinks again.

use std::time::Duration;

use jangada_etcd::proto::etcdserverpb as pb;
use tonic::{Code, Status};

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(300);

/// Leaves between 16 and 32 MiB for the index, depending on the store's buffers.
const SMALL: &[&str] = &["--memory-limit=64MiB"];

const KEYS_PER_TXN: usize = 128;

/// Long keys fill the index with few requests.
const KEY_BYTES: usize = 1000;

/// More transactions than the index of a small member can hold.
const TXNS_MAX: usize = 400;

fn key(txn: usize, number: usize) -> String {
    format!("keys/{txn:04}/{number:03}/{}", "k".repeat(KEY_BYTES))
}

/// Adds the keys of the transaction number `txn`.
async fn grow(client: &mut Client, txn: usize) -> Result<(), Status> {
    let put = |number| {
        let (key, value) = (key(txn, number).into(), "v".into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let success = (0..KEYS_PER_TXN).map(put).collect();
    client.txn(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
}

fn is_refusal(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().contains("space exceeded")
}

/// Adds keys until the cluster refuses more. Other errors, as during an election, are retried.
///
/// The first `members` members take turns. Each answers once it has applied the write, so none of
/// them can lag, and report its shortage late.
async fn fill(cluster: &Cluster, members: usize) {
    let client = |member: usize| Client::with_limit(&cluster.members[member].client_url, LIMIT);
    let mut clients: Vec<Client> = (0..members).map(client).collect();
    for txn in 0..TXNS_MAX {
        let client = &mut clients[txn % members];
        let answered = async || match grow(client, txn).await {
            Ok(()) => Some(false),
            Err(status) => is_refusal(&status).then_some(true),
        };
        if until(answered).await {
            return;
        }
    }
    panic!("growth was never refused");
}

/// Deletes all keys, and compacts their history.
///
/// The member holds back further writes until its storage engine has caught up with the deletions.
/// On a busy machine that outlasts a request, so requests are repeated. A refusal for lack of space
/// fails the test.
async fn empty(client: &mut Client) {
    let delete =
        pb::DeleteRangeRequest { key: "keys/".into(), range_end: "keys0".into(), prev_kv: false };
    let response = until(async || unless_late(client.delete_range(delete.clone()).await)).await;
    let revision = response.header.expect("every answer has a header").revision;
    let compaction = pb::CompactionRequest { revision, physical: true };
    until(async || match client.compact(compaction).await {
        // An attempt that has timed out may have compacted all the same.
        Err(status) if status.code() == Code::OutOfRange => Some(()),
        result => unless_late(result).map(drop),
    })
    .await;
}

/// Returns the response, or `None` if the request has timed out. Panics on any other error.
fn unless_late<T>(result: Result<T, Status>) -> Option<T> {
    match result {
        Ok(response) => Some(response),
        Err(status) if matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable) => None,
        Err(status) => panic!("deletions and compactions must go on: {status}"),
    }
}

async fn alarms(cluster: &Cluster, member: usize) -> Vec<String> {
    until(async || cluster.client(member).status().await.ok()).await.errors
}

#[test]
fn a_member_at_its_memory_limit_refuses_growth_until_keys_are_deleted_and_compacted() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).prepare();
        cluster.start_with(0, SMALL);
        cluster.ready(0).await;
        let client = &mut Client::with_limit(&cluster.members[0].client_url, LIMIT);
        fill(&cluster, 1).await;
        cluster.process(0).logged("has reached its memory limit").await;
        let limit = cluster.metric(0, "jangada_index_limit_bytes").await.unwrap();
        assert!(cluster.metric(0, "jangada_index_bytes").await.unwrap() >= limit);
        assert!(alarms(&cluster, 0).await.iter().any(|alarm| alarm.contains("NOSPACE")));
        assert_eq!(client.get_key(&key(0, 0)).await.unwrap().as_deref(), Some("v"));

        // A full member restarts within its limit, and is still full.
        cluster.kill(0).await;
        cluster.start_with(0, SMALL);
        until(async || client.get_key(&key(0, 0)).await.ok().flatten()).await;
        until(async || client.put_key("more", "").await.err().filter(is_refusal)).await;

        empty(client).await;
        until(async || client.put_key("before the restart", "v").await.ok()).await;
        assert!(cluster.terminate(0).await.success());
        cluster.start_with(0, SMALL);
        cluster.ready(0).await;
        until(async || grow(client, 1).await.ok()).await;
        assert!(cluster.metric(0, "jangada_index_bytes").await.unwrap() < limit / 10);
        assert_eq!(client.get_key("before the restart").await.unwrap().as_deref(), Some("v"));
    });
}

/// The anonymous memory of the first member, in bytes.
#[cfg(target_os = "linux")]
fn anonymous_bytes(cluster: &mut Cluster) -> u64 {
    let pid = cluster.process(0).pid().as_raw_nonzero();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}

#[test]
#[cfg(target_os = "linux")]
fn the_memory_of_a_burst_goes_back_to_the_system() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let client = &mut Client::with_limit(&cluster.members[0].client_url, LIMIT);
        let before = anonymous_bytes(&mut cluster);
        for txn in 0..2 * TXNS_MAX {
            until(async || grow(client, txn).await.ok()).await;
        }
        // These stay, and lie behind the burst in the heap.
        for number in 0..100 {
            until(async || client.put_key(&format!("later/{number}"), "v").await.ok()).await;
        }
        let burst = anonymous_bytes(&mut cluster) - before;
        assert!(burst > 100 << 20, "the keys took only {burst} bytes");
        empty(client).await;
        // A compaction keeps the deletions of its own revision.
        until(async || client.put_key("keys/last", "v").await.ok()).await;
        empty(client).await;
        until(async || (anonymous_bytes(&mut cluster) < before + burst / 3).then_some(())).await;
    });
}

#[test]
fn a_small_member_freezes_nobody_and_stops_with_what_it_needs() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        cluster.start_with(0, SMALL);
        (1..3).for_each(|member| cluster.start(member));
        for member in 0..3 {
            cluster.ready(member).await;
        }
        let client = &mut Client::with_limit(&cluster.members[1].client_url, LIMIT);
        for txn in 0..TXNS_MAX {
            let accepted = async || {
                let result = grow(client, txn).await;
                assert!(!result.as_ref().is_err_and(is_refusal), "a quorum has room");
                result.ok()
            };
            until(accepted).await;
            if !cluster.is_running(0) {
                break;
            }
        }
        let description = "not enough memory: the index of keys needs about";
        cluster.process(0).logged(description).await;
        assert!(!cluster.process(0).ended().await.success());
        until(async || client.put_key("afterwards", "v").await.ok()).await;

        // It stops again, be it while it loads its store or while it catches up.
        cluster.start_with(0, SMALL);
        assert!(!cluster.process(0).ended().await.success());
        assert!(cluster.process(0).tail().contains(description));

        cluster.start_with(0, &["--memory-limit=512MiB"]);
        cluster.ready(0).await;
        assert_eq!(cluster.client(0).get_key("afterwards").await.unwrap().as_deref(), Some("v"));
    });
}

#[test]
fn two_small_members_of_three_stop_the_growth() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        (0..2).for_each(|member| cluster.start_with(member, SMALL));
        cluster.start(2);
        for member in 0..3 {
            cluster.ready(member).await;
        }
        fill(&cluster, 2).await;
        until(async || (cluster.leader().await == 2).then_some(())).await;
        assert_eq!(alarms(&cluster, 2).await, Vec::<String>::new());
        let client = &mut Client::with_limit(&cluster.members[2].client_url, LIMIT);
        until(async || client.put_key("more", "").await.err().filter(is_refusal)).await;
        empty(client).await;
        until(async || client.put_key("more", "").await.ok()).await;
        assert!((0..3).all(|member| cluster.is_running(member)));
    });
}
