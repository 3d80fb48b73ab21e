//! Makes the log's reserve hold space on Linux's copy-on-write file systems, where that can be
//! done.
//!
//! Such a file system writes each change to new blocks, so a file of zeros reserves nothing. btrfs
//! overwrites a file in place if it has the attribute `C` (btrfs(5), `nodatacow`), which only an
//! empty file can get. btrfs keeps no checksums for such a file, but the log has its own.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use rustix::fs::{IFlags, Mode, OFlags, fstatfs, ioctl_getflags, ioctl_setflags, openat};

/// The types that statfs(2) reports.
const BTRFS: u32 = 0x9123_683e;
const WITHOUT_OVERWRITES: [(u32, &str); 3] =
    [(0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs"), (0x3434, "NILFS")];

/// Lets btrfs overwrite `file` in place. Empties the file, unless that is so already.
pub(crate) fn disable(file: &File) -> io::Result<()> {
    if file_system_of(file) != Some(BTRFS) || is_disabled(file) {
        return Ok(());
    }
    file.set_len(0)?;
    // The log works without the attribute, and `enforced_by` reports that it is refused.
    let _ = set_attribute(file);
    Ok(())
}

/// The name of the file system of `directory`, if no file there can be overwritten in place.
pub(crate) fn enforced_by(directory: &File) -> Option<&'static str> {
    let found = file_system_of(directory)?;
    if found != BTRFS {
        let known = WITHOUT_OVERWRITES.into_iter().find(|(number, _)| *number == found);
        return known.map(|(_, name)| name);
    }

    // btrfs refuses the attribute on a zoned device.
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let probe = openat(directory, ".", flags, Mode::RUSR | Mode::WUSR).ok()?;
    set_attribute(&probe).is_err().then_some("btrfs")
}

fn file_system_of(file: impl AsFd) -> Option<u32> {
    // The field's type differs between platforms, and all numbers have 32 bits.
    fstatfs(file).ok().map(|found| found.f_type as u32)
}

fn is_disabled(file: impl AsFd) -> bool {
    ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// btrfs refuses the attribute beside that for compression, which a file may have inherited.
fn set_attribute(file: impl AsFd) -> rustix::io::Result<()> {
    let flags = ioctl_getflags(&file)?.difference(IFlags::COMPRESSED);
    ioctl_setflags(&file, flags)?;
    ioctl_setflags(&file, flags | IFlags::NOCOW)
}
