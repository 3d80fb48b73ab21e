//! Tells how long ago a revision was written, at least, without a wall clock.
//!
//! A lock-delay must not end early, whatever any clock does. A member cannot know when another one
//! has written a record, but it knows when it first saw that record's revision, and the write came
//! before. So each member notes its revision several times a second, by its monotonic clock. After
//! a restart all revisions are new to it, and a delay then lasts longer.

use std::collections::VecDeque;
use std::time::Duration;

/// The highest age that can be told.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(60);

/// By how much an age may be too low. A revision is noted at most once in this time.
pub(crate) const AGE_PRECISION: Duration = Duration::from_millis(200);

/// When a member has seen its revisions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ages {
    /// Revisions with the monotonic times at which they were seen, oldest first.
    seen: VecDeque<(i64, Duration)>,
    /// The time of the last call of [`Ages::note`].
    now: Duration,
}

impl Ages {
    /// Records that the member had applied `revision` before `now`. Call it several times a second.
    pub(crate) fn note(&mut self, revision: i64, now: Duration) {
        let is_due = self.seen.back().is_none_or(|(_, at)| *at + AGE_PRECISION / 2 <= now);
        if is_due {
            self.note_exactly(revision, now);
        }
    }

    /// As [`Ages::note`], however recent the last note is.
    pub(crate) fn note_exactly(&mut self, revision: i64, now: Duration) {
        self.now = now;
        if self.seen.back().is_none_or(|(last, _)| *last < revision) {
            self.seen.push_back((revision, now));
        }
        while self.seen.get(1).is_some_and(|(_, at)| *at + AGE_MAX <= now) {
            self.seen.pop_front();
        }
    }

    /// The least age of `revision`; `None` if it is newer than all that were noted.
    pub(crate) fn of(&self, revision: i64) -> Option<Duration> {
        let place = self.seen.partition_point(|(seen, _)| *seen < revision);
        self.seen.get(place).map(|(_, at)| self.now.saturating_sub(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_as_old_as_the_first_note_that_includes_it() {
        let mut ages = Ages::default();
        for second in 0..=100 {
            ages.note(10 * second, Duration::from_secs(second.unsigned_abs()));
        }
        assert_eq!(ages.of(945), Some(Duration::from_secs(5)));
        assert_eq!(ages.of(1), Some(AGE_MAX));
        assert_eq!(ages.of(1001), None);
        assert_eq!(ages.seen.len(), 61);
    }
}
