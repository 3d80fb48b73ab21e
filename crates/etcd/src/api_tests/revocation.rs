//! The effect of changed users, roles and permissions on open calls and tokens.

use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::codegen::tokio_stream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Response, Status, Streaming};

use super::auth::{Client, USERS, enabled, settings};
use super::support::{Server, assert_refused, assert_unknown, bytes};
use super::watch_support::{Watching, in_short, on};
use crate::Settings;
use crate::errors::{ApiError as E, status_text};
use crate::jwt::Jwt;
use crate::proto::etcdserverpb as pb;
use crate::proto::v3electionpb::LeaderRequest;
use crate::proto::v3electionpb::election_client::ElectionClient;
use crate::proto::v3lockpb::LockRequest;
use crate::proto::v3lockpb::lock_client::LockClient;
use crate::settings::{AuthSettings, TokenSettings};

async fn watching(server: &Server, client: &Client) -> Watching {
    let stream = Watching::with(server, |request| {
        if let Some(token) = &client.token {
            let value = MetadataValue::try_from(&token[..]).expect("it is a header");
            request.metadata_mut().insert("token", value);
        }
    });
    stream.await.expect("the stream opens")
}

#[track_caller]
fn assert_ended<T: std::fmt::Debug>(answer: Result<T, Status>, error: E) {
    let status = answer.expect_err("it ends");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, error.text()));
}

#[tokio::test]
async fn revoking_a_permission_cancels_only_the_affected_watcher() {
    let (server, _anonymous, root, user) = enabled().await;
    root.run_all(&["role-add more", "grant more x", "grant-role u more"]).await;
    let mut stream = watching(&server, &user).await;
    let (kept, taken) = (stream.create(on("a")).await, stream.create(on("x")).await);
    for key in ["a", "x"] {
        root.put(key).await.expect("root may");
        assert_eq!(stream.next().await.events.len(), 1);
    }
    root.run("revoke more x ").await.expect("root may");
    root.put("x").await.expect("root may");
    let ended = stream.next().await;
    assert_eq!((ended.watch_id, ended.canceled, ended.created), (taken.watch_id, true, false));
    assert_eq!(ended.cancel_reason, status_text(E::PermissionDenied));
    assert!(ended.events.is_empty());
    root.run_all(&["role-add other", "user-add other"]).await;
    root.put("a").await.expect("root may");
    let told = stream.next().await;
    assert_eq!((told.watch_id, in_short(&told.events)), (kept.watch_id, vec!["a=@5".to_owned()]));
    root.run("role-delete reads").await.expect("root may");
    let ended = stream.next().await;
    assert_eq!((ended.watch_id, ended.canceled), (kept.watch_id, true));
}

#[tokio::test]
async fn watches_end_on_user_deletion_password_change_and_auth_enable() {
    let (server, anonymous, root, user) = enabled().await;
    let mut first = watching(&server, &user).await;
    first.create(on("a")).await;
    root.run("passwd u other").await.expect("root may");
    assert_ended(first.try_next().await, E::InvalidAuthToken);

    let token = anonymous.login("u", "other").await.expect("it is the new one").into_inner().token;
    let mut second = watching(&server, &anonymous.with(token)).await;
    second.create(on("a")).await;
    // Also if another user with the same name exists by the time of the check.
    root.run_all(&["user-delete u", "user-add u", "grant-role u reads"]).await;
    assert_ended(second.try_next().await, E::InvalidAuthToken);

    root.run("disable").await.expect("root may");
    let (mut unnamed, mut idle) =
        (watching(&server, &anonymous).await, watching(&server, &anonymous).await);
    unnamed.create(on("a")).await;
    anonymous.run("enable").await.expect("root is there");
    assert_ended(unnamed.try_next().await, E::UserEmpty);
    let refused = idle.create(on("a")).await;
    assert_eq!(refused.cancel_reason, status_text(E::UserEmpty));
}

#[tokio::test]
async fn a_watch_outlives_the_expiry_of_its_token() {
    let (server, anonymous, _root, user) = enabled().await;
    let mut stream = watching(&server, &user).await;
    stream.create(on("a")).await;
    server.fake.script(|script| script.time_ms += 300_001);
    assert_refused(user.put("a").await, E::InvalidAuthToken);
    let root = anonymous.log_in("root").await;
    root.run("role-add other").await.expect("root may");
    root.put("a").await.expect("root may");
    assert_eq!(stream.next().await.events.len(), 1);
}

async fn end_of<T>(mut stream: Streaming<T>) -> Status {
    loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("it ends with a success"),
            Err(status) => return status,
        }
    }
}

async fn fill(root: &Client) {
    let mut kv = KvClient::new(root.channel.clone());
    for number in 0..400 {
        let (key, value) = (bytes(&format!("b{number:03}")), vec![b'v'; 32 << 10].into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        kv.put(root.request(put)).await.expect("root may");
    }
}

#[tokio::test]
async fn streams_in_progress_end_when_the_permission_is_revoked() {
    let (_server, anonymous, root, user) = enabled().await;
    fill(&root).await;
    root.run_all(&["user-add admin", "grant-role admin root"]).await;
    let admin = anonymous.log_in("admin").await;
    let mut maintenance = MaintenanceClient::new(admin.channel.clone());
    let mut snapshot = maintenance
        .snapshot(admin.request(pb::SnapshotRequest {}))
        .await
        .expect("it may")
        .into_inner();
    snapshot.message().await.expect("it begins").expect("there is more");
    let range = pb::RangeRequest { key: bytes("a"), range_end: bytes("c"), ..Default::default() };
    let mut kv = KvClient::new(user.channel.clone());
    let mut range = kv.range_stream(user.request(range)).await.expect("it may").into_inner();
    range.message().await.expect("it begins").expect("there is more");

    root.run_all(&["revoke-role admin root", "revoke-role u reads"]).await;
    for status in [end_of(snapshot).await, end_of(range).await] {
        assert_eq!(status.message(), E::PermissionDenied.text());
    }
}

#[tokio::test]
async fn waiting_lock_requests_and_observers_are_authorised_again() {
    let (_server, _anonymous, root, user) = enabled().await;
    let lock = |client: &Client| {
        let mut locks = LockClient::new(client.channel.clone());
        let request = client.request(LockRequest { name: bytes("b"), lease: 0 });
        async move { locks.lock(request).await }
    };
    lock(&root).await.expect("it is free");
    let waiter = tokio::spawn(lock(&user));
    while root.get("b/", "b0").await.expect("root may").into_inner().count != 2 {}
    let mut elections = ElectionClient::new(user.channel.clone());
    let observing = user.request(LeaderRequest { name: bytes("b") });
    let mut leaders = elections.observe(observing).await.expect("it may").into_inner();
    leaders.message().await.expect("the lock is as good").expect("it goes on");
    root.run("role-delete reads").await.expect("root may");
    assert_unknown(waiter.await.expect("it does not panic"), E::PermissionDenied);
    assert_refused(leaders.message().await.map(Response::new), E::PermissionDenied);
}

async fn refusals(client: &Client) -> Vec<(&'static str, Option<Status>)> {
    let (mut kv, mut lease) =
        (KvClient::new(client.channel.clone()), LeaseClient::new(client.channel.clone()));
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    let mut cluster = ClusterClient::new(client.channel.clone());
    let mut auth = AuthClient::new(client.channel.clone());
    let mut answers = Vec::new();
    macro_rules! ask {
        ($($client:ident.$method:ident($message:expr);)*) => {$(
            let answer = $client.$method(client.request($message)).await;
            answers.push((stringify!($method), answer.err()));
        )*};
    }
    ask! {
        cluster.member_list(pb::MemberListRequest { linearizable: true });
        cluster.member_list(pb::MemberListRequest { linearizable: false });
        cluster.member_remove(pb::MemberRemoveRequest { id: 4711 });
        lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 60 });
        lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 });
        lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false });
        lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true });
        lease.lease_leases(pb::LeaseLeasesRequest {});
        maintenance.status(pb::StatusRequest {});
        maintenance.alarm(pb::AlarmRequest::default());
        maintenance.defragment(pb::DefragmentRequest {});
        maintenance.hash(pb::HashRequest {});
        maintenance.hash_kv(pb::HashKvRequest { revision: 0 });
        maintenance.snapshot(pb::SnapshotRequest {});
        auth.user_get(pb::AuthUserGetRequest { name: "admin".to_owned() });
        auth.user_list(pb::AuthUserListRequest {});
        auth.auth_status(pb::AuthStatusRequest {});
        kv.put(pb::PutRequest { key: bytes("a"), ..Default::default() });
        kv.range(pb::RangeRequest { key: bytes("a"), ..Default::default() });
        kv.compact(pb::CompactionRequest { revision: 1, physical: false });
    }
    let renewal = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
    let answers_of_lease = lease.lease_keep_alive(client.request(renewal)).await;
    let renewed = match answers_of_lease {
        Ok(stream) => stream.into_inner().message().await.err(),
        Err(status) => Some(status),
    };
    answers.push(("lease_keep_alive", renewed));
    answers
}

#[tokio::test]
async fn the_token_of_a_deleted_or_changed_user_is_refused_everywhere() {
    let folder = tempfile::tempdir().expect("a folder is made");
    let secret = folder.path().join("secret");
    std::fs::write(&secret, "of these tests").expect("the folder can be written");
    let options = format!("sign-method=HS256,priv-key={},ttl=10m", secret.display());
    let jwt = Jwt::of_options(&options).expect("the options are good");
    for tokens in [settings().auth.tokens, TokenSettings::Jwt(jwt)] {
        let auth = AuthSettings { tokens: tokens.clone(), ..settings().auth };
        let server = Server::with(Settings { auth, ..settings() }).await;
        let anonymous = Client::of(&server).await;
        anonymous.run_all(USERS).await;
        anonymous.run_all(&["user-add admin", "grant-role admin root", "enable"]).await;
        let (root, admin) = (anonymous.log_in("root").await, anonymous.log_in("admin").await);
        let mut lease = LeaseClient::new(root.channel.clone());
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        lease.lease_grant(root.request(grant)).await.expect("root may");
        for change in ["passwd admin other", "user-delete admin", "user-add admin"] {
            root.run(change).await.expect("root may");
            for (asked, refusal) in refusals(&admin).await {
                let refusal = refusal.unwrap_or_else(|| panic!("{tokens:?}, {change}: {asked}"));
                let told = (refusal.code(), refusal.message());
                let expected = (Code::Unauthenticated, E::InvalidAuthToken.text());
                assert_eq!(told, expected, "{tokens:?}, {change}: {asked}");
            }
        }
    }
}

#[tokio::test]
async fn password_guessing_does_not_starve_other_logins() {
    const TRIES: usize = 60;
    let auth = AuthSettings { hashes_at_once: 1, ..settings().auth };
    let server = Server::with(Settings { auth, ..settings() }).await;
    let anonymous = Client::of(&server).await;
    anonymous.run_all(USERS).await;
    anonymous.run("enable").await.expect("root is there");
    server.fake.hold_hashes();
    let tries: Vec<_> = (0..TRIES)
        .map(|_| {
            let client = anonymous.clone();
            tokio::spawn(async move { client.login("u", "wrong").await })
        })
        .collect();
    let begun = async || {
        let metrics = server.get("/metrics").await.body;
        let mut calls = metrics.lines().filter(|line| line.contains("started_total{"));
        calls.any(|line| line.contains("\"Authenticate\"") && line.ends_with(&format!(" {TRIES}")))
    };
    while !begun().await {}
    let other = Client::of(&server).await;
    let login = tokio::spawn(async move { other.login("root", "root").await });
    // One hash is in progress. The two users alternate among the waiting ones.
    let mut hashed = 0;
    while !login.is_finished() {
        server.fake.hash(1);
        hashed += 1;
        // The server processes all its calls before it responds to this one.
        server.get("/health").await;
        assert!(hashed < TRIES / 2, "the login waits behind the tries");
    }
    assert!(login.await.expect("it does not panic").is_ok());
    server.fake.hash(TRIES);
    for tried in tries {
        assert_refused(tried.await.expect("it does not panic"), E::AuthFailed);
    }
}
