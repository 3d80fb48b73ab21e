//! The recovery table, which `docs/log-format.md` explains.
//!
//! Exactly one row matches any observation.

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Observed {
    pub(crate) header: bool,
    pub(crate) trailer: bool,
    /// All entries are valid; meaningless without header or trailer.
    pub(crate) entries: bool,
    /// A sector of the corrupt part was never written.
    pub(crate) blank: bool,
    /// A valid record states that this position was durable.
    pub(crate) stated: bool,
    /// A configuration entry is lost.
    pub(crate) configuration: bool,
    /// All entries of the batch are durably applied.
    pub(crate) dispensable: bool,
    /// A later segment starts at or below the applied index.
    pub(crate) restated: bool,
    /// A later segment drops everything here.
    pub(crate) superseded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Decision {
    Accept,
    End,
    /// The log ends before the batch.
    Torn,
    /// The log begins after this batch.
    PurgeThrough,
    /// The log begins with a later segment.
    PurgeSegments,
    /// The log continues with the segment that dropped these entries.
    Supersede,
    /// Accept the batch, and repair its payloads from peers.
    Keep,
    /// The log ends here, and the member must recover.
    Lose,
}

/// Columns ('1' yes, '0' no, '.' either): list (header or trailer), entries, blank, stated,
/// configuration, dispensable, restated, superseded.
type Row = (&'static str, Decision);

const TABLE: [Row; 15] = [
    ("11......", Decision::Accept),
    ("0.10....", Decision::End),
    ("0.00....", Decision::Torn),
    // Corruption of unknown extent.
    ("0..1...1", Decision::Supersede),
    ("0..1..10", Decision::PurgeSegments),
    ("0..1..00", Decision::Lose),
    ("1010....", Decision::Torn),
    // Fully written or durable, so this is corruption, with known log IDs.
    ("100001..", Decision::PurgeThrough),
    ("10.101..", Decision::PurgeThrough),
    ("100000..", Decision::Keep),
    ("10.100..", Decision::Keep),
    // A configuration is lost too, and only a later segment restates it.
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

    #[test]
    fn the_table_says_what_the_document_says() {
        for observed in all() {
            let Observed { stated, blank, configuration, dispensable, .. } = observed;
            let Observed { restated, superseded, .. } = observed;
            let listed = observed.header || observed.trailer;
            let whole = listed && observed.entries;
            let decision = observed.decide();
            let purges = matches!(decision, Decision::PurgeThrough | Decision::PurgeSegments);
            let ended = matches!(decision, Decision::End | Decision::Torn);
            assert_eq!(whole, decision == Decision::Accept, "{observed:?}");
            assert!(!(stated && ended), "{observed:?}");
            assert!(!(listed && !blank && ended), "{observed:?}");
            assert!(whole || stated || (listed && !blank) || ended, "{observed:?}");
            if decision == Decision::PurgeThrough {
                assert!(dispensable && !configuration && listed, "{observed:?}");
            }
            if decision == Decision::PurgeSegments {
                assert!(restated && !superseded, "{observed:?}");
            }
            if decision == Decision::Supersede {
                assert!(superseded && stated && (!listed || configuration), "{observed:?}");
            }
            let keep = decision == Decision::Keep;
            let known = listed && !configuration && !dispensable;
            assert_eq!(keep, known && !whole && !ended, "{observed:?}");
            if decision == Decision::Lose {
                assert!(!listed || configuration, "{observed:?}");
                assert!(stated || listed, "{observed:?}");
                assert!(!stated || !(restated || superseded), "{observed:?}");
            }
            assert!(!purges || !whole, "{observed:?}");
        }
    }
}
