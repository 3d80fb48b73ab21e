//! A member's view of the cluster for its web UI (`docs/adr/015-web-page.md`).
//!
//! It holds the latest report of each member, the terms, and an hour of samples.
//! `monitors/reporter.rs` measures and sends, and a front serves the result.
//!
//! ```text
//!   member -- its report; whether its page is open ----------------> leader
//!   member <- all reports; connections; whether any page is open -- leader
//! ```
//!
//! Invariants:
//! 1. Nothing here affects consensus or the store.
//! 2. A page's request causes no message, and only shortens the interval of reports.
//! 3. Members exchange ages, never times, so their clocks need not agree.

mod board;
mod report;

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::prometheus::Histogram;
pub use board::{Board, Sample, Term};
pub(crate) use board::{Leading, SAMPLE_INTERVAL_MS};
pub(crate) use report::{BackupReport, Exchange, TAG_REPORT, decode, encode};
pub use report::{Load, Report, Row, TestOutcome};

/// A member's view of the cluster, and the latency of its own calls.
#[derive(Debug)]
pub struct Overview {
    began: Instant,
    board: Mutex<Board>,
    /// Notified when the next report is due earlier than planned.
    pub(crate) report_now: Notify,
    /// Notified when the term or its leader has changed.
    pub(crate) leader_changed: Notify,
    /// The durations of successful writes, which the fronts record.
    pub write_latency: Histogram,
    /// The same for reads.
    pub read_latency: Histogram,
}

impl Default for Overview {
    fn default() -> Overview {
        // From 8 us to 17 s, which is above the request timeout.
        let latency = || Histogram::doubling(Duration::from_micros(8), 22);
        Overview {
            began: Instant::now(),
            board: Mutex::default(),
            report_now: Notify::new(),
            leader_changed: Notify::new(),
            write_latency: latency(),
            read_latency: latency(),
        }
    }
}

impl Overview {
    /// Milliseconds since this member started, which is the board's clock.
    pub fn now_ms(&self) -> i64 {
        i64::try_from(self.began.elapsed().as_millis()).unwrap_or(i64::MAX)
    }

    /// Locks the board.
    pub fn board(&self) -> MutexGuard<'_, Board> {
        self.board.lock().expect("the board does not panic")
    }

    /// Changes the board, and asks for a report at once if a page has just been opened.
    pub fn update<T>(&self, change: impl FnOnce(&mut Board, i64) -> T) -> T {
        let (mut board, now_ms) = (self.board(), self.now_ms());
        let was_watched = board.is_watched(now_ms);
        let result = change(&mut board, now_ms);
        if !was_watched && board.is_watched(now_ms) {
            self.report_now.notify_one();
        }
        result
    }

    /// Records an election, so that a new leader receives a report at once.
    pub(crate) fn note_leader(&self, term: u64, leader: Option<u64>) {
        if self.board().note_leader(self.now_ms(), term, leader) {
            self.report_now.notify_one();
            self.leader_changed.notify_one();
        }
    }
}
