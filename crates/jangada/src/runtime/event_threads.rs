//! The further event threads of a host with groups. Each steps the members of its own groups. It
//! has no sockets, because the host passes its messages through the first event thread.

use std::sync::{Arc, mpsc};
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

use jangada_net::{PeerMessage, Route, SendError};
use jangada_raft::NodeId;

use super::abort::abort_stalled;
use super::snapshot_thread::SnapshotJob;
use crate::driver::job::Job;
use crate::handle::Unpark;
use crate::host::{Host, HostIo, Readiness};
use crate::log::requests::LogRequest;
use crate::machine::saved::jobs::StateJob;
use crate::member::{Peers, SnapshotWork};
use crate::runtime::clock::Clock;
use crate::runtime::pool::Workers;

/// Runs `host` on a new thread, until the first event thread closes its own part or drops it.
pub(super) fn start(host: Host, clock: Clock, io: Offline) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("jangada-events".into()).spawn(move || run(host, clock, io))
}

fn run(mut host: Host, clock: Clock, mut io: Offline) {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    while !host.is_closed() {
        let readiness = host.poll(&waker);
        let now = clock.now();
        if readiness == Readiness::Stopping {
            host.close(now, &mut io);
            continue;
        }
        let wait_us = host.next_step_us().saturating_sub(now.monotonic_us);
        if readiness == Readiness::Idle && wait_us > 0 {
            std::thread::park_timeout(Duration::from_micros(wait_us));
        } else {
            host.step(now, &mut io);
        }
    }
}

/// The log and the workers, without the network: all that a further event thread needs, and all
/// that the first one has left while it stops.
#[derive(Clone)]
pub(super) struct Offline {
    /// The queue of the log thread.
    pub(super) log: mpsc::Sender<LogRequest>,
    pub(super) workers: Workers,
    /// The queue of the snapshot thread, for the last save of the root member.
    pub(super) snapshots: Option<mpsc::Sender<SnapshotJob>>,
}

const ONLY_ROOT: &str = "only a running root member has this effect";

impl HostIo for Offline {
    fn send(&mut self, _: NodeId, _: Route, _: &PeerMessage) -> Result<(), SendError> {
        Err(SendError::NotConnected)
    }

    fn flush(&mut self) {}

    fn log(&mut self, request: LogRequest) {
        self.log.send(request).expect("the log thread outlives the event threads");
    }

    fn run(&mut self, job: Job) {
        self.workers.run(job);
    }

    fn abort(&mut self, stalled_us: u64) {
        abort_stalled(Duration::from_micros(stalled_us))
    }

    fn work(&mut self, _: SnapshotWork) {
        unreachable!("{ONLY_ROOT}")
    }

    fn state_job(&mut self, job: StateJob) {
        let snapshots = self.snapshots.as_ref().expect(ONLY_ROOT);
        snapshots
            .send(SnapshotJob::State(job))
            .expect("the thread for snapshots outlives the loop");
    }

    fn peers(&mut self, _: Peers) {
        unreachable!("{ONLY_ROOT}")
    }

    fn raise_boot_count(&mut self, _: u32) {
        unreachable!("{ONLY_ROOT}")
    }

    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {
        unreachable!("{ONLY_ROOT}")
    }
}
