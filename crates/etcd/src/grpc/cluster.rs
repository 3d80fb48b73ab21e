//! The Cluster service, which lists and changes the members. The list is the one that this member
//! has applied.

use bytes::Bytes;
use jangada_kv::auth::Access;
use jangada_ops::membership::{Change, Member, NewRole, Rules};
use jangada_ops::{MemberId, Url};
use jangada_store::MemberApi;
use tonic::Status;

use super::{Received, framing, header::header, kv};
use crate::audit::{Action, AuditedChange};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::proto::etcdserverpb as pb;

/// The metadata key with which a caller of `MemberAdd` skips the learner phase. With the value
/// `skip`, a new voter votes at once, so the cluster may lack a quorum until it has caught up.
pub const CATCH_UP_METADATA: &str = "jangada-catch-up";

pub(crate) async fn member_list<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MemberListRequest>,
) -> Result<Bytes, Status> {
    kv::before_read(context, !request.message.linearizable).await?;
    // The user may have been deleted while the call waited for the read index.
    context.guard.authorize(&context.api, credentials, Access::Known).await?;
    let (header, members) = (header(&context.api, 0), list_members(context));
    // A new member may have reached the read index and still know no members.
    if request.message.linearizable && members.is_empty() {
        return Err(ApiError::NotSupportedForLearner.into());
    }
    framing::encode(&pb::MemberListResponse { header: Some(header), members })
}

/// Adds a member. A new voter is a learner until it has caught up, unless the caller sends
/// [`CATCH_UP_METADATA`].
pub(crate) async fn member_add<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MemberAddRequest>,
) -> Result<Bytes, Status> {
    let pb::MemberAddRequest { peer_ur_ls: mut peer_urls, is_learner } = request.message;
    let at_once = credentials.headers.get(CATCH_UP_METADATA).is_some_and(|value| value == "skip");
    let role = match (is_learner, at_once) {
        (true, _) => NewRole::Learner,
        (false, true) => NewRole::VoterAtOnce,
        (false, false) => NewRole::Voter,
    };
    peer_urls.sort();
    let id = new_id(context, &peer_urls)?;
    change(context, credentials, Change::Add { id, peer_urls: peer_urls.clone(), role }).await?;
    let members = list_members(context);
    let added = pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..pb::Member::default() };
    framing::encode(&pb::MemberAddResponse {
        header: Some(header(&context.api, 0)),
        member: Some(added),
        members,
    })
}

pub(crate) async fn member_remove<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MemberRemoveRequest>,
) -> Result<Bytes, Status> {
    change(context, credentials, Change::Remove { id: request.message.id }).await?;
    let (header, members) = (header(&context.api, 0), list_members(context));
    framing::encode(&pb::MemberRemoveResponse { header: Some(header), members })
}

pub(crate) async fn member_update<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MemberUpdateRequest>,
) -> Result<Bytes, Status> {
    let pb::MemberUpdateRequest { id, peer_ur_ls: mut peer_urls } = request.message;
    peer_urls.sort();
    change(context, credentials, Change::Update { id, peer_urls }).await?;
    let (header, members) = (header(&context.api, 0), list_members(context));
    framing::encode(&pb::MemberUpdateResponse { header: Some(header), members })
}

pub(crate) async fn member_promote<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MemberPromoteRequest>,
) -> Result<Bytes, Status> {
    let promoted = change(context, credentials, Change::Promote { id: request.message.id }).await;
    context.metrics.promotions.count(promoted.as_ref().err().copied());
    promoted?;
    let (header, members) = (header(&context.api, 0), list_members(context));
    framing::encode(&pb::MemberPromoteResponse { header: Some(header), members })
}

async fn change<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    change: Change,
) -> Result<(), ApiError> {
    let Context { api, settings, .. } = context;
    let rules = Rules { strict: settings.strict_reconfig, learners_max: settings.learners_max };
    let audited = AuditedChange::of_action(context, credentials, Action::of_members(&change))?;
    let changed = api.change_members(change, rules).await.map_err(ApiError::from);
    audited.end(changed);
    changed
}

/// Chooses the ID of a new member. Like etcd's, it is a hash of the URLs, with this member's
/// applied index where etcd uses the time of day.
fn new_id<B: MemberApi>(context: &Context<B>, peer_urls: &[String]) -> Result<u64, ApiError> {
    let urls: Result<Vec<Url>, _> = peer_urls.iter().map(|url| url.parse()).collect();
    let urls = urls.map_err(|_| ApiError::MemberBadUrls)?;
    let status = context.api.status();
    Ok(MemberId::of_later_member(&urls, status.member_id, status.applied_index).0)
}

fn list_members<B: MemberApi>(context: &Context<B>) -> Vec<pb::Member> {
    context.api.members().into_iter().map(member).collect()
}

fn member(member: Member) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}
