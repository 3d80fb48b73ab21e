//! Small text files next to the log: a header, then a line for each item.

use std::io::{self, ErrorKind};

use jangada_wal::{Disk, File};

/// Limits how much of a file is read: more than the members of any cluster need.
const BYTES_MAX: u64 = 64 << 10;

/// Reads the lines after the header. A file that is unreadable or has another header counts as
/// empty.
pub(crate) fn load<D: Disk>(disk: &D, name: &str, header: &str) -> Vec<String> {
    let read = || -> io::Result<String> {
        let file = disk.open(name)?;
        let length = file.length()?.min(BYTES_MAX);
        let mut bytes = vec![0; usize::try_from(length).expect("the length is within its limit")];
        file.read_at(0, &mut bytes)?;
        String::from_utf8(bytes).map_err(|_| ErrorKind::InvalidData.into())
    };
    let text = read().unwrap_or_default();
    let lines = text.strip_prefix(header).map(|rest| rest.lines().filter(|line| !line.is_empty()));
    lines.into_iter().flatten().map(str::to_owned).collect()
}

/// Saves the lines atomically, or removes the file if there are none.
pub(crate) fn save<D: Disk>(
    disk: &D,
    name: &str,
    header: &str,
    lines: &[String],
) -> io::Result<()> {
    if lines.is_empty() {
        remove(disk, name)?;
        return disk.sync_directory();
    }
    let text = format!("{header}\n{}\n", lines.join("\n"));
    write(disk, name, text.as_bytes())
}

/// Replaces a file durably. A crash leaves the old file or the new one.
pub(crate) fn write<D: Disk>(disk: &D, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unfinished = &format!("{name}-unfinished");
    remove(disk, unfinished)?;
    let file = disk.create(unfinished)?;
    file.write_at(0, &[bytes])?;
    file.sync()?;
    drop(file);
    disk.rename(unfinished, name)?;
    disk.sync_directory()
}

fn remove<D: Disk>(disk: &D, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
