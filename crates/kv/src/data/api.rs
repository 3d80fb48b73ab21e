//! The store's requests and responses. Their fields have the meanings of etcd's `rpc.proto`.

use bytes::Bytes;

/// One version of a key: its value, its revisions and its lease.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyValue {
    /// The key; never empty.
    pub key: Bytes,
    /// The revision that created the key, since it was last deleted.
    pub create_revision: i64,
    /// The revision of the last change.
    pub mod_revision: i64,
    /// The number of puts since the key was created, starting at 1.
    pub version: i64,
    /// The value.
    pub value: Bytes,
    /// The attached lease, or 0.
    pub lease: i64,
}

/// What a range is sorted by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value.
    Value,
}

/// The direction of a sort.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortOrder {
    /// Key order, or ascending for another target.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}

/// Reads the keys in `[key, range_end)`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeRequest {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end; empty for `key` alone, a zero byte for no end.
    pub range_end: Bytes,
    /// The most keys to return; 0 for all.
    pub limit: i64,
    /// The revision to read; 0 or less for the newest.
    pub revision: i64,
    /// The sort's direction.
    pub sort_order: SortOrder,
    /// What to sort by.
    pub sort_target: SortTarget,
    /// Omit the values.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Omits keys last changed before this revision; 0 for no bound.
    pub min_mod_revision: i64,
    /// Omits keys last changed after this revision; 0 for no bound.
    pub max_mod_revision: i64,
    /// Omits keys created before this revision; 0 for no bound.
    pub min_create_revision: i64,
    /// Omits keys created after this revision; 0 for no bound.
    pub max_create_revision: i64,
}

/// The response to a [`RangeRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeResponse {
    /// The keys, at most `limit`.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit omitted keys.
    pub more: bool,
    /// The number of keys in the range, before the limit and the revision filters are applied.
    pub count: i64,
}

/// Writes one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutRequest {
    /// The key; not empty.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The lease to attach to; 0 detaches.
    pub lease: i64,
    /// Return the previous pair.
    pub prev_kv: bool,
    /// Keep the key's present value. The key must exist, and `value` must be empty.
    pub ignore_value: bool,
    /// Keep the key's present lease. The key must exist, and `lease` must be 0.
    pub ignore_lease: bool,
}

/// The response to a [`PutRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutResponse {
    /// The previous pair, if requested.
    pub prev_kv: Option<KeyValue>,
}

/// Deletes the keys in `[key, range_end)`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteRangeRequest {
    /// The first key.
    pub key: Bytes,
    /// As in [`RangeRequest::range_end`].
    pub range_end: Bytes,
    /// Return the deleted pairs.
    pub prev_kv: bool,
}

/// The response to a [`DeleteRangeRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteRangeResponse {
    /// The number of keys deleted.
    pub deleted: i64,
    /// The deleted pairs in key order, if requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// A comparison's operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CompareResult {
    /// Equal.
    #[default]
    Equal,
    /// The key's side is greater.
    Greater,
    /// The key's side is less.
    Less,
    /// Not equal.
    NotEqual,
}

/// Which field of a key is compared, and with which operand.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompareTarget {
    /// The version.
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The mod revision.
    Mod(i64),
    /// The value.
    Value(Bytes),
    /// The lease.
    Lease(i64),
}

/// One condition of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compare {
    /// The relation.
    pub result: CompareResult,
    /// The field and operand.
    pub target: CompareTarget,
    /// The first key.
    pub key: Bytes,
    /// As in [`RangeRequest::range_end`]. Every key must match.
    pub range_end: Bytes,
}

/// One operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestOp {
    /// A read.
    Range(RangeRequest),
    /// A write.
    Put(PutRequest),
    /// A deletion.
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction.
    Txn(TxnRequest),
}

/// Runs `success` if all comparisons hold, else `failure`, in one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnRequest {
    /// The conditions. An empty list counts as true.
    pub compare: Vec<Compare>,
    /// The operations that run if all conditions hold.
    pub success: Vec<RequestOp>,
    /// The operations that run otherwise.
    pub failure: Vec<RequestOp>,
}

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ResponseOp {
    /// Of a read.
    Range(RangeResponse),
    /// Of a write.
    Put(PutResponse),
    /// Of a deletion.
    DeleteRange(DeleteRangeResponse),
    /// Of a nested transaction.
    Txn(TxnResponse),
}

/// The response to a [`TxnRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnResponse {
    /// Whether the compares held.
    pub succeeded: bool,
    /// One response for each operation of the branch that ran.
    pub responses: Vec<ResponseOp>,
}

/// Why a request was rejected. For a command in the log, every member returns the same error.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum KvError {
    /// A required key is empty.
    #[error("the key is empty")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a missing key, or an unset operation.
    #[error("the key does not exist, or an operation is unset")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("a put with ignore_value must have no value")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("a put with ignore_lease must have no lease")]
    LeaseProvided,
    /// There are too many operations.
    #[error("the transaction has too many operations; split it")]
    TooManyOps,
    /// One transaction writes a key twice.
    #[error("the transaction writes a key twice")]
    DuplicateKey,
    /// The revision is compacted.
    #[error("the revision is compacted; ask for a later one")]
    Compacted,
    /// The revision does not exist yet.
    #[error("the revision does not exist yet")]
    FutureRevision,
    /// The lease does not exist.
    #[error("the lease does not exist")]
    LeaseNotFound,
    /// The NOSPACE alarm is raised.
    #[error("the store has no space; free some, and disarm the alarm")]
    NoSpace,
    /// The CORRUPT alarm is raised, or the engine cannot be read.
    #[error("the store is corrupted, or cannot be read")]
    Corrupt,
    /// The lease ID is in use.
    #[error("the lease ID is in use; choose another")]
    LeaseExists,
    /// The TTL is too long, or not positive.
    #[error("the lease's TTL is too long, or not positive")]
    LeaseTtlTooLarge,
    /// Authentication cannot be enabled, because there is no user `root`.
    #[error("authentication needs the user root; add it")]
    RootUserNotExist,
    /// Authentication cannot be enabled, because the user `root` lacks the role `root`.
    #[error("the user root lacks the role root; grant it")]
    RootRoleNotExist,
    /// The user exists.
    #[error("the user exists already")]
    UserAlreadyExists,
    /// No user is named, or the caller is anonymous.
    #[error("the request names no user")]
    UserEmpty,
    /// The user does not exist.
    #[error("the user does not exist")]
    UserNotFound,
    /// The role exists.
    #[error("the role exists already")]
    RoleAlreadyExists,
    /// The role does not exist.
    #[error("the role does not exist")]
    RoleNotFound,
    /// The request names no role.
    #[error("the request names no role")]
    RoleEmpty,
    /// The user may not do this.
    #[error("the user lacks the permission")]
    PermissionDenied,
    /// The user lacks the role.
    #[error("the user does not have the role")]
    RoleNotGranted,
    /// The role lacks the permission.
    #[error("the role does not have the permission")]
    PermissionNotGranted,
    /// The change is not allowed, or the permission's range is empty.
    #[error("this change of users or roles is not allowed")]
    InvalidAuthManagement,
    /// Permissions changed after the token was issued.
    #[error("permissions have changed; authenticate again")]
    AuthOldRevision,
    /// The store is a standby, whose keys and leases clients cannot change.
    #[error("the store is a standby; finish the migration first")]
    Standby,
    /// The write would exceed the quota with this [ID](crate::PrefixQuota::id).
    #[error("the write would exceed the quota of its prefix")]
    PrefixFull(u32),
    /// The prefix has no quota.
    #[error("the prefix has no quota")]
    QuotaNotFound,
    /// A quota's prefix is empty, or longer than [the limit](crate::QUOTA_PREFIX_BYTES_MAX).
    #[error("the prefix of a quota is empty or too long")]
    QuotaPrefixInvalid,
    /// [`QUOTAS_MAX`](crate::QUOTAS_MAX) quotas exist already.
    #[error("there are too many quotas")]
    TooManyQuotas,
}
