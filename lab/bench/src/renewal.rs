//! The leases that a load renews.

use std::ops::Range;

use jangada_etcd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use prost::Message;
use tokio::task::JoinSet;
use tonic::Status;

use crate::channel::Channel;

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The TTL of the leases, long enough for one that is not chosen for a while.
const TTL_SECONDS: i64 = 300;

/// IDs that no other client uses, for this many leases.
pub(crate) fn ids(count: u64) -> Range<u64> {
    // Servers treat IDs as signed numbers, and choose their own from the lower half.
    let first = fastrand::u64(1 << 62..(1 << 63) - count);
    first..first + count
}

pub(crate) async fn grant(channel: &Channel, ids: Range<u64>) -> Result<(), Status> {
    let request = |id| LeaseGrantRequest { id, ttl: TTL_SECONDS };
    each(channel, GRANT, ids, request).await
}

pub(crate) async fn revoke(channel: &Channel, ids: Range<u64>) -> Result<(), Status> {
    each(channel, REVOKE, ids, |id| LeaseRevokeRequest { id }).await
}

async fn each<M: Message + 'static>(
    channel: &Channel,
    path: &'static str,
    ids: Range<u64>,
    request: impl Fn(i64) -> M,
) -> Result<(), Status> {
    let mut calls = JoinSet::new();
    for id in ids {
        let (channel, request) = (channel.clone(), request(id as i64));
        calls.spawn_local(async move { channel.call(path, request).await });
    }
    while let Some(call) = calls.join_next().await {
        call.expect("a call does not panic")?;
    }
    Ok(())
}

pub(crate) async fn renew(channel: &Channel, id: u64) -> Result<(), Status> {
    let answer = channel.call(KEEP_ALIVE, LeaseKeepAliveRequest { id: id as i64 }).await?;
    let answer = LeaseKeepAliveResponse::decode(&answer[..])
        .map_err(|error| Status::internal(error.to_string()))?;
    // This is how servers report that the lease does not exist.
    if answer.ttl <= 0 {
        return Err(Status::not_found("the lease has ended"));
    }
    Ok(())
}
