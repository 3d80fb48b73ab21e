//! Records the number of the newest durable segment, in two ways.
//!
//! The remaining segments cannot show that newer ones are gone. A member would then start without
//! entries and votes that it has acknowledged.
//!
//! The *marker* is an empty file with the number in its name. It reveals that the newest segments
//! were deleted. The file [`NUMBER_FILE`] has the number as its content. A copy of the directory
//! that is copied back adds its marker, but replaces that file, so the two together reveal such an
//! [overlay](crate::Overlay). Both may lag behind the log.
//!
//! Invariants, unless another program has written to the directory:
//! 1. There is at most one marker, because it is renamed.
//! 2. The number in the file is durable before a marker has it, and never lower than the marker's.

use std::io;

use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::layout::{newest_name, newest_number, segment_name, segment_number, u32_at, u64_at};

/// The file that holds the number of the newest durable segment.
const NUMBER_FILE: &str = "last-segment";

/// The size of that file: the number (8 bytes) and its checksum (4).
const NUMBER_FILE_BYTES: usize = 12;

/// Fails if a marker among `names` shows that the directory once had a later segment.
pub(crate) fn check(names: &[String]) -> Result<(), OpenError> {
    let highest = |of: fn(&str) -> Option<u64>| names.iter().filter_map(|name| of(name)).max();
    match (highest(segment_number), highest(newest_number)) {
        (Some(found), Some(recorded)) if found < recorded => {
            Err(OpenError::SegmentMissing { name: segment_name(recorded) })
        }
        _ => Ok(()),
    }
}

/// Records `number` in the file, and then in the marker. After an error, both are as before, or
/// the file is ahead of the marker.
pub(crate) fn record(disk: &impl Disk, number: u64) -> io::Result<()> {
    let (file, is_new) = match disk.open(NUMBER_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (disk.create(NUMBER_FILE)?, true),
        file => (file?, false),
    };
    let bytes = number.to_le_bytes();
    file.write_at(0, &[&bytes, &crc32c::crc32c(&bytes).to_le_bytes()])?;
    file.sync()?;
    if is_new {
        disk.sync_directory()?;
    }
    let mut markers = disk.list()?;
    markers.retain(|name| newest_number(name).is_some());
    let Some(highest) = markers.pop() else { return disk.create(&newest_name(number)).map(drop) };
    // Left by an overlay, whose newer segments this log has continued.
    markers.iter().try_for_each(|marker| disk.remove(marker))?;
    disk.rename(&highest, &newest_name(number))
}

/// The content of [`NUMBER_FILE`]; `None` if it is missing, unreadable or corrupted.
pub(crate) fn recorded_number(disk: &impl Disk) -> Option<u64> {
    let mut bytes = [0; NUMBER_FILE_BYTES];
    disk.open(NUMBER_FILE).and_then(|file| file.read_at(0, &mut bytes)).ok()?;
    (crc32c::crc32c(&bytes[..8]) == u32_at(&bytes, 8)).then(|| u64_at(&bytes, 0))
}

/// Durably removes all markers. Call this before the newest segment gets a lower number, or the
/// next start would report a missing segment.
pub(crate) fn forget(disk: &impl Disk) -> io::Result<()> {
    for name in disk.list()?.iter().filter(|name| newest_number(name).is_some()) {
        disk.remove(name)?;
        disk.sync_directory()?;
    }
    Ok(())
}
