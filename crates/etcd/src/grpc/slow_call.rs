//! Logs slow unary calls, and describes refused ones for the audit log.
//!
//! Invariant: the log line contains no values, passwords or tokens.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_kv::{ReadHandle, RequestOp, TxnRequest};
use jangada_ops::{SlowCall, SlowRequests};
use jangada_store::request_text;
use prost::Message;
use tonic::Status;

use super::{EncodedResponse, framing};
use crate::auth::Credentials;
use crate::convert;
use crate::methods::Method;
use crate::proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};

/// How much of a put's key is kept for the log line. Every put pays for the copy.
const KEY_BYTES_MAX: usize = 256;

/// A unary call in progress, which keeps its request for the log line. A slow call is logged even
/// if its client disconnects before the response.
pub(super) struct TimedCall<'a> {
    slow: &'a SlowRequests,
    method: Method,
    remote: Option<&'a SocketAddr>,
    began: Instant,
    request_bytes: usize,
    request: SavedRequest,
    has_ended: bool,
}

/// What is kept of a request.
enum SavedRequest {
    /// A put's key. The whole message would keep the connection's receive buffer alive until the
    /// put is applied.
    PutKey(Box<[u8]>),
    /// The message of any other method.
    Whole(Bytes),
}

impl<'a> TimedCall<'a> {
    pub(super) fn begin(
        slow: &'a SlowRequests,
        method: Method,
        credentials: Credentials<'a>,
        message: &Bytes,
    ) -> TimedCall<'a> {
        let request = match method {
            Method::Put => SavedRequest::PutKey(first_field(message).into()),
            _ => SavedRequest::Whole(message.clone()),
        };
        let (remote, request_bytes) = (credentials.remote, message.len());
        let began = Instant::now();
        TimedCall { slow, method, remote, began, request_bytes, request, has_ended: false }
    }

    /// Logs the call if it was slow, and returns its duration.
    pub(super) fn end(mut self, answered: &Result<EncodedResponse, Status>) -> Duration {
        self.has_ended = true;
        let took = self.began.elapsed();
        let response = answered.as_ref().map(EncodedResponse::message_bytes);
        self.report(took, response.map_err(Status::message));
        took
    }

    /// Describes a request that was refused. The name in a login is shown only if it is a user's,
    /// because it may be a mistyped password.
    pub(super) fn describe_refused(&self, store: &ReadHandle) -> String {
        match (self.method, &self.request) {
            (Method::Authenticate, SavedRequest::Whole(message)) => {
                let pb::AuthenticateRequest { name, .. } = read(message);
                let is_user = store.read().auth().users().contains_key(&name);
                if is_user { request_text::of_name("name", &name) } else { String::new() }
            }
            _ => self.describe().text,
        }
    }

    fn describe(&self) -> Described {
        match &self.request {
            SavedRequest::PutKey(key) => request_text::of_keys(key, &[]).into(),
            SavedRequest::Whole(message) => describe(self.method, message),
        }
    }

    /// Logs the call if it was slow. `response` is the response's size in bytes, or the error's
    /// text.
    fn report(&self, took: Duration, response: Result<usize, &str>) {
        let (is_slow_call, is_slow_apply) =
            (self.slow.is_slow_call(took), self.slow.is_slow_apply(took));
        if !is_slow_call && !is_slow_apply {
            return;
        }
        let Described { text, read } = self.describe();
        // Commands are measured where they are applied.
        if let Some(prefix) = read.filter(|_| is_slow_apply) {
            self.slow.report_apply(took, prefix, &text, response.err().unwrap_or_default());
        }
        if is_slow_call {
            let row = self.method.description();
            self.slow.report_call(&SlowCall {
                path: format!("/{}/{}", row.service, row.name),
                remote: self.remote.copied(),
                took,
                request: &text,
                request_bytes: self.request_bytes,
                response,
            });
        }
    }
}

impl Drop for TimedCall<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.report(self.began.elapsed(), Err("context canceled"));
        }
    }
}

/// The start of field 1 of a message, which every client encodes first; empty if it is missing.
fn first_field(message: &[u8]) -> &[u8] {
    const TAG: u8 = 1 << 3 | 2;
    let Some(mut rest) = message.strip_prefix(&[TAG]) else { return &[] };
    let Ok(length) = prost::decode_length_delimiter(&mut rest) else { return &[] };
    rest.get(..length.min(KEY_BYTES_MAX)).unwrap_or_default()
}

/// A request as a log line shows it.
struct Described {
    text: String,
    /// etcd's name for a read; `None` for a command.
    read: Option<&'static str>,
}

impl From<String> for Described {
    fn from(text: String) -> Described {
        Described { text, read: None }
    }
}

/// Decodes a request again. One that is malformed or slow to decode is taken as empty.
fn read<M: Message + Default>(message: &Bytes) -> M {
    framing::try_decode_inline(message.clone()).ok().and_then(Result::ok).unwrap_or_default()
}

/// Describes a request without values or passwords.
fn describe(method: Method, message: &Bytes) -> Described {
    let name = |name: String| request_text::of_name("name", &name);
    let role = |role: String| request_text::of_name("role", &role);
    let id = |id: i64| format!("ID:{id}");
    let text = match method {
        Method::Range => {
            let range = convert::range(read(message)).unwrap_or_default();
            let text = request_text::of_operation(&RequestOp::Range(range));
            return Described { text, read: Some("read-only range ") };
        }
        Method::DeleteRange => {
            let delete = convert::delete(read(message)).unwrap_or_default();
            request_text::of_operation(&RequestOp::DeleteRange(delete))
        }
        Method::Txn => {
            let txn: TxnRequest = convert::txn(read(message), usize::MAX).unwrap_or_default();
            let read = jangada_kv::is_read_only(&txn).then_some("read-only txn ");
            return Described { text: request_text::of_operation(&RequestOp::Txn(txn)), read };
        }
        Method::Compact => format!("revision:{}", read::<pb::CompactionRequest>(message).revision),
        Method::LeaseGrant => {
            let pb::LeaseGrantRequest { ttl, id } = read(message);
            format!("ID:{id} TTL:{ttl}")
        }
        Method::LeaseRevoke => id(read::<pb::LeaseRevokeRequest>(message).id),
        Method::LeaseTimeToLive => id(read::<pb::LeaseTimeToLiveRequest>(message).id),
        Method::Lock => request_text::of_keys(&read::<lock::LockRequest>(message).name, &[]),
        Method::Unlock => request_text::of_keys(&read::<lock::UnlockRequest>(message).key, &[]),
        Method::Campaign => {
            request_text::of_keys(&read::<election::CampaignRequest>(message).name, &[])
        }
        Method::Leader => {
            request_text::of_keys(&read::<election::LeaderRequest>(message).name, &[])
        }
        Method::UserAdd => name(read::<pb::AuthUserAddRequest>(message).name),
        Method::UserGet => name(read::<pb::AuthUserGetRequest>(message).name),
        Method::UserDelete => name(read::<pb::AuthUserDeleteRequest>(message).name),
        Method::UserChangePassword => name(read::<pb::AuthUserChangePasswordRequest>(message).name),
        Method::UserGrantRole => {
            let request: pb::AuthUserGrantRoleRequest = read(message);
            format!("{} {}", name(request.user), role(request.role))
        }
        Method::UserRevokeRole => {
            let request: pb::AuthUserRevokeRoleRequest = read(message);
            format!("{} {}", name(request.name), role(request.role))
        }
        Method::RoleAdd => role(read::<pb::AuthRoleAddRequest>(message).name),
        Method::RoleGet => role(read::<pb::AuthRoleGetRequest>(message).role),
        Method::RoleDelete => role(read::<pb::AuthRoleDeleteRequest>(message).role),
        Method::RoleGrantPermission => {
            role(read::<pb::AuthRoleGrantPermissionRequest>(message).name)
        }
        Method::RoleRevokePermission => {
            role(read::<pb::AuthRoleRevokePermissionRequest>(message).role)
        }
        // The user name of a login may be a mistyped password.
        _ => String::new(),
    };
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_put_is_found_without_its_value() {
        let put = |key: &str| pb::PutRequest {
            key: key.to_owned().into(),
            value: "secret".into(),
            ..pb::PutRequest::default()
        };
        assert_eq!(first_field(&put("key").encode_to_vec()), b"key");
        assert_eq!(
            first_field(&put(&"k".repeat(1000)).encode_to_vec()),
            "k".repeat(256).as_bytes()
        );
        assert_eq!(first_field(&put("").encode_to_vec()), b"");
        assert_eq!(first_field(b"\x0a\xff\xff\xff\xff\x7f"), b"");
    }

    #[test]
    fn passwords_are_not_shown() {
        let request = pb::AuthUserAddRequest {
            name: "ada".to_owned(),
            password: "secret".to_owned(),
            ..pb::AuthUserAddRequest::default()
        };
        let described = describe(Method::UserAdd, &request.encode_to_vec().into());
        assert_eq!(described.text, "name:\"ada\"");
        let login = pb::AuthenticateRequest { name: "secret".to_owned(), password: String::new() };
        assert_eq!(describe(Method::Authenticate, &login.encode_to_vec().into()).text, "");
    }
}
