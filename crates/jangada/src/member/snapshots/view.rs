//! Views of the state machine for backups.

use bytes::Bytes;
use tokio::sync::oneshot::{Receiver, Sender, channel};

use crate::machine::StateMachine;
use crate::machine::snapshot::{SnapshotError, SnapshotReader, SnapshotSupport, SnapshotView};
use crate::member::Member;

/// What a backup is written from.
pub(crate) enum BackupSource {
    Streamed(Box<dyn SnapshotReader>),
    /// The member's applied state, and a view. A backup does not go through a saved state, so that
    /// it holds the newest commands, and succeeds on a member whose disk is full.
    Whole(Bytes, SnapshotView),
}

type Response = (SnapshotSupport, Result<BackupSource, SnapshotError>);

/// A request of [`Handle::backup`](crate::raw::Handle::backup) for a snapshot of the state machine.
pub struct ViewRequest(Sender<Response>);

impl std::fmt::Debug for ViewRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ViewRequest")
    }
}

impl ViewRequest {
    pub(crate) fn new() -> (ViewRequest, Receiver<Response>) {
        let (sender, receiver) = channel();
        (ViewRequest(sender), receiver)
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn view_requested(&mut self, request: ViewRequest) {
        let support = self.applier.offers();
        let respond = move |view| drop(request.0.send((support, view)));
        // While a snapshot is installed, the state may not match the applied state.
        if self.is_paused() || self.is_quarantined() {
            return respond(Err(SnapshotError::Unavailable));
        }
        self.with_machine(
            "snapshot",
            move |applier| match support {
                // While a split is pending, the state belongs to two groups. Only the worker can
                // tell, because it may apply a split before it takes this job.
                _ if applier.state().pending_split().is_some() => Err(SnapshotError::Unavailable),
                SnapshotSupport::Whole => {
                    Ok(BackupSource::Whole(applier.state().encode(), applier.machine().view()))
                }
                _ => applier.view(None).map(BackupSource::Streamed),
            },
            move |member, view| match view {
                Err(SnapshotError::Broken(description)) => panic!("{description}"),
                _ if member.is_quarantined() => respond(Err(SnapshotError::Unavailable)),
                view => respond(view),
            },
        );
    }
}
