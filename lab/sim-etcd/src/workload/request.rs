//! Every request that the server supports.
//!
//! A request's type and features follow from its message alone, so coverage does not depend on the
//! generator's intentions.

use bytes::Bytes;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use prost::Message;

use super::users::{AuthRead, Change, Needs};

/// One request.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    /// Reads keys.
    Range(pb::RangeRequest),
    /// Writes a key.
    Put(pb::PutRequest),
    /// Deletes keys.
    DeleteRange(pb::DeleteRangeRequest),
    /// Compares, reads and writes.
    Txn(pb::TxnRequest),
    /// Compacts past revisions.
    Compact(pb::CompactionRequest),
    /// Lists the members.
    MemberList(pb::MemberListRequest),
    /// Lists alarms, or changes them.
    Alarm(pb::AlarmRequest),
    /// Grants a lease.
    LeaseGrant(pb::LeaseGrantRequest),
    /// Revokes a lease and deletes its keys.
    LeaseRevoke(pb::LeaseRevokeRequest),
    /// Lists the leases.
    LeaseLeases,
    /// Changes users, roles or permissions.
    Auth(Change),
    /// Reads users or roles.
    AuthRead(AuthRead),
    /// Requests a token with a name and a password.
    Login(&'static str, &'static str),
    /// Reads the member's status.
    Status,
    /// An unsupported method.
    Unserved(Method),
    /// Bytes that are not a valid message of the method.
    Garbage(Method),
}

/// The types of requests that the server processes differently.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(usize)]
#[allow(missing_docs, reason = "each is named as what it is")]
pub enum Kind {
    Range,
    SerializableRange,
    Put,
    DeleteRange,
    Txn,
    ReadOnlyTxn,
    SerializableTxn,
    Compact,
    MemberList,
    LinearizableMemberList,
    Alarm,
    Status,
    Unserved,
    Garbage,
    AlarmChange,
    LeaseGrant,
    LeaseRevoke,
    LeaseLeases,
    AuthChange,
    AuthRead,
    Login,
}

/// Every type, in order.
pub const KINDS: [Kind; 21] = [
    Kind::Range,
    Kind::SerializableRange,
    Kind::Put,
    Kind::DeleteRange,
    Kind::Txn,
    Kind::ReadOnlyTxn,
    Kind::SerializableTxn,
    Kind::Compact,
    Kind::MemberList,
    Kind::LinearizableMemberList,
    Kind::Alarm,
    Kind::Status,
    Kind::Unserved,
    Kind::Garbage,
    Kind::AlarmChange,
    Kind::LeaseGrant,
    Kind::LeaseRevoke,
    Kind::LeaseLeases,
    Kind::AuthChange,
    Kind::AuthRead,
    Kind::Login,
];

impl Kind {
    /// The type's name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Range => "range",
            Kind::SerializableRange => "range-serializable",
            Kind::Put => "put",
            Kind::DeleteRange => "delete-range",
            Kind::Txn => "txn",
            Kind::ReadOnlyTxn => "txn-read-only",
            Kind::SerializableTxn => "txn-serializable",
            Kind::Compact => "compact",
            Kind::MemberList => "member-list",
            Kind::LinearizableMemberList => "member-list-linearizable",
            Kind::Alarm => "alarm",
            Kind::Status => "status",
            Kind::Unserved => "unserved",
            Kind::Garbage => "garbage",
            Kind::AlarmChange => "alarm-change",
            Kind::LeaseGrant => "lease-grant",
            Kind::LeaseRevoke => "lease-revoke",
            Kind::LeaseLeases => "lease-list",
            Kind::AuthChange => "auth-change",
            Kind::AuthRead => "auth-look",
            Kind::Login => "login",
        }
    }

    /// Whether a valid request of this type needs a log entry.
    #[must_use]
    pub fn is_logged(self) -> bool {
        matches!(
            self,
            Kind::Put
                | Kind::DeleteRange
                | Kind::Txn
                | Kind::Compact
                | Kind::AlarmChange
                | Kind::LeaseGrant
                | Kind::LeaseRevoke
                | Kind::AuthChange
        )
    }

    /// Whether the response must show everything that was acknowledged before the request.
    #[must_use]
    pub fn is_linearizable_read(self) -> bool {
        matches!(
            self,
            Kind::Range
                | Kind::ReadOnlyTxn
                | Kind::LinearizableMemberList
                | Kind::Alarm
                | Kind::LeaseLeases
                | Kind::AuthRead
                | Kind::Login
        )
    }
}

/// A nested transaction counts as a write.
pub(crate) fn is_read_only(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request::RequestRange;
    let reads = |op: &pb::RequestOp| matches!(op.request, Some(RequestRange(_)));
    txn.success.iter().chain(&txn.failure).all(reads)
}

fn is_serializable(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request::RequestRange;
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| matches!(&op.request, Some(RequestRange(range)) if range.serializable))
}

impl Request {
    /// The type of the request.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Request::Range(range) if range.serializable => Kind::SerializableRange,
            Request::Range(_) => Kind::Range,
            Request::Put(_) => Kind::Put,
            Request::DeleteRange(_) => Kind::DeleteRange,
            Request::Txn(txn) if !is_read_only(txn) => Kind::Txn,
            Request::Txn(txn) if is_serializable(txn) => Kind::SerializableTxn,
            Request::Txn(_) => Kind::ReadOnlyTxn,
            Request::Compact(_) => Kind::Compact,
            Request::MemberList(list) if list.linearizable => Kind::LinearizableMemberList,
            Request::MemberList(_) => Kind::MemberList,
            // A request without an alarm type has no effect.
            Request::Alarm(alarm) if alarm.action != 0 && alarm.alarm != 0 => Kind::AlarmChange,
            Request::Alarm(_) => Kind::Alarm,
            Request::LeaseGrant(_) => Kind::LeaseGrant,
            Request::LeaseRevoke(_) => Kind::LeaseRevoke,
            Request::LeaseLeases => Kind::LeaseLeases,
            Request::Auth(_) => Kind::AuthChange,
            Request::AuthRead(_) => Kind::AuthRead,
            Request::Login(..) => Kind::Login,
            Request::Status => Kind::Status,
            Request::Unserved(_) => Kind::Unserved,
            Request::Garbage(_) => Kind::Garbage,
        }
    }

    /// The permission that the member checks before it processes the request.
    #[must_use]
    pub fn needs(&self) -> Option<Needs> {
        match self {
            Request::LeaseGrant(_) | Request::LeaseRevoke(_) => Some(Needs::Known),
            Request::MemberList(_) | Request::Status => Some(Needs::Known),
            Request::Unserved(Method::Snapshot) => Some(Needs::Root),
            Request::Auth(change) if change.has_password() => Some(Needs::Root),
            _ => None,
        }
    }

    /// The API method.
    #[must_use]
    pub fn method(&self) -> Method {
        match self {
            Request::Range(_) => Method::Range,
            Request::Put(_) => Method::Put,
            Request::DeleteRange(_) => Method::DeleteRange,
            Request::Txn(_) => Method::Txn,
            Request::Compact(_) => Method::Compact,
            Request::MemberList(_) => Method::MemberList,
            Request::Alarm(_) => Method::Alarm,
            Request::LeaseGrant(_) => Method::LeaseGrant,
            Request::LeaseRevoke(_) => Method::LeaseRevoke,
            Request::LeaseLeases => Method::LeaseLeases,
            Request::Auth(change) => change.method(),
            Request::AuthRead(read) => read.method(),
            Request::Login(..) => Method::Authenticate,
            Request::Status => Method::Status,
            Request::Unserved(method) | Request::Garbage(method) => *method,
        }
    }

    /// The size of the encoded message.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Request::Range(message) => message.encoded_len(),
            Request::Put(message) => message.encoded_len(),
            Request::DeleteRange(message) => message.encoded_len(),
            Request::Txn(message) => message.encoded_len(),
            Request::Compact(message) => message.encoded_len(),
            _ => self.encode().len(),
        }
    }

    /// The encoded message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let bytes = match self {
            Request::Range(message) => message.encode_to_vec(),
            Request::Put(message) => message.encode_to_vec(),
            Request::DeleteRange(message) => message.encode_to_vec(),
            Request::Txn(message) => message.encode_to_vec(),
            Request::Compact(message) => message.encode_to_vec(),
            Request::MemberList(message) => message.encode_to_vec(),
            Request::Alarm(message) => message.encode_to_vec(),
            Request::LeaseGrant(message) => message.encode_to_vec(),
            Request::LeaseRevoke(message) => message.encode_to_vec(),
            Request::Auth(change) => change.encode(),
            Request::AuthRead(read) => read.encode(),
            Request::Login(name, password) => {
                let (name, password) = ((*name).to_owned(), (*password).to_owned());
                pb::AuthenticateRequest { name, password }.encode_to_vec()
            }
            Request::LeaseLeases | Request::Status | Request::Unserved(_) => Vec::new(),
            // Announces a first field of 100 bytes, but contains none of them.
            Request::Garbage(_) => vec![0x0a, 100],
        };
        bytes.into()
    }
}
