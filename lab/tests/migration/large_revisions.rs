//! Revisions whose events exceed the target's limit for a request. `--finish` compares the hashes
//! of both histories, so it succeeds only if each revision has the same events in the same order.

use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::load::txn;
use super::{
    FINISH, LONG_TTL, accepts_writes, grant, leases, migrate, plan, revision, succeeds, target_of,
    with_one_etcd,
};
use crate::support::cluster::{Cluster, Program};

/// Runs `change` at the source after the snapshot, in both directions.
fn moves_in_both_directions(change: impl AsyncFn(&Cluster)) {
    with_one_etcd(async |etcd| {
        for (from, to) in [(etcd.clone(), Program::Jangada), (Program::Jangada, etcd)] {
            let source = plan(from, 1).flag("max-txn-ops", 2000).start().await;
            assert!(accepts_writes(&source).await);
            let target = target_of(&source, to, 1).await;
            change(&source).await;
            assert!(accepts_writes(&source).await);
            succeeds(migrate(&source, &target, FINISH)).await;
            assert_eq!(revision(&target).await, revision(&source).await);
        }
    });
}

/// Keys of 250 bytes, in the order of their numbers. 10,000 of them exceed a request.
fn key(number: usize) -> Bytes {
    format!("x/{number:0248}").into()
}

fn put(number: usize, lease: i64) -> Request {
    Request::RequestPut(pb::PutRequest { key: key(number), lease, ..Default::default() })
}

fn delete(first: usize, range_end: Bytes) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key(first),
        range_end,
        prev_kv: false,
    })
}

async fn write(cluster: &Cluster, operations: impl IntoIterator<Item = Request>) {
    let operations = Vec::from_iter(operations);
    for part in operations.chunks(2000) {
        cluster.client(0).txn(txn(part.iter().cloned())).await.expect("it serves");
    }
}

#[test]
fn the_end_of_a_lease_with_interleaved_keys_is_migrated() {
    moves_in_both_directions(async |source| {
        let id = grant(source, LONG_TTL).await;
        write(source, (0..20_000).map(|number| put(number, [0, id][number % 2]))).await;
        leases(source).lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("it serves");
    });
}

#[test]
fn a_transaction_with_puts_between_deleted_ranges_is_migrated() {
    moves_in_both_directions(async |source| {
        let id = grant(source, LONG_TTL).await;
        let numbers = (0..24_000).filter(|number| *number != 500);
        write(source, numbers.map(|number| put(number, [id, 0][number % 2]))).await;
        let operations = [
            // Out of order, and overlapping the last range.
            delete(23_000, key(23_500)),
            // A new key between two ranges that have no other key between them.
            put(500, 0),
            delete(0, key(500)),
            // Longer than a page of keys, and followed by more than a page of keys that stay.
            delete(501, key(9_000)),
            delete(18_000, Bytes::new()),
            delete(19_000, "y".into()),
            put(10_000, id),
        ];
        write(source, operations).await;
        // Some keys of a lease, but not all: the lease must stay.
        write(source, [delete(9_000, key(17_000))]).await;
    });
}

#[test]
fn a_transaction_with_ignore_value_on_large_values_is_migrated() {
    moves_in_both_directions(async |source| {
        let large = |number: usize, byte: u8| {
            let value = vec![byte; 1_000_000].into();
            Request::RequestPut(pb::PutRequest { key: key(number), value, ..Default::default() })
        };
        for number in 0..5 {
            write(source, [large(number, b'a')]).await;
        }
        let lease = grant(source, LONG_TTL).await;
        let same = (0..4).map(|number| {
            let put = pb::PutRequest { key: key(number), lease, ..Default::default() };
            Request::RequestPut(pb::PutRequest { ignore_value: true, ..put })
        });
        write(source, same.chain([large(4, b'b')])).await;
    });
}
