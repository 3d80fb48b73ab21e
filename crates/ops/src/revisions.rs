//! The revision with which a new history begins (`docs/internals/histories.md`).
//!
//! Clients keep revisions as fencing tokens, in caches and to resume watches. So a restored or
//! forced cluster must begin above every revision that an earlier history may have given out. It
//! takes a number that rises with the clock faster than any cluster writes.

use jangada_raft::CALENDAR_EPOCH_MS;

/// A revision that is not this far above the known ones shows a wrong clock. With a right clock,
/// the store's scale gains as much in 40 ms, less than a recovery takes.
const LEAD_MIN: u64 = 10_000;

/// How the revisions of a server follow the clock.
#[derive(Clone, Copy, Debug)]
pub struct RevisionScale {
    /// The revisions of a millisecond. No cluster keeps this up on average from its start.
    per_ms: u64,
    /// How far the revision rises at least if the clock is wrong: more than a member can lag by.
    bump: u64,
}

impl RevisionScale {
    /// The store's revisions. A higher rate would soon exceed 14 digits, beyond which clients in
    /// Lua print a revision inexactly.
    pub const STORE: RevisionScale = RevisionScale { per_ms: 250, bump: 1_000_000_000 };

    /// ZooKeeper's zxids. The bump is one of its epochs.
    pub const ZXIDS: RevisionScale = RevisionScale { per_ms: 1 << 20, bump: 1 << 32 };

    /// The first revision of a history with this [date](jangada_raft::Term::date_ms). `known` is
    /// the highest revision of which the new cluster knows.
    #[must_use]
    pub fn first_revision(self, known: u64, date_ms: u64) -> u64 {
        let by_clock = date_ms.saturating_mul(self.per_ms);
        if !self.is_behind(known, date_ms) {
            return by_clock;
        }

        // Whole bumps are added to the clock's number, so that a clock which is wrong but runs
        // still tells two restores apart.
        let lacking = known.saturating_add(self.bump).saturating_sub(by_clock);
        by_clock.saturating_add(lacking.div_ceil(self.bump).saturating_mul(self.bump))
    }

    /// Whether a `known` revision shows that the clock behind this date is wrong, or has been.
    #[must_use]
    pub fn is_behind(self, known: u64, date_ms: u64) -> bool {
        date_ms.saturating_mul(self.per_ms) < known.saturating_add(LEAD_MIN)
    }

    /// The earliest Unix time in milliseconds whose history begins above the `known` revision.
    #[must_use]
    pub fn time_above(self, known: u64) -> u64 {
        CALENDAR_EPOCH_MS + known.saturating_add(LEAD_MIN).div_ceil(self.per_ms)
    }

    /// A revision above `known` on which members agree that are restored one by one, although the
    /// old cluster may go on uploading meanwhile: a multiple of the bump.
    #[must_use]
    pub fn round_above(self, known: u64) -> u64 {
        (known / self.bump).saturating_add(1).saturating_mul(self.bump)
    }
}

/// The date of a history that begins at this Unix time, both in milliseconds.
#[must_use]
pub fn date_of(unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(CALENDAR_EPOCH_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: RevisionScale = RevisionScale::STORE;

    #[test]
    fn a_right_clock_alone_decides() {
        for known in [1, 7_999_999_000_000] {
            assert_eq!(STORE.first_revision(known, 32_000_000_000), 8_000_000_000_000);
        }
    }

    #[test]
    fn a_clock_that_is_behind_gives_a_bump_and_still_orders_two_restores() {
        let known = 8_000_000_000_123;
        let [first, second] = [1_000, 3_000].map(|date_ms| STORE.first_revision(known, date_ms));
        assert!(known + 1_000_000_000 <= first && first + 500_000 == second);
    }

    #[test]
    fn the_time_above_a_revision_is_not_behind_it() {
        let date_ms = date_of(STORE.time_above(123_456_789));
        assert!(
            !STORE.is_behind(123_456_789, date_ms) && STORE.is_behind(123_456_789, date_ms - 1)
        );
    }
}
