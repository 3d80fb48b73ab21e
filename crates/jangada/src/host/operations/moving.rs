//! Moves a group to other hosts.
//!
//! One request names all future voters. The leader adds the new ones as learners, waits until they
//! have caught up, and passes through a joint configuration (thesis §4.2.1, §4.3). A new leader
//! carries on from the log, so once a configuration names the goal, the move needs no caller.
//!
//! The leader would wait for ever for a new member whose host has failed, and the group could not
//! split meanwhile. So the operation watches the new hosts, and *withdraws* the change if one
//! fails: it makes the former hosts its goal.

use std::task::{Poll, ready};

use jangada_net::ConfigurationTag;
use jangada_raft::{CatchUp, Configuration, Index, MemberChange, NodeId, RoleKind};

use super::hosts::{Obstacle, PATIENCE_US, is_majority_up};
use super::observer::{Observer, slow_wait_us};
use super::{GroupError, GroupOperation, HostProblem, Outcome, take_answer};
use crate::handle::admin::ResponseFuture;
use crate::host::goal::GoalContext;
use crate::machine::applied_state::{Membership, members_of};
use crate::member::{ChangeError, GroupId, Status, host_of, member_id};

/// The pause before a refused request is repeated: about the time that a step of a change takes.
const PAUSE_US: u64 = 20_000;

/// How long new members may take to catch up. A host receives two snapshots at a time, so a move
/// may wait behind many others. At the default rate, a host receives 350 GiB in this hour.
const CATCH_UP_US_MAX: u64 = 3_600_000_000;

/// How far the generations rise after a group was forced. The lost members may have added others
/// of which the survivor never heard, and a host takes no member of a generation that it has had.
const FORCED_GENERATIONS: u32 = 1 << 16;

/// The operation `set_hosts`.
pub(super) struct Move {
    observer: Observer,
    /// The hosts that are to vote, ordered by ID.
    wanted: Vec<NodeId>,
    /// The hosts that voted when the operation began.
    former: Option<Vec<NodeId>>,
    withdrawal: Option<Withdrawal>,
    request: Option<ResponseFuture<Result<Configuration, ChangeError>>>,
    /// Why the leader has refused the last request, and when.
    refusal: Option<(ChangeError, u64)>,
    /// Whether a committed configuration has named `wanted`, as its voters or its future voters.
    is_accepted: bool,
    /// Whether a request has taken effect, or may have.
    has_changed: bool,
    /// The last change of the group that this operation has seen, and when it saw that.
    progress: Option<(Index, u64)>,
    unfit_host: Obstacle,
    silent_member: Obstacle,
    no_quorum: Obstacle,
}

/// A change that is being taken back.
struct Withdrawal {
    hosts: Vec<NodeId>,
    error: GroupError,
}

impl GroupOperation for Move {
    type Output = ();

    fn group(&self) -> GroupId {
        self.observer.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        let requested = self.withdrawal.as_ref().map_or(&self.wanted, |it| &it.hosts);
        let is_leaving = !requested.contains(&context.shared().host_id());
        Poll::Ready(match ready!(self.advance(context)) {
            Ok(()) => self.withdrawal.take().map_or(Ok(()), |withdrawal| Err(withdrawal.error)),
            // A peer may report the removal before the last steps have arrived here. A member is
            // removed only by the end of a move: of this one, or of a concurrent one, which leaves
            // the group just as if it had followed this one.
            Err(GroupError::NotHere(_)) if is_leaving && self.is_begun() => Ok(()),
            Err(error @ (GroupError::Replaced(_) | GroupError::Deleted(_))) => Err(error),
            Err(_) if self.is_begun() => {
                Err(GroupError::InDoubt { group: self.group(), new_group: None })
            }
            Err(error) => Err(error),
        })
    }
}

impl Move {
    pub(super) fn new(observer: Observer, wanted: Vec<NodeId>) -> Move {
        Move {
            observer,
            wanted,
            former: None,
            withdrawal: None,
            request: None,
            refusal: None,
            is_accepted: false,
            has_changed: false,
            progress: None,
            unfit_host: Obstacle::default(),
            silent_member: Obstacle::default(),
            no_quorum: Obstacle::default(),
        }
    }

    /// Whether the group may differ from what it was, because of this operation.
    pub(super) fn is_begun(&self) -> bool {
        self.has_changed || self.request.is_some()
    }

    /// Compares the applied configuration with the goal, and takes the next step.
    fn advance(&mut self, context: &GoalContext<'_>) -> Outcome<()> {
        let status = ready!(self.observer.status(context))?;
        ready!(self.observer.catch_up(context))?;
        let (group, now_us) = (self.group(), context.now_us());
        let current = status.applied_state.membership.configuration();
        self.former.get_or_insert_with(|| hosts_of(&current.voters));
        self.note_answer(now_us);

        // The new members may have caught up after all, before the withdrawal reached the leader.
        let voters = hosts_of(&current.voters);
        if let Some(withdrawal) = self.withdrawal.take_if(|withdrawal| withdrawal.hosts == voters) {
            self.wanted = withdrawal.hosts;
        }
        let is_catching_up = !current.pending_voters.is_empty();
        let target = if is_catching_up { hosts_of(&current.pending_voters) } else { voters };
        let is_withdrawing = self.withdrawal.as_ref().is_some_and(|it| it.hosts == target);
        let waited_us = self.waited_us(&status, now_us);

        if target == self.wanted {
            (self.is_accepted, self.has_changed, self.request) = (true, true, None);
            if !current.is_joint() && !is_catching_up {
                return Poll::Ready(Ok(()));
            }
            if !current.is_joint() {
                return self.watch_joining(context, &status, waited_us);
            }
        } else if self.is_accepted || (self.withdrawal.is_some() && !is_withdrawing) {
            return Poll::Ready(Err(GroupError::Replaced(group)));
        }
        if waited_us >= slow_wait_us(context) {
            let is_splitting = status.applied_state.pending_split().is_some();
            let error =
                if is_splitting { GroupError::Splitting } else { GroupError::ChangingHosts };
            return Poll::Ready(Err(error(group)));
        }
        if self.is_accepted || !self.may_request(&status, now_us) {
            return Poll::Pending;
        }
        self.request_change(context, &status.applied_state.membership)
    }

    /// How long the group has not changed.
    fn waited_us(&mut self, status: &Status, now_us: u64) -> u64 {
        let changed_at = status.applied_state.changed_at();
        self.progress.take_if(|(seen, _)| *seen != changed_at);
        now_us - self.progress.get_or_insert((changed_at, now_us)).1
    }

    fn note_answer(&mut self, now_us: u64) {
        match take_answer(&mut self.request) {
            None => {}
            Some(Ok(_)) => (self.is_accepted, self.has_changed) = (true, true),
            Some(Err(error)) => {
                self.has_changed |= matches!(error, ChangeError::InDoubt | ChangeError::Stopped);
                self.refusal = Some((error, now_us));
            }
        }
    }

    /// Whether the leader can be expected to accept a request now. It must have applied its no-op,
    /// and the group must be between changes.
    fn may_request(&self, status: &Status, now_us: u64) -> bool {
        let applied = &status.applied_state;
        let current = applied.membership.configuration();
        self.request.is_none()
            && self.refusal.is_none_or(|(_, refused_us)| now_us - refused_us >= PAUSE_US)
            && status.soft_state.leader.is_some()
            && applied.applied.term == status.soft_state.term
            && applied.pending_split().is_none()
            && !current.is_joint()
            && *status.configuration == *current
    }

    /// Asks the leader for the change, unless the hosts are unfit.
    fn request_change(
        &mut self,
        context: &GoalContext<'_>,
        membership: &Membership,
    ) -> Outcome<()> {
        let (rows, now_us) = (context.shared().hosts(), context.now_us());
        let voters = hosts_of(&membership.configuration().voters);
        let mut new = self.wanted.clone();
        new.retain(|host| !voters.contains(host));
        let checked = ready!(self.unfit_host.check_hosts(&rows, &new, now_us));
        checked.map_err(|(host, problem)| GroupError::Host { host, problem })?;

        // A configuration is in force once it is appended, so one without a running majority could
        // not be undone.
        let would_stall = self.wanted != voters && !is_majority_up(&rows, &self.wanted);
        let is_recovering = matches!(self.refusal, Some((ChangeError::Recovering, _)));
        if self.no_quorum.lasts(would_stall || is_recovering, now_us, PATIENCE_US) {
            return Poll::Ready(Err(GroupError::NoQuorum(self.group())));
        }
        if !would_stall {
            let tag = ConfigurationTag::of(membership.configuration());
            let change = plan(membership, &self.wanted);
            self.request = context.handle().map(|handle| handle.change_members(tag, change));
        }
        Poll::Pending
    }

    /// Waits for the new members to catch up, and begins the withdrawal if one of them cannot.
    fn watch_joining(
        &mut self,
        context: &GoalContext<'_>,
        status: &Status,
        waited_us: u64,
    ) -> Outcome<()> {
        let (rows, now_us) = (context.shared().hosts(), context.now_us());
        let current = status.applied_state.membership.configuration();
        let mut joining = current.pending_voters.clone();
        joining.retain(|member| !current.voters.contains(member));

        // Only the leader knows which members respond. One whose state machine has failed does not.
        let leads = status.soft_state.role == RoleKind::Leader;
        let silent = joining.iter().find(|member| leads && !status.connected.contains_key(member));
        let is_stuck = self.silent_member.lasts(silent.is_some(), now_us, slow_wait_us(context))
            || waited_us >= CATCH_UP_US_MAX;
        let checked = self.unfit_host.check_hosts(&rows, &hosts_of(&joining), now_us);
        let (host, problem) = match (checked, silent.or(joining.first())) {
            (Poll::Ready(Err(unfit)), _) => unfit,
            (_, Some(member)) if is_stuck => (host_of(*member), HostProblem::Stuck),
            _ => return Poll::Pending,
        };

        // The leader may have promoted some of the new members. They stay if the group needs them.
        let voters = hosts_of(&current.voters);
        let former = self.former.take().filter(|former| {
            former.iter().all(|host| voters.contains(host)) && is_majority_up(&rows, former)
        });
        let hosts = std::mem::replace(&mut self.wanted, former.unwrap_or(voters));
        let error = GroupError::Withdrawn { group: self.group(), host, problem };
        self.withdrawal = Some(Withdrawal { hosts, error });
        (self.is_accepted, self.progress) = (false, None);
        Poll::Pending
    }
}

/// The hosts of these members, ordered by ID.
pub(super) fn hosts_of(members: &[NodeId]) -> Vec<NodeId> {
    let mut hosts: Vec<NodeId> = members.iter().copied().map(host_of).collect();
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// The request for voters on `hosts`. A host keeps its member, even one that is still catching up
/// for an earlier request, and any other host gets a member of a new generation.
fn plan(membership: &Membership, hosts: &[NodeId]) -> MemberChange {
    let current = membership.configuration();
    let step = if current.forced { FORCED_GENERATIONS } else { 1 };
    let generation = membership.generation_max().saturating_add(step);
    let member_on = |host: &NodeId| {
        let present = members_of(current).find(|member| host_of(*member) == *host);
        present.unwrap_or_else(|| member_id(generation, *host))
    };
    let mut voters: Vec<NodeId> = hosts.iter().map(member_on).collect();
    voters.sort_unstable();
    MemberChange { voters, catch_up: CatchUp::First, ..MemberChange::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_keeps_joining_members_and_gives_a_returning_host_a_new_generation() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let (founder, removed, joining) =
            (member_id(1, one), member_id(2, two), member_id(3, three));
        let first = Configuration { voters: vec![founder, removed], ..Configuration::default() };
        let membership = Membership::new(first).followed_by(Configuration {
            voters: vec![founder],
            learners: vec![joining],
            pending_voters: vec![founder, joining],
            ..Configuration::default()
        });
        let planned = plan(&membership, &[one, two, three]);
        assert_eq!(planned.voters, [founder, joining, member_id(4, two)]);
    }
}
