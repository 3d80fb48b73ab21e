//! A simulated client that pipelines requests, and checks every reply.
//!
//! Each client is the only writer of one node, so it knows which version each of its requests must
//! find there. For example, client 2 reads version 7 of `/2` at the start of a connection, and then
//! sends two writes and a read. That read must return version 9. Any other version shows that a
//! write was lost or repeated, or that the read ran out of order.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, Bytes};
use jangada_sim::Choices;
use jangada_sim::invariants::Violation;
use jangada_zookeeper::wire::{Code, Malformed, Put, Reader, Stat, op, put_create};

/// The most requests that a client sends at once.
const BURST_MAX: u64 = 8;
/// The number of unanswered requests at which a client stops sending bursts.
const IN_FLIGHT_MAX: usize = 32;

/// The shortest timeout with which a session is promised to survive the failure of one member.
const LONG_TIMEOUT_MS: i32 = 10_000;

/// The xid that marks a frame as the event of a watch.
const EVENT_XID: i32 = -1;

/// The version that the last acknowledged write gave each client's node, by the client's number.
pub(crate) type Acknowledged = BTreeMap<u64, i32>;

#[derive(Debug, Default)]
pub(crate) struct Client {
    /// The client's number, which is also the name of the node that it writes.
    number: u64,
    /// Whether writes may be refused for lack of space.
    may_lack_space: bool,
    /// The ID of the client's session, or 0 while it has none.
    pub(crate) session: i64,
    password: Vec<u8>,
    timeout_ms: i32,
    /// Whether it asks for [`LONG_TIMEOUT_MS`], and does all that it can to keep its session.
    pub(crate) is_faithful: bool,
    last_zxid: i64,
    /// The nodes that the client watches, each with the version that it had when the watch was set.
    watches: BTreeMap<u64, i32>,
    connection: Connection,
}

/// What a client knows about its present connection.
#[derive(Debug, Default)]
struct Connection {
    is_open: bool,
    is_resumed: bool,
    /// Whether the client sends no setData on this connection. Such a connection keeps getting
    /// replies while its member is cut off, whereas a write would block the reads behind it.
    only_reads: bool,
    xid: i32,
    in_flight: VecDeque<(i32, Sent)>,
    /// The version of the client's own node at the start of the connection, once a read has shown
    /// it.
    first_version: Option<i32>,
    /// How many writes the client has sent on this connection.
    writes: i32,
    /// How many of them were refused.
    refused: i32,
}

/// What the client remembers about a request in order to check its reply.
#[derive(Clone, Copy, Debug)]
enum Sent {
    /// A request for whose reply only the order is checked.
    Other,
    CreateEphemeral,
    /// The write with this number on its connection.
    Write(i32),
    /// A read of `node` that follows `writes` writes on its connection, and must find at least the
    /// version `floor`.
    Read {
        node: u64,
        writes: i32,
        floor: i32,
        watch: bool,
    },
}

/// The kind of a received frame, such as "read" or "event", under which the run counts it.
pub(crate) type Meaning = &'static str;

impl Client {
    pub(crate) fn new(number: u64, may_lack_space: bool) -> Client {
        Client { number, may_lack_space, ..Client::default() }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.is_open
    }

    pub(crate) fn timeout_us(&self) -> u64 {
        1000 * u64::from(self.timeout_ms.unsigned_abs())
    }

    /// Begins a connection, and returns its handshake.
    pub(crate) fn connect(&mut self, choices: &mut Choices) -> Bytes {
        let only_reads = choices.below(3) == 0;
        self.connection =
            Connection { is_resumed: self.session != 0, only_reads, ..Connection::default() };
        if self.session == 0 {
            let short_ms = *choices.pick(&[300, 900, 3000]);
            self.timeout_ms = if self.is_faithful { LONG_TIMEOUT_MS } else { short_ms };
        }
        let mut frame = Vec::new();
        frame.put_i32(0);
        frame.put_i64(self.last_zxid);
        frame.put_i32(self.timeout_ms);
        frame.put_i64(self.session);
        frame.put_buffer(Some(&self.password));
        frame.into()
    }

    /// Returns a random batch of requests. `floors` are the lowest versions that a read may return
    /// if it follows a sync, or if all reads are linearizable.
    pub(crate) fn burst(
        &mut self,
        choices: &mut Choices,
        clients: u64,
        floors: &Acknowledged,
        is_linearizable: bool,
    ) -> Vec<Bytes> {
        let mut frames = Vec::new();
        let mut is_fresh = is_linearizable;
        for _ in 0..choices.between(1, BURST_MAX) {
            if self.connection.in_flight.len() >= IN_FLIGHT_MAX {
                break;
            }
            let node = if choices.below(2) == 0 { self.number } else { choices.below(clients) };
            frames.push(match choices.below(10) {
                0..4 if !self.connection.only_reads => self.write(),
                4 => {
                    is_fresh = true;
                    self.request(op::SYNC, Sent::Other, |out| out.put_string("/"))
                }
                5 => self.request(op::PING, Sent::Other, |_| {}),
                _ => {
                    let floor = floors.get(&node).copied().filter(|_| is_fresh).unwrap_or(0);
                    self.read(node, floor, choices.below(2) == 0)
                }
            });
        }
        frames
    }

    /// Checks a frame from the member. Returns its meaning, and the requests that follow from it.
    pub(crate) fn receive(
        &mut self,
        frame: &[u8],
        acknowledged: &mut Acknowledged,
    ) -> Result<(Meaning, Vec<Bytes>), Violation> {
        let checked = match self.connection.is_open {
            true => self
                .check_reply(Reader(frame), acknowledged)
                .map(|result| result.map(|meaning| (meaning, Vec::new()))),
            false => self.check_handshake(Reader(frame), acknowledged).map(Ok),
        };
        let broken = |(invariant, seen)| Violation {
            invariant,
            seen: format!("client {}: {seen}", self.number),
        };
        checked
            .unwrap_or_else(|Malformed| Err(("replies can be decoded", format!("{frame:?}"))))
            .map_err(broken)
    }

    /// Reads the response to the handshake. If the client has a session, returns its first
    /// requests: they restore its watches, create its node and its lock, and read its node's
    /// version.
    fn check_handshake(
        &mut self,
        mut reader: Reader<'_>,
        acknowledged: &Acknowledged,
    ) -> Result<(Meaning, Vec<Bytes>), Malformed> {
        let _version = reader.i32()?;
        let _timeout = reader.i32()?;
        self.session = reader.i64()?;
        self.password = reader.buffer()?.unwrap_or_default().to_vec();
        if self.session == 0 {
            self.watches.clear();
            return Ok(("told of its expiry", Vec::new()));
        }
        self.connection.is_open = true;
        let zxid = self.last_zxid;
        let watched = self.watches.clone();
        let frames = vec![
            self.request(op::SET_WATCHES, Sent::Other, |out| {
                out.put_i64(zxid);
                out.put_length(watched.len());
                watched.keys().for_each(|node| out.put_string(&format!("/{node}")));
                out.put_bytes(0, 8);
            }),
            self.create(&format!("/{}", self.number), 0, Sent::Other),
            self.create(&format!("/lock-{}", self.number), 1, Sent::CreateEphemeral),
            self.read(self.number, acknowledged.get(&self.number).copied().unwrap_or(0), false),
        ];
        Ok((if self.connection.is_resumed { "resumed" } else { "opened" }, frames))
    }

    /// Checks a reply or an event. The outer error means that the frame cannot be decoded. The
    /// inner error has the guarantee that was broken, and what the client saw.
    fn check_reply(
        &mut self,
        mut reader: Reader<'_>,
        acknowledged: &mut Acknowledged,
    ) -> Result<Result<Meaning, (&'static str, String)>, Malformed> {
        let xid = reader.i32()?;
        let zxid = reader.i64()?;
        let error = reader.i32()?;
        if xid == EVENT_XID {
            let _type = reader.i32()?;
            let _state = reader.i32()?;
            let path = reader.string()?;
            let watched = path[1..].parse().ok().and_then(|node| self.watches.remove(&node));
            return Ok(watched
                .map(|_| "event")
                .ok_or(("a watch fires once", format!("{path} at {zxid}"))));
        }
        let next = self.connection.in_flight.pop_front();
        let Some((_, sent)) =
            next.filter(|(expected, _)| *expected == xid && self.last_zxid <= zxid)
        else {
            let seen =
                format!("xid {xid} at zxid {zxid}, for {next:?} after zxid {}", self.last_zxid);
            return Ok(Err(("replies keep the order of the requests", seen)));
        };
        self.last_zxid = zxid;
        // A node is missing if its creation was refused.
        let lacks_space = self.may_lack_space
            && [Code::QuotaExceeded, Code::NoNode].map(|code| code as i32).contains(&error);
        Ok(match sent {
            Sent::CreateEphemeral if lacks_space => Ok("refusal"),
            Sent::Write(_) if lacks_space => {
                self.connection.refused += 1;
                Ok("refusal")
            }
            Sent::CreateEphemeral if error != 0 && !self.connection.is_resumed => Err((
                "ephemeral nodes end with their session",
                format!("a new session gets error {error}"),
            )),
            Sent::Other | Sent::CreateEphemeral => Ok("other reply"),
            Sent::Write(number) => {
                let Stat { version, data_length, .. } = reader.stat()?;
                if data_length != length_of(number) {
                    let seen = format!("the write {number} has left {data_length} bytes");
                    return Ok(Err(("writes take effect in the order of their connection", seen)));
                }
                acknowledged.insert(self.number, version);
                self.check_version(self.number, version, number).map(|()| "write")
            }
            Sent::Read { node, writes, floor, watch } => {
                let exists = error != Code::NoNode as i32;
                let version =
                    if exists { reader.buffer().and_then(|_| reader.stat())?.version } else { 0 };
                if version < floor {
                    let seen =
                        format!("/{node} has the version {version}, but {floor} was acknowledged");
                    return Ok(Err(("a fresh read sees all acknowledged writes", seen)));
                }
                let checked = self.check_version(node, version, writes);
                self.watches.extend((watch && exists).then_some((node, version)));
                checked.map(|()| "read")
            }
        })
    }

    /// Checks the `version` of `node` in a reply that follows `writes` writes of this connection. A
    /// watched node must not have changed without an event, and the client's own node must show
    /// exactly those of the writes that were not refused.
    fn check_version(
        &mut self,
        node: u64,
        version: i32,
        writes: i32,
    ) -> Result<(), (&'static str, String)> {
        if let Some(watched) = self.watches.get(&node).filter(|watched| **watched != version) {
            let seen = format!("/{node} has the version {version}, and is watched since {watched}");
            return Err(("an event precedes the replies that show its change", seen));
        }
        let writes = writes - self.connection.refused;
        if node == self.number
            && *self.connection.first_version.get_or_insert(version) + writes != version
        {
            let first = self.connection.first_version;
            let seen =
                format!("/{node} has the version {version} after {writes} writes from {first:?}");
            return Err(("a request sees exactly the writes before it on its connection", seen));
        }
        Ok(())
    }

    fn write(&mut self) -> Bytes {
        self.connection.writes += 1;
        let path = format!("/{}", self.number);
        let data = vec![7; length_of(self.connection.writes).unsigned_abs() as usize];
        self.request(op::SET_DATA, Sent::Write(self.connection.writes), |out| {
            out.put_string(&path);
            out.put_buffer(Some(&data));
            out.put_i32(-1);
        })
    }

    fn read(&mut self, node: u64, floor: i32, watch: bool) -> Bytes {
        self.request(
            op::GET_DATA,
            Sent::Read { node, writes: self.connection.writes, floor, watch },
            |out| {
                out.put_string(&format!("/{node}"));
                out.put_u8(watch.into());
            },
        )
    }

    fn create(&mut self, path: &str, mode: i32, sent: Sent) -> Bytes {
        self.request(op::CREATE, sent, |out| put_create(out, path, b"", mode))
    }

    fn request(&mut self, operation: i32, sent: Sent, body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        self.connection.xid += 1;
        self.connection.in_flight.push_back((self.connection.xid, sent));
        let mut frame = Vec::new();
        frame.put_i32(self.connection.xid);
        frame.put_i32(operation);
        body(&mut frame);
        frame.into()
    }
}

/// Returns the length of the data in the write with this number. The Stat in a reply has that
/// length, which shows whether the reply belongs to this write.
fn length_of(write: i32) -> i32 {
    50 + write % 100
}
