//! Proposes the writes of a transaction, and runs it again if another write came first.
//!
//! For example, the sessions `s1` and `s2` try to lock the key `a` at once, on different members:
//!
//! ```text
//! 1. Both transactions read kv/a at mod revision 7, and find it unlocked.
//! 2. Both members propose "if mod(kv/a) = 7, then write the lock".
//! 3. The command of s1 is applied first, at revision 8. The comparison of s2 fails.
//! 4. The transaction of s2 runs again, finds the holder s1, and answers false.
//! ```
//!
//! The first run needs no read barrier, even on a follower that lags, because the store checks the
//! reads when it applies the command. A run that writes nothing, such as a failed `cas`, proposes
//! no command that could be checked. Such a run is repeated after a read barrier, unless the
//! member's state is already known to be current, as in step 4.

use std::time::Duration;

use jangada_kv::auth::{AuthInfo, ROOT_USER};
use jangada_kv::{Command, CommandResponse, KvError, LeaseCommand, Reply};
use jangada_listen::{Resource, ResponseMemory};
use jangada_ops::RequestError;
use jangada_store::{MemberApi, quota};

use super::audit::Audited;
use super::{Caller, Consistency, Member, Work, work};
use crate::error::{Error, Result};
use crate::storage::{Plan, Transaction};

/// For how long a write is retried after conflicts, and also how long a proposal waits for room in
/// the leader's queue. It equals the default timeout of the member's requests.
const WRITE_TIMEOUT: Duration = Duration::from_secs(7);

/// The overhead, in bytes, that each comparison and each operation of a command is charged in the
/// limiter, in addition to the command's cost.
const OPERATION_BYTES: usize = 256;

impl<B: MemberApi> Member<B> {
    /// Runs a transaction linearizably. Returns its result with the revision of its writes, or with
    /// the revision that it has read if it writes nothing.
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
    ) -> Result<(T, i64)> {
        self.write_keeping_memory(caller, work)
            .await
            .map(|(result, revision, _)| (result, revision))
    }

    /// Runs `change` as a transaction, and again for as long as it leaves a removal
    /// [unfinished](Transaction::is_unfinished).
    pub(crate) async fn write_in_steps(
        &self,
        caller: &Caller,
        change: impl Fn(&mut Transaction<'_>) -> Result<()> + Send + Sync + 'static,
    ) -> Result<()> {
        let step = work(move |txn| change(txn).map(|()| txn.is_unfinished()));
        while self.write(caller, &step).await?.0 {}
        Ok(())
    }

    /// As [`Member::write`], but also returns the transaction's memory, for a result that is large.
    pub(crate) async fn write_keeping_memory<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: &Work<T>,
    ) -> Result<(T, i64, Option<ResponseMemory>)> {
        let deadline = self.api.now() + WRITE_TIMEOUT;
        // The ID and TTL of each lease that was granted for an earlier run, so that a retry can
        // reuse it. Leases that stay unused simply expire.
        let mut leases = Vec::new();
        // Whether this member has applied all writes that were acknowledged before this request.
        let mut is_current = false;
        loop {
            let (result, mut plan) = self.run(caller, work).await;
            let memory = plan.memory.take();
            match result {
                Ok(result) if plan.has_writes() => {
                    if let Some(revision) = self.commit(caller, plan, &mut leases).await? {
                        return Ok((result, revision, memory));
                    }
                    self.metrics.conflicts.increment();
                    if deadline < self.api.now() {
                        return Err(RequestError::Busy.into());
                    }
                }
                result if is_current => {
                    return result.map(|result| (result, plan.revision, memory));
                }
                _ => self.catch_up(Consistency::Linearizable).await?,
            }
            // A refused proposal is as good as a read barrier here: this member has applied the
            // proposal, and so every write before it.
            is_current = true;
        }
    }

    /// Grants the leases that `plan` needs, and proposes its writes. Returns their revision, or
    /// `None` if the transaction must run again. `leases` keeps the granted leases from one run to
    /// the next.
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
            // A lease has expired since it was granted, so the next run needs new ones.
            Ok(Reply { result: Err(KvError::LeaseNotFound), .. }) => {
                leases.clear();
                Ok(None)
            }
            Ok(Reply { result: Err(error @ KvError::PrefixFull(id)), .. }) => {
                let description = self.api.store().read().describe_full_prefix(id);
                let description = description.unwrap_or_else(|| error.to_string());
                Err(Error::Refused(http::StatusCode::INSUFFICIENT_STORAGE, description))
            }
            Ok(Reply { result: Err(error), .. }) => retry_if_auth_changed(error),
            Err(error) => Err(error),
        };
        audited.end(&revision);
        if let Ok(Some(_)) = revision {
            self.revoke(plan);
        }
        revision
    }

    /// Grants a lease of at least `ttl` seconds. Returns its ID, or `None` if the transaction must
    /// run again.
    async fn grant(&self, caller: &Caller, plan: &Plan, ttl: i64) -> Result<Option<i64>> {
        let id = self.api.new_lease_id();
        let ttl = ttl.max(self.api.lease_ttl_min());
        let grant = Command::Lease(LeaseCommand::Grant { id, ttl });
        match self.propose(caller, plan, grant, 1).await?.result {
            Ok(_) => Ok(Some(id)),
            Err(KvError::LeaseExists) => Ok(None),
            Err(error) => retry_if_auth_changed(error),
        }
    }

    /// Revokes the leases whose keys `plan` has deleted or replaced. Otherwise each lease would
    /// stay for its TTL, which can be days. The result does not matter to the client, so a
    /// background task does this.
    fn revoke(&self, Plan { unused_leases, auth_version, .. }: Plan) {
        if unused_leases.is_empty() {
            return;
        }
        let api = self.api.clone();
        (self.spawn)(Box::pin(async move {
            for id in &unused_leases {
                let revoke = Command::Lease(LeaseCommand::Revoke { id: *id });
                drop(api.propose(as_root(auth_version, revoke)).await);
            }
        }));
    }

    /// Proposes a command, after checking the store's quota and reserving room in the limiter.
    /// `operations` is the number of comparisons and operations in the command.
    async fn propose(
        &self,
        caller: &Caller,
        plan: &Plan,
        mut command: Command,
        operations: usize,
    ) -> Result<Reply> {
        let cost = jangada_kv::cost(&command);
        if plan.uses_reserve && Box::pin(self.take_reserve(caller, plan, &command)).await? {
            command = Command::Reserved(command.into());
        } else if quota::is_exceeded(&self.api, cost) {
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
                    () = self.api.pause(WRITE_TIMEOUT) => return Err(RequestError::Busy.into()),
                }
            }
        };
        Ok(self.api.propose(as_root(plan.auth_version, command)).await?)
    }
}

/// Makes `command` run as root, if authentication is enabled.
///
/// A transaction also writes keys that no role covers, such as the indexes, so the command cannot
/// run as the user. The transaction has checked the user's roles itself, and the command carries
/// the auth revision of that check. The store refuses the command if roles have changed since.
fn as_root(auth_version: u64, command: Command) -> Command {
    match auth_version {
        0 => command,
        revision => {
            Command::Authenticated(AuthInfo { user: ROOT_USER.into(), revision }, command.into())
        }
    }
}

/// Returns `Ok(None)`, which asks for another run, if the store has refused a command because roles
/// have changed or authentication was enabled meanwhile. Returns any other error as it is.
fn retry_if_auth_changed(error: KvError) -> Result<Option<i64>> {
    match error {
        KvError::AuthOldRevision | KvError::UserEmpty => Ok(None),
        error => Err(Error::Store(error)),
    }
}
