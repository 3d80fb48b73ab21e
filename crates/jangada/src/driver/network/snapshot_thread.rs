//! The snapshot thread, which reads views, stages chunks, and saves states and the record, so that
//! neither the event thread nor the log waits for them.
//!
//! Pieces of work alternate, so that a slow transfer does not delay the others.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_net::handshake::PublicKey;
use jangada_raft::NodeId;
use jangada_wal::Disk;

use super::abort::{StopOnPanic, abort_with};
use crate::handle::Shared;
use crate::host::addresses::OwnAddresses;
use crate::host::record::StateRecord;
use crate::machine::StateMachine;
use crate::machine::saved::{SavedState, UnsavedState};
use crate::machine::snapshot::StepResult;
use crate::member::{Event, SnapshotWork};

pub(super) enum SnapshotJob {
    Work(SnapshotWork),
    Save(UnsavedState),
    SaveAddresses(OwnAddresses),
    SaveKeys(BTreeMap<NodeId, PublicKey>),
    SaveSpentSeeds(Vec<String>),
}

/// How often saving a state is retried on a full disk.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// Starts the thread. It ends once the sender is dropped, even if work is in progress.
pub(super) fn start<M: StateMachine, D: Disk>(
    disk: D,
    record: StateRecord<D>,
    shared: Arc<Shared<M>>,
) -> std::io::Result<(mpsc::Sender<SnapshotJob>, JoinHandle<()>)> {
    let (jobs, receiver) = mpsc::channel();
    let thread = SnapshotThread { disk, record, shared, works: VecDeque::new(), unsaved: None };
    let handle = std::thread::Builder::new()
        .name("jangada-snapshot".into())
        .spawn(move || thread.run(&receiver))?;
    Ok((jobs, handle))
}

struct SnapshotThread<M: StateMachine, D: Disk> {
    disk: D,
    record: StateRecord<D>,
    shared: Arc<Shared<M>>,
    /// The work in progress, each piece with the time at which it continues.
    works: VecDeque<(Instant, SnapshotWork)>,
    /// A state that must be saved, and when to try it.
    unsaved: Option<(Instant, SavedState)>,
}

impl<M: StateMachine, D: Disk> SnapshotThread<M, D> {
    fn run(mut self, jobs: &mpsc::Receiver<SnapshotJob>) {
        let _stop_on_panic = StopOnPanic;
        loop {
            let next = self.works.iter().map(|(at, _)| *at).min();
            let next = next.into_iter().chain(self.unsaved.as_ref().map(|(at, _)| *at)).min();
            let job = match next {
                None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(at) => jobs.recv_timeout(at.saturating_duration_since(Instant::now())),
            };
            match job {
                Ok(SnapshotJob::Work(work)) => self.works.push_back((Instant::now(), work)),
                Ok(SnapshotJob::Save(state)) => {
                    let _span = tracing::debug_span!(
                        target: "jangada::snapshot", "serialise_state", index = state.applied.0
                    )
                    .entered();
                    self.unsaved = Some((Instant::now(), state.write()));
                }
                Ok(SnapshotJob::SaveAddresses(addresses)) => {
                    if let Err(error) = addresses.save(&self.record) {
                        tracing::warn!(%error, "cannot save the addresses that this member advertises");
                    }
                }
                Ok(SnapshotJob::SaveKeys(keys)) => {
                    if let Err(error) = self.record.update(|state| state.peer_keys = keys) {
                        tracing::warn!(%error, "cannot save the keys of the other members");
                    }
                }
                Ok(SnapshotJob::SaveSpentSeeds(seeds)) => {
                    if let Err(error) = self.record.update(|state| state.spent_seeds = seeds) {
                        tracing::warn!(%error, "cannot save the addresses of the flags");
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.step();
        }
    }

    /// Advances each piece of work that is due by one step, and saves the state if that is due.
    fn step(&mut self) {
        for _ in 0..self.works.len() {
            let (at, mut work) = self.works.pop_front().expect("the queue holds the counted items");
            if Instant::now() < at {
                self.works.push_back((at, work));
                continue;
            }
            let (peer, transfer, step) = work.name();
            let span = tracing::debug_span!(
                target: "jangada::snapshot", "transfer_snapshot", %peer, transfer, step
            );
            match span.in_scope(|| work.step()).unwrap_or_else(|sentence| abort_with(&sentence)) {
                StepResult::Done => self.shared.push(Event::SnapshotWorked(work)),
                StepResult::More => self.works.push_back((Instant::now(), work)),
                StepResult::Wait(microseconds) => {
                    let at = Instant::now() + Duration::from_micros(microseconds);
                    self.works.push_back((at, work));
                }
            }
        }
        let Some((_, state)) = self.unsaved.take_if(|(at, _)| *at <= Instant::now()) else {
            return;
        };
        let (index, bytes) = (state.applied.0, state.state.len());
        let span = tracing::debug_span!(target: "jangada::snapshot", "save_state", index, bytes);
        match span.in_scope(|| state.save(&self.disk)) {
            Ok(()) => self.shared.push(Event::StateSaved(state.saved_event())),
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                tracing::error!("there is no space to save the state; free some on the disk");
                self.unsaved = Some((Instant::now() + FULL_RETRY, state));
            }
            Err(error) => abort_with(&format!("the state cannot be saved: {error}")),
        }
    }
}
