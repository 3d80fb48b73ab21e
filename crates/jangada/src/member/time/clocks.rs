//! Compares wall clocks: those of the voters, and one machine's with its monotonic clock.

use jangada_raft::{Configuration, NodeId};

use crate::member::Now;

/// Clocks agree if they differ by at most this much. etcd warns of the same difference.
const TOLERANCE_MS: u64 = 1_000;

/// Whether the machine may have been suspended, so that all that follows the monotonic clock is
/// behind. The wall clock has then gained on the monotonic one, unless it was also set back.
pub(super) fn has_leapt(before: Now, now: Now) -> bool {
    let elapsed_ms = now.monotonic_us.saturating_sub(before.monotonic_us) / 1000;
    let has_gained = now.wall_ms.saturating_sub(before.wall_ms) > elapsed_ms + TOLERANCE_MS;
    let was_set_back = before.wall_ms.saturating_sub(now.wall_ms) > TOLERANCE_MS;
    has_gained || was_set_back
}

/// Whether a wall clock has advanced as much as the monotonic clock, within the tolerance.
pub(super) fn has_kept_pace(before: Now, now: Now) -> bool {
    let elapsed_ms = now.monotonic_us.saturating_sub(before.monotonic_us) / 1000;
    before.wall_ms.saturating_add(elapsed_ms).abs_diff(now.wall_ms) <= TOLERANCE_MS
}

/// A comparison of the voters' wall clocks. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clocks {
    /// The latest time on which a quorum agrees. It is the lowest clock of that quorum, so it is
    /// not ahead if only a minority is wrong.
    pub(super) agreed_ms: Option<u64>,
    /// The latest time that the clocks of a quorum have reached; 0 if too few are known.
    pub(super) reached_ms: u64,
    /// Whether no further voter can be expected to answer.
    pub(super) is_complete: bool,
    /// See [`Status::clock_offset_ms`](crate::member::Status::clock_offset_ms).
    pub(super) offset_ms: i64,
    /// Since which monotonic time a voter's clock shows that this machine was not suspended.
    pub(super) awake_since_us: Option<u64>,
}

impl Clocks {
    /// `clock_of` returns a voter's clock if that is known, and `is_awaited` whether a new reading
    /// of it can be expected soon.
    pub(super) fn compare(
        configuration: &Configuration,
        own_ms: u64,
        clock_of: &dyn Fn(NodeId) -> Option<u64>,
        is_awaited: &dyn Fn(NodeId) -> bool,
    ) -> Clocks {
        let voters = || configuration.voters.iter().chain(&configuration.outgoing).copied();
        let known = || voters().filter_map(clock_of);
        let offset_from = |time_ms| own_ms.wrapping_sub(time_ms).cast_signed();
        let has_quorum = |lowest_ms: &u64| {
            let close = *lowest_ms..=lowest_ms.saturating_add(TOLERANCE_MS);
            configuration.is_quorum(|voter| clock_of(voter).is_some_and(|ms| close.contains(&ms)))
        };

        let reached_ms = configuration.quorum_value(|voter| clock_of(voter).unwrap_or(0));
        let agreed_ms = Some(reached_ms).filter(has_quorum);
        let agreed_ms = agreed_ms.or_else(|| known().filter(has_quorum).max());
        if let Some(time_ms) = agreed_ms {
            let offset_ms = offset_from(time_ms);
            return Clocks {
                agreed_ms,
                reached_ms,
                is_complete: true,
                offset_ms,
                awake_since_us: None,
            };
        }

        // Nobody can tell which clock is wrong, so each member reports its largest difference.
        let farthest_ms = known().filter(|_| reached_ms > 0).max_by_key(|ms| ms.abs_diff(own_ms));
        let is_complete = !voters().any(is_awaited);
        let offset_ms = farthest_ms.map_or(0, offset_from);
        Clocks { agreed_ms, reached_ms, is_complete, offset_ms, awake_since_us: None }
    }
}

/// Whether a clock with this [offset](crate::member::Status::clock_offset_ms) is too far off to
/// count.
pub(in crate::member) fn is_stray(offset_ms: i64) -> bool {
    offset_ms.unsigned_abs() > TOLERANCE_MS
}
