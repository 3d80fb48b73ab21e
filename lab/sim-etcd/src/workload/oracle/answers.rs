//! Decodes responses, and checks those that need no model.

use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_raft::NodeId;
use jangada_sim::invariants::Violation;
use prost::Message;

use super::{NAME, require};
use crate::workload::coverage::{Feature, Features};
use crate::workload::model::ApiResponse;
use crate::workload::request::Request;
use crate::workload::service::GONE;
use crate::workload::users::AuthRead;

/// Decodes the response to a request; `None` if the model does not cover the request.
pub(super) fn decode(request: &Request, bytes: &Bytes) -> Result<Option<ApiResponse>, Violation> {
    fn message<M: Message + Default>(bytes: &Bytes) -> Result<M, Violation> {
        M::decode(bytes.clone()).map_err(|error| Violation {
            invariant: NAME,
            seen: format!("an answer that cannot be decoded: {error}"),
        })
    }
    Ok(Some(match request {
        Request::Range(_) => ApiResponse::Range(message(bytes)?),
        Request::Put(_) => ApiResponse::Put(message(bytes)?),
        Request::DeleteRange(_) => ApiResponse::DeleteRange(message(bytes)?),
        Request::Txn(_) => ApiResponse::Txn(message(bytes)?),
        Request::Compact(_) => ApiResponse::Compact(message(bytes)?),
        Request::MemberList(_) => ApiResponse::MemberList(message(bytes)?),
        Request::Alarm(_) => ApiResponse::Alarm(message(bytes)?),
        Request::LeaseGrant(_) => ApiResponse::LeaseGrant(message(bytes)?),
        Request::LeaseRevoke(_) => ApiResponse::LeaseRevoke(message(bytes)?),
        Request::LeaseLeases => {
            // The order follows the leader's clock, which the model does not have.
            let mut listed: pb::LeaseLeasesResponse = message(bytes)?;
            listed.leases.sort_by_key(|lease| lease.id);
            ApiResponse::LeaseLeases(listed)
        }
        // All these responses contain only a header.
        Request::Auth(_) => ApiResponse::Auth(message(bytes)?),
        Request::AuthRead(AuthRead::Status) => ApiResponse::AuthStatus(message(bytes)?),
        Request::AuthRead(AuthRead::Users) => ApiResponse::Users(message(bytes)?),
        Request::AuthRead(AuthRead::User(_)) => ApiResponse::User(message(bytes)?),
        Request::AuthRead(AuthRead::Roles) => ApiResponse::Roles(message(bytes)?),
        Request::AuthRead(AuthRead::Role(_)) => ApiResponse::Role(message(bytes)?),
        Request::Login(..) => ApiResponse::Login(message(bytes)?),
        Request::Status => {
            let answer: pb::StatusResponse = message(bytes)?;
            require(answer.header.is_some(), || "a status without a header".to_owned())?;
            return Ok(None);
        }
        Request::Unserved(_) | Request::Garbage(_) => {
            return require(false, || "it cannot be answered".to_owned()).map(|()| None);
        }
    }))
}

/// Removes alarms for full disks from a list, because the log does not contain them. All other
/// alarms belong to a member that does not exist.
pub(super) fn without_full_disks(
    answer: &mut pb::AlarmResponse,
    full: &[NodeId],
) -> Result<(), Violation> {
    let is_disk = |alarm: &pb::AlarmMember| alarm.member_id != GONE;
    let has_space = |alarm: &&pb::AlarmMember| !full.contains(&NodeId(alarm.member_id));
    let wrong = answer.alarms.iter().filter(|alarm| is_disk(alarm)).find(has_space);
    require(wrong.is_none(), || format!("a member with space is listed as full: {wrong:?}"))?;
    answer.alarms.retain(|alarm| !is_disk(alarm));
    Ok(())
}

/// The features that only the response reveals.
pub(super) fn response_features(answer: &ApiResponse) -> Features {
    let mut features = Features::default();
    match answer {
        ApiResponse::Range(range) if range.more => features.add(Feature::More),
        ApiResponse::DeleteRange(delete) if delete.deleted == 0 => {
            features.add(Feature::DeletedNone)
        }
        ApiResponse::Txn(txn) if txn.succeeded => features.add(Feature::Succeeded),
        ApiResponse::Txn(_) => features.add(Feature::Failed),
        _ => {}
    }
    features
}

pub(super) fn names_no_member(answer: &ApiResponse) -> bool {
    matches!(answer, ApiResponse::MemberList(list) if list.members.is_empty())
}

pub(super) fn members_are_right(answer: &ApiResponse) -> bool {
    let ApiResponse::MemberList(list) = answer else { return false };
    // Only checks that there is a voter and no duplicate. Other modules check the members
    // themselves.
    let rise = list.members.windows(2).all(|pair| pair[0].id < pair[1].id);
    rise && list.members.iter().any(|member| !member.is_learner)
}
