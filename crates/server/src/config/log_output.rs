//! Carries formatted log lines to the outputs, without ever waiting for their readers.
//!
//! A write to a pipe, a socket or a terminal blocks while its reader is stuck, and a member that
//! waited there would serve no client. So each such output has a queue and a thread of
//! `tracing-appender`. While the queue is full, lines are dropped, and the output is later told how
//! many. A regular file has no reader to wait for. It is written directly, so that it has the last
//! lines even if the process is killed.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

use super::error::ConfigError;

/// The size at which a queue takes no more lines. It is that of sixteen pipes on Linux, which is
/// enough for a burst of lines while the queue's thread waits for a processor.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// The most lines in a queue, whose slots are allocated in advance.
const QUEUE_LINES_MAX: usize = 4096;

/// How long the end of the process waits for queued lines. A stuck reader must not prevent it.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Formats the line that reports this many dropped lines.
pub(super) type DroppedNote = Arc<dyn Fn(u64) -> String + Send + Sync>;

/// All destinations of the log.
pub(super) struct Outputs(Vec<Output>);

impl Outputs {
    /// Opens the values of `--log-outputs`.
    pub(super) fn open(names: &[String], note: &DroppedNote) -> Result<Outputs, ConfigError> {
        let outputs = names.iter().map(|name| Ok(Output::new(open_file(name)?, Arc::clone(note))));
        outputs.collect::<Result<_, _>>().map(Outputs)
    }

    /// Writes or queues one whole line for each output.
    pub(super) fn write(&self, line: &[u8]) {
        self.0.iter().for_each(|output| output.write(line));
    }

    /// Writes the line with which the process ends, and waits as [`Outputs::flush`] does.
    pub(super) fn write_last(&self, line: &[u8]) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        // A full queue would drop the line.
        self.wait_until_written(deadline);
        self.write(line);
        self.wait_until_written(deadline);
    }

    /// Waits until the queued lines are written, for [`FLUSH_TIMEOUT`] at most.
    pub(super) fn flush(&self) {
        self.wait_until_written(Instant::now() + FLUSH_TIMEOUT);
    }

    /// Dropping the library's [`WorkerGuard`] would wait, too. But that works only once, and prints
    /// to standard output if the queue is full, where it may block for ever.
    fn wait_until_written(&self, deadline: Instant) {
        let is_behind = |output: &Output| output.backlog.bytes.load(Ordering::Acquire) > 0;
        while self.0.iter().any(is_behind) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn open_file(name: &str) -> Result<File, ConfigError> {
    let file = match name {
        "default" | "stderr" | "systemd/journal" => {
            io::stderr().as_fd().try_clone_to_owned().map(File::from)
        }
        "stdout" => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        path => OpenOptions::new().append(true).create(true).mode(0o600).open(path),
    };
    file.map_err(|error| ConfigError::LogOutput {
        output: name.to_owned(),
        problem: format!("{error}; name a file that can be written, or stderr"),
    })
}

/// One destination of the log.
struct Output {
    writer: Mutex<Writer>,
    backlog: Arc<Backlog>,
}

enum Writer {
    Direct(Sink),
    Queued { queue: NonBlocking, _thread: WorkerGuard },
}

/// What an output has not written. The library limits only the number of lines, but a line can
/// quote a long key, so the bytes are counted here.
#[derive(Default)]
struct Backlog {
    /// The [`cost`] of the lines that are queued or being written.
    bytes: AtomicUsize,
    /// The lines that were dropped and not yet reported.
    dropped_lines: AtomicU64,
}

/// What a line counts towards [`QUEUE_BYTES_MAX`]. Short lines count for more than their length, so
/// that the same limit keeps a queue within [`QUEUE_LINES_MAX`].
fn cost(line: &[u8]) -> usize {
    line.len().max(QUEUE_BYTES_MAX / QUEUE_LINES_MAX)
}

impl Output {
    fn new(file: File, note: DroppedNote) -> Output {
        let is_regular = file.metadata().is_ok_and(|metadata| metadata.is_file());
        let backlog = Arc::<Backlog>::default();
        let sink = Sink { file, backlog: Arc::clone(&backlog), note };
        let writer = if is_regular {
            Writer::Direct(sink)
        } else {
            let builder = NonBlockingBuilder::default().buffered_lines_limit(QUEUE_LINES_MAX);
            let (queue, thread) = builder.thread_name("log-output").finish(sink);
            Writer::Queued { queue, _thread: thread }
        };
        Output { writer: Mutex::new(writer), backlog }
    }

    fn write(&self, line: &[u8]) {
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if self.backlog.bytes.load(Ordering::Acquire) >= QUEUE_BYTES_MAX {
            self.backlog.dropped_lines.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.backlog.bytes.fetch_add(cost(line), Ordering::Relaxed);
        // Neither writer fails: the queue has room, and the sink counts what the file refuses.
        let _ = match &mut *writer {
            Writer::Direct(sink) => sink.write_all(line),
            Writer::Queued { queue, .. } => queue.write_all(line),
        };
    }
}

/// Writes whole lines to an output's file, each after a note on any dropped ones.
struct Sink {
    file: File,
    backlog: Arc<Backlog>,
    note: DroppedNote,
}

impl Write for Sink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Backlog { bytes, dropped_lines } = &*self.backlog;
        let dropped = dropped_lines.load(Ordering::Relaxed);
        if dropped > 0 && self.file.write_all((self.note)(dropped).as_bytes()).is_ok() {
            dropped_lines.fetch_sub(dropped, Ordering::Relaxed);
        }
        if self.file.write_all(line).is_err() {
            dropped_lines.fetch_add(1, Ordering::Relaxed);
        }
        bytes.fetch_sub(cost(line), Ordering::Release);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, PipeReader};
    use std::os::fd::OwnedFd;

    use super::*;

    fn pipe() -> (PipeReader, Outputs) {
        let (reader, writer) = io::pipe().unwrap();
        let note = Arc::new(|lines: u64| format!("dropped {lines}\n"));
        (reader, Outputs(vec![Output::new(File::from(OwnedFd::from(writer)), note)]))
    }

    #[test]
    fn lines_for_a_pipe_that_is_not_read_are_dropped_and_counted() {
        for line_bytes in [2, 12_000] {
            let (reader, outputs) = pipe();
            let backlog = Arc::clone(&outputs.0[0].backlog);
            let line = "x".repeat(line_bytes - 1) + "\n";
            let sent = 4 * QUEUE_BYTES_MAX / cost(line.as_bytes()) + (1 << 16) / line_bytes;
            for _ in 0..sent {
                outputs.write(line.as_bytes());
            }
            assert!(backlog.bytes.load(Ordering::Acquire) < QUEUE_BYTES_MAX + line_bytes);
            // This returns although nobody reads.
            outputs.flush();

            let lines = BufReader::new(reader).lines().map(Result::unwrap);
            let lines = lines.take_while(|line| line != "last");
            let reading = std::thread::spawn(move || Vec::from_iter(lines));
            outputs.wait_until_written(Instant::now() + Duration::from_secs(600));
            outputs.write(b"last\n");
            let (mut written, mut dropped) = (0, 0);
            for read in reading.join().unwrap() {
                if let Some(count) = read.strip_prefix("dropped ") {
                    dropped += count.parse::<usize>().unwrap();
                } else {
                    assert_eq!(read, line.trim_end());
                    written += 1;
                }
            }
            assert!(dropped > 0);
            assert_eq!(written + dropped, sent);
        }
    }

    #[test]
    fn an_output_that_cannot_be_opened_is_reported() {
        let error = open_file("/nowhere/at/all").unwrap_err();
        assert!(error.to_string().contains("name a file that can be written"), "{error}");
    }
}
