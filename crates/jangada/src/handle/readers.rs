//! A pool of threads for queries that run while entries are applied.
//!
//! A query on the state machine itself stops applying until it returns. A long query therefore runs
//! on a *reader* instead: a handle that the state machine hands out, such as a database connection.
//!
//! Invariants:
//! 1. A query enters the pool's queue only once the member has reached its read level.
//! 2. A query runs on a reader that includes all that the member had applied by then.
//! 3. A thread holds one reader at most, and a waiting query holds none.

use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use crate::handle::queries::{Query, Read, ReadContext, ReadLevel};
use crate::handle::{Handle, ReadError, lock};
use crate::machine::StateMachine;

/// Whether a reader sees the entries that are applied after it was created.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ReaderKind {
    /// It does not: a cloned map, a RocksDB snapshot. A thread takes a new reader if its own is too
    /// old for a query, and drops it when no query waits. Taking one waits for the batch that is
    /// being applied.
    PointInTime,
    /// It sees each batch by the time [`StateMachine::end_batch`] has returned: a SQLite connection
    /// in WAL mode, a map behind a lock. A thread keeps its reader until a snapshot replaces the
    /// state, so its queries do not wait for a batch that their level does not need.
    Live,
}

/// Runs queries on readers of type `R`. See [`Handle::readers`].
///
/// Cheap to clone. The threads end when all clones are dropped and their queries are done.
pub struct Readers<M: StateMachine, R> {
    handle: Handle<M>,
    /// The queue of the threads. The member's limit on queries bounds it.
    jobs: mpsc::Sender<Job<M, R>>,
}

type Job<M, R> = Box<dyn FnOnce(&mut ReaderThread<M, R>) + Send>;

impl<M: StateMachine, R> Clone for Readers<M, R> {
    fn clone(&self) -> Self {
        Readers { handle: self.handle.clone(), jobs: self.jobs.clone() }
    }
}

impl<M: StateMachine> Handle<M> {
    /// Starts threads for queries that must not delay writes. Each runs one query at a time on its
    /// own reader.
    ///
    /// `open` creates a reader. It runs like a query of [`Handle::read_at`], so keep it short.
    ///
    /// ```
    /// # use std::{num::NonZeroUsize, sync::Arc};
    /// # use jangada::raw::{ApplyResult, Entry, LocalCluster, Options, StateMachine};
    /// use jangada::{ReadLevel, ReaderKind};
    ///
    /// #[derive(Default)]
    /// struct Journal(Arc<Vec<Vec<u8>>>);
    /// # impl StateMachine for Journal {
    /// #     type Reply = ();
    /// #     fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
    /// #         for command in commands {
    /// #             Arc::make_mut(&mut self.0).push(command.payload().to_vec());
    /// #             results.push(ApplyResult { reply: (), digest: 0 });
    /// #         }
    /// #     }
    /// # }
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = LocalCluster::start(1, Options::default(), |_| Journal::default())?;
    /// # let (handle, threads) = (&cluster.handles()[0], NonZeroUsize::MIN);
    ///
    /// let readers = handle.readers(ReaderKind::PointInTime, threads, |state| state.0.clone())?;
    /// handle.propose(b"first").wait()?;
    /// let lines = readers.read_at(ReadLevel::Linearizable, |lines, _| lines.len());
    /// assert_eq!(lines.wait()?, 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the operating system refuses a thread.
    pub fn readers<R: Send + 'static>(
        &self,
        kind: ReaderKind,
        threads: NonZeroUsize,
        open: impl Fn(&M) -> R + Send + Sync + 'static,
    ) -> std::io::Result<Readers<M, R>> {
        let (jobs, queue) = mpsc::channel();
        let (queue, open) = (Arc::new(Mutex::new(queue)), Arc::new(open));
        for _ in 0..threads.get() {
            let (handle, open, queue) = (self.clone(), open.clone(), queue.clone());
            let thread = ReaderThread { handle, kind, open, reader: None };
            std::thread::Builder::new()
                .name("jangada-reader".into())
                .spawn(move || thread.run(&queue))?;
        }
        Ok(Readers { handle: self.clone(), jobs })
    }
}

impl<M: StateMachine, R: Send + 'static> Readers<M, R> {
    /// Runs a query on a reader, once the member has reached `level`. A panic resumes in the
    /// caller.
    pub fn read_at<T: Send + 'static>(
        &self,
        level: ReadLevel,
        query: impl FnOnce(&mut R, ReadContext) -> T + Send + 'static,
    ) -> Read<M, T> {
        let jobs = self.jobs.clone();
        self.handle.admit(level, |responder| {
            Query::Reader(Box::new(move |reached| {
                let (reached, since) = match reached {
                    Ok(reached) => (reached, Instant::now()),
                    Err(error) => return responder.respond(Err(error)),
                };
                let _ = jobs.send(Box::new(move |thread| {
                    if responder.is_cancelled() {
                        return;
                    }
                    let run = AssertUnwindSafe(|| thread.query(reached, since, query));
                    responder.respond(match catch_unwind(run) {
                        Ok(result) => result.map(Ok),
                        Err(panic) => Ok(Err(panic)),
                    });
                }));
            }))
        })
    }
}

struct ReaderThread<M: StateMachine, R> {
    handle: Handle<M>,
    kind: ReaderKind,
    open: Arc<dyn Fn(&M) -> R + Send + Sync>,
    /// The thread's reader, with the state from which it was created.
    reader: Option<(R, ReadContext)>,
}

impl<M: StateMachine, R: Send + 'static> ReaderThread<M, R> {
    fn run(mut self, queue: &Mutex<mpsc::Receiver<Job<M, R>>>) {
        if self.kind == ReaderKind::Live {
            // Otherwise the first query could wait for a batch.
            self.reader = catch_unwind(AssertUnwindSafe(|| self.open())).ok().and_then(Result::ok);
        }
        loop {
            let waiting = queue.try_lock().ok().and_then(|queue| queue.try_recv().ok());
            if waiting.is_none() && self.kind == ReaderKind::PointInTime {
                // An old version of the state costs memory, and a copy at the next write.
                self.reader = None;
            }
            let Some(job) = waiting.or_else(|| lock(queue).recv().ok()) else { return };
            job(&mut self);
        }
    }

    fn open(&self) -> Result<(R, ReadContext), ReadError> {
        let open = self.open.clone();
        self.handle.read_admitted(move |machine, context| (open(machine), context)).wait()
    }

    /// Runs a query on a reader that is recent enough. `reached` is the member's state when the
    /// query was queued, at `since`. A query that panics takes its reader with it.
    fn query<T>(
        &mut self,
        reached: ReadContext,
        since: Instant,
        query: impl FnOnce(&mut R, ReadContext) -> T,
    ) -> Result<T, ReadError> {
        if self.handle.is_stopped() {
            self.reader = None;
            return Err(ReadError::Stopped);
        }
        // Readers invariant 2.
        let is_recent = |(_, opened): &(R, ReadContext)| {
            reached.snapshots_installed <= opened.snapshots_installed
                && (self.kind == ReaderKind::Live || reached.applied <= opened.applied)
        };
        let (mut reader, opened) = match self.reader.take().filter(is_recent) {
            Some(recent) => recent,
            None => self.open()?,
        };
        let applied = reached.applied.max(opened.applied);
        let time = reached.time.max(opened.time);
        let context = ReadContext { applied, time, commit: reached.commit.max(applied), ..reached };
        let result = query(&mut reader, context.after(since.elapsed()));
        self.reader = Some((reader, opened));
        Ok(result)
    }
}
