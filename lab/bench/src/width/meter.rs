//! Measures what an operation costs the processes of a server.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use super::Outcome;
use crate::process;

/// The pause between two writes of a probe.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// A server has finished its background work once each process uses a twentieth of this time.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// The longest wait for that. A Java runtime may compile for longer.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit of an operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// What one operation has cost, with the background work that it has caused.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Cost {
    pub(crate) cpu_us: u64,
    /// By how much the resident memory has risen at most.
    pub(crate) memory_bytes: u64,
    /// What the machine has written to the server's disk; `None` if the system does not tell.
    pub(crate) written_bytes: Option<u64>,
    /// The slowest small write of another client. Each passes through the thread that runs Raft,
    /// so that thread was held no longer.
    pub(crate) stall_us: u64,
}

/// The operations of a scenario, by name.
pub(crate) type Costs = Vec<(&'static str, Cost)>;

/// Connects to the server, and passes a small write to [`Probing::repeat`]. It has its own thread.
pub(super) type Probe<'a> = Box<dyn Fn(&Probing) -> Outcome<Duration> + Sync + 'a>;

/// Tells a probe when the operation has ended.
#[derive(Default)]
pub(super) struct Probing(AtomicBool);

impl Probing {
    /// Repeats `write` until the operation has ended, and returns the longest that one has taken.
    pub(super) async fn repeat(&self, mut write: impl AsyncFnMut()) -> Duration {
        let mut longest = Duration::ZERO;
        while !self.0.load(Ordering::Relaxed) {
            let began = Instant::now();
            write().await;
            longest = longest.max(began.elapsed());
            tokio::time::sleep(PROBE_PAUSE).await;
        }
        longest
    }
}

/// Runs the operations of one scenario.
pub(super) struct Meter<'a> {
    pids: Vec<u32>,
    directory: PathBuf,
    probe: Probe<'a>,
    /// The scenario's connections live here from one operation to the next.
    tasks: LocalSet,
    runtime: Runtime,
    pub(super) costs: Costs,
}

impl<'a> Meter<'a> {
    pub(super) fn new(pids: Vec<u32>, directory: PathBuf, probe: Probe<'a>) -> Outcome<Meter<'a>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let meter =
            Meter { pids, directory, probe, tasks: LocalSet::new(), runtime, costs: Vec::new() };
        meter.settle();
        Ok(meter)
    }

    /// Runs work that is not measured.
    pub(super) fn prepare<T>(&self, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let result = self.tasks.block_on(&self.runtime, work);
        self.settle();
        result
    }

    pub(super) fn measure(
        &mut self,
        name: &'static str,
        work: impl Future<Output = Outcome>,
    ) -> Outcome {
        self.measure_boxed(name, work.boxed_local())
            .map_err(|error| format!("{name}: {error}").into())
    }

    fn measure_boxed(&mut self, name: &'static str, work: LocalBoxFuture<'_, Outcome>) -> Outcome {
        let written_before = process::written_bytes(&self.directory);
        for pid in &self.pids {
            // Resets the peak of the resident memory; see proc_pid_clear_refs(5).
            fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        }
        let usage = || process::usage_of_all(&self.pids).ok_or("the server has ended");
        let (before, threads) = (usage()?, self.thread_times());

        let (probing, probe) = (Probing::default(), &self.probe);
        let stall = std::thread::scope(|scope| -> Outcome<Duration> {
            let prober = scope.spawn(|| probe(&probing).map_err(|error| error.to_string()));
            let limited = async { tokio::time::timeout(OPERATION_TIMEOUT, work).await };
            let result = self.tasks.block_on(&self.runtime, limited);
            probing.0.store(true, Ordering::Relaxed);
            result??;
            Ok(prober.join().expect("a probe does not panic")?)
        })?;
        self.settle();

        let written = process::written_bytes(&self.directory).zip(written_before);
        let cost = Cost {
            cpu_us: self.cpu_since(&threads).as_micros() as u64,
            memory_bytes: usage()?.resident_peak_bytes.saturating_sub(before.resident_bytes),
            written_bytes: written.map(|(after, before)| after - before),
            stall_us: stall.as_micros() as u64,
        };
        self.costs.push((name, cost));
        Ok(())
    }

    fn settle(&self) {
        let began = Instant::now();
        while began.elapsed() < SETTLE_TIMEOUT {
            let threads = self.thread_times();
            std::thread::sleep(QUIET_TIME);
            if self.cpu_since(&threads) < QUIET_TIME / 20 * self.pids.len() as u32 {
                return;
            }
        }
    }

    /// The nanoseconds for which each thread has run. A process's own count has steps of 10 ms.
    fn thread_times(&self) -> BTreeMap<PathBuf, u64> {
        let tasks =
            self.pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
        let times = tasks.flatten().flatten().filter_map(|task| {
            let text = fs::read_to_string(task.path().join("schedstat")).ok()?;
            Some((task.path(), text.split(' ').next()?.parse().ok()?))
        });
        times.collect()
    }

    fn cpu_since(&self, before: &BTreeMap<PathBuf, u64>) -> Duration {
        let since = |(thread, time): (PathBuf, u64)| {
            time.saturating_sub(before.get(&thread).copied().unwrap_or(0))
        };
        Duration::from_nanos(self.thread_times().into_iter().map(since).sum())
    }
}
