//! The limits and intervals of a member.

use jangada_raft::{Index, Limits};

use super::StartError;
use crate::machine::snapshot::CHUNK_BYTES_MAX;

/// The limits and intervals of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The interval between a leader's heartbeats, in microseconds like all times here. By default
    /// 100 ms.
    pub heartbeat_interval_us: u64,
    /// The minimum time that a follower waits for its leader before it campaigns. It must cover
    /// several heartbeats, or healthy leaders are deposed. By default one second.
    pub election_timeout_us: u64,
    /// How long a request waits for a leader, and then a proposal for its result. By default seven
    /// seconds.
    pub leader_wait_us: u64,
    /// The limits of the consensus module.
    pub limits: Limits,
    /// The most bytes of durable and applied entries that stay in memory for lagging followers. By
    /// default 1 MiB.
    pub entry_cache_bytes_max: u64,
    /// The most bytes of commands that wait for a leader or for room in its log. Further ones are
    /// rejected as [busy](crate::ProposeError::Busy). By default 64 MiB.
    pub held_bytes_max: u64,
    /// The most bytes of entries applied in one batch. Replies and queries wait for its end, and so
    /// do heartbeats if the state machine runs inline. By default 4 MiB.
    pub apply_bytes_max: u64,
    /// How many committed entries may wait for a leader's state machine on a worker. Further
    /// commands wait before they enter the log. By default 65,536.
    pub unapplied_entries_max: u64,
    /// How many bytes of the log stay for lagging followers, to spare them a snapshot, although the
    /// state machine has persisted their entries. By default 64 MiB.
    pub trailing_bytes_max: u64,
    /// The size in bytes up to which the log may grow for the receiver of a snapshot, which needs
    /// the entries that are committed in the meantime. Twice the snapshot's size comes on top. By
    /// default 1 GiB.
    pub transfer_log_bytes_max: u64,
    /// The most bytes of snapshots that are sent per second. By default 1 GiB.
    pub snapshot_bytes_per_second: u64,
    /// The most bytes of one snapshot in flight, which may be in memory at either end. Within this
    /// limit, the window follows the link. A transport's queue for snapshots must hold three such
    /// windows. By default 16 MiB.
    pub snapshot_window_bytes_max: u64,
    /// The approximate size of a snapshot chunk in bytes. By default 256 KiB.
    pub snapshot_chunk_bytes: usize,
    /// How many bytes are applied between saves of an in-memory state machine, or the state's size
    /// if that is larger. By default 64 MiB.
    pub save_after_bytes: u64,
    /// How long a write to the log may take before the process stops
    /// ([`Effect::Abort`](crate::driver::Effect)). By default one minute.
    pub stall_abort_us: u64,
    /// How much this member is preferred as the leader. Leadership moves to the voter with the
    /// highest priority that is healthy and up to date, and stays where it is among equals. The
    /// members' priorities need no agreement, and may change with any restart. By default 0.
    pub priority: u32,
    /// Whether this member keeps the cluster version from rising, so that the previous program can
    /// still take the place of any member. The hold ends with its membership, and does not cover
    /// the groups of a host. By default `false`.
    pub holds_version: bool,
    /// How long a stopping member may take to save its state, if it
    /// [guards its replay](crate::raw::StateMachine::GUARDS_REPLAY). By default one minute.
    pub final_save_us: u64,
    /// Makes this member's state count, if it starts with a [divergence](crate::raw::Divergence) at
    /// exactly this index. A setting that was left behind thus decides no later one.
    pub trusted_at: Option<Index>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            // etcd's defaults.
            heartbeat_interval_us: 100_000,
            election_timeout_us: 1_000_000,
            // etcd's request timeout: five seconds and two election timeouts.
            leader_wait_us: 7_000_000,
            limits: Limits::default(),
            // A follower that lags further is served from the log, which is usually in the page
            // cache.
            entry_cache_bytes_max: 1 << 20,
            // As much as a leader accepts uncommitted, so that a burst of large values can wait
            // too.
            held_bytes_max: 64 << 20,
            // A few milliseconds of work.
            apply_bytes_max: 4 << 20,
            // More than all clients have in flight, and what a database applies within seconds.
            unapplied_entries_max: 1 << 16,
            // Covers a one-minute outage at one megabyte per second.
            trailing_bytes_max: 64 << 20,
            // Covers a transfer of ten minutes at the same rate.
            transfer_log_bytes_max: 1 << 30,
            // More than most disks take. The window leaves the network to other messages.
            snapshot_bytes_per_second: 1 << 30,
            // Fills a gigabit link with a round trip of over 100 ms.
            snapshot_window_bytes_max: 16 << 20,
            // Makes a message's overhead negligible, yet is read or staged without a long pause.
            snapshot_chunk_bytes: 256 << 10,
            // As much as the log retains anyway.
            save_after_bytes: 64 << 20,
            // Longer than a storage system needs to fail over.
            stall_abort_us: 60_000_000,
            priority: 0,
            holds_version: false,
            // Enough for several gigabytes.
            final_save_us: 60_000_000,
            trusted_at: None,
        }
    }
}

/// The cap on options that are meant as unlimited, in microseconds or bytes. Sums of a few such
/// values do not overflow.
pub(super) const UNLIMITED: u64 = 1 << 56;

/// A snapshot's window may take this fraction of a process's memory. A leader has two of them.
const WINDOW_MEMORY_PARTS: u64 = 64;

impl Options {
    /// The default options for a process that may use `memory_bytes`, if that is known.
    #[must_use]
    pub fn within(memory_bytes: Option<u64>) -> Options {
        let options = Options::default();
        let share = memory_bytes.map_or(u64::MAX, |bytes| bytes / WINDOW_MEMORY_PARTS);
        Options {
            snapshot_window_bytes_max: share.min(options.snapshot_window_bytes_max),
            ..options
        }
    }

    /// The encoded [`Versions`](crate::raw::Versions) to which a member agrees, and which it
    /// reports in its handshakes, if its program supports `level`.
    #[must_use]
    pub fn offered_level(&self, level: u16) -> u16 {
        // The cluster version never falls, so a member that offers none leaves it as it is.
        if self.holds_version { 0 } else { level }
    }

    /// Rejects options that cannot work, and caps the unlimited ones.
    pub(super) fn checked(self) -> Result<Options, StartError> {
        let (heartbeat_us, timeout_us) = (self.heartbeat_interval_us, self.election_timeout_us);
        let positive = [
            ("heartbeat_interval_us", heartbeat_us),
            ("unapplied_entries_max", self.unapplied_entries_max),
            ("leader_wait_us", self.leader_wait_us),
            ("stall_abort_us", self.stall_abort_us),
            ("snapshot_chunk_bytes", self.snapshot_chunk_bytes as u64),
            ("limits.inflight_messages_max", self.limits.inflight_messages_max as u64),
            ("limits.inflight_bytes_max", self.limits.inflight_bytes_max),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(StartError::Options(format!("{name} is 0; make it at least 1")));
        }
        if timeout_us.min(UNLIMITED) <= heartbeat_us {
            return Err(StartError::Options(format!(
                "an election timeout of {timeout_us} us leaves a leader no time for a heartbeat \
                 every {heartbeat_us} us; make it several times as long"
            )));
        }
        Ok(Options {
            election_timeout_us: timeout_us.min(UNLIMITED),
            leader_wait_us: self.leader_wait_us.min(UNLIMITED),
            final_save_us: self.final_save_us.min(UNLIMITED),
            entry_cache_bytes_max: self.entry_cache_bytes_max.min(UNLIMITED),
            snapshot_window_bytes_max: self.snapshot_window_bytes_max.min(UNLIMITED),
            snapshot_chunk_bytes: self.snapshot_chunk_bytes.min(CHUNK_BYTES_MAX),
            ..self
        })
    }
}
