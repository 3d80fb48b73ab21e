//! The API's key ranges.

use bytes::Bytes;

/// Whether a range contains `key`. An empty `end` means only `start`, and a zero byte means no end.
pub(super) fn contains(start: &Bytes, end: &Bytes, key: &Bytes) -> bool {
    match end.as_ref() {
        b"" => key == start,
        b"\0" => start <= key,
        _ => start <= key && key < end,
    }
}
