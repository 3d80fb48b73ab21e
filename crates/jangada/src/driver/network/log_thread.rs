//! The log thread, which writes, syncs, reads and purges the log. A second thread preallocates
//! segments, so that no write waits for one.
//!
//! On a full disk, a batch waits unacknowledged and is retried.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_wal::{FileDisk, Preallocation, Prepared, Space, Wal, WalError};

use super::abort::{StopOnPanic, abort_with};
use super::error::NodeError;
use super::metrics::NodeMetrics;
use crate::handle::Shared;
use crate::host::config::SyncObserver;
use crate::log::Log;
use crate::log::store::StoredLog;
use crate::machine::StateMachine;
use crate::member::{Event, LogBatch, LogPurge, LogRead, LogWritten, RepairCommand, RepairResult};

pub(super) enum Job {
    Write(LogBatch),
    Read(LogRead),
    Purge(LogPurge),
    Repair(RepairCommand),
}

/// The built-in log, or one in the application's store.
pub(super) enum OpenLog {
    Wal(Box<Wal<FileDisk>>),
    Store(Box<StoredLog>),
}

impl OpenLog {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            OpenLog::Wal(wal) => wal.bytes(),
            OpenLog::Store(stored) => stored.bytes(),
        }
    }

    fn as_log(&mut self) -> &mut dyn Log {
        match self {
            OpenLog::Wal(wal) => &mut **wal,
            OpenLog::Store(stored) => &mut **stored,
        }
    }

    fn retry_space(&mut self) {
        if let OpenLog::Wal(wal) = self {
            wal.retry_space();
        }
    }
}

/// How often the log checks whether a full disk has space again.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// The interval between errors about a full disk. The text log may be on the same disk, and must
/// not grow by a line for each retry.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// How often a log that waits for space checks whether the member must stop.
const STOP_POLL: Duration = Duration::from_millis(20);

/// Starts both threads. They end once the sender is dropped and all jobs are done.
pub(super) fn start<M: StateMachine>(
    log: OpenLog,
    disk: FileDisk,
    shared: Arc<Shared<M>>,
    sync_observer: SyncObserver,
    metrics: Arc<NodeMetrics>,
) -> Result<(mpsc::Sender<Job>, JoinHandle<()>), NodeError> {
    let background = start_background_thread(disk)?;
    let (jobs, receiver) = mpsc::channel();
    let (preparing, is_full) = (false, false);
    let thread = LogThread {
        log,
        shared,
        jobs: receiver,
        postponed: VecDeque::new(),
        sync_observer,
        metrics,
        background,
        preparing,
        is_full,
    };
    let handle = std::thread::Builder::new()
        .name("jangada-log".into())
        .spawn(move || thread.run())
        .map_err(NodeError::System)?;
    Ok((jobs, handle))
}

/// The log thread's side of the thread that preallocates segments.
struct Background {
    preallocations: mpsc::Sender<Preallocation>,
    prepared: mpsc::Receiver<Prepared>,
    thread: JoinHandle<()>,
}

fn start_background_thread(disk: FileDisk) -> Result<Background, NodeError> {
    let (preallocations, to_run) = mpsc::channel::<Preallocation>();
    let (done, prepared) = mpsc::channel();
    let thread = std::thread::Builder::new()
        .name("jangada-prepare".into())
        .spawn(move || {
            let _stop_on_panic = StopOnPanic;
            for preallocation in to_run {
                if done.send(preallocation.run(&disk)).is_err() {
                    return;
                }
            }
        })
        .map_err(NodeError::System)?;
    Ok(Background { preallocations, prepared, thread })
}

struct LogThread<M: StateMachine> {
    log: OpenLog,
    shared: Arc<Shared<M>>,
    jobs: mpsc::Receiver<Job>,
    /// Jobs that need space, and that arrived while another one waited for it.
    postponed: VecDeque<Job>,
    sync_observer: SyncObserver,
    metrics: Arc<NodeMetrics>,
    background: Background,
    /// Whether a preallocation is in progress.
    preparing: bool,
    /// What the member last learned about space.
    is_full: bool,
}

impl<M: StateMachine> LogThread<M> {
    fn run(mut self) {
        let _stop_on_panic = StopOnPanic;
        self.prepare();
        loop {
            // While space is short, the thread checks for new space even if it has no jobs.
            let job = match self.postponed.pop_front() {
                Some(job) => Ok(job),
                None if self.is_full => self.jobs.recv_timeout(FULL_RETRY),
                None => self.jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            let job = match job {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => {
                    self.log.retry_space();
                    self.prepare();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => break,
            };
            match self.run_unless_it_needs_space(job) {
                None | Some(Job::Read(_)) => {}
                Some(Job::Write(batch)) => self.write(&batch),
                Some(Job::Purge(purge)) => {
                    if let Some(begins) = self.retry_while_full(|log| log.purge(&purge)) {
                        self.shared.push(Event::LogPurged(begins));
                    }
                }
                Some(Job::Repair(command)) => {
                    if let Some(result) = self.retry_while_full(|log| log.repair(&command)) {
                        if matches!(result, RepairResult::Missing(0) | RepairResult::Recovered) {
                            tracing::info!("recovered from corruption in the log");
                        }
                        self.shared.push(Event::Repaired(result));
                    }
                }
            }
            self.prepare();
            self.metrics.log_bytes.store(self.log.bytes(), Ordering::Relaxed);
        }
        // The background thread also holds the directory's lock.
        let Background { preallocations, thread, .. } = self.background;
        drop(preallocations);
        thread.join().expect("the background thread does not panic");
    }

    /// Does a job that needs no space, and returns any other.
    fn run_unless_it_needs_space(&mut self, job: Job) -> Option<Job> {
        match job {
            Job::Read(read) => {
                let entries = self.log.as_log().read(&read).unwrap_or_else(|e| abort_with(&e));
                self.shared.push(Event::LogRead { reader: read.reader, entries });
                None
            }
            Job::Purge(purge) => match self.log.as_log().purge(&purge) {
                Ok(begins) => {
                    self.shared.push(Event::LogPurged(begins));
                    None
                }
                Err(WalError::Full) => Some(Job::Purge(purge)),
                Err(error) => abort_with(&error),
            },
            job => Some(job),
        }
    }

    /// Appends a batch, and waits for space if necessary. A stopping member drops a batch that
    /// waits, which is safe because it was not acknowledged.
    fn write(&mut self, batch: &LogBatch) {
        let metrics = Arc::clone(&self.metrics);
        let mut took = Duration::ZERO;
        let append = |log: &mut dyn Log| {
            let began = Instant::now();
            metrics.set_log_write(Some(began));
            let appended = log.append(batch);
            metrics.set_log_write(None);
            took = began.elapsed();
            appended
        };
        if self.retry_while_full(append).is_none() {
            return;
        }
        let bytes = batch.entries.iter().map(|entry| entry.bytes().len() as u64).sum();
        (self.sync_observer)(took, bytes);
        self.metrics.count_log_write(took, bytes);
        let (number, last) = (batch.number, batch.last);
        self.shared.push(Event::LogWritten(LogWritten { number, last }));
    }

    /// Repeats `act` while the disk is full. Returns `None` if the member stops first. Jobs that
    /// need no space continue meanwhile, since a purge may free some.
    fn retry_while_full<T>(
        &mut self,
        mut act: impl FnMut(&mut dyn Log) -> Result<T, WalError>,
    ) -> Option<T> {
        let mut report_at = Instant::now();
        let done = loop {
            let error = match act(self.log.as_log()) {
                Ok(done) => break done,
                Err(WalError::Full) => WalError::Full,
                Err(error) => abort_with(&error),
            };
            self.report_space(Space::Reserve);
            self.metrics.log_blocked.store(true, Ordering::Relaxed);
            if report_at <= Instant::now() {
                report_at += FULL_REPORT_INTERVAL;
                tracing::error!("{error}; nothing is acknowledged until then");
            }
            let retry_at = Instant::now() + FULL_RETRY;
            while Instant::now() < retry_at {
                if self.shared.is_stopping() {
                    return None;
                }
                match self.jobs.recv_timeout(STOP_POLL) {
                    Ok(job) => {
                        let job = self.run_unless_it_needs_space(job);
                        self.postponed.extend(job);
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => std::thread::sleep(STOP_POLL),
                }
            }
            self.log.retry_space();
            self.prepare();
        };
        self.metrics.log_blocked.store(false, Ordering::Relaxed);
        // A store shows only by a write that it has space again.
        if let OpenLog::Store(_) = self.log {
            self.report_space(Space::Plenty);
        }
        Some(done)
    }

    /// Adopts preallocated segments, requests the next one, and reports changes of space.
    fn prepare(&mut self) {
        let OpenLog::Wal(wal) = &mut self.log else { return };
        wal.record_newest();
        while let Ok(prepared) = self.background.prepared.try_recv() {
            self.preparing = false;
            if let Err(error) = wal.prepared(prepared) {
                let WalError::Full = error else { abort_with(&error) };
            }
        }
        if !self.preparing
            && let Some(preallocation) = wal.preallocation()
        {
            self.preparing = self.background.preallocations.send(preallocation).is_ok();
        }
        let space = wal.space();
        self.report_space(space);
    }

    /// Tells the member and the operator when the log becomes full, or has space again.
    fn report_space(&mut self, space: Space) {
        let is_full = space == Space::Reserve;
        if std::mem::replace(&mut self.is_full, is_full) == is_full {
            return;
        }
        self.metrics.log_full.store(is_full, Ordering::Relaxed);
        if is_full {
            tracing::error!("the disk of the log is nearly full: free some space");
            self.shared.push(Event::LogFull);
        } else {
            tracing::info!("the disk of the log has space again");
            self.shared.push(Event::LogHasSpace);
        }
    }
}
