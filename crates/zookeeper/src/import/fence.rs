//! Keeps ZooKeeper from starting on files that are out of date, and gives it new ones.
//!
//! ZooKeeper creates a missing folder `version-2`, and starts empty. So that folder changes places
//! with a file, the *fence*, on which ZooKeeper fails. Nobody may read the fence, so that a job
//! which copies the folder fails too.
//!
//! ```text
//!                            before the move   after it      after the tree is handed back
//! version-2                  old files         the fence     one new snapshot
//! version-2.before-jangada                     old files     old files
//! ```
//!
//! Without its logs, ZooKeeper would start on a snapshot alone. So if there are two folders, that
//! of the snapshots is fenced first, and opened last. Both procedures can be repeated after a
//! crash.

use std::io;
use std::path::{Path, PathBuf};

use super::{FileKind, FileSystem, Files};
use crate::tree::image::Image;

const FENCE: &str = "\
Jangada has the data of this server. This file keeps ZooKeeper from starting without it.
To go back with all writes, start Jangada, and run: jangada zookeeper zoo.cfg --hand-back
";

const FENCE_MODE: u32 = 0;

/// Only the owner may read what is handed back, as with Jangada's own files. A snapshot has every
/// node whatever its ACL, and the hashes of passwords.
const SNAPSHOT_MODE: u32 = 0o600;

impl<F: FileSystem> Files<F> {
    /// Whether Jangada has fenced this server's directories.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        matches!(self.system.kind(&self.snapshots), Ok(FileKind::File))
    }

    /// Puts a fence in the place of each folder `version-2`, and keeps the folder beside it.
    pub(crate) fn fence(&self) -> io::Result<()> {
        let create =
            |path: &Path| self.system.create(path, FENCE_MODE, &|out| write!(out, "{FENCE}"));
        for folder in [&self.snapshots, &self.logs] {
            match self.system.kind(folder)? {
                FileKind::File => {}
                FileKind::Missing => create(folder)?,
                FileKind::Folder => {
                    let kept = self.free_name(folder)?;
                    create(&kept)?;
                    self.system.exchange(&kept, folder)?;
                    let kept = kept.display();
                    tracing::info!(%kept, "set ZooKeeper's files aside; it no longer starts here");
                }
            }
        }
        Ok(())
    }

    /// Finds a name for `folder` that no earlier move has used. A file with that name is a fence
    /// that a crash has left, and is removed.
    fn free_name(&self, folder: &Path) -> io::Result<PathBuf> {
        let (mut name, mut moves) = (folder.with_extension("before-jangada"), 1);
        while self.system.kind(&name)? == FileKind::Folder {
            moves += 1;
            name = folder.with_extension(format!("before-jangada-{moves}"));
        }
        self.system.remove(&name).map(|()| name)
    }

    /// Replaces the fences with folders on which ZooKeeper starts with `image`.
    pub(crate) fn hand_back(&self, image: &Image) -> io::Result<()> {
        let (system, draft) = (&self.system, self.snapshots.with_extension("from-jangada"));
        self.fence()?;
        system.remove(&draft)?;
        system.create_private_folder(&draft)?;
        let snapshot = draft.join(format!("snapshot.{:x}", image.digest.zxid));
        system.create(&snapshot, SNAPSHOT_MODE, &|out| image.write(out))?;
        if self.logs != self.snapshots {
            system.remove(&self.logs)?;
            system.create_private_folder(&self.logs)?;
        }
        system.exchange(&draft, &self.snapshots)?;
        system.remove(&draft)
    }
}
