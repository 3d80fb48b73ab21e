//! Compares the two sides, without changing either: hashes, keys, users.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::Status;

use super::side::{REQUESTS_MAX, Side, if_supported, read_barrier, unless};
use super::start_again;
use crate::client::{Channel, Client};
use crate::commands::kv::kv_client;
use crate::failure::Failure;

/// A hash reads the whole store. This is enough for etcd's largest on a slow disk.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// Keys in one page; the number that Kubernetes lists at a time.
const PAGE_KEYS: i64 = 500;

/// The hash of a side's history up to a revision; `None` if that is compacted.
pub(super) async fn hash(
    side: &Side,
    revision: i64,
) -> Result<Option<pb::HashKvResponse>, Failure> {
    side.call_within(HASH_TIMEOUT, async |channel| member_hash(channel, revision).await).await
}

async fn member_hash(
    channel: Channel,
    revision: i64,
) -> Result<Option<pb::HashKvResponse>, Status> {
    read_barrier(channel.clone()).await?;
    let hashed = MaintenanceClient::new(channel).hash_kv(pb::HashKvRequest { revision }).await;
    unless(ApiError::Compacted, hashed)
}

/// Fails if two of the named members have different histories. Those that are down do not count.
pub(super) async fn members(side: &Side) -> Result<(), Failure> {
    let client = Client::new(&side.options);
    if client.endpoints().len() < 2 {
        return Ok(());
    }
    let revision = side.revision().await?;
    let hash = async |channel| member_hash(channel, revision).await;
    let hashes = join_all(client.endpoints().iter().map(|member| client.ask(member, &hash))).await;
    let mut seen = BTreeMap::new();
    for hashed in hashes.into_iter().flatten().flatten() {
        if *seen.entry(hashed.compact_revision).or_insert(hashed.hash) != hashed.hash {
            return Err(Failure::Failed(format!(
                "the members of the {} differ at revision {revision}; find the wrong one with \
                 'jangada endpoint hashkv', and replace it",
                side.role
            )));
        }
    }
    Ok(())
}

/// Fails if any key differs at a revision. Returns `false` if that is compacted.
pub(super) async fn keys(source: &Side, target: &Side, revision: i64) -> Result<bool, Failure> {
    let mut key = Bytes::from("\0");
    loop {
        let (range_end, limit) = ("\0".into(), PAGE_KEYS);
        let range = pb::RangeRequest { key, range_end, revision, limit, ..Default::default() };
        let page = async |channel| {
            unless(ApiError::Compacted, kv_client(channel).range(range.clone()).await)
        };
        let (Some(one), Some(other)) = tokio::try_join!(source.call(&page), target.call(&page))?
        else {
            return Ok(false);
        };
        if one.kvs != other.kvs || one.more != other.more {
            return Err(start_again(&format!("the two sides' keys differ at revision {revision}")));
        }
        match one.kvs.last().filter(|_| one.more) {
            Some(last) => key = [&last.key[..], &[0]].concat().into(),
            None => return Ok(true),
        }
    }
}

/// What the API shows of a side's users and roles.
pub(super) struct Users {
    /// The auth revision, which also counts changes of passwords. etcd 3.4 does not report it.
    pub(super) revision: Option<u64>,
    /// Descriptions, by the names that a message uses.
    items: BTreeMap<String, String>,
}

impl Users {
    pub(super) async fn of(side: &Side) -> Result<Users, Failure> {
        let ((revision, is_enabled), mut items) =
            tokio::try_join!(side.call(auth_status), side.call(users_and_roles))?;
        items.insert(ENABLED.to_owned(), is_enabled.to_string());
        Ok(Users { revision, items })
    }

    /// Fails if the side's users have changed since. This takes one request, except with etcd 3.4.
    pub(super) async fn check_unchanged(&self, side: &Side) -> Result<(), Failure> {
        if self.revision.is_some() {
            let (revision, is_enabled) = side.call(auth_status).await?;
            if revision == self.revision && is_enabled.to_string() == self.items[ENABLED] {
                return Ok(());
            }
        }
        self.check_equal(&Users::of(side).await?)
    }

    pub(super) fn check_equal(&self, other: &Users) -> Result<(), Failure> {
        self.difference(other).map_or(Ok(()), |difference| {
            Err(Failure::Failed(format!(
                "the two sides differ in {difference}; repeat each change of users and roles at the \
                 target, or start again from a new snapshot"
            )))
        })
    }

    pub(super) fn difference(&self, other: &Users) -> Option<String> {
        let names = self.items.keys().chain(other.items.keys()).map(String::as_str);
        let names = names.filter(|name| self.items.get(*name) != other.items.get(*name));
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        match self.revision.zip(other.revision) {
            _ if !names.is_empty() => Some(names.join(", ")),
            Some((one, other)) if one != other => {
                Some(format!("the auth revision ({one} and {other}), as after a new password"))
            }
            _ => None,
        }
    }
}

const ENABLED: &str = "whether authentication is enabled";

/// Returns the auth revision, which etcd 3.4 lacks, and whether authentication is enabled.
async fn auth_status(channel: Channel) -> Result<(Option<u64>, bool), Status> {
    let mut client = AuthClient::new(channel);
    if let Some(status) = if_supported(client.auth_status(pb::AuthStatusRequest {}).await)? {
        return Ok((Some(status.auth_revision), status.enabled));
    }
    // A login without a name fails in one of two ways.
    match client.authenticate(pb::AuthenticateRequest::default()).await {
        Err(status) if status.message() == ApiError::AuthNotEnabled.text() => Ok((None, false)),
        login => unless(ApiError::AuthFailed, login).map(|_| (None, true)),
    }
}

async fn users_and_roles(channel: Channel) -> Result<BTreeMap<String, String>, Status> {
    let client = || AuthClient::new(channel.clone());
    let users = client().user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
    let users = stream::iter(users).map(async |name| {
        let item = format!("user {name:?}");
        let found = client().user_get(pb::AuthUserGetRequest { name }).await;
        let roles = unless(ApiError::UserNotFound, found)?.unwrap_or_default().roles;
        Ok::<_, Status>((item, format!("{:?}", BTreeSet::from_iter(roles))))
    });
    let mut roles = client().role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles;
    // Versions differ in the permissions that they show for it, which have no effect.
    roles.retain(|role| role != "root");
    let roles = stream::iter(roles).map(async |role| {
        let item = format!("role {role:?}");
        let found = client().role_get(pb::AuthRoleGetRequest { role }).await;
        let permissions = unless(ApiError::RoleNotFound, found)?.unwrap_or_default().perm;
        let permissions =
            permissions.into_iter().map(|one| (one.key, one.range_end, one.perm_type));
        Ok((item, format!("{:?}", BTreeSet::from_iter(permissions))))
    });
    users
        .buffer_unordered(REQUESTS_MAX)
        .chain(roles.buffer_unordered(REQUESTS_MAX))
        .try_collect()
        .await
}
