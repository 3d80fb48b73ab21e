//! An etcd as the target: one transaction for each revision.
//!
//! etcd has no standby mode. It accepts other clients' writes and lets leases expire. So this
//! module renews all leases, and checks the revision after each transaction.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::jangadapb::{Change, Revision, change::Kind};
use jangada_etcd::proto::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use super::feed::Feed;
use super::side::{Leases, Side, lease_client, read_barrier, unless};
use super::start_again;
use crate::commands::kv::kv_client;
use crate::failure::Failure;

/// A lease with this ID keeps a second command from writing the same revisions. Unlike a key, it
/// takes no revision.
const LOCK: i64 = i64::from_be_bytes(*b"\0migrate");

/// How long the lock outlasts a killed command, in seconds.
const LOCK_TTL: i64 = 5;

/// The TTL of a lease that has already ended at the source. The deletions of its keys follow.
const ENDED_TTL: i64 = 3600;

/// How often to look for leases to renew: a quarter of etcd's shortest TTL by default.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// The most operations on one level of a transaction. etcd's default of 128 limits the sum over
/// the levels, so four levels hold a million.
const OPERATIONS_MAX: usize = 32;

/// A target that is an etcd, as when a cluster moves back from Jangada.
pub(super) struct Etcd<'a> {
    pub(super) source: &'a Side,
    pub(super) target: &'a Side,
    /// Whether this command holds [`LOCK`]. The renewal task must not renew another command's lock.
    pub(super) holds_lock: &'a Cell<bool>,
    /// The target's leases, as far as they are known.
    pub(super) leases: Leases,
}

impl Etcd<'_> {
    /// Waits until no other command writes to the target.
    pub(super) async fn lock(&self) -> Result<(), Failure> {
        if !self.grant(LOCK, LOCK_TTL).await? {
            tell!("waiting for another 'jangada migrate' that writes to this etcd; stop it now");
            while !self.grant(LOCK, LOCK_TTL).await? {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
            }
        }
        self.holds_lock.set(true);
        if self.source.lease_ids().await?.contains(&LOCK) {
            return Err(Failure::Usage("--from and --endpoints name the same cluster".to_owned()));
        }
        Ok(())
    }

    pub(super) async fn unlock(&self) {
        if self.holds_lock.replace(false) {
            // After a failure the lock expires.
            let _ = tokio::time::timeout(self.target.options.timeout, self.revoke(LOCK)).await;
        }
    }

    /// Writes consecutive revisions, of which the first has the number `first`. Fails if one gets
    /// another number at the target, because something else has then written there.
    pub(super) async fn replay(
        &mut self,
        first: i64,
        revisions: &[Revision],
    ) -> Result<(), Failure> {
        for (number, Revision { changes }) in (first..).zip(revisions) {
            if let [change] = &changes[..]
                && change.kind() == Kind::Revoke
            {
                self.check_revision(number - 1).await?;
                self.revoke(change.lease).await?;
                self.leases.remove(&change.lease);
                self.check_revision(number).await?;
                continue;
            }
            for id in changes.iter().map(|change| change.lease) {
                if id != 0 && !self.leases.contains_key(&id) {
                    let ttl = self.source.lease_ttl(id).await?.unwrap_or(ENDED_TTL);
                    self.grant(id, ttl).await?;
                    self.leases.insert(id, ttl);
                }
            }
            let (request, is_retry) = (transaction(number, changes), Cell::new(false));
            let written = self.target.call(async |channel| {
                let is_retry = is_retry.replace(true);
                if is_retry && read_barrier(channel.clone()).await?.revision == number {
                    return Ok(true);
                }
                let response = kv_client(channel).txn(request.clone()).await;
                let response = unless(ApiError::LeaseNotFound, response)?.unwrap_or_default();
                let revision = response.header.unwrap_or_default().revision;
                Ok(revision == number && (response.succeeded || is_retry))
            });
            if !written.await? {
                return Err(self.foreign_write(number).await);
            }
        }
        Ok(())
    }

    /// Fails unless the target's newest revision is `expected`.
    pub(super) async fn check_revision(&self, expected: i64) -> Result<(), Failure> {
        if self.target.revision().await? == expected {
            Ok(())
        } else {
            Err(self.foreign_write(expected + 1).await)
        }
    }

    async fn foreign_write(&self, revision: i64) -> Failure {
        let failure = start_again(&format!(
            "foreign write at the target at revision {revision}: another client has reached it, or \
             a lease has expired there"
        ));
        self.explain(revision, failure).await
    }

    /// etcd ends a lease that is not renewed, and deletes its keys in a revision that the source
    /// does not have. That shows only as some difference between the two sides. Returns an error
    /// that names the lease if this is how the target's `revision` came about, and else `failure`.
    pub(super) async fn explain(&self, revision: i64, failure: Failure) -> Failure {
        let limit = self.target.options.timeout;
        let found = tokio::time::timeout(limit, Box::pin(self.ended_lease(revision))).await;
        let Ok(Ok(Some(kv))) = found else { return failure };
        Failure::Failed(format!(
            "lease {:x} has ended at the target, which deleted its key \"{}\" at revision \
             {revision}; etcd counts leases from its start, and only this command renews them \
             there: restore the target from a new snapshot of the source, and run this command as \
             soon as etcd serves, within the shortest TTL of any lease",
            kv.lease,
            kv.key.escape_ascii()
        ))
    }

    /// A key that the target lost at `revision` together with its lease, unlike the source.
    async fn ended_lease(&self, revision: i64) -> Result<Option<KeyValue>, Failure> {
        let Some(change) = first_change(self.target, revision).await? else { return Ok(None) };
        if change.kind() != Kind::Delete
            || first_change(self.source, revision).await?.as_ref() == Some(&change)
        {
            return Ok(None);
        }
        let leases = self.target.lease_ids().await?;
        let before = self.target.get(&change.key, revision - 1).await?;
        Ok(before.filter(|kv| kv.lease != 0 && !leases.contains(&kv.lease)))
    }

    /// The keys of a lease, in order.
    pub(super) async fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, Failure> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let ask = async |channel| lease_client(channel).lease_time_to_live(request).await;
        let mut keys = self.target.call(ask).await?.into_inner().keys;
        keys.sort_unstable();
        Ok(keys)
    }

    /// Grants the wanted leases that the target lacks, and revokes other leases that have no keys.
    /// Revoking a lease with keys would make a revision that the source does not have.
    pub(super) async fn set_leases(
        &mut self,
        revision: i64,
        wanted: &Leases,
    ) -> Result<(), Failure> {
        self.target.update_leases(&mut self.leases).await?;
        // A missing lease may just have ended there. A new grant would hide why keys are gone.
        if wanted.keys().any(|id| !self.leases.contains_key(id)) {
            self.check_revision(revision).await?;
        }
        for (id, ttl) in self.leases.clone() {
            if id == LOCK || wanted.get(&id) == Some(&ttl) {
                continue;
            }
            if self.lease_keys(id).await?.is_empty() {
                self.revoke(id).await?;
                self.leases.remove(&id);
            } else if let Some(other) = wanted.get(&id) {
                tell!("lease {id:x} has a TTL of {other} s at the source, and keeps {ttl} s here");
            }
        }
        for (id, ttl) in wanted {
            if !self.leases.contains_key(id) {
                self.grant(*id, *ttl).await?;
                self.leases.insert(*id, *ttl);
            }
        }
        Ok(())
    }

    /// Returns whether the lease is new.
    async fn grant(&self, id: i64, ttl: i64) -> Result<bool, Failure> {
        let request = pb::LeaseGrantRequest { id, ttl };
        let granted = self.target.call(async |channel| {
            unless(ApiError::LeaseExists, lease_client(channel).lease_grant(request).await)
        });
        Ok(granted.await?.is_some())
    }

    async fn revoke(&self, id: i64) -> Result<(), Failure> {
        let request = pb::LeaseRevokeRequest { id };
        let revoked = self.target.call(async |channel| {
            unless(ApiError::LeaseNotFound, lease_client(channel).lease_revoke(request).await)
        });
        revoked.await.map(drop)
    }
}

/// Renews each lease of the target after a quarter of its TTL.
pub(super) async fn renew_leases(target: &Side, holds_lock: &Cell<bool>) -> Infallible {
    let mut renewed = BTreeMap::new();
    loop {
        // A lease that expires after a failure shows as a foreign write.
        let _ = renew_due(target, holds_lock, &mut renewed).await;
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Renews the leases that are due. `renewed` holds the time of each lease's next renewal.
async fn renew_due(
    target: &Side,
    holds_lock: &Cell<bool>,
    renewed: &mut BTreeMap<i64, Instant>,
) -> Result<(), Failure> {
    /// The most renewals on one stream, so that they take much less than `--timeout`.
    const RENEWALS_MAX: usize = 256;
    let (mut ids, now) = (target.lease_ids().await?, Instant::now());
    renewed.retain(|id, next| now < *next && ids.remove(id));
    ids.retain(|id| *id != LOCK || holds_lock.get());
    let due: Vec<_> = ids.into_iter().map(|id| pb::LeaseKeepAliveRequest { id }).collect();
    for requests in due.chunks(RENEWALS_MAX).map(Vec::from) {
        let next = target.call(async |channel| {
            let requests = stream::iter(requests.clone());
            let mut responses =
                lease_client(channel).lease_keep_alive(requests).await?.into_inner();
            let mut next = Vec::new();
            while let Some(lease) = responses.message().await? {
                next.push((lease.id, now + Duration::from_secs(lease.ttl.unsigned_abs() / 4)));
            }
            Ok(next)
        });
        renewed.extend(next.await?);
    }
    Ok(())
}

/// `None` if the side has not reached the revision.
async fn first_change(side: &Side, revision: i64) -> Result<Option<Change>, Failure> {
    if side.revision().await? < revision {
        return Ok(None);
    }
    let batch = Feed::after(revision - 1).next(side, Instant::now() + side.options.timeout).await?;
    Ok(batch.into_iter().flat_map(|revision| revision.changes).next())
}

/// The transaction that makes revision `number`.
fn transaction(number: i64, changes: &[Change]) -> pb::TxnRequest {
    // etcd accepts the deletion of a key that the transaction has put only in a later sibling.
    let (mut success, mut group, mut keys) = (Vec::new(), Vec::new(), BTreeSet::new());
    for change in changes {
        if group.len() == OPERATIONS_MAX || keys.contains(&change.key) {
            success.push(nested(std::mem::take(&mut group)));
            keys.clear();
        }
        keys.insert(&change.key);
        group.push(operation(change.clone()));
    }
    success.push(nested(group));
    while success.len() > OPERATIONS_MAX {
        success = success.chunks(OPERATIONS_MAX).map(|group| nested(group.to_vec())).collect();
    }
    // A timed-out attempt may still arrive, and must not apply twice.
    let guard = changes.iter().rfind(|change| change.kind() != Kind::Delete).or(changes.last());
    let compare = guard.map(|change| pb::Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key: change.key.clone(),
        target_union: Some(TargetUnion::ModRevision(number)),
        ..pb::Compare::default()
    });
    pb::TxnRequest { compare: Vec::from_iter(compare), success, failure: Vec::new() }
}

fn nested(success: Vec<pb::RequestOp>) -> pb::RequestOp {
    let txn = pb::TxnRequest { success, ..pb::TxnRequest::default() };
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

fn operation(change: Change) -> pb::RequestOp {
    let kind = change.kind();
    let Change { key, range_end, value, lease, .. } = change;
    let request = match kind {
        Kind::Delete => {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
        }
        Kind::Put | Kind::PutSameValue => {
            let ignore_value = kind == Kind::PutSameValue;
            Request::RequestPut(pb::PutRequest {
                key,
                value,
                lease,
                ignore_value,
                ..Default::default()
            })
        }
        Kind::Revoke => unreachable!("the end of a lease is a revision of its own"),
    };
    pb::RequestOp { request: Some(request) }
}
