//! Detects that the newest segments were deleted.
//!
//! An empty file's name records a durable segment's number. It may lag, so it needs no sync.

use std::io;

use crate::disk::Disk;
use crate::error::OpenError;
use crate::layout::{newest_name, newest_number, segment_name, segment_number};

pub(crate) fn check(names: &[String]) -> Result<(), OpenError> {
    let highest = |of: fn(&str) -> Option<u64>| names.iter().filter_map(|name| of(name)).max();
    match (highest(segment_number), highest(newest_number)) {
        (Some(found), Some(recorded)) if found < recorded => {
            Err(OpenError::SegmentMissing { name: segment_name(recorded) })
        }
        _ => Ok(()),
    }
}

pub(crate) fn record(disk: &impl Disk, number: u64) -> io::Result<()> {
    match disk.list()?.iter().find(|name| newest_number(name).is_some()) {
        Some(before) => disk.rename(before, &newest_name(number)),
        None => disk.create(&newest_name(number)).map(drop),
    }
}

/// Call this before the newest segment gets a lower number.
pub(crate) fn forget(disk: &impl Disk) -> io::Result<()> {
    for name in disk.list()?.iter().filter(|name| newest_number(name).is_some()) {
        disk.remove(name)?;
        disk.sync_directory()?;
    }
    Ok(())
}
