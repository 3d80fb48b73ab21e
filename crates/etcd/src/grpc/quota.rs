//! The Quota service, which limits what the keys with a prefix may take of the store.

use bytes::Bytes;
use jangada_kv::{Command, PrefixQuota, QuotaCommand, QuotaLimits};
use jangada_listen::ResponseMemory;
use jangada_store::MemberApi;
use prost::Message;
use tonic::Status;

use super::{Received, framing, kv};
use crate::auth::Credentials;
use crate::context::Context;
use crate::proto::jangadapb as pb;

pub(crate) async fn set<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::SetQuotaRequest>,
) -> Result<Bytes, Status> {
    let pb::SetQuotaRequest { prefix, limits } = request.message;
    let pb::QuotaLimits { bytes, keys } = limits.unwrap_or_default();
    let command = QuotaCommand::Set(prefix, QuotaLimits { bytes, keys });
    kv::propose_for(context, credentials, Command::Quota(command)).await?;
    framing::encode(&pb::SetQuotaResponse {})
}

pub(crate) async fn delete<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::DeleteQuotaRequest>,
) -> Result<Bytes, Status> {
    let command = QuotaCommand::Delete(request.message.prefix);
    kv::propose_for(context, credentials, Command::Quota(command)).await?;
    framing::encode(&pb::DeleteQuotaResponse {})
}

pub(crate) async fn list<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    kv::barrier(context).await?;
    let read = || async {
        let quotas = context.api.store().read().quotas().iter().map(message_of).collect();
        Ok::<_, Status>(pb::ListQuotasResponse { quotas })
    };
    let (response, _room) =
        ResponseMemory::for_result(&context.share, read, Message::encoded_len).await?;
    framing::encode(&response)
}

fn message_of(quota: &PrefixQuota) -> pb::PrefixQuota {
    pb::PrefixQuota {
        prefix: quota.prefix.clone(),
        limits: Some(pb::QuotaLimits { bytes: quota.limits.bytes, keys: quota.limits.keys }),
        used_bytes: quota.bytes(),
        history_bytes: quota.history_bytes(),
        used_keys: quota.keys(),
    }
}
