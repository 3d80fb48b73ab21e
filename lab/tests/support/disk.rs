//! A small file system in memory, to run a real process out of space.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted tmpfs of a fixed size, which is unmounted on drop.
pub(crate) struct SmallDisk {
    folder: PathBuf,
}

impl SmallDisk {
    /// Mounts the file system; `None` where this process may not mount.
    pub(crate) fn mount(folder: &Path, mebibytes: u32) -> Option<SmallDisk> {
        fs::create_dir_all(folder).expect("a folder can be made");
        let size = format!("size={mebibytes}m,mode=0700");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(folder);
        let mounted = rustix::process::geteuid().is_root()
            && mount.status().is_ok_and(|status| status.success());
        mounted.then(|| SmallDisk { folder: folder.to_owned() })
    }

    pub(crate) fn grow(&self, mebibytes: u32) {
        let size = format!("remount,size={mebibytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(&self.folder).status();
        assert!(status.is_ok_and(|status| status.success()), "the small disk can be made larger");
    }

    fn ballast(&self) -> PathBuf {
        self.folder.join("ballast")
    }

    pub(crate) fn fill(&self) {
        let mut file = File::create(self.ballast()).expect("a file can be made");
        let piece = [0; 64 << 10];
        // The file takes as much of the last piece as fits.
        while file.write_all(&piece).is_ok() {}
    }

    pub(crate) fn free(&self) {
        fs::remove_file(self.ballast()).expect("the disk was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a failed test may still have a process on it.
        let _ = Command::new("umount").arg("-l").arg(&self.folder).status();
    }
}
