//! Spreads leadership evenly over the hosts.
//!
//! A leader does more work than a follower, and leaders accumulate on the host that starts first
//! and on the survivors of a crash. Raft gives no leadership back to a host that returns. So a host
//! that leads more than its share of the groups transfers some of them. The host knows only the
//! counts that the other hosts report.
//!
//! If each host simply gave leaders to the host with the fewest, together they would give it too
//! many, and leaders would have to move back. So every host computes the same plan for all hosts,
//! and carries out only its own transfers. The host then waits for at least two reports, which show
//! the result, before it plans again.
//!
//! For example, the hosts 1, 2 and 3 share twelve groups, and host 3 has just restarted, so they
//! lead 6, 6 and 0. If the hosts 1 and 2 each evened out with host 3, the result would be 3, 3
//! and 6. The plan instead moves one leader at a time, from the host with the most to the host with
//! the fewest:
//!
//! ```text
//! 6 6 0  ->  5 6 1  ->  5 5 2  ->  4 5 3  ->  4 4 4
//! ```
//!
//! So the hosts 1 and 2 each transfer two groups to host 3.
//!
//! Invariants:
//! 1. The plan moves a leader only to a host that leads at least two fewer groups. So the plan
//!    never takes a host past the mean, and is empty once the counts differ by one at most.
//! 2. The balancer leaves a group alone for [`COOLDOWN_TIMEOUTS`] after a transfer, no matter who
//!    asked for that transfer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use jangada_raft::NodeId;

use super::members::Members;
use super::table::{Key, Running, Slot};
use crate::member::host_of;

/// For how many election timeouts the balancer leaves a group alone after a transfer. A failed
/// transfer blocks the group's writes for one timeout, so attempts must be much rarer than that.
const COOLDOWN_TIMEOUTS: u64 = 10;

/// Limits the transfers that one host starts for one plan. The elections of this many groups share
/// a few writes to the log, and a host that returns to a thousand groups still gets its share from
/// the first plan.
const TRANSFERS_MAX: u32 = 256;

/// The counts of one host, as input to the plan.
#[derive(Clone, Copy, Debug)]
struct Load {
    host: NodeId,
    leaders: u32,
    /// The number of the host's members, which is the most groups that the host can lead.
    members: u32,
}

impl Members {
    /// Computes the plan and starts this host's transfers, if it is this thread's turn.
    pub(super) fn balance_leaders(&mut self) {
        // The plan covers the whole host, so the threads take turns, two reviews apart. Otherwise
        // each thread would make all of the host's transfers.
        let threads = self.shared.mailbox.threads() as u64;
        if !self.balances_leaders || self.reviews % (2 * threads) != 2 * self.thread as u64 {
            return;
        }
        let mut quotas = plan(self.shared.host_id(), self.loads());
        if quotas.is_empty() {
            return;
        }
        for key in self.movable_leaders() {
            let quota_of = |voter: &NodeId| quotas.get(&host_of(*voter)).copied().unwrap_or(0);
            let member = &self.table[key].running().expect("a leader runs").member;
            // The clients of a leader that is still applying its log would wait for that.
            let is_wanted = |voter: &NodeId| quota_of(voter) > 0 && member.keeps_up(*voter);
            let successors = successors(&self.table[key]).filter(is_wanted);
            let Some(successor) = successors.max_by_key(quota_of) else { continue };
            quotas.entry(host_of(successor)).and_modify(|quota| *quota -= 1);
            self.transfer(key, successor);
        }
    }

    /// Moves leadership away from a member that cannot serve, if another one can.
    pub(super) fn relieve(&mut self, key: Key) {
        let slot = &self.table[key];
        let may_move = |running: &&Running| running.leads && !self.is_cooling_down(running);
        let Some(Running { member, .. }) = slot.running().filter(may_move) else { return };
        // All followers may be so far ahead that they no longer know the hash that it asks for.
        if let Some(successor) = successors(slot).max_by_key(|voter| member.keeps_up(*voter)) {
            self.transfer(key, successor);
        }
    }

    /// The response is not needed, because the next review sees whether the transfer has worked.
    fn transfer(&mut self, key: Key, successor: NodeId) {
        let running = self.table[key].running_mut().expect("a leader runs");
        running.transferred_us = Some(self.now.monotonic_us);
        let handle = running.handle.clone();
        self.with_handle_of(key, |_| drop(handle.transfer_leadership(successor)));
    }

    fn is_cooling_down(&self, running: &Running) -> bool {
        let cooldown_us = COOLDOWN_TIMEOUTS * self.options.election_timeout_us;
        running.transferred_us.is_some_and(|us| self.now.monotonic_us < us + cooldown_us)
    }

    /// Returns the loads of the hosts that vote in any group which this thread leads. Other hosts
    /// are left out while they are down or full.
    fn loads(&self) -> Vec<Load> {
        let leading = self.table.iter().filter_map(|(_, slot)| slot.running());
        let voters = leading
            .filter(|running| running.leads)
            .flat_map(|running| &running.member.raft().configuration().voters);
        let sharing: BTreeSet<NodeId> = voters.map(|voter| host_of(*voter)).collect();
        let mut loads = Vec::new();
        for row in self.shared.hosts().into_iter().filter(|row| sharing.contains(&row.id)) {
            if row.id == self.shared.host_id() {
                let leaders = self.shared.leaders.load(Ordering::Relaxed);
                loads.push(Load { host: row.id, leaders, members: leaders });
            } else if let Some(state) = row.state.filter(|state| row.is_up && !state.is_full) {
                loads.push(Load { host: row.id, leaders: state.leaders, members: state.members });
            }
        }
        loads
    }

    /// Returns the leaders that the balancer may transfer: those whose groups are not changing, and
    /// have had no recent transfer. Leaders without any transfer come first and the most recent
    /// transfers last, so that a transfer which an application has asked for is undone last.
    fn movable_leaders(&self) -> Vec<Key> {
        let mut movable = Vec::new();
        for (key, slot) in self.table.iter() {
            let Some(running) = slot.running().filter(|running| running.leads) else { continue };
            let raft = running.member.raft();
            let applied = running.member.applied_state();
            let is_changing = self.goals.contains_key(&slot.place.group)
                || applied.pending_split().is_some()
                || !applied.membership.is_settled()
                || applied.membership.configuration() != raft.configuration()
                || raft.transfer_target().is_some();
            if !is_changing && !self.is_cooling_down(running) {
                movable.push((running.transferred_us, key));
            }
        }
        movable.sort_unstable();
        movable.into_iter().map(|(_, key)| key).collect()
    }
}

/// Returns the voters that could take over from this leader: they respond, and have nearly caught
/// up. Under load even a healthy follower lacks the newest entries, so a voter may trail the
/// leader's applied index by the number of uncommitted entries. The transfer waits for the rest.
fn successors(slot: &Slot) -> impl Iterator<Item = NodeId> + '_ {
    let running = slot.running().expect("a leader runs");
    let member = &running.member;
    let raft = running.member.raft();
    let in_flight = raft.last_index().0 - raft.commit_index().0;
    let needed = member.applied_state().applied.index.0.saturating_sub(in_flight);
    raft.configuration().voters.iter().copied().filter(move |voter| {
        *voter != raft.id()
            && member.is_answering(*voter)
            && slot.health.trouble_of(*voter).is_none()
            && raft.match_index(*voter).is_some_and(|index| index.0 >= needed)
    })
}

/// Returns how many leaders the host `own` gives to each other host. The plan repeatedly moves one
/// leader from the host with the most to the host with the fewest (invariant 1). Host IDs break
/// ties, so that all hosts with the same counts arrive at the same plan.
fn plan(own: NodeId, mut loads: Vec<Load>) -> BTreeMap<NodeId, u32> {
    let mut quotas = BTreeMap::new();
    let Some(own_at) = loads.iter().position(|load| load.host == own) else { return quotas };
    // Cap the reported counts, because a huge count from a faulty host would keep the loop running.
    let leaders_max = loads[own_at].leaders.saturating_add(TRANSFERS_MAX);
    loads.iter_mut().for_each(|load| load.leaders = load.leaders.min(leaders_max));
    let mut transfers = 0;
    while transfers < TRANSFERS_MAX {
        let with_room = (0..loads.len()).filter(|at| loads[*at].leaders < loads[*at].members);
        let least = with_room.min_by_key(|at| (loads[*at].leaders, loads[*at].host));
        let most = (0..loads.len()).min_by_key(|at| (Reverse(loads[*at].leaders), loads[*at].host));
        let (Some(least), Some(most)) = (least, most) else { break };
        if loads[own_at].leaders < loads[least].leaders.saturating_add(2) {
            break;
        }
        loads[most].leaders -= 1;
        loads[least].leaders += 1;
        if most == own_at {
            *quotas.entry(loads[least].host).or_default() += 1;
            transfers += 1;
        }
    }
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The counts after each host has done its part of one plan.
    fn after_one_plan(leaders: &[u32], members: &[u32]) -> Vec<u32> {
        let load = |at: usize| Load {
            host: NodeId(at as u64),
            leaders: leaders[at],
            members: members[at],
        };
        let loads: Vec<Load> = (0..leaders.len()).map(load).collect();
        let mut after = leaders.to_vec();
        for giver in 0..leaders.len() {
            for (taker, count) in plan(NodeId(giver as u64), loads.clone()) {
                after[giver] -= count;
                after[taker.0 as usize] += count;
            }
        }
        after
    }

    #[test]
    fn hosts_that_plan_at_the_same_time_even_out_and_then_rest() {
        for code in 0..7_u32.pow(4) {
            let before: Vec<u32> = (0..4).map(|at| code / 7_u32.pow(at) % 7).collect();
            let after = after_one_plan(&before, &[24; 4]);
            let least = after.iter().min().unwrap();
            let most = after.iter().max().unwrap();
            assert!(most - least <= 1, "{before:?} became {after:?}");
            assert_eq!(after_one_plan(&after, &[24; 4]), after);
        }
    }

    #[test]
    fn many_givers_do_not_overfill_one_host() {
        assert_eq!(after_one_plan(&[4, 4, 4, 4, 4, 2], &[22; 6]), [3, 4, 4, 4, 4, 3]);
    }

    #[test]
    fn a_host_gets_no_more_leaders_than_it_has_members() {
        assert_eq!(after_one_plan(&[30, 0, 0], &[30, 30, 2]), [14, 14, 2]);
    }
}
