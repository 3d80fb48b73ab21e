//! The Maintenance service: status, alarms, leadership transfer, hashes, defragmentation and
//! downgrades. Snapshots are in `snapshot.rs`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use jangada_kv::auth::Access;
use jangada_kv::{Alarm, AlarmAction as Action, AlarmKind, Command, CommandResponse, EngineError};
use jangada_store::MemberApi;
use tonic::Status;

use super::body::Body;
use super::{Received, framing, header::header, kv};
use crate::audit::{Action as AuditAction, AuditedChange};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

/// Returns this member's status without calling other members.
pub(crate) async fn status<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    _: Received<pb::StatusRequest>,
) -> Result<Bytes, Status> {
    let status = context.api.status();
    let sizes = context.api.sizes();
    let (revision, mut alarms) = {
        let guard = context.api.store().read();
        (guard.revision(), guard.alarms())
    };
    if context.api.lacks_space() {
        add_full_disks(&mut alarms, [status.member_id]);
    }
    let mut errors = Vec::new();
    if !status.has_leader() {
        errors.push(ApiError::NoLeader.text().to_owned());
    }
    errors.extend(
        super::standby::reject_on_standby(context).err().map(|error| error.text().to_owned()),
    );
    if context.api.are_files_missing() {
        errors.push(FILES_MISSING.to_owned());
    }
    // The trailing space is etcd's, which prints a protobuf message here.
    errors.extend(alarms.into_iter().map(|alarm| {
        format!("memberID:{} alarm:{} ", alarm.member, alarm_type(alarm.kind).as_str_name())
    }));
    let version = &context.settings.version;
    framing::encode(&pb::StatusResponse {
        header: Some(header(&context.api, revision)),
        version: version.server.clone(),
        db_size: signed(sizes.allocated),
        leader: status.leader.unwrap_or_default(),
        raft_index: status.commit_index,
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: signed(sizes.in_use),
        is_learner: status.is_learner,
        storage_version: version.storage.clone(),
        db_size_quota: signed(sizes.quota),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// Metadata of `Status`. If the request has it, the response has it too, with the version of
/// Jangada that the member runs. The message itself has only the version of etcd's API.
pub const VERSION_METADATA: &str = "jangada-version";

/// Comes with [`VERSION_METADATA`] if the member holds the cluster version.
pub const HOLDS_VERSION_METADATA: &str = "jangada-holds-cluster-version";

/// Adds [`VERSION_METADATA`] if the client asks for it, so other clients see etcd's response.
pub(crate) fn with_own_version<B: MemberApi>(
    context: &Context<B>,
    metadata: &HeaderMap,
    mut response: Response<Body>,
) -> Response<Body> {
    if !metadata.contains_key(VERSION_METADATA) {
        return response;
    }
    let version = HeaderValue::from_static(env!("CARGO_PKG_VERSION"));
    response.headers_mut().insert(VERSION_METADATA, version);
    if context.api.status().holds_version {
        response.headers_mut().insert(HOLDS_VERSION_METADATA, HeaderValue::from_static("true"));
    }
    response
}

/// Lists, raises or clears alarms. Clearing those of member 0 covers every member. As in etcd, an
/// alarm without a type changes nothing.
pub(crate) async fn alarm<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AlarmRequest>,
) -> Result<Bytes, Status> {
    let request = request.message;
    let action = match request.action() {
        AlarmAction::Get => None,
        AlarmAction::Activate => Some(Action::Activate),
        AlarmAction::Deactivate => Some(Action::Deactivate),
    };
    let kind = match request.alarm() {
        pb::AlarmType::None => None,
        pb::AlarmType::Nospace => Some(AlarmKind::NoSpace),
        pb::AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    };
    let (revision, alarms) = match (action, kind) {
        (None, kind) => {
            kv::barrier(context).await?;
            let full = context.api.full_disks().await;
            // Authentication may have been enabled during the leader call.
            context.guard.authorize(&context.api, credentials, Access::Known).await?;
            active_alarms(context, full, request.member_id, kind)
        }
        (Some(action), Some(kind)) => {
            let command = Command::Alarm { action, member: request.member_id, kind };
            let (revision, response) = kv::propose_for(context, credentials, command).await?;
            let CommandResponse::Alarm(alarms) = response else {
                panic!("an alarm's change is answered as one")
            };
            (revision, alarms)
        }
        (Some(_), None) => {
            authorize_read(context, credentials, Access::Root).await?;
            (context.api.store().read().revision(), Vec::new())
        }
    };
    let alarms = alarms.into_iter().map(|alarm| pb::AlarmMember {
        member_id: alarm.member,
        alarm: alarm_type(alarm.kind) as i32,
    });
    framing::encode(&pb::AlarmResponse {
        header: Some(header(&context.api, revision)),
        alarms: alarms.collect(),
    })
}

/// Waits for a read index, then authorises the read against the state that it sees.
async fn authorize_read<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    access: Access<'_>,
) -> Result<(), ApiError> {
    kv::barrier(context).await?;
    context.guard.authorize(&context.api, credentials, access).await.map(|_| ())
}

/// Lists full disks and full memory as `NOSPACE` alarms, which etcd's clients know. They are not
/// raised in the store, where they would make every member reject writes.
fn add_full_disks(alarms: &mut Vec<Alarm>, members: impl IntoIterator<Item = u64>) {
    alarms.extend(members.into_iter().map(|member| Alarm { kind: AlarmKind::NoSpace, member }));
    alarms.sort_unstable();
    alarms.dedup();
}

/// The revision, and the alarms of a member (0 for any) and kind (`None` for any). The members in
/// `full` have full disks.
fn active_alarms<B: MemberApi>(
    context: &Context<B>,
    full: Vec<u64>,
    member: u64,
    kind: Option<AlarmKind>,
) -> (i64, Vec<Alarm>) {
    let guard = context.api.store().read();
    let wanted = |alarm: &Alarm| {
        (member == 0 || alarm.member == member) && kind.is_none_or(|kind| alarm.kind == kind)
    };
    let mut alarms = guard.alarms();
    add_full_disks(&mut alarms, full);
    alarms.retain(wanted);
    (guard.revision(), alarms)
}

/// Transfers leadership to a voter. Only the leader accepts this call.
pub(crate) async fn move_leader<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::MoveLeaderRequest>,
) -> Result<Bytes, Status> {
    let (api, to) = (&context.api, request.message.target_id);
    let status = api.status();
    if status.leader != Some(status.member_id) {
        return Err(ApiError::NotLeader.into());
    }
    if !api.members().iter().any(|member| member.id == to && !member.is_learner) {
        return Err(ApiError::BadLeaderTransferee.into());
    }
    if to != status.member_id {
        let audited = AuditedChange::of_action(context, credentials, AuditAction::move_leader(to))?;
        let transferred = api.transfer_leadership(to).await.map_err(ApiError::from);
        audited.end(transferred);
        transferred?;
    }
    // As in etcd, there is no header.
    framing::encode(&pb::MoveLeaderResponse { header: None })
}

/// Hashes this member's keys and their history up to a revision, without calling other members.
pub(crate) async fn hash_kv<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    request: Received<pb::HashKvRequest>,
) -> Result<Bytes, Status> {
    let revision = request.message.revision;
    let hashed = context.api.offload(move |store| store.hash_kv(revision)).await;
    let hashed = hashed.map_err(ApiError::from)?;
    framing::encode(&pb::HashKvResponse {
        header: Some(header(&context.api, hashed.revision)),
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.hash_revision,
    })
}

/// Hashes everything that this member's snapshot file would contain, as etcd's tests ask for.
pub(crate) async fn hash<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    _: Received<pb::HashRequest>,
) -> Result<Bytes, Status> {
    let exported = context.api.export().await.map_err(ApiError::from)?;
    let revision = exported.state.revision();
    let hashed = context.api.offload(move |_| crate::etcd_file::hash(&exported)).await;
    let hash = hashed.map_err(|error| ApiError::of_export(&error))?;
    framing::encode(&pb::HashResponse { header: Some(header(&context.api, revision)), hash })
}

/// How often a call checks whether its defragmentation has ended.
const DEFRAGMENT_POLL: Duration = Duration::from_millis(10);

/// The error of a member whose files were removed from under it. Its open files may be the last
/// copy.
const FILES_MISSING: &str =
    "jangada: its data was deleted or moved; read its log before you stop it";

/// Defragments the store, while the member goes on serving clients. As in etcd, only the client's
/// deadline limits the call, and the work continues after it.
pub(crate) async fn defragment<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    _: Received<pb::DefragmentRequest>,
) -> Result<Bytes, Status> {
    if context.api.are_files_missing() {
        return Err(Status::failed_precondition(FILES_MISSING));
    }
    let began = Instant::now();
    let requested = context.api.store().defragment(context.api.status().applied_index);
    let result = loop {
        match requested.result() {
            Some(result) => break result,
            None => context.api.pause(DEFRAGMENT_POLL).await,
        }
    };
    result.map_err(|error| match error {
        EngineError::NoSpace(_) => Status::resource_exhausted(error.to_string()),
        _ => Status::internal(error.to_string()),
    })?;
    context.metrics.store.defragment.observe(began.elapsed());
    // As in etcd, there is no header.
    framing::encode(&pb::DefragmentResponse { header: None })
}

/// Validates a downgrade as etcd does, but also rejects a valid target, since no version of etcd
/// could read this member's files.
pub(crate) async fn downgrade<B: MemberApi>(
    context: &Context<B>,
    _: Credentials<'_>,
    request: Received<pb::DowngradeRequest>,
) -> Result<Bytes, Status> {
    use pb::downgrade_request::DowngradeAction;
    let request = request.message;
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| crate::errors::unknown_downgrade_action())?;
    if action == DowngradeAction::Cancel {
        // etcd 3.6 returns success even if no downgrade was in progress.
        kv::barrier(context).await?;
        let revision = context.api.store().read().revision();
        return framing::encode(&pb::DowngradeResponse {
            header: Some(header(&context.api, revision)),
            version: context.settings.version.cluster_minor(),
        });
    }
    let target = minor_of(&request.version).ok_or(ApiError::DowngradeVersionFormat)?;
    kv::barrier(context).await?;
    let cluster = minor_of(&context.settings.version.cluster).expect("settings name a version");
    if cluster.1.checked_sub(1).map(|minor| (cluster.0, minor)) != Some(target) {
        return Err(ApiError::DowngradeVersionInvalid.into());
    }
    Err(crate::errors::no_downgrade(&request.version))
}

/// The major and minor number of a version.
fn minor_of(version: &str) -> Option<(u32, u32)> {
    let numbers: Option<Vec<u32>> = version.split('.').map(|part| part.parse().ok()).collect();
    match numbers?.as_slice() {
        [major, minor] | [major, minor, _] => Some((*major, *minor)),
        _ => None,
    }
}

fn alarm_type(kind: AlarmKind) -> pb::AlarmType {
    match kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
        AlarmKind::Standby => unreachable!("a standby's mark is not listed"),
    }
}

/// Sizes are signed in etcd's messages, so larger ones are capped.
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
