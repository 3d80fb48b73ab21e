//! Tokens that are keys of the store, as Consul's are. The value of each names its user.
//!
//! A name can be given to a later user with other rights. So the front that deletes a user first
//! deletes these keys, or they would serve that later user.

use bytes::Bytes;
use jangada_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KvError, RangeRequest, ReadHandle,
    RequestOp, TxnRequest,
};

/// The prefix of the tokens' keys. It is outside `/consul/`, so that a role for all services and
/// keys does not allow making tokens.
pub const STORED_TOKENS: &str = "/consul-tokens/";

/// The first key after all of them.
const STORED_TOKENS_END: &str = "/consul-tokens0";

/// The user that a token's value names.
#[must_use]
pub fn user_of_token(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim().to_owned()
}

/// Returns one operation for each token of `user`. It deletes that token, unless the token has been
/// given to another user since.
///
/// # Errors
/// The store cannot be read.
pub fn token_deletions(store: &ReadHandle, user: &str) -> Result<Vec<RequestOp>, KvError> {
    let (key, range_end) = (STORED_TOKENS.into(), STORED_TOKENS_END.into());
    let (_, tokens) = store.range(&RangeRequest { key, range_end, ..RangeRequest::default() });
    let own = tokens?.kvs.into_iter().filter(|token| user_of_token(&token.value) == user);
    Ok(own.map(|token| deletion(token.key, token.value)).collect())
}

fn deletion(key: Bytes, value: Bytes) -> RequestOp {
    let is_unchanged = Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Value(value),
        key: key.clone(),
        range_end: Bytes::new(),
    };
    let delete = DeleteRangeRequest { key, range_end: Bytes::new(), prev_kv: false };
    RequestOp::Txn(TxnRequest {
        compare: vec![is_unchanged],
        success: vec![RequestOp::DeleteRange(delete)],
        failure: Vec::new(),
    })
}
