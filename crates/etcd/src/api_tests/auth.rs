//! The Auth service, and authorisation in all other services.

use jangada_kv::auth::{AuthCommand, TOKEN_KEY_BYTES, TokenKey};
use jangada_kv::{AlarmAction, AlarmKind, Command, PutRequest};
use jangada_ops::RequestError;
use jangada_store::Store;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::tokio_stream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::support::{Server, assert_refused, bytes};
use super::watch_support::{Watching, on};
use crate::context::ANONYMOUS_BYTES_MAX;
use crate::errors::ApiError as E;
use crate::proto::authpb::{Permission, UserAddOptions, permission::Type};
use crate::proto::etcdserverpb as pb;
use crate::proto::v3lockpb::LockRequest;
use crate::proto::v3lockpb::lock_client::LockClient;
use crate::settings::{AuthSettings, TokenSettings, Versions};
use crate::{ApiService, Metrics, Settings};

pub(crate) fn settings() -> Settings {
    let auth = AuthSettings { bcrypt_cost: 4, ..AuthSettings::default() };
    Settings { auth, ..Settings::default() }
}

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) channel: Channel,
    header: &'static str,
    pub(crate) token: Option<String>,
}

pub(crate) type Answer<T> = Result<Response<T>, Status>;

impl Client {
    pub(crate) async fn of(server: &Server) -> Client {
        Client { channel: server.channel().await, header: "token", token: None }
    }

    pub(crate) fn with(&self, token: impl Into<String>) -> Client {
        Client { token: Some(token.into()), ..self.clone() }
    }

    pub(crate) async fn login(
        &self,
        name: &str,
        password: &str,
    ) -> Answer<pb::AuthenticateResponse> {
        let (name, password) = (name.to_owned(), password.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        AuthClient::new(self.channel.clone()).authenticate(request).await
    }

    pub(crate) async fn log_in(&self, name: &str) -> Client {
        let answer = self.login(name, name).await.expect("the password is right");
        self.with(answer.into_inner().token)
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let value = MetadataValue::try_from(&token[..]).expect("it is a header");
            request.metadata_mut().insert(self.header, value);
        }
        request
    }

    pub(crate) async fn put(&self, key: &str) -> Answer<pb::PutResponse> {
        let request = pb::PutRequest { key: bytes(key), ..Default::default() };
        KvClient::new(self.channel.clone()).put(self.request(request)).await
    }

    pub(crate) async fn get(&self, key: &str, range_end: &str) -> Answer<pb::RangeResponse> {
        let (key, range_end) = (bytes(key), bytes(range_end));
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        KvClient::new(self.channel.clone()).range(self.request(request)).await
    }

    pub(crate) async fn run(&self, line: &str) -> Answer<pb::AuthEnableResponse> {
        let words: Vec<&str> = line.split(' ').collect();
        let word = |at: usize| words.get(at).copied().unwrap_or_default().to_owned();
        let mut auth = AuthClient::new(self.channel.clone());
        macro_rules! call {
            ($method:ident, $request:expr) => {
                auth.$method(self.request($request)).await.map(|answer| {
                    let header = answer.into_inner().header;
                    Response::new(pb::AuthEnableResponse { header })
                })
            };
        }
        match words[0] {
            "enable" => call!(auth_enable, pb::AuthEnableRequest {}),
            "disable" => call!(auth_disable, pb::AuthDisableRequest {}),
            "user-add" => call!(
                user_add,
                pb::AuthUserAddRequest { name: word(1), password: word(1), ..Default::default() }
            ),
            "user-add-bare" => {
                let options = Some(UserAddOptions { no_password: true });
                let name = word(1);
                call!(user_add, pb::AuthUserAddRequest { name, options, ..Default::default() })
            }
            "user-delete" => call!(user_delete, pb::AuthUserDeleteRequest { name: word(1) }),
            "passwd" => {
                let (name, password) = (word(1), word(2));
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                call!(user_change_password, request)
            }
            "grant-role" => {
                let request = pb::AuthUserGrantRoleRequest { user: word(1), role: word(2) };
                call!(user_grant_role, request)
            }
            "revoke-role" => {
                let request = pb::AuthUserRevokeRoleRequest { name: word(1), role: word(2) };
                call!(user_revoke_role, request)
            }
            "role-add" => call!(role_add, pb::AuthRoleAddRequest { name: word(1) }),
            "role-delete" => call!(role_delete, pb::AuthRoleDeleteRequest { role: word(1) }),
            "grant" => {
                let perm = Permission {
                    perm_type: Type::Readwrite as i32,
                    key: bytes(&word(2)),
                    range_end: bytes(&word(3)),
                };
                let request =
                    pb::AuthRoleGrantPermissionRequest { name: word(1), perm: Some(perm) };
                call!(role_grant_permission, request)
            }
            "grant-nothing" => {
                let request = pb::AuthRoleGrantPermissionRequest { name: word(1), perm: None };
                call!(role_grant_permission, request)
            }
            "revoke" => {
                let (key, range_end) = (bytes(&word(2)), bytes(&word(3)));
                let request = pb::AuthRoleRevokePermissionRequest { role: word(1), key, range_end };
                call!(role_revoke_permission, request)
            }
            other => panic!("{other} is no call"),
        }
    }

    pub(crate) async fn run_all(&self, lines: &[&str]) {
        for line in lines {
            self.run(line).await.unwrap_or_else(|status| panic!("{line}: {status}"));
        }
    }

    async fn status(&self) -> Answer<pb::AuthStatusResponse> {
        let request = self.request(pb::AuthStatusRequest {});
        AuthClient::new(self.channel.clone()).auth_status(request).await
    }

    pub(crate) async fn user(&self, name: &str) -> Answer<pb::AuthUserGetResponse> {
        let request = self.request(pb::AuthUserGetRequest { name: name.to_owned() });
        AuthClient::new(self.channel.clone()).user_get(request).await
    }

    async fn role(&self, role: &str) -> Answer<pb::AuthRoleGetResponse> {
        let request = self.request(pb::AuthRoleGetRequest { role: role.to_owned() });
        AuthClient::new(self.channel.clone()).role_get(request).await
    }
}

pub(crate) const USERS: &[&str] = &[
    "user-add root",
    "grant-role root root",
    "role-add reads",
    "grant reads a c",
    "user-add u",
    "grant-role u reads",
    "user-add-bare bare",
];

/// Returns clients without a token, as root, and as u, who may use [a, c).
pub(crate) async fn enabled() -> (Server, Client, Client, Client) {
    let server = Server::with(settings()).await;
    let anonymous = Client::of(&server).await;
    anonymous.run_all(USERS).await;
    anonymous.run("enable").await.expect("root is there");
    let (root, user) = (anonymous.log_in("root").await, anonymous.log_in("u").await);
    (server, anonymous, root, user)
}

#[tokio::test]
async fn alarm_list_is_authorised_against_the_state_that_it_reads() {
    let server = Server::with(settings()).await;
    let client = Client::of(&server).await;
    client.run_all(USERS).await;
    let enable = AuthCommand::Enable { key: TokenKey([1; TOKEN_KEY_BYTES]) };
    server.fake.apply_meanwhile(Command::Auth(enable));
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    assert_refused(maintenance.alarm(pb::AlarmRequest::default()).await, E::UserEmpty);
}

/// The error would show something of the store to a client that may no longer read it.
#[tokio::test]
async fn a_long_read_that_fails_after_permissions_have_changed_hides_its_error() {
    let server = Server::with(settings()).await;
    Client::of(&server).await.run_all(USERS).await;
    // So many keys that a transaction reads them on another thread.
    for at in 0..5_000 {
        let put = PutRequest { key: bytes(&format!("a{at}")), ..Default::default() };
        assert!(server.fake.apply(&Command::Put(put)).result.is_ok());
    }
    let (key, range_end) = (bytes("a"), bytes("b"));
    let range = pb::RangeRequest { key, range_end, revision: 1_000_000, ..Default::default() };
    let range = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) };
    let txn = pb::TxnRequest { success: vec![range], ..Default::default() };
    let mut kv = server.kv().await;
    assert_refused(kv.txn(txn.clone()).await, E::FutureRevision);
    let enable = AuthCommand::Enable { key: TokenKey([1; TOKEN_KEY_BYTES]) };

    // The read may have taken its state while authentication was enabled.
    let revision = server.fake.store().read().auth().revision();
    let root = jangada_kv::auth::AuthInfo { user: "root".into(), revision };
    let disable = Command::Authenticated(root, Command::Auth(AuthCommand::Disable).into());
    server.fake.apply_meanwhile(Command::Auth(enable.clone()));
    server.fake.apply_meanwhile(disable);
    assert_refused(kv.txn(txn.clone()).await, E::AuthOldRevision);

    server.fake.apply_meanwhile(Command::Auth(enable));
    assert_refused(kv.txn(txn).await, E::AuthOldRevision);
}

#[tokio::test]
async fn a_removed_password_allows_no_login() {
    let (_server, anonymous, root, _user) = enabled().await;
    root.run("passwd u").await.expect("root may");
    for password in ["", "u"] {
        assert_refused(anonymous.login("u", password).await, E::AuthFailed);
    }
}

#[tokio::test]
async fn lease_keep_alive_and_time_to_live_need_permissions_for_its_keys() {
    let (_server, anonymous, root, user) = enabled().await;
    let mut leases = LeaseClient::new(root.channel.clone());
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
    leases.lease_grant(root.request(grant)).await.expect("root may");
    let put = pb::PutRequest { key: bytes("z"), lease: 7, ..Default::default() };
    KvClient::new(root.channel.clone()).put(root.request(put)).await.expect("root may");
    for (client, refused) in
        [(&anonymous, Some(E::UserEmpty)), (&user, Some(E::PermissionDenied)), (&root, None)]
    {
        let renewal = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
        let answers = leases.lease_keep_alive(client.request(renewal)).await;
        let answer = answers.expect("the stream opens").into_inner().message().await;
        let listed = leases.lease_leases(client.request(pb::LeaseLeasesRequest {})).await;
        let Some(refused) = refused else {
            let answer = answer.expect("it is renewed").expect("it is answered");
            assert_eq!((answer.id, answer.ttl), (7, 60));
            assert_eq!(listed.expect("root may").into_inner().leases.len(), 1);
            continue;
        };
        assert_refused(listed, refused);
        match refused {
            E::PermissionDenied => {
                let answer = answer.expect("the stream goes on").expect("it is answered");
                assert_eq!((answer.id, answer.ttl), (7, 0));
            }
            _ => assert_refused(answer.map(Response::new), refused),
        }
    }
    let grant = pb::LeaseGrantRequest { id: 8, ttl: 60 };
    leases.lease_grant(user.request(grant)).await.expect("every user may");
    let renewals = [7, 8, 7].map(|id| pb::LeaseKeepAliveRequest { id });
    let answers = leases.lease_keep_alive(user.request(tokio_stream::iter(renewals))).await;
    let mut answers = answers.expect("the stream opens").into_inner();
    for expected in [(7, 0), (8, 60), (7, 0)] {
        let answer = answers.message().await.expect("the stream goes on").expect("it is answered");
        assert_eq!((answer.id, answer.ttl), expected);
    }
}

#[tokio::test]
async fn users_and_roles_are_kept_while_authentication_is_disabled() {
    let server = Server::with(settings()).await;
    let client = Client::of(&server).await;
    assert_refused(client.run("enable").await, E::RootUserNotExist);
    assert_refused(client.login("u", "u").await, E::AuthNotEnabled);
    client.run_all(USERS).await;
    for (line, error) in [
        ("user-add u", E::UserAlreadyExists),
        ("user-add ", E::UserEmpty),
        ("user-delete ghost", E::UserNotFound),
        ("grant-role u ghost", E::RoleNotFound),
        ("revoke-role u root", E::RoleNotGranted),
        ("role-add reads", E::RoleAlreadyExists),
        ("role-add ", E::RoleEmpty),
        ("role-delete ghost", E::RoleNotFound),
        ("grant reads b a", E::InvalidAuthManagement),
        ("grant-nothing reads", E::PermissionNotGiven),
        ("revoke reads x y", E::PermissionNotGranted),
    ] {
        assert_refused(client.run(line).await, error);
    }
    let status = client.status().await.expect("it needs no user").into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1 + 7));
    assert_eq!(status.header.expect("there is one").revision, 1);
    let mut service = AuthClient::new(client.channel.clone());
    let listed = service.user_list(pb::AuthUserListRequest {}).await;
    let listed = listed.expect("it needs no user").into_inner();
    assert_eq!(listed.users, ["bare", "root", "u"]);
    assert_eq!(client.user("u").await.expect("u is there").into_inner().roles, ["reads"]);
    let role = client.role("reads").await.expect("reads is there").into_inner();
    let [permission] = &role.perm[..] else { panic!("{:?} is more than one", role.perm) };
    assert_eq!((&permission.key[..], &permission.range_end[..]), (&b"a"[..], &b"c"[..]));
    client.run("role-add root").await.expect("it is a name as any");
    let root = client.role("root").await.expect("root is there").into_inner();
    assert_eq!((&root.perm[0].key[..], &root.perm[0].range_end[..]), (&b""[..], &b"\0"[..]));
}

#[tokio::test]
async fn a_request_is_authorised_by_its_token() {
    let (_server, anonymous, root, user) = enabled().await;
    let refused = |answer| assert_refused::<pb::PutResponse>(answer, E::PermissionDenied);
    assert_refused(anonymous.put("a").await, E::UserEmpty);
    assert_refused(anonymous.get("a", "").await, E::UserEmpty);
    assert_refused(anonymous.with("nonsense").put("a").await, E::InvalidAuthToken);
    assert_refused(anonymous.with("nonsense").get("a", "").await, E::InvalidAuthToken);
    user.put("a").await.expect("u may");
    user.get("a", "c").await.expect("u may");
    refused(user.put("c").await);
    assert_refused(user.get("a", "d").await, E::PermissionDenied);
    root.put("c").await.expect("root may do everything");
    root.get("\0", "\0").await.expect("root may do everything");

    let token = user.token.clone().expect("u has one");
    let gateway = Client { header: "authorization", ..user.clone() };
    gateway.put("a").await.expect("the gateway's header does as well");
    gateway.with(format!("Bearer {token}")).put("a").await.expect("and with the scheme");

    root.run_all(&["role-add more", "grant more c"]).await;
    refused(user.put("c").await);
    root.run("grant-role u more").await.expect("root may");
    user.put("c").await.expect("u may by now");
    root.run("role-delete more").await.expect("root may");
    refused(user.put("c").await);
}

#[tokio::test]
async fn a_write_without_credentials_reaches_neither_the_log_nor_the_quota() {
    let (server, anonymous, ..) = enabled().await;
    // A proposal would fail with another error, and so would the alarm's.
    server.fake.script(|script| {
        (script.proposals, script.quota) = (Some(RequestError::Timeout), Some(1));
    });
    let mut kv = KvClient::new(anonymous.channel.clone());
    let put = pb::PutRequest { key: bytes("a"), ..Default::default() };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let txn = pb::TxnRequest { success: vec![put], ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: bytes("a"), ..Default::default() };
    assert_refused(anonymous.put("a").await, E::UserEmpty);
    assert_refused(kv.txn(txn).await, E::UserEmpty);
    assert_refused(kv.delete_range(delete).await, E::UserEmpty);
    assert_refused(kv.compact(pb::CompactionRequest::default()).await, E::UserEmpty);
    assert_refused(anonymous.run("role-add x").await, E::UserEmpty);
}

/// The member may not have applied yet that authentication was disabled.
#[tokio::test]
async fn a_large_transaction_without_credentials_is_refused_only_after_a_read_barrier() {
    let (server, ..) = enabled().await;
    // It has no key, which would be the error if it were examined before its sender.
    let put = pb::PutRequest { value: vec![0; ANONYMOUS_BYTES_MAX].into(), ..Default::default() };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let txn = pb::TxnRequest { success: vec![put], ..Default::default() };
    let mut kv = server.kv().await;
    assert_refused(kv.txn(txn.clone()).await, E::UserEmpty);
    server.fake.script(|script| script.barriers = Some(RequestError::NoLeader));
    assert_refused(kv.txn(txn).await, E::NoLeader);
}

#[tokio::test]
async fn a_comparison_that_always_holds_needs_the_permission_to_read_its_key() {
    let (_server, _anonymous, _root, user) = enabled().await;
    let mut kv = KvClient::new(user.channel.clone());
    // An unknown relation, and equality with an unknown target.
    for (result, target) in [(77, 0), (0, 77)] {
        let comparing = |key: &str| {
            let compare = pb::Compare { result, target, key: bytes(key), ..Default::default() };
            user.request(pb::TxnRequest { compare: vec![compare], ..Default::default() })
        };
        assert!(kv.txn(comparing("a")).await.expect("u may").into_inner().succeeded);
        assert_refused(kv.txn(comparing("z")).await, E::PermissionDenied);
    }
}

#[tokio::test]
async fn every_service_requires_authentication() {
    let (server, anonymous, root, user) = enabled().await;
    let compact = |client: &Client| {
        let request = client.request(pb::CompactionRequest { revision: 99, physical: false });
        let mut kv = KvClient::new(client.channel.clone());
        async move { kv.compact(request).await }
    };
    let alarm = |client: &Client, action| {
        let request = client.request(pb::AlarmRequest { action, member_id: 7, alarm: 1 });
        let mut maintenance = MaintenanceClient::new(client.channel.clone());
        async move { maintenance.alarm(request).await }
    };
    let status = |client: &Client| {
        let request = client.request(pb::StatusRequest {});
        let mut maintenance = MaintenanceClient::new(client.channel.clone());
        async move { maintenance.status(request).await }
    };
    let members = |client: &Client| {
        let request = client.request(pb::MemberListRequest { linearizable: true });
        let mut cluster = ClusterClient::new(client.channel.clone());
        async move { cluster.member_list(request).await }
    };
    let remove = |client: &Client| {
        let request = client.request(pb::MemberRemoveRequest { id: 4711 });
        let mut cluster = ClusterClient::new(client.channel.clone());
        async move { cluster.member_remove(request).await }
    };
    for (client, known, for_root) in [
        (&anonymous, Some(E::UserEmpty), Some(E::UserEmpty)),
        (&anonymous.with("x"), Some(E::InvalidAuthToken), Some(E::InvalidAuthToken)),
        (&user, None, Some(E::PermissionDenied)),
        (&root, None, None),
    ] {
        for answer in
            [status(client).await.err(), members(client).await.err(), alarm(client, 0).await.err()]
        {
            assert_eq!(answer.as_ref().map(Status::message), known.map(E::text));
        }
        let expected = |done: E| Some(for_root.unwrap_or(done).text());
        assert_eq!(
            compact(client).await.err().as_ref().map(Status::message),
            expected(E::FutureRevision)
        );
        assert_eq!(
            remove(client).await.err().as_ref().map(Status::message),
            expected(E::MemberNotFound)
        );
        for action in [1, 2] {
            let answer = alarm(client, action).await.err();
            assert_eq!(answer.as_ref().map(Status::message), for_root.map(E::text));
        }
        let answer = client.run("role-add x").await.err();
        assert_eq!(answer.as_ref().map(Status::message), for_root.map(E::text));
        let answer = client.run("user-add x").await.err();
        assert_eq!(answer.as_ref().map(Status::message), for_root.map(E::text));
    }
    let (action, kind) = (AlarmAction::Activate, AlarmKind::NoSpace);
    let reply = server.fake.apply(&Command::Alarm { action, member: 1, kind });
    assert!(reply.result.is_ok());
}

#[tokio::test]
async fn users_see_themselves_and_their_roles() {
    let (_server, anonymous, root, user) = enabled().await;
    assert_eq!(user.user("u").await.expect("himself").into_inner().roles, ["reads"]);
    assert!(user.role("reads").await.is_ok());
    assert_refused(user.user("root").await, E::PermissionDenied);
    assert_refused(user.role("root").await, E::PermissionDenied);
    assert_refused(anonymous.user("u").await, E::UserEmpty);
    assert!(root.user("u").await.is_ok() && root.role("reads").await.is_ok());
    assert_refused(root.user("ghost").await, E::UserNotFound);
    assert_refused(root.role("ghost").await, E::RoleNotFound);
}

#[tokio::test]
async fn a_login_needs_the_password() {
    let (_server, anonymous, root, user) = enabled().await;
    assert_refused(anonymous.login("u", "wrong").await, E::AuthFailed);
    assert_refused(anonymous.login("ghost", "").await, E::AuthFailed);
    assert_refused(anonymous.login("bare", "").await, E::AuthFailed);
    assert_refused(anonymous.login("u", &"u".repeat(9 << 10)).await, E::AuthFailed);

    root.run("passwd u other").await.expect("root may");
    assert_refused(user.put("a").await, E::InvalidAuthToken);
    assert_refused(anonymous.login("u", "u").await, E::AuthFailed);
    let answer = anonymous.login("u", "other").await.expect("it is the new one").into_inner();
    anonymous.with(answer.token).put("a").await.expect("u may");
    let long = pb::AuthUserAddRequest {
        name: "long".to_owned(),
        password: "x".repeat(73),
        ..Default::default()
    };
    let refused = AuthClient::new(root.channel.clone()).user_add(root.request(long)).await;
    assert_eq!(refused.expect_err("bcrypt would cut it").code(), Code::Unknown);
}

#[tokio::test]
async fn an_unused_token_expires() {
    let (server, _anonymous, _root, user) = enabled().await;
    let pass = |ms| server.fake.script(|script| script.time_ms += ms);
    for _ in 0..3 {
        pass(200_000);
        user.put("a").await.expect("it was used a short while ago");
    }
    pass(300_001);
    assert_refused(user.put("a").await, E::InvalidAuthToken);
}

/// A token's issuer follows a new leader, whose time may be behind what this member knows.
#[tokio::test]
async fn a_token_expires_by_the_leaders_time() {
    let (server, _anonymous, _root, user) = enabled().await;
    server.fake.script(|script| {
        script.leader_time_ms = Some(script.time_ms + 1_000);
        script.time_ms += 1_000_000;
    });
    user.put("a").await.expect("a second has passed");
    server.fake.script(|script| script.time_ms += 300_001);
    assert_refused(user.put("a").await, E::InvalidAuthToken);
}

#[tokio::test]
async fn another_member_with_the_same_state_accepts_a_token() {
    let (server, _anonymous, _root, user) = enabled().await;
    let service = ApiService::new(server.fake.clone(), settings(), Arc::new(Metrics::default()));
    let token = user.token.clone().expect("u has one");
    let mut metadata = http::HeaderMap::new();
    metadata.insert("token", token.parse().expect("it is a header"));
    let put = pb::PutRequest { key: bytes("a"), ..Default::default() };
    let message = bytes::Bytes::from(prost::Message::encode_to_vec(&put));
    let method = crate::methods::Method::Put;
    let answer = service.answer_message(method, &metadata, message).await;
    assert!(answer.is_ok(), "{answer:?}");
}

#[tokio::test]
async fn disabling_authentication_invalidates_all_tokens() {
    let (_server, anonymous, root, user) = enabled().await;
    assert_refused(anonymous.run("disable").await, E::UserEmpty);
    assert_refused(user.run("disable").await, E::PermissionDenied);
    root.run("disable").await.expect("root may");
    anonymous.put("z").await.expect("authentication is disabled");
    anonymous.with("nonsense").put("z").await.expect("nor looked at");
    anonymous.run("enable").await.expect("root is there");
    assert_refused(root.put("z").await, E::InvalidAuthToken);
    anonymous.log_in("root").await.put("z").await.expect("with a new one");
}

#[tokio::test]
async fn a_token_of_an_older_auth_revision_gets_a_specific_error() {
    let folder = tempfile::tempdir().expect("a folder is made");
    let secret = folder.path().join("secret");
    std::fs::write(&secret, "of these tests").expect("the folder can be written");
    let options = format!("sign-method=HS256,priv-key={},ttl=10m", secret.display());
    let jwt = crate::jwt::Jwt::of_options(&options).expect("the options are good");
    let auth = AuthSettings { tokens: TokenSettings::Jwt(jwt), ..settings().auth };
    let server = Server::with(Settings { auth, ..settings() }).await;
    let anonymous = Client::of(&server).await;
    anonymous.run_all(USERS).await;
    anonymous.run("enable").await.expect("root is there");
    let (root, user) = (anonymous.log_in("root").await, anonymous.log_in("u").await);
    user.put("a").await.expect("u may");
    root.run("role-add later").await.expect("root may");
    assert_refused(user.put("a").await, E::AuthOldRevision);
    assert_refused(user.get("a", "").await, E::AuthOldRevision);
    root.run("role-delete later").await.expect("what is root's is not judged by the revision");
    anonymous.log_in("u").await.put("a").await.expect("with a new one");
    assert_refused(anonymous.with("a.b.c").put("a").await, E::InvalidAuthToken);
}

#[tokio::test]
async fn auth_status_needs_root_if_the_reported_version_is_3_6() {
    let version = Versions::compatible_with("3.6.0");
    let server = Server::with(Settings { version, ..settings() }).await;
    let anonymous = Client::of(&server).await;
    anonymous.run_all(USERS).await;
    anonymous.run("enable").await.expect("root is there");
    assert_refused(anonymous.status().await, E::UserEmpty);
}

#[tokio::test]
async fn auth_status_needs_no_login() {
    let server = Server::with(settings()).await;
    let anonymous = Client::of(&server).await;
    anonymous.run_all(USERS).await;
    anonymous.run("enable").await.expect("root is there");
    assert!(anonymous.status().await.expect("it needs no user").into_inner().enabled);
    assert_refused(anonymous.with("none.1").status().await, E::InvalidAuthToken);
}

/// A client may take days to send its message.
#[tokio::test]
async fn a_call_is_authorised_again_when_its_message_arrives() {
    let (server, anonymous, root, _user) = enabled().await;
    root.run_all(&["user-add late", "grant-role late root"]).await;
    let late = anonymous.log_in("late").await;
    let (say, said) = tokio::sync::oneshot::channel();
    let message = futures_util::stream::once(async move {
        said.await.expect("it is said");
        pb::HashRequest {}
    });
    let call = tokio::spawn(async move {
        let mut calls = tonic::client::Grpc::new(late.channel.clone());
        calls.ready().await.expect("the server is there");
        let path = http::uri::PathAndQuery::from_static("/etcdserverpb.Maintenance/Hash");
        let codec = tonic_prost::ProstCodec::<pb::HashRequest, pb::HashResponse>::default();
        calls.client_streaming(late.request(message), path, codec).await
    });
    let begun = async || {
        let metrics = server.get("/metrics").await.body;
        let mut calls = metrics.lines().filter(|line| line.contains("started_total{"));
        calls.any(|line| line.contains("\"Hash\"") && line.ends_with(" 1"))
    };
    while !begun().await {}
    root.run("revoke-role late root").await.expect("root may");
    say.send(()).expect("the call is in progress");
    assert_refused(call.await.expect("it does not panic"), E::PermissionDenied);
}

#[tokio::test]
async fn a_cancelled_lock_request_is_removed_with_its_users_credentials() {
    let (_server, _anonymous, root, user) = enabled().await;
    let lock = || {
        let mut locks = LockClient::new(user.channel.clone());
        let request = user.request(LockRequest { name: bytes("b"), lease: 0 });
        async move { locks.lock(request).await }
    };
    let waiting = async |count| {
        while root.get("b/", "b0").await.expect("root may").into_inner().count != count {}
    };
    lock().await.expect("it is free");
    let waiter = tokio::spawn(lock());
    waiting(2).await;
    waiter.abort();
    waiting(1).await;
}

#[test]
fn printed_settings_contain_no_secret() {
    let printed = format!("{:?}", settings().auth.tokens);
    assert_eq!(printed, format!("Simple {{ ttl: {:?} }}", Duration::from_secs(300)));
}

#[tokio::test]
async fn a_watcher_needs_the_permission_to_read_its_range() {
    let (server, _anonymous, root, user) = enabled().await;
    let refused =
        |code: &str, error: E| format!("rpc error: code = {code} desc = {}", error.text());
    let denied = refused("PermissionDenied", E::PermissionDenied);
    for (token, key, range_end, reason) in [
        (&user.token, "a", "c", String::new()),
        (&user.token, "a", "", String::new()),
        (&user.token, "a", "d", denied.clone()),
        (&user.token, "", "\0", denied.clone()),
        (&user.token, "a", "\0", denied),
        (&root.token, "", "\0", String::new()),
        (&None, "a", "", refused("InvalidArgument", E::UserEmpty)),
        (&Some("x".to_owned()), "a", "", refused("Unauthenticated", E::InvalidAuthToken)),
    ] {
        let mut watching = Watching::with(&server, |request| {
            if let Some(token) = token {
                let value = MetadataValue::try_from(&token[..]).expect("it is a header");
                request.metadata_mut().insert("token", value);
            }
        })
        .await
        .expect("the stream opens");
        let range_end_bytes = bytes(range_end);
        let create = pb::WatchCreateRequest { range_end: range_end_bytes, ..on(key) };
        let created = watching.create(create).await;
        assert_eq!(created.cancel_reason, reason, "{key:?} to {range_end:?}");
        assert_eq!((created.created, created.canceled), (true, !reason.is_empty()));
        assert_eq!(created.watch_id, if reason.is_empty() { 0 } else { -1 });
    }
}

#[tokio::test]
async fn range_stream_needs_the_permissions_of_range() {
    let (_server, anonymous, _root, user) = enabled().await;
    let ask = |client: &Client, range_end: &str| {
        let (key, range_end) = (bytes("a"), bytes(range_end));
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        let request = client.request(request);
        let mut kv = KvClient::new(client.channel.clone());
        async move {
            let mut stream = kv.range_stream(request).await?.into_inner();
            stream.message().await
        }
    };
    assert!(ask(&user, "c").await.is_ok());
    let refusal = |answer: Result<_, Status>| {
        answer
            .map(|_: Option<pb::RangeStreamResponse>| ())
            .expect_err("it is refused")
            .message()
            .to_owned()
    };
    assert_eq!(refusal(ask(&user, "d").await), E::PermissionDenied.text());
    assert_eq!(refusal(ask(&anonymous, "c").await), E::UserEmpty.text());
}
