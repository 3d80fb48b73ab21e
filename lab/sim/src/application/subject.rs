//! Runs an application's state machine inside the library's own [`Replica`], and watches it: counts
//! its calls, compares it with its other copies, and keeps the files that a crash would leave.

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use jangada::driver::AppliedState;
use jangada::raw::{
    self, ApplyResult, BatchEnd, DigestView, NextTimer, SnapshotError, SnapshotReader,
    SnapshotStage, SnapshotSupport, StateMachine as _, StepResult, Versions,
};
use jangada::replica::{Replica, SessionCommand, SessionReply, Step};
use jangada::{Placement, Replicated, SnapshotView, StorageError};
use jangada_entry::Entry;
use jangada_raft::{Index, LogId};

use crate::application::calls::{CallCounter, STARTS, STATES_COMPARED};
use crate::application::comparison::{Comparison, NOT_ATOMIC, Observed, Tracker};
use crate::application::files::Files;
use crate::choices::mix;
use crate::disk::{DirectoryImage, DiskHandle};
use crate::invariants::Violation;

/// The invariant that is violated if a snapshot cannot be made or is refused. A real member would
/// only try again, for ever.
pub(crate) const INSTALLABLE: &str = "the rule that every snapshot from `view` can be installed";

/// A member's files are imaged within one batch in this many. An image copies all files, so doing
/// that in every batch would be slow.
const BATCHES_PER_RECORDING: u64 = 32;

/// Opens a state machine in memory.
type Create<S> = dyn Fn() -> Result<Replica<S>, StorageError> + Send + Sync;

/// Opens a durable state machine in a directory, with the bytes between its syncs and an observer.
type Open<S> = dyn Fn(&Path, u64, Observe) -> Result<Replica<S>, StorageError> + Send + Sync;

pub(crate) type Observe = Box<dyn Fn(Step) + Send + Sync>;

/// Where the copies of a state machine come from.
pub(crate) enum Source<S: Replicated> {
    /// The second field takes a view of the state alone, without the sessions. The third prints it.
    Memory(Box<Create<S>>, fn(&S) -> SnapshotView, fn(&S) -> String),
    Durable(Box<Open<S>>),
}

/// How one copy starts. Only the name matters to a state machine in memory.
pub(crate) struct Start {
    pub(crate) name: String,
    /// The files that a crash has left.
    pub(crate) image: Option<DirectoryImage>,
    /// The bytes of entries between two syncs.
    pub(crate) sync_after_bytes: u64,
    /// The simulated disk that keeps the image for the next start.
    pub(crate) disk: Option<DiskHandle>,
}

/// One copy of the state machine under test.
pub(crate) struct Subject<S: Replicated> {
    replica: Replica<S>,
    pub(crate) tracker: Tracker,
    calls: CallCounter,
    /// These two are `None` for a durable state machine.
    view_state: Option<fn(&S) -> SnapshotView>,
    print_state: Option<fn(&S) -> String>,
    /// `None` for a state machine in memory.
    files: Option<Arc<Files>>,
    disk: Option<DiskHandle>,
    batches: u64,
}

/// Formats the payload of an entry for timelines and reports.
pub(crate) fn describe<S: Replicated<Command: Debug>>(payload: &[u8]) -> String {
    let envelope = SessionCommand::decode(payload);
    let command = envelope.and_then(|envelope| envelope.command());
    match (command.and_then(Replica::<S>::decode_command), envelope) {
        (Some(command), _) => format!("{command:?}"),
        (None, Some(SessionCommand::Open)) => "open a session".to_owned(),
        (None, Some(SessionCommand::Close(session))) => format!("close session {session}"),
        (None, _) if payload.is_empty() => "a timer".to_owned(),
        (None, _) => format!("\"{}\"", payload.escape_ascii()),
    }
}

/// Encodes a command as a handle does, and returns it with its version.
pub(crate) fn encode<S: Replicated<Command: Debug>>(command: &S::Command) -> (Bytes, u16) {
    let bytes = Replica::<S>::encode_command(command);
    let bytes = bytes.unwrap_or_else(|error| panic!("cannot propose {command:?}: {error}"));
    (bytes, S::command_version(command))
}

impl<S: Replicated<Reply: Debug>> Subject<S> {
    /// Opens a copy, and compares the state that it starts with.
    pub(crate) fn open(
        source: &Source<S>,
        start: Start,
        comparison: &Comparison,
        calls: &CallCounter,
    ) -> Result<Subject<S>, Violation> {
        let opened = match source {
            Source::Memory(create, ..) => create().map(|replica| (replica, None)),
            Source::Durable(open) => open_durable(&**open, &start, calls),
        };
        let Start { name, image, disk, .. } = start;
        let (replica, files) = opened.map_err(|error| Violation {
            invariant: "a state machine opens, also on the files that a crash has left",
            seen: format!("{name} cannot be opened: {error}"),
        })?;
        calls.add(STARTS, 1);
        let (tracker, calls) = (comparison.track(name), calls.clone());
        let (view_state, print_state) = match source {
            Source::Memory(_, view, print) => (Some(*view), Some(*print)),
            Source::Durable(_) => (None, None),
        };
        let mut subject =
            Subject { replica, tracker, calls, view_state, print_state, files, disk, batches: 0 };
        let applied = subject.recovered_state().applied;
        if image.is_some() {
            let what = format!("restarted with the mark of #{}", applied.index);
            subject.tracker.happened(&what, NOT_ATOMIC);
        }
        subject.compare_state(applied);
        Ok(subject)
    }

    /// The application's state machine.
    pub(crate) fn machine(&self) -> &S {
        self.replica.machine()
    }

    /// The files of a durable state machine.
    pub(crate) fn files(&self) -> Option<Arc<Files>> {
        self.files.clone()
    }

    /// The applied state in the mark of a durable state machine.
    pub(crate) fn recovered_state(&self) -> AppliedState {
        self.replica.recovered().map(|bytes| decode(&bytes)).unwrap_or_default()
    }

    /// A hash of the whole state; `None` for a durable state machine without a checksum.
    pub(crate) fn state(&self) -> Option<u64> {
        state_of(&self.replica, self.view_state, &self.calls)
    }

    /// Compares the present state, which is that after the entry `applied`, with the other copies.
    pub(crate) fn compare_state(&mut self, applied: LogId) {
        let state = || {
            let text = self.print_state.map(|print| print(self.replica.machine()));
            let hash = state_of(&self.replica, self.view_state, &self.calls)?;
            Some(Observed { hash, text: text.unwrap_or_default().into() })
        };
        self.tracker.compare_state(applied, state);
    }

    /// Counts calls of a state machine in memory. Those of a durable one arrive as [`Step`]s.
    fn count(&self, method: &'static str, count: u64) {
        if self.files.is_none() {
            self.calls.add(method, count);
        }
    }

    /// Chooses the files that the member finds after its next crash: those of its last sync, or
    /// those of a moment within a later batch. `synced` is the durable index before this batch.
    fn keep_image(&self, synced: Index) {
        let (Some(files), Some(disk)) = (&self.files, &self.disk) else { return };
        let mut images = files.finish_recording();
        if self.replica.durable_index() > synced {
            disk.keep_directory_image(files.image());
        } else if !images.is_empty() {
            let place = mix(self.batches) % images.len() as u64;
            disk.keep_directory_image(images.swap_remove(place as usize));
        }
    }
}

fn open_durable<S: Replicated>(
    open: &Open<S>,
    start: &Start,
    calls: &CallCounter,
) -> Result<(Replica<S>, Option<Arc<Files>>), StorageError> {
    let files = Arc::new(Files::create(start.image.as_ref())?);
    let (observed, calls) = (files.clone(), calls.clone());
    let observe = move |step| {
        if let Some(method) = method_of(step) {
            calls.add(method, 1);
        }
        observed.observe(step);
    };
    Ok((open(files.root(), start.sync_after_bytes, Box::new(observe))?, Some(files)))
}

/// The method whose call a step announces.
fn method_of(step: Step) -> Option<&'static str> {
    match step {
        Step::Open => Some("open"),
        Step::Apply => Some("apply"),
        Step::Records => Some("records"),
        Step::Sync => Some("sync"),
        Step::View => Some("view"),
        Step::Load => Some("load"),
        Step::Checksum => Some("checksum"),
        _ => None,
    }
}

/// The checksum of the state, or else its digest, or else a hash of what its view writes. The views
/// of two equal durable states need have no bytes in common, so those are never compared.
fn state_of<S: Replicated>(
    replica: &Replica<S>,
    view_state: Option<fn(&S) -> SnapshotView>,
    calls: &CallCounter,
) -> Option<u64> {
    let hash_of_view = |view: fn(&S) -> SnapshotView| {
        let (mut bytes, mut hasher) = (Vec::new(), DefaultHasher::new());
        let written = view(replica.machine()).write_to(&mut bytes);
        written.unwrap_or_else(|error| panic!("the state machine's view has failed: {error}"));
        bytes.hash(&mut hasher);
        hasher.finish()
    };
    // The call of a durable state machine arrives as a step.
    calls.add("checksum", u64::from(view_state.is_some()));
    let state = replica.checksum(S::COMMAND_VERSION).or_else(|| replica.state_digest());
    let state = state.or_else(|| view_state.map(hash_of_view));
    calls.add(STATES_COMPARED, u64::from(state.is_some()));
    state
}

fn decode(applied_state: &Bytes) -> AppliedState {
    AppliedState::decode(applied_state).expect("a member has encoded it")
}

fn refusal(name: &str, reason: &str) -> Violation {
    Violation { invariant: INSTALLABLE, seen: format!("{name} refuses a snapshot: {reason}") }
}

impl<S: Replicated<Reply: Debug>> raw::StateMachine for Subject<S> {
    type Reply = SessionReply<S::Reply>;

    const COMMAND_VERSION: u16 = S::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = S::CHECKSUM_INTERVAL;
    const GUARDS_REPLAY: bool = true;

    fn placement(&self) -> Placement {
        self.replica.placement()
    }

    fn apply(&mut self, _: &[Entry], _: &mut Vec<ApplyResult<Self::Reply>>) {
        unreachable!("a member calls only `apply_batch`");
    }

    fn apply_batch(
        &mut self,
        commands: &[Entry],
        results: &mut Vec<ApplyResult<Self::Reply>>,
        finish: impl FnOnce(&mut Vec<ApplyResult<Self::Reply>>) -> BatchEnd,
    ) {
        self.batches += 1;
        if let (Some(files), Some(_)) = (&self.files, &self.disk)
            && self.batches.is_multiple_of(BATCHES_PER_RECORDING)
        {
            files.start_recording();
        }
        let (synced, before) = (self.replica.durable_index(), results.len());
        let (mut executed, mut applied) = (0, LogId::default());
        self.tracker.begin_batch(commands);
        self.replica.apply_batch(commands, results, |results| {
            executed = self.tracker.compare_results(commands, &results[before..]);
            let end = finish(results);
            applied = decode(&end.applied_state).applied;
            end
        });
        self.tracker.end_batch();
        self.count("apply", executed);
        self.keep_image(synced);
        self.compare_state(applied);
    }

    fn commits_each_batch(&self) -> bool {
        self.replica.commits_each_batch()
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.count("checksum", 1);
        self.replica.checksum(command_version)
    }

    fn compares_states(&self) -> bool {
        self.replica.compares_states()
    }

    fn digest_view(&self) -> Option<DigestView> {
        self.replica.digest_view()
    }

    fn next_timer(&self, command_version: u16) -> Option<NextTimer> {
        self.replica.next_timer(command_version)
    }

    fn versions_changed(&mut self, versions: Versions) {
        self.replica.versions_changed(versions);
    }

    fn recovered(&self) -> Option<Bytes> {
        self.replica.recovered()
    }

    fn is_essential(&self, version: u16, command: &[u8]) -> bool {
        self.replica.is_essential(version, command)
    }

    fn durable_index(&self) -> Index {
        self.replica.durable_index()
    }

    fn persist(&mut self) {
        let synced = self.replica.durable_index();
        self.replica.persist();
        self.keep_image(synced);
    }

    fn snapshots(&self) -> SnapshotSupport {
        self.replica.snapshots()
    }

    fn view(&self) -> SnapshotView {
        self.count("view", 1);
        self.replica.view()
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        self.count("load", 1);
        let mut input = WatchedInput { input, has_failed: false };
        let loaded = self.replica.load(&mut input);
        match &loaded {
            Ok(()) => self.tracker.loaded_snapshot(),
            // A failure of the simulated disk is not the state machine's fault.
            Err(SnapshotError::Invalid(reason)) if input.is_intact() => {
                self.tracker.comparison().report(refusal(self.tracker.name(), reason));
            }
            Err(_) => {}
        }
        loaded
    }

    fn snapshot(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        self.replica.snapshot(resume)
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        Ok(Box::new(WatchedStage {
            stage: self.replica.stage()?,
            name: self.tracker.name().to_owned(),
            comparison: self.tracker.comparison().clone(),
            image_target: self.files.clone().zip(self.disk.clone()),
            is_finishing: false,
        }))
    }

    fn installed(&mut self) {
        self.replica.installed();
        self.tracker.loaded_snapshot();
    }
}

/// The input of `load`, which remembers whether it has failed.
struct WatchedInput<'a> {
    input: &'a mut dyn Read,
    has_failed: bool,
}

impl WatchedInput<'_> {
    /// Whether all of the input can be read. This consumes the rest.
    fn is_intact(&mut self) -> bool {
        !self.has_failed && io::copy(self, &mut io::sink()).is_ok()
    }
}

impl Read for WatchedInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).inspect_err(|_| self.has_failed = true)
    }
}

/// Reports a refused snapshot, and images the files once an accepted one has replaced the state.
struct WatchedStage {
    stage: Box<dyn SnapshotStage>,
    name: String,
    comparison: Comparison,
    image_target: Option<(Arc<Files>, DiskHandle)>,
    is_finishing: bool,
}

impl SnapshotStage for WatchedStage {
    fn push(&mut self, chunk: Bytes) {
        self.stage.push(chunk);
    }

    fn finish(&mut self, applied: Index, applied_state: Bytes) {
        self.is_finishing = true;
        self.stage.finish(applied, applied_state);
    }

    fn finish_restore(&mut self, backed_up: Bytes, applied: Index, applied_state: Bytes) {
        self.is_finishing = true;
        self.stage.finish_restore(backed_up, applied, applied_state);
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        let stepped = self.stage.step();
        match (&stepped, &self.image_target) {
            (Err(SnapshotError::Invalid(reason)), _) => {
                self.comparison.report(refusal(&self.name, reason));
            }
            (Ok(StepResult::Done), Some((files, disk))) if self.is_finishing => {
                disk.keep_directory_image(files.image());
            }
            _ => {}
        }
        stepped
    }
}
