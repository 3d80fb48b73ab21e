//! Repeats a leader's [pulses](crate::PeerMessage::Pulse) while its event thread is busy.
//!
//! That thread may apply one command for a third of a second, and the followers would take the
//! silence for a frozen machine. So a second thread writes each overdue pulse to the control
//! connection. It freezes and starves with the rest of the process, and it sends no heartbeats. A
//! leader whose event thread hangs thus still loses its role after an election timeout.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_raft::NodeId;

use super::link::Link;

/// How often one pulse is repeated. A member sends as many in an election timeout, after which its
/// followers no longer wait for it anyway.
const REPEATS_MAX: u32 = 32;

/// The thread that repeats pulses. It starts with the first pulse.
#[derive(Default)]
pub(super) struct StandIn {
    state: Arc<Mutex<State>>,
    thread: OnceCell<Thread>,
}

#[derive(Default)]
struct State {
    pulses: BTreeMap<NodeId, Pulse>,
    is_stopped: bool,
}

/// The last pulse to one peer.
struct Pulse {
    link: Weak<Link>,
    bytes: Bytes,
    interval: Duration,
    /// When it is repeated, unless the event thread has sent the next one.
    due: Instant,
    repeats_left: u32,
}

impl StandIn {
    /// Notes that the event thread sends a pulse on `link`. `encode` returns its bytes.
    pub(super) fn pulse_sent(
        &self,
        to: NodeId,
        link: &Arc<Link>,
        interval: Duration,
        encode: impl FnOnce() -> Option<Bytes>,
    ) {
        let (link, due) = (Arc::downgrade(link), Instant::now() + interval * 3 / 2);
        let mut state = lock(&self.state);
        if let Some(pulse) = state.pulses.get_mut(&to)
            && pulse.link.ptr_eq(&link)
        {
            pulse.due = due;
            pulse.repeats_left = REPEATS_MAX;
            return;
        }

        let Some(bytes) = encode() else { return };
        state.pulses.insert(to, Pulse { link, bytes, interval, due, repeats_left: REPEATS_MAX });
        self.thread.get_or_init(|| self.spawn()).unpark();
    }

    pub(super) fn stop(&self) {
        lock(&self.state).is_stopped = true;
        self.thread.get().inspect(|thread| thread.unpark());
    }

    fn spawn(&self) -> Thread {
        let state = Arc::clone(&self.state);
        let builder = std::thread::Builder::new().name("jangada-pulse".into());
        let spawned = builder.spawn(move || run(&state));
        spawned.expect("the system grants a thread for pulses").thread().clone()
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(state: &Mutex<State>) {
    loop {
        let mut state = lock(state);
        if state.is_stopped {
            return;
        }
        let now = Instant::now();
        state.pulses.retain(|_, pulse| now < pulse.due || pulse.repeat(now));
        let due = state.pulses.values().map(|pulse| pulse.due).min();
        drop(state);

        match due {
            Some(due) => std::thread::park_timeout(due - now),
            None => std::thread::park(),
        }
    }
}

impl Pulse {
    /// Returns whether it may be repeated again.
    fn repeat(&mut self, now: Instant) -> bool {
        let Some(link) = self.link.upgrade() else { return false };
        link.interject(&self.bytes);
        self.due = now + self.interval;
        self.repeats_left -= 1;
        self.repeats_left > 0
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::io::Interest;
    use tokio::net::TcpStream;

    use super::super::socket;
    use super::*;
    use crate::session::SendQueue;

    #[test]
    fn a_pulse_is_repeated_for_a_while_and_only_between_messages() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let link = runtime.block_on(async {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let link = Link::open(stream, None).await.unwrap();
            link.ready(Interest::WRITABLE).await.unwrap();
            Arc::new(link)
        });
        link.interject(b"too early");
        let mut queue = SendQueue::new(100);
        queue.push_bytes(b"m");
        socket::write(&link, &mut queue).unwrap();

        // The runtime does not run meanwhile, like an event thread that applies a long command.
        let stand_in = StandIn::default();
        stand_in.pulse_sent(NodeId(2), &link, Duration::from_millis(1), || Some("p".into()));
        while !lock(&stand_in.state).pulses.is_empty() {
            std::thread::sleep(Duration::from_millis(1));
        }
        stand_in.stop();
        drop(link);

        let mut received = String::new();
        listener.accept().unwrap().0.read_to_string(&mut received).unwrap();
        assert_eq!(received, format!("m{}", "p".repeat(REPEATS_MAX as usize)));
    }
}
