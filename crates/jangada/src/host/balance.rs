//! Spreads leadership evenly over the hosts.
//!
//! A leader does more work than a follower, and leaders gather: on the host that starts first, and
//! on the survivors of a crash. A host that returns gets none back by itself. So a host that leads
//! more than its share transfers leadership, knowing only the counts that the others report.
//!
//! If each host simply filled up the emptiest one, they would overfill it together, and the leaders
//! would travel back. So each host works out the same plan for all of them, and does its own part.
//! It then waits for two reports, which show the result, before it plans again.
//!
//! Invariants:
//! 1. The plan moves a leader only to a host that leads at least two fewer, so it never takes a
//!    host past the mean, and it is empty once the counts differ by one at most.
//! 2. A group is left alone for [`REST_TIMEOUTS`] after a transfer, whoever has asked for that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use jangada_raft::NodeId;

use super::members::Members;
use super::table::{Key, Running};
use crate::member::host_of;

/// For how many election timeouts a group keeps its leader after a transfer. A transfer that fails
/// holds up the group's writes for one timeout, which must stay the exception.
const REST_TIMEOUTS: u64 = 10;

/// Limits the transfers of one plan on one host. Their votes share a few writes to the log, and a
/// host that returns to a thousand groups gets its share with the first plan.
const TRANSFERS_MAX: u32 = 256;

/// A host as the plan sees it.
#[derive(Clone, Copy, Debug)]
struct Load {
    host: NodeId,
    leaders: u32,
    /// It cannot lead more groups than this.
    members: u32,
}

impl Members {
    pub(super) fn balance_leaders(&mut self) {
        // The threads take turns, since they would each do the whole host's part.
        let threads = self.shared.mailbox.threads() as u64;
        if !self.balances_leaders || self.reviews % (2 * threads) != 2 * self.thread as u64 {
            return;
        }
        let mut quotas = plan(self.shared.host_id(), self.loads());
        if quotas.is_empty() {
            return;
        }
        for key in self.movable_leaders() {
            let running = self.table[key].running_mut().expect("a leader runs");
            let quota_of = |voter: &NodeId| quotas.get(&host_of(*voter)).copied().unwrap_or(0);
            let successors = successors(running).filter(|voter| quota_of(voter) > 0);
            let Some(successor) = successors.max_by_key(quota_of) else { continue };
            quotas.entry(host_of(successor)).and_modify(|quota| *quota -= 1);
            running.transferred_us = Some(self.now.monotonic_us);
            // The next plan sees whether it has worked.
            let handle = running.handle.clone();
            self.with_handle_of(key, |_| drop(handle.transfer_leadership(successor)));
        }
    }

    /// The loads of this host, and of those that can take over any group which it leads.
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

    /// The leaders whose groups are at rest. Those that were never moved come first, so that a
    /// transfer which an application has asked for is the last to be undone.
    fn movable_leaders(&self) -> Vec<Key> {
        let rest_us = REST_TIMEOUTS * self.options.election_timeout_us;
        let mut movable = Vec::new();
        for (key, slot) in self.table.iter() {
            let Some(running) = slot.running().filter(|running| running.leads) else { continue };
            let (raft, applied) = (running.member.raft(), running.member.applied_state());
            let is_changing = self.goals.contains_key(&slot.place.group)
                || applied.pending_split().is_some()
                || !applied.membership.is_settled()
                || applied.membership.configuration() != raft.configuration()
                || raft.transfer_target().is_some();
            let rests =
                running.transferred_us.is_some_and(|us| self.now.monotonic_us < us + rest_us);
            if !is_changing && !rests {
                movable.push((running.transferred_us, key));
            }
        }
        movable.sort_unstable();
        movable.into_iter().map(|(_, key)| key).collect()
    }
}

/// The voters that answer and hold all that this leader has applied. Under load, even a healthy
/// follower lacks the newest entries, and the transfer waits for those.
fn successors(running: &Running) -> impl Iterator<Item = NodeId> + '_ {
    let (member, raft) = (&running.member, running.member.raft());
    let in_flight = raft.last_index().0 - raft.commit_index().0;
    let needed = member.applied_state().applied.index.0.saturating_sub(in_flight);
    raft.configuration().voters.iter().copied().filter(move |voter| {
        *voter != raft.id()
            && member.is_answering(*voter)
            && raft.match_index(*voter).is_some_and(|index| index.0 >= needed)
    })
}

/// How many leaders the host `own` gives to each other host. The plan repeatedly moves one from the
/// host that leads most to the one that leads least (invariant 1). IDs break ties, so that all
/// hosts with the same counts arrive at the same plan.
fn plan(own: NodeId, mut loads: Vec<Load>) -> BTreeMap<NodeId, u32> {
    let mut quotas = BTreeMap::new();
    let Some(own_at) = loads.iter().position(|load| load.host == own) else { return quotas };
    // A faulty host may report any count, which must not keep this loop running.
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
            let (least, most) = (after.iter().min().unwrap(), after.iter().max().unwrap());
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
