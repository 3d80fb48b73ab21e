//! Carries out membership changes, with the checks of [`crate::membership`].

use std::time::Duration;

use bytes::Bytes;
use jangada::NodeId;
use jangada::raw::ChangeError;
use jangada_net::ConfigurationTag;
use jangada_raft::{Configuration, MemberChange};

use super::{Inner, LocalMember, LocalMemberOptions};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::errors::{MembershipError, RequestError};
use crate::membership::{self, Change, Connection, Connectivity, Member, Rules};
use crate::runtime::Runtime;

/// The delay before a membership change is retried while another is in progress.
const CHANGE_RETRY: Duration = Duration::from_millis(50);

/// For how many election timeouts a promotion waits. The learner must complete a round of
/// replication within one, and the leader checks once in each.
const PROMOTION_TIMEOUTS: u32 = 3;

impl<A: Application, R: Runtime> LocalMember<A, R> {
    /// The leader's view of the connections. Without a leader, this member's own view lets the
    /// checks reject a change that could not be committed anyway.
    async fn connectivity(&self) -> Connectivity {
        let Inner { member, runtime, .. } = &*self.inner;
        let LocalMemberOptions { handle, member_id, election_timeout, .. } = member;
        if self.status().leader.is_some() {
            let response = handle.call_leader(Bytes::from_static(Connectivity::QUESTION));
            if let Some(Ok(bytes)) = runtime.within(*election_timeout, response).await
                && let Some(connectivity) = Connectivity::decode(&bytes)
            {
                return connectivity;
            }
        }
        handle.with_status(|status| Connectivity::of(*member_id, status))
    }

    pub(super) fn members_by(&self, connectivity: &Connectivity) -> Vec<Member> {
        let (membership, published) = (self.handle().membership(), self.application().published());
        membership::members_of(membership.configuration(), &published, |id| connectivity.to(id))
    }

    /// Makes a membership change, and recomputes it whenever another change has come first.
    pub(super) async fn change(
        &self,
        change: &Change,
        rules: Rules,
    ) -> Result<(), MembershipError> {
        let Inner { member, changing, .. } = &*self.inner;
        let _permit = changing.lock().await;
        loop {
            match self.change_once(change, rules).await {
                Ok(()) => break,
                Err(AttemptError::Retry) => self.pause(CHANGE_RETRY).await,
                Err(AttemptError::Failed(error)) => return Err(error),
            }
        }
        if let Change::Remove { id } = change
            && *id != member.member_id
        {
            let (command, version) = self.application().unpublish_command(*id);
            let _ = self.propose_and_wait(command, version).await;
        }
        Ok(())
    }

    /// Checks a change and attempts it once. The checks run again after the read barrier, which may
    /// take seconds in which members change or fail.
    async fn change_once(&self, change: &Change, rules: Rules) -> Result<(), AttemptError> {
        let Inner { member, .. } = &*self.inner;
        let check = |connectivity: &Connectivity| {
            let members = self.members_by(connectivity);
            membership::check(change, member.member_id, &members, rules)
                .inspect_err(|error| log_refusal(*error, &members))
        };
        check(&self.connectivity().await)?;
        self.read_barrier().await.map_err(MembershipError::from)?;
        let connectivity = self.connectivity().await;
        if self.status().leader.is_none() {
            return Err(AttemptError::Retry);
        }
        check(&connectivity)?;
        let before = member.handle.membership().configuration().clone();
        let steps = membership::steps(&before, change)?;
        if rules.strict && !membership::keeps_quorum(&before, &steps, &connectivity) {
            log_refusal(MembershipError::Unhealthy, &self.members_by(&connectivity));
            return Err(MembershipError::Unhealthy.into());
        }
        if let Change::Promote { id } = change {
            return self.promote(&before, steps, *id).await;
        }
        self.take_steps(&before, steps).await?;
        Ok(())
    }

    /// Makes the steps of a change, each based on the previous one's result. The first step is not
    /// retried, because its checks do not stay valid for long.
    async fn take_steps(
        &self,
        before: &Configuration,
        steps: Vec<MemberChange>,
    ) -> Result<Configuration, AttemptError> {
        let mut reached = before.clone();
        for (place, step) in steps.into_iter().enumerate() {
            let taken = match place {
                0 => self.propose_step(&reached, step).await,
                _ => self.take_step(&reached, step).await,
            };
            match taken {
                Ok(configuration) => reached = configuration,
                // Another change has built on the first step, which makes the second redundant.
                Err(ChangeError::Conflict) if place > 0 => break,
                Err(error) => return Err(AttemptError::of(error)),
            }
        }
        Ok(reached)
    }

    /// Makes one step, and retries while another change or a leadership transfer is in progress.
    async fn take_step(
        &self,
        before: &Configuration,
        step: MemberChange,
    ) -> Result<Configuration, ChangeError> {
        loop {
            match self.propose_step(before, step.clone()).await {
                Err(
                    ChangeError::InProgress | ChangeError::TransferInProgress | ChangeError::Busy,
                ) => {
                    self.pause(CHANGE_RETRY).await;
                }
                taken => return taken,
            }
        }
    }

    async fn propose_step(
        &self,
        before: &Configuration,
        step: MemberChange,
    ) -> Result<Configuration, ChangeError> {
        self.handle().change_members_if_match(ConfigurationTag::of(before), step).await
    }

    /// Promotes a learner. If it does not catch up in time the promotion is withdrawn, so that it
    /// does not take effect after the client was told of a failure.
    async fn promote(
        &self,
        before: &Configuration,
        steps: Vec<MemberChange>,
        id: u64,
    ) -> Result<(), AttemptError> {
        let Inner { member, runtime, .. } = &*self.inner;
        if !self.application().published().iter().any(|published| published.id == id) {
            return Err(MembershipError::LearnerNotReady.into()); // the learner has not started
        }
        let waits = self.take_steps(before, steps).await?;
        let votes = || member.handle.membership().configuration().voters.contains(&NodeId(id));
        let mut watch = member.handle.watch_membership();
        let promoted = async {
            while !votes() {
                if watch.changed().await.is_none() {
                    // The member stops, and the request's timeout ends the wait.
                    std::future::pending::<()>().await;
                }
            }
        };
        let timeout = member.election_timeout * PROMOTION_TIMEOUTS;
        if runtime.within(timeout, promoted).await.is_some() {
            return Ok(());
        }
        let mut reached = waits;
        // Withdraws the promotion, even if other changes were made meanwhile.
        while let Some(back) = membership::without_promotion(&reached, id) {
            match self.take_step(&reached, back).await {
                Ok(_) => break,
                Err(ChangeError::Conflict) => {
                    self.pause(CHANGE_RETRY).await;
                    reached = member.handle.membership().configuration().clone();
                }
                Err(error) => return Err(AttemptError::of(error)),
            }
        }
        if votes() { Ok(()) } else { Err(MembershipError::LearnerNotReady.into()) }
    }
}

/// Logs which members made a change unhealthy. The error does not name them, because clients may
/// compare its text with a fixed one.
fn log_refusal(error: MembershipError, members: &[Member]) {
    let with = |connection: Connection| {
        let found = members.iter().filter(|member| member.connection == connection);
        found.map(|member| format!("{:x}", member.id)).collect::<Vec<_>>().join(", ")
    };
    if error == MembershipError::Unhealthy {
        let (unreachable, just_connected) = (with(Connection::None), with(Connection::Fresh));
        tracing::warn!(
            unreachable,
            just_connected,
            "refused a membership change: unhealthy cluster"
        );
    }
}

/// Why an attempt at a membership change did not take effect.
enum AttemptError {
    /// The configuration is changing, so the change must be recomputed.
    Retry,
    Failed(MembershipError),
}

impl AttemptError {
    fn of(error: ChangeError) -> AttemptError {
        AttemptError::Failed(match error {
            ChangeError::Conflict
            | ChangeError::InProgress
            | ChangeError::TransferInProgress
            | ChangeError::Busy => return AttemptError::Retry,
            ChangeError::NoLeader => RequestError::NoLeader.into(),
            ChangeError::InvalidMembership => MembershipError::BadUrls,
            ChangeError::RemovedBefore => MembershipError::MemberNotFound,
            // A recovering member counts as not started.
            ChangeError::Recovering => MembershipError::NotEnoughStarted,
            ChangeError::Stopped => RequestError::Stopped.into(),
            _ => RequestError::InDoubt.into(),
        })
    }
}

impl From<MembershipError> for AttemptError {
    fn from(error: MembershipError) -> AttemptError {
        AttemptError::Failed(error)
    }
}

#[cfg(test)]
#[path = "changes_tests.rs"]
mod tests;
