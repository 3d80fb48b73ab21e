//! Divides the terms into *histories* (`docs/internals/histories.md`).
//!
//! A forced recovery or a restore gives up committed entries, so what held before may no longer
//! hold. It therefore continues in a new history, a later block of terms. Every entry and message
//! has a term, and so shows on which side of the loss it was made.
//!
//! A new history must lie above all earlier ones, including those of which its members know
//! nothing, such as an earlier restore of the same backup. Only the clock can tell that. So a
//! history is *dated*: its number is the millisecond at which it began. The caller reads the clock.
//!
//! ```text
//! terms                       one history has      used by
//! below 2 * 10^17             10^9 terms           new clusters, and the shard directory
//! from there to the year 2086 10^6 terms           restores and forced recoveries
//! ```
//!
//! The last three bits of a history's number count the forced recoveries before it. A restore keeps
//! them, by which client sessions tell the two apart.
//!
//! The methods are hidden because `jangada` re-exports `Term`, and they are no part of its API.

use crate::contract::{Index, LogId, TERM_JUMP_MAX, Term};

/// The date 0 of a history: 2026-01-01, in Unix milliseconds.
pub const CALENDAR_EPOCH_MS: u64 = 1_767_225_600_000;

/// A restored log begins at a multiple of this index, or at index 1. No log gets this long.
pub const RESTORED_INDEX_STEP: u64 = 1_000_000_000_000;

/// The terms of an undated history. At an election a second, they last for 31 years, and a member
/// that has missed three forced recoveries still accepts the term ([`TERM_JUMP_MAX`]).
const UNDATED_TERMS: u64 = 1_000_000_000;

/// The undated histories that a restore skips. The old cluster may have used them after the backup.
const UNDATED_PER_RESTORE: u64 = 1_000;

/// The terms of a dated history. A cluster that uses them up goes on as after a forced recovery,
/// which ends its sessions and loses nothing.
const DATED_TERMS: u64 = 1_000_000;

/// The number of the history with the date 0. It is above what three restores can reach with the
/// highest count of earlier restores.
const FIRST_DATED: u64 = 200_000_000;

/// The last date, which leaves 10^17 terms below `LEADERLESS_TERM_MAX`.
const DATE_MS_MAX: u64 = 1_900_000_000_000;

/// Forced recoveries are counted modulo this number, which divides [`UNDATED_PER_RESTORE`]. It is
/// also the resolution of a date, in milliseconds.
const FORCES_MODULUS: u64 = 8;

impl Term {
    /// The number of the history to which this term belongs. A cluster begins in history 0.
    #[doc(hidden)]
    #[must_use]
    pub fn history(self) -> u64 {
        match self.date_ms() {
            Some(date_ms) => FIRST_DATED + date_ms,
            None => self.0 / UNDATED_TERMS,
        }
    }

    /// When this term's history began, in milliseconds after [`CALENDAR_EPOCH_MS`]. `None` if it is
    /// undated.
    #[doc(hidden)]
    #[must_use]
    pub fn date_ms(self) -> Option<u64> {
        Some(self.0.checked_sub(FIRST_DATED * UNDATED_TERMS)? / DATED_TERMS)
    }

    /// The first term of the following history. It counts as one more forced recovery.
    #[doc(hidden)]
    #[must_use]
    pub fn next_history(self) -> Term {
        Term::first_of(self.history() + 1)
    }

    /// The first term of a forced recovery from this term. `unix_ms` is the present time, or `None`
    /// while the cluster has members that know no dated histories.
    #[doc(hidden)]
    #[must_use]
    pub fn after_force(self, unix_ms: Option<u64>) -> Term {
        match unix_ms {
            Some(unix_ms) => self.dated_successor(self.history() + 1, unix_ms),
            None => self.next_history(),
        }
    }

    /// The first term of a restore from this term. `unix_ms` is as for [`Term::after_force`].
    #[doc(hidden)]
    #[must_use]
    pub fn after_restore(self, unix_ms: Option<u64>) -> Term {
        match unix_ms {
            Some(unix_ms) => self.dated_successor(self.history(), unix_ms),
            None => Term::first_of(self.history() + UNDATED_PER_RESTORE),
        }
    }

    /// The term within this one's history that stands for a backup with this `fingerprint`.
    #[doc(hidden)]
    #[must_use]
    pub fn marked_with(self, fingerprint: u64) -> Term {
        Term(Term::first_of(self.history()).0.saturating_add(fingerprint % DATED_TERMS))
    }

    /// Whether a forced recovery lies between an `earlier` term and this one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_forced_since(self, earlier: Term) -> bool {
        let modulus = if self.date_ms().is_some() { FORCES_MODULUS } else { UNDATED_PER_RESTORE };
        self.history() % modulus != earlier.history() % modulus
    }

    /// The highest term that elections and clocks can explain, for a member in this term. Restored
    /// members date their history by their own clocks, so one that is dated accepts any date.
    #[doc(hidden)]
    #[must_use]
    pub fn plausible_max(self) -> Term {
        let from = match self.date_ms() {
            Some(_) => self.max(Term::first_of(FIRST_DATED + DATE_MS_MAX)),
            None => self,
        };
        Term(from.0.saturating_add(TERM_JUMP_MAX))
    }

    /// The first term of the first later history that is not dated before `unix_ms`, and has the
    /// same count of forced recoveries as the history `like`.
    fn dated_successor(self, like: u64, unix_ms: u64) -> Term {
        let date_ms = unix_ms.saturating_sub(CALENDAR_EPOCH_MS).min(DATE_MS_MAX);
        let first = (FIRST_DATED + date_ms).max(self.history() + 1);
        Term::first_of(first + like.wrapping_sub(first) % FORCES_MODULUS)
    }

    fn first_of(history: u64) -> Term {
        let undated = history.min(FIRST_DATED);
        Term(
            (history - undated).saturating_mul(DATED_TERMS).saturating_add(undated * UNDATED_TERMS),
        )
    }
}

impl LogId {
    /// Whether this is no entry, but stands for the backup with which a restored log begins. No
    /// leader has its term: the members date their history when they first elect one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_restored(self) -> bool {
        let Index(index) = self.index;
        self.term.date_ms().is_some() && (index == 1 || index.is_multiple_of(RESTORED_INDEX_STEP))
    }

    /// The [date](Term::date_ms) of this entry's history, if the entry is the first after a restore
    /// or a forced recovery. `previous` is the entry before it.
    #[doc(hidden)]
    #[must_use]
    pub fn begins_history(self, previous: LogId) -> Option<u64> {
        let date_ms = self.term.date_ms()?;
        (previous.is_restored() || self.term.is_forced_since(previous.term)).then_some(date_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::LEADERLESS_TERM_MAX;

    const NOW_MS: u64 = CALENDAR_EPOCH_MS + 32_000_000_000;

    /// Terms of a new cluster, of released forced recoveries and restores, and dated ones.
    fn terms() -> impl Iterator<Item = Term> {
        let dated = (0..FORCES_MODULUS).map(|forces| Term::first_of(FIRST_DATED + 5_000 + forces));
        [0, 7, 1_000_000_003, 999_000_000_000, 65_536_000_000_000_002]
            .map(Term)
            .into_iter()
            .chain(dated)
    }

    #[test]
    fn a_later_history_lies_above_an_earlier_one_of_which_it_knows_nothing() {
        let begin = |term: Term, at| [term.after_force(Some(at)), term.after_restore(Some(at))];
        for first_ms in NOW_MS..NOW_MS + FORCES_MODULUS {
            let earlier = terms().flat_map(|term| begin(term, first_ms)).max();
            let later = terms().flat_map(|term| begin(term, first_ms + FORCES_MODULUS)).min();
            assert!(earlier.map(Term::history) < later.map(Term::history));
        }
    }

    #[test]
    fn with_any_clock_the_history_rises_and_only_a_force_counts_as_one() {
        for term in terms() {
            for clock in [None, Some(0), Some(NOW_MS), Some(u64::MAX)] {
                let (forced, restored) = (term.after_force(clock), term.after_restore(clock));
                assert!(forced.min(restored).history() > term.history());
                assert!(forced.max(restored) < LEADERLESS_TERM_MAX);
                assert!(forced.is_forced_since(term) && !restored.is_forced_since(term));
            }
        }
    }

    #[test]
    fn undated_terms_have_the_histories_of_the_first_release() {
        assert_eq!(Term(1_000_000_003).history(), 1);
        assert_eq!(Term(5).after_force(None), Term(1_000_000_000));
        assert_eq!(Term(1_000_000_003).after_restore(None), Term(1_001_000_000_000));
        assert!(Term(8_000_000_000).is_forced_since(Term(5)));
    }

    #[test]
    fn only_a_dated_member_accepts_any_date() {
        let late = Term(1).after_restore(Some(u64::MAX));
        assert!(late <= Term(1).after_restore(Some(0)).plausible_max());
        assert_eq!(Term(7).plausible_max(), Term(7 + TERM_JUMP_MAX));
    }

    #[test]
    fn a_history_begins_once_although_a_late_member_dates_it_again() {
        let at = |index, term| LogId { index: Index(index), term };
        let backup = at(1, Term(1).after_restore(Some(0)));
        let first = at(2, backup.term.after_restore(Some(NOW_MS)));
        let redated = at(3, backup.term.after_restore(Some(NOW_MS + 80)));
        let forced = at(4, redated.term.after_force(Some(NOW_MS + 800)));
        assert_eq!(first.begins_history(backup), Some(32_000_000_000));
        assert_eq!(redated.begins_history(first), None);
        assert_eq!(forced.begins_history(redated), Some(32_000_000_801));
    }
}
