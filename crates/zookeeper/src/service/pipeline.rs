//! Moves the requests of a connection from its inbox to its output.
//!
//! A write is proposed as soon as it arrives, without waiting for earlier ones. The state applies
//! writes only in the order of their serial numbers, so a lost proposal stops all later ones. The
//! driver reports when a proposal has [settled](Service::settled), whether it was applied or not.
//! If a write up to that one is still unanswered then, all unanswered writes are proposed again. A
//! read never enters the log, and waits in the queue behind the writes before it.
//!
//! For example, a client sends `create /a`, `getData /a` and `setData /a` at once:
//!
//! 1. The member proposes the create as write 1 and the setData as write 2, and queues the read
//!    between them.
//! 2. Write 1 is lost with a leader. Write 2 commits, but the state ignores it.
//! 3. The driver reports that write 2 has settled. Write 2 is unanswered, so the member proposes
//!    both writes again.
//! 4. Write 1 is applied. The member answers the create, and then runs the read.
//! 5. Write 2 is applied and answered. The state ignores any late copy of either write.
//!
//! The member applies every command itself and answers at that moment, so the state stores no
//! replies, and connections outlast a change of leader.
//!
//! A read takes the memory for its reply before it runs, and waits if there is none. But the read
//! in step 4 cannot wait, because write 2 may be applied at any moment. So a write is proposed only
//! while the reads before it are expected to have small replies. Otherwise the write waits in the
//! inbox until those reads are answered, at the pace at which the client takes their replies.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_listen::ResponseMemory;
use subtle::ConstantTimeEq;

use super::audit::Action;
use super::connection::{
    Admission, Client, Connection, ConnectionId, Frame, Pending, Phase, Waiting, Work,
};
use super::reads::{self, Measured, Reading};
use super::watches::Watches;
use super::{Mode, Service, Settings};
use crate::ensemble::Ensemble;
use crate::state::{Command, Content, Effects, Password, SessionWrite, State};
use crate::wire::{Code, Connect, Malformed, Read, Request, Write, op, put_frame};

/// The most requests in each of a connection's queues `inbox` and `pending`. Further requests wait
/// in the socket. One connection can fill the log's batches with far fewer.
const PENDING_MAX: usize = 4096;
/// The bytes of unanswered requests at which a connection stops reading from its socket.
const HELD_BYTES_MAX: usize = 8 << 20;

/// The size of unsent output at which further requests wait, so that a slow client holds little
/// memory.
const OUTPUT_BYTES_FULL: usize = 256 << 10;

/// The reads that a write may overtake in the log can promise one part in this many of the
/// limiter's memory for responses, and at most [`HELD_BYTES_MAX`].
const PROMISED_PARTS: usize = 16;

/// The body of a SASL reply without a token: a null buffer.
const NO_TOKEN: [u8; 4] = (-1_i32).to_be_bytes();

/// What a driver must do for a connection.
#[derive(Debug, Default)]
pub struct Step {
    /// The commands to propose, in order, each in a buffer for
    /// [`propose_buffer`](jangada::raw::Handle::propose_buffer). Report the results of the first
    /// and of the last to [`Service::settled`].
    pub proposals: Vec<(Receipt, BytesMut)>,
    /// An operation to start, whose result must be reported to [`Service::waited`].
    pub wait: Option<Wait>,
    /// The bytes to send. They count in the limiter until they are dropped.
    pub output: Bytes,
    /// The size of a reply for which there is no memory, or 0. Wait for the memory with
    /// [`ResponseMemory::wait_for`], and pass it to [`Service::granted`].
    pub wanted_bytes: usize,
    /// Whether the connection can take further frames.
    pub wants_input: bool,
    /// Whether to close the connection, once the output is sent.
    pub is_closed: bool,
    /// The memory of the connection's unanswered requests, in bytes.
    pub request_bytes: usize,
    /// The part of `request_bytes` for writes that have been proposed.
    pub write_bytes: usize,
    /// The memory of the connection's watches and identities, in bytes.
    pub lasting_bytes: usize,
    /// The lowest serial number that has not been answered.
    unanswered: u64,
}

impl Step {
    /// Whether a proposal of this connection has been answered, so that its result needs no report.
    #[must_use]
    pub fn has_answered(&self, receipt: Receipt) -> bool {
        receipt.serial < self.unanswered
    }
}

/// Identifies a proposal, so that the driver can report its result to [`Service::settled`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// How often the connection had repeated its proposals when it made this one.
    round: u64,
    serial: u64,
}

/// A reason why a proposal has failed and would fail again, so that the client must get an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The ensemble has no room for more data.
    NoSpace,
}

/// An operation that the driver must complete before a connection can continue.
#[derive(Debug)]
pub enum Wait {
    /// A [read barrier](jangada::raw::Handle::read_barrier).
    Barrier,
    /// A check that a majority of the participants in a reconfig's ensemble is running.
    Quorum(Quorum),
    /// A wait until Raft's voters match the reconfig that was just applied, as far as its servers
    /// are running.
    Members,
}

/// The ensemble that a reconfig asks for.
#[derive(Debug)]
pub struct Quorum(pub(crate) Arc<Ensemble>);

impl Service {
    /// Adds a connection.
    pub fn connect(&mut self, client: Client) -> ConnectionId {
        self.connection_last.0 += 1;
        let identities = self.settings.authentication.first_identities(&client);
        let mut connection = Connection::new(client, identities);
        connection.audited = self.settings.is_audited.then(Vec::new);
        self.connections.insert(self.connection_last, connection);
        self.connection_last
    }

    /// Removes a connection and its watches. The session stays until it expires, so that the client
    /// can resume it.
    pub fn disconnect(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.remove(&id) {
            self.touches.disconnected(id, &connection);
        }
        self.watches.remove_all(id);
    }

    /// Takes the `frames` that have arrived, each without its length, and advances the connection
    /// as far as is possible now. The step has output only if the driver `can_send`. `now` is the
    /// time on a monotonic clock.
    ///
    /// # Panics
    /// If the connection was removed.
    pub fn step(
        &mut self,
        id: ConnectionId,
        frames: impl IntoIterator<Item = Bytes>,
        can_send: bool,
        now: Duration,
    ) -> Step {
        let mut step = Step::default();
        let mut pipeline = self.pipeline(id).expect("it is connected");
        pipeline.connection.wanted_bytes = 0;
        let mut bytes: usize = 0;
        let frames = frames.into_iter().inspect(|frame| bytes += size_of::<i32>() + frame.len());
        let received = pipeline.receive(frames, now);
        pipeline.repeat(&mut step);
        pipeline.advance();
        let begun = pipeline.begin_all(&mut step, now).unwrap_or_else(|Malformed| {
            let client = pipeline.connection.client.address;
            tracing::debug!(%client, "closed a connection after a malformed request");
            pipeline.connection.close();
            0
        });

        let connection = self.connections.get_mut(&id).expect("it is connected");
        connection.is_woken = false;
        self.statistics.received += received;
        self.measurements.received_bytes += bytes as u64;
        // A throttled client cannot ping, so a request that begins counts as its sign of life.
        // Otherwise a request that has waited must not prolong the session of a dead client.
        let is_alive = received > 0 || connection.is_throttled && begun > 0;
        if is_alive {
            self.touches.heard(id, connection, now, &mut self.woken);
        }
        if let Some(Waiting::Members { is_requested }) = &mut connection.waiting {
            step.wait = (!std::mem::replace(is_requested, true)).then_some(Wait::Members);
        } else if can_send && connection.unsent_bytes() > 0 && connection.may_send(now) {
            step.output = connection.take_output();
            if connection.unsent_bytes() > 0 {
                connection.wake(&mut self.woken);
            }
            let measured = &mut self.measurements;
            let arrivals = connection.answered.drain(..).map(|request| {
                let arrived = Duration::from_nanos(request.arrived_ns);
                match request.is_write {
                    true => measured.writes.observe_ms(now.saturating_sub(arrived)),
                    false => measured.reads.observe_ms(now.saturating_sub(arrived)),
                }
                arrived
            });
            self.statistics.take_sent(&mut connection.statistics, arrivals, now);
        }
        connection.memory.settle(connection.output.capacity());
        // A connection must not wait for memory while it holds some. Once its output is sent, the
        // next step tries again.
        if can_send && step.output.is_empty() && connection.unsent_bytes() == 0 {
            step.wanted_bytes = connection.wanted_bytes;
        }
        connection.shrink_queues();
        step.unanswered = connection.serial_unanswered();
        step.is_closed = connection.is_closed() && connection.unsent_bytes() == 0;
        step.wants_input =
            connection.inbox.len() < PENDING_MAX && connection.held_bytes < HELD_BYTES_MAX;
        step.request_bytes = connection.held_bytes;
        step.write_bytes = connection.write_bytes;
        step.lasting_bytes = self.watches.bytes_of(id) + connection.identities.bytes();
        step
    }

    /// Reports that the proposal with this receipt was applied, has failed, or is in doubt. Call
    /// [`Service::step`] afterwards.
    ///
    /// If the proposal is still unanswered, the next step proposes all unanswered writes again.
    /// After a `refusal`, the writes that need space are proposed as errors, and those that seem to
    /// free space on the condition that they do.
    pub fn settled(&mut self, id: ConnectionId, receipt: Receipt, refusal: Option<Refusal>) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if receipt.round != connection.round || receipt.serial < connection.serial_unanswered() {
            return;
        }
        connection.must_repeat = true;
        if refusal == Some(Refusal::NoSpace) {
            for Pending { frame, work } in &mut connection.pending {
                if let Work::Write { admission: admission @ Admission::Granted, .. } = work
                    && let Ok(Request::Write(write)) = Request::decode(frame.parts().1)
                    && !write.only_removes()
                {
                    *admission = match self.state.is_likely_to_free(&write) {
                        true => Admission::IfFreeing,
                        false => Admission::Refused(Code::QuotaExceeded),
                    };
                }
            }
        }
    }

    /// Reports whether the driver has stopped reading from a connection's socket, because the
    /// connection holds many requests or the limiter has no room. It holds until the next report.
    pub fn set_throttled(&mut self, id: ConnectionId, is_throttled: bool) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.is_throttled = is_throttled;
        }
    }

    /// Gives a connection the memory that a [`Step`] has wanted. Call [`Service::step`] afterwards.
    pub fn granted(&mut self, id: ConnectionId, memory: ResponseMemory) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.memory = memory;
        }
    }

    /// Reports that there is a new leader, so that all unanswered proposals are repeated at once.
    /// Otherwise clients would wait for an election timeout, until the library reports the
    /// proposals as in doubt.
    pub fn leader_changed(&mut self) {
        for connection in self.connections.values_mut() {
            if connection.serial_unanswered() <= connection.serial_sent {
                connection.must_repeat = true;
                connection.wake(&mut self.woken);
            }
        }
    }

    /// Reports whether the last [`Wait`] has succeeded. Call [`Service::step`] afterwards.
    pub fn waited(&mut self, id: ConnectionId, has_succeeded: bool) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        match connection.waiting.take() {
            Some(Waiting::Barrier(covered)) if has_succeeded => connection.fresh = covered,
            // The protocol has no error for a failed barrier. Closing the connection makes the
            // client try another member.
            Some(Waiting::Barrier(_)) => connection.close(),
            Some(Waiting::Quorum) => connection.has_quorum = Some(has_succeeded),
            Some(Waiting::Members { .. }) | None => {}
        }
    }

    /// Completes the handshake of the connection that now owns `session`. Does nothing if the
    /// connection is on another member.
    pub(super) fn attached(&mut self, id: ConnectionId, session: i64) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Phase::Joining(_) = connection.phase {
            connection.phase = Phase::Open;
            connection.session = session;
            connection.send_handshake(&self.state.sessions()[&session].password);
            connection.wake(&mut self.woken);
        }
    }

    /// Answers the oldest write of a connection, and runs the reads that waited behind that write.
    /// Does nothing if the connection is closed, or is on another member.
    pub(super) fn written(&mut self, id: ConnectionId, error: i32, effects: &Effects) {
        if let Some(mut pipeline) =
            self.pipeline(id).filter(|pipeline| !pipeline.connection.is_closed())
        {
            pipeline.answer_write(error, effects);
            pipeline.advance();
            self.connections.entry(id).and_modify(|connection| connection.wake(&mut self.woken));
        }
    }

    fn pipeline(&mut self, id: ConnectionId) -> Option<Pipeline<'_>> {
        let Service { settings, state, mode, connections, watches, .. } = self;
        let connection = connections.get_mut(&id)?;
        Some(Pipeline { id, connection, settings, state, mode: *mode, watches })
    }
}

/// One connection, together with the parts of the service that its requests need.
struct Pipeline<'a> {
    id: ConnectionId,
    connection: &'a mut Connection,
    settings: &'a Settings,
    state: &'a State,
    mode: Mode,
    watches: &'a mut Watches,
}

/// Whether the request at the front of the inbox has begun, or has to wait.
enum Progress {
    Begun,
    Waits,
}

impl<'a> Pipeline<'a> {
    /// Appends frames to the inbox, and returns their number. A connection that is draining or
    /// closed drops them.
    fn receive(&mut self, frames: impl IntoIterator<Item = Bytes>, arrived: Duration) -> u64 {
        let connection = &mut *self.connection;
        let mut count = 0;
        if !matches!(connection.phase, Phase::Draining | Phase::Closed) {
            for bytes in frames {
                let frame = Frame::new(bytes, arrived);
                connection.held_bytes += frame.memory_bytes;
                connection.inbox.push_back(frame);
                count += 1;
            }
        }
        connection.statistics.received += count;
        count
    }

    /// Proposes the handshake or all unanswered writes again, if one may have been lost.
    fn repeat(&mut self, step: &mut Step) {
        if !std::mem::take(&mut self.connection.must_repeat) {
            return;
        }
        self.connection.round += 1;
        if let Phase::Joining(command) = &self.connection.phase {
            step.proposals
                .push((Receipt { round: self.connection.round, serial: 0 }, command.clone()));
        }
        let writes = self
            .connection
            .pending
            .iter()
            .filter(|pending| matches!(pending.work, Work::Write { .. }));
        let serials = self.connection.serial_answered + 1..;
        step.proposals.extend(
            serials.zip(writes).filter_map(|(serial, pending)| self.command(serial, pending)),
        );
    }

    /// Begins the requests of the inbox, until one has to wait. Returns how many have begun.
    fn begin_all(&mut self, step: &mut Step, now: Duration) -> Result<u64, Malformed> {
        let mut begun = 0;
        while let Some(bytes) = self.connection.inbox.front().map(|frame| frame.bytes.clone()) {
            let connection = &*self.connection;
            let has_room = connection.pending.len() < PENDING_MAX
                && connection.unsent_bytes() < OUTPUT_BYTES_FULL;
            let progress = match connection.phase {
                _ if connection.waiting.is_some() || !has_room => Progress::Waits,
                Phase::New => self.begin_handshake(&Connect::decode(&bytes)?, step, now),
                Phase::Open | Phase::ReadOnly => {
                    self.begin(Request::decode(bytes.get(4..).ok_or(Malformed)?)?, step)
                }
                Phase::Joining(_) | Phase::Draining | Phase::Closed => Progress::Waits,
            };
            match progress {
                Progress::Begun => begun += 1,
                Progress::Waits => break,
            }
        }
        Ok(begun)
    }

    /// Handles the first frame of a connection, by proposing a command that opens or resumes a
    /// session.
    ///
    /// The handshake waits while the member is starting. The connection is closed if the member is
    /// down, or if the client has seen a newer zxid than the member has. A client with an unknown
    /// session or a wrong password is told that its session has expired.
    fn begin_handshake(
        &mut self,
        connect: &Connect<'_>,
        step: &mut Step,
        now: Duration,
    ) -> Progress {
        let is_ahead = connect.last_zxid_seen > self.state.zxid();
        let mode = self.mode;
        let is_read_only = match mode {
            Mode::Starting => return Progress::Waits,
            Mode::Serving if !self.state.is_open() => return Progress::Waits,
            // A member that lags could take a valid session for expired, or refuse a client that is
            // not really ahead. So a read barrier comes first.
            Mode::Serving if (connect.session != 0 || is_ahead) && !self.is_fresh(step) => {
                return Progress::Waits;
            }
            Mode::Serving if !is_ahead => false,
            Mode::ReadOnly if connect.accepts_read_only == Some(true) && !is_ahead => true,
            _ => {
                self.connection.close();
                return Progress::Begun;
            }
        };
        let connection = &mut *self.connection;
        let owner = self.id.0;
        connection.held_bytes -= connection.take_from_inbox().memory_bytes;
        let (shortest, longest) = self.settings.session_timeout_ms.clone().into_inner();
        let timeout_ms = connect.timeout_ms.clamp(shortest, longest);
        connection.timeout_ms = timeout_ms;
        connection.knows_read_only = connect.accepts_read_only.is_some();
        connection.lease.begin(now);

        // A session's ID begins with the server's ID, but never with 255. In the owner field of an
        // ephemeral node, that byte would look like the mark of a TTL.
        let prefix = u8::try_from(self.settings.server % 255).expect("it is below 255");
        let session = connect.session;
        let password = connection.client.entropy[0];
        let known = self.state.sessions().get(&session);
        let command = match known {
            // Without a leader, the member cannot tell whether the session has expired.
            Some(_) if is_read_only => None,
            Some(known) if known.password.ct_eq(connect.password).into() => {
                Some(Command::Attach { session, previous: known.owner, owner, timeout_ms })
            }
            _ if session != 0 => {
                connection.send_handshake(&Password::default());
                None
            }
            _ if is_read_only => {
                connection.phase = Phase::ReadOnly;
                connection.session = owner.cast_signed();
                connection.send_handshake(&password);
                return Progress::Begun;
            }
            _ => Some(Command::Begin { owner, prefix, timeout_ms, password }),
        };
        match command.map(|command| command.encode()) {
            Some(command) => {
                step.proposals.push((Receipt { round: 0, serial: 0 }, command.clone()));
                connection.phase = Phase::Joining(command);
            }
            None => connection.close(),
        }
        Progress::Begun
    }

    /// Begins the request at the front of the inbox, unless it has to wait for the driver. A write
    /// is proposed. Any other request is answered as soon as the requests before it are.
    fn begin(&mut self, request: Request<'_>, step: &mut Step) -> Progress {
        let authentication = &self.settings.authentication;
        let connection = &mut *self.connection;
        let is_read_only = matches!(connection.phase, Phase::ReadOnly);
        let zxid = self.state.zxid();
        match request {
            Request::Auth { scheme, credentials } => {
                match authentication.add(&mut connection.identities, &scheme, credentials) {
                    Ok(()) => self.reply(0, Ok(&[])),
                    Err(code) => self.reply_and_close(0, Err(code)),
                }
            }
            Request::Sasl(token) => match authentication.continue_sasl(connection, token) {
                Ok(body) => self.reply(0, Ok(&body)),
                // Java's client reads a token before it looks at the error.
                Err(code) => {
                    connection.phase = Phase::Draining;
                    self.reply_with(0, code as i32, &NO_TOKEN);
                }
            },
            _ if !authentication.admits(&connection.identities) => {
                self.reply_and_close(0, Err(Code::AuthenticationRequired));
            }
            Request::Unknown => self.reply_and_close(-1, Err(Code::Unimplemented)),
            Request::Write(Write::CloseSession) if is_read_only => {
                self.reply_and_close(zxid, Ok(&[]))
            }
            Request::Write(_) | Request::Read(Read::Sync(_)) if is_read_only => {
                self.reply(zxid, Err(Code::NotReadOnly));
            }
            Request::Write(write) => return self.begin_write(&write, step),
            Request::Read(read) => {
                let needs_barrier = match read {
                    Read::Sync(_) => true,
                    Read::Ping | Read::WhoAmI => false,
                    _ => self.settings.has_linearizable_reads,
                };
                if needs_barrier && !self.is_fresh(step) {
                    return Progress::Waits;
                }
                return self.begin_read(&read);
            }
        }
        Progress::Begun
    }

    /// Answers the read at the front of the inbox, or queues it behind the requests that have
    /// begun. The read waits in the inbox if it is next, and there is no memory for its reply.
    fn begin_read(&mut self, read: &Read<'_>) -> Progress {
        let measured = self.measure(read);
        let bytes = measured.map_or(0, |measured| measured.bytes);
        match self.connection.pending.is_empty() {
            true if !self.connection.make_room(bytes) => return Progress::Waits,
            true => {
                let frame = self.connection.take_from_inbox();
                self.answer_read(&frame, read, measured);
            }
            false => {
                // One of the writes ahead may store the data that this read returns.
                let connection = &mut *self.connection;
                let promised_bytes = bytes + connection.largest_write_bytes;
                connection.promised_bytes += promised_bytes;
                let frame = connection.take_from_inbox();
                connection
                    .pending
                    .push_back(Pending { frame, work: Work::Read { promised_bytes } });
            }
        }
        Progress::Begun
    }

    /// Gives a write the next serial number, and proposes it. The write waits while the reads
    /// before it have large replies, or the commands before it take much memory.
    ///
    /// A reconfig first waits for the requests before it, and then for the driver to check that a
    /// majority of the new ensemble is running. If a check fails, the error is proposed in its
    /// place.
    fn begin_write(&mut self, write: &Write<'_>, step: &mut Step) -> Progress {
        let connection = &mut *self.connection;
        let promised_bytes_max =
            (connection.memory.total_bytes() / PROMISED_PARTS).min(HELD_BYTES_MAX);
        let is_crowded = connection.promised_bytes > promised_bytes_max
            || connection.held_bytes > 2 * HELD_BYTES_MAX;
        match connection.pending.front().map(|pending| &pending.work) {
            None => {}
            Some(Work::Write { .. }) if !is_crowded => {}
            // A read at the front is waiting for room, and this write could be applied before it.
            Some(_) => return Progress::Waits,
        }
        let request_bytes = connection.inbox.front().map_or(0, |frame| frame.bytes.len());
        let rules = self.settings.rules;
        let mut refusal =
            connection.identities.caller(rules).check_expansion(write.acls(), request_bytes).err();
        if let Write::Reconfig(request) = write {
            // The checks of a reconfig must see the effects of the connection's earlier writes.
            if !connection.pending.is_empty() {
                return Progress::Waits;
            }
            let plan = self.state.plan_reconfig(request, &connection.identities.caller(rules));
            match (plan, connection.has_quorum.take()) {
                (Ok(ensemble), None) => {
                    connection.waiting = Some(Waiting::Quorum);
                    step.wait = Some(Wait::Quorum(Quorum(Arc::new(ensemble))));
                    return Progress::Waits;
                }
                (Ok(_), Some(true)) => {}
                (Ok(_), Some(false)) => refusal = Some(Code::NewConfigNoQuorum),
                (Err(code), _) => refusal = Some(code),
            }
        }
        if let Write::CloseSession = write {
            connection.phase = Phase::Draining;
        }
        connection.serial_sent += 1;
        connection.largest_write_bytes = connection.largest_write_bytes.max(request_bytes);
        // The command carries the identities.
        let mut frame = connection.take_from_inbox();
        frame.memory_bytes += connection.identities.bytes();
        connection.held_bytes += connection.identities.bytes();
        connection.write_bytes += frame.memory_bytes;
        let admission = refusal.map_or(Admission::Granted, Admission::Refused);
        let work = Work::Write { identities: connection.identities.clone(), admission };
        let pending = Pending { frame, work };
        step.proposals.extend(self.command(self.connection.serial_sent, &pending));
        self.connection.pending.push_back(pending);
        Progress::Begun
    }

    /// Encodes the command for a pending write, with its receipt; `None` if the request is no
    /// write.
    fn command(
        &self,
        serial: u64,
        Pending { frame, work }: &Pending,
    ) -> Option<(Receipt, BytesMut)> {
        let Work::Write { identities, admission } = work else { return None };
        let write = SessionWrite {
            session: self.connection.session,
            owner: self.id.0,
            serial,
            caller: identities.caller(self.settings.rules),
            content: match admission {
                Admission::Granted => Content::Request(frame.parts().1),
                Admission::IfFreeing => Content::Freeing(frame.parts().1),
                Admission::Refused(code) => Content::Refusal(*code as i32),
            },
        };
        Some((Receipt { round: self.connection.round, serial }, Command::Write(write).encode()))
    }

    /// Whether the state has all writes that were complete when the request at the front of the
    /// inbox arrived. If no read barrier has shown that yet, this asks the driver for one. That
    /// barrier then covers all frames that are in the inbox now.
    fn is_fresh(&mut self, step: &mut Step) -> bool {
        if self.connection.fresh == 0 {
            self.connection.waiting = Some(Waiting::Barrier(self.connection.inbox.len()));
            step.wait = Some(Wait::Barrier);
        }
        self.connection.fresh > 0
    }

    /// Answers the request at the front of the inbox with a fixed result. The reply is sent after
    /// those of the earlier requests.
    fn reply(&mut self, zxid: i64, result: Result<&[u8], Code>) {
        self.reply_with(
            zxid,
            result.err().map_or(0, |code| code as i32),
            result.unwrap_or_default(),
        );
    }

    /// Works like `reply`, but can send both an error and a body.
    fn reply_with(&mut self, zxid: i64, error: i32, body: &[u8]) {
        let frame = self.connection.take_from_inbox();
        self.connection.audit_denial(error, || Action::Login);
        let mut reply = Vec::new();
        put_answer(&mut reply, &frame, zxid, error, body);
        self.connection.pending.push_back(Pending { frame, work: Work::Reply(reply) });
        self.advance();
    }

    /// Works like `reply`, and closes the connection after the reply.
    fn reply_and_close(&mut self, zxid: i64, result: Result<&[u8], Code>) {
        self.connection.phase = Phase::Draining;
        self.reply(zxid, result);
    }

    /// Queues the reply to the write at the front of `pending`. After a successful reconfig, the
    /// output is held back until Raft's members have changed.
    fn answer_write(&mut self, error: i32, effects: &Effects) {
        let connection = &mut *self.connection;
        let Some(Pending { frame, work: Work::Write { identities, .. } }) =
            connection.pending.pop_front()
        else {
            panic!("service invariant 1: a write is applied before the requests ahead of it");
        };
        connection.serial_answered += 1;
        connection.write_bytes -= frame.memory_bytes;
        if connection.serial_answered == connection.serial_sent {
            connection.largest_write_bytes = 0;
        }
        let zxid = self.state.zxid();
        connection.audit_write(frame.parts().1, &identities, effects, error, zxid);
        put_answer(&mut connection.output, &frame, zxid, error, &effects.reply);
        connection.finish(&frame);
        if frame.operation() == op::RECONFIG && error == 0 && connection.waiting.is_none() {
            connection.waiting = Some(Waiting::Members { is_requested: false });
        }
    }

    /// Answers the requests at the front of `pending`, up to the next write.
    fn advance(&mut self) {
        while let Some(Pending { frame, work }) = self.connection.pending.front() {
            let request = match work {
                Work::Write { .. } => break,
                Work::Read { .. } | Work::Reply(_) => frame.bytes.slice(4..),
            };
            if !self.answer_next(&request) {
                break;
            }
        }
        if matches!(self.connection.phase, Phase::Draining) && self.connection.pending.is_empty() {
            self.connection.close();
        }
    }

    /// Answers the first request in `pending`, which has these bytes and is no write. Returns false
    /// if it has to wait, or the connection has closed.
    ///
    /// A read normally waits while the output is full, or there is no memory for its reply. But if
    /// a later write has been proposed, the read runs at once, because that write could be applied
    /// at any moment and the read must not see its effect.
    fn answer_next(&mut self, request: &[u8]) -> bool {
        let read = match Request::decode(request) {
            Ok(Request::Read(read)) => Some(read),
            _ => None,
        };
        let measured = read.as_ref().map_or(Ok(Measured::default()), |read| self.measure(read));
        let bytes = measured.map_or(0, |measured| measured.bytes);
        let connection = &mut *self.connection;
        let has_room = match connection.serial_answered < connection.serial_sent {
            true => connection.make_room_now(bytes),
            false => connection.unsent_bytes() < OUTPUT_BYTES_FULL && connection.make_room(bytes),
        };
        if !has_room {
            return false;
        }
        let Pending { frame, work } = connection.pending.pop_front().expect("one is next");
        match (work, read) {
            (Work::Read { promised_bytes }, Some(read)) => {
                connection.promised_bytes -= promised_bytes;
                self.answer_read(&frame, &read, measured);
            }
            (Work::Reply(reply), _) => {
                connection.output.put_slice(&reply);
                connection.finish(&frame);
            }
            _ => unreachable!("the next request is a read, or has a finished reply"),
        }
        true
    }

    /// See [`reads::measure`].
    fn measure(&self, read: &Read<'_>) -> Result<Measured<'a>, Code> {
        reads::measure(read, self.state, self.connection, self.settings.rules)
    }

    /// Queues the reply to a read, or the error that its measure has found.
    fn answer_read(
        &mut self,
        frame: &Frame,
        read: &Read<'_>,
        measured: Result<Measured<'_>, Code>,
    ) {
        let Pipeline { id, connection, settings, state, watches, .. } = self;
        match measured {
            Ok(Measured { node, .. }) => {
                let rules = settings.rules;
                let reading = Reading { id: *id, state, rules, watches, node, denied: Vec::new() };
                reading.answer(connection, frame.parts().0, read);
            }
            Err(code) => put_answer(&mut connection.output, frame, state.zxid(), code as i32, &[]),
        }
        connection.finish(frame);
    }
}

/// Appends the frame of a reply that has the xid of `request`.
fn put_answer(out: &mut Vec<u8>, request: &Frame, zxid: i64, error: i32, body: &[u8]) {
    put_frame(out, |out| {
        out.put_i32(request.parts().0);
        out.put_i64(zxid);
        out.put_i32(error);
        out.put_slice(body);
    });
}
