//! The Standby service, which `jangada migrate` calls.

use bytes::Bytes;
use jangada_kv::auth::Access;
use jangada_kv::{Command, CommandResponse, KeyChange, SourceReport, StandbyCommand};
use jangada_listen::ResponseMemory;
use jangada_store::MemberApi;
use tonic::Status;

use super::{decode, framing, kv};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::proto::jangadapb::{self as pb, change::Kind, step_request::Step};

/// Carries out one step of a migration, and returns the state afterwards.
pub(crate) async fn step<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<Bytes, Status> {
    // A new member learns that its cluster is a standby only by catching up.
    kv::barrier(context).await?;
    context.guard.authorize(&context.api, credentials, Access::Root).await?;
    let (mut revision, mut epoch) = {
        let guard = context.api.store().read();
        (guard.revision(), guard.standby_epoch())
    };
    // Outside a standby, a step has no effect, so none is proposed.
    let pb::StepRequest { step, list_leases, list_keys_of_lease } = match epoch {
        Some(_) => decode(context, message).await?.message,
        None => pb::StepRequest::default(),
    };
    if let Some(step) = step {
        let command = Command::Standby(command(step));
        (revision, epoch) = match kv::propose_for(context, credentials, command).await? {
            (revision, CommandResponse::Standby(epoch)) => (revision, epoch),
            other => panic!("a standby's command is answered as one, not by {other:?}"),
        };
        if epoch.is_none() {
            tracing::info!(revision, "the standby is open and accepts writes");
        }
    }
    let leases = if list_leases { context.api.store().read().leases() } else { Vec::new() };
    let leases = leases.iter().map(|lease| pb::Lease { id: lease.uid.id, ttl: lease.ttl });
    let keys: Vec<Bytes> = {
        let guard = context.api.store().read();
        guard.lease_keys(list_keys_of_lease).into_iter().flatten().cloned().collect()
    };
    let _room = ResponseMemory::wait_for(&context.share, keys.iter().map(Bytes::len).sum()).await;
    let epoch = epoch.unwrap_or_default();
    framing::encode(&pb::StepResponse { revision, epoch, leases: leases.collect(), keys })
}

/// Fails on a standby. It guards requests about the time of leases, which only the source counts.
pub(super) fn reject_on_standby<B: MemberApi>(context: &Context<B>) -> Result<(), ApiError> {
    context.api.store().read().standby_epoch().map_or(Ok(()), |_| Err(ApiError::Standby))
}

fn command(step: Step) -> StandbyCommand {
    match step {
        Step::Replay(pb::Replay { first, revisions }) => {
            let changes = |one: pb::Revision| one.changes.into_iter().map(change).collect();
            StandbyCommand::Replay {
                first,
                revisions: revisions.into_iter().map(changes).collect(),
            }
        }
        Step::Compact(revision) => StandbyCommand::Compact(revision),
        Step::Fence(pb::Fence {}) => StandbyCommand::Fence,
        Step::SetLeases(pb::SetLeases { epoch, leases }) => {
            let leases = leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
            StandbyCommand::SetLeases { epoch, leases }
        }
        Step::Open(pb::Open { epoch, revision }) => StandbyCommand::Open { epoch, revision },
        Step::Report(pb::Report { source_revision, timestamp }) => {
            StandbyCommand::Report(SourceReport { revision: source_revision, timestamp })
        }
    }
}

fn change(change: pb::Change) -> KeyChange {
    let kind = change.kind();
    let pb::Change { key, range_end, value, lease, .. } = change;
    match kind {
        Kind::Put => KeyChange::Put { key, value, lease },
        Kind::Delete => KeyChange::Delete { key, range_end },
        Kind::PutSameValue => KeyChange::PutSameValue { key, lease },
        Kind::Revoke => KeyChange::Revoke { lease },
    }
}
