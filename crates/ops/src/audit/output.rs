//! The files of the audit log, and their rotation.
//!
//! The file is opened again for each batch. An operator may therefore move or delete it at any
//! time, and the space of a deleted file is free at once.
//!
//! Invariant: a file that this module has written ends with a whole line, also on a full disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Where the lines of an audit log go.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Standard output, for a collector that reads it.
    Stdout,
    /// A file that is rotated: it becomes `PATH.1`, that becomes `PATH.2`, and so on.
    File {
        /// The newest file.
        path: PathBuf,
        /// The most bytes in a file. A longer line gets a file of its own.
        bytes_max: u64,
        /// How many rotated files are kept; at least one.
        rotated_max: u32,
    },
}

impl Output {
    /// Fails if lines could not be written even with space on the disk. Follows a symbolic link,
    /// because rotation would otherwise replace it, and move the log to the link's disk.
    pub(super) fn prepare(&mut self) -> io::Result<()> {
        let Output::File { path, .. } = self else { return Ok(()) };
        // Rotation would rename a device or a pipe.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
        }
        match open(path) {
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            opened => opened.and_then(|_| path.canonicalize()).map(|real| *path = real),
        }
    }

    /// Writes whole lines. After an error, `lines` is what remains to be written.
    pub(super) fn write(&self, lines: &mut &[u8]) -> io::Result<()> {
        match self {
            Output::Stdout => write_stream(&mut io::stdout().lock(), lines),
            Output::File { path, bytes_max, rotated_max } => {
                while !lines.is_empty() {
                    if !fill(&mut open(path)?, *bytes_max, lines)? {
                        rotate(path, *rotated_max)?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Makes the written lines durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        let Output::File { path, .. } = self else { return Ok(()) };
        open(path)?.sync_data()?;
        // The file may be new.
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    }
}

/// Opens or creates the newest file. Only its owner may read it, because keys can be confidential.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)
}

fn write_stream(stream: &mut impl Write, lines: &mut &[u8]) -> io::Result<()> {
    while !lines.is_empty() {
        match stream.write(lines)? {
            0 => return Err(ErrorKind::WriteZero.into()),
            written => *lines = &lines[written..],
        }
    }
    stream.flush()
}

/// Appends as many lines as fit into the file. Returns whether all did.
fn fill(file: &mut File, bytes_max: u64, lines: &mut &[u8]) -> io::Result<bool> {
    let length = end_torn_line(file)?;
    let room = usize::try_from(bytes_max.saturating_sub(length)).unwrap_or(usize::MAX);
    let fitting = match whole_lines(&lines[..lines.len().min(room)]) {
        0 if length == 0 => lines.split_inclusive(is_newline).next().map_or(0, <[u8]>::len),
        fitting => fitting,
    };
    let mut unwritten = &lines[..fitting];
    let result = write_stream(file, &mut unwritten);
    let written = whole_lines(&lines[..fitting - unwritten.len()]);
    *lines = &lines[written..];
    if let Err(error) = result {
        file.set_len(length + written as u64)?;
        return Err(error);
    }
    if !lines.is_empty() {
        file.sync_data()?;
    }
    Ok(lines.is_empty())
}

/// Ends a line that a power cut has torn, so that the next one stays readable. Returns the file's
/// length.
fn end_torn_line(file: &mut File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let mut last = *b"\n";
    if length > 0 {
        file.read_exact_at(&mut last, length - 1)?;
    }
    if is_newline(&last[0]) {
        return Ok(length);
    }
    file.write_all(b"\n")?;
    Ok(length + 1)
}

/// The length of the whole lines at the start of `bytes`.
fn whole_lines(bytes: &[u8]) -> usize {
    bytes.iter().rposition(is_newline).map_or(0, |last| last + 1)
}

fn is_newline(byte: &u8) -> bool {
    *byte == b'\n'
}

/// Moves each file to the next number, up to the first that is free. Without one, the oldest file
/// is replaced. An interrupted rotation leaves a free number, so its repetition loses no file.
fn rotate(path: &Path, rotated_max: u32) -> io::Result<()> {
    let numbered = |number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    };
    let last = (1..rotated_max).find(|number| !numbered(*number).exists()).unwrap_or(rotated_max);
    for number in (1..last).rev() {
        fs::rename(numbered(number), numbered(number + 1))?;
    }
    fs::rename(path, numbered(1))
}
