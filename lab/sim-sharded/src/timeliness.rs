//! Checks in each group, while faults last, that new commands have the right time
//! ([`TimeChecker`]), and that a member that is cut off reports that it cannot serve.
//!
//! [`TimeChecker`]: jangada_sim::world::cluster_time::TimeChecker

use std::collections::BTreeMap;

use jangada::driver::{Member, host_of};
use jangada::raw::StateMachine;
use jangada::{GroupId, NodeId};
use jangada_raft::{Configuration, RoleKind, Term};
use jangada_sim::world::timeliness::{CUT_OFF_CANNOT_SERVE, CUT_OFF_TENTHS_MAX, is_cut_off};

use crate::world::World;

/// A hosted group with fewer voters goes by the clocks of the root group's voters.
const OWN_CLOCKS_MIN: usize = 3;

/// Since when each member has been cut off, by its group, its ID, its host's boot and its term.
pub(crate) type CutOffSince = BTreeMap<(GroupId, NodeId, u64, Term), u64>;

impl World {
    /// Fails if a member has been cut off for too long, and still claims to serve.
    pub(crate) fn check_cut_off_members(&mut self) {
        let now_us = self.now_us();
        let cut_off_us_max = self.setup.member.election_timeout_us * CUT_OFF_TENTHS_MAX / 10;
        let before = std::mem::take(&mut self.cut_off_since);

        for server in self.servers.iter().filter(|server| server.paused_until_us <= now_us) {
            let is_cut = |other| self.network.is_impaired(server.id, host_of(other), now_us);
            if !self.servers.iter().any(|other| is_cut(other.id)) {
                continue;
            }

            let root = (GroupId::ROOT, server.status(GroupId::ROOT));
            let hosted = server.members().into_iter().map(|(at, _, status)| (at.group, status));
            for (group, status) in hosted.chain([root]) {
                let Some(status) = status.filter(|own| is_cut_off(own, is_cut)) else { continue };
                let key = (group, status.id, server.boot, status.soft_state.term);
                let since_us = before.get(&key).copied().unwrap_or(now_us);
                self.cut_off_since.insert(key, since_us);
                if status.can_serve && now_us - since_us > cut_off_us_max {
                    let seen = format!("host {} has been cut off since {since_us} us", server.id);
                    self.checker.fail(Some(group), CUT_OFF_CANNOT_SERVE, seen);
                }
            }
        }
    }

    pub(crate) fn observe_clocks(&mut self, host: NodeId) {
        let (server, now_us) = (&self.servers[host], self.queue.now_us());
        let is_awake = server.process.is_some() && server.paused_until_us <= now_us;
        self.time_checker.observe_host(
            host,
            is_awake.then_some(server.boot),
            &server.clocks,
            now_us,
        );
    }

    /// Checks the command that a member has appended in its last step, if any.
    pub(crate) fn check_command_time<M: StateMachine>(
        &mut self,
        group: GroupId,
        host: NodeId,
        member: &Member<M>,
    ) {
        let own = member.raft().configuration();
        if group == GroupId::ROOT && self.servers[host].root_configuration != *own {
            self.servers[host].root_configuration = own.clone();
        }
        if member.raft().role() != RoleKind::Leader {
            return;
        }
        let is_small = own.voters.len() < OWN_CLOCKS_MIN;
        let voters = hosts_of(if is_small { &self.servers[host].root_configuration } else { own });
        self.time_checker.observe_voters(&voters);

        let (checker, now_us) = (&mut self.time_checker, self.queue.now_us());
        let Some(stamp) = checker.new_command((group.0, host), member) else { return };
        let ahead = checker.check_not_ahead(stamp, now_us);
        if let Err(violation) = ahead.and(checker.check_not_behind(stamp, &voters, now_us)) {
            self.checker.fail(Some(group), violation.invariant, violation.seen);
        }
    }
}

/// The same voters, named by their hosts.
fn hosts_of(configuration: &Configuration) -> Configuration {
    let hosts = |members: &[NodeId]| members.iter().copied().map(host_of).collect();
    let (voters, outgoing) = (hosts(&configuration.voters), hosts(&configuration.outgoing));
    Configuration { voters, outgoing, ..Configuration::default() }
}
