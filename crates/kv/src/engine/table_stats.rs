//! The number of rows, and a sum over their checksums.
//!
//! They reveal a missing or extra row, which a row's own checksum cannot.
//!
//! In a plain sum, the same bit errors in two rows could cancel out. [`spread`] prevents this.

use super::EngineError;
use crate::data::row::checksum;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TableStats {
    pub(crate) rows: u64,
    /// The sum of the rows' checksums, each [`spread`] over 64 bits.
    pub(crate) sum: u64,
}

impl TableStats {
    pub(crate) fn add(&mut self, sealed: &[u8]) {
        self.add_checksum(checksum(sealed));
    }

    pub(crate) fn add_checksum(&mut self, checksum: u32) {
        self.rows += 1;
        self.sum = self.sum.wrapping_add(spread(checksum));
    }

    /// Fails unless these totals, which were counted, equal those `expected` in the metadata.
    pub(crate) fn check(self, expected: TableStats) -> Result<(), EngineError> {
        if self == expected {
            return Ok(());
        }
        Err(EngineError::Meta(format!(
            "they count {} rows with the sum {:x}, the file holds {} with {:x}",
            expected.rows, expected.sum, self.rows, self.sum
        )))
    }

    pub(crate) fn remove(&mut self, gone: TableStats) {
        self.rows = self.rows.wrapping_sub(gone.rows);
        self.sum = self.sum.wrapping_sub(gone.sum);
    }
}

/// Mixes the bits of a checksum, as specified in `docs/internals/store-format.md`.
fn spread(checksum: u32) -> u64 {
    let mut number = u64::from(checksum).wrapping_add(SPREAD[0]);
    for factor in SPREAD {
        number = (number ^ (number >> 32)).wrapping_mul(factor);
    }
    number ^ (number >> 32)
}

/// Two odd factors with well-mixed bits: the fractions of the golden ratio and of the square root
/// of three.
const SPREAD: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xbb67_ae85_84ca_a73b];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::row::{Revision, RowKey, RowView};

    fn sealed(revision: i64, value: [u8; 8]) -> Vec<u8> {
        let row_key = RowKey::new(Revision { main: revision, sub: 0 }, false);
        let row = RowView { key: b"key", value: &value, version: 1, ..RowView::default() };
        let mut sealed = Vec::new();
        row.encode_sealed(&row_key, &mut sealed);
        sealed
    }

    #[test]
    fn equal_bit_errors_do_not_cancel_out() {
        // A plain sum misses this bit more often than most.
        let mut missed = 0;
        for pair in 0..50_000_i64 {
            let of = |flips: u8| {
                let rows = [pair, pair * pair + 1].map(|revision| {
                    let mut value = revision.to_le_bytes();
                    value[1] ^= flips;
                    sealed(revision, value)
                });
                let mut stats = TableStats::default();
                rows.iter().for_each(|row| stats.add(row));
                (stats, rows.iter().map(|row| u64::from(checksum(row))).sum::<u64>())
            };
            let ((right, sum), (wrong, sum_of_wrong)) = (of(0), of(1));
            missed += u32::from(sum == sum_of_wrong);
            assert_ne!(right, wrong, "pair {pair}");
        }
        assert!(missed > 0, "the sum of the checksums themselves misses none");
    }
}
