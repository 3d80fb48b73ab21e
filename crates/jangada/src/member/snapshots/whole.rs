//! Decides when the whole state of a state machine that persists nothing is saved.
//!
//! Without a saved state, the log of such a state machine could never be purged. The member takes a
//! view, and the runtime writes it to a file while applying continues ([`StateJob`]).
//!
//! That file is also what a peer receives as a snapshot. A view keeps every value alive that is
//! overwritten meanwhile, so it should last only as long as the local disk needs, and not as long
//! as the slowest peer does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use jangada_raft::Index;

use super::receiver::Stage;
use crate::machine::StateMachine;
use crate::machine::saved::SavedState;
use crate::machine::saved::jobs::{StateJob, StateJobResult, UnsavedState};
use crate::machine::snapshot::{SnapshotError, SnapshotSupport};
use crate::member::{Effect, Member};

/// The pause before a job that has found the disk full is tried again.
const FULL_RETRY_US: u64 = 1_000_000;

/// Tracks the saved state, and when the next one is due.
#[derive(Debug, Default)]
pub(in crate::member) struct SnapshotSaver {
    /// The last entry that the saved state covers.
    pub(in crate::member) saved: Index,
    /// The saved state, unless there is none or it has turned out to be unreadable.
    pub(super) file: Option<SavedState>,
    /// The size of the saved state.
    pub(in crate::member) state_bytes: u64,
    /// The bytes of entries applied since the last save began.
    since_bytes: u64,
    /// While a save is in progress: what `since_bytes` was when it began.
    saving: Option<u64>,
    /// When the pause after a lack of space ends.
    pub(super) retry_us: Option<u64>,
    /// A received state that the state machine has loaded, and that waits for the end of the pause.
    uninstalled: Option<SavedState>,
    /// Whether the disk may hold a file with a part of a received snapshot.
    pub(super) has_stage: bool,
    /// Set to end the save in progress, because the member stops without it.
    is_abandoned: Arc<AtomicBool>,
}

impl SnapshotSaver {
    pub(in crate::member) fn new(state: SavedState) -> SnapshotSaver {
        let mut saver = SnapshotSaver { saved: state.applied, ..SnapshotSaver::default() };
        saver.replace_file(state);
        saver
    }

    pub(in crate::member) fn applied(&mut self, bytes: u64) {
        self.since_bytes += bytes;
    }

    pub(in crate::member) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    fn replace_file(&mut self, state: SavedState) {
        self.state_bytes = state.state_bytes();
        self.file = Some(state);
    }
}

impl<M: StateMachine> Member<M> {
    /// The last entry whose effects are durable, in the state machine or in a saved state.
    pub(in crate::member) fn machine_durable(&self) -> Index {
        match self.applier.offers() {
            SnapshotSupport::Whole => self.snapshots.saver.saved,
            SnapshotSupport::None | SnapshotSupport::Streamed => self.applier.durable_index(),
        }
    }

    /// Whether the state should be saved. Unless a peer or the shared log needs a newer file, the
    /// bytes applied since the last save must exceed the state's size, so that saving at most
    /// doubles the disk's writes.
    pub(in crate::member) fn is_save_due(&self) -> bool {
        let saver = &self.snapshots.saver;
        self.applier.offers() == SnapshotSupport::Whole
            && saver.saving.is_none()
            && saver.retry_us.is_none()
            && (!self.keeps_old_state() || self.blocks_split())
            && (saver.since_bytes >= self.options.save_after_bytes.max(saver.state_bytes)
                || self.snapshots.awaits_saved_state()
                || self.log.persist_to.is_some_and(|index| saver.saved < index))
    }

    /// Whether a replay has come to a split that waits for this member's snapshot. The replay mark
    /// may lie beyond the split, and is still checked there.
    fn blocks_split(&self) -> bool {
        self.awaited_split().is_some()
            && self.snapshots.awaits_saved_state()
            && !self.refuses_requests()
    }

    /// Whether a save is due and can begin. It must wait until the applied entries are committed
    /// and durable here, because the log could otherwise lack them after a crash.
    pub(in crate::member) fn can_save(&self) -> bool {
        self.is_save_due() && self.applier.may_persist() && !self.is_paused()
    }

    /// Begins the transfers for which there is a file now, and the jobs that are due.
    pub(super) fn tick_saving(&mut self) {
        if self.applier.offers() != SnapshotSupport::Whole {
            return;
        }
        self.send_saved_state();
        let (snapshots, now_us) = (&mut self.snapshots, self.now.monotonic_us);
        if snapshots.saver.retry_us.take_if(|at_us| *at_us <= now_us).is_some()
            && let Some(state) = snapshots.saver.uninstalled.take()
        {
            self.effects.push(Effect::StateJob(StateJob::Install(state)));
        }
        let needs_stage = snapshots.receiver.is_some()
            || snapshots.kept.is_some()
            || snapshots.returning.is_some();
        if !needs_stage && std::mem::take(&mut snapshots.saver.has_stage) {
            self.effects.push(Effect::StateJob(StateJob::Discard));
        }
        if self.can_save() {
            self.save();
        }
    }

    pub(in crate::member) fn save(&mut self) {
        let is_awaited = self.snapshots.awaits_saved_state();
        let saver = &mut self.snapshots.saver;
        saver.saving = Some(std::mem::take(&mut saver.since_bytes));
        let is_abandoned = Arc::clone(&saver.is_abandoned);
        self.with_machine(
            "view",
            |applier| (applier.applied(), applier.state().encode(), applier.machine().view()),
            move |member, (applied, record, view)| {
                let view = view.abandoned_if(is_abandoned);
                let state = UnsavedState { applied, record, view, is_awaited };
                member.effects.push(Effect::StateJob(StateJob::Save(state)));
            },
        );
    }

    /// Has the state machine load a received state, whose checksum is verified. Only a state that
    /// it accepts replaces the saved one.
    pub(super) fn load_received(&mut self, state: SavedState) {
        self.with_machine(
            "load",
            move |applier| applier.load(&state).map(|()| state),
            |member, loaded| match loaded {
                Ok(state) => member.effects.push(Effect::StateJob(StateJob::Install(state))),
                Err(SnapshotError::Broken(description)) => panic!("{description}"),
                Err(error) => member.not_installed(&error),
            },
        );
    }

    pub(in crate::member) fn state_job_done(&mut self, result: StateJobResult) {
        let (saver, retry_us) = (&mut self.snapshots.saver, self.now.monotonic_us + FULL_RETRY_US);
        match result {
            StateJobResult::Saved(state) => {
                (saver.saving, saver.saved) = (None, saver.saved.max(state.applied));
                saver.replace_file(state);
            }
            StateJobResult::Skipped(applied) => {
                (saver.saving, saver.saved, saver.file) = (None, saver.saved.max(applied), None);
            }
            StateJobResult::NoSpaceToSave => {
                tracing::error!("there is no space to save the state; free some on the disk");
                saver.since_bytes += saver.saving.take().expect("a save was in progress");
                saver.retry_us = Some(retry_us);
            }
            StateJobResult::ViewFailed(error) => panic!(
                "the state machine's view cannot be written, so the member could never purge its \
                 log again; correct the view, or the state's serialisation: {error}"
            ),
            StateJobResult::Stage(stage) => {
                self.file_stage_opened(stage.map(Stage::Whole).ok_or(SnapshotError::Full));
            }
            // `saved` rises only once the consensus module knows of the snapshot, because the log
            // may hold another entry at its index.
            StateJobResult::Installed(state) => {
                (saver.has_stage, saver.since_bytes) = (false, 0);
                saver.replace_file(state);
                self.finished();
            }
            StateJobResult::NoSpaceToInstall(state) => {
                tracing::error!("there is no space to install a snapshot; free some on the disk");
                (saver.uninstalled, saver.retry_us) = (Some(state), Some(retry_us));
            }
            StateJobResult::Discarded => {}
            StateJobResult::Digested(state) => self.state_digested(state),
        }
    }

    pub(in crate::member) fn is_saving(&self) -> bool {
        self.snapshots.saver.saving.is_some()
    }
}
