//! Authentication: the user `root`, and tokens.

use jangada_etcd::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::cluster::Cluster;
use super::until;

fn channel(cluster: &Cluster, member: usize) -> Channel {
    let url = cluster.members[member].client_url.clone();
    Endpoint::from_shared(url).expect("a URL of this test").connect_lazy()
}

pub(crate) fn users(cluster: &Cluster, member: usize) -> AuthClient<Channel> {
    AuthClient::new(channel(cluster, member))
}

pub(crate) async fn enable(users: &mut AuthClient<Channel>) {
    let (name, password) = ("root".to_owned(), "x".to_owned());
    let role = pb::AuthRoleAddRequest { name: name.clone() };
    let _ = users.role_add(role).await;
    let user = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    let _ = users.user_add(user).await;
    let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
    let _ = users.user_grant_role(grant).await;
    // This fails if one of the previous steps has failed.
    users.auth_enable(pb::AuthEnableRequest {}).await.expect("it is served");
}

pub(crate) async fn disable(cluster: &Cluster, member: usize, token: &str) -> Result<(), Status> {
    let request = with_token(pb::AuthDisableRequest {}, token);
    users(cluster, member).auth_disable(request).await.map(drop)
}

pub(crate) async fn login(cluster: &Cluster, member: usize) -> String {
    let root = || pb::AuthenticateRequest { name: "root".to_owned(), password: "x".to_owned() };
    let answer = until(async || users(cluster, member).authenticate(root()).await.ok()).await;
    answer.into_inner().token
}

pub(crate) async fn read_with(
    cluster: &Cluster,
    member: usize,
    token: &str,
) -> Result<pb::RangeResponse, Status> {
    let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let mut client = pb::kv_client::KvClient::new(channel(cluster, member));
    client.range(with_token(range, token)).await.map(Response::into_inner)
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    request
}
