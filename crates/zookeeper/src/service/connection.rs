//! The state of one connection.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_listen::{ResponseMemory, Share};

use super::audit::Audited;
use super::bursts::{Backlog, PIECE_BYTES, SharedEvent};
use super::liveness::Lease;
use super::sasl::Exchange;
use super::statistics::Statistics;
use super::watches::EventKind;
use crate::acl::Identities;
use crate::state::Password;
use crate::wire::{Code, Put, op, put_frame, put_reply};

/// Limits the output of a connection that could not wait for room. The limiter's total for
/// responses limits its own part of that too. A client reaches a limit if it does not read its
/// events.
const BACKLOG_BYTES_MAX: usize = 128 << 20;

/// The memory of a request in a connection's queues, without its bytes.
const FRAME_BYTES: usize = 128;

/// The free places that a queue always keeps. A burst of requests leaves thousands.
const QUEUE_PLACES_KEPT: usize = 16;

/// The size of an event's frame, without its path.
pub(super) const EVENT_BYTES: usize = 32;

/// The xid that marks a frame as the event of a watch.
const EVENT_XID: i32 = -1;
/// The client's state in every event: ZooKeeper's `SyncConnected`.
const CONNECTED: i32 = 3;

/// Identifies a connection among those of all members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionId(pub(super) u64);

/// What a driver knows about a new connection.
pub struct Client {
    /// The client's IP address and port.
    pub address: SocketAddr,
    /// The subject of the client's verified TLS certificate, if it has one.
    pub subject: Option<String>,
    /// Random bytes, for a session's password and the nonce of SASL.
    pub entropy: [[u8; 16]; 2],
    /// The waker that the service calls when the connection needs a [step](super::Service::step).
    pub waker: Waker,
    /// When the client connected, in Unix milliseconds.
    pub time_ms: u64,
    /// The connection's access to the limiter, from which its output takes its memory.
    pub share: Share,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A client's connection, with the three queues through which each request passes. A request waits
/// in `inbox` until it may begin. In `pending` it waits for the log, or for the requests before it.
/// Its reply then waits in `output` until the driver takes it.
pub(crate) struct Connection {
    pub(crate) client: Client,
    /// The ID of the connection's session, or 0 until the handshake is complete.
    pub(crate) session: i64,
    pub(crate) timeout_ms: i32,
    pub(crate) statistics: Statistics,
    /// The xid and the operation of the last request.
    pub(crate) last_request: (i32, i32),
    pub(super) phase: Phase,
    pub(super) identities: Identities,
    pub(super) sasl: Exchange,
    pub(super) lease: Lease,
    /// Whether the client's handshake had the flag for read-only mode, so the response must have
    /// it.
    pub(super) knows_read_only: bool,

    pub(super) inbox: VecDeque<Frame>,
    /// How many frames at the front of the inbox are covered by a completed read barrier, because
    /// they arrived before the barrier began.
    pub(super) fresh: usize,
    pub(super) waiting: Option<Waiting>,
    /// Whether the reconfig at the front of the inbox would have a quorum, once that is known.
    pub(super) has_quorum: Option<bool>,
    pub(super) pending: VecDeque<Pending>,
    /// The memory of the frames in `inbox` and `pending`, in bytes.
    pub(super) held_bytes: usize,
    /// Whether the driver has stopped reading from the socket, so that pings cannot arrive.
    pub(super) is_throttled: bool,
    /// The part of `held_bytes` for the writes in `pending`.
    pub(super) write_bytes: usize,
    /// The expected size of the replies to the reads in `pending`, in bytes.
    pub(super) promised_bytes: usize,
    /// The size of the largest write since the last moment without unanswered writes, in bytes.
    pub(super) largest_write_bytes: usize,
    /// The serial number of the last write that was proposed. Writes count from 1, and the
    /// handshake has the number 0.
    pub(super) serial_sent: u64,
    /// The serial number of the last write that was answered.
    pub(super) serial_answered: u64,
    /// How often the unanswered writes have been proposed again.
    pub(super) round: u64,
    /// Whether the next step must propose the unanswered writes again.
    pub(super) must_repeat: bool,

    /// What is sent before `output`, during a burst of events.
    backlog: Backlog,
    pub(super) output: Vec<u8>,
    /// The limiter's memory for `output`.
    pub(super) memory: ResponseMemory,
    /// The size of the reply for which a read has found no memory in this step, or 0.
    pub(super) wanted_bytes: usize,
    /// The part of `output` that could not wait for room: events, and the replies to reads that a
    /// later write would have overtaken.
    urgent_bytes: usize,
    /// Each request whose reply is in `output`, for the latency statistics.
    pub(super) answered: Vec<Answered>,
    /// Whether the driver has been woken since the connection's last step.
    pub(super) is_woken: bool,
    /// The requests whose lines the driver has not taken yet; `None` without an audit log.
    pub(super) audited: Option<Vec<Audited>>,
}

/// The stage that a connection has reached.
#[derive(Debug)]
pub(super) enum Phase {
    /// The handshake has not begun.
    New,
    /// This command, which opens or moves a session, has been proposed.
    Joining(BytesMut),
    /// The connection owns a session, and serves requests.
    Open,
    /// The connection has a session of read-only mode, which only this member knows.
    ReadOnly,
    /// The connection takes no more requests, for example after closeSession. It closes once the
    /// pending requests are answered.
    Draining,
    /// The connection only sends the rest of its output.
    Closed,
}

/// The bytes of a request without their length prefix, and the time of their arrival.
pub(super) struct Frame {
    pub(super) bytes: Bytes,
    pub(super) arrived: Duration,
    /// What the request counts for in [`Connection::held_bytes`].
    pub(super) memory_bytes: usize,
}

/// A request that has its reply.
pub(super) struct Answered {
    /// When the request arrived. A `Duration` would make the type half as large again.
    pub(super) arrived_ns: u64,
    pub(super) is_write: bool,
}

/// A request that has begun.
pub(super) struct Pending {
    pub(super) frame: Frame,
    pub(super) work: Work,
}

/// What remains to be done for a pending request.
pub(super) enum Work {
    /// A write that has been proposed with these identities.
    Write { identities: Identities, admission: Admission },
    /// A read that runs once all requests before it are answered, and the expected size of its
    /// reply.
    Read { promised_bytes: usize },
    /// A finished reply that is sent once all requests before it are answered.
    Reply(Vec<u8>),
}

/// Whether a write may take effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Granted,
    /// The ensemble has no space, so the write may not make the tree grow.
    IfFreeing,
    /// This error is proposed in place of the request.
    Refused(Code),
}

/// The operation that the driver is carrying out for a connection. No request begins meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiting {
    /// A read barrier, which covers this many frames of the inbox.
    Barrier(usize),
    /// A check that a majority of the servers in a reconfig is running.
    Quorum,
    /// A wait until Raft's members match an applied reconfig, which holds back the reply.
    /// `is_requested` says whether a step has asked the driver for the wait yet.
    Members { is_requested: bool },
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("session", &self.session).finish_non_exhaustive()
    }
}

impl Frame {
    pub(super) fn new(bytes: Bytes, arrived: Duration) -> Frame {
        Frame { memory_bytes: FRAME_BYTES + bytes.len(), bytes, arrived }
    }

    /// Splits the frame into its xid and its request. A frame of under four bytes gives 0 and
    /// nothing.
    pub(super) fn parts(&self) -> (i32, &[u8]) {
        self.bytes
            .split_first_chunk()
            .map_or((0, &[]), |(xid, rest)| (i32::from_be_bytes(*xid), rest))
    }

    pub(super) fn operation(&self) -> i32 {
        self.parts().1.first_chunk().map_or(0, |bytes| i32::from_be_bytes(*bytes))
    }

    fn is_write(&self) -> bool {
        let creates = [op::CREATE, op::CREATE2, op::CREATE_CONTAINER, op::CREATE_TTL];
        let others =
            [op::DELETE, op::SET_DATA, op::SET_ACL, op::MULTI, op::RECONFIG, op::CLOSE_SESSION];
        creates.contains(&self.operation()) || others.contains(&self.operation())
    }
}

impl Connection {
    pub(super) fn new(client: Client, identities: Identities) -> Connection {
        Connection {
            memory: ResponseMemory::new(&client.share),
            backlog: Backlog::new(&client.share),
            client,
            session: 0,
            timeout_ms: 0,
            statistics: Statistics::default(),
            last_request: (0, 0),
            phase: Phase::New,
            identities,
            sasl: Exchange::default(),
            lease: Lease::default(),
            knows_read_only: false,
            inbox: VecDeque::new(),
            fresh: 0,
            waiting: None,
            has_quorum: None,
            pending: VecDeque::new(),
            held_bytes: 0,
            is_throttled: false,
            write_bytes: 0,
            promised_bytes: 0,
            largest_write_bytes: 0,
            serial_sent: 0,
            serial_answered: 0,
            round: 0,
            must_repeat: false,
            output: Vec::new(),
            wanted_bytes: 0,
            urgent_bytes: 0,
            answered: Vec::new(),
            is_woken: false,
            audited: None,
        }
    }

    /// How many requests have no reply yet.
    pub(crate) fn outstanding(&self) -> usize {
        self.inbox.len() + self.pending.len()
    }

    /// Whether the connection has neither a session nor a handshake under way.
    pub(super) fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New) && self.waiting.is_none()
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    /// Returns the lowest serial number that has not been answered, which is 0 during the
    /// handshake.
    pub(super) fn serial_unanswered(&self) -> u64 {
        if let Phase::Joining(_) = self.phase { 0 } else { self.serial_answered + 1 }
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unsigned_abs().into())
    }

    /// Closes the connection and drops its requests. The bytes in `output` are still sent.
    pub(super) fn close(&mut self) {
        self.audit_unanswered();
        self.phase = Phase::Closed;
        self.waiting = None;
        self.held_bytes = 0;
        self.write_bytes = 0;
        self.promised_bytes = 0;
        self.inbox.clear();
        self.pending.clear();
    }

    /// Adds the driver's waker to `woken`, unless the driver has been woken since its last step.
    pub(super) fn wake(&mut self, woken: &mut Vec<Waker>) {
        if !std::mem::replace(&mut self.is_woken, true) {
            woken.push(self.client.waker.clone());
        }
    }

    /// Removes the first frame of the inbox, which must not be empty.
    pub(super) fn take_from_inbox(&mut self) -> Frame {
        self.fresh = self.fresh.saturating_sub(1);
        self.inbox.pop_front().expect("the caller has seen the frame")
    }

    /// Updates the memory count and the statistics for a request whose reply is now in `output`.
    pub(super) fn finish(&mut self, frame: &Frame) {
        self.held_bytes = self.held_bytes.saturating_sub(frame.memory_bytes);
        self.last_request = (frame.parts().0, frame.operation());
        let arrived_ns = frame.arrived.as_nanos() as u64;
        self.answered.push(Answered { arrived_ns, is_write: frame.is_write() });
        self.statistics.sent += 1;
    }

    /// Takes the memory for `bytes` more output, for a reply that can wait. Returns false if the
    /// limiter has none.
    pub(super) fn make_room(&mut self, bytes: usize) -> bool {
        let (wanted, small) = (self.output.len() + bytes, self.client.share.small_bytes());
        // Rounding up spares most replies of a pipeline the limiter's lock.
        let wanted = if wanted < small { wanted } else { wanted.next_multiple_of(small) };
        let has_room = self.memory.grow_to(wanted).is_ok();
        if has_room {
            self.output.reserve(bytes);
        } else {
            // A grant without the rounding would be too small, and the reply would wait again.
            self.wanted_bytes = wanted;
        }
        has_room
    }

    /// Takes the memory for `bytes` more output that cannot wait. If there is none, or the backlog
    /// is too large, this closes the connection and drops its output. Returns whether the
    /// connection is still open.
    pub(super) fn make_room_now(&mut self, bytes: usize) -> bool {
        if self.is_closed() {
            return false;
        }
        self.urgent_bytes += bytes;

        // The whole buffer counts. It grows by an eighth, where `Vec` would double it.
        let (length, capacity) = (self.output.len(), self.output.capacity());
        let capacity =
            if length + bytes <= capacity { capacity } else { length + length / 8 + bytes };
        if self.urgent_bytes <= BACKLOG_BYTES_MAX.min(self.memory.total_bytes())
            && self.memory.grow_urgently_to(capacity).is_ok()
        {
            self.output.reserve_exact(capacity - length);
        } else {
            let client = self.client.address;
            tracing::warn!(%client, "closed a connection that does not read what it has asked for");
            self.backlog = Backlog::new(&self.client.share);
            self.output = Vec::new();
            self.memory.settle(0);
            self.close();
        }
        !self.is_closed()
    }

    /// How many bytes wait to be sent.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.backlog.bytes() + self.output.len()
    }

    /// Removes the output, or a piece of it during a burst. It keeps its memory until it is sent.
    pub(super) fn take_output(&mut self) -> Bytes {
        let piece = self.backlog.pop(&self.client.share).unwrap_or_else(|| self.take_own_output());
        // What remains of a backlog may be output that could not wait.
        self.urgent_bytes = self.urgent_bytes.saturating_sub(piece.len());
        piece
    }

    fn take_own_output(&mut self) -> Bytes {
        self.memory.finish(std::mem::take(&mut self.output).into())
    }

    /// Frees what a burst of requests has left in the queues, once three quarters of it are unused.
    pub(super) fn shrink_queues(&mut self) {
        let places = |used: usize, places: usize| match places > 4 * used + QUEUE_PLACES_KEPT {
            true => QUEUE_PLACES_KEPT.max(2 * used),
            false => places,
        };
        self.inbox.shrink_to(places(self.inbox.len(), self.inbox.capacity()));
        self.pending.shrink_to(places(self.pending.len(), self.pending.capacity()));
        self.answered.shrink_to(places(self.answered.len(), self.answered.capacity()));
    }

    /// Whether an event of `bytes` bytes should be shared with other connections.
    pub(super) fn has_backlog_with(&self, bytes: usize) -> bool {
        self.backlog.bytes() > 0 || self.urgent_bytes + bytes > PIECE_BYTES
    }

    /// Queues an event without copying it. Returns false if there is no room for that.
    pub(super) fn send_shared_event(&mut self, event: &SharedEvent) -> bool {
        if self.is_closed() || self.unsent_bytes() > BACKLOG_BYTES_MAX {
            return false;
        }
        if !self.output.is_empty() {
            self.output.shrink_to_fit();
            let earlier = self.take_own_output();
            self.backlog.push_own(earlier);
        }
        let is_queued = self.backlog.push_shared(event, &self.client.share);
        self.statistics.sent += u64::from(is_queued);
        is_queued
    }

    /// Queues an event for which the caller has made room.
    pub(super) fn put_event(&mut self, kind: EventKind, path: &str, zxid: i64) {
        self.statistics.sent += 1;
        put_event(&mut self.output, kind, path, zxid);
    }

    /// Queues the response to the handshake. If the connection has no session, the response has
    /// zeros, which tell the client that its session has expired.
    pub(super) fn send_handshake(&mut self, password: &Password) {
        self.statistics.sent += 1;
        put_frame(&mut self.output, |out| {
            out.put_i32(0);
            out.put_i32(if self.session == 0 { 0 } else { self.timeout_ms });
            out.put_i64(self.session);
            out.put_buffer(Some(password));
            if self.knows_read_only {
                out.put_u8(matches!(self.phase, Phase::ReadOnly).into());
            }
        });
    }
}

/// Appends the frame of an event.
pub(super) fn put_event(out: &mut Vec<u8>, kind: EventKind, path: &str, zxid: i64) {
    put_reply(out, EVENT_XID, zxid, |out| {
        out.put_i32(kind as i32);
        out.put_i32(CONNECTED);
        out.put_string(path);
        Ok(())
    });
}
