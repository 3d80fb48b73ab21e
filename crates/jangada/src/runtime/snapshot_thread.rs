//! The snapshot thread, which reads views, stages chunks, and saves the record, so that neither the
//! event thread nor the log waits for them. It serves the root group; workers serve the others.
//!
//! Pieces of work alternate, so that a slow transfer does not delay the others. But the view of a
//! whole state is written in a single call, which may take minutes. So the jobs on saved states go
//! on to the save thread, which is started for the first of them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_net::handshake::PublicKey;
use jangada_raft::NodeId;
use jangada_wal::FileDisk;

use super::abort::{StopOnPanic, abort_with};
use crate::host::{HostEvent, Mailbox};
use crate::identity::addresses::OwnAddresses;
use crate::identity::record::StateRecord;
use crate::machine::saved::jobs::StateJob;
use crate::machine::snapshot::StepResult;
use crate::member::{Event, SnapshotWork};

pub(super) enum SnapshotJob {
    Work(SnapshotWork),
    State(StateJob),
    SaveAddresses(OwnAddresses),
    SaveKeys(BTreeMap<NodeId, PublicKey>),
    SaveSpentSeeds(Vec<String>),
}

/// Starts the thread. It ends once the sender is dropped, even if a transfer is in progress.
/// A save is completed first.
pub(super) fn start(
    disk: FileDisk,
    record: StateRecord<FileDisk>,
    mailbox: Mailbox,
) -> std::io::Result<(mpsc::Sender<SnapshotJob>, JoinHandle<()>)> {
    let (jobs, receiver) = mpsc::channel();
    let thread = SnapshotThread { disk, record, mailbox, works: VecDeque::new(), saver: None };
    let handle = std::thread::Builder::new()
        .name("jangada-snapshot".into())
        .spawn(move || thread.run(&receiver))?;
    Ok((jobs, handle))
}

struct SnapshotThread {
    disk: FileDisk,
    record: StateRecord<FileDisk>,
    mailbox: Mailbox,
    /// The work in progress, each piece with the time at which it continues.
    works: VecDeque<(Instant, SnapshotWork)>,
    /// The save thread, and its queue.
    saver: Option<(mpsc::Sender<StateJob>, JoinHandle<()>)>,
}

impl SnapshotThread {
    fn run(mut self, jobs: &mpsc::Receiver<SnapshotJob>) {
        let _stop_on_panic = StopOnPanic;
        loop {
            let next = self.works.iter().map(|(at, _)| *at).min();
            let job = match next {
                None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(at) => jobs.recv_timeout(at.saturating_duration_since(Instant::now())),
            };
            match job {
                Ok(SnapshotJob::Work(work)) => self.works.push_back((Instant::now(), work)),
                Ok(SnapshotJob::State(job)) => self.pass_to_saver(job),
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
                        tracing::warn!(%error, "cannot save the configured addresses");
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.step();
        }
        // The directory must be free before the caller opens it again.
        if let Some((jobs, thread)) = self.saver {
            drop(jobs);
            thread.join().expect("a panic on the save thread ends the process");
        }
    }

    fn pass_to_saver(&mut self, job: StateJob) {
        let (jobs, _) = self.saver.get_or_insert_with(|| {
            let (disk, mailbox) = (self.disk.clone(), self.mailbox.clone());
            let (jobs, queue) = mpsc::channel();
            let thread = std::thread::Builder::new().name("jangada-save".into());
            let thread = thread.spawn(move || run_state_jobs(queue, &disk, &mailbox));
            let failed = |error| abort_with(&format!("no thread can save the state: {error}"));
            (jobs, thread.unwrap_or_else(failed))
        });
        jobs.send(job).expect("the save thread outlives its queue");
    }

    /// Advances each piece of work that is due by one step.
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
            match span
                .in_scope(|| work.step())
                .unwrap_or_else(|description| abort_with(&description))
            {
                StepResult::Done => self.mailbox.push(HostEvent::Root(Event::SnapshotWorked(work))),
                StepResult::More => self.works.push_back((Instant::now(), work)),
                StepResult::Wait(microseconds) => {
                    let at = Instant::now() + Duration::from_micros(microseconds);
                    self.works.push_back((at, work));
                }
            }
        }
    }
}

/// The loop of the save thread.
fn run_state_jobs(jobs: mpsc::Receiver<StateJob>, disk: &FileDisk, mailbox: &Mailbox) {
    let _stop_on_panic = StopOnPanic;
    for job in jobs {
        let span = match &job {
            StateJob::Save(state) => tracing::debug_span!(
                target: "jangada::snapshot", "save_state", index = state.applied.0
            ),
            _ => tracing::Span::none(),
        };
        match span.in_scope(|| job.run(disk)) {
            Ok(result) => mailbox.push(HostEvent::Root(Event::StateJobDone(result))),
            Err(error) => abort_with(&format!("the state cannot be saved: {error}")),
        }
    }
}
