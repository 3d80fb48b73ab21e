//! A counter that the test can block in any of its methods, and a cluster of three.

use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada::raw::{
    ApplyResult, Entry, Handle, Node, Options, SnapshotError, SnapshotSupport, SnapshotView,
    StateMachine,
};
use jangada::{Index, NodeId};
use tempfile::TempDir;

use crate::journals::{config, places, propose};

/// Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let limit = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < limit, "it never happened that {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Blocks threads at one named place, and counts them.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<(Mutex<(&'static str, usize)>, Condvar)>);

impl Gate {
    pub(crate) fn close(&self, place: &'static str) {
        *self.0.0.lock().expect("no panic") = (place, 0);
        self.0.1.notify_all();
    }

    pub(crate) fn open(&self) {
        self.close("");
    }

    pub(crate) fn pass(&self, place: &str) {
        let mut state = self.0.0.lock().expect("no panic");
        state.1 += usize::from(state.0 == place);
        drop(self.0.1.wait_timeout_while(state, 2 * PATIENCE, |state| state.0 == place));
    }

    pub(crate) fn until_blocked(&self, threads: usize) {
        until("threads reach the gate", || threads <= self.0.0.lock().expect("no panic").1);
    }
}

#[derive(Default)]
pub(crate) struct Counter {
    /// Shared with live readers. A snapshot replaces it, as it would replace a database file.
    pub(crate) count: Arc<AtomicU64>,
    pub(crate) gate: Gate,
}

impl Counter {
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }
}

impl StateMachine for Counter {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            self.gate.pass("apply");
            assert!(command.payload() != b"panic", "the counter is broken");
            let reply = self.count.fetch_add(1, Ordering::SeqCst) + 1;
            results.push(ApplyResult { reply, digest: reply });
        }
    }

    fn end_batch(&mut self, _: Index, _: Bytes) {
        self.gate.pass("end_batch");
    }

    fn log_durable(&mut self, _: Index) {
        self.gate.pass("log_durable");
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        self.gate.pass("view");
        let (count, gate) = (self.count(), self.gate.clone());
        SnapshotView::new(move |out| {
            gate.pass("write");
            out.write_all(&count.to_le_bytes())
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        self.gate.pass("load");
        let mut count = [0; 8];
        input.read_exact(&mut count)?;
        self.count = Arc::new(u64::from_le_bytes(count).into());
        Ok(())
    }
}

/// A busy host deposes no leader, and many heartbeats pass quickly.
pub(crate) fn options() -> Options {
    Options {
        heartbeat_interval_us: 20_000,
        election_timeout_us: 3_000_000,
        leader_wait_us: 60_000_000,
        trailing_bytes_max: 0,
        save_after_bytes: 100_000,
        ..Options::default()
    }
}

pub(crate) struct Cluster {
    nodes: [Option<Node<Counter>>; 3],
    pub(crate) gates: [Gate; 3],
    pub(crate) options: Options,
    members: Vec<(NodeId, String)>,
    directory: TempDir,
}

impl Cluster {
    /// The member at 0 leads, and all have applied the same entries.
    pub(crate) fn start(options: Options) -> Cluster {
        let directory = tempfile::tempdir().expect("a folder");
        let (nodes, gates) = Default::default();
        let mut cluster = Cluster { nodes, gates, options, members: places(3), directory };
        (0..3).for_each(|at| cluster.start_member(at));
        let first = cluster.handle(0);
        until("member 1 leads", || first.transfer_leadership(Some(NodeId(1))).wait().is_ok());
        cluster.write(0, b"first");
        for at in 0..3 {
            until("it has caught up", || cluster.handle(at).read_barrier().wait().is_ok());
        }
        cluster
    }

    pub(crate) fn start_member(&mut self, at: usize) {
        let mut config = config(self.members[at].0, &self.members, self.directory.path());
        config.options = self.options;
        (config.log_options.segment_bytes_min, config.log_options.segment_bytes_max) =
            (64 << 10, 64 << 10);
        let counter = Counter { gate: self.gates[at].clone(), ..Counter::default() };
        self.nodes[at] = Some(Node::start(config, counter).wait().expect("a sound disk"));
    }

    pub(crate) fn take(&mut self, at: usize) -> Node<Counter> {
        self.nodes[at].take().unwrap()
    }

    pub(crate) fn stop(&mut self, at: usize) {
        self.take(at).stop().wait().expect("an orderly end");
    }

    pub(crate) fn handle(&self, at: usize) -> Handle<Counter> {
        self.nodes[at].as_ref().unwrap().handle().clone()
    }

    pub(crate) fn write(&self, at: usize, command: &[u8]) {
        propose(self.nodes[at].as_ref().unwrap(), command);
    }

    /// Stops the member at 2, and writes until it needs a snapshot.
    pub(crate) fn leave_behind(&mut self) {
        let last = self.handle(0).status().last;
        self.stop(2);
        until("the logs are purged", || {
            self.write(0, &[1; 30_000]);
            std::thread::sleep(Duration::from_millis(20));
            (0..2).all(|at| last.next() < self.handle(at).status().last_purged.index)
        });
    }
}

impl Drop for Cluster {
    /// A member stops only when its state machine has returned.
    fn drop(&mut self) {
        self.gates.iter().for_each(Gate::open);
    }
}
