//! How much of each segment of the value log a table points to.
//!
//! The counts are stored with each commit. They tell without a scan which segments can be removed,
//! and which are worth rewriting.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};

use super::EngineError;
use super::pointer::Location;

/// The encoded length of one segment's number and usage.
const SEGMENT_BYTES: usize = 4 * size_of::<u64>();

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SegmentUsage {
    /// The bytes of the segment's rows that the table still points to.
    pub(crate) row_bytes: u64,
    /// What the pointers take in the table.
    pub(crate) pointer_bytes: u64,
    /// No row ends after this offset.
    pub(crate) end: u64,
}

/// The usage by segment number. Segments without a pointer are absent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage(pub(crate) BTreeMap<u64, SegmentUsage>);

impl Usage {
    pub(crate) fn add(&mut self, location: Location, pointer_bytes: usize) {
        let usage = self.0.entry(location.segment).or_default();
        usage.row_bytes += u64::from(location.bytes);
        usage.pointer_bytes += pointer_bytes as u64;
        usage.end = usage.end.max(location.end());
    }

    pub(crate) fn remove(
        &mut self,
        location: Location,
        pointer_bytes: usize,
    ) -> Result<(), EngineError> {
        let Location { segment, bytes, .. } = location;
        let uncounted =
            || EngineError::Meta(format!("a row in segment {segment:x} is not counted"));
        let usage = self.0.get_mut(&segment).ok_or_else(uncounted)?;
        usage.row_bytes = usage.row_bytes.checked_sub(bytes.into()).ok_or_else(uncounted)?;
        usage.pointer_bytes = usage.pointer_bytes.saturating_sub(pointer_bytes as u64);
        if usage.row_bytes == 0 {
            self.0.remove(&segment);
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * SEGMENT_BYTES);
        for (&segment, &SegmentUsage { row_bytes, pointer_bytes, end }) in &self.0 {
            for number in [segment, row_bytes, pointer_bytes, end] {
                bytes.put_u64_le(number);
            }
        }
        bytes
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Usage> {
        let mut usage = Usage::default();
        while bytes.len() >= SEGMENT_BYTES {
            let segment = bytes.get_u64_le();
            let row_bytes = bytes.get_u64_le();
            let pointer_bytes = bytes.get_u64_le();
            let end = bytes.get_u64_le();
            usage.0.insert(segment, SegmentUsage { row_bytes, pointer_bytes, end });
        }
        bytes.is_empty().then_some(usage)
    }
}
