//! Membership changes and leadership transfers in the core world.
//!
//! An entry's term and index identify its configuration, so the world stores each configuration
//! once.

use jangada_raft::{CatchUp, Configuration, Index, Input, LogId, MemberChange, NodeId};

use super::{CoreEvent, CoreWorld};
use crate::invariants::Violation;
use crate::specification::Name;
use crate::specification::names::Names;

const MINUTE_US: u64 = 60_000_000;

/// The configuration at an entry, and the later ones by their indexes.
type Configurations = (Configuration, Vec<(Index, Configuration)>);

impl CoreWorld {
    pub(super) fn schedule_first_changes(&mut self) {
        if self.options.changes_per_minute != 0 {
            self.schedule_next(CoreEvent::Change, self.options.changes_per_minute);
        }
        if self.options.transfers_per_minute != 0 {
            self.schedule_next(CoreEvent::TransferLeadership, self.options.transfers_per_minute);
        }
    }

    pub(super) fn record_configuration(&mut self, log_id: LogId, configuration: Configuration) {
        self.configured.insert(Name::from(log_id), configuration);
    }

    /// The configuration in force at `start`, and the later ones.
    pub(super) fn configurations_of(
        &self,
        member: NodeId,
        log: &Names,
        start: Index,
    ) -> Configurations {
        let held = self.configured.iter().filter(|(name, _)| log.holds(**name));
        let (before, behind): (Vec<_>, Vec<_>) = held.partition(|(name, _)| name.index <= start);
        let first = || match member.0 <= self.options.members {
            true => self.configuration.clone(),
            false => Configuration::default(),
        };
        let at_start = before.last().map_or_else(first, |(_, newest)| (*newest).clone());
        let behind = behind.into_iter().map(|(name, members)| (name.index, members.clone()));
        (at_start, behind.collect())
    }

    /// Asks the presumed leader for random sets of voters and learners.
    pub(super) fn request_change(&mut self) -> Result<(), Violation> {
        if self.is_calm {
            return Ok(());
        }
        self.schedule_next(CoreEvent::Change, self.options.changes_per_minute);
        let mut wanted = MemberChange::default();
        for member in self.members() {
            match self.choices.below(8) {
                0..=4 => wanted.voters.push(member),
                5 => wanted.learners.push(member),
                _ => {}
            }
        }
        wanted.catch_up = match self.choices.below(2) {
            0 => CatchUp::First,
            _ => CatchUp::Skip,
        };
        self.handle_input(self.presumed_leader, Input::ChangeMembers(wanted))
    }

    /// Requests a leadership transfer, or makes a random member give up its leader.
    pub(super) fn transfer_leadership(&mut self) -> Result<(), Violation> {
        if self.is_calm {
            return Ok(());
        }
        self.schedule_next(CoreEvent::TransferLeadership, self.options.transfers_per_minute);
        let anyone = NodeId(1 + self.choices.below(self.nodes.len() as u64));
        match self.choices.below(8) {
            0 => self.handle_input(anyone, Input::ForgetLeader),
            1 => self.handle_input(anyone, Input::StepDown),
            2..=4 => {
                self.handle_input(self.presumed_leader, Input::TransferLeadership { to: None })
            }
            _ => self
                .handle_input(self.presumed_leader, Input::TransferLeadership { to: Some(anyone) }),
        }
    }

    pub(super) fn newest_leader(&self) -> Option<(&jangada_raft::Raft, &Configuration)> {
        let rafts = self.nodes.iter().filter_map(|node| node.raft.as_ref());
        let leaders = rafts.filter(|raft| raft.role() == jangada_raft::RoleKind::Leader);
        let leader = leaders.max_by_key(|raft| raft.term())?;
        Some((leader, leader.configuration()))
    }

    fn schedule_next(&mut self, next: CoreEvent, per_minute: u64) {
        let gap_us = self.choices.between(0, 2 * MINUTE_US / per_minute);
        self.queue.push(self.queue.now_us() + gap_us, next);
    }
}
