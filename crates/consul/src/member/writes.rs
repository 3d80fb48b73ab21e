//! Proposes what a transaction has written, and runs it again if another write came first.
//!
//! The first run needs no read barrier, even on a follower that lags: if it writes, the store
//! checks its reads when it applies the command. Only a run that writes nothing, such as a failed
//! `cas`, must be repeated on a state that is known to be current.

use std::time::Duration;

use jangada_kv::auth::{AuthInfo, ROOT_USER};
use jangada_kv::{Command, CommandResponse, KvError, LeaseCommand, Reply};
use jangada_listen::Resource;
use jangada_ops::RequestError;
use jangada_store::{MemberApi, quota};

use super::audit::Audited;
use super::{Caller, Consistency, Member, Work};
use crate::error::{Error, Result};
use crate::storage::Plan;

/// For how long a write runs again after conflicts, and how long it waits for room in the leader's
/// queue. It is the default timeout of the member's requests.
const PATIENCE: Duration = Duration::from_secs(7);

/// For how many bytes of the leader's queue a comparison or a deletion counts.
const OPERATION_BYTES: usize = 256;

impl<B: MemberApi> Member<B> {
    /// Runs a transaction linearizably. Returns its result, and the revision of its writes.
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
    ) -> Result<(T, i64)> {
        let deadline = self.api.now() + PATIENCE;
        // The leases that earlier runs have granted, with their TTLs. Unused ones simply expire.
        let mut leases = Vec::new();
        let mut is_current = false;
        loop {
            let (result, plan) = self.run(caller, work).await;
            match result {
                Ok(result) if plan.has_writes() => {
                    if let Some(revision) = self.commit(caller, plan, &mut leases).await? {
                        return Ok((result, revision));
                    }
                    self.metrics.conflicts.increment();
                    if deadline < self.api.now() {
                        return Err(RequestError::Busy.into());
                    }
                }
                result if is_current => return result.map(|result| (result, plan.revision)),
                _ => self.catch_up(Consistency::Linearizable).await?,
            }
            // A refused proposal shows that as well as a barrier does: this member has applied it.
            is_current = true;
        }
    }

    /// Returns the revision of the writes; `None` if the transaction must run again.
    async fn commit(
        &self,
        caller: &Caller,
        plan: Plan,
        leases: &mut Vec<(i64, i64)>,
    ) -> Result<Option<i64>> {
        let mut ids = Vec::new();
        for (at, ttl) in plan.new_leases().into_iter().enumerate() {
            if leases.get(at).is_none_or(|(_, granted)| *granted != ttl) {
                let Some(id) = Box::pin(self.grant(caller, &plan, ttl)).await? else {
                    return Ok(None);
                };
                leases.truncate(at);
                leases.push((id, ttl));
            }
            ids.push(leases[at].0);
        }
        let request = plan.request(&ids);
        let operations = request.compare.len() + request.success.len();
        let audited = Audited::begin(self.audit_log.as_ref(), caller, &plan)?;
        let reply = self.propose(caller, &plan, Command::Txn(request), operations).await;
        let revision = match reply {
            Ok(Reply { revision, result: Ok(CommandResponse::Txn(response)) }) => {
                Ok(response.succeeded.then_some(revision))
            }
            Ok(Reply { result: Ok(other), .. }) => panic!("a transaction is answered by {other:?}"),
            Ok(Reply { result: Err(KvError::LeaseNotFound), .. }) => {
                leases.clear();
                Ok(None)
            }
            Ok(Reply { result: Err(error), .. }) => unless_outdated(error),
            Err(error) => Err(error),
        };
        audited.end(&revision);
        if let Ok(Some(_)) = revision {
            self.revoke(plan);
        }
        revision
    }

    /// Returns the ID of a new lease; `None` if the transaction must run again.
    async fn grant(&self, caller: &Caller, plan: &Plan, ttl: i64) -> Result<Option<i64>> {
        let (id, ttl) = (self.api.new_lease_id(), ttl.max(self.api.lease_ttl_min()));
        let grant = Command::Lease(LeaseCommand::Grant { id, ttl });
        match self.propose(caller, plan, grant, 1).await?.result {
            Ok(_) => Ok(Some(id)),
            Err(KvError::LeaseExists) => Ok(None),
            Err(error) => unless_outdated(error),
        }
    }

    /// Ends the leases that have lost their keys, or each would stay for its TTL, which can be
    /// days. Nothing depends on it, so nobody waits.
    fn revoke(&self, plan: Plan) {
        if plan.unused_leases.is_empty() {
            return;
        }
        let api = self.api.clone();
        (self.spawn)(Box::pin(async move {
            for id in &plan.unused_leases {
                let revoke = Command::Lease(LeaseCommand::Revoke { id: *id });
                drop(api.propose(as_root(&plan, revoke)).await);
            }
        }));
    }

    /// Proposes a command of so many operations, within the quota and the limiter.
    async fn propose(
        &self,
        caller: &Caller,
        plan: &Plan,
        command: Command,
        operations: usize,
    ) -> Result<Reply> {
        let cost = jangada_kv::cost(&command);
        if quota::is_exceeded(&self.api, cost) {
            Box::pin(quota::enforce(&self.api, cost)).await??;
        }
        let bytes = cost as usize + operations * OPERATION_BYTES;
        let _room = match caller.share.try_reserve(Resource::Writes, bytes) {
            Some(room) => room,
            None => {
                let granted = Box::pin(caller.share.reserve(Resource::Writes, bytes));
                tokio::select! {
                    biased;
                    room = granted => room,
                    () = self.api.pause(PATIENCE) => return Err(RequestError::Busy.into()),
                }
            }
        };
        Ok(self.api.propose(as_root(plan, command)).await?)
    }
}

/// The transaction has checked its user's roles, and also writes keys that no role covers, such as
/// the indexes. So the command is root's, but only for as long as those roles have not changed.
fn as_root(plan: &Plan, command: Command) -> Command {
    match plan.auth_version {
        0 => command,
        revision => {
            Command::Authenticated(AuthInfo { user: ROOT_USER.into(), revision }, command.into())
        }
    }
}

/// `None` if the command was refused because roles have changed, or authentication was enabled.
fn unless_outdated(error: KvError) -> Result<Option<i64>> {
    match error {
        KvError::AuthOldRevision | KvError::UserEmpty => Ok(None),
        error => Err(Error::Store(error)),
    }
}
