//! `Maintenance.Snapshot`.

use jangada_kv::auth::{AuthCommand, PasswordHash};
use jangada_kv::{AlarmAction, AlarmKind, Command, DeleteRangeRequest, LeaseCommand, PutRequest};
use jangada_store::Store;
use pb::maintenance_client::MaintenanceClient;
use ring::digest::{SHA256, digest};

use super::support::{Fake, Server, bytes};
use crate::etcd_file::file_of;
use crate::proto::etcdserverpb as pb;

fn put(fake: &Fake, key: &str, value: &str, lease: i64) {
    let put = PutRequest { key: bytes(key), value: bytes(value), lease, ..PutRequest::default() };
    fake.apply(&Command::Put(put)).result.expect("it is put");
}

fn fill(fake: &Fake) {
    fake.apply(&Command::Lease(LeaseCommand::Grant { id: 77, ttl: 60 })).result.expect("granted");
    put(fake, "leased", "1", 77);
    put(fake, "long", &"x".repeat(100_000), 0);
    for n in 0..200 {
        put(fake, &format!("key-{}", n % 50), &format!("value {n}"), 0);
    }
    put(fake, "gone", "1", 0);
    for key in ["gone", "key-7"] {
        let delete = DeleteRangeRequest { key: bytes(key), ..DeleteRangeRequest::default() };
        fake.apply(&Command::DeleteRange(delete)).result.expect("it is deleted");
    }
    fake.apply(&Command::Compact { revision: 100, physical: false }).result.expect("compacted");
    put(fake, "key-7", "again", 0);
    let alarm =
        Command::Alarm { action: AlarmAction::Activate, member: 5, kind: AlarmKind::NoSpace };
    fake.apply(&alarm).result.expect("it is raised");
    let name = "ada".to_owned();
    let password = PasswordHash(bytes("what bcrypt made"));
    let user = AuthCommand::UserAdd { name, password, no_password: false };
    fake.apply(&Command::Auth(user)).result.expect("it is added");
}

async fn take(server: &Server) -> Vec<u8> {
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let answer = maintenance.snapshot(pb::SnapshotRequest {}).await.expect("it is served");
    let mut stream = answer.into_inner();
    let mut file = Vec::new();
    let mut remaining = None;
    while let Some(message) = stream.message().await.expect("the stream goes on") {
        let pb::SnapshotResponse { header, remaining_bytes, blob, version } = message;
        assert_eq!((header, version.as_str()), (None, "3.7.0"));
        if let Some(remaining) = remaining {
            let sum = remaining == 0;
            assert_eq!(remaining_bytes, if sum { 0 } else { remaining - blob.len() as u64 });
        }
        remaining = Some(remaining_bytes);
        file.extend_from_slice(&blob);
    }
    assert_eq!(remaining, Some(0));
    let (content, sum) = file.split_at(file.len() - 32);
    assert_eq!(digest(&SHA256, content).as_ref(), sum, "the checksum stands behind the content");
    assert_eq!(file.len() % 512, 32, "etcd's tools look for it so");
    file
}

#[tokio::test]
async fn snapshot_streams_the_whole_file() {
    let server = Server::start().await;
    let file = async || file_of(&server.fake.export().await.expect("it is in memory"));
    assert!(take(&server).await == file().await.expect("it is in memory"), "of an empty store");
    fill(&server.fake);
    assert!(take(&server).await == file().await.expect("it is in memory"));
}

#[tokio::test]
async fn an_unread_snapshot_does_not_delay_another_of_the_same_client() {
    let server = Server::start().await;
    for n in 0..8 {
        put(&server.fake, &format!("{n}"), &"x".repeat(1 << 20), 0);
    }
    let mut first = MaintenanceClient::new(server.channel().await);
    let _unread = first.snapshot(pb::SnapshotRequest {}).await.unwrap();
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let mut second = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    assert!(second.message().await.unwrap().is_some());
}

#[tokio::test]
async fn hash_covers_everything_except_member_specific_state() {
    let (one, two) = (Server::start().await, Server::start().await);
    for server in [&one, &two] {
        fill(&server.fake);
    }
    one.fake.apply(&Command::Member(Default::default()));
    two.fake.apply(&Command::Member(Default::default()));
    two.fake.apply(&Command::Member(Default::default()));
    let mut hashes = Vec::new();
    for server in [&one, &two] {
        let mut maintenance = MaintenanceClient::new(server.channel().await);
        let answer = maintenance.hash(pb::HashRequest {}).await.expect("it is served").into_inner();
        assert_eq!(answer.header.expect("it has a header").revision, 207);
        hashes.push(answer.hash);
    }
    assert_eq!(hashes[0], hashes[1]);
    let (action, kind) = (AlarmAction::Deactivate, AlarmKind::NoSpace);
    two.fake.apply(&Command::Alarm { action, member: 5, kind });
    let mut maintenance = MaintenanceClient::new(two.channel().await);
    let answer = maintenance.hash(pb::HashRequest {}).await.expect("it is served").into_inner();
    assert_ne!(answer.hash, hashes[1], "an alarm is hashed");
}
