//! Injects faults into the core world. Faults of messages and syncs are drawn when these happen.
//! All others are drawn once per period and member.

use jangada_raft::NodeId;

use super::node::Lost;
use super::{CoreEvent, CoreWorld, Hint};
use crate::faults::Fault;
use crate::world::topology::Topology;

/// The interval between two draws of faults.
pub(super) const PERIOD_US: u64 = 100_000;

/// The faults that the core world supports. Its only corruption at rest is a log that has lost
/// acknowledged entries.
pub const CORE_FAULTS: [Fault; 17] = [
    Fault::BitFlipped,
    Fault::MessageLost,
    Fault::MessageDuplicated,
    Fault::MessageReordered,
    Fault::MessageDelayed,
    Fault::ConnectionReset,
    Fault::Partition,
    Fault::PartitionOneWay,
    Fault::ProcessKilled,
    Fault::PowerLost,
    Fault::ClusterKilled,
    Fault::Paused,
    Fault::SyncSlow,
    Fault::PairCut,
    Fault::PartitionBridge,
    Fault::PartitionChain,
    Fault::ClockDrifted,
];

/// The duration of a partition: from less than a heartbeat to several elections.
const PARTITION_US: (u64, u64) = (20_000, 6_000_000);

/// The duration of a pause: from less than a heartbeat to a few election timeouts.
const PAUSE_US: (u64, u64) = (10_000, 4_000_000);

/// How many microseconds a drifting clock takes to count a million of them.
const DRIFT_PARTS: (u64, u64) = (500_000, 2_000_000);

/// The time for which an ended process stays down.
const DOWN_US: (u64, u64) = (1_000, 5_000_000);

/// The delay until peers learn that a process has exited while its host runs.
const REFUSED_US: (u64, u64) = (100, 3_000);

impl CoreWorld {
    pub(super) fn run_fault_period(&mut self) {
        if self.should_inject(Fault::ClusterKilled) {
            for member in self.members() {
                let loses_power = self.choices.below(2) == 0;
                self.end_process(member, loses_power);
            }
        }
        if !self.network.is_split() {
            self.inject_partition();
        }
        for member in self.members() {
            self.inject_faults(member);
        }
    }

    pub(super) fn should_inject(&mut self, fault: Fault) -> bool {
        let strikes = self.injector.should_inject(fault, &mut self.choices);
        if strikes {
            self.counts.count(fault);
        }
        strikes
    }

    fn inject_partition(&mut self) {
        let mut row: Vec<NodeId> = self.members().collect();
        if row.len() < 2 {
            return;
        }
        for place in (1..row.len()).rev() {
            row.swap(place, self.choices.below(place as u64 + 1) as usize);
        }
        // At least one member on each side.
        let some = self.choices.between(1, row.len() as u64 - 1) as usize;
        let rest = &row[1..];
        let shapes = [
            (Fault::Partition, Topology::Sides(row[..some].to_vec())),
            (Fault::PartitionOneWay, Topology::OneWay(row[0], row[1])),
            (Fault::PairCut, Topology::Pair(row[0], row[1])),
            (
                Fault::PartitionBridge,
                Topology::Bridge { bridge: row[0], side: rest[..rest.len() / 2].to_vec() },
            ),
            (Fault::PartitionChain, Topology::Chain(row.clone())),
        ];
        let members: Vec<NodeId> = self.members().collect();
        let mut is_cut = false;
        for (fault, shape) in shapes {
            if self.should_inject(fault) {
                let ways = shape.cut(&members);
                is_cut |= !ways.is_empty();
                ways.iter().for_each(|(from, to)| self.network.cut(*from, *to));
            }
        }
        if is_cut {
            let until_us = self.choices.between(PARTITION_US.0, PARTITION_US.1);
            self.queue.push(self.queue.now_us() + until_us, CoreEvent::Heal);
        }
    }

    /// Draws the faults of one member for this period.
    fn inject_faults(&mut self, member: NodeId) {
        for (fault, loses_power) in [(Fault::ProcessKilled, false), (Fault::PowerLost, true)] {
            if self.should_inject(fault) {
                self.end_process(member, loses_power);
            }
        }
        let now_us = self.queue.now_us();
        if self.should_inject(Fault::Paused) {
            let until_us = now_us + self.choices.between(PAUSE_US.0, PAUSE_US.1);
            let node = self.node(member);
            node.paused_until_us = node.paused_until_us.max(until_us);
        }
        if self.should_inject(Fault::ClockDrifted) {
            self.node(member).tick_parts = self.choices.between(DRIFT_PARTS.0, DRIFT_PARTS.1);
        }
        if self.should_inject(Fault::ConnectionReset) {
            let peer = NodeId(1 + self.choices.below(self.nodes.len() as u64));
            // Some hints are wrong: the peer runs, and its messages may arrive at once.
            let hints = [Hint::Lost, Hint::Down, Hint::Up];
            for hint in &hints[..1 + self.choices.below(3) as usize] {
                let at_us = now_us + self.choices.between(REFUSED_US.0, REFUSED_US.1);
                self.network.reset(peer, member);
                if peer != member {
                    self.queue.push(at_us, CoreEvent::Hint { member, peer, hint: *hint });
                }
            }
        }
    }

    /// Ends a member's process by a crash or a power failure, and schedules its restart.
    pub(super) fn end_process(&mut self, member: NodeId, loses_power: bool) {
        if self.raft(member).is_none() {
            return;
        }
        let writes = self.node(member).writes() as u64;
        let lost = match loses_power {
            true => Lost::AllBut(self.choices.below(writes + 1) as usize),
            false => Lost::Unwritten,
        };
        let now_us = self.queue.now_us();
        self.trace.note(format_args!("{now_us:>10} {member}: its process ends, {lost:?}"));
        self.node(member).end(lost);
        let back_us = now_us + self.choices.between(DOWN_US.0, DOWN_US.1);
        self.queue.push(back_us, CoreEvent::Start(member));
        if loses_power {
            return; // A host without power refuses no connection, so its peers notice nothing.
        }
        for peer in self.members().filter(|peer| *peer != member) {
            let at_us = now_us + self.choices.between(REFUSED_US.0, REFUSED_US.1);
            if !self.network.is_cut(member, peer) {
                let hint = CoreEvent::Hint { member: peer, peer: member, hint: Hint::Down };
                self.queue.push(at_us, hint);
            }
        }
    }
}
