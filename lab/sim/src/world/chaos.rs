//! Injects faults.
//!
//! Durations are pairs of the lowest and the highest value.
//!
//! Faults of messages and syncs are drawn when these happen. All others are drawn once in each
//! [`FAULT_PERIOD`].

use jangada::raw::StateMachine;
use jangada_raft::{Index, NodeId};

use crate::application::Application;
use crate::disk::corruption;
use crate::disk::ledger::Corruption;
use crate::disk::sectors::SECTOR_BYTES;
use crate::disk::{CorruptedRange, MOMENTS, is_of_engine};
use crate::faults::Fault;
use crate::world::timeline::Who;
use crate::world::topology::{Topology, pairs};
use crate::world::{Death, FAULT_PERIOD, ScheduledEvent, World};

/// The duration of a partition: from less than a heartbeat to several elections.
const PARTITION_US: (u64, u64) = (20_000, 6_000_000);

/// The duration of a pause: from less than a heartbeat to a few election timeouts.
const PAUSE_US: (u64, u64) = (10_000, 4_000_000);

/// How long a disk stays full by [`Fault::DiskFull`].
const FULL_US: (u64, u64) = (100_000, 4_000_000);

/// The largest error of a wall clock, in either direction: an hour.
const JUMP_MS: u64 = 3_600_000;

/// How long a link stays slow.
const SLOW_US: (u64, u64) = (100_000, 6_000_000);

/// The extra delay on a slow link: up to most of an election timeout.
const SLOW_EXTRA_US: (u64, u64) = (1_000, 800_000);

/// The duration of a hang: from the slowest normal sync to one that only a supervisor ends.
const HUNG_US: (u64, u64) = (1_500_000, 60_000_000);

/// How long a supervisor waits for a process whose disk hangs.
const SUPERVISOR_US: (u64, u64) = (1_500_000, 10_000_000);

/// The largest deviation of a clock's rate, in parts per million. A quartz clock deviates by at
/// most a hundred. A virtual machine's clock can deviate by some percent while it is being
/// corrected.
pub const DRIFT: u64 = 50_000;

/// A process crashes at most this many operations after a chosen moment.
const OPERATIONS_AFTER_MOMENT_MAX: u64 = 3;

/// A planned write fault strikes one of this many next writes.
const WRITES_MAX: u64 = 40;

/// A planned read fault strikes one of this many next reads.
const READS_MAX: u64 = 10;

/// A planned crash happens in one of this many next disk operations.
const OPERATIONS_MAX: u64 = 40;

/// A planned sync fault strikes one of this many next syncs.
const SYNCS_MAX: u64 = 20;

impl<A: Application> World<A> {
    /// Draws the faults of one period, and schedules the next. The order of the draws is part of
    /// what a seed means.
    pub(crate) fn run_fault_period(&mut self) {
        self.queue.push(self.now_us() + FAULT_PERIOD, ScheduledEvent::Chaos);
        if self.should_inject(Fault::ClusterKilled) {
            self.counts.count(Fault::ClusterKilled);
            let death = self.random_death();
            for member in self.members() {
                self.end(member, death);
            }
        }
        self.inject_admin_requests();
        self.inject_server_operations();
        self.inject_partition();
        self.inject_slow_link();
        self.inject_impairment();
        for member in self.members() {
            self.count_disk_faults(member);
            self.inject_faults(member);
            self.inject_copy_faults(member);
        }
    }

    /// Whether a fault happens now, at random.
    pub fn should_inject(&mut self, fault: Fault) -> bool {
        self.injector.should_inject(fault, &mut self.choices)
    }

    /// Whether a fault can happen in this run.
    #[must_use]
    pub fn is_possible(&self, fault: Fault) -> bool {
        self.injector.is_possible(fault)
    }

    fn random_death(&mut self) -> Death {
        if self.choices.below(2) == 0 { Death::Killed } else { Death::PowerLost }
    }

    /// Draws a partition, unless the network is already partitioned.
    fn inject_partition(&mut self) {
        if self.network.is_cut() {
            return;
        }
        let mut members = self.members();
        if members.len() < 2 {
            return;
        }
        let shape = if self.should_inject(Fault::Partition) {
            Some((Fault::Partition, Topology::Sides(self.random_side(&members))))
        } else if self.should_inject(Fault::PartitionOneWay) {
            let (from, to) = self.random_link(&members);
            Some((Fault::PartitionOneWay, Topology::OneWay(from, to)))
        } else if self.should_inject(Fault::PairCut) {
            let (one, other) = self.random_link(&members);
            Some((Fault::PairCut, Topology::Pair(one, other)))
        } else if members.len() >= 3 && self.should_inject(Fault::PartitionBridge) {
            let place = self.choices.below(members.len() as u64) as usize;
            let bridge = members.remove(place);
            let side = self.random_side(&members);
            Some((Fault::PartitionBridge, Topology::Bridge { bridge, side }))
        } else if members.len() >= 3 && self.should_inject(Fault::PartitionChain) {
            for last in (1..members.len()).rev() {
                members.swap(last, self.choices.below(last as u64 + 1) as usize);
            }
            Some((Fault::PartitionChain, Topology::Chain(members)))
        } else {
            None
        };
        if let Some((fault, topology)) = shape {
            self.counts.count(fault);
            self.shape(&topology);
            let until = self.now_us() + self.choices.between(PARTITION_US.0, PARTITION_US.1);
            self.queue.push(until, ScheduledEvent::Heal);
        }
    }

    /// Picks at least one member, but not all.
    fn random_side(&mut self, members: &[NodeId]) -> Vec<NodeId> {
        let chosen = self.choices.between(1, (1 << members.len()) - 2);
        let places = members.iter().enumerate();
        places.filter(|(place, _)| chosen >> place & 1 == 1).map(|(_, member)| *member).collect()
    }

    fn random_link(&mut self, members: &[NodeId]) -> (NodeId, NodeId) {
        let ways: Vec<(NodeId, NodeId)> = pairs(members).collect();
        *self.choices.pick(&ways)
    }

    /// Draws a slow link. The fault counts once it delays a message.
    fn inject_slow_link(&mut self) {
        let members = self.members();
        if members.len() < 2 || !self.should_inject(Fault::LinkSlow) {
            return;
        }
        let (one, other) = self.random_link(&members);
        let extra_us = self.choices.between(SLOW_EXTRA_US.0, SLOW_EXTRA_US.1);
        let until_us = self.now_us() + self.choices.between(SLOW_US.0, SLOW_US.1);
        self.note(format_args!("from {one} to {other} it is slow by {extra_us} until {until_us}"));
        self.network.slow(one, other, extra_us, until_us);
        if self.choices.below(2) == 0 {
            self.note(format_args!("and back"));
            self.network.slow(other, one, extra_us, until_us);
        }
    }

    /// Draws the faults of one member's process, disk and clocks.
    fn inject_faults(&mut self, member: NodeId) {
        for (fault, death) in
            [(Fault::ProcessKilled, Death::Killed), (Fault::PowerLost, Death::PowerLost)]
        {
            if self.should_inject(fault) && self.nodes[&member].running.is_some() {
                self.counts.count(fault);
                self.end(member, death);
            }
        }
        let now_us = self.now_us();
        // Counted when the process crashes.
        if self.should_inject(Fault::CrashInOperation) {
            let number = self.choices.between(1, OPERATIONS_MAX);
            self.nodes[&member].disk.die_in_operation(number);
        }
        self.inject_disk_faults(member);
        self.inject_gray_failures(member);
        for fault in [Fault::SectorSpoiled, Fault::WriteMisdirected, Fault::EngineBitFlipped] {
            if self.should_inject(fault) && self.may_corrupt(member) && !self.nodes[&member].refused
            {
                self.corrupt(member, fault);
            }
        }
        if self.should_inject(Fault::DiskFull) {
            self.counts.count(Fault::DiskFull);
            let disk = &self.nodes[&member].disk;
            let room = self.choices.below(1 << 16);
            disk.set_capacity(Some(disk.used_bytes() + room));
            let until = now_us + self.choices.between(FULL_US.0, FULL_US.1);
            let node = self.nodes.get_mut(&member).expect("listed");
            node.full_until_us = node.full_until_us.max(Some(until));
            self.queue.push(until, ScheduledEvent::Freed(member));
        }
        if self.should_inject(Fault::Paused) {
            self.counts.count(Fault::Paused);
            let lasts_us = self.choices.between(PAUSE_US.0, PAUSE_US.1);
            self.pause(member, lasts_us);
        }
        if self.should_inject(Fault::ClockJumped) {
            self.counts.count(Fault::ClockJumped);
            let jump = self.choices.below(2 * JUMP_MS) as i64 - JUMP_MS as i64;
            self.note(format_args!("{member}'s wall clock is off by {jump} ms"));
            self.record(Who::Member(member), format_args!("has a wall clock off by {jump} ms"));
            self.nodes.get_mut(&member).expect("listed").clocks.jump(jump);
        }
        if self.should_inject(Fault::ClockDrifted) {
            self.counts.count(Fault::ClockDrifted);
            let pace = 1_000_000 - DRIFT + self.choices.below(2 * DRIFT + 1);
            self.note(format_args!("{member}'s clock runs at {pace} us a second"));
            self.record(
                Who::Member(member),
                format_args!("has a clock that runs {pace} us a second"),
            );
            self.nodes.get_mut(&member).expect("listed").clocks.drift(now_us, pace);
        }
        if self.choices.below(4) == 0 {
            self.nodes[&member].disk.write_back(&mut self.choices);
        }
    }

    /// Lets a member's process stand still. If it already does, the later of both ends counts.
    pub(super) fn pause(&mut self, member: NodeId, lasts_us: u64) {
        let now_us = self.now_us();
        let until = (now_us + lasts_us).max(self.nodes[&member].paused_until_us);
        self.note(format_args!("{member} is paused until {until}"));
        let seconds = until as f64 / 1e6;
        self.record(Who::Member(member), format_args!("is paused until {seconds:.3} s"));
        let node = self.nodes.get_mut(&member).expect("listed");
        if node.paused_until_us < now_us {
            node.paused_since_us = now_us;
        }
        node.paused_until_us = until;
        self.transports.pause(now_us, member, until);
    }

    /// Plans disk errors, which count when they happen.
    fn inject_disk_faults(&mut self, member: NodeId) {
        if self.should_inject(Fault::SyncFailed) {
            let number = self.choices.between(1, SYNCS_MAX);
            self.nodes[&member].disk.fail_sync(number);
        }
        for fault in [Fault::WriteFailed, Fault::WriteShort] {
            if self.should_inject(fault) {
                let number = self.choices.between(1, WRITES_MAX);
                self.nodes[&member].disk.fail_write(number, fault);
            }
        }
        if self.should_inject(Fault::ReadFailed) {
            let number = self.choices.between(1, READS_MAX);
            self.nodes[&member].disk.fail_read(number);
        }
        if self.should_inject(Fault::CrashAtWorst) {
            let moment = *self.choices.pick(&MOMENTS);
            let number = self.choices.between(0, OPERATIONS_AFTER_MOMENT_MAX);
            self.nodes[&member].disk.die_after(moment, number);
        }
        if self.should_inject(Fault::SyncHung) {
            let now_us = self.now_us();
            let lasts_us = self.choices.between(HUNG_US.0, HUNG_US.1);
            self.stall(member, Fault::SyncHung, lasts_us);
            let boot = self.nodes[&member].boot;
            let at = now_us + self.choices.between(SUPERVISOR_US.0, SUPERVISOR_US.1);
            self.queue.push(at, ScheduledEvent::Supervisor { member, boot });
        }
    }

    /// Corrupts a member's log or its storage engine at rest.
    fn corrupt(&mut self, member: NodeId, fault: Fault) {
        let engine = self.engine_file(member);
        let node = &self.nodes[&member];
        let applied = match &node.running {
            Some(running) => running.machine().durable_index(),
            None => Index(0),
        };
        let of_engine = fault == Fault::EngineBitFlipped || self.choices.below(2) == 0;
        if let Some(engine) = engine.as_ref().filter(|_| of_engine) {
            self.corrupt_engine(member, fault, engine);
            return;
        }
        let disk = &node.disk;
        let corruptions: Vec<Corruption> = match fault {
            Fault::SectorSpoiled => {
                corruption::spoil(disk, applied, &mut self.choices).into_iter().collect()
            }
            Fault::WriteMisdirected => {
                corruption::misdirect(disk, engine.as_deref(), applied, &mut self.choices)
            }
            _ => Vec::new(),
        };
        if !corruptions.is_empty() {
            self.counts.count(fault);
        }
        for corruption in corruptions {
            self.corrupted(member, corruption);
        }
    }

    /// The storage engine's first file, or one of its parts, whose names continue with a dash.
    fn engine_file(&mut self, member: NodeId) -> Option<String> {
        let listing = self.nodes[&member].disk.listing();
        let mut names = listing.into_iter().map(|(name, _)| name).filter(|name| is_of_engine(name));
        let first = names.next()?;
        let parts: Vec<String> =
            names.filter(|name| name.starts_with(&format!("{first}-"))).collect();
        let is_part = !parts.is_empty() && self.choices.below(2) == 0;
        Some(if is_part { self.choices.pick(&parts).clone() } else { first })
    }

    /// Corrupts a used sector of the engine's file, or plans a misdirected write.
    fn corrupt_engine(&mut self, member: NodeId, fault: Fault, engine: &str) {
        let disk = &self.nodes[&member].disk;
        if fault == Fault::WriteMisdirected {
            // Counted when there is such a write.
            let number = self.choices.between(1, WRITES_MAX);
            let lands = (self.choices.below(2) == 0).then(|| self.choices.below(1_000_000));
            disk.misdirect_write(number, lands);
            self.ledger.mark(member);
            return;
        }
        let part = self.choices.below(1_000_000);
        let Ok(Some(sector)) = disk.used_place(engine, part) else { return };
        let (offset, bytes, done) = match fault {
            Fault::SectorSpoiled => (sector, SECTOR_BYTES as u64, disk.spoil(engine, sector)),
            _ => {
                let offset = sector + self.choices.below(SECTOR_BYTES as u64);
                (offset, 1, disk.flip(engine, offset, self.choices.below(8) as u8))
            }
        };
        if done.is_ok() {
            self.counts.count(fault);
            let place = CorruptedRange { fault, file: engine.to_owned(), offset, bytes };
            self.corrupted(member, Corruption::at(place));
        }
    }
}
