//! The orderly stop of the hosted members, each of which saves its state first.
//!
//! Meanwhile the host steps only those members, and takes only the results of their writes and
//! jobs. It opens, moves and removes no member any more.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::contract::HostIo;
use super::members::Members;
use super::table::Key;
use crate::member::Now;

impl Members {
    /// Fails all requests and operations, and lets each running member begin its stop.
    pub(super) fn begin_closing(&mut self, now: Now) {
        self.goals.clear();
        self.due_goals.clear();
        let closing = self.closing.insert(Default::default());
        for (key, slot) in self.table.iter_mut() {
            let Some(running) = slot.running_mut() else { continue };
            // The application may have panicked under the lock of the member's handle.
            let closed = catch_unwind(AssertUnwindSafe(|| running.member.close(now)));
            if closed.is_ok() && !running.member.is_closed() {
                running.is_woken = true;
                closing.insert(key);
                self.schedule.enqueue(key);
            }
        }
    }

    pub(super) fn are_closed(&self) -> bool {
        self.closing.as_ref().is_some_and(|closing| closing.is_empty())
    }

    /// Steps a member that is still saving its state, and notes when it is done.
    pub(super) fn step_closing(&mut self, key: Key, io: &mut dyn HostIo) {
        if self.closing.as_ref().is_some_and(|closing| closing.contains(&key)) {
            self.step_fully(key, io);
            self.note_if_closed(key);
        }
    }

    /// Stops waiting for a member that has closed or failed.
    pub(super) fn note_if_closed(&mut self, key: Key) {
        let is_done = self.table[key].running().is_none_or(|running| running.member.is_closed());
        if let Some(closing) = self.closing.as_mut().filter(|_| is_done) {
            closing.remove(&key);
        }
    }
}
