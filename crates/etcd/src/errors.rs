//! The errors that clients receive, with etcd's texts and codes, which clients match on.
//!
//! Invariants:
//! 1. A row's position in the table is the error's discriminant.
//! 2. The code is the one on the wire, even where etcd's client library shows another.

use jangada_kv::{EngineError, KvError};
use jangada_listen::NotServing;
use jangada_ops::{MembershipError, RequestError};
use jangada_store::ExportError;
use tonic::{Code, Status};

/// Why a watch on an empty range is cancelled. As in etcd, this ends the watcher and not the call.
pub const WATCH_EMPTY_RANGE: &str = "mvcc: watcher range is empty";

/// Why a watch whose ID is in use is cancelled.
pub const WATCH_DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// An error as grpc-go prints it, which etcd sends within streams.
#[must_use]
pub fn status_text(error: ApiError) -> String {
    let code = match error.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {}", error.text())
}

/// Every error that etcd's clients recognise by its text, and Jangada's own.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[error("{}", self.text())]
#[repr(usize)]
#[non_exhaustive]
pub enum ApiError {
    /// A required key is empty.
    EmptyKey,
    /// The key does not exist, or an operation is unset.
    KeyNotFound,
    /// `ignore_value` together with a value.
    ValueProvided,
    /// `ignore_lease` together with a lease.
    LeaseProvided,
    /// More operations in a transaction than allowed.
    TooManyOps,
    /// One transaction writes a key twice.
    DuplicateKey,
    /// The client's API version is not ASCII text.
    InvalidClientApiVersion,
    /// The sort order or target does not exist.
    InvalidSortOption,
    /// The revision has been compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The storage quota is exceeded.
    NoSpace,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease exists.
    LeaseExists,
    /// The requested TTL is too large.
    LeaseTtlTooLarge,
    /// The watch was cancelled.
    WatchCanceled,
    /// The member exists.
    MemberExists,
    /// A member with these peer URLs exists.
    PeerUrlsExist,
    /// The change would leave too few started members.
    MemberNotEnoughStarted,
    /// The peer URLs are invalid.
    MemberBadUrls,
    /// The member does not exist.
    MemberNotFound,
    /// The member is not a learner.
    MemberNotLearner,
    /// The learner is too far behind.
    LearnerNotReady,
    /// The maximum number of learners is reached.
    TooManyLearners,
    /// The request is meant for another cluster.
    ClusterIdMismatch,
    /// The request is larger than allowed.
    RequestTooLarge,
    /// The member has too many requests in flight.
    TooManyRequests,
    /// There is no user `root`.
    RootUserNotExist,
    /// The user `root` lacks the role `root`.
    RootRoleNotExist,
    /// The user exists.
    UserAlreadyExists,
    /// The user name is empty.
    UserEmpty,
    /// The user does not exist.
    UserNotFound,
    /// The role exists.
    RoleAlreadyExists,
    /// The role does not exist.
    RoleNotFound,
    /// The role name is empty.
    RoleEmpty,
    /// The user name or the password is wrong.
    AuthFailed,
    /// No permission is given.
    PermissionNotGiven,
    /// The user lacks the permission.
    PermissionDenied,
    /// The user does not have the role.
    RoleNotGranted,
    /// The role does not have the permission.
    PermissionNotGranted,
    /// Authentication is disabled.
    AuthNotEnabled,
    /// The token is unknown or has expired.
    InvalidAuthToken,
    /// The change of users or roles is invalid.
    InvalidAuthManagement,
    /// Users or roles changed after the token was issued.
    AuthOldRevision,
    /// This member knows no leader.
    NoLeader,
    /// This member is not the leader.
    NotLeader,
    /// The leader changed; the request may or may not take effect.
    LeaderChanged,
    /// The cluster version does not support it.
    NotCapable,
    /// This member is stopping.
    Stopped,
    /// The request timed out; it may or may not take effect.
    Timeout,
    /// A timeout during which the leader was lost.
    TimeoutLeaderFailed,
    /// A timeout during which the connection to the leader was lost.
    TimeoutConnectionLost,
    /// This member did not apply up to the read index in time.
    TimeoutWaitingApplied,
    /// A leadership transfer timed out.
    TimeoutLeaderTransfer,
    /// Too few members are healthy.
    Unhealthy,
    /// The members' states differ.
    Corrupt,
    /// A learner does not serve this request.
    NotSupportedForLearner,
    /// The target of a leadership transfer cannot become leader.
    BadLeaderTransferee,
    /// The downgrade target is malformed.
    DowngradeVersionFormat,
    /// The downgrade target is not the previous minor version.
    DowngradeVersionInvalid,
    /// The cluster version is not known yet.
    DowngradeClusterVersion,
    /// A downgrade is in progress.
    DowngradeInProgress,
    /// No downgrade is in progress.
    DowngradeNone,
    /// The member was killed and may lack entries that it had applied. etcd does not serve clients
    /// at that time.
    Crashed,
    /// No leader accepted the write, and it will never be applied. etcd's Go client retries a write
    /// only with this code.
    NotProposed,
    /// This member's disk is full, and nothing was proposed. The code makes clients retry, as for
    /// [`ApiError::NotProposed`].
    DiskFull,
    /// This member's audit log cannot be written, and nothing was proposed. The code makes clients
    /// retry, as for [`ApiError::NotProposed`].
    AuditLogFull,
    /// The cluster is a standby.
    Standby,
    /// The write would exceed the quota of a prefix. Puts and transactions get a text that names
    /// the prefix instead.
    PrefixFull,
    /// The prefix has no quota.
    QuotaNotFound,
    /// The prefix of a quota is empty or too long.
    QuotaPrefixInvalid,
    /// The most quotas exist already.
    TooManyQuotas,
    /// The client cancelled the request.
    Canceled,
    /// The client's deadline has passed.
    DeadlineExceeded,
}

type Row = (ApiError, Code, &'static str);

/// The code and text of each error, as of etcd 3.6.
const TABLE: [Row; 73] = {
    use ApiError as E;
    use Code as C;
    [
        (E::EmptyKey, C::InvalidArgument, "etcdserver: key is not provided"),
        (E::KeyNotFound, C::InvalidArgument, "etcdserver: key not found"),
        (E::ValueProvided, C::InvalidArgument, "etcdserver: value is provided"),
        (E::LeaseProvided, C::InvalidArgument, "etcdserver: lease is provided"),
        (E::TooManyOps, C::InvalidArgument, "etcdserver: too many operations in txn request"),
        (E::DuplicateKey, C::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        (E::InvalidClientApiVersion, C::InvalidArgument, "etcdserver: invalid client api version"),
        (E::InvalidSortOption, C::InvalidArgument, "etcdserver: invalid sort option"),
        (E::Compacted, C::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        (
            E::FutureRevision,
            C::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (E::NoSpace, C::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        (E::LeaseNotFound, C::NotFound, "etcdserver: requested lease not found"),
        (E::LeaseExists, C::FailedPrecondition, "etcdserver: lease already exists"),
        (E::LeaseTtlTooLarge, C::OutOfRange, "etcdserver: too large lease TTL"),
        (E::WatchCanceled, C::Cancelled, "etcdserver: watch canceled"),
        (E::MemberExists, C::FailedPrecondition, "etcdserver: member ID already exist"),
        (E::PeerUrlsExist, C::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        (
            E::MemberNotEnoughStarted,
            C::Unknown,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (E::MemberBadUrls, C::InvalidArgument, "etcdserver: given member URLs are invalid"),
        (E::MemberNotFound, C::NotFound, "etcdserver: member not found"),
        (
            E::MemberNotLearner,
            C::FailedPrecondition,
            "etcdserver: can only promote a learner member",
        ),
        (
            E::LearnerNotReady,
            C::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        (
            E::TooManyLearners,
            C::FailedPrecondition,
            "etcdserver: too many learner members in cluster",
        ),
        (E::ClusterIdMismatch, C::FailedPrecondition, "etcdserver: cluster ID mismatch"),
        (E::RequestTooLarge, C::InvalidArgument, "etcdserver: request is too large"),
        (E::TooManyRequests, C::Unknown, "etcdserver: too many requests"),
        (E::RootUserNotExist, C::FailedPrecondition, "etcdserver: root user does not exist"),
        (
            E::RootRoleNotExist,
            C::FailedPrecondition,
            "etcdserver: root user does not have root role",
        ),
        (E::UserAlreadyExists, C::FailedPrecondition, "etcdserver: user name already exists"),
        (E::UserEmpty, C::InvalidArgument, "etcdserver: user name is empty"),
        (E::UserNotFound, C::FailedPrecondition, "etcdserver: user name not found"),
        (E::RoleAlreadyExists, C::FailedPrecondition, "etcdserver: role name already exists"),
        (E::RoleNotFound, C::FailedPrecondition, "etcdserver: role name not found"),
        (E::RoleEmpty, C::InvalidArgument, "etcdserver: role name is empty"),
        (
            E::AuthFailed,
            C::InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
        (E::PermissionNotGiven, C::InvalidArgument, "etcdserver: permission not given"),
        (E::PermissionDenied, C::PermissionDenied, "etcdserver: permission denied"),
        (E::RoleNotGranted, C::FailedPrecondition, "etcdserver: role is not granted to the user"),
        (
            E::PermissionNotGranted,
            C::FailedPrecondition,
            "etcdserver: permission is not granted to the role",
        ),
        (E::AuthNotEnabled, C::FailedPrecondition, "etcdserver: authentication is not enabled"),
        (E::InvalidAuthToken, C::Unauthenticated, "etcdserver: invalid auth token"),
        (E::InvalidAuthManagement, C::InvalidArgument, "etcdserver: invalid auth management"),
        (E::AuthOldRevision, C::InvalidArgument, "etcdserver: revision of auth store is old"),
        (E::NoLeader, C::Unavailable, "etcdserver: no leader"),
        (E::NotLeader, C::FailedPrecondition, "etcdserver: not leader"),
        (E::LeaderChanged, C::Unavailable, "etcdserver: leader changed"),
        (E::NotCapable, C::FailedPrecondition, "etcdserver: not capable"),
        (E::Stopped, C::Unavailable, "etcdserver: server stopped"),
        (E::Timeout, C::Unavailable, "etcdserver: request timed out"),
        (
            E::TimeoutLeaderFailed,
            C::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        (
            E::TimeoutConnectionLost,
            C::Unavailable,
            "etcdserver: request timed out, possibly due to connection lost",
        ),
        (
            E::TimeoutWaitingApplied,
            C::Unavailable,
            "etcdserver: request timed out, waiting for the applied index took too long",
        ),
        (
            E::TimeoutLeaderTransfer,
            C::Unknown,
            "etcdserver: request timed out, leader transfer took too long",
        ),
        (E::Unhealthy, C::Unavailable, "etcdserver: unhealthy cluster"),
        (E::Corrupt, C::DataLoss, "etcdserver: corrupt cluster"),
        (
            E::NotSupportedForLearner,
            C::FailedPrecondition,
            "etcdserver: rpc not supported for learner",
        ),
        (E::BadLeaderTransferee, C::FailedPrecondition, "etcdserver: bad leader transferee"),
        (
            E::DowngradeVersionFormat,
            C::InvalidArgument,
            "etcdserver: wrong downgrade target version format",
        ),
        (
            E::DowngradeVersionInvalid,
            C::InvalidArgument,
            "etcdserver: invalid downgrade target version",
        ),
        (
            E::DowngradeClusterVersion,
            C::FailedPrecondition,
            "etcdserver: cluster version not found during downgrade",
        ),
        (
            E::DowngradeInProgress,
            C::FailedPrecondition,
            "etcdserver: cluster has a downgrade job in progress",
        ),
        (E::DowngradeNone, C::FailedPrecondition, "etcdserver: no inflight downgrade job"),
        (
            E::Crashed,
            C::Unavailable,
            "jangada: restarted after a crash; waiting for a leader to confirm the commit index",
        ),
        (
            E::NotProposed,
            C::DeadlineExceeded,
            "context deadline exceeded: no leader accepted the write, so it was not applied",
        ),
        (
            E::DiskFull,
            C::DeadlineExceeded,
            "etcdserver: mvcc: database space exceeded on this member's disk; use another member",
        ),
        (
            E::AuditLogFull,
            C::DeadlineExceeded,
            "jangada: this member cannot write its audit log; use another member",
        ),
        (
            E::Standby,
            C::Unavailable,
            "jangada: cluster is a standby until 'jangada migrate --finish'",
        ),
        (E::PrefixFull, C::ResourceExhausted, "jangada: the quota of the key's prefix is exceeded"),
        (E::QuotaNotFound, C::NotFound, "jangada: the prefix has no quota"),
        (
            E::QuotaPrefixInvalid,
            C::InvalidArgument,
            "jangada: the prefix of a quota must have from 1 to 256 bytes",
        ),
        (E::TooManyQuotas, C::FailedPrecondition, "jangada: a cluster can have only 4096 quotas"),
        (E::Canceled, C::Cancelled, "etcdserver: request canceled"),
        (E::DeadlineExceeded, C::DeadlineExceeded, "etcdserver: context deadline exceeded"),
    ]
};

impl ApiError {
    /// The error for a copy of the store that could not be read to its end.
    pub(crate) fn of_export(error: &EngineError) -> ApiError {
        match error {
            EngineError::NoSpace(_) | EngineError::Unavailable => ApiError::DiskFull,
            _ => ApiError::Corrupt,
        }
    }

    /// All errors, in the table's order.
    pub fn all() -> impl Iterator<Item = ApiError> {
        TABLE.iter().map(|row| row.0)
    }

    /// Finds an error by its text, as clients do.
    #[must_use]
    pub fn of_text(text: &str) -> Option<ApiError> {
        TABLE.iter().find(|row| row.2 == text).map(|row| row.0)
    }

    /// The text on the wire.
    #[must_use]
    pub fn text(self) -> &'static str {
        self.row().2
    }

    /// The gRPC code on the wire.
    #[must_use]
    pub fn code(self) -> Code {
        self.row().1
    }

    fn row(self) -> &'static Row {
        let row = &TABLE[self as usize];
        assert!(row.0 == self, "error table invariant 1");
        row
    }
}

/// The response to a valid downgrade request, which Jangada does not support.
pub(crate) fn no_downgrade(target: &str) -> Status {
    Status::failed_precondition(format!(
        "jangada: there is no downgrade to {target} in place; to move to an etcd of that version, take \
         a snapshot and restore it there"
    ))
}

/// The response to an unknown downgrade action, as in etcd.
pub(crate) fn unknown_downgrade_action() -> Status {
    Status::unknown("etcdserver: unknown method")
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        Status::new(error.code(), error.text())
    }
}

/// Both errors make clients try another member.
impl From<NotServing> for ApiError {
    fn from(reason: NotServing) -> ApiError {
        match reason {
            NotServing::Stopped => ApiError::Stopped,
            NotServing::Unhealthy => ApiError::Unhealthy,
        }
    }
}

impl From<KvError> for ApiError {
    fn from(error: KvError) -> ApiError {
        match error {
            KvError::EmptyKey => ApiError::EmptyKey,
            KvError::KeyNotFound => ApiError::KeyNotFound,
            KvError::ValueProvided => ApiError::ValueProvided,
            KvError::LeaseProvided => ApiError::LeaseProvided,
            KvError::TooManyOps => ApiError::TooManyOps,
            KvError::DuplicateKey => ApiError::DuplicateKey,
            KvError::Compacted => ApiError::Compacted,
            KvError::FutureRevision => ApiError::FutureRevision,
            KvError::LeaseNotFound => ApiError::LeaseNotFound,
            KvError::NoSpace => ApiError::NoSpace,
            KvError::Corrupt => ApiError::Corrupt,
            KvError::LeaseExists => ApiError::LeaseExists,
            KvError::LeaseTtlTooLarge => ApiError::LeaseTtlTooLarge,
            KvError::RootUserNotExist => ApiError::RootUserNotExist,
            KvError::RootRoleNotExist => ApiError::RootRoleNotExist,
            KvError::UserAlreadyExists => ApiError::UserAlreadyExists,
            KvError::UserEmpty => ApiError::UserEmpty,
            KvError::UserNotFound => ApiError::UserNotFound,
            KvError::RoleAlreadyExists => ApiError::RoleAlreadyExists,
            KvError::RoleNotFound => ApiError::RoleNotFound,
            KvError::RoleEmpty => ApiError::RoleEmpty,
            KvError::PermissionDenied => ApiError::PermissionDenied,
            KvError::RoleNotGranted => ApiError::RoleNotGranted,
            KvError::PermissionNotGranted => ApiError::PermissionNotGranted,
            KvError::InvalidAuthManagement => ApiError::InvalidAuthManagement,
            KvError::AuthOldRevision => ApiError::AuthOldRevision,
            KvError::Standby => ApiError::Standby,
            KvError::PrefixFull(_) => ApiError::PrefixFull,
            KvError::QuotaNotFound => ApiError::QuotaNotFound,
            KvError::QuotaPrefixInvalid => ApiError::QuotaPrefixInvalid,
            KvError::TooManyQuotas => ApiError::TooManyQuotas,
        }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> ApiError {
        match error {
            RequestError::NoLeader => ApiError::NoLeader,
            RequestError::NotProposed => ApiError::NotProposed,
            RequestError::DiskFull => ApiError::DiskFull,
            RequestError::NotLeader => ApiError::NotLeader,
            RequestError::LeaderChanged => ApiError::LeaderChanged,
            RequestError::Timeout => ApiError::Timeout,
            RequestError::InDoubt => ApiError::TimeoutLeaderFailed,
            RequestError::TimeoutConnectionLost => ApiError::TimeoutConnectionLost,
            RequestError::TimeoutApplied => ApiError::TimeoutWaitingApplied,
            RequestError::Busy => ApiError::TooManyRequests,
            RequestError::Stopped => ApiError::Stopped,
            RequestError::TooLarge => ApiError::RequestTooLarge,
            RequestError::NotCapable => ApiError::NotCapable,
            RequestError::NoSpace => ApiError::NoSpace,
            RequestError::Corrupt => ApiError::Corrupt,
        }
    }
}

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> ApiError {
        match error {
            MembershipError::MemberExists => ApiError::MemberExists,
            MembershipError::PeerUrlsExist => ApiError::PeerUrlsExist,
            MembershipError::NotEnoughStarted => ApiError::MemberNotEnoughStarted,
            MembershipError::BadUrls => ApiError::MemberBadUrls,
            MembershipError::MemberNotFound => ApiError::MemberNotFound,
            MembershipError::NotLearner => ApiError::MemberNotLearner,
            MembershipError::LearnerNotReady => ApiError::LearnerNotReady,
            MembershipError::TooManyLearners => ApiError::TooManyLearners,
            MembershipError::Unhealthy => ApiError::Unhealthy,
            MembershipError::BadTransferee => ApiError::BadLeaderTransferee,
            MembershipError::TransferTimeout => ApiError::TimeoutLeaderTransfer,
            MembershipError::Request(error) => error.into(),
        }
    }
}

impl From<ExportError> for ApiError {
    fn from(error: ExportError) -> ApiError {
        match error {
            ExportError::DiskFull => ApiError::DiskFull,
            ExportError::Store(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_at_the_index_of_its_error() {
        for (place, row) in TABLE.iter().enumerate() {
            assert_eq!(row.0 as usize, place, "{}", row.2);
        }
        assert_eq!(ApiError::DeadlineExceeded as usize + 1, TABLE.len());
    }

    #[test]
    fn every_error_is_found_by_its_text() {
        for error in ApiError::all() {
            assert_eq!(ApiError::of_text(error.text()), Some(error));
        }
        assert_eq!(ApiError::of_text("something else"), None);
    }

    #[test]
    fn three_errors_have_the_code_unknown() {
        let unknown: Vec<_> = ApiError::all().filter(|e| e.code() == Code::Unknown).collect();
        let expected = [
            ApiError::MemberNotEnoughStarted,
            ApiError::TooManyRequests,
            ApiError::TimeoutLeaderTransfer,
        ];
        assert_eq!(unknown, expected);
    }
}
