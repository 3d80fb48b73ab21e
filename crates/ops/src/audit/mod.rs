//! The audit log: a line of JSON for each change and each refusal. A front describes a request
//! in a [`RequestLine`]. This module adds the time and the member, and takes the line to its file.
//!
//! A write to a file for each request would cost more than the request, and a slow disk would hold
//! up the clients' threads. So lines gather in a queue, which one thread writes in batches. The
//! price is that a killed process loses the lines of its last moments.
//!
//! Invariants:
//! 1. The queue is bounded, and adding a line never waits for the disk.
//! 2. A line that the queue has accepted stays there until it is written.
//! 3. Dropped lines are counted, and a line with that count takes their place.

mod output;
mod prefixes;
mod request;
#[cfg(test)]
mod tests;
mod text;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use serde::Serialize;

use crate::prometheus::{Counter, Exposition, Kind};
use crate::timestamp;
pub use output::Output;
pub use prefixes::Prefixes;
pub use request::{Outcome, RequestLine};
pub use text::Text;

/// The most bytes that wait for the disk. That is about 200,000 lines of puts, so a member with
/// 50,000 puts a second outlasts a stall of four seconds.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// The backlog at which [`WhenFull::Refuse`] takes effect. The rest of the queue is for the changes
/// that are already in flight.
const REFUSING_BYTES: usize = QUEUE_BYTES_MAX / 2;

/// What a buffer keeps of its memory after a backlog is written.
const BUFFER_BYTES: usize = 256 << 10;

/// How long lines gather after a write, and so about what a killed process loses.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// How long written lines wait for a sync, and so about what a power cut loses.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long the end of the process waits for the last lines. A full disk must not prevent it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Where an audit log goes, and what it covers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditSettings {
    /// Where the lines go.
    pub output: Output,
    /// The keys whose changes are recorded.
    pub prefixes: Prefixes,
    /// What gives way while lines cannot be written.
    pub when_full: WhenFull,
}

/// What gives way while the audit log cannot be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// The member keeps serving, and drops the lines that do not fit into its queue.
    Drop,
    /// The member refuses the changes that it would have to record.
    Refuse,
}

/// A member's audit log. Clones write to the same one.
#[derive(Clone, Debug)]
pub struct AuditLog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: AuditSettings,
    member: String,
    queue: Mutex<Queue>,
    /// Signals the first line of a batch, a request to close, and the writer's end.
    changed: Condvar,
    /// Whether the last write has failed.
    is_failing: AtomicBool,
    /// Whether the backlog exceeds [`REFUSING_BYTES`].
    is_behind: AtomicBool,
    lines: Counter,
    dropped_lines: Counter,
}

#[derive(Default)]
struct Queue {
    /// Whole lines that the writer has not taken yet.
    lines: Vec<u8>,
    /// What the writer has taken and not written.
    taken_bytes: usize,
    /// Lines that were dropped since the last one in `lines`.
    dropped: u64,
    /// A buffer for the time of a line.
    time: String,
    is_closing: bool,
    is_closed: bool,
}

/// Leaves the lines out.
impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").field("bytes", &self.backlog_bytes()).finish_non_exhaustive()
    }
}

/// The lines that the log writes about itself.
#[derive(Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Notice {
    Start,
    Stop,
    LinesDropped { count: u64 },
}

impl AuditLog {
    /// Opens the log of the member with this name, writes the line `start`, and starts its thread.
    ///
    /// # Errors
    /// The file cannot be opened, or the thread cannot be started. A full disk is no error here,
    /// because the member must be able to restart on it.
    pub fn open(mut settings: AuditSettings, member: &str) -> io::Result<AuditLog> {
        settings.output.prepare()?;
        let log = AuditLog::without_writer(settings, member);
        log.record(&Notice::Start);
        let shared = Arc::clone(&log.0);
        std::thread::Builder::new().name("audit-log".to_owned()).spawn(move || shared.write())?;
        Ok(log)
    }

    fn without_writer(settings: AuditSettings, member: &str) -> AuditLog {
        AuditLog(Arc::new(Shared {
            settings,
            member: member.to_owned(),
            queue: Mutex::default(),
            changed: Condvar::new(),
            is_failing: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            lines: Counter::default(),
            dropped_lines: Counter::default(),
        }))
    }

    /// The keys whose changes are to be recorded.
    #[must_use]
    pub fn prefixes(&self) -> &Prefixes {
        &self.0.settings.prefixes
    }

    /// Whether a change that would be recorded may be made now. See [`WhenFull`].
    #[must_use]
    pub fn admits_changes(&self) -> bool {
        self.0.settings.when_full == WhenFull::Drop || !self.is_full()
    }

    fn is_full(&self) -> bool {
        self.0.is_failing.load(Ordering::Relaxed) || self.0.is_behind.load(Ordering::Relaxed)
    }

    /// Adds a line with the time, the member and the fields of `event`.
    ///
    /// # Panics
    /// If `event` is not serialised as a JSON object.
    pub fn record(&self, event: &impl Serialize) {
        let shared = &*self.0;
        let mut queue = shared.queue();
        if queue.backlog_bytes() >= QUEUE_BYTES_MAX {
            queue.dropped += 1;
            return shared.dropped_lines.increment();
        }
        if queue.lines.is_empty() {
            shared.changed.notify_all();
        }
        queue.push(&shared.member, event);
        shared.lines.increment();
        if queue.backlog_bytes() >= REFUSING_BYTES
            && !shared.is_behind.swap(true, Ordering::Relaxed)
        {
            drop(queue);
            tracing::error!("the audit log lags far behind; check its disk or its reader");
        }
    }

    /// Writes the line `stop`, and waits until all lines are durable, for two seconds at most.
    pub fn close(&self) {
        self.record(&Notice::Stop);
        let mut queue = self.0.queue();
        queue.is_closing = true;
        self.0.changed.notify_all();
        let waited =
            self.0.changed.wait_timeout_while(queue, CLOSE_TIMEOUT, |queue| !queue.is_closed);
        let (queue, _) = waited.expect("nothing panics under the lock");
        let (bytes, dropped_lines) = (queue.backlog_bytes(), queue.dropped);
        if bytes > 0 {
            tracing::error!(bytes, dropped_lines, "the last lines of the audit log are lost");
        }
    }

    /// Adds the log's metrics.
    pub fn expose(&self, exposition: &mut Exposition) {
        exposition.counter(
            "jangada_audit_log_lines_total",
            "Lines that were added to the audit log.",
            &self.0.lines,
        );
        exposition.counter(
            "jangada_audit_log_dropped_lines_total",
            "Lines that did not fit into the queue of the audit log.",
            &self.0.dropped_lines,
        );
        let help = "1 while the audit log cannot be written, or lags far behind.";
        let mut family = exposition.family("jangada_audit_log_full", Kind::Gauge, help);
        family.sample(&[], u8::from(self.is_full()));
    }
}

impl Queue {
    fn backlog_bytes(&self) -> usize {
        self.lines.len() + self.taken_bytes
    }

    fn push(&mut self, member: &str, event: &impl Serialize) {
        #[derive(Serialize)]
        struct Line<'a, E> {
            time: &'a str,
            member: &'a str,
            #[serde(flatten)]
            event: &'a E,
        }
        self.time.clear();
        timestamp::append(&mut self.time, SystemTime::now());
        let line = Line { time: &self.time, member, event };
        serde_json::to_writer(&mut self.lines, &line).expect("an event is a JSON object");
        self.lines.push(b'\n');
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("nothing panics under the lock")
    }

    /// The writer's thread.
    fn write(&self) {
        let mut batch = Vec::new();
        // When the oldest line that is not durable was written.
        let mut unsynced_since: Option<Instant> = None;
        loop {
            let is_last = self.take(&mut batch, unsynced_since.map(|since| since + SYNC_INTERVAL));
            if !batch.is_empty() {
                self.write_batch(&batch);
                unsynced_since.get_or_insert_with(Instant::now);
            }
            if unsynced_since.take_if(|since| is_last || since.elapsed() >= SYNC_INTERVAL).is_some()
                && let Err(error) = self.settings.output.sync()
            {
                tracing::error!(%error, "cannot sync the audit log; recent lines may be lost");
            }
            if is_last {
                self.queue().is_closed = true;
                return self.changed.notify_all();
            }
            std::thread::sleep(BATCH_INTERVAL);
        }
    }

    /// Waits for lines or for the deadline, and replaces `batch` with the queued lines. Returns
    /// whether they are the last.
    fn take(&self, batch: &mut Vec<u8>, deadline: Option<Instant>) -> bool {
        batch.clear();
        batch.shrink_to(BUFFER_BYTES);
        let timeout = deadline.map_or(Duration::MAX, |deadline| deadline - Instant::now());
        let is_idle = |queue: &mut Queue| queue.lines.is_empty() && !queue.is_closing;
        let waited = self.changed.wait_timeout_while(self.queue(), timeout, is_idle);
        let (mut queue, _) = waited.expect("nothing panics under the lock");
        std::mem::swap(batch, &mut queue.lines);
        queue.taken_bytes = batch.len();
        // Dropped lines are reported after this batch.
        queue.is_closing && queue.dropped == 0
    }

    /// Writes a batch, however long that takes (invariant 2).
    fn write_batch(&self, batch: &[u8]) {
        let mut rest = batch;
        while let Err(error) = self.settings.output.write(&mut rest) {
            if !self.is_failing.swap(true, Ordering::Relaxed) {
                let when_full = self.settings.when_full;
                tracing::error!(%error, ?when_full, "cannot write the audit log; free its disk");
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        if self.is_failing.swap(false, Ordering::Relaxed) {
            tracing::info!("the audit log is written again");
        }
        let mut queue = self.queue();
        queue.taken_bytes = 0;
        // The queue has room only from here on, so the notice precedes all later lines.
        let count = std::mem::take(&mut queue.dropped);
        if count > 0 {
            queue.push(&self.member, &Notice::LinesDropped { count });
        }
        self.is_behind.store(queue.backlog_bytes() >= REFUSING_BYTES, Ordering::Relaxed);
        drop(queue);
        if count > 0 {
            tracing::error!(count, "dropped lines of the audit log; give it a faster disk");
        }
    }
}
