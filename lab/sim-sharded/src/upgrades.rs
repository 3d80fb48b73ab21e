//! Rolling upgrades, and going back: what the fault `member-restarted` means in this world.
//!
//! The operator installs the next program on one host after another, and now and then takes a host
//! back. Once all hosts have had it, there is no way back, and the next upgrade begins.

use jangada::raw::COMMAND_VERSION_MAX;
use jangada::{GroupId, NodeId};
use jangada_sim::Fault;

use crate::process::Death;
use crate::world::World;

/// One restart in this many goes back to the old program.
const BACK_ONE_IN: u64 = 4;

/// The fault's rate is multiplied by this, so that a run can complete an upgrade.
const RESTART_TIMES: u32 = 8;

impl World {
    pub(crate) fn inject_upgrade(&mut self) {
        let common = self.common_version;
        if !self.draw(Fault::MemberRestarted, RESTART_TIMES) || common == COMMAND_VERSION_MAX {
            return;
        }
        self.faults.count(Fault::MemberRestarted);
        let is_new = |host: &NodeId| self.servers[*host].command_version > common;
        let (new, old): (Vec<_>, Vec<_>) = self.staying().partition(is_new);
        if !new.is_empty() && self.chaos.below(BACK_ONE_IN) == 0 {
            let host = *self.chaos.pick(&new);
            self.journal.count("downgrades");
            return self.install(host, common);
        }
        // The first host comes last. Its peers may not have noticed yet that another has gone back.
        self.install(*old.last().expect("some host has the lowest version"), common + 1);
    }

    /// Restarts a host with a program that supports this command version.
    pub(crate) fn install(&mut self, host: NodeId, version: u16) {
        self.journal.note(host, format_args!("gets the program of version {version}"));
        self.end(host, Death::Killed);
        self.servers[host].command_version = version;
        self.follow_common_version();
    }

    pub(crate) fn follow_common_version(&mut self) {
        let version = self.staying().map(|host| self.servers[host].command_version).min();
        if let Some(version) = version.filter(|version| *version > self.common_version) {
            self.common_version = version;
            self.journal.count("upgrades completed");
        }
    }

    /// A host that is to be removed gets no new program, and holds no version back once it is gone.
    fn staying(&self) -> impl Iterator<Item = NodeId> {
        self.servers.ids().into_iter().filter(|host| !self.is_to_be_removed(*host))
    }

    pub(crate) fn check_version(&mut self, group: GroupId, version: u16) {
        // The shard directory has its own versions, and all hosts have the same.
        if group != GroupId::ROOT && version > self.common_version {
            let seen = format!("it has the version {version}");
            self.checker.fail(Some(group), "no group rises above what every host supports", seen);
        }
    }
}
