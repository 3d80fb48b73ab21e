//! Runs the engine's writer with a thread and a clock. The writer itself has neither, so that the
//! simulator can step it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use redb::StorageBackend;

use super::WriteHandle;
use super::read_handle::ReadHandle;
use super::signal::Signal;
use super::writer::{EngineWriter, StepResult};
use crate::engine::{EngineError, io_error};

/// The pause before the file is opened again after the disk was full.
const NO_SPACE_RETRY: Duration = Duration::from_secs(1);

/// How often an idle writer checks whether it can close a removed segment. The segment's readers do
/// not say when they are done.
const RETIRED_RETRY: Duration = Duration::from_secs(1);

/// Reopens the engine's file after the disk was full. `StorageFull` is retried.
pub type Reopen = Box<dyn FnMut() -> std::io::Result<Box<dyn StorageBackend>> + Send>;

/// Runs the engine's writer on its own thread.
pub struct EngineThread {
    signal: Arc<Signal>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<(), EngineError>>>,
}

impl std::fmt::Debug for EngineThread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineThread").finish_non_exhaustive()
    }
}

impl EngineThread {
    /// Takes the writer and runs it, or returns `None` if there is none. `committed` receives each
    /// commit's duration and must be quick. After `failed` is called, the member must stop.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        machine: &mut WriteHandle,
        reopen: Reopen,
        committed: impl FnMut(Duration) + Send + 'static,
        failed: impl FnOnce(&EngineError) + Send + 'static,
    ) -> std::io::Result<Option<EngineThread>> {
        let Some(writer) = machine.take_writer() else {
            return Ok(None);
        };
        let (signal, stop) = (machine.signal(), Arc::new(AtomicBool::new(false)));
        let run = Run {
            writer,
            reader: machine.reader(),
            reopen,
            committed: Box::new(committed),
            signal: Arc::clone(&signal),
            stop: Arc::clone(&stop),
        };
        let thread = std::thread::Builder::new().name("engine".to_owned()).spawn(move || {
            let result = run.run();
            if let Err(error) = &result {
                failed(error);
            }
            result
        })?;
        Ok(Some(EngineThread { signal, stop, thread: Some(thread) }))
    }

    /// Commits all that the log allows, then ends the thread.
    ///
    /// # Errors
    /// The engine failed, now or before.
    ///
    /// # Panics
    /// If the thread panicked.
    pub fn stop(mut self) -> Result<(), EngineError> {
        self.request_stop();
        let thread = self.thread.take().expect("runtime: the thread is joined once");
        thread.join().expect("the engine's thread panicked")
    }

    fn request_stop(&self) {
        self.stop.store(true, Ordering::SeqCst);
        self.signal.wake_always();
    }
}

impl Drop for EngineThread {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            self.request_stop();
            // `failed` has received any error, and a panic was printed.
            drop(thread.join());
        }
    }
}

/// What the engine's thread owns.
struct Run {
    writer: EngineWriter,
    reader: ReadHandle,
    reopen: Reopen,
    committed: Box<dyn FnMut(Duration) + Send>,
    signal: Arc<Signal>,
    stop: Arc<AtomicBool>,
}

impl Run {
    /// Steps the writer until it is stopped, then commits what is left. A full disk is no error
    /// then, because the log still holds those entries.
    fn run(mut self) -> Result<(), EngineError> {
        // It paces the engine and does not affect the state.
        #[allow(clippy::disallowed_methods)]
        let start = Instant::now();
        while !self.stopping() {
            let now_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
            match self.step(now_ms)? {
                StepResult::More => std::thread::yield_now(),
                StepResult::Wait(ms) => self.signal.sleep(Some(Duration::from_millis(ms))),
                StepResult::Idle => {
                    self.signal.announce_idle();
                    if self.step(now_ms)? == StepResult::Idle && !self.stopping() {
                        self.signal.sleep(self.writer.log.has_retired().then_some(RETIRED_RETRY));
                    }
                    self.signal.withdraw_idle();
                }
            }
        }
        match self.timed(EngineWriter::finish) {
            Err(EngineError::NoSpace(_) | EngineError::Unavailable) => Ok(()),
            finished => finished,
        }
    }

    fn stopping(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    /// Steps the writer once. If the disk is full, waits and opens the file again.
    fn step(&mut self, now_ms: u64) -> Result<StepResult, EngineError> {
        match self.timed(|writer| writer.step(now_ms)) {
            Err(EngineError::NoSpace(_) | EngineError::Unavailable) => {
                self.writer.close();
                self.signal.sleep(Some(NO_SPACE_RETRY));
                self.try_reopen().map(|()| StepResult::More)
            }
            other => other,
        }
    }

    /// Calls the writer, and reports how long that took if it has persisted more than before.
    fn timed<T>(
        &mut self,
        work: impl FnOnce(&mut EngineWriter) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        #[allow(clippy::disallowed_methods)] // for metrics only; does not affect the state
        let start = Instant::now();
        let before = self.reader.durable_index();
        let done = work(&mut self.writer)?;
        if before < self.reader.durable_index() {
            (self.committed)(start.elapsed());
        }
        Ok(done)
    }

    /// Opens the file again. If the disk is still full, the next step fails and leads back here.
    fn try_reopen(&mut self) -> Result<(), EngineError> {
        match (self.reopen)().map_err(io_error).and_then(|file| self.writer.reopen(file)) {
            Err(EngineError::NoSpace(_)) => Ok(()),
            other => other,
        }
    }
}
