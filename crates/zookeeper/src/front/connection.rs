//! Drives one client's connection: moves bytes between its socket and the service, and carries out
//! the service's steps with the library.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use jangada::ProposeError;
use jangada::raw::Proposed;
use jangada_listen::{
    Connection, Grant, MESSAGE_TIMEOUT, Resource, ResponseMemory, SMALL_BYTES, Share,
};
use jangada_ops::timestamp::unix_ms;
use jangada_ops::{Runtime, TokioRuntime};
use jangada_tls::{Certificate, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use super::input::Input;
use super::words;
use crate::ensemble::ServerId;
use crate::machine::Machine;
use crate::member::{Context, FIRST_COMMAND_VERSION, roster};
use crate::service::{Client, ConnectionId, Quorum, Receipt, Refusal, Step, Wait};

/// How long a client may take to send its first frame, or to read the last output of a connection
/// that is closing.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before refused writes are proposed again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The memory that is planned for a connection outside the limiter's totals, in bytes. An idle one
/// takes a third of this.
pub(crate) const CONNECTION_BYTES: usize = 32 << 10;

/// The future that carries out a step's [`Wait`].
type Waiting<'a> = Pin<Box<dyn Future<Output = Waited> + Send + 'a>>;

/// The result of a [`Wait`].
struct Waited {
    has_succeeded: bool,
    /// The servers that a reconfig has found running.
    running: BTreeSet<ServerId>,
}

/// Serves a connection until it closes.
pub(super) async fn serve(context: &Context, connection: Connection) -> io::Result<()> {
    let Connection { mut stream, client, slot, stopping } = connection;
    let address = client.remote.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
    let wakeup = Arc::new(Wakeup::default());
    let share = slot.share();
    let Some(registration) = Registration::new(context, address, &stream, &wakeup, share)? else {
        return Ok(());
    };
    let handshake_due = Instant::now() + HANDSHAKE_TIMEOUT;
    let mut first = [0; 4];
    timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut first)).await??;
    // Four letters are a command such as `ruok`. They cannot be a frame's length, which would then
    // exceed a gigabyte.
    if first.iter().all(u8::is_ascii_lowercase) {
        return timeout(
            MESSAGE_TIMEOUT,
            Box::pin(words::serve(context, share, first, &mut stream)),
        )
        .await?;
    }
    if !slot.share().may_stay() {
        return Ok(());
    }
    let driver = Driver {
        context,
        id: registration.id,
        address,
        share,
        input: Input::new(share, context.config.frame_bytes_max, first, handshake_due),
        receipts: VecDeque::new(),
        waiting: None,
        memory_wait: None,
        running: BTreeSet::new(),
        writes: share.nothing_of(Resource::Writes),
        lasting: share.nothing_of(Resource::Streams),
    };
    let (reader, writer) = tokio::io::split(stream);
    driver.run(reader, writer, &wakeup.0, stopping.wait()).await
}

/// Wakes a connection's task when the service has work or output for the connection.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Keeps a connection registered with the service. Dropping this removes the connection, even if
/// its task is cancelled.
struct Registration<'a> {
    context: &'a Context,
    id: ConnectionId,
    address: SocketAddr,
}

impl<'a> Registration<'a> {
    /// Registers a connection with the service. Returns `None` if the client's IP address already
    /// has as many connections as `maxClientCnxns` allows.
    fn new(
        context: &'a Context,
        address: SocketAddr,
        stream: &Stream<TcpStream>,
        wakeup: &Arc<Wakeup>,
        share: &Share,
    ) -> io::Result<Option<Registration<'a>>> {
        let mut entropy = [[0; 16]; 2];
        TokioRuntime.draw_secret(entropy.as_flattened_mut())?;
        let chain =
            if let Stream::Tls(tls) = stream { tls.get_ref().1.peer_certificates() } else { None };
        let certificate = chain.and_then(<[_]>::first).map(Certificate::read).transpose();
        let subject = certificate.map_err(io::Error::other)?.map(|certificate| certificate.subject);
        let client = Client {
            address,
            subject,
            entropy,
            waker: Arc::clone(wakeup).into(),
            time_ms: unix_ms(),
            share: share.clone(),
        };
        let id = context.service.with(|service| {
            let own = service
                .connections()
                .filter(|connection| connection.client.address.ip() == address.ip());
            let is_full =
                context.config.connections_per_address_max.is_some_and(|most| own.count() >= most);
            (!is_full).then(|| service.connect(client))
        });
        if id.is_none() {
            tracing::debug!(%address, "refused a connection: maxClientCnxns is reached");
        }
        Ok(id.map(|id| Registration { context, id, address }))
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let audited = self.context.service.with(|service| {
            service.close(self.id);
            let audited = service.take_audited(self.id);
            service.disconnect(self.id);
            audited
        });
        self.context.audit(self.address, &audited);
    }
}

/// Connects one client's socket with the service and the library.
struct Driver<'a> {
    context: &'a Context,
    id: ConnectionId,
    address: SocketAddr,
    /// The connection's account with the limiter.
    share: &'a Share,
    input: Input<'a>,
    /// The proposals whose results the service wants to know.
    receipts: VecDeque<(Receipt, Proposed<Machine>)>,
    waiting: Option<Waiting<'a>>,
    /// The wait for the memory of the next reply.
    memory_wait: Option<BoxFuture<'static, ResponseMemory>>,
    /// The servers that the last reconfig has found running.
    running: BTreeSet<ServerId>,
    /// What the limiter has granted for the writes in flight.
    writes: Grant,
    /// The memory that the limiter has granted for the watches and the identities.
    lasting: Grant,
}

impl<'a> Driver<'a> {
    /// Serves the connection until it closes, fails, or the server stops. Each pass of the loop
    /// takes a step of the service, and then waits for one event that calls for another step.
    async fn run(
        mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        wakeup: &Notify,
        stopping: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut stopping = pin!(stopping);
        let mut is_stopping = false;
        // The output that is being sent. Once the connection is closing, `send_due` is its
        // deadline.
        let mut output = Bytes::new();
        let mut is_sending = false;
        let mut send_due = None;
        let mut is_throttled = false;
        loop {
            let frames = self.input.take_frames()?;
            let now = TokioRuntime.now();
            let (mut step, audited) = self.context.service.with(|service| {
                service.set_throttled(self.id, is_throttled);
                (service.step(self.id, frames, !is_sending, now), service.take_audited(self.id))
            });
            self.context.audit(self.address, &audited);
            self.carry_out(&mut step);
            if !step.output.is_empty() {
                output = std::mem::take(&mut step.output);
                is_sending = true;
            }
            if step.is_closed || is_stopping {
                if !is_sending {
                    return timeout(HANDSHAKE_TIMEOUT, writer.shutdown()).await?;
                }
                send_due.get_or_insert_with(|| Instant::now() + HANDSHAKE_TIMEOUT);
            }
            let may_read = self.reserve(&step)? && send_due.is_none();
            is_throttled = !may_read || self.input.lacks_memory();
            // A client is not late with a frame that the server does not read.
            self.input.due.take_if(|_| !may_read);
            let due = send_due.or(self.input.due);
            let has_receipts = !self.receipts.is_empty();
            tokio::select! {
                biased;
                sent = send(&mut writer, &mut output), if is_sending => {
                    output = sent.map(|()| Bytes::new())?;
                    is_sending = false;
                }
                () = wakeup.notified() => {}
                result = async { (&mut self.receipts[0].1).await }, if has_receipts => {
                    self.settle(result).await?;
                }
                Some(waited) = async { Some(self.waiting.as_mut()?.await) } => {
                    self.waiting = None;
                    self.running = waited.running;
                    let has_succeeded = waited.has_succeeded;
                    self.context.service.with(|service| service.waited(self.id, has_succeeded));
                }
                Some(memory) = async { Some(self.memory_wait.as_mut()?.await) } => {
                    self.memory_wait = None;
                    self.context.service.with(|service| service.granted(self.id, memory));
                }
                is_open = poll_fn(|task| self.input.poll_read(task, &mut reader)), if may_read => {
                    if !is_open? {
                        return Ok(());
                    }
                }
                Some(()) = async { sleep_until(due?).await; Some(()) } => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                () = &mut stopping, if !is_stopping => is_stopping = true,
            }
        }
    }

    /// Proposes a step's commands, and starts its waits. Only the results of the first and the last
    /// proposal are awaited, as [`Step`] asks.
    fn carry_out(&mut self, step: &mut Step) {
        self.receipts.retain(|(receipt, _)| !step.has_answered(*receipt));
        let last = step.proposals.len().saturating_sub(1);
        for (place, (receipt, command)) in step.proposals.drain(..).enumerate() {
            let proposed = self.context.handle().propose_buffer(command, FIRST_COMMAND_VERSION);
            if place == 0 || place == last {
                self.receipts.push_back((receipt, proposed));
            }
        }
        if step.wanted_bytes == 0 {
            self.memory_wait = None;
        } else if self.memory_wait.is_none() {
            let wait = ResponseMemory::wait_for(self.share, step.wanted_bytes);
            self.memory_wait = Some(Box::pin(wait));
        }
        if let Some(wait) = step.wait.take() {
            self.waiting =
                Some(Box::pin(wait_for(self.context, wait, std::mem::take(&mut self.running))));
        }
    }

    /// Reports the result of the oldest awaited proposal to the service. After a temporary failure
    /// this pauses first, so that the repeated proposals do not spin. Any other failure ends the
    /// connection.
    async fn settle(&mut self, result: Result<(), ProposeError>) -> io::Result<()> {
        let (receipt, _) = self.receipts.pop_front().expect("it has a result");
        match result {
            Ok(()) | Err(ProposeError::InDoubt) => {}
            Err(ProposeError::NoLeader | ProposeError::Busy | ProposeError::NoSpace) => {
                // The later proposals have most likely failed too, so keep only the newest receipt.
                self.receipts.drain(..self.receipts.len().saturating_sub(1));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        let refusal = matches!(result, Err(ProposeError::NoSpace)).then_some(Refusal::NoSpace);
        self.context.service.with(|service| service.settled(self.id, receipt, refusal));
        Ok(())
    }

    /// Accounts with the limiter for the memory of the connection's watches, its requests and its
    /// next large frame. Returns whether the connection may read more. Fails if there is no memory
    /// for its watches.
    fn reserve(&mut self, step: &Step) -> io::Result<bool> {
        let beyond = |bytes: usize, small_bytes: usize| if bytes > small_bytes { bytes } else { 0 };
        let fit = |grant: &mut Grant, bytes: usize, grow: fn(&mut Grant, usize) -> bool| {
            if bytes < grant.amount() {
                grant.resize(bytes);
            }
            bytes == grant.amount() || grow(grant, bytes)
        };
        let lasting_bytes = beyond(step.lasting_bytes, self.share.small_bytes());
        if !fit(&mut self.lasting, lasting_bytes, Grant::claim) {
            return Err(io::Error::other("the memory for watches is used up"));
        }
        self.input.count(step.request_bytes);
        // If consensus has enough writes, stop reading until some of this connection's are done.
        let write_bytes = beyond(step.write_bytes, SMALL_BYTES);
        Ok(fit(&mut self.writes, write_bytes, Grant::try_grow) && step.wants_input)
    }
}

/// Carries out a [`Wait`]. `running` holds the servers that the quorum check of a reconfig found,
/// which the later wait for Raft's members needs.
async fn wait_for(context: &Context, wait: Wait, mut running: BTreeSet<ServerId>) -> Waited {
    let has_succeeded = match wait {
        Wait::Barrier => context.handle().read_barrier().await.is_ok(),
        Wait::Quorum(Quorum(ensemble)) => {
            running = Box::pin(roster::running(context, &ensemble)).await;
            ensemble.is_quorum(|id| running.contains(&id))
        }
        Wait::Members => {
            roster::settle(context, &running).await;
            true
        }
    };
    Waited { has_succeeded, running }
}

/// Writes and flushes `output`. This is safe to cancel, because `output` keeps the unsent bytes.
async fn send(writer: &mut (impl AsyncWrite + Unpin), output: &mut Bytes) -> io::Result<()> {
    writer.write_all_buf(output).await?;
    writer.flush().await
}
