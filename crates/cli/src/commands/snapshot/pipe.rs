//! Saves a snapshot to a pipe.
//!
//! A file is verified before it receives its name, but a pipe cannot take back what it has
//! received. So the checksum is computed on the way, and the checksum that ends the snapshot is
//! passed on only if the two are equal. What the reader has after a failure then lacks its
//! checksum, and `snapshot restore` rejects it.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::SnapshotResponse;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use tonic::Streaming;

use super::{Saved, unwritable};
use crate::failure::Failure;

/// The content consists of pages, and a file whose length is a multiple of this has no checksum.
const SECTOR_BYTES: usize = 512;

/// Opens `path` if it is standard output, a named pipe or a device. Saving to these as to a file
/// would replace the name with a regular file.
#[expect(clippy::disallowed_methods, reason = "it refuses a terminal")]
pub(super) fn open(path: &Path) -> Result<Option<Arc<File>>, Failure> {
    let kind = path.metadata().map(|found| found.file_type());
    let opened = if ["-", "/dev/stdout", "/dev/fd/1"].iter().any(|name| path == Path::new(name)) {
        io::stdout().as_fd().try_clone_to_owned().map(File::from)
    } else if kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device()) {
        File::options().write(true).open(path)
    } else {
        return Ok(None);
    };
    let pipe = opened.map_err(|error| unwritable(path, &error))?;
    if pipe.is_terminal() {
        let description = "a snapshot is binary, and the output is a terminal; name a file, or \
                           redirect the output";
        return Err(Failure::Usage(description.to_owned()));
    }
    Ok(Some(Arc::new(pipe)))
}

/// Fails with [`Failure::Unanswered`] only while the pipe has received nothing, because another
/// member's snapshot cannot continue this one.
pub(super) async fn receive(
    endpoint: &str,
    mut stream: Streaming<SnapshotResponse>,
    silence: Duration,
    pipe: &Arc<File>,
) -> Result<Saved, Failure> {
    let mut verifier = Verifier::default();
    let mut saved = Saved { endpoint: endpoint.to_owned(), version: String::new(), bytes: 0 };
    let problem = loop {
        let message = match tokio::time::timeout(silence, stream.message()).await {
            Ok(Ok(message)) => message,
            Ok(Err(status)) => break status.message().to_owned(),
            Err(_) => break format!("silent for {:.1} s; see --timeout", silence.as_secs_f64()),
        };
        let Some(message) = message else {
            let Some(rest) = verifier.finish() else {
                break "the checksum is missing, or is not that of the content".to_owned();
            };
            saved.bytes += write(pipe, rest).await?;
            sync(pipe)?;
            return Ok(saved);
        };
        saved.bytes += write(pipe, verifier.pass(&message.blob)).await?;
        saved.version = message.version;
    };
    if saved.bytes == 0 {
        return Err(Failure::Unanswered(problem));
    }
    Err(incomplete(&format!("{endpoint}: {problem}")))
}

/// Writes on another thread, so that the connection answers pings while a slow reader blocks.
async fn write(pipe: &Arc<File>, bytes: Vec<u8>) -> Result<u64, Failure> {
    let (pipe, length) = (Arc::clone(pipe), bytes.len() as u64);
    let written = tokio::task::spawn_blocking(move || (&*pipe).write_all(&bytes));
    let written = written.await.expect("a write does not panic");
    written.map(|()| length).map_err(|error| incomplete(&format!("the output failed: {error}")))
}

/// The shell may have redirected the output to a file, which must then survive a power cut.
fn sync(pipe: &File) -> Result<(), Failure> {
    if !pipe.metadata().is_ok_and(|found| found.is_file()) {
        return Ok(());
    }
    pipe.sync_all().map_err(|error| incomplete(&format!("the output failed: {error}")))
}

fn incomplete(problem: &str) -> Failure {
    Failure::Failed(format!("{problem}; what was written is no complete snapshot, so save again"))
}

/// Hashes a stream, and holds back its end.
///
/// It holds back one byte more than the checksum. The output of a failed save is thus not a whole
/// number of pages, which would pass for a database file that never had a checksum.
struct Verifier {
    hash: Context,
    held: Vec<u8>,
    received_bytes: usize,
}

impl Default for Verifier {
    fn default() -> Verifier {
        Verifier { hash: Context::new(&SHA256), held: Vec::new(), received_bytes: 0 }
    }
}

impl Verifier {
    /// Takes the next bytes, and returns those that may be written.
    fn pass(&mut self, blob: &[u8]) -> Vec<u8> {
        self.received_bytes += blob.len();
        self.held.extend_from_slice(blob);
        let end = self.held.split_off(self.held.len().saturating_sub(SHA256_OUTPUT_LEN + 1));
        let content = std::mem::replace(&mut self.held, end);
        self.hash.update(&content);
        content
    }

    /// Returns the rest of the stream if it ends with the checksum of its content.
    fn finish(&self) -> Option<Vec<u8>> {
        let (content, checksum) = self.held.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
        let mut hash = self.hash.clone();
        hash.update(content);
        let has_checksum = self.received_bytes % SECTOR_BYTES == SHA256_OUTPUT_LEN;
        (has_checksum && hash.finish().as_ref() == checksum).then(|| self.held.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot() -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..=u8::MAX).cycle().take(4096).collect();
        bytes.extend_from_slice(ring::digest::digest(&SHA256, &bytes).as_ref());
        bytes
    }

    fn written(stream: &[u8], message_bytes: usize) -> Vec<u8> {
        let mut verifier = Verifier::default();
        let passed = stream.chunks(message_bytes).flat_map(|blob| verifier.pass(blob));
        let mut output: Vec<u8> = passed.collect();
        output.extend(verifier.finish().unwrap_or_default());
        output
    }

    #[test]
    fn a_complete_snapshot_passes_in_messages_of_any_size() {
        for message_bytes in [1, 31, 32, 33, 4096, 10_000] {
            assert_eq!(written(&snapshot(), message_bytes), snapshot(), "{message_bytes}");
        }
    }

    #[test]
    fn a_corrupt_or_short_snapshot_is_written_without_its_end() {
        for place in [0, 4095, 4096, 4127] {
            let mut corrupt = snapshot();
            corrupt[place] ^= 1;
            assert_eq!(written(&corrupt, 1024).len(), 4095, "{place}");
        }
        assert_eq!(written(&snapshot()[..4096], 1024).len(), 4063);
        assert!(written(&[], 1).is_empty());
    }
}
