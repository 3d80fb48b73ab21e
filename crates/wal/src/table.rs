//! The recovery decision: what to do with the next batch, given the observations.
//! `docs/internals/log-format.md` explains each row, in the section "The recovery table".
//!
//! An invalid batch may be a torn write, which was never acknowledged and can be dropped, or
//! corruption, where dropping it would lose acknowledged entries. The decision is a table that a
//! test checks for every combination. What corruption means for each group is decided later, in
//! `replay.rs`.
//!
//! Invariant: exactly one row matches any combination of observations.

/// The facts about one position in a segment: the columns of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Observed {
    /// The header or the trailer is valid and belongs here.
    pub(crate) list: bool,
    /// Every entry is valid; meaningless without a list.
    pub(crate) entries: bool,
    /// A whole sector of the corrupt part is zeros: it was never written.
    pub(crate) blank: bool,
    /// A valid record states that this position was durable.
    pub(crate) stated: bool,
}

/// What recovery does at a position.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Decision {
    /// The batch is complete, and becomes part of the log.
    Accept,
    /// Nothing was written here: the log ends.
    End,
    /// A torn write: the log ends before the batch.
    Torn,
    /// Corrupt entries with known log IDs: accept the batch, and note them.
    Keep,
    /// Corruption of unknown contents: note a gap, and go on with the next legible batch.
    Gap,
}

/// A row: a pattern of four columns ('1' yes, '0' no, '.' either), and the decision. The columns
/// are: list, entries, blank, stated.
type Row = (&'static str, Decision);

const TABLE: [Row; 7] = [
    // Complete batches are accepted, durable or not.
    ("11..", Decision::Accept),
    // No part is valid, and no record states that the batch was durable.
    ("0.10", Decision::End),
    ("0.00", Decision::Torn),
    // No part is valid, but this position was durable.
    ("0..1", Decision::Gap),
    // A sector was never written, and no record states that the batch was durable.
    ("1010", Decision::Torn),
    // Every sector was written, or the batch was durable. So this is corruption, and the list has
    // the log IDs.
    ("1000", Decision::Keep),
    ("10.1", Decision::Keep),
];

impl Observed {
    fn rows(self) -> impl Iterator<Item = &'static Row> {
        let columns = [self.list, self.entries, self.blank, self.stated];
        TABLE.iter().filter(move |(pattern, _)| {
            pattern.bytes().zip(columns).all(|(byte, column)| match byte {
                b'1' => column,
                b'0' => !column,
                _ => true,
            })
        })
    }

    pub(crate) fn decide(self) -> Decision {
        self.rows().next().expect("exactly one row matches").1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = Observed> {
        (0..16_u32).map(|bits| {
            let bit = |n: u32| bits & (1 << n) != 0;
            Observed { list: bit(0), entries: bit(1), blank: bit(2), stated: bit(3) }
        })
    }

    #[test]
    fn exactly_one_row_matches_each_observation() {
        for observed in all() {
            assert_eq!(observed.rows().count(), 1, "{observed:?}");
        }
    }

    #[test]
    fn every_row_and_every_decision_is_reached() {
        for (row, _) in TABLE {
            let reached = all().any(|observed| observed.rows().any(|(other, _)| *other == row));
            assert!(reached, "{row}");
        }
        for decision in
            [Decision::Accept, Decision::End, Decision::Torn, Decision::Keep, Decision::Gap]
        {
            assert!(all().any(|observed| observed.decide() == decision), "{decision:?}");
        }
    }

    /// The rules of `docs/internals/log-format.md`, each expressed without the table.
    #[test]
    fn the_table_matches_the_documented_rules() {
        for observed in all() {
            let Observed { list, entries, blank, stated } = observed;
            let whole = list && entries;
            let decision = observed.decide();
            let ended = matches!(decision, Decision::End | Decision::Torn);
            // Complete batches are accepted, and no others.
            assert_eq!(whole, decision == Decision::Accept, "{observed:?}");
            // A batch that is known to be durable is never truncated as a torn write.
            assert!(!(stated && ended), "{observed:?}");
            // A batch with a list and no blank sector is never a torn write.
            assert!(!(list && !blank && ended), "{observed:?}");
            // A batch that is not stated, and has no list or a blank sector, is never corruption.
            assert!(whole || stated || (list && !blank) || ended, "{observed:?}");
            // Log IDs are kept if the list has them.
            assert_eq!(decision == Decision::Keep, list && !whole && !ended, "{observed:?}");
            // Only a durable batch without a list leaves a gap.
            assert_eq!(decision == Decision::Gap, !list && stated, "{observed:?}");
        }
    }
}
