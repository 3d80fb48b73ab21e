//! Moves a group to other hosts.
//!
//! One request names all future voters. The leader adds the new members as learners, waits until
//! they have caught up, and passes through a joint configuration (thesis §4.2.1, §4.3). A new
//! leader continues from the configuration in its log, so once a configuration names the future
//! voters, the move completes even without this operation.
//!
//! For example, a move of the group G from the hosts 1, 2 and 3 to the hosts 1, 2 and 4 passes
//! through these configurations:
//!
//! ```text
//! voters              learners   pending voters
//! 1 2 3                                           the operation sends its request
//! 1 2 3               4          1 2 4            host 4 creates a member, which catches up
//! 1 2 3 and 1 2 4                                 the joint configuration
//! 1 2 4                                           done; host 3 removes its member
//! ```
//!
//! If host 4 failed while catching up, the leader would wait for it for ever, and G could not split
//! meanwhile. So the operation watches the new hosts, and *withdraws* the change if one of them
//! fails: it requests the former hosts 1, 2 and 3 again, and then reports `GroupError::Withdrawn`.

use std::task::{Poll, ready};

use jangada_net::{ConfigurationTag, Trouble};
use jangada_raft::{CatchUp, Configuration, Index, MemberChange, NodeId, RoleKind};

use super::hosts::{GRACE_PERIOD_US, ProblemTimer, is_majority_up};
use super::observer::{Observer, slow_wait_us};
use super::{GroupError, GroupOperation, HostProblem, Outcome, take_answer};
use crate::handle::admin::ResponseFuture;
use crate::host::goal::GoalContext;
use crate::host::shared::HostRow;
use crate::machine::applied_state::{AppliedState, Membership, members_of};
use crate::member::{ChangeError, GroupId, Status, host_of, member_id};

/// The pause before a refused request is repeated: about the time that a step of a change takes.
const PAUSE_US: u64 = 20_000;

/// How long new members may take to catch up. A host receives two snapshots at a time, so a move
/// may wait behind many others. At the default rate, a host receives 350 GiB in this hour.
const CATCH_UP_US_MAX: u64 = 3_600_000_000;

/// The amount by which the [generation](hosts_of) rises for members that join a *forced* group: one
/// in which an operator has made a survivor the only voter, after the loss of the majority. The
/// lost members may have added members of which the survivor never heard, and a host refuses a
/// generation that it has already had. So the new generation skips far past any that they can have
/// used.
const FORCED_GENERATIONS: u32 = 1 << 16;

/// The operation `set_hosts`.
pub(super) struct Move {
    observer: Observer,
    /// The hosts that are to vote, ordered by ID. During a withdrawal, these are the hosts to which
    /// the group returns.
    wanted: Vec<NodeId>,
    /// The hosts that voted when the operation began.
    former: Option<Vec<NodeId>>,
    /// Set while the operation is taking its change back.
    withdrawal: Option<Withdrawal>,
    /// The request to the leader whose answer has not arrived yet.
    request: Option<ResponseFuture<Result<Configuration, ChangeError>>>,
    /// Why the leader has refused the last request, and when.
    refusal: Option<(ChangeError, u64)>,
    /// Whether a committed configuration has named `wanted`, as its voters or its future voters.
    is_accepted: bool,
    /// Whether a request has taken effect, or may have.
    has_changed: bool,
    /// The index of the group's last change, and the time at which this operation first saw it.
    progress: Option<(Index, u64)>,
    /// Measures for how long a new host has been unable to take a member.
    unfit_host: ProblemTimer,
    /// Measures for how long a joining member has not responded to the leader.
    silent_member: ProblemTimer,
    /// Measures for how long the wanted hosts have lacked a running and intact majority.
    no_quorum: ProblemTimer,
}

/// A change that is being taken back.
struct Withdrawal {
    /// The hosts that the caller had asked for.
    hosts: Vec<NodeId>,
    /// The error that the caller receives once the change has been taken back.
    error: GroupError,
}

impl GroupOperation for Move {
    type Output = ();

    fn group(&self) -> GroupId {
        self.observer.group
    }

    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<()> {
        // The caller's hosts count even during a withdrawal, because the original move may still
        // complete first.
        let requested = match &self.withdrawal {
            Some(withdrawal) => &withdrawal.hosts,
            None => &self.wanted,
        };
        let is_leaving = !requested.contains(&context.shared().host_id());

        Poll::Ready(match ready!(self.advance(context)) {
            Ok(()) => match self.withdrawal.take() {
                // The goal that was reached is the withdrawal, so the caller's move has failed.
                Some(withdrawal) => Err(withdrawal.error),
                None => Ok(()),
            },
            // This host's member is meant to leave, and a peer may report its removal before the
            // move's last entries arrive here. Only the end of a move removes a member. If that was
            // a concurrent move, the group is in the same state as if that move had followed this
            // one, so the operation has succeeded either way.
            Err(GroupError::NotHere(_)) if is_leaving && self.is_begun() => Ok(()),
            // These two settle the outcome, whatever has become of our requests.
            Err(error @ (GroupError::Replaced(_) | GroupError::Deleted(_))) => Err(error),
            // The leader completes an accepted move without this operation, so the error must not
            // say that nothing was changed (operations invariant 3).
            Err(_) if self.is_begun() => Err(GroupError::InDoubt(self.group())),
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
            unfit_host: ProblemTimer::default(),
            silent_member: ProblemTimer::default(),
            no_quorum: ProblemTimer::default(),
        }
    }

    /// Whether this operation has changed the group, or may still change it.
    pub(super) fn is_begun(&self) -> bool {
        self.has_changed || self.request.is_some()
    }

    /// Compares the applied configuration with the goal, and takes the next step.
    fn advance(&mut self, context: &GoalContext<'_>) -> Outcome<()> {
        let status = ready!(self.observer.status(context))?;
        ready!(self.observer.catch_up(context))?;
        let group = self.group();
        let now_us = context.now_us();
        let current = status.applied_state.membership.configuration();
        self.former.get_or_insert_with(|| hosts_of(&current.voters));
        self.note_answer(now_us);

        // The new members may have caught up before the withdrawal reached the leader. The original
        // move has then succeeded, so the operation cancels the withdrawal.
        let voters = hosts_of(&current.voters);
        if let Some(withdrawal) = &mut self.withdrawal
            && withdrawal.hosts == voters
        {
            self.wanted = std::mem::take(&mut withdrawal.hosts);
            self.withdrawal = None;
        }

        // The target is where the group ends up if nobody requests anything more.
        let is_catching_up = !current.pending_voters.is_empty();
        let target = if is_catching_up { hosts_of(&current.pending_voters) } else { voters };
        let waited_us = self.waited_us(&status, now_us);

        if target == self.wanted {
            // No further request is needed, whoever has made the one that took effect.
            self.is_accepted = true;
            self.has_changed = true;
            self.request = None;
            if !current.is_joint() {
                if is_catching_up {
                    return self.watch_joining(context, &status, waited_us);
                }
                return Poll::Ready(Ok(()));
            }
        } else if self.is_replaced_by(&target) {
            return Poll::Ready(Err(GroupError::Replaced(group)));
        }

        // The group is stuck in a split or in a change of its configuration.
        if waited_us >= slow_wait_us(context) {
            let is_splitting = status.applied_state.pending_split().is_some();
            let error =
                if is_splitting { GroupError::Splitting } else { GroupError::ChangingHosts };
            return Poll::Ready(Err(error(group)));
        }

        // An accepted move gets here only in its joint configuration, which the leader ends without
        // any further request.
        if self.is_accepted || !self.may_request(&status, now_us) {
            return Poll::Pending;
        }
        self.request_change(context, &status.applied_state)
    }

    /// Whether a later move has taken the place of this one, given that the group heads for
    /// `target` and not for the wanted hosts. Another request would undo that later move.
    fn is_replaced_by(&self, target: &[NodeId]) -> bool {
        if self.is_accepted {
            return true;
        }
        match &self.withdrawal {
            // Until the withdrawal takes effect, the group heads for the hosts of our own move.
            Some(withdrawal) => withdrawal.hosts != target,
            // Our move has not taken effect yet, so it comes after the one that the group follows.
            None => false,
        }
    }

    /// Returns the time since this operation last saw the group's configuration change or the group
    /// split.
    fn waited_us(&mut self, status: &Status, now_us: u64) -> u64 {
        let changed_at = status.applied_state.changed_at();
        let since_us = match self.progress {
            Some((seen, since_us)) if seen == changed_at => since_us,
            _ => now_us,
        };
        self.progress = Some((changed_at, since_us));
        now_us - since_us
    }

    /// Records the leader's answer to the request, if the answer has arrived.
    fn note_answer(&mut self, now_us: u64) {
        match take_answer(&mut self.request) {
            None => {}
            Some(Ok(_)) => {
                self.is_accepted = true;
                self.has_changed = true;
            }
            Some(Err(error)) => {
                // After these two errors, the request may have reached the leader's log.
                self.has_changed |= matches!(error, ChangeError::InDoubt | ChangeError::Stopped);
                self.refusal = Some((error, now_us));
            }
        }
    }

    /// Whether the leader can be expected to accept a request now. The leader's no-op entry must be
    /// applied, no split or change of configuration may be in flight, and the pause after a refusal
    /// must be over.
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

    /// Asks the leader for the change, provided that the new hosts can take members and that a
    /// majority of the wanted hosts is up. Fails if either problem persists.
    fn request_change(&mut self, context: &GoalContext<'_>, applied: &AppliedState) -> Outcome<()> {
        let membership = &applied.membership;
        let rows = context.shared().hosts();
        let now_us = context.now_us();

        // Only hosts that do not vote yet must be fit. A move must be able to keep a voter whose
        // host is down or full.
        let voters = hosts_of(&membership.configuration().voters);
        let mut new = self.wanted.clone();
        new.retain(|host| !voters.contains(host));
        let checked = ready!(self.unfit_host.check_hosts(&rows, &new, applied.version, now_us));
        checked.map_err(|(host, problem)| GroupError::Host { host, problem })?;

        // A configuration is in force as soon as it is appended. If it lacked a running majority,
        // the group could commit nothing more, not even an entry that undoes the change. A request
        // for the present voters, as in a withdrawal, is exempt, because the group depends on their
        // majority already.
        let would_stall = self.wanted != voters && !is_majority_up(&rows, &self.wanted);
        // The leader also refuses if the wanted voters have no majority without those that are
        // recovering lost entries. Only the leader knows when that ends, so it is asked again.
        let is_recovering = matches!(self.refusal, Some((ChangeError::Recovering, _)));
        self.no_quorum.record(would_stall || is_recovering, now_us);
        if self.no_quorum.has_lasted(GRACE_PERIOD_US, now_us) {
            return Poll::Ready(Err(GroupError::NoQuorum(self.group())));
        }

        if !would_stall {
            // The tag names the configuration on which the request is based, so the leader refuses
            // a request that comes late (operations invariant 1).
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
        let rows = context.shared().hosts();
        let Some((host, problem)) = self.check_joining(context, status, &rows, waited_us) else {
            return Poll::Pending;
        };

        // The leader may have promoted some of the new members already. The group returns to its
        // former hosts only if they all still vote and a majority of them is up, and otherwise
        // keeps its current voters.
        let voters = hosts_of(&status.applied_state.membership.configuration().voters);
        let can_return_to = |former: &[NodeId]| {
            former.iter().all(|host| voters.contains(host)) && is_majority_up(&rows, former)
        };
        let fallback = match self.former.take() {
            Some(former) if can_return_to(&former) => former,
            _ => voters,
        };

        // The withdrawal is a move of its own, which the next polls request and wait for.
        let hosts = std::mem::replace(&mut self.wanted, fallback);
        let error = GroupError::Withdrawn { group: self.group(), host, problem };
        self.withdrawal = Some(Withdrawal { hosts, error });
        self.is_accepted = false;
        self.progress = None;
        Poll::Pending
    }

    /// Updates the timers of the joining members. Returns the host of one that cannot catch up,
    /// with the reason.
    fn check_joining(
        &mut self,
        context: &GoalContext<'_>,
        status: &Status,
        rows: &[HostRow],
        waited_us: u64,
    ) -> Option<(NodeId, HostProblem)> {
        let now_us = context.now_us();
        let current = status.applied_state.membership.configuration();
        let mut joining = current.pending_voters.clone();
        joining.retain(|member| !current.voters.contains(member));

        // Only the leader knows which members respond. A member that is still being opened is
        // silent although its host is up, so silence is tolerated for as long as slow work.
        let leads = status.soft_state.role == RoleKind::Leader;
        let silent = joining.iter().find(|member| leads && !status.connected.contains_key(member));
        self.silent_member.record(silent.is_some(), now_us);

        // An unfit host or a failed member also causes silence, but tells the caller more.
        let level = status.applied_state.version;
        let checked = self.unfit_host.check_hosts(rows, &hosts_of(&joining), level, now_us);
        if let Poll::Ready(Err(unfit)) = checked {
            return Some(unfit);
        }
        let failed = joining.iter().find(|id| context.trouble_of(**id) == Some(Trouble::Failed));
        if let Some(&member) = failed {
            return Some((host_of(member), HostProblem::MemberFailed));
        }

        let is_stuck = self.silent_member.has_lasted(slow_wait_us(context), now_us)
            || waited_us >= CATCH_UP_US_MAX;
        if !is_stuck {
            return None;
        }
        // If no member is known to be silent, nothing shows which one lags, so the first is named.
        let member = silent.or(joining.first())?;
        Some((host_of(*member), HostProblem::Stuck))
    }
}

/// The hosts of these members, ordered by ID and each once. A member's ID consists of its host's ID
/// and a *generation*, which tells it from the group's earlier members on that host.
pub(super) fn hosts_of(members: &[NodeId]) -> Vec<NodeId> {
    let mut hosts: Vec<NodeId> = members.iter().copied().map(host_of).collect();
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Builds the request that makes `hosts` the voters. A host that has a member keeps it, even if the
/// member is still catching up for an earlier request. Every other host gets a member of a new
/// generation.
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
        let initial = member_id(1, one);
        let removed = member_id(2, two);
        let joining = member_id(3, three);
        let first = Configuration { voters: vec![initial, removed], ..Configuration::default() };
        let membership = Membership::new(first).followed_by(Configuration {
            voters: vec![initial],
            learners: vec![joining],
            pending_voters: vec![initial, joining],
            ..Configuration::default()
        });
        let planned = plan(&membership, &[one, two, three]);
        assert_eq!(planned.voters, [initial, joining, member_id(4, two)]);
    }
}
