//! The last steps of a member that was asked to stop.
//!
//! Its next start may be that of another build, which should not apply old entries again. So the
//! member first makes all that it has applied durable: its log, and then its state. It has left its
//! peers and clients by then, so the others elect a leader meanwhile.
//!
//! Invariant: a closing member applies nothing, and has no effect but writes to its own disk.

use super::{Effect, Event, Member, Now};
use crate::machine::StateMachine;
use crate::machine::saved::jobs::{StateJob, StateJobResult};
use crate::machine::snapshot::SnapshotSupport;

/// What a closing member waits for.
#[derive(Debug)]
pub(super) struct Closing {
    /// Until when it tries to save its state, in monotonic microseconds. `None` once it has given
    /// up, or if it does not try.
    saves_until_us: Option<u64>,
    has_stepped: bool,
    /// The results of work that is no longer needed. They may hold a state machine, so they are
    /// dropped with the member, and not on its thread.
    abandoned: Vec<Event>,
}

impl Closing {
    pub(super) fn next_us(&self, now: Now) -> u64 {
        if self.has_stepped { self.saves_until_us.unwrap_or(u64::MAX) } else { now.monotonic_us }
    }
}

impl<M: StateMachine> Member<M> {
    /// Begins the orderly stop. From now on, steps take only the results of the log, the worker and
    /// the jobs on saved states. Step the member until [`Member::is_closed`], and then drop it.
    pub fn close(&mut self, now: Now) {
        // A state that is being replaced, or that may be wrong, is not worth keeping.
        let is_sound = !self.is_paused() && !self.is_quarantined() && !self.keeps_old_state();
        let saves = M::GUARDS_REPLAY && self.applier.offers() != SnapshotSupport::None && is_sound;
        let saves_until_us = saves.then_some(now.monotonic_us + self.options.final_save_us);
        self.closing = Some(Closing { saves_until_us, has_stepped: false, abandoned: Vec::new() });
    }

    /// Whether a member that [closes](Member::close) has nothing left to write.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        let Some(closing) = &self.closing else { return false };
        if self.needs_flush() {
            return false;
        }
        if closing.saves_until_us.is_some() {
            return !self.has_unsaved_commands();
        }
        // Without a saved state, the next start needs the newest replay mark.
        !(M::GUARDS_REPLAY && closing.has_stepped && self.log.writer.is_busy())
    }

    fn has_unsaved_commands(&self) -> bool {
        self.applier.is_busy() || self.machine_durable() < self.applier.progress().last_command
    }

    pub(super) fn step_closing(&mut self, events: &mut Vec<Event>) {
        for event in events.drain(..) {
            self.closing_event(event);
        }
        self.report_log_durable();
        self.save_before_stop();
        self.write_log();
        self.effects.retain(|effect| {
            matches!(effect, Effect::Write(_) | Effect::StateJob(StateJob::Save(_)))
        });
        self.closing_mut().has_stepped = true;
    }

    fn closing_event(&mut self, event: Event) {
        let is_saving = self.closing_mut().saves_until_us.is_some();
        match event {
            Event::LogWritten(written) => self.log_written(written),
            Event::MachineReturned => self.machine_returned(),
            Event::StateJobDone(StateJobResult::NoSpaceToSave) => self.give_up_saving("disk full"),
            Event::StateJobDone(
                result @ (StateJobResult::Saved(_) | StateJobResult::ViewFailed(_)),
            ) if is_saving => self.state_job_done(result),
            Event::SnapshotWorked(_) => self.closing_mut().abandoned.push(event),
            // Peers and clients get no answer.
            _ => {}
        }
    }

    fn save_before_stop(&mut self) {
        let Some(until_us) = self.closing_mut().saves_until_us else { return };
        if !self.has_unsaved_commands() {
            return;
        }
        if until_us <= self.now.monotonic_us {
            return self.give_up_saving("no time left");
        }
        if self.disk.is_full() {
            return self.give_up_saving("disk full");
        }
        // The last batch may have reached the replay mark.
        if self.keeps_old_state() {
            self.closing_mut().saves_until_us = None;
            return;
        }

        // The log must hold the applied entries before the state does.
        if !self.applier.may_persist() {
            return;
        }
        match self.applier.offers() {
            SnapshotSupport::Whole if self.is_saving() => {}
            SnapshotSupport::Whole => self.save(),
            _ => self.persist(),
        }
    }

    fn give_up_saving(&mut self, reason: &str) {
        if self.closing_mut().saves_until_us.take().is_none() {
            return;
        }
        self.snapshots.saver.abandon();
        tracing::warn!(
            group = self.group_name(),
            reason,
            saved = self.machine_durable().0,
            applied = self.applier.applied().0,
            "the member stops without saving its state, so its next start applies the entries after \
             `saved` again; start it with the same build, or raise `stop_timeout`"
        );
    }

    fn closing_mut(&mut self) -> &mut Closing {
        self.closing.as_mut().expect("the member closes")
    }
}
