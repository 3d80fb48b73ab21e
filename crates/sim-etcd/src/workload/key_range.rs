//! The API's key ranges.

use bytes::Bytes;

pub(super) fn contains(start: &Bytes, end: &Bytes, key: &Bytes) -> bool {
    match end.as_ref() {
        b"" => key == start,
        b"\0" => start <= key,
        _ => start <= key && key < end,
    }
}
