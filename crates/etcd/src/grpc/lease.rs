//! The Lease service, with etcd's order of checks. The leader counts TTLs, and other members ask it
//! with leader calls (`jangada_store`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{
    Command, CommandResponse, KvError, LEASE_TTL_MAX, Lease, LeaseCommand, LeaseResponse, LeaseUid,
};
use jangada_listen::ResponseMemory;
use jangada_store::{LEASES_ASKED_MAX, MemberApi};
use tonic::Status;

use super::body::StreamBody;
use super::header::header;
use super::messages::Requests;
use super::streams::{Cancellation, Inbound, Outbound, Streaming};
use super::{Call, Received, framing, kv, standby};
use crate::audit;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::methods::Method;
use crate::proto::etcdserverpb as pb;

/// The most renewals of one stream in a single leader call.
const KEEP_ALIVES_MAX: usize = 256;

/// About the memory that each key or lease of a list takes while the response is built, in bytes.
const ITEM_BYTES: usize = 128;

/// How many IDs a grant tries if the client has chosen none. IDs are spread over 63 bits, so a
/// collision is rare.
const ID_ATTEMPTS_MAX: usize = 8;

/// The TTL that etcd reports for a lease that does not exist.
const TTL_NOT_FOUND: i64 = -1;

pub(crate) async fn grant<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaseGrantRequest>,
) -> Result<Bytes, Status> {
    let pb::LeaseGrantRequest { ttl, id } = request.message;
    let (revision, lease) = grant_lease(context, credentials, id, ttl).await?;
    framing::encode(&pb::LeaseGrantResponse {
        header: Some(header(&context.api, revision)),
        id: lease.uid.id,
        ttl: lease.ttl,
        error: String::new(),
    })
}

/// Grants a lease of `ttl` seconds with this ID, or with a new one if `id` is 0. Also returns the
/// revision.
pub(super) async fn grant_lease<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    id: i64,
    ttl: i64,
) -> Result<(i64, Lease), ApiError> {
    if ttl > LEASE_TTL_MAX {
        return Err(ApiError::LeaseTtlTooLarge);
    }
    let ttl = ttl.max(context.api.lease_ttl_min());
    let mut tried = 0;
    loop {
        tried += 1;
        let own = if id == 0 { context.api.new_lease_id() } else { id };
        let command = Command::Lease(LeaseCommand::Grant { id: own, ttl });
        match kv::propose_for(context, credentials, command).await {
            Ok((revision, CommandResponse::Lease(LeaseResponse::Granted(lease)))) => {
                context.metrics.store.leases.granted.increment();
                let seconds = u64::try_from(lease.ttl).unwrap_or_default();
                context.metrics.store.leases.ttl.observe(std::time::Duration::from_secs(seconds));
                return Ok((revision, lease));
            }
            Ok(other) => panic!("a grant is answered as a grant, not by {other:?}"),
            Err(ApiError::LeaseExists) if id == 0 && tried < ID_ATTEMPTS_MAX => {}
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn revoke<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaseRevokeRequest>,
) -> Result<Bytes, Status> {
    let command = LeaseCommand::Revoke { id: request.message.id };
    let (revision, response) =
        kv::propose_for(context, credentials, Command::Lease(command)).await?;
    assert!(
        response == CommandResponse::Lease(LeaseResponse::Revoked),
        "the end of a lease is answered as one"
    );
    context.metrics.store.leases.revoked.increment();
    framing::encode(&pb::LeaseRevokeResponse { header: Some(header(&context.api, revision)) })
}

/// Reports a lease's remaining time, which only the leader knows, and its keys if they are asked
/// for.
pub(crate) async fn time_to_live<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::LeaseTimeToLiveRequest>,
) -> Result<Bytes, Status> {
    let pb::LeaseTimeToLiveRequest { id, keys } = request.message;
    let api = &context.api;
    kv::barrier(context).await?;
    standby::reject_on_standby(context)?;
    let access = if keys { Access::LeaseRead(id) } else { Access::Known };
    let (user, authorized) = context.guard.authorize_caller(api, credentials, access).await?;
    let mut response = pb::LeaseTimeToLiveResponse {
        id,
        ttl: TTL_NOT_FOUND,
        ..pb::LeaseTimeToLiveResponse::default()
    };
    let bytes = api
        .store()
        .read()
        .lease_keys(id)
        .filter(|_| keys)
        .map_or(0, |held| held.map(|key| key.len() + ITEM_BYTES).sum());
    let _room = ResponseMemory::wait_for(&context.share, bytes).await;
    let known = {
        let guard = api.store().read();
        if let Some(user) = &user {
            // A key that the user may not read can have been attached since the first check.
            guard.permit(user, access).map_err(ApiError::from)?;
        }
        response.header = Some(header(api, guard.revision()));
        if keys && let Some(held) = guard.lease_keys(id) {
            response.keys = held.cloned().collect();
        }
        guard.lease(id)
    };
    authorized.still_holds(api.store())?;
    if let Some(lease) = known {
        let remaining = api.leases_remaining(vec![id]).await.map_err(ApiError::from)?;
        // The ID may have been reused meanwhile.
        kv::barrier(context).await?;
        // The leader may have responded about another lease, granted with the same ID meanwhile.
        let now = api.store().read().lease(id);
        let same = now.is_some_and(|now| now.uid == lease.uid);
        match remaining.first().copied().flatten().filter(|_| same) {
            Some(seconds) => (response.ttl, response.granted_ttl) = (seconds, lease.ttl),
            None => response.keys.clear(),
        }
    }
    framing::encode(&response)
}

/// Lists the leases by their remaining time, as etcd's leader does. The leader reports whole
/// seconds, so within a second the order is that of the grants.
pub(crate) async fn leases<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Received<pb::LeaseLeasesRequest>,
) -> Result<Bytes, Status> {
    kv::barrier(context).await?;
    let count = context.api.store().read().lease_count();
    context.guard.authorize(&context.api, credentials, Access::Known).await?;
    let _room = ResponseMemory::wait_for(&context.share, count * ITEM_BYTES).await;
    let remaining = remaining_times(context).await;
    let authorized = context.guard.authorize(&context.api, credentials, Access::Leases).await?;
    let (revision, mut leases) = {
        let guard = context.api.store().read();
        (guard.revision(), guard.leases())
    };
    authorized.still_holds(context.api.store())?;
    leases.sort_by_cached_key(|Lease { uid, ttl, .. }| {
        (remaining.get(uid).copied().unwrap_or(*ttl), uid.granted)
    });
    let leases = leases.into_iter().map(|lease| pb::LeaseStatus { id: lease.uid.id });
    framing::encode(&pb::LeaseLeasesResponse {
        header: Some(header(&context.api, revision)),
        leases: leases.collect(),
    })
}

/// The remaining seconds of the leases, as far as the leader reports them. A standby counts none.
async fn remaining_times<B: MemberApi>(context: &Context<B>) -> BTreeMap<LeaseUid, i64> {
    let mut remaining = BTreeMap::new();
    let leases = context.api.store().leases_in_steps();
    if leases.len() < 2 || standby::reject_on_standby(context).is_err() {
        return remaining;
    }
    for leases in leases.chunks(LEASES_ASKED_MAX) {
        let ids = leases.iter().map(|lease| lease.uid.id).collect();
        let Ok(seconds) = context.api.leases_remaining(ids).await else { break };
        let known = leases.iter().zip(seconds);
        remaining.extend(known.filter_map(|(lease, seconds)| Some((lease.uid, seconds?))));
    }
    remaining
}

/// Renews leases, and responds in the order of the requests. Those that arrive together share one
/// leader call, because a stream may keep thousands of leases alive.
pub(crate) fn keep_alive<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    requests: impl Requests + Send + 'static,
    call: Call,
) -> StreamBody {
    let inbound = Inbound::new(requests, &call);
    let ends = Cancellation::of(context, credentials.headers);
    let (context, credentials) = (context.clone(), credentials.into_owned());
    Streaming::body(call, ends, |outbound| async move {
        let credentials = credentials.borrow();
        renew(&context, credentials, inbound, outbound).await.inspect_err(|status| {
            let method = Method::LeaseKeepAlive;
            audit::record_refusal(&context, method, credentials, status.message(), String::new);
        })
    })
}

/// The work of [`keep_alive`], which lasts as long as the call.
async fn renew<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    mut inbound: Inbound<impl Requests>,
    outbound: Outbound,
) -> Result<(), Status> {
    while let Some(pb::LeaseKeepAliveRequest { id }) = inbound.next().await? {
        let mut ids = vec![id];
        while ids.len() < KEEP_ALIVES_MAX
            && let Some(pb::LeaseKeepAliveRequest { id }) = inbound.try_next().await?
        {
            ids.push(id);
        }
        let api = &context.api;
        if standby::reject_on_standby(context).is_err() {
            // The standby may have been opened a moment ago.
            kv::barrier(context).await?;
            standby::reject_on_standby(context)?;
        }
        // Authenticates once for all requests, because verifying a signature is slow.
        let denied = match context.guard.caller(api, credentials).await? {
            Some(auth_info) => denied_leases(context, &auth_info, &ids).await?,
            None => BTreeSet::new(),
        };
        for id in &denied {
            let (method, error) = (Method::LeaseKeepAlive, ApiError::PermissionDenied.text());
            audit::record_refusal(context, method, credentials, error, || format!("ID:{id}"));
        }
        // Created before the renewal, as in etcd.
        let header = header(api, api.store().read().revision());
        let permitted = ids.iter().copied().filter(|id| !denied.contains(id)).collect();
        let renewed = api.renew_leases(permitted).await.map_err(ApiError::from)?;
        let mut renewed = renewed.into_iter();
        for id in ids {
            let ttl = if denied.contains(&id) { None } else { renewed.next().flatten() };
            let ttl = ttl.unwrap_or_default();
            outbound.send(&pb::LeaseKeepAliveResponse { header: Some(header), id, ttl }).await?;
        }
    }
    Ok(())
}

/// The leases whose keys the user may not write. They are reported as missing, since an error would
/// end the stream and affect the client's other leases.
async fn denied_leases<B: MemberApi>(
    context: &Context<B>,
    auth_info: &AuthInfo,
    ids: &[i64],
) -> Result<BTreeSet<i64>, ApiError> {
    let store = context.api.store();
    let permission_for = |id: i64| store.read().permit(auth_info, Access::LeaseWrite(id));
    let (mut denied, mut is_up_to_date) = (BTreeSet::new(), false);
    let mut distinct = BTreeSet::<i64>::new();
    distinct.extend(ids);
    for id in distinct {
        let mut verdict = permission_for(id);
        if verdict.is_err() && !is_up_to_date {
            // This member may not have applied a recent grant yet.
            kv::barrier(context).await?;
            is_up_to_date = true;
            verdict = permission_for(id);
        }
        match verdict {
            Ok(()) => {}
            Err(KvError::PermissionDenied) => drop(denied.insert(id)),
            Err(error) => return Err(error.into()),
        }
        // A lease may have very many keys to check.
        tokio::task::yield_now().await;
    }
    Ok(denied)
}
