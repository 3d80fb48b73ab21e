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
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum KvError {
    /// A required key is empty.
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a missing key, or an unset operation.
    KeyNotFound,
    /// `ignore_value` together with a value.
    ValueProvided,
    /// `ignore_lease` together with a lease.
    LeaseProvided,
    /// There are too many operations.
    TooManyOps,
    /// One transaction writes a key twice.
    DuplicateKey,
    /// The revision is compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The lease does not exist.
    LeaseNotFound,
    /// The NOSPACE alarm is raised.
    NoSpace,
    /// The CORRUPT alarm is raised, or the engine cannot be read.
    Corrupt,
    /// The lease ID is in use.
    LeaseExists,
    /// The TTL is too long, or not positive.
    LeaseTtlTooLarge,
    /// Authentication cannot be enabled, because there is no user `root`.
    RootUserNotExist,
    /// Authentication cannot be enabled, because the user `root` lacks the role `root`.
    RootRoleNotExist,
    /// The user exists.
    UserAlreadyExists,
    /// No user is named, or the caller is anonymous.
    UserEmpty,
    /// The user does not exist.
    UserNotFound,
    /// The role exists.
    RoleAlreadyExists,
    /// The role does not exist.
    RoleNotFound,
    /// The request names no role.
    RoleEmpty,
    /// The user may not do this.
    PermissionDenied,
    /// The user lacks the role.
    RoleNotGranted,
    /// The role lacks the permission.
    PermissionNotGranted,
    /// The change is not allowed, or the permission's range is empty.
    InvalidAuthManagement,
    /// Permissions changed after the token was issued.
    AuthOldRevision,
    /// The store is a standby, whose keys and leases clients cannot change.
    Standby,
}

impl std::fmt::Display for KvError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            KvError::Standby => "the store is a standby; finish the migration first",
            KvError::EmptyKey => "the key is empty",
            KvError::KeyNotFound => "the key does not exist, or an operation is unset",
            KvError::ValueProvided => "a put with ignore_value must have no value",
            KvError::LeaseProvided => "a put with ignore_lease must have no lease",
            KvError::TooManyOps => "the transaction has too many operations; split it",
            KvError::DuplicateKey => "the transaction writes a key twice",
            KvError::Compacted => "the revision is compacted; ask for a later one",
            KvError::FutureRevision => "the revision does not exist yet",
            KvError::LeaseNotFound => "the lease does not exist",
            KvError::NoSpace => "the store has no space; free some, and disarm the alarm",
            KvError::Corrupt => "the store is corrupted, or cannot be read",
            KvError::LeaseExists => "the lease ID is in use; choose another",
            KvError::LeaseTtlTooLarge => "the lease's TTL is too long, or not positive",
            KvError::RootUserNotExist => "authentication needs the user root; add it",
            KvError::RootRoleNotExist => "the user root lacks the role root; grant it",
            KvError::UserAlreadyExists => "the user exists already",
            KvError::UserEmpty => "the request names no user",
            KvError::UserNotFound => "the user does not exist",
            KvError::RoleAlreadyExists => "the role exists already",
            KvError::RoleNotFound => "the role does not exist",
            KvError::RoleEmpty => "the request names no role",
            KvError::PermissionDenied => "the user lacks the permission",
            KvError::RoleNotGranted => "the user does not have the role",
            KvError::PermissionNotGranted => "the role does not have the permission",
            KvError::InvalidAuthManagement => "this change of users or roles is not allowed",
            KvError::AuthOldRevision => "permissions have changed; authenticate again",
        })
    }
}

impl std::error::Error for KvError {}
