//! Checks the time of each new command in each group, with the [`TimeChecker`].
//!
//! [`TimeChecker`]: jangada_sim::world::cluster_time::TimeChecker

use jangada::driver::{Member, host_of};
use jangada::raw::StateMachine;
use jangada::{GroupId, NodeId, RoleKind};
use jangada_raft::Configuration;

use crate::world::World;

/// A hosted group with fewer voters goes by the clocks of the root group's voters.
const OWN_CLOCKS_MIN: usize = 3;

impl World {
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
