//! All that a server does when it moves or deletes data, so that the simulator can cut the power
//! between any two steps.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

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

    /// Creates a folder that only its owner can read, and its parents, unless they exist.
    fn create_private_folder(&self, path: &Path) -> io::Result<()>;

    /// Gives the file `from` the further name `to`, or copies it if that is on another file system.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Moves a file or a folder in one step. A file at `to` is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Lets two entries of one folder swap their names, in one step if the system can.
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()>;

    /// Removes whatever is at `path`, if anything is. A crash may leave a part of a folder.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Whether anything is at `path`.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.kind(path)? != FileKind::Missing)
    }

    /// The files in a folder, without its folders; none if it is missing.
    fn files_in(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        let names = if self.exists(folder)? { self.list(folder)? } else { Vec::new() };
        for path in names.into_iter().map(|name| folder.join(name)) {
            if self.kind(&path)? == FileKind::File {
                files.push(path);
            }
        }
        Ok(files)
    }

    /// Replaces the content of a file that only its owner can read, in one step.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let draft = path.with_extension("new");
        self.remove(&draft)?;
        self.create(&draft, 0o600, &|out| out.write_all(content))?;
        self.rename(&draft, path)
    }

    /// Moves files into `folder`, one after the other. Creates it unless there is no file.
    fn move_into(&self, paths: &[PathBuf], folder: &Path) -> io::Result<()> {
        for path in paths {
            self.create_private_folder(folder)?;
            self.rename(path, &folder.join(path.file_name().expect("a file has a name")))?;
        }
        Ok(())
    }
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

    fn create_private_folder(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        self.create_private_folder(parent_of(path))?;
        fs::DirBuilder::new().mode(0o700).recursive(true).create(path)?;
        sync_parent(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))?;
        File::open(to)?.sync_all()?;
        sync_parent(to)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        sync_parent(to)?;
        if from.parent() == to.parent() { Ok(()) } else { sync_parent(from) }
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
    File::open(parent_of(path))?.sync_all()
}

/// The parent of a bare name is the working directory.
fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
