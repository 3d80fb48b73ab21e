//! The scenario of etcd's gRPC API.

use bytes::Bytes;
use futures_util::stream;
use jangada_etcd_proto::authpb::{Permission, UserAddOptions};
use jangada_etcd_proto::{etcdserverpb as pb, jangadapb, v3electionpb, v3lockpb};
use pb::range_request::{SortOrder, SortTarget};
use prost::Message;

use super::meter::{Costs, Meter, Probe};
use super::{Outcome, Run, each, key, metered_member, value};
use crate::channel::Channel;
use crate::cluster::Workspace;
use crate::connection::{self, ANSWER_BYTES_MAX, Access};
use crate::runtime::block_on;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
const GRANT_ROLE: &str = "/etcdserverpb.Auth/UserGrantRole";

/// The keys of one page of a list, as in Kubernetes.
const PAGE_KEYS: i64 = 500;

/// The puts of a large transaction.
const TXN_PUTS: u64 = 90;

pub(super) fn probe(endpoint: String) -> Probe<'static> {
    Box::new(move |probing| {
        block_on(async {
            let channel = Channel::open(&endpoint, &Access::default()).await?;
            let put = pb::PutRequest { key: "probe".into(), ..Default::default() };
            // Once authentication is enabled, the write is refused.
            Ok(probing.repeat(async || drop(channel.call_unread(PUT, put.clone()).await)).await)
        })
    })
}

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let (cluster, mut meter) = metered_member(run, workspace)?;
    let channel = meter.prepare(async { Ok(cluster.channel().await?) })?;
    let client = Client { channel, endpoint: &cluster.endpoints[0], run };
    client.writes(&mut meter)?;
    client.lists(&mut meter)?;
    client.watches(&mut meter)?;
    client.leases(&mut meter)?;
    client.maintenance(&mut meter)?;
    client.users(&mut meter)?;
    Ok(meter.costs)
}

/// Writes each of the scenario's keys.
pub(super) async fn fill(channel: &Channel, size: u64) -> Outcome {
    each(size, async |number| Ok(channel.call_unread(PUT, put(number)).await?)).await
}

fn put(number: u64) -> pb::PutRequest {
    pb::PutRequest { key: key(number).into(), value: value(number), ..Default::default() }
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "/w/".into(), range_end: "/w0".into(), ..Default::default() }
}

fn put_operation(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

struct Client<'a> {
    channel: Channel,
    endpoint: &'a str,
    run: &'a Run<'a>,
}

impl Client<'_> {
    fn writes(&self, meter: &mut Meter<'_>) -> Outcome {
        let size = self.run.size;
        meter.measure("put", fill(&self.channel, size))?;
        let get = |number| pb::RangeRequest { key: key(number).into(), ..Default::default() };
        meter.measure("get", self.each(RANGE, size, get))?;
        let replace = |number| pb::PutRequest { prev_kv: true, ..put(number) };
        meter.measure("put, previous value", self.each(PUT, size / 4, replace))?;

        let conditional = |number| {
            let compare = pb::Compare {
                key: key(number).into(),
                target: pb::compare::CompareTarget::Value.into(),
                target_union: Some(pb::compare::TargetUnion::Value(value(number))),
                ..Default::default()
            };
            let success = vec![put_operation(put(number))];
            pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }
        };
        meter.measure("txn, comparing a value", self.each(TXN, size / 4, conditional))?;
        let batch = |number| {
            let puts = (0..TXN_PUTS).map(|place| put_operation(put(number * TXN_PUTS + place)));
            pb::TxnRequest { success: puts.collect(), ..Default::default() }
        };
        meter.measure("txn of 90 puts", self.each(TXN, size / TXN_PUTS, batch))
    }

    fn lists(&self, meter: &mut Meter<'_>) -> Outcome {
        meter.measure("list", self.send(RANGE, all_keys()))?;
        let keys_only = pb::RangeRequest { keys_only: true, ..all_keys() };
        meter.measure("list, keys only", self.send(RANGE, keys_only))?;
        let count = |_| pb::RangeRequest { count_only: true, ..all_keys() };
        meter.measure("count, 20 times", self.each(RANGE, 20, count))?;
        let (sort_target, sort_order) = (SortTarget::Mod.into(), SortOrder::Descend.into());
        let newest = pb::RangeRequest { limit: 10, sort_target, sort_order, ..all_keys() };
        meter.measure("list, ten newest", self.send(RANGE, newest))?;

        let revision = meter.prepare(async {
            let revision = self.revision().await?;
            self.each(PUT, self.run.one_per(50), |number| put(self.run.size + number)).await?;
            Ok(revision)
        })?;
        meter.measure("pages of an old revision", async {
            let mut range = pb::RangeRequest { limit: PAGE_KEYS, revision, ..all_keys() };
            loop {
                let page: pb::RangeResponse = self.ask(RANGE, range.clone()).await?;
                let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
                range.key = [&last.key[..], b"\0"].concat().into();
            }
        })
    }

    fn watches(&self, meter: &mut Meter<'_>) -> Outcome {
        let history = pb::WatchCreateRequest {
            key: all_keys().key,
            range_end: all_keys().range_end,
            start_revision: 1,
            ..Default::default()
        };
        meter.measure("watch that catches up", self.watch(vec![history], 2 * self.run.size))?;

        let watchers = self.run.one_per(10);
        let of_key = |number| pb::WatchCreateRequest {
            key: key(number).into(),
            start_revision: 1,
            ..Default::default()
        };
        meter.measure(
            "resumed watches",
            self.watch((0..watchers).map(of_key).collect(), 3 * watchers),
        )?;

        let start_revision = meter.prepare(self.revision())? + 1;
        let current = |number| pb::WatchCreateRequest { start_revision, ..of_key(number) };
        let watching = self.watch((0..watchers).map(current).collect(), watchers);
        let both = async { tokio::try_join!(watching, self.each(PUT, watchers, put)).map(drop) };
        meter.measure("watchers with an event each", both)
    }

    fn leases(&self, meter: &mut Meter<'_>) -> Outcome {
        let (leases, id) = (self.run.one_per(4), |number: u64| number.cast_signed() + 1);
        let grant = |number| pb::LeaseGrantRequest { id: id(number), ttl: 3600 };
        meter.measure("lease grant", self.each("/etcdserverpb.Lease/LeaseGrant", leases, grant))?;
        let attach = |number| pb::PutRequest { lease: id(number), ..put(number) };
        meter.measure("put with a lease", self.each(PUT, leases, attach))?;
        meter.measure("lease keep-alive", async {
            let mut client =
                pb::lease_client::LeaseClient::with_origin(self.connect().await?, self.origin()?);
            let requests: Vec<_> =
                (0..leases).map(|n| pb::LeaseKeepAliveRequest { id: id(n) }).collect();
            let mut responses = client.lease_keep_alive(stream::iter(requests)).await?.into_inner();
            for _ in 0..leases {
                responses.message().await?.ok_or("the stream has ended early")?;
            }
            Ok(())
        })?;
        let time = |number| pb::LeaseTimeToLiveRequest { id: id(number), keys: true };
        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        meter.measure("lease time to live", self.each(path, leases, time))?;
        meter.measure("lease list", self.send("/etcdserverpb.Lease/LeaseLeases", ()))?;

        let name = |number| Bytes::from(format!("/lock/{number}"));
        let locking = each(self.run.one_per(10), async |number| {
            let lock = v3lockpb::LockRequest { name: name(number), lease: id(number) };
            let held: v3lockpb::LockResponse = self.ask("/v3lockpb.Lock/Lock", lock).await?;
            self.send("/v3lockpb.Lock/Unlock", v3lockpb::UnlockRequest { key: held.key }).await
        });
        meter.measure("lock, unlock", locking)?;
        let electing = each(self.run.one_per(10), async |number| {
            let (name, lease) = (name(number), id(number));
            let campaign = v3electionpb::CampaignRequest { name, lease, value: value(number) };
            let won: v3electionpb::CampaignResponse =
                self.ask("/v3electionpb.Election/Campaign", campaign).await?;
            let resignation = v3electionpb::ResignRequest { leader: won.leader };
            self.send("/v3electionpb.Election/Resign", resignation).await
        });
        meter.measure("campaign, resign", electing)?;
        let revoke = |number| pb::LeaseRevokeRequest { id: id(number) };
        meter.measure("lease revoke", self.each("/etcdserverpb.Lease/LeaseRevoke", leases, revoke))
    }

    fn maintenance(&self, meter: &mut Meter<'_>) -> Outcome {
        let reports = each(self.run.one_per(20), async |_| {
            self.send("/etcdserverpb.Maintenance/Status", ()).await?;
            self.send("/etcdserverpb.Maintenance/Alarm", ()).await?;
            self.send("/etcdserverpb.Cluster/MemberList", ()).await
        });
        meter.measure("status, alarms, members", reports)?;
        meter.measure("hashkv", self.send("/etcdserverpb.Maintenance/HashKV", ()))?;
        meter.measure("snapshot", async {
            let mut client = pb::maintenance_client::MaintenanceClient::with_origin(
                self.connect().await?,
                self.origin()?,
            );
            let mut parts = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
            while parts.message().await?.is_some() {}
            Ok(())
        })?;
        if self.run.peer.is_none() {
            self.quotas(meter)?;
        }

        let last = self.run.size - 1;
        let one = |number| pb::DeleteRangeRequest {
            key: key(last - number).into(),
            ..Default::default()
        };
        meter.measure("delete", self.each(DELETE, self.run.one_per(4), one))?;
        let (key, range_end) = (all_keys().key, all_keys().range_end);
        let prefix = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        meter.measure("delete a prefix", self.send(DELETE, prefix))?;
        let revision = meter.prepare(self.revision())?;
        let compaction = pb::CompactionRequest { revision, physical: true };
        meter.measure("compact", self.send("/etcdserverpb.KV/Compact", compaction))?;
        meter.measure("defragment", self.send("/etcdserverpb.Maintenance/Defragment", ()))
    }

    /// Writes all keys again with a thousand quotas, of which three cover each key, and without.
    fn quotas(&self, meter: &mut Meter<'_>) -> Outcome {
        let quotas = 1000;
        let prefix = |number| match number {
            0 => "/w/".to_owned(),
            1..=37 => format!("/w/tenant-{}/", number % 37),
            _ => format!("/w/tenant-{}/{:x}", number % 37, number / 37),
        };
        let limits = Some(jangadapb::QuotaLimits { bytes: 1 << 40, keys: 1 << 40 });
        let set = |number| jangadapb::SetQuotaRequest { prefix: prefix(number).into(), limits };
        meter.measure("quota set, 1000 times", self.each("/jangadapb.Quota/Set", quotas, set))?;
        meter.measure("put below quotas", fill(&self.channel, self.run.size))?;
        let delete = |number| jangadapb::DeleteQuotaRequest { prefix: prefix(number).into() };
        meter.prepare(self.each("/jangadapb.Quota/Delete", quotas, delete))?;
        meter.measure("put without quotas", fill(&self.channel, self.run.size))
    }

    fn users(&self, meter: &mut Meter<'_>) -> Outcome {
        let (users, name) = (self.run.one_per(40), |number| format!("user-{number}"));
        let creating = each(users, async |number| {
            let (role, options) = (name(number), Some(UserAddOptions { no_password: true }));
            let user = pb::AuthUserAddRequest { name: name(number), options, ..Default::default() };
            self.send(USER_ADD, user).await?;
            self.send("/etcdserverpb.Auth/RoleAdd", pb::AuthRoleAddRequest { name: role.clone() })
                .await?;
            let perm = Some(Permission { key: key(number).into(), ..Default::default() });
            let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
            self.send("/etcdserverpb.Auth/RoleGrantPermission", grant).await?;
            self.send(GRANT_ROLE, pb::AuthUserGrantRoleRequest { user: name(number), role }).await
        });
        meter.measure("users with a role each", creating)?;
        meter.measure("user list", self.send("/etcdserverpb.Auth/UserList", ()))?;
        let deleting = each(users, async |number| {
            let role = pb::AuthRoleDeleteRequest { role: name(number) };
            self.send("/etcdserverpb.Auth/RoleDelete", role).await?;
            self.send(
                "/etcdserverpb.Auth/UserDelete",
                pb::AuthUserDeleteRequest { name: name(number) },
            )
            .await
        });
        meter.measure("delete users and roles", deleting)?;

        let root = || "root".to_owned();
        meter.prepare(async {
            let user =
                pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() };
            self.send(USER_ADD, user).await?;
            self.send(GRANT_ROLE, pb::AuthUserGrantRoleRequest { user: root(), role: root() })
                .await?;
            self.send("/etcdserverpb.Auth/AuthEnable", ()).await
        })?;
        let login = |_| pb::AuthenticateRequest { name: root(), password: root() };
        let path = "/etcdserverpb.Auth/Authenticate";
        meter.measure("login", self.each(path, self.run.one_per(3000), login))
    }

    /// Creates watchers on one stream, and waits for `events` events.
    async fn watch(&self, watchers: Vec<pb::WatchCreateRequest>, mut events: u64) -> Outcome {
        let client =
            pb::watch_client::WatchClient::with_origin(self.connect().await?, self.origin()?);
        let create = |watcher| pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watcher)),
        };
        let requests: Vec<_> = watchers.into_iter().map(create).collect();
        let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut responses = client.watch(stream::iter(requests)).await?.into_inner();
        while events > 0 {
            let response = responses.message().await?.ok_or("the stream has ended early")?;
            events = events.saturating_sub(response.events.len() as u64);
        }
        Ok(())
    }

    async fn revision(&self) -> Outcome<i64> {
        let one = pb::RangeRequest { key: "probe".into(), ..Default::default() };
        let response: pb::RangeResponse = self.ask(RANGE, one).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    async fn each<M: Message>(
        &self,
        path: &'static str,
        count: u64,
        request: impl Fn(u64) -> M,
    ) -> Outcome {
        each(count, |number| self.send(path, request(number))).await
    }

    async fn send(&self, path: &'static str, request: impl Message) -> Outcome {
        Ok(self.channel.call_unread(path, request).await?)
    }

    async fn ask<R: Message + Default>(
        &self,
        path: &'static str,
        request: impl Message,
    ) -> Outcome<R> {
        Ok(R::decode(Bytes::from(self.channel.call(path, request).await?))?)
    }

    /// A connection for the generated clients, which decode streams.
    async fn connect(&self) -> Outcome<connection::Connection> {
        Ok(connection::open(self.endpoint, &Access::default()).await?)
    }

    fn origin(&self) -> Outcome<::http::Uri> {
        Ok(connection::origin(self.endpoint)?)
    }
}
