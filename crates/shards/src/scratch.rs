//! The temporary files in which a real host keeps backups on their way from and to clients.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::runtime::{Scratch, ScratchFile};

/// Keeps the files in this directory, and works on them on tokio's blocking threads.
pub(crate) struct DiskScratch(pub(crate) PathBuf);

impl Scratch for DiskScratch {
    fn create(&self) -> io::Result<Box<dyn ScratchFile>> {
        Ok(Box::new(UnnamedFile(Some(tempfile::tempfile_in(&self.0)?))))
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::task::spawn_blocking(work).map(drop).boxed()
    }
}

/// A file without a name. Closing it blocks while the file system frees its space, so a task that
/// drops it leaves the closing to a blocking thread.
struct UnnamedFile(Option<File>);

impl UnnamedFile {
    fn file(&mut self) -> &mut File {
        self.0.as_mut().expect("only dropping takes the file")
    }
}

impl Drop for UnnamedFile {
    fn drop(&mut self) {
        let file = self.0.take();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

impl Read for UnnamedFile {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.file().read(bytes)
    }
}

impl Write for UnnamedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

impl Seek for UnnamedFile {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file().seek(position)
    }
}
