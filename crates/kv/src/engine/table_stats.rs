//! The number of rows, and a sum over their checksums.
//!
//! A walk over all rows must give the same numbers. They reveal what a row's own checksum cannot: a
//! missing or extra row, left by a misdirected write or sent by a diverged member.
//!
//! Checksums are not summed directly: the same bit errors in two rows would cancel each other out
//! once in ten thousand cases. [`spread`] prevents this. One wrong row in 2^32 remains undetected,
//! and so does deliberate manipulation.

use super::EngineError;
use crate::data::row::ROW_CRC_BYTES;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TableStats {
    pub(crate) rows: u64,
    /// The sum of their checksums, each [`spread`] over 64 bits.
    pub(crate) sum: u64,
}

impl TableStats {
    pub(crate) fn add(&mut self, sealed: &[u8]) {
        self.rows += 1;
        self.sum = self.sum.wrapping_add(spread(checksum(sealed)));
    }

    pub(crate) fn check(self, noted: TableStats) -> Result<(), EngineError> {
        if self == noted {
            return Ok(());
        }
        Err(EngineError::Meta(format!(
            "they count {} rows with the sum {:x}, the file holds {} with {:x}",
            noted.rows, noted.sum, self.rows, self.sum
        )))
    }

    pub(crate) fn remove(&mut self, gone: TableStats) {
        self.rows = self.rows.wrapping_sub(gone.rows);
        self.sum = self.sum.wrapping_sub(gone.sum);
    }
}

/// 0 if the bytes are too short for a row.
fn checksum(sealed: &[u8]) -> u32 {
    sealed.last_chunk::<ROW_CRC_BYTES>().map_or(0, |crc| u32::from_le_bytes(*crc))
}

/// Maps a checksum to a number in which every bit depends on all bits of the checksum
/// (`docs/store-format.md`).
fn spread(checksum: u32) -> u64 {
    let mut number = u64::from(checksum).wrapping_add(SPREAD[0]);
    for factor in SPREAD {
        number = (number ^ (number >> 32)).wrapping_mul(factor);
    }
    number ^ (number >> 32)
}

/// Odd, with their bits well mixed: the golden ratio's fraction, and the square root of three's.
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
        // This bit changes eleven of a checksum, and so is missed more often than most.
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
        assert!(0 < missed, "the sum of the checksums themselves misses none");
    }
}
