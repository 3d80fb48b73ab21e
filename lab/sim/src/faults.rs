//! **Unstable.** The faults of a run, with their rates and counts.
//!
//! Each seed draws its own rates, and most of them are zero. If everything failed all the time, no
//! run would reach the bugs that need a long quiet phase first (swarm testing).

use crate::choices::Choices;

/// Everything that can go wrong.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Fault {
    /// A message is lost, and its connection breaks because the stream has a gap.
    MessageLost,
    /// A message arrives twice.
    MessageDuplicated,
    /// A message overtakes earlier ones on its connection.
    MessageReordered,
    /// A message takes much longer than usual.
    MessageDelayed,
    /// A connection breaks and loses its messages in flight.
    ConnectionReset,
    /// Two sets of members cannot reach each other.
    Partition,
    /// A member receives nothing from another, which still receives its messages.
    PartitionOneWay,
    /// A process crashes. Its writes stay in the page cache.
    ProcessKilled,
    /// A host loses power, and some unsynced writes are lost.
    PowerLost,
    /// A process crashes during a disk operation.
    CrashInOperation,
    /// All processes crash at once.
    ClusterKilled,
    /// A sync fails.
    SyncFailed,
    /// A disk has no free space for a while.
    DiskFull,
    /// A bit of a member's log flips at rest. The member may reject such a log permanently.
    BitFlipped,
    /// A process is paused for a while.
    Paused,
    /// A sync takes much longer than usual.
    SyncSlow,
    /// A member's wall clock jumps.
    ClockJumped,
    /// Two members cannot reach each other. All others reach both.
    PairCut,
    /// Two sets of members cannot reach each other. One further member reaches both.
    PartitionBridge,
    /// The members form a chain in which each reaches only its neighbours.
    PartitionChain,
    /// Messages between two members are slow for a while, in one direction or both.
    LinkSlow,
    /// A disk completes no sync for a long time, or until a supervisor kills the process.
    SyncHung,
    /// A member's monotonic clock runs faster or slower than the others'.
    ClockDrifted,
    /// A process crashes during or right after a renaming, or a sync of the directory, the log or
    /// the storage engine.
    CrashAtWorst,
    /// A power failure takes back a file's new name that was not synced.
    NameLost,
    /// A write fails after a part of it.
    WriteFailed,
    /// A write stops early for lack of space, even where space is allocated already. File systems
    /// that never write in place do that.
    WriteShort,
    /// A read fails once.
    ReadFailed,
    /// A sector that was being written during a power failure becomes unreadable.
    SectorUnreadable,
    /// A sector of the log or the storage engine becomes unreadable at rest.
    SectorSpoiled,
    /// A write lands at a wrong place or nowhere. The right place keeps the old data.
    WriteMisdirected,
    /// A bit of the storage engine's file flips at rest.
    EngineBitFlipped,
    /// The operator requests a membership change: more members, fewer, or others.
    MembersChanged,
    /// The operator requests a leadership transfer.
    LeadershipMoved,
    /// A disk completes no sync until its process aborts, or for longer. No supervisor ends the
    /// process.
    DiskStalled,
    /// A state machine applies another command than the log contains.
    MachineErred,
    /// The operator restarts a member with other flags.
    MemberRestarted,
    /// The operator gives one, several or all members new addresses.
    AddressChanged,
    /// Other files fill a member's disk until the operator frees it.
    DiskFilled,
    /// The operator stops a member for a long time, as for repairs.
    MemberStopped,
    /// The operator adds, removes, promotes or moves a member through the API.
    MembershipRequested,
    /// The operator restores a disk from an older image.
    DiskRolledBack,
    /// A member's host is cloned, and both copies run.
    MemberCloned,
    /// All members but one are lost permanently, and the operator forces a new cluster from the
    /// remaining one.
    ClusterForced,
    /// The operator replaces all members by a restored backup.
    BackupRestored,
    /// A state machine on a worker takes seconds for a batch, a query or a snapshot.
    MachineSlow,
    /// The operator freezes the cluster with the alarm CORRUPT, and disarms it later.
    AlarmRaised,
    /// The operator writes many large values at once.
    BulkLoaded,
    /// One process or all stand still for many election timeouts.
    PausedLong,
    /// One host or all are suspended for that long. Their monotonic clocks stand still too.
    Suspended,
    /// A process starts with a wall clock that is off by days.
    ClockWrong,
    /// A member cannot dial others, or be dialled by them. Connections the other way work.
    DialBlocked,
    /// One class of a member's connections is blocked. The other classes work.
    ClassCut,
    /// Large packets from or to a member are lost. Small ones pass.
    LargeLost,
    /// Some members start on empty disks, until the operator mounts their volumes.
    VolumesMissing,
}

/// Every fault, in order.
pub const FAULTS: [Fault; 55] = [
    Fault::MessageLost,
    Fault::MessageDuplicated,
    Fault::MessageReordered,
    Fault::MessageDelayed,
    Fault::ConnectionReset,
    Fault::Partition,
    Fault::PartitionOneWay,
    Fault::ProcessKilled,
    Fault::PowerLost,
    Fault::CrashInOperation,
    Fault::ClusterKilled,
    Fault::SyncFailed,
    Fault::DiskFull,
    Fault::BitFlipped,
    Fault::Paused,
    Fault::SyncSlow,
    Fault::ClockJumped,
    Fault::PairCut,
    Fault::PartitionBridge,
    Fault::PartitionChain,
    Fault::LinkSlow,
    Fault::SyncHung,
    Fault::ClockDrifted,
    Fault::CrashAtWorst,
    Fault::NameLost,
    Fault::WriteFailed,
    Fault::WriteShort,
    Fault::ReadFailed,
    Fault::SectorUnreadable,
    Fault::SectorSpoiled,
    Fault::WriteMisdirected,
    Fault::EngineBitFlipped,
    Fault::MembersChanged,
    Fault::LeadershipMoved,
    Fault::DiskStalled,
    Fault::MachineErred,
    Fault::MemberRestarted,
    Fault::AddressChanged,
    Fault::DiskFilled,
    Fault::MemberStopped,
    Fault::MembershipRequested,
    Fault::DiskRolledBack,
    Fault::MemberCloned,
    Fault::ClusterForced,
    Fault::BackupRestored,
    Fault::MachineSlow,
    Fault::AlarmRaised,
    Fault::BulkLoaded,
    Fault::PausedLong,
    Fault::Suspended,
    Fault::ClockWrong,
    Fault::DialBlocked,
    Fault::ClassCut,
    Fault::LargeLost,
    Fault::VolumesMissing,
];

/// The operator's actions, as opposed to failures.
pub const OPERATIONS: [Fault; 12] = [
    Fault::MemberRestarted,
    Fault::AddressChanged,
    Fault::DiskFilled,
    Fault::MemberStopped,
    Fault::MembershipRequested,
    Fault::DiskRolledBack,
    Fault::MemberCloned,
    Fault::ClusterForced,
    Fault::BackupRestored,
    Fault::AlarmRaised,
    Fault::BulkLoaded,
    Fault::VolumesMissing,
];

/// Faults that take effect only together with another one. A seed that enables the first fault of a
/// pair also enables the second.
const NEEDS: [(Fault, Fault); 4] = [
    (Fault::NameLost, Fault::PowerLost),
    (Fault::NameLost, Fault::CrashAtWorst),
    (Fault::SectorUnreadable, Fault::PowerLost),
    (Fault::SectorUnreadable, Fault::CrashAtWorst),
];

/// The rate of each fault, in parts per million:
///
/// - message faults: per message
/// - slow syncs: per sync
/// - slow state machines: per batch or query; work on snapshots is slow more often
/// - bit flips in the log, and wrong clocks: per start of a process
/// - lost names and unreadable sectors: per name or sector that is not durable at a power failure
/// - all others: per fault period, and per member if the fault affects a single one
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultRates {
    parts: [u32; FAULTS.len()],
}

/// How many times each fault happened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultCounts {
    counts: [u64; FAULTS.len()],
}

impl Default for FaultCounts {
    fn default() -> FaultCounts {
        FaultCounts { counts: [0; FAULTS.len()] }
    }
}

impl Fault {
    /// The fault's name in reports and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Fault::MessageLost => "message-lost",
            Fault::MessageDuplicated => "message-duplicated",
            Fault::MessageReordered => "message-reordered",
            Fault::MessageDelayed => "message-delayed",
            Fault::ConnectionReset => "connection-reset",
            Fault::Partition => "partition",
            Fault::PartitionOneWay => "partition-one-way",
            Fault::ProcessKilled => "process-killed",
            Fault::PowerLost => "power-lost",
            Fault::CrashInOperation => "crash-in-operation",
            Fault::ClusterKilled => "cluster-killed",
            Fault::SyncFailed => "sync-failed",
            Fault::DiskFull => "disk-full",
            Fault::BitFlipped => "bit-flipped",
            Fault::Paused => "paused",
            Fault::SyncSlow => "sync-slow",
            Fault::ClockJumped => "clock-jumped",
            Fault::PairCut => "pair-cut",
            Fault::PartitionBridge => "partition-bridge",
            Fault::PartitionChain => "partition-chain",
            Fault::LinkSlow => "link-slow",
            Fault::SyncHung => "sync-hung",
            Fault::ClockDrifted => "clock-drifted",
            Fault::CrashAtWorst => "crash-at-worst",
            Fault::NameLost => "name-lost",
            Fault::WriteFailed => "write-failed",
            Fault::WriteShort => "write-short",
            Fault::ReadFailed => "read-failed",
            Fault::SectorUnreadable => "sector-unreadable",
            Fault::SectorSpoiled => "sector-spoiled",
            Fault::WriteMisdirected => "write-misdirected",
            Fault::EngineBitFlipped => "engine-bit-flipped",
            Fault::MembersChanged => "members-changed",
            Fault::LeadershipMoved => "leadership-moved",
            Fault::DiskStalled => "disk-stalled",
            Fault::MachineErred => "machine-erred",
            Fault::MemberRestarted => "member-restarted",
            Fault::AddressChanged => "address-changed",
            Fault::DiskFilled => "disk-filled",
            Fault::MemberStopped => "member-stopped",
            Fault::MembershipRequested => "membership-requested",
            Fault::DiskRolledBack => "disk-rolled-back",
            Fault::MemberCloned => "member-cloned",
            Fault::ClusterForced => "cluster-forced",
            Fault::BackupRestored => "backup-restored",
            Fault::MachineSlow => "machine-slow",
            Fault::AlarmRaised => "alarm-raised",
            Fault::BulkLoaded => "bulk-loaded",
            Fault::PausedLong => "paused-long",
            Fault::Suspended => "suspended",
            Fault::ClockWrong => "clock-wrong",
            Fault::DialBlocked => "dial-blocked",
            Fault::ClassCut => "class-cut",
            Fault::LargeLost => "large-lost",
            Fault::VolumesMissing => "volumes-missing",
        }
    }

    /// The fault of this name.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Fault> {
        FAULTS.into_iter().find(|fault| fault.name() == name)
    }

    /// Describes the fault in a sentence.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Fault::MessageLost => "a message is lost, and its connection breaks",
            Fault::MessageDuplicated => "a message arrives twice",
            Fault::MessageReordered => "a message overtakes those sent before it",
            Fault::MessageDelayed => "a message takes up to a few election timeouts",
            Fault::ConnectionReset => "a connection breaks and loses its messages",
            Fault::Partition => "two sets of members cannot reach each other for a while",
            Fault::PartitionOneWay => "messages pass only one way between two members",
            Fault::ProcessKilled => "a process crashes; its writes stay in the page cache",
            Fault::PowerLost => "a host loses power and some unsynced writes",
            Fault::CrashInOperation => "a process crashes during a disk operation",
            Fault::ClusterKilled => "all processes crash at once",
            Fault::SyncFailed => "a sync fails",
            Fault::DiskFull => "a disk has no space left for a while",
            Fault::BitFlipped => "a bit of a member's log flips at rest",
            Fault::Paused => "a process is paused for a while",
            Fault::SyncSlow => "a sync takes up to 1.5 seconds",
            Fault::ClockJumped => "a member's wall clock jumps by up to an hour",
            Fault::PairCut => "two members cannot reach each other; all others reach both",
            Fault::PartitionBridge => "two sets of members are cut off; one member reaches both",
            Fault::PartitionChain => "members form a chain; each reaches only its neighbours",
            Fault::LinkSlow => "a link between two members is slow for a while",
            Fault::SyncHung => "a disk completes no sync for a long while",
            Fault::ClockDrifted => "a member's monotonic clock runs faster or slower",
            Fault::CrashAtWorst => "a process crashes during or right after a renaming or sync",
            Fault::NameLost => "a power failure takes back a file's unsynced name",
            Fault::WriteFailed => "a write fails after a part of it",
            Fault::WriteShort => "a write stops early for lack of space",
            Fault::ReadFailed => "a read fails once",
            Fault::SectorUnreadable => "a power failure makes a sector in flight unreadable",
            Fault::SectorSpoiled => "a sector at rest becomes unreadable",
            Fault::WriteMisdirected => "a write lands at a wrong place, or nowhere",
            Fault::EngineBitFlipped => "a bit of the storage engine's file flips at rest",
            Fault::MembersChanged => "the operator requests a membership change",
            Fault::LeadershipMoved => "the operator requests a leadership transfer",
            Fault::DiskStalled => "a disk completes no sync until its process aborts",
            Fault::MachineErred => "a state machine applies a wrong command",
            Fault::MemberRestarted => "the operator restarts a member with other flags",
            Fault::AddressChanged => "the operator gives one, several or all members new addresses",
            Fault::DiskFilled => "a member's disk is full until the operator frees it",
            Fault::MemberStopped => "the operator stops a member for up to a minute",
            Fault::MembershipRequested => "the operator changes the members through the API",
            Fault::DiskRolledBack => "a member's disk is restored from an older image",
            Fault::MemberCloned => "a member's host is cloned, and both copies run",
            Fault::ClusterForced => "all members but one are lost, which forms a new cluster",
            Fault::BackupRestored => "a backup is restored in place of all members",
            Fault::MachineSlow => "a state machine on a worker takes seconds for a call",
            Fault::AlarmRaised => "the operator raises the alarm CORRUPT for some seconds",
            Fault::BulkLoaded => "the operator writes 128 values of 8 KiB at once",
            Fault::PausedLong => "one process or all are paused for up to 12 seconds",
            Fault::Suspended => "one host or all stand still, with their monotonic clocks",
            Fault::ClockWrong => "a process starts with a wall clock off by up to 30 days",
            Fault::DialBlocked => "a link between members can be dialled only one way",
            Fault::ClassCut => "one class of a member's connections is blocked",
            Fault::LargeLost => "large packets are lost, and small ones pass",
            Fault::VolumesMissing => "members start on empty disks for a while",
        }
    }

    /// Whether the fault corrupts more on a disk than a power failure may, so that the member may
    /// have to stop permanently. Such faults affect at most a minority.
    #[must_use]
    pub fn corrupts(self) -> bool {
        matches!(
            self,
            Fault::BitFlipped
                | Fault::SectorUnreadable
                | Fault::SectorSpoiled
                | Fault::WriteMisdirected
                | Fault::EngineBitFlipped
        )
    }

    /// Whether the fault needs an operator who uses the API.
    #[must_use]
    pub fn needs_api(self) -> bool {
        matches!(
            self,
            Fault::MembershipRequested
                | Fault::ClusterForced
                | Fault::BackupRestored
                | Fault::AlarmRaised
                | Fault::BulkLoaded
        )
    }

    /// Whether the fault needs a state machine with its own file.
    #[must_use]
    pub fn needs_engine(self) -> bool {
        self == Fault::EngineBitFlipped
    }

    /// Whether the fault needs a state machine that runs on a worker. An inline one that takes
    /// seconds is [`Fault::Paused`].
    #[must_use]
    pub fn needs_worker(self) -> bool {
        self == Fault::MachineSlow
    }

    /// The highest rate that a seed draws, in parts per million. With this fault alone at this rate
    /// a cluster still makes progress.
    #[must_use]
    pub fn rate_max(self) -> u32 {
        match self {
            Fault::MessageLost | Fault::ConnectionReset => 20_000,
            Fault::MessageDuplicated | Fault::MessageReordered => 100_000,
            Fault::MessageDelayed | Fault::SyncSlow => 50_000,
            Fault::Partition | Fault::PartitionOneWay | Fault::PairCut => 40_000,
            Fault::PartitionBridge | Fault::PartitionChain | Fault::LinkSlow => 40_000,
            Fault::Paused | Fault::ClockJumped | Fault::ClockDrifted => 40_000,
            Fault::ProcessKilled | Fault::PowerLost => 40_000,
            Fault::CrashInOperation | Fault::CrashAtWorst => 40_000,
            Fault::ClusterKilled => 10_000,
            Fault::SyncFailed | Fault::WriteFailed | Fault::ReadFailed => 10_000,
            Fault::DiskFull | Fault::WriteShort => 10_000,
            Fault::SyncHung => 4_000,
            Fault::NameLost => 800_000,
            Fault::BitFlipped => 500_000,
            Fault::SectorUnreadable => 200_000,
            Fault::SectorSpoiled | Fault::WriteMisdirected | Fault::EngineBitFlipped => 10_000,
            Fault::MembersChanged | Fault::LeadershipMoved => 60_000,
            Fault::DiskStalled => 4_000,
            Fault::MachineErred => 10_000,
            Fault::MemberRestarted => 10_000,
            Fault::AddressChanged => 10_000,
            Fault::DiskFilled | Fault::MemberStopped => 2_000,
            Fault::DiskRolledBack | Fault::MemberCloned => 2_000,
            Fault::ClusterForced | Fault::BackupRestored | Fault::VolumesMissing => 4_000,
            Fault::MembershipRequested => 60_000,
            Fault::MachineSlow => 500,
            Fault::AlarmRaised | Fault::BulkLoaded => 2_000,
            Fault::PausedLong | Fault::Suspended => 4_000,
            Fault::DialBlocked | Fault::ClassCut | Fault::LargeLost => 4_000,
            Fault::ClockWrong => 400_000,
        }
    }
}

impl FaultRates {
    /// No faults.
    #[must_use]
    pub fn none() -> FaultRates {
        FaultRates { parts: [0; FAULTS.len()] }
    }

    /// Draws the rates of one seed. Each allowed fault is off in three seeds of four, and otherwise
    /// has any rate up to its maximum.
    #[must_use]
    pub fn swarm(choices: &mut Choices, allowed: &[Fault]) -> FaultRates {
        let mut rates = FaultRates::none();
        // Runs without a worker do not depend on the faults of one.
        let mut of_workers = choices.apart(Fault::MachineSlow as u64);
        for fault in FAULTS {
            // Later faults use the same sequence, so that seeds keep their meaning.
            let is_later = fault >= Fault::MachineSlow;
            let choices = if is_later { &mut of_workers } else { &mut *choices };
            let on = choices.below(4) == 0;
            let parts = choices.between(1, u64::from(fault.rate_max())) as u32;
            if on && allowed.contains(&fault) {
                rates.parts[fault as usize] = parts;
            }
        }
        for (fault, needed) in NEEDS {
            if rates.of(fault) > 0 && rates.of(needed) == 0 && allowed.contains(&needed) {
                rates.parts[needed as usize] = needed.rate_max() / 2;
            }
        }
        rates
    }

    /// The higher of two rates for each fault.
    #[must_use]
    pub fn or(mut self, other: &FaultRates) -> FaultRates {
        for (parts, others) in self.parts.iter_mut().zip(&other.parts) {
            *parts = (*parts).max(*others);
        }
        self
    }

    /// Sets one rate.
    #[must_use]
    pub fn with(mut self, fault: Fault, parts: u32) -> FaultRates {
        self.parts[fault as usize] = parts;
        self
    }

    /// The rate of one fault.
    #[must_use]
    pub fn of(&self, fault: Fault) -> u32 {
        self.parts[fault as usize]
    }
}

impl FaultCounts {
    /// Counts one occurrence.
    pub fn count(&mut self, fault: Fault) {
        self.counts[fault as usize] += 1;
    }

    /// How many times a fault happened.
    #[must_use]
    pub fn of(&self, fault: Fault) -> u64 {
        self.counts[fault as usize]
    }

    /// How many times any fault happened.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &FaultCounts) {
        for (sum, count) in self.counts.iter_mut().zip(&other.counts) {
            *sum += count;
        }
    }
}

impl std::fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut first = true;
        for fault in FAULTS {
            if self.of(fault) == 0 {
                continue;
            }
            let gap = if first { "" } else { ", " };
            write!(f, "{gap}{} {}", fault.name(), self.of(fault))?;
            first = false;
        }
        if first {
            write!(f, "none")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_list_is_in_discriminant_order() {
        for (place, fault) in FAULTS.iter().enumerate() {
            assert_eq!(*fault as usize, place);
            assert_eq!(Fault::of_name(fault.name()), Some(*fault));
        }
    }

    #[test]
    fn swarm_disables_most_faults_but_covers_all_across_seeds() {
        let mut reached = FaultCounts::default();
        for seed in 0..100 {
            let rates = FaultRates::swarm(&mut Choices::of_seed(seed), &FAULTS);
            for fault in FAULTS {
                if rates.of(fault) > 0 {
                    reached.count(fault);
                }
            }
        }
        for fault in FAULTS {
            assert!((10..75).contains(&reached.of(fault)), "{}", fault.name());
        }
        let rates = FaultRates::swarm(&mut Choices::of_seed(3), &[]);
        assert_eq!(rates, FaultRates::none());
    }
}
