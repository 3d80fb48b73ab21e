//! The log thread, which writes, syncs, reads and purges the log of all members. A second thread
//! preallocates segments, so that no write waits for one.
//!
//! A sync costs about the same for many writes as for one. So the thread takes all requests that
//! have arrived before it serves the next, and the log merges the writes among them. Space is
//! reclaimed in bounded pieces that alternate with the requests, so neither starves the other.
//!
//! On a full disk, a batch waits unacknowledged and is retried.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_wal::{FileDisk, Preallocation, Prepared, WalError};

use super::abort::{StopOnPanic, abort_with};
use super::error::NodeError;
use super::metrics::NodeMetrics;
use super::open_log::OpenLog;
use crate::host::{HostEvent, Mailbox};
use crate::identity::config::SyncObserver;
use crate::log::requests::{LogRequest, LogResponse, Origin};
use crate::member::log::entry_cache::bytes_of;
use crate::member::{Event, GroupId, RepairResult};

/// How often the log checks whether a full disk has space again.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// The interval between errors about a full disk. The text log may be on the same disk, and must
/// not grow by a line for each retry.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Starts both threads. They end once all senders are dropped and all requests are served.
pub(super) fn start(
    log: OpenLog,
    disk: FileDisk,
    root: GroupId,
    mailbox: Mailbox,
    sync_observer: SyncObserver,
    metrics: Arc<NodeMetrics>,
) -> Result<(mpsc::Sender<LogRequest>, JoinHandle<()>), NodeError> {
    let background = start_background_thread(disk)?;
    let (requests, incoming) = mpsc::channel();
    let thread = LogThread {
        log,
        root,
        mailbox,
        incoming,
        requests: VecDeque::new(),
        responses: Vec::new(),
        sync_observer,
        metrics,
        background,
        preparing: false,
    };
    let handle = std::thread::Builder::new()
        .name("jangada-log".into())
        .spawn(move || thread.run())
        .map_err(NodeError::System)?;
    Ok((requests, handle))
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

struct LogThread {
    log: OpenLog,
    root: GroupId,
    mailbox: Mailbox,
    incoming: mpsc::Receiver<LogRequest>,
    /// The requests that have arrived and are not served yet, oldest first.
    requests: VecDeque<LogRequest>,
    /// The responses that the host has not received yet.
    responses: Vec<LogResponse>,
    sync_observer: SyncObserver,
    metrics: Arc<NodeMetrics>,
    background: Background,
    /// Whether a preallocation is in progress.
    preparing: bool,
}

impl LogThread {
    fn run(mut self) {
        let _stop_on_panic = StopOnPanic;
        loop {
            let is_reclaiming = self.maintain();
            if self.receive(is_reclaiming).is_break() || self.serve().is_break() {
                break;
            }
        }
        // The background thread also holds the directory's lock.
        let Background { preallocations, thread, .. } = self.background;
        drop(preallocations);
        thread.join().expect("the background thread does not panic");
    }

    /// Takes all requests that have arrived, and waits for one if there is nothing else to do.
    /// Breaks once the host has stopped and no request is left.
    fn receive(&mut self, is_reclaiming: bool) -> ControlFlow<()> {
        if self.requests.is_empty() {
            let first = match (is_reclaiming, self.log.is_full()) {
                (true, _) => self.incoming.recv_timeout(Duration::ZERO),
                // While space is short, the thread checks for new space even without requests.
                (false, true) => self.incoming.recv_timeout(FULL_RETRY),
                (false, false) => self.incoming.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match first {
                Ok(request) => self.requests.push_back(request),
                Err(RecvTimeoutError::Timeout) if is_reclaiming => {}
                Err(RecvTimeoutError::Timeout) => self.retry_space(),
                Err(RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
            }
        }
        self.requests.extend(self.incoming.try_iter());
        ControlFlow::Continue(())
    }

    /// Serves the next request, and waits for space if necessary. Breaks if the host stops
    /// meanwhile. The waiting requests are then dropped, which is safe because none was
    /// acknowledged.
    fn serve(&mut self) -> ControlFlow<()> {
        let mut report_at = None;
        loop {
            let served = match self.requests.front() {
                None => Ok(()),
                Some(
                    LogRequest::Read(..)
                    | LogRequest::Purge(..)
                    | LogRequest::Repair(..)
                    | LogRequest::Open { origin: Origin::Existing, .. },
                ) => self.log.serve(&mut self.requests, &mut self.responses),
                Some(_) => self.write(),
            };
            let is_blocked = matches!(served, Err(WalError::Full));
            self.metrics.log_blocked.store(is_blocked, Ordering::Relaxed);
            match served {
                Ok(()) | Err(WalError::Full) => self.respond(),
                Err(error) => abort_with(&error),
            }
            if !is_blocked {
                return ControlFlow::Continue(());
            }
            if report_at.is_none_or(|at| at <= Instant::now()) {
                report_at = Some(Instant::now() + FULL_REPORT_INTERVAL);
                tracing::error!("{}; nothing is acknowledged until then", WalError::Full);
            }
            self.wait_for_space()?;
        }
    }

    /// Writes and syncs the next request together with the writes that follow it, and measures
    /// that.
    fn write(&mut self) -> Result<(), WalError> {
        // While a host catches up, reads lie between most writes, each of which would then need a
        // sync of its own. So reads and purges go first, as they do on a full disk.
        if self.requests.iter().skip(1).any(|request| matches!(request, LogRequest::Write(_))) {
            self.log.serve_without_space(&mut self.requests, &mut self.responses)?;
            self.respond();
        }
        let waiting_bytes = self.waiting_bytes();
        let began = Instant::now();
        self.metrics.set_log_write(Some(began));
        let written = self.log.serve(&mut self.requests, &mut self.responses);
        self.metrics.set_log_write(None);
        written?;
        let (took, bytes) = (began.elapsed(), waiting_bytes - self.waiting_bytes());
        (self.sync_observer)(took, bytes);
        self.metrics.count_log_write(took, bytes);
        Ok(())
    }

    /// The bytes of the entries that wait to be written.
    fn waiting_bytes(&self) -> u64 {
        let bytes = |request: &LogRequest| match request {
            LogRequest::Write(batches) => {
                batches.iter().map(|(_, batch)| bytes_of(&batch.entries)).sum()
            }
            _ => 0,
        };
        self.requests.iter().map(bytes).sum()
    }

    /// Lets the time until the next attempt pass. Requests that need no space are served meanwhile,
    /// since a purge may free some. Breaks once the host has stopped.
    fn wait_for_space(&mut self) -> ControlFlow<()> {
        let retry_at = Instant::now() + FULL_RETRY;
        while let Some(left) = retry_at.checked_duration_since(Instant::now()) {
            let served = self.log.serve_without_space(&mut self.requests, &mut self.responses);
            served.unwrap_or_else(|error| abort_with(&error));
            self.respond();
            match self.incoming.recv_timeout(left) {
                Ok(request) => self.requests.push_back(request),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
            }
            self.requests.extend(self.incoming.try_iter());
        }
        self.retry_space();
        self.maintain();
        ControlFlow::Continue(())
    }

    fn retry_space(&mut self) {
        if let Some(wal) = self.log.wal_mut() {
            wal.retry_space();
        }
    }

    /// Reclaims a piece of the log, adopts preallocated segments, requests the next one, and
    /// reports changes of space. Returns whether there is more to reclaim.
    fn maintain(&mut self) -> bool {
        let is_reclaiming =
            self.log.reclaim(&mut self.responses).unwrap_or_else(|error| abort_with(&error));
        if let Some(wal) = self.log.wal_mut() {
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
            self.metrics.log_rewritten_bytes.store(wal.rewritten_bytes(), Ordering::Relaxed);
        }
        self.metrics.log_bytes.store(self.log.bytes(), Ordering::Relaxed);
        self.log.report_space(&mut self.responses);
        self.respond();
        is_reclaiming
    }

    /// Passes the responses to the host together, so that it is woken once for all of them.
    fn respond(&mut self) {
        if self.responses.is_empty() {
            return;
        }
        self.responses.iter().for_each(|response| self.report(response));
        self.mailbox.push_all(self.responses.drain(..).map(HostEvent::Log));
    }

    /// Tells the operator when the log becomes full, has space again, or has been repaired.
    fn report(&self, response: &LogResponse) {
        match response {
            LogResponse::Space { is_full } => {
                self.metrics.log_full.store(*is_full, Ordering::Relaxed);
                if *is_full {
                    tracing::error!("the disk of the log is nearly full: free some space");
                } else {
                    tracing::info!("the disk of the log has space again");
                }
            }
            LogResponse::Event(
                place,
                Event::Repaired(RepairResult::Missing(0) | RepairResult::Recovered),
            ) if place.group == self.root => {
                tracing::info!("recovered from corruption in the log");
            }
            _ => {}
        }
    }
}
