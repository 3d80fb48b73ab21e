//! Keeps every group at versions that all hosts support.
//!
//! A group that looked only at its own members would rise too early in a rolling upgrade, and could
//! then neither grow nor move to an old host. So the hosts have an *agreed level*, which caps all
//! groups. It rises when one host sees that all others support more at the same time.
//!
//! A host that is down must not hold new groups below a level that was reached long ago. So the
//! agreed level never falls: hosts pass it on in their reports, and after a restart they also learn
//! it from the groups that have reached it. All levels here are encoded [`Versions`].

use super::members::Members;
use super::peers::HostChange;
use crate::machine::versions::{DATED_HISTORIES_LEVEL, FEATURE_LEVEL_MIN, Versions, supports};
use crate::member::{Event, GroupEvent};

impl Members {
    /// On the first thread: agrees on what all hosts support, if each has said so since it
    /// connected. A host that is still joining does not know all others.
    pub(super) fn agree_with_hosts(&mut self) {
        let own = self.factory.level();
        if !self.is_listed || supports(self.agreed_level, own) {
            return;
        }
        let hosts = self.shared.hosts().into_iter().filter(|row| !row.lacks_groups);
        let levels = hosts.map(|row| row.state.map_or(FEATURE_LEVEL_MIN, |state| state.level));
        let common = levels.map(Versions::decode).fold(Versions::decode(own), Versions::common);
        self.agree_on(common.encode());
    }

    /// Agrees on the highest level of this thread's groups. A group with an operation in progress
    /// may come from a backup that is about to be refused.
    pub(super) fn agree_with_groups(&mut self) {
        if supports(self.agreed_level, self.factory.level()) {
            return;
        }
        let slots =
            self.table.iter().filter(|(_, slot)| !self.goals.contains_key(&slot.place.group));
        let members = slots.filter_map(|(_, slot)| slot.running());
        let versions = members.map(|running| running.member.applied_state().versions());
        self.agree_on(
            versions.reduce(Versions::raised).map_or(FEATURE_LEVEL_MIN, Versions::encode),
        );
    }

    /// Tells all threads that every host has supported this level, if that is new.
    pub(super) fn agree_on(&mut self, level: u16) {
        if !supports(self.agreed_level, level) {
            self.announce(HostChange::Agreed(level));
        }
    }

    /// The time by which a new [history](jangada_raft::Term::history) of a group is dated, in Unix
    /// milliseconds. `None` until all hosts support that.
    pub(super) fn history_clock_ms(&self) -> Option<u64> {
        supports(self.agreed_level, DATED_HISTORIES_LEVEL).then_some(self.now.wall_ms)
    }

    pub(super) fn level_agreed(&mut self, level: u16) {
        let level = Versions::decode(self.agreed_level).raised(Versions::decode(level)).encode();
        self.agreed_level = level;
        self.push_to_all(|| Event::Group(GroupEvent::AgreedLevel(level)));
    }
}
