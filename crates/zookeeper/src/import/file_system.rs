//! What a move does with files, so that the simulator can crash it between any two steps.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// What a path leads to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind {
    /// Nothing.
    Missing,
    /// A file.
    File,
    /// A directory.
    Folder,
}

/// Writes the content of a file.
pub type Content<'a> = &'a dyn Fn(&mut dyn Write) -> io::Result<()>;

/// Files and directories. Each change is durable when its call returns.
#[expect(clippy::missing_errors_doc, reason = "all errors are those of the operating system")]
pub trait FileSystem: Clone + Send + Sync + 'static {
    /// What `path` leads to. A link that leads nowhere is an error.
    fn kind(&self, path: &Path) -> io::Result<FileKind>;

    /// The names in a folder.
    fn list(&self, folder: &Path) -> io::Result<Vec<String>>;

    /// Reads a file from the byte at `offset` on.
    fn open(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read>>;

    /// Creates a file with the Unix permissions `mode`. A crash may leave a part of it.
    fn create(&self, path: &Path, mode: u32, content: Content<'_>) -> io::Result<()>;

    /// Creates a folder.
    fn create_folder(&self, path: &Path) -> io::Result<()>;

    /// Lets two entries of one folder swap their names, in one step if the system can.
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()>;

    /// Removes whatever is at `path`, if anything is.
    fn remove(&self, path: &Path) -> io::Result<()>;
}

/// The files of this machine.
#[derive(Clone, Copy, Debug)]
pub struct LocalFiles;

impl FileSystem for LocalFiles {
    fn kind(&self, path: &Path) -> io::Result<FileKind> {
        match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {
                Ok(FileKind::Missing)
            }
            found => Ok(if found?.is_dir() { FileKind::Folder } else { FileKind::File }),
        }
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
    }

    fn open(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read>> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        Ok(Box::new(file))
    }

    fn create(&self, path: &Path, mode: u32, content: Content<'_>) -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
        content(&mut file)?;
        file.sync_all()?;
        sync_parent(path)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)?;
        sync_parent(path)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        match renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE) {
            // NFS, for example, cannot do that.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                // A crash may have left something under that name.
                let mut aside = other.with_extension("aside");
                while aside.exists() {
                    aside.as_mut_os_string().push("~");
                }
                fs::rename(other, &aside)?;
                fs::rename(one, other)?;
                fs::rename(&aside, one)?;
            }
            exchanged => exchanged?,
        }
        sync_parent(one)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match self.kind(path)? {
            FileKind::Missing => return Ok(()),
            FileKind::File => fs::remove_file(path)?,
            FileKind::Folder => fs::remove_dir_all(path)?,
        }
        sync_parent(path)
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
