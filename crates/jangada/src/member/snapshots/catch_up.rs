//! Slows writers down for a peer that has received a snapshot, but cannot catch up with the log.
//!
//! A peer on a slower link or disk may take entries more slowly than clients write them. Its lag
//! then grows until the log gives up those entries, and it needs another snapshot, for ever. So the
//! leader accepts commands only half of the time, for as long as such a peer is far behind and
//! makes progress. A peer that makes none slows nobody.

use jangada_raft::Index;

/// The time over which progress is measured. A peer is far behind if it lacks entries of this age.
const PERIOD_US: u64 = 2_000_000;

/// Commands are accepted for this long, and then held for as long: the most that one is delayed.
const PAUSE_US: u64 = 20_000;

/// Compares one peer's progress with the leader's.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    /// When the present period began, what the peer held then, and what the leader had applied.
    began_us: u64,
    held: Index,
    applied: Index,
    pub(super) slows_writers: bool,
}

impl CatchUp {
    pub(super) fn begin(now_us: u64, held: Index, applied: Index) -> CatchUp {
        CatchUp { began_us: now_us, held, applied, slows_writers: false }
    }

    /// Decides anew at the end of each period.
    pub(super) fn observe(&mut self, now_us: u64, held: Index, applied: Index) {
        if now_us < self.began_us + PERIOD_US {
            return;
        }
        let taken = held.0.saturating_sub(self.held.0);
        let written = applied.0.saturating_sub(self.applied.0);
        let is_far_behind = held < self.applied;
        // A peer that gains only because writers are slowed would fall back without that.
        let needs_help = taken <= written || self.slows_writers;
        let slows_writers = taken > 0 && is_far_behind && needs_help;
        *self = CatchUp { slows_writers, ..CatchUp::begin(now_us, held, applied) };
    }
}

/// If slowed writers are held at `now_us`, returns when they may go on.
pub(super) fn pause_end_us(now_us: u64) -> Option<u64> {
    let slot = now_us / PAUSE_US;
    (slot % 2 == 1).then_some((slot + 1) * PAUSE_US)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns in which of ten periods writers are slowed, if they would write `written` entries in
    /// each, and a peer that begins `lag` entries behind can take `taken`.
    fn slowed(lag: u64, written: u64, taken: u64) -> String {
        let (mut held, mut applied) = (0, lag);
        let mut catch_up = CatchUp::begin(0, Index(held), Index(applied));
        let each = (1..=10).map(|period| {
            let is_slowed = catch_up.slows_writers;
            applied += if is_slowed { written / 2 } else { written };
            held = applied.min(held + taken);
            catch_up.observe(period * PERIOD_US, Index(held), Index(applied));
            if is_slowed { 'x' } else { '.' }
        });
        each.collect()
    }

    #[test]
    fn writers_are_slowed_only_for_a_peer_that_progresses_but_falls_behind() {
        assert_eq!(slowed(150, 100, 80), ".xxxx...xx", "it is slower than the writers");
        assert_eq!(slowed(5000, 100, 120), "..........", "it catches up by itself");
        assert_eq!(slowed(5000, 100, 0), "..........", "it is stuck");
        assert_eq!(slowed(30, 100, 100), "..........", "it is only far away");
    }

    #[test]
    fn slowed_writers_are_held_half_of_the_time() {
        let held = (0..1000).filter_map(|ms| Some(pause_end_us(ms * 1000)? - ms * 1000));
        assert_eq!((held.clone().count(), held.max()), (500, Some(PAUSE_US)));
    }
}
