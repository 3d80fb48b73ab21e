//! Measures watchers while clients write. Each write causes one event for every watcher.
//!
//! Invariants:
//! 1. The run ends when every watcher that reads has seen every write, or when no more events
//!    arrive.
//! 2. Events are counted and not decoded, because decoding would measure this program.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use jangada_etcd_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;

use crate::channel::{Channel, PREFIX_BYTES, Responses};
use crate::connection::{self, Access};
use crate::error::BenchError;
use crate::latency::{Latency, Recorder};
use crate::load::ServerReport;
use crate::process;
use crate::runtime;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const PREFIX: &str = "watched/";
const PREFIX_END: &str = "watched0";
/// The flow-control window of a stream that is never read. The server notices the stall once it has
/// sent this much.
const STALLED_WINDOW_BYTES: u32 = 8 << 20;
/// The protobuf tag of `created` in a watch response. Only this and the next two fields are read.
const CREATED_TAG: u8 = 3 << 3;
const CANCELED_TAG: u8 = 4 << 3;
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member; connections take them in turn.
    pub endpoints: Vec<String>,
    /// How to reach the members, and the credentials of the requests.
    pub access: Access,
    /// The number of watchers on all streams together.
    pub watchers: usize,
    /// Streams that the watchers share.
    pub streams: usize,
    /// Connections that the streams share.
    pub connections: usize,
    /// Additional streams that are never read, with as many watchers each as the others.
    pub stalled: usize,
    /// Clients that write, each with one request in flight.
    pub writers: usize,
    /// How long they write.
    pub duration: Duration,
    /// The number of different keys.
    pub key_space: u64,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// After this time without an event, the run ends, even if some are missing.
    pub stall: Duration,
    /// The servers' processes, to report the resources that they use.
    pub pids: Vec<u32>,
    /// The seed for the keys.
    pub seed: u64,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Watchers that read.
    pub watchers: usize,
    /// Streams that were read.
    pub streams: usize,
    /// Streams that were not read.
    pub stalled: usize,
    /// Clients that wrote.
    pub writers: usize,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// From the first write to the last event.
    pub seconds: f64,
    /// Events that arrived.
    pub events: u64,
    /// Events that were missing at the end.
    pub missing: u64,
    /// Events per second.
    pub events_per_second: f64,
    /// Writes per second, while clients were writing.
    pub writes_per_second: f64,
    /// The latency of writes.
    pub latency: Latency,
    /// Failed writes. It is unknown whether they took effect.
    pub failed_writes: u64,
    /// The resources that the servers used per event, if their processes are known.
    pub servers: Option<ServerReport>,
}

/// Generates the load and measures it, on its own runtime with one thread.
///
/// # Errors
///
/// An option is invalid, no endpoint responds, or a stream breaks.
pub fn run(options: &Options) -> Result<Report, BenchError> {
    let counts = [options.watchers, options.streams, options.connections, options.writers];
    if counts.contains(&0) || options.key_space == 0 || options.endpoints.is_empty() {
        let problem = "watchers, streams, connections, writers and keys must each be at least one";
        return Err(BenchError::Option { problem: problem.to_owned() });
    }
    if options.watchers < options.streams || options.streams < options.connections {
        let problem = "there must be a watcher for each stream and a stream for each connection";
        return Err(BenchError::Option { problem: problem.to_owned() });
    }
    runtime::block_on(drive(options))
}

/// The state that readers and writers share. They all run on one thread, so nothing is locked.
struct Run {
    created: Cell<usize>,
    events: Cell<u64>,
    last_event: Cell<Instant>,
    broken: RefCell<Option<String>>,
    recorder: RefCell<Recorder>,
    failed: Cell<u64>,
    changed: Notify,
}

/// Creates the watchers, writes for the planned time, and then waits for the remaining events.
async fn drive(options: &Options) -> Result<Report, BenchError> {
    let run = Rc::new(Run {
        created: Cell::new(0),
        events: Cell::new(0),
        last_event: Cell::new(Instant::now()),
        broken: RefCell::new(None),
        recorder: RefCell::default(),
        failed: Cell::new(0),
        changed: Notify::new(),
    });
    let mut readers = JoinSet::new();
    let mut links = Vec::new();
    for number in 0..options.connections {
        let endpoint = endpoint_of(options, number);
        let channel = Channel::open(endpoint, &options.access).await;
        links.push((endpoint, channel.map_err(|problem| unreachable(endpoint, problem))?));
    }
    for number in 0..options.streams {
        // If the watchers cannot be divided evenly, the first streams have one more.
        let watchers = (options.watchers + options.streams - 1 - number) / options.streams;
        let (endpoint, channel) = &links[number % links.len()];
        let stream = open_all(channel, endpoint, watchers).await?;
        readers.spawn_local(read(Rc::clone(&run), stream));
    }
    while run.created.get() < options.watchers && run.broken.borrow().is_none() {
        run.changed.notified().await;
    }
    let mut stalled = Vec::new();
    for number in 0..options.stalled {
        // On its own connection: an unread stream closes the window for all others on it.
        let endpoint = endpoint_of(options, number);
        let channel = Channel::open_with_window(endpoint, &options.access, STALLED_WINDOW_BYTES);
        let channel = channel.await.map_err(|problem| unreachable(endpoint, problem))?;
        let watchers = options.watchers.div_ceil(options.streams);
        stalled.push(open_all(&channel, endpoint, watchers).await?);
    }
    let before = process::usage_of_all(&options.pids);
    let begin = Instant::now();
    run.last_event.set(begin);
    write_until(&run, options, begin + options.duration).await?;
    let writing = begin.elapsed().as_secs_f64();
    let latency = run.recorder.borrow().latency();
    let expected = latency.count * options.watchers as u64;
    // A failed write may have taken effect, so there may be more events.
    while run.events.get() < expected
        && run.last_event.get().elapsed() < options.stall
        && run.broken.borrow().is_none()
    {
        let _ = tokio::time::timeout(options.stall, run.changed.notified()).await;
    }
    if let Some(problem) = run.broken.take() {
        return Err(unreachable(&options.endpoints.join(","), problem));
    }
    let servers = before.zip(process::usage_of_all(&options.pids));
    let seconds = run.last_event.get().duration_since(begin).as_secs_f64();
    let events = run.events.get();
    drop(stalled);
    Ok(Report {
        watchers: options.watchers,
        streams: options.streams,
        stalled: options.stalled,
        writers: options.writers,
        value_bytes: options.value_bytes,
        seconds,
        events,
        missing: expected.saturating_sub(events),
        events_per_second: if seconds == 0.0 { 0.0 } else { events as f64 / seconds },
        writes_per_second: latency.count as f64 / writing,
        latency,
        failed_writes: run.failed.get(),
        servers: servers.map(|(before, after)| ServerReport::between(before, after, events)),
    })
}

async fn write_until(run: &Rc<Run>, options: &Options, end: Instant) -> Result<(), BenchError> {
    let mut writers = JoinSet::new();
    for number in 0..options.writers {
        let endpoint = endpoint_of(options, number).to_owned();
        let (run, options) = (Rc::clone(run), options.clone());
        writers.spawn_local(write(run, options, endpoint, number as u64, end));
    }
    while let Some(ended) = writers.join_next().await {
        ended.expect("a writer does not panic")?;
    }
    Ok(())
}

fn endpoint_of(options: &Options, number: usize) -> &str {
    &options.endpoints[number % options.endpoints.len()]
}

fn unreachable(endpoint: &str, problem: String) -> BenchError {
    BenchError::Unreachable { endpoint: endpoint.to_owned(), problem }
}

/// Opens a stream whose watchers each watch all keys that the writers use.
async fn open_all(
    channel: &Channel,
    endpoint: &str,
    watchers: usize,
) -> Result<WatchStream, BenchError> {
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        ..pb::WatchCreateRequest::default()
    };
    let opened = WatchStream::open(channel, std::iter::repeat_n(create, watchers)).await;
    opened.map_err(|status| unreachable(endpoint, status.message().to_owned()))
}

/// A watch stream whose responses are counted.
pub(crate) struct WatchStream {
    responses: Responses,
    /// The beginning of a response that has not arrived completely.
    gathered: BytesMut,
}

impl WatchStream {
    /// Opens a stream, and sends the requests for all its watchers at once.
    pub(crate) async fn open(
        channel: &Channel,
        creates: impl IntoIterator<Item = pb::WatchCreateRequest>,
    ) -> Result<WatchStream, Status> {
        let requests = creates.into_iter().map(|create| pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        });
        let responses = channel.open_stream(WATCH, requests).await?;
        Ok(WatchStream { responses, gathered: BytesMut::new() })
    }

    /// Waits for more of the stream. Returns the watchers that it confirms and the events in it,
    /// which may both be zero. The end of the stream or of a watcher is an error.
    pub(crate) async fn read(&mut self) -> Result<(usize, u64), Status> {
        let data = self.responses.data().await?;
        let data = data.ok_or_else(|| Status::aborted("the server has ended a watch stream"))?;
        self.gathered.extend_from_slice(&data);
        count(&mut self.gathered)
            .ok_or_else(|| Status::aborted("a response is malformed, or cancels a watch"))
    }

    /// Reads until the server has confirmed this many more watchers. Events are dropped meanwhile.
    pub(crate) async fn wait_for_watchers(&mut self, watchers: usize) -> Result<(), Status> {
        let mut created = 0;
        while created < watchers {
            created += self.read().await?.0;
        }
        Ok(())
    }

    /// Reads until this many more events have arrived.
    pub(crate) async fn wait_for_events(&mut self, events: u64) -> Result<(), Status> {
        let mut received = 0;
        while received < events {
            received += self.read().await?.1;
        }
        Ok(())
    }
}

/// Counts the watchers and events of one stream until it ends.
async fn read(run: Rc<Run>, mut stream: WatchStream) {
    loop {
        let (created, events) = match stream.read().await {
            Ok(counted) => counted,
            Err(status) => return broken(&run, status.message().to_owned()),
        };
        run.created.set(run.created.get() + created);
        if events > 0 {
            run.events.set(run.events.get() + events);
            run.last_event.set(Instant::now());
        }
        run.changed.notify_one();
    }
}

fn broken(run: &Run, problem: String) {
    run.broken.replace(Some(problem));
    run.changed.notify_one();
}

/// Consumes complete messages. Returns the watchers created and the events, or `None` if a message
/// is malformed or cancels a watch.
fn count(gathered: &mut BytesMut) -> Option<(usize, u64)> {
    let (mut created, mut events) = (0, 0);
    while gathered.len() >= PREFIX_BYTES {
        let length = u32::from_be_bytes(gathered[1..PREFIX_BYTES].try_into().expect("four bytes"));
        if gathered.len() < PREFIX_BYTES + length as usize {
            break;
        }
        gathered.advance(PREFIX_BYTES);
        let mut message = gathered.split_to(length as usize);
        while message.has_remaining() {
            let tag = message.get_u8();
            (tag != CANCELED_TAG).then_some(())?;
            events += u64::from(tag == EVENTS_TAG);
            created += usize::from(tag == CREATED_TAG);
            let number = prost::encoding::decode_varint(&mut message).ok()?;
            if tag & 7 == 2 {
                let length = usize::try_from(number).ok()?;
                (length <= message.len()).then_some(())?;
                message.advance(length);
            }
        }
    }
    Some((created, events))
}

async fn write(
    run: Rc<Run>,
    options: Options,
    endpoint: String,
    number: u64,
    end: Instant,
) -> Result<(), BenchError> {
    let connected = connection::connect(&endpoint, &options.access).await;
    let (_, mut client) = connected.map_err(|problem| unreachable(&endpoint, problem))?;
    let mut random = fastrand::Rng::with_seed(options.seed + number);
    let value = Bytes::from(vec![b'v'; options.value_bytes]);
    while Instant::now() < end {
        let key = Bytes::from(format!("{PREFIX}{}", random.u64(0..options.key_space)));
        let request = pb::PutRequest { key, value: value.clone(), ..pb::PutRequest::default() };
        let begin = Instant::now();
        match client.put(request).await {
            Ok(_) => run.recorder.borrow_mut().record(begin.elapsed()),
            Err(status) if run.failed.get() == 0 && run.recorder.borrow().latency().count == 0 => {
                return Err(unreachable(&endpoint, status.message().to_owned()));
            }
            Err(_) => run.failed.set(run.failed.get() + 1),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::encode;

    #[test]
    fn watchers_and_events_are_counted_across_message_fragments() {
        use jangada_etcd_proto::mvccpb::Event;
        let header = Some(pb::ResponseHeader { revision: 1 << 40, ..Default::default() });
        let created =
            pb::WatchResponse { header, created: true, watch_id: 7, ..Default::default() };
        let events = vec![Event::default(), Event { r#type: 1, ..Event::default() }];
        let update = pb::WatchResponse { header, events, ..Default::default() };
        let mut bytes = Vec::new();
        for message in [&created, &update, &created] {
            encode(message, &mut bytes);
        }
        for piece in 1..bytes.len() {
            let (mut gathered, mut counted) = (BytesMut::new(), (0, 0));
            for piece in bytes.chunks(piece) {
                gathered.extend_from_slice(piece);
                let (created, events) = count(&mut gathered).expect("they are well formed");
                counted = (counted.0 + created, counted.1 + events);
            }
            assert_eq!(counted, (2, 2));
        }
        encode(&pb::WatchResponse { canceled: true, ..Default::default() }, &mut bytes);
        assert_eq!(count(&mut BytesMut::from(&bytes[..])), None);
    }
}
