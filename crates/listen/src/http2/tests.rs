use std::convert::Infallible;
use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::stream::repeat_with;
use h2::client::{ResponseFuture, SendRequest};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::wire::Received;
use super::*;
use crate::{Limiter, Limits};

const SETTINGS: Settings = Settings {
    streams_max: u32::MAX,
    ping_interval: Duration::from_secs(3600),
    ping_timeout: Duration::from_secs(20),
    client_ping_interval_min: Duration::from_secs(5),
};

const PING: [u8; 17] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];

/// A server with 1 MiB for streams. `/echo` returns the request, `/hang` never responds, and
/// `/endless` counts the kilobytes that it has produced.
struct Served {
    limiter: Limiter,
    produced: Arc<AtomicUsize>,
}

async fn respond(
    head: Parts,
    mut body: Incoming,
    produced: Arc<AtomicUsize>,
) -> Response<BoxBody<Bytes, Infallible>> {
    Response::new(match head.uri.path() {
        "/echo" => Full::new(body.take(8 << 20).await.unwrap()).boxed(),
        "/endless" => BodyExt::boxed(StreamBody::new(repeat_with(move || {
            produced.fetch_add(1, Ordering::Relaxed);
            Ok(Frame::data(Bytes::from_static(&[0; 1024])))
        }))),
        _ => pending().await,
    })
}

impl Served {
    fn start() -> (Served, DuplexStream) {
        let limiter = Limiter::new(&Limits { memory_bytes: 2 << 20, ..Limits::default() });
        let slot = limiter.connect(([10, 0, 0, 1], 1).into()).unwrap();
        let (client, mut socket) = tokio::io::duplex(16 << 10);
        let served = Served { limiter, produced: Arc::default() };
        let produced = Arc::clone(&served.produced);
        tokio::spawn(async move {
            let mut prefix = vec![0; PREFACE.len()];
            socket.read_exact(&mut prefix).await.unwrap();
            let service = |head, body| respond(head, body, Arc::clone(&produced));
            slot.hold(serve(socket, prefix.into(), SETTINGS, slot.share(), pending(), service))
                .await
        });
        (served, client)
    }

    async fn connect() -> (Served, SendRequest<Bytes>) {
        let (served, socket) = Served::start();
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(1 << 30);
        let (client, connection) = builder.handshake(socket).await.unwrap();
        tokio::spawn(connection);
        (served, client)
    }

    fn stream_bytes(&self) -> usize {
        let usage = self.limiter.usage();
        usage.iter().find(|usage| usage.resource == Resource::Streams).unwrap().used
    }
}

async fn call(client: &mut SendRequest<Bytes>, path: &str, body: Vec<u8>) -> ResponseFuture {
    poll_fn(|context| client.poll_ready(context)).await.unwrap();
    let request = Request::post(format!("http://a{path}")).body(()).unwrap();
    let (response, mut stream) = client.send_request(request, false).unwrap();
    stream.send_data(body.into(), true).unwrap();
    response
}

async fn read(response: ResponseFuture) -> Result<Vec<u8>, h2::Error> {
    let (mut body, mut all) = (response.await?.into_body(), Vec::new());
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        all.extend_from_slice(&data);
    }
    Ok(all)
}

/// With a paused clock, a sleep ends once all tasks wait.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test]
async fn bodies_of_any_length_arrive_in_both_directions() {
    let (_served, mut client) = Served::connect().await;
    for length in [0, 1, PAYLOAD_MAX + 1, 65_536, 3 << 20, 100] {
        let body: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        assert!(read(call(&mut client, "/echo", body.clone()).await).await.unwrap() == body);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_is_not_produced_and_delays_no_other() {
    let (served, mut client) = Served::connect().await;
    let _unread = call(&mut client, "/endless", Vec::new()).await.await.unwrap();
    settle().await;
    // The client's window, and what may wait in `h2`.
    assert!((64..=128).contains(&served.produced.load(Ordering::Relaxed)));
    assert_eq!(read(call(&mut client, "/echo", b"a".into()).await).await.unwrap(), b"a");
}

#[tokio::test(start_paused = true)]
async fn streams_beyond_the_memory_are_refused_and_the_connection_goes_on() {
    let (served, mut client) = Served::connect().await;
    let mut open = Vec::new();
    for _ in 0..1000 {
        open.push(call(&mut client, "/hang", Vec::new()).await);
    }
    let refused = open.pop().unwrap().await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::REFUSED_STREAM));
    assert_eq!(served.stream_bytes(), 1 << 20);
    drop(open);
    settle().await;
    assert_eq!(served.stream_bytes(), 0);
    assert_eq!(read(call(&mut client, "/echo", b"a".into()).await).await.unwrap(), b"a");
}

#[tokio::test(start_paused = true)]
async fn unread_requests_beyond_the_memory_lose_their_streams() {
    let (_served, mut client) = Served::connect().await;
    let mut open = Vec::new();
    for _ in 0..100 {
        let request = Request::post("http://a/hang").body(()).unwrap();
        poll_fn(|context| client.poll_ready(context)).await.unwrap();
        open.push(client.send_request(request, false).unwrap());
    }
    settle().await;
    let mut reset = 0;
    for (response, stream) in &mut open {
        stream.send_data(vec![0; 60_000].into(), false).unwrap();
        if let Ok(ended) = tokio::time::timeout(Duration::from_millis(1), response).await {
            assert_eq!(ended.unwrap_err().reason(), Some(Reason::ENHANCE_YOUR_CALM));
            reset += 1;
        }
    }
    assert!((75..95).contains(&reset), "{reset} streams were reset");
}

#[tokio::test(start_paused = true)]
async fn paused_responses_go_on_once_the_client_reads() {
    let (served, mut client) = Served::connect().await;
    let mut responses = Vec::new();
    for _ in 0..100 {
        responses.push(call(&mut client, "/hang", Vec::new()).await);
    }
    let mut unread = Vec::new();
    for _ in 0..30 {
        unread.push(call(&mut client, "/endless", Vec::new()).await);
    }
    settle().await;
    assert!(served.stream_bytes() >= 1 << 20, "the connection is not short of memory");
    let reading = unread.into_iter().map(async |response| {
        let Ok(response) = response.await else { return false };
        let (mut body, mut bytes) = (response.into_body(), 0);
        while bytes < 1 << 20 {
            let data = body.data().await.unwrap().unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            bytes += data.len();
        }
        true
    });
    let finished = futures_util::future::join_all(reading).await;
    assert!(finished.into_iter().filter(|is_finished| *is_finished).count() > 5);
}

/// Sends an empty `SETTINGS` frame and then `frames`, and returns all that the server sends.
async fn answer_to(frames: Vec<u8>) -> Vec<u8> {
    let (_served, socket) = Served::start();
    let (mut reader, mut writer) = tokio::io::split(socket);
    let said = [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &frames].concat();
    let mut heard = Vec::new();
    let (_, read) = tokio::join!(writer.write_all(&said), reader.read_to_end(&mut heard));
    read.unwrap();
    heard
}

/// The frame that dismisses a client without streams.
fn enhance_your_calm(text: &str) -> Vec<u8> {
    let length = u8::try_from(8 + text.len()).unwrap();
    [&[0, 0, length, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11], text.as_bytes()].concat()
}

#[tokio::test]
async fn a_client_that_pings_too_often_is_told_so_in_the_words_of_grpc() {
    assert!(answer_to(PING.repeat(4)).await.ends_with(&enhance_your_calm("too_many_pings")));
}

/// grpc-go 1.83 pings again whenever data follows the answer to its last ping. While a large
/// response is written, that can happen several times before the connection counts the pings.
#[test]
fn pings_that_arrive_while_a_response_is_written_are_not_too_many() {
    let mut policy = FramePolicy::new(&SETTINGS);
    let mut received = Received::default();
    received.pings = 4;

    assert_eq!(policy.check(&received, 0, true), Ok(()));
    assert_eq!(policy.check(&received, 0, false), Err("too_many_pings"));
}

/// Python's grpcio 1.62 sends such a reset for a call that is cancelled early, and etcd 3.7.5
/// ignores it. The pings that follow show that the connection is still read.
#[tokio::test]
async fn the_reset_of_a_stream_that_was_never_opened_is_ignored() {
    let reset = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8];
    let heard = answer_to([&reset[..], &PING.repeat(4)].concat()).await;
    assert!(heard.ends_with(&enhance_your_calm("too_many_pings")));
}

#[tokio::test]
async fn a_flood_of_control_frames_ends_the_connection() {
    let window_update = [0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    let farewell = enhance_your_calm("too many frames that cause no work");
    assert!(answer_to(window_update.repeat(50_000)).await.ends_with(&farewell));
}
