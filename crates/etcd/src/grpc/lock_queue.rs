//! The queue behind locks and elections.
//!
//! Each client writes a leased key under a common prefix, and the oldest key holds the lock. The
//! layout is that of etcd's `concurrency` package, so that its clients share the queue:
//!
//! ```text
//!   NAME/LEASE   the lease's id in hexadecimal; ordered by create revision
//! ```
//!
//! The create revision of the holder's key is a fencing token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Wake, Waker};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use jangada_kv::auth::Access;
use jangada_kv::{
    Command, CommandResponse, Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue,
    PutRequest, RangeRequest, RequestOp, ResponseOp, SortOrder, SortTarget, TxnRequest,
    TxnResponse,
};
use jangada_store::MemberApi;
use tonic::Status;

use super::{deferred, kv, lease};
use crate::auth::{Credentials, OpenCall};
use crate::context::Context;
use crate::errors::ApiError;

/// The TTL in seconds of the lease that the server grants to a client without one. Nothing renews
/// that lease.
const SESSION_TTL: i64 = 60;

/// The key of a client that waits for the lock or holds it.
#[derive(Clone, Debug)]
pub(super) struct LockWaiter {
    /// The lock's name and a slash.
    pub(super) prefix: Bytes,
    /// The prefix and the lease's ID.
    pub(super) key: Bytes,
    /// The key's create revision, which is its place in the queue.
    pub(super) created: i64,
    /// The lease that the key is attached to.
    pub(super) lease: i64,
    /// The revision at which the key was written or found.
    pub(super) revision: i64,
}

pub(super) fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns `lease`, or grants a new one if it is 0.
pub(super) async fn session<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    lease: i64,
) -> Result<i64, ApiError> {
    if lease != 0 {
        return Ok(lease);
    }
    // When applied, a grant requires only an authenticated user.
    context.guard.authorize(&context.api, credentials, Access::Known).await?;
    let (_, granted) = lease::grant_lease(context, credentials, 0, SESSION_TTL).await?;
    Ok(granted.uid.id)
}

/// Joins the queue by writing the client's key. If the key exists, the client keeps its place, and
/// the stored key and value are returned too.
pub(super) async fn enqueue<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    name: &[u8],
    lease: i64,
    value: Bytes,
) -> Result<(LockWaiter, Option<KeyValue>), Status> {
    let prefix = prefix_of(name);
    let key: Bytes = [&prefix[..], hexadecimal(lease).as_bytes()].concat().into();
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    let known = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let transaction = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![RequestOp::Put(put)],
        failure: vec![RequestOp::Range(known)],
    };
    // Waiting reveals other clients' keys, so it needs read permission.
    let access = Access::Read(&prefix, &end_of(&prefix));
    context.guard.authorize(&context.api, credentials, access).await?;
    let (revision, answer) = transact(context, credentials, transaction).await?;
    let mut waiter = LockWaiter { prefix, key, created: revision, lease, revision };
    if answer.succeeded {
        return Ok((waiter, None));
    }
    let Some(ResponseOp::Range(range)) = answer.responses.into_iter().next() else {
        panic!("a range is answered as a range")
    };
    let known = range.kvs.into_iter().next().expect("a key that was created is there");
    waiter.created = known.create_revision;
    Ok((waiter, Some(known)))
}

/// Proposes a transaction with the client's permissions.
pub(super) async fn transact<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    transaction: TxnRequest,
) -> Result<(i64, TxnResponse), Status> {
    let command = Command::Txn(transaction);
    let reply = kv::propose_within_quota(context, credentials, command).await?;
    let (revision, response) = kv::answer_to_write(context, reply)?;
    match deferred::complete(context, revision, response).await? {
        CommandResponse::Txn(response) => Ok((revision, response)),
        other => panic!("a transaction is answered as one, not by {other:?}"),
    }
}

/// Compares a key's create revision, which is 0 for a key that does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
        key: key.clone(),
        range_end: Bytes::new(),
    }
}

/// Authorises a call that reads the queue for as long as its client waits or observes.
pub(super) async fn begin<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    prefix: &Bytes,
) -> Result<OpenCall, ApiError> {
    let access = Access::Read(prefix, &end_of(prefix));
    OpenCall::begin(&context.guard, &context.api, credentials, access).await
}

/// Authorises such a call again if users or permissions have changed.
pub(super) fn check<B: MemberApi>(
    context: &Context<B>,
    user: &mut OpenCall,
    prefix: &Bytes,
) -> Result<(), Status> {
    let access = Access::Read(prefix, &end_of(prefix));
    user.check(&context.guard, &context.api, access)
}

/// The first key of a sorted range, and the revision of the read. Sorting scans all keys under the
/// prefix, perhaps thousands.
async fn find<B: MemberApi>(
    context: &Context<B>,
    range: &RangeRequest,
) -> Result<(i64, Option<KeyValue>), ApiError> {
    let (revision, response) = kv::read_few(context, range).await?;
    Ok((revision, response.kvs.into_iter().next()))
}

/// The holder's key, and the revision of the read.
pub(super) async fn holder<B: MemberApi>(
    context: &Context<B>,
    prefix: &Bytes,
) -> Result<(i64, Option<KeyValue>), ApiError> {
    let range = RangeRequest {
        key: prefix.clone(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    };
    find(context, &range).await
}

/// Waits until no key is older than the client's. Returns false if the client's key is deleted, and
/// fails if the user loses the permission.
///
/// Each client watches only the key before its own, so that a release does not wake them all.
pub(super) async fn wait<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    waiter: &LockWaiter,
) -> Result<bool, Status> {
    let mut user = begin(context, credentials, &waiter.prefix).await?;
    let mut watched: Option<(Bytes, Changes<'_, B>)> = None;
    loop {
        let older = RangeRequest {
            key: waiter.prefix.clone(),
            range_end: end_of(&waiter.prefix),
            max_create_revision: waiter.created - 1,
            keys_only: true,
            limit: 1,
            sort_target: SortTarget::Create,
            sort_order: SortOrder::Descend,
            ..RangeRequest::default()
        };
        let (revision, older) = find(context, &older).await?;
        // Commands are applied between the reads, so the client's key is read last. Otherwise a
        // client whose lease expires together with the holder's could be told that it has the lock.
        let own = RangeRequest { key: waiter.key.clone(), keys_only: true, ..Default::default() };
        let (_, own) = kv::read_few(context, &own).await?;
        check(context, &mut user, &waiter.prefix)?;
        // Applied state is committed, so a missing key was deleted.
        if own.kvs.first().is_none_or(|kv| kv.create_revision != waiter.created) {
            return Ok(false);
        }
        let Some(before) = older else {
            return Ok(true);
        };
        let changes = match watched.take() {
            Some((key, changes)) if key == before.key => changes,
            _ => Changes::of_keys(context, [&waiter.key, &before.key]),
        };
        changes.after(revision, &user).await?;
        watched = Some((before.key, changes));
    }
}

/// Wakes a task when certain keys change.
///
/// On a busy store the revision has nearly always moved on between a read and the wait after it, so
/// the revision alone would never let a task sleep. The watches therefore stay armed while the task
/// reads again, and the next wait can tell that none of its keys has changed.
pub(super) struct Changes<'a, B> {
    context: &'a Context<B>,
    of: Vec<jangada_kv::RangeWatch>,
    trigger: Arc<Trigger>,
}

/// The waker of the watches, which remembers that it was called.
#[derive(Default)]
struct Trigger {
    /// Whether the watches are armed, and none has fired since.
    is_armed: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Trigger {
    fn wake(self: Arc<Self>) {
        self.is_armed.store(false, Ordering::SeqCst);
        self.task.wake();
    }
}

impl<'a, B: MemberApi> Changes<'a, B> {
    pub(super) fn under(context: &'a Context<B>, prefix: &Bytes) -> Changes<'a, B> {
        let store = context.api.store();
        let of = vec![jangada_kv::RangeWatch::new(store, prefix, &end_of(prefix))];
        Changes { context, of, trigger: Arc::default() }
    }

    fn of_keys<const N: usize>(context: &'a Context<B>, keys: [&Bytes; N]) -> Changes<'a, B> {
        let store = context.api.store();
        let of = keys.map(|key| {
            let behind = [key, &b"\0"[..]].concat().into();
            jangada_kv::RangeWatch::new(store, key, &behind)
        });
        Changes { context, of: of.into(), trigger: Arc::default() }
    }

    /// Resolves once something may have changed since revision `seen`, or the user must be
    /// authorised again. Fails when the member stops serving. The caller must read the keys again
    /// before the next call.
    pub(super) async fn after(&self, seen: i64, user: &OpenCall) -> Result<(), ApiError> {
        let store = self.context.api.store();
        let mut ended = self.context.shutdown.watch();
        let mut is_due = false;
        std::future::poll_fn(|task| {
            if let Poll::Ready(reason) = ended.poll(task) {
                return Poll::Ready(Err(reason.into()));
            }
            if is_due {
                return Poll::Ready(Ok(()));
            }
            self.trigger.task.register(task.waker());
            if !self.trigger.is_armed.swap(true, Ordering::SeqCst) {
                let waker = Waker::from(Arc::clone(&self.trigger));
                self.of.iter().for_each(|changes| changes.arm(&waker));
                is_due = store.read().revision() != seen;
            }
            is_due |= !user.is_current(store);
            if is_due {
                // Yields, so that keys that change all the time do not hold up the connection.
                task.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

/// The command that deletes the client's key, unless it was created anew meanwhile.
fn leave_queue_command(waiter: &LockWaiter) -> Command {
    let delete = DeleteRangeRequest { key: waiter.key.clone(), ..DeleteRangeRequest::default() };
    Command::Txn(TxnRequest {
        compare: vec![created_at(&waiter.key, waiter.created)],
        success: vec![RequestOp::DeleteRange(delete)],
        failure: Vec::new(),
    })
}

/// Leaves the queue on drop. Otherwise a client that has cancelled its call would get the lock
/// unknowingly, and block the others until its lease expires.
pub(super) struct QueuePosition<'a, B: MemberApi> {
    context: &'a Context<B>,
    credentials: Credentials<'a>,
    waiter: Option<LockWaiter>,
}

impl<'a, B: MemberApi> QueuePosition<'a, B> {
    pub(super) fn new(
        context: &'a Context<B>,
        credentials: Credentials<'a>,
        waiter: &LockWaiter,
    ) -> QueuePosition<'a, B> {
        QueuePosition { context, credentials, waiter: Some(waiter.clone()) }
    }

    /// Keeps the key: the client holds the lock now, and releases it itself.
    pub(super) fn keep(mut self) {
        self.waiter = None;
    }
}

impl<B: MemberApi> Drop for QueuePosition<'_, B> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            let (context, credentials) = (self.context.clone(), self.credentials.into_owned());
            // If the proposal is lost, the key expires with its lease.
            tokio::spawn(async move {
                let _ =
                    kv::propose_for(&context, credentials.borrow(), leave_queue_command(&waiter))
                        .await;
            });
        }
    }
}

/// A lease's ID in hexadecimal with a sign, as Go formats it.
pub(crate) fn hexadecimal(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

/// The end of the range of keys with this prefix, which ends in a slash.
fn end_of(prefix: &Bytes) -> Bytes {
    let mut end = prefix.to_vec();
    *end.last_mut().expect("a prefix ends in a slash") = b'/' + 1;
    end.into()
}
