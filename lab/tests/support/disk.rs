//! A small file system, to run a real process out of space.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted file system of a fixed size, which is unmounted on drop.
pub(crate) struct SmallDisk {
    folder: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs; `None` where this process may not mount.
    pub(crate) fn mount(folder: &Path, mebibytes: u32) -> Option<SmallDisk> {
        fs::create_dir_all(folder).expect("a folder can be made");
        let size = format!("size={mebibytes}m,mode=0700");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(folder);
        let mounted = rustix::process::geteuid().is_root()
            && mount.status().is_ok_and(|status| status.success());
        mounted.then(|| SmallDisk { folder: folder.to_owned() })
    }

    /// Mounts a btrfs from an image beside `folder`; `None` where that is not possible.
    pub(crate) fn mount_btrfs(folder: &Path, mebibytes: u64) -> Option<SmallDisk> {
        fs::create_dir_all(folder).expect("a folder can be made");
        let image = folder.with_extension("image");
        File::create(&image).and_then(|file| file.set_len(mebibytes << 20)).expect("it is sparse");
        let succeeds = |command: &mut Command| command.status().is_ok_and(|it| it.success());
        let mounted = succeeds(Command::new("mkfs.btrfs").arg("--quiet").arg(&image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(folder));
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
        let file = File::options().create(true).append(true).open(self.ballast());
        let mut file = file.expect("a file can be made");
        for piece in [&[0; 64 << 10][..], &[0; 4 << 10]] {
            while file.write_all(piece).is_ok() {}
        }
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
