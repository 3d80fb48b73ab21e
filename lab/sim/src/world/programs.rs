//! Members with different program versions, as in a rolling upgrade or downgrade.
//!
//! 1. A message uses the newest version that both ends support.
//! 2. A process that is too old for its cluster does not start. A newer one does.

use jangada_raft::NodeId;

use crate::application::Application;
use crate::world::timeline::Who;
use crate::world::{ScheduledEvent, World};

/// A program version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Program {
    /// The newest wire format version that it supports.
    pub wire: u16,
    /// The encoded [`jangada::raw::Versions`] that it supports.
    pub level: u16,
}

impl<A: Application> World<A> {
    pub(crate) fn draw_program(&mut self, member: NodeId) {
        if self.options.programs.is_empty() {
            return;
        }
        let program = *self.choices.pick(&self.options.programs);
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        self.operator.actions.upgrades += u64::from(node.program.wire < program.wire);
        self.operator.actions.downgrades += u64::from(program.wire < node.program.wire);
        node.program = program;
    }

    /// Replaces a process that was too old for the cluster.
    pub(crate) fn replace_old_program(&mut self, member: NodeId) {
        self.operator.actions.too_old += 1;
        self.record(Who::Member(member), format_args!("is too old for the cluster"));
        self.nodes[&member].disk.kill_process();
        self.queue.push(self.now_us(), ScheduledEvent::Start(member));
    }
}
