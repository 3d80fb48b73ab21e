//! The state of one connection.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::liveness::Lease;
use super::sasl::Exchange;
use super::statistics::Statistics;
use super::watches::EventKind;
use crate::acl::Identities;
use crate::state::Password;
use crate::wire::{Put, put_frame, put_reply};

/// A connection is closed if it has this much to send, and more comes. Reads normally wait for
/// room, so only a client that leaves its events unread gets here, or one that pipelines this much
/// of reads between two writes.
const OUTPUT_BYTES_MAX: usize = 128 << 20;

/// The xid of every event, and the state in it, which says that the client is connected.
const EVENT_XID: i32 = -1;
const CONNECTED: i32 = 3;

/// Names a connection in the whole cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionId(pub(super) u64);

/// What a driver knows about a new connection.
pub struct Client {
    /// Its address.
    pub address: SocketAddr,
    /// The subject of its verified certificate.
    pub subject: Option<String>,
    /// Random bytes, for a session's password and the nonce of SASL.
    pub entropy: [[u8; 16]; 2],
    /// Is woken when the connection needs a [step](super::Service::step).
    pub waker: Waker,
    /// The time of its arrival, in Unix milliseconds.
    pub time_ms: u64,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A request passes through three queues. It waits in `inbox` until it may begin. In `pending` it
/// waits for the log, or for the requests before it. Its reply waits in `output`.
pub(crate) struct Connection {
    pub(crate) client: Client,
    /// 0 until it has a session.
    pub(crate) session: i64,
    pub(crate) timeout_ms: i32,
    pub(crate) statistics: Statistics,
    /// The xid and the operation of the last request.
    pub(crate) last_request: (i32, i32),
    pub(super) phase: Phase,
    pub(super) identities: Identities,
    pub(super) sasl: Exchange,
    pub(super) lease: Lease,
    /// Whether the handshake has the byte for read-only mode.
    pub(super) knows_read_only: bool,

    pub(super) inbox: VecDeque<Frame>,
    /// How many frames of the inbox arrived before the last completed read barrier began.
    pub(super) fresh: usize,
    pub(super) waiting: Option<Waiting>,
    /// Whether the reconfig at the front of the inbox would have a quorum, once that is known.
    pub(super) has_quorum: Option<bool>,
    pub(super) pending: VecDeque<Pending>,
    /// The bytes of the frames in both queues.
    pub(super) held_bytes: usize,
    /// The serial numbers of the last write that was proposed, and of the last one answered. The
    /// handshake has the number 0.
    pub(super) serial_sent: u64,
    pub(super) serial_answered: u64,
    /// How often the unanswered writes have been proposed again.
    pub(super) round: u64,
    pub(super) must_repeat: bool,

    pub(super) output: Vec<u8>,
    /// When the requests arrived whose replies are in `output`.
    pub(super) answered: Vec<Duration>,
    pub(super) is_woken: bool,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// The handshake has not begun.
    New,
    /// This command, which opens or moves a session, has been proposed.
    Joining(BytesMut),
    Open,
    /// It has a session that only this member knows, in read-only mode.
    ReadOnly,
    /// Its last request has begun, such as the end of its session.
    Draining,
    Closed,
}

/// A request, without its length.
pub(super) struct Frame {
    pub(super) bytes: Bytes,
    pub(super) arrived: Duration,
}

/// A request that has begun.
pub(super) struct Pending {
    pub(super) frame: Frame,
    pub(super) work: Work,
}

pub(super) enum Work {
    /// It has been proposed with these identities, or as a refusal with this error.
    Write { identities: Identities, refusal: Option<i32> },
    /// It runs once all requests before it are answered.
    Read,
    /// It has this reply already.
    Reply(Vec<u8>),
}

/// What the driver is finding out for a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiting {
    /// A read barrier, which covers this many frames of the inbox.
    Barrier(usize),
    Quorum,
    /// That Raft's members follow a reconfig. Its reply waits for that.
    Members {
        is_requested: bool,
    },
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("session", &self.session).finish_non_exhaustive()
    }
}

impl Frame {
    /// The xid, and the rest. A frame that is too short has no request either.
    pub(super) fn parts(&self) -> (i32, &[u8]) {
        self.bytes
            .split_first_chunk()
            .map_or((0, &[]), |(xid, rest)| (i32::from_be_bytes(*xid), rest))
    }

    pub(super) fn operation(&self) -> i32 {
        self.parts().1.first_chunk().map_or(0, |bytes| i32::from_be_bytes(*bytes))
    }
}

impl Connection {
    pub(super) fn new(client: Client, identities: Identities) -> Connection {
        Connection {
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
            serial_sent: 0,
            serial_answered: 0,
            round: 0,
            must_repeat: false,
            output: Vec::new(),
            answered: Vec::new(),
            is_woken: false,
        }
    }

    /// How many requests have no reply yet.
    pub(crate) fn outstanding(&self) -> usize {
        self.inbox.len() + self.pending.len()
    }

    /// Whether it has neither a session nor a handshake under way.
    pub(super) fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New) && self.waiting.is_none()
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    /// The serial number of the oldest proposal that can be unanswered.
    pub(super) fn serial_unanswered(&self) -> u64 {
        if let Phase::Joining(_) = self.phase { 0 } else { self.serial_answered + 1 }
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unsigned_abs().into())
    }

    /// Drops the requests. What is in `output` is still sent.
    pub(super) fn close(&mut self) {
        self.phase = Phase::Closed;
        self.waiting = None;
        self.held_bytes = 0;
        self.inbox.clear();
        self.pending.clear();
    }

    /// Asks for a step, once.
    pub(super) fn wake(&mut self, woken: &mut Vec<Waker>) {
        if !std::mem::replace(&mut self.is_woken, true) {
            woken.push(self.client.waker.clone());
        }
    }

    pub(super) fn take_from_inbox(&mut self) -> Frame {
        self.fresh = self.fresh.saturating_sub(1);
        self.inbox.pop_front().expect("the caller has seen the frame")
    }

    /// Counts a request whose reply is now in `output`.
    pub(super) fn finish(&mut self, frame: &Frame) {
        self.held_bytes = self.held_bytes.saturating_sub(frame.bytes.len());
        self.last_request = (frame.parts().0, frame.operation());
        self.answered.push(frame.arrived);
        self.statistics.sent += 1;
    }

    /// Whether more may be added to `output`. If not, the connection is closed.
    pub(super) fn has_room(&mut self) -> bool {
        if self.output.len() > OUTPUT_BYTES_MAX {
            let client = self.client.address;
            tracing::warn!(%client, "closed a connection that does not read what it has asked for");
            self.output = Vec::new();
            self.close();
        }
        !self.is_closed()
    }

    pub(super) fn send_event(&mut self, kind: EventKind, path: &str, zxid: i64) {
        if self.has_room() {
            self.statistics.sent += 1;
            put_reply(&mut self.output, EVENT_XID, zxid, |out| {
                out.put_i32(kind as i32);
                out.put_i32(CONNECTED);
                out.put_string(path);
                Ok(())
            });
        }
    }

    /// Answers the handshake. Without a session, the zeros tell the client that it has expired.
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
