//! The segments of the value log whose rows a defragmentation moves.

use std::collections::BTreeMap;

/// The occupancy of each sparse segment, by its number.
#[derive(Default)]
pub(super) struct SparseSegments(BTreeMap<u64, Occupancy>);

#[derive(Clone, Copy)]
struct Occupancy {
    row_bytes: u64,
    garbage_bytes: u64,
}

impl SparseSegments {
    pub(super) fn insert(&mut self, number: u64, row_bytes: u64, segment_bytes: u64) {
        assert!(row_bytes < segment_bytes, "a sparse segment holds garbage");
        self.0.insert(number, Occupancy { row_bytes, garbage_bytes: segment_bytes - row_bytes });
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.0.contains_key(&number)
    }

    pub(super) fn row_bytes(&self) -> u64 {
        self.0.values().map(|segment| segment.row_bytes).sum()
    }

    pub(super) fn garbage_bytes(&self) -> u64 {
        self.0.values().map(|segment| segment.garbage_bytes).sum()
    }

    /// The sparsest segments that hold half of the garbage. So garbage stays bounded, even if every
    /// copy frees only these.
    pub(super) fn sparsest(&self) -> SparseSegments {
        let mut segments: Vec<_> = self.0.clone().into_iter().collect();
        segments.sort_by_key(|(_, segment)| segment.row_bytes * 1000 / segment.garbage_bytes);
        let (mut sparsest, mut left_bytes) = (BTreeMap::new(), self.garbage_bytes().div_ceil(2));
        for (number, segment) in segments {
            if left_bytes == 0 {
                break;
            }
            left_bytes = left_bytes.saturating_sub(segment.garbage_bytes);
            sparsest.insert(number, segment);
        }
        SparseSegments(sparsest)
    }
}
