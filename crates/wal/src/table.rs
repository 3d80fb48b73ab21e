//! The recovery decision: what to do with the next batch, given the observations.
//! `docs/internals/log-format.md` explains each row, in the section "The recovery table".
//!
//! An invalid batch may be a torn write, which was never acknowledged and can be dropped, or
//! corruption, where dropping it would lose acknowledged entries. The decision depends on eight
//! facts, so it is a table that a test checks for every combination.
//!
//! Invariant: exactly one row matches any combination of observations.

/// The facts about one position in a segment: the columns of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Observed {
    /// The header is valid and belongs here.
    pub(crate) header: bool,
    /// The trailer is valid and belongs here.
    pub(crate) trailer: bool,
    /// Every entry is valid; meaningless unless header or trailer is valid.
    pub(crate) entries: bool,
    /// A whole sector of the corrupt part is zeros: it was never written.
    pub(crate) blank: bool,
    /// A valid record states that this position was durable.
    pub(crate) stated: bool,
    /// A configuration is among the lost entries.
    pub(crate) configuration: bool,
    /// All entries of the batch are at or below the state machine's durable applied index.
    pub(crate) dispensable: bool,
    /// A later segment, which restates the whole current state, starts at or below that index.
    pub(crate) restated: bool,
    /// A later segment starts within the entries that were read before this position, so nothing
    /// here counts.
    pub(crate) superseded: bool,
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
    /// Corrupt entries that the state machine does not need: the log begins after this batch.
    PurgeThrough,
    /// Corrupt entries that the state machine does not need: the log begins with a later segment.
    PurgeSegments,
    /// Corrupt entries that a later segment has dropped: the log continues with that segment.
    Supersede,
    /// Corrupt payloads with known log IDs: accept the batch, and repair them from other members.
    Keep,
    /// Corruption of unknown extent: the log ends before it, and the member must recover.
    Lose,
}

/// A row: a pattern of eight columns ('1' yes, '0' no, '.' either), and the decision. The columns
/// are: list (header or trailer), entries, blank, stated, configuration, dispensable, restated,
/// superseded.
type Row = (&'static str, Decision);

const TABLE: [Row; 15] = [
    // Complete batches are accepted, durable or not.
    ("11......", Decision::Accept),
    // No part is valid, and no record states that the batch was durable.
    ("0.10....", Decision::End),
    ("0.00....", Decision::Torn),
    // No part is valid, but this position was durable: corruption of unknown extent.
    ("0..1...1", Decision::Supersede),
    ("0..1..10", Decision::PurgeSegments),
    ("0..1..00", Decision::Lose),
    // A sector was never written, and no record states that the batch was durable.
    ("1010....", Decision::Torn),
    // Every sector was written (blank 0), or the batch was durable (stated 1). So this is
    // corruption, and the list has the log IDs. The state machine has applied the entries, or not.
    ("100001..", Decision::PurgeThrough),
    ("10.101..", Decision::PurgeThrough),
    ("100000..", Decision::Keep),
    ("10.100..", Decision::Keep),
    // The same, but a configuration is lost, too, and with it the other members' IDs. Only a later
    // segment restates it. Without "stated", there is none.
    ("10001...", Decision::Lose),
    ("10.11..1", Decision::Supersede),
    ("10.11.10", Decision::PurgeSegments),
    ("10.11.00", Decision::Lose),
];

impl Observed {
    fn columns(self) -> [bool; 8] {
        [
            self.header || self.trailer,
            self.entries,
            self.blank,
            self.stated,
            self.configuration,
            self.dispensable,
            self.restated,
            self.superseded,
        ]
    }

    fn rows(self) -> impl Iterator<Item = &'static Row> {
        let columns = self.columns();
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
        (0..512_u32).map(|bits| {
            let bit = |n: u32| bits & (1 << n) != 0;
            Observed {
                header: bit(0),
                trailer: bit(1),
                entries: bit(2),
                blank: bit(3),
                stated: bit(4),
                configuration: bit(5),
                dispensable: bit(6),
                restated: bit(7),
                superseded: bit(8),
            }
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
        for decision in [
            Decision::Accept,
            Decision::End,
            Decision::Torn,
            Decision::PurgeThrough,
            Decision::PurgeSegments,
            Decision::Supersede,
            Decision::Keep,
            Decision::Lose,
        ] {
            assert!(all().any(|observed| observed.decide() == decision), "{decision:?}");
        }
    }

    /// The rules of `docs/internals/log-format.md`, each expressed without the table.
    #[test]
    fn the_table_matches_the_documented_rules() {
        for observed in all() {
            let Observed { stated, blank, configuration, dispensable, .. } = observed;
            let Observed { restated, superseded, .. } = observed;
            let listed = observed.header || observed.trailer;
            let whole = listed && observed.entries;
            let decision = observed.decide();
            let purges = matches!(decision, Decision::PurgeThrough | Decision::PurgeSegments);
            let ended = matches!(decision, Decision::End | Decision::Torn);
            // Complete batches are accepted, and no others.
            assert_eq!(whole, decision == Decision::Accept, "{observed:?}");
            // A batch that is known to be durable is never truncated as a torn write.
            assert!(!(stated && ended), "{observed:?}");
            // A batch with a list and no blank sector is never a torn write.
            assert!(!(listed && !blank && ended), "{observed:?}");
            // A batch that is not stated, and has no list or a blank sector, is never corruption.
            assert!(whole || stated || (listed && !blank) || ended, "{observed:?}");
            // A purge drops nothing that the state machine lacks, and nothing that is in force.
            if decision == Decision::PurgeThrough {
                assert!(dispensable && !configuration && listed, "{observed:?}");
            }
            if decision == Decision::PurgeSegments {
                assert!(restated && !superseded, "{observed:?}");
            }
            // Batches that a later segment has dropped are skipped, and no others.
            if decision == Decision::Supersede {
                assert!(superseded && stated && (!listed || configuration), "{observed:?}");
            }
            // Log IDs are kept if the list has them and no configuration is lost.
            let keep = decision == Decision::Keep;
            let known = listed && !configuration && !dispensable;
            assert_eq!(keep, known && !whole && !ended, "{observed:?}");
            // The member recovers only if the corrupt entries are needed and cannot be identified.
            if decision == Decision::Lose {
                assert!(!listed || configuration, "{observed:?}");
                assert!(stated || listed, "{observed:?}");
                assert!(!stated || !(restated || superseded), "{observed:?}");
            }
            assert!(!purges || !whole, "{observed:?}");
        }
    }
}
