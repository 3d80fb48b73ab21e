//! Tests with raw and invalid frames.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http_body_util::BodyExt;
use jangada_http2::frames::{
    self, FrameHeader, HEADER_BYTES, PAYLOAD_MAX, PREFACE, flag, kind, setting, write_settings,
};
use jangada_http2::hpack::write_string;
use jangada_http2::{Budget, Incoming, Limits, ServerResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::Semaphore;

use crate::support::{LIMITS, Server, answer, never, serve_within};

const GET: &[(&str, &str)] = &[(":method", "GET"), (":scheme", "http"), (":path", "/")];

struct Client {
    socket: DuplexStream,
    server: Server,
}

impl Client {
    async fn connect<S, F>(limits: Limits, service: S) -> Client
    where
        S: Fn(Arc<http::request::Parts>, Incoming) -> F + Send + 'static,
        F: Future<Output = ServerResponse<http_body_util::Full<bytes::Bytes>>> + Send + 'static,
    {
        Client::connect_within(Budget::new(1 << 30, 1 << 30), limits, service).await
    }

    async fn connect_within<S, F>(budget: Budget, limits: Limits, service: S) -> Client
    where
        S: Fn(Arc<http::request::Parts>, Incoming) -> F + Send + 'static,
        F: Future<Output = ServerResponse<http_body_util::Full<bytes::Bytes>>> + Send + 'static,
    {
        let (socket, server) = serve_within(budget, limits, service);
        let mut client = Client { socket, server };
        client.say(PREFACE).await;
        client
    }

    async fn say(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.expect("the server listens");
    }

    async fn hear(&mut self) -> Option<(FrameHeader, Vec<u8>)> {
        let mut head = [0; HEADER_BYTES];
        self.socket.read_exact(&mut head).await.ok()?;
        let header = FrameHeader::read(&head).expect("all of it is there");
        let mut payload = vec![0; header.length];
        self.socket.read_exact(&mut payload).await.expect("the frame is whole");
        Some((header, payload))
    }

    async fn until(&mut self, kind: u8) -> (FrameHeader, Vec<u8>) {
        loop {
            let heard = self.hear().await.expect("the connection is open");
            if heard.0.kind == kind {
                return heard;
            }
        }
    }

    async fn answered(&mut self, calls: usize) -> usize {
        let (mut bytes, mut ended) = (0, 0);
        while ended < calls {
            let (header, payload) = self.until(kind::DATA).await;
            bytes += payload.len();
            ended += usize::from(header.has(flag::END_STREAM));
        }
        bytes
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frames::write(&mut out, kind, flags, stream, payload);
    out
}

fn request(stream: u32, fields: &[(&str, &str)], flags: u8) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        write_string(name.as_bytes(), &mut block);
        write_string(value.as_bytes(), &mut block);
    }
    frame(kind::HEADERS, flags | flag::END_HEADERS, stream, &block)
}

fn get(stream: u32) -> Vec<u8> {
    request(stream, GET, flag::END_STREAM)
}

fn number(code: u32) -> [u8; 4] {
    code.to_be_bytes()
}

#[tokio::test]
async fn connection_errors_close_the_connection() {
    let begun = |stream| request(stream, GET, 0);
    let open = |kind, stream, payload: &[u8]| frame(kind, 0, stream, payload);
    let mut long = vec![0, 0x40, 1, kind::DATA, 0, 0, 0, 0, 1];
    long.resize(HEADER_BYTES + PAYLOAD_MAX + 1, 0);
    let window = |value| {
        let mut out = Vec::new();
        write_settings(&mut out, &[(setting::INITIAL_WINDOW_SIZE, value)]);
        out
    };
    for (what, said, code) in [
        ("a frame that is too long", vec![begun(1), long], 6),
        ("data on the connection", vec![open(kind::DATA, 0, b"")], 1),
        ("data on a stream that is not open", vec![open(kind::DATA, 1, b"")], 1),
        ("padding alone", vec![begun(1), frame(kind::DATA, flag::PADDED, 1, b"\x05ab")], 1),
        ("a stream with an even number", vec![get(2)], 1),
        ("a stream out of order", vec![get(5), get(3)], 5),
        ("a number without an end", vec![frame(kind::HEADERS, 5, 1, &[0xff; 9])], 9),
        ("a field that is not in the table", vec![frame(kind::HEADERS, 5, 1, b"\xbe")], 9),
        ("a ping among fields", vec![open(kind::HEADERS, 1, b""), open(kind::PING, 0, &[0; 8])], 1),
        (
            "fields of two streams",
            vec![open(kind::HEADERS, 1, b""), open(kind::CONTINUATION, 3, b"")],
            1,
        ),
        ("fields without a beginning", vec![open(kind::CONTINUATION, 1, b"")], 1),
        (
            "fields without an end",
            vec![
                open(kind::HEADERS, 1, &[0; PAYLOAD_MAX]),
                open(kind::CONTINUATION, 1, &[0; PAYLOAD_MAX]),
            ],
            11,
        ),
        ("the end of a stream that is not open", vec![open(kind::RST_STREAM, 1, &[0; 4])], 1),
        ("an end that is cut short", vec![get(1), open(kind::RST_STREAM, 1, b"")], 6),
        ("settings of a stream", vec![open(kind::SETTINGS, 1, b"")], 1),
        ("settings that are cut short", vec![open(kind::SETTINGS, 0, b"\0\x03\0")], 6),
        ("settings in answer to settings", vec![frame(kind::SETTINGS, flag::ACK, 0, &[0; 6])], 6),
        ("streams with windows that are too large", vec![window(1 << 31)], 3),
        ("a window that does not change", vec![open(kind::WINDOW_UPDATE, 0, &[0; 4])], 1),
        ("a window that grows too large", vec![open(kind::WINDOW_UPDATE, 0, &number(u32::MAX))], 3),
        ("a ping that is cut short", vec![open(kind::PING, 0, b"")], 6),
        ("a promise", vec![frame(kind::PUSH_PROMISE, flag::END_HEADERS, 1, &[0; 4])], 1),
    ] {
        let mut client = Client::connect(LIMITS, never).await;
        client.say(&said.concat()).await;
        let (_, end) = client.until(kind::GOAWAY).await;
        assert_eq!(end[4..8], number(code), "{what}");
        assert!(end.len() > 8, "{what}: the frame has a text, too");
        assert!(client.hear().await.is_none(), "{what}: the connection ends");
        assert!(client.server.task.await.expect("it does not panic").is_ok());
    }
}

#[tokio::test]
async fn stream_errors_reset_only_their_stream() {
    let with = |field| [GET, &[field]].concat();
    let window = |more| frame(kind::WINDOW_UPDATE, 0, 1, &number(more));
    let limits = Limits { stream_window_bytes: 20_000, ..LIMITS };
    for (what, said, code) in [
        ("no method", request(1, &GET[1..], flag::END_STREAM), 1),
        ("no body of the length", request(1, &with(("content-length", "1")), flag::END_STREAM), 1),
        (
            "a longer body",
            [request(1, &with(("content-length", "1")), 0), frame(kind::DATA, 0, 1, b"ab")]
                .concat(),
            1,
        ),
        (
            "more than the window",
            [request(1, GET, 0), frame(kind::DATA, 0, 1, &[0; 15_000]).repeat(2)].concat(),
            3,
        ),
        ("data behind the end", [get(1), frame(kind::DATA, 0, 1, b"x")].concat(), 5),
        ("a head in the middle", request(1, GET, 0).repeat(2), 1),
        ("a window that does not change", [get(1), window(0)].concat(), 1),
        ("a window that grows too large", [get(1), window(u32::MAX)].concat(), 3),
        ("a rank that is cut short", [get(1), frame(kind::PRIORITY, 0, 1, b"")].concat(), 6),
    ] {
        let mut client = Client::connect(limits, never).await;
        client.say(&said).await;
        let (header, reset) = client.until(kind::RST_STREAM).await;
        assert_eq!((header.stream, &reset[..]), (1, &number(code)[..]), "{what}");
        client.say(&frame(kind::PING, 0, 0, b"go on...")).await;
        assert_eq!(client.until(kind::PING).await.1, b"go on...", "{what}");
    }
}

#[tokio::test]
async fn streams_beyond_the_limit_are_refused() {
    let mut client = Client::connect(Limits { streams_max: 2, ..LIMITS }, never).await;
    client.say(&[get(1), get(3), get(5)].concat()).await;
    let (header, refused) = client.until(kind::RST_STREAM).await;
    assert_eq!((header.stream, &refused[..]), (5, &number(7)[..]));
}

#[tokio::test]
async fn a_head_that_is_too_large_is_refused_by_name() {
    let long = "x".repeat(LIMITS.head_bytes_max as usize);
    let mut client = Client::connect(LIMITS, never).await;
    client.say(&request(1, &[GET, &[("a", &long)]].concat(), flag::END_STREAM)).await;
    let (header, block) = client.until(kind::HEADERS).await;
    assert!(header.has(flag::END_STREAM));
    assert!(block.ends_with(b"431"), "{block:?}");
}

/// Rapid reset (CVE-2023-44487).
#[tokio::test]
async fn requests_that_are_given_up_at_once_cost_only_their_frames() {
    let begun = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&begun);
    let mut client = Client::connect(LIMITS, move |head, body| {
        counted.fetch_add(1, Ordering::SeqCst);
        never(head, body)
    })
    .await;
    let cancel = |stream| frame(kind::RST_STREAM, 0, stream, &number(8));
    let mut stream = 1;
    for round in 0..100 {
        let streams: Vec<u32> = (0..50).map(|at| stream + 2 * at).collect();
        stream += 100;
        let said: Vec<u8> = streams.iter().flat_map(|stream| get(*stream)).collect();
        let ends: Vec<u8> = streams.iter().flat_map(|stream| cancel(*stream)).collect();
        client.say(&said).await;
        if round % 2 == 0 {
            client.say(&frame(kind::PING, 0, 0, b"all came")).await;
            client.until(kind::PING).await;
        }
        client.say(&ends).await;
    }
    client.say(&frame(kind::PING, 0, 0, b"all left")).await;
    client.until(kind::PING).await;
    assert!(begun.load(Ordering::SeqCst) >= 50 * 50);
}

#[tokio::test]
async fn unknown_frames_and_priorities_are_ignored() {
    let mut client = Client::connect(LIMITS, |_, _| async { answer("well") }).await;
    let strange = [frame(99, 0xff, 7, b"?"), frame(kind::PRIORITY, 0, 9, &[0; 5])];
    client.say(&strange.concat()).await;
    let ranked =
        frame(kind::HEADERS, flag::PRIORITY | flag::PADDED, 1, b"\x01\0\0\0\x03\x07\x82\0");
    let rest = frame(kind::CONTINUATION, flag::END_HEADERS, 1, b"\x86\x84");
    client.say(&[ranked, rest, frame(kind::DATA, flag::END_STREAM, 1, b"")].concat()).await;
    assert_eq!(client.until(kind::DATA).await.1, b"well");
}

/// Invariant 1 of the server.
#[tokio::test]
async fn nothing_is_made_for_a_client_that_takes_nothing_until_it_does() {
    const ANSWER_BYTES: usize = 50_000;
    const CALLS: usize = 60;
    let made = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&made);
    let limits = Limits { unsent_bytes_max: 3 * ANSWER_BYTES, ..LIMITS };
    let mut client = Client::connect(limits, move |_, _| {
        counted.fetch_add(1, Ordering::SeqCst);
        async { answer(vec![1; ANSWER_BYTES]) }
    })
    .await;
    let mut hello = Vec::new();
    write_settings(&mut hello, &[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]);
    client.say(&[hello, frame(kind::WINDOW_UPDATE, 0, 0, &number(1 << 30))].concat()).await;
    for call in 0..CALLS {
        client.say(&get(1 + 2 * call as u32)).await;
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }
    let unread = made.load(Ordering::SeqCst);
    assert!(unread < CALLS / 2, "{unread} responses that the client does not read");
    assert_eq!(client.answered(CALLS).await, CALLS * ANSWER_BYTES);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_says_nothing_is_asked_and_then_given_up() {
    let mut client = Client::connect(LIMITS, never).await;
    client.say(&get(1)).await;
    for _ in 0..3 {
        let (_, asked) = client.until(kind::PING).await;
        client.say(&frame(kind::PING, flag::ACK, 0, &asked)).await;
    }
    client.until(kind::PING).await;
    assert!(client.hear().await.is_none());
    let error = client.server.task.await.expect("it does not panic").expect_err("it is silent");
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_only_asks_and_too_often_is_sent_away() {
    let mut client = Client::connect(LIMITS, |_, _| async { answer("") }).await;
    let interval = LIMITS.client_ping_interval_min;
    // Pings at the allowed rate, and more often while the client does other things.
    for (pause, said) in [(interval, vec![]), (interval / 5, get(1)), (interval / 5, get(3))] {
        client.say(&said).await;
        for _ in 0..if said.is_empty() { 20 } else { 2 } {
            tokio::time::sleep(pause).await;
            client.say(&frame(kind::PING, 0, 0, b"are you?")).await;
            assert_eq!(client.until(kind::PING).await.1, b"are you?");
        }
    }
    client.say(&frame(kind::PING, 0, 0, b"are you?")).await;
    let (_, end) = client.until(kind::GOAWAY).await;
    assert_eq!((&end[4..8], &end[8..]), (&number(11)[..], &b"too_many_pings"[..]));
    assert!(client.hear().await.is_none());
}

/// No body reopens its stream's window, but together they exceed the connection's.
#[tokio::test]
async fn bodies_that_come_together_do_not_wait_for_one_another() {
    const PARTS: usize = 28;
    const POST: &[(&str, &str)] = &[(":method", "POST"), (":scheme", "http"), (":path", "/")];
    let mut client = Client::connect(LIMITS, |_, body| async {
        let body = body.collect().await.expect("all of it comes").to_bytes();
        answer(body.len().to_string())
    })
    .await;
    let streams = [1, 3, 5];
    for stream in streams {
        client.say(&request(stream, POST, 0)).await;
    }
    let mut window = LIMITS.connection_window_bytes as usize;
    for part in 1..=PARTS {
        for stream in streams {
            while window < PAYLOAD_MAX {
                let (header, more) = client.until(kind::WINDOW_UPDATE).await;
                let more = frames::number(&more).expect("four bytes") as usize;
                window += if header.stream == 0 { more } else { 0 };
            }
            window -= PAYLOAD_MAX;
            let end = if part == PARTS { flag::END_STREAM } else { 0 };
            client.say(&frame(kind::DATA, end, stream, &[0; PAYLOAD_MAX])).await;
        }
    }
    for _ in streams {
        let (_, told) = client.until(kind::DATA).await;
        assert_eq!(told, (PARTS * PAYLOAD_MAX).to_string().as_bytes());
        let (end, _) = client.until(kind::DATA).await;
        assert!(end.has(flag::END_STREAM));
    }
}

#[tokio::test]
async fn a_window_that_is_opened_by_little_lets_one_answer_after_the_other_go_on() {
    const ANSWER_BYTES: usize = 40_000;
    let mut client = Client::connect(LIMITS, |_, _| async { answer(vec![1; ANSWER_BYTES]) }).await;
    let streams = [1, 3, 5];
    for stream in streams {
        client.say(&get(stream)).await;
    }
    let (mut bytes, mut window, mut ended) = (0, frames::WINDOW_DEFAULT as usize, 0);
    while ended < streams.len() {
        if bytes == window {
            window += 1000;
            client.say(&frame(kind::WINDOW_UPDATE, 0, 0, &number(1000))).await;
        }
        let (header, payload) = client.until(kind::DATA).await;
        bytes += payload.len();
        ended += usize::from(header.has(flag::END_STREAM));
        assert!(bytes <= window, "{bytes} bytes came where {window} were allowed");
    }
    assert_eq!(bytes, streams.len() * ANSWER_BYTES);
}

#[tokio::test]
async fn no_more_is_made_for_a_client_whose_windows_are_shut_until_they_are_open() {
    const ANSWER_BYTES: usize = 64 << 10;
    const CALLS: usize = 1000;
    let made = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&made);
    let limits = Limits { streams_max: u32::MAX, ..LIMITS };
    let mut client = Client::connect(limits, move |_, _| {
        counted.fetch_add(1, Ordering::SeqCst);
        async { answer(vec![1; ANSWER_BYTES]) }
    })
    .await;
    let window = |bytes| {
        let mut settings = Vec::new();
        write_settings(&mut settings, &[(setting::INITIAL_WINDOW_SIZE, bytes)]);
        settings
    };
    let calls: Vec<u8> = (0..CALLS).flat_map(|call| get(1 + 2 * call as u32)).collect();
    client.say(&[window(0), calls, frame(kind::PING, 0, 0, b"all came")].concat()).await;
    client.until(kind::PING).await;
    let unread = made.load(Ordering::SeqCst);
    assert!(unread < CALLS / 2, "{unread} responses that the client does not read");
    let open = frame(kind::WINDOW_UPDATE, 0, 0, &number(1 << 30));
    client.say(&[window(1 << 20), open].concat()).await;
    assert_eq!(client.answered(CALLS).await, CALLS * ANSWER_BYTES);
}

#[tokio::test]
async fn a_client_that_changes_its_windows_again_and_again_is_sent_away() {
    let mut client = Client::connect(LIMITS, never).await;
    let mut said = get(1);
    for bytes in 0..100 {
        write_settings(&mut said, &[(setting::INITIAL_WINDOW_SIZE, bytes)]);
    }
    client.say(&said).await;
    let (_, end) = client.until(kind::GOAWAY).await;
    assert_eq!(end[4..8], number(11));
}

/// RFC 9113, section 10.5.
#[tokio::test(start_paused = true)]
async fn a_flood_of_frames_that_ask_for_nothing_ends_the_connection() {
    let limits = Limits { client_ping_interval_min: Duration::ZERO, ..LIMITS };
    let cancelled = |stream| [get(stream), frame(kind::RST_STREAM, 0, stream, &number(8))].concat();
    for (what, begin, flood) in [
        ("empty data", request(1, GET, 0), frame(kind::DATA, 0, 1, b"")),
        ("data byte by byte", request(1, GET, 0), frame(kind::DATA, 0, 1, b"x")),
        ("priorities", vec![], frame(kind::PRIORITY, 0, 1, &[0; 5])),
        ("settings", vec![], frame(kind::SETTINGS, 0, 0, &[])),
        ("pings", vec![], frame(kind::PING, 0, 0, &[0; 8])),
        ("windows", vec![], frame(kind::WINDOW_UPDATE, 0, 0, &number(1))),
        (
            "fields that go on",
            frame(kind::HEADERS, 0, 1, b""),
            frame(kind::CONTINUATION, 0, 1, b""),
        ),
        ("cancelled calls", vec![], vec![]),
        ("frames of no kind", vec![], frame(99, 0, 0, b"")),
    ] {
        let mut client = Client::connect(limits, never).await;
        client.say(&begin).await;
        let (reader, mut writer) = tokio::io::split(client.socket);
        let writing = tokio::spawn(async move {
            for part in 0..1000 {
                let part: Vec<u8> = match flood.is_empty() {
                    true => (0..100).flat_map(|at| cancelled(200 * part + 2 * at + 1)).collect(),
                    false => flood.repeat(100),
                };
                if writer.write_all(&part).await.is_err() {
                    return part.len();
                }
            }
            0
        });
        let mut reader = tokio::io::BufReader::new(reader);
        let mut said = Vec::new();
        reader.read_to_end(&mut said).await.expect("the server ends it");
        assert_ne!(
            writing.await.expect("it does not panic"),
            0,
            "{what}: it is not taken for ever"
        );
        let mut rest = &said[..];
        let end = loop {
            let header = FrameHeader::read(rest).expect("the server says why");
            let (payload, others) = rest[HEADER_BYTES..].split_at(header.length);
            if header.kind == kind::GOAWAY {
                break payload;
            }
            rest = others;
        };
        assert_eq!(end[4..8], number(11), "{what}");
    }
}

#[tokio::test]
async fn frames_that_go_with_answers_are_taken_for_ever() {
    let limits = Limits { client_ping_interval_min: Duration::ZERO, ..LIMITS };
    let mut client = Client::connect(limits, |_, _| async { answer("") }).await;
    let extra = [
        frame(kind::WINDOW_UPDATE, 0, 0, &number(1)),
        frame(kind::PING, 0, 0, &[0; 8]),
        frame(kind::PRIORITY, 0, 1, &[0; 5]),
    ];
    for call in 0..10_000 {
        client.say(&[get(2 * call + 1), extra.concat()].concat()).await;
        client.until(kind::PING).await;
    }
}

async fn collect(
    _: Arc<http::request::Parts>,
    mut body: Incoming,
) -> ServerResponse<http_body_util::Full<bytes::Bytes>> {
    match body.take(LARGE_BYTES).await {
        Ok(body) => answer(body.len().to_string()),
        Err(broken) => answer(broken.to_string()),
    }
}

const LARGE_BYTES: usize = 1 << 20;
const WINDOW_BYTES: usize = 65_535;

#[tokio::test]
async fn large_bodies_come_one_after_the_other_if_the_budget_is_small() {
    let limits = Limits { stream_window_bytes: WINDOW_BYTES as u32, ..LIMITS };
    let budget = Budget::new(LARGE_BYTES, LARGE_BYTES);
    let mut client = Client::connect_within(budget, limits, collect).await;
    let streams = [1, 3, 5];
    for stream in streams {
        client.say(&request(stream, GET, 0)).await;
    }
    for stream in streams {
        let more = loop {
            let (header, more) = client.until(kind::WINDOW_UPDATE).await;
            if header.stream != 0 {
                assert_eq!(header.stream, stream, "the others wait");
                break frames::number(&more).expect("four bytes") as usize;
            }
        };
        assert_eq!(WINDOW_BYTES + more, LARGE_BYTES, "it may come whole");
        let (parts, body) =
            (LARGE_BYTES / PAYLOAD_MAX, frame(kind::DATA, 0, stream, &[0; PAYLOAD_MAX]));
        for _ in 1..parts {
            client.say(&body).await;
        }
        client.say(&frame(kind::DATA, flag::END_STREAM, stream, &[0; PAYLOAD_MAX])).await;
        assert_eq!(client.until(kind::DATA).await.1, LARGE_BYTES.to_string().as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_never_end_are_bounded_together_and_their_client_is_sent_away() {
    const BUDGET_BYTES: usize = 4 << 20;
    let limits =
        Limits { streams_max: u32::MAX, stream_window_bytes: WINDOW_BYTES as u32, ..LIMITS };
    let budget = Budget::new(BUDGET_BYTES, BUDGET_BYTES);
    let client = Client::connect_within(budget.clone(), limits, collect).await;
    let (mut reader, mut writer) = tokio::io::split(client.socket);
    let writing = tokio::spawn(async move {
        let mut sent = 0;
        for stream in (1..).step_by(2) {
            let mut said = request(stream, GET, 0);
            for _ in 0..3 {
                said.extend(frame(kind::DATA, 0, stream, &[0; PAYLOAD_MAX]));
            }
            if writer.write_all(&said).await.is_err() {
                break;
            }
            sent += said.len();
        }
        sent
    });
    let mut said = Vec::new();
    let mut part = [0; 1 << 10];
    // Uses up the budget while the paused clock stands still.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let mut other = Client::connect_within(budget, limits, collect).await;
    other
        .say(&[request(1, GET, 0), frame(kind::DATA, flag::END_STREAM, 1, b"well")].concat())
        .await;
    assert_eq!(other.until(kind::DATA).await.1, b"4", "a small request is served");
    while let Ok(count @ 1..) = reader.read(&mut part).await {
        said.extend_from_slice(&part[..count]);
    }
    let sent = writing.await.expect("it does not panic");
    assert!(sent < 2 * BUDGET_BYTES, "{sent} bytes are taken");
    let end = said.windows(4).any(|word| word == number(11));
    assert!(end, "the client hears why");
}

#[tokio::test]
async fn a_connection_reads_on_after_a_burst_of_calls() {
    let limits = Limits { streams_max: u32::MAX, ..LIMITS };
    let mut client = Client::connect(limits, never).await;
    for calls in [1, 63, 64, 65, 128, 600] {
        let first = 1 + 2 * 1000 * calls;
        let calls: Vec<u8> = (0..calls).flat_map(|call| get(first + 2 * call)).collect();
        client.say(&calls).await;
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }
        client.say(&frame(kind::PING, 0, 0, b"and now?")).await;
        assert_eq!(client.until(kind::PING).await.1, b"and now?");
    }
}

/// Invariant 4 of the server.
#[tokio::test]
async fn a_burst_of_calls_leaves_others_their_turn() {
    const CALLS: usize = 4000;
    let begun = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&begun);
    let limits = Limits { streams_max: u32::MAX, ..LIMITS };
    let mut client = Client::connect(limits, move |_, _| {
        counted.fetch_add(1, Ordering::SeqCst);
        async { answer("") }
    })
    .await;
    let other = tokio::spawn(async move {
        let (mut before, mut most) = (0, 0);
        while before < CALLS {
            let now = begun.load(Ordering::SeqCst);
            most = most.max(now - before);
            before = now;
            tokio::task::yield_now().await;
        }
        most
    });
    let calls: Vec<u8> = (0..CALLS).flat_map(|call| get(1 + 2 * call as u32)).collect();
    client.say(&calls).await;
    let most = other.await.expect("it does not panic");
    // The connection may run twice in between.
    assert!(most <= 2 * 512, "{most} calls without a turn for others");
}

/// Invariant 4 of the server.
#[tokio::test]
async fn calls_that_take_long_leave_others_their_turn() {
    const CALLS: usize = 100;
    let (done, gate) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
    let (counted, opened) = (Arc::clone(&done), Arc::clone(&gate));
    let limits = Limits { streams_max: u32::MAX, ..LIMITS };
    let mut client = Client::connect(limits, move |_, _| {
        let (counted, gate) = (Arc::clone(&counted), Arc::clone(&gate));
        let work = move || {
            let began = std::time::Instant::now();
            while began.elapsed() < Duration::from_millis(1) {}
            counted.fetch_add(1, Ordering::SeqCst);
        };
        async move {
            work();
            gate.acquire().await.expect_err("the gate opens for all at once");
            work();
            answer("")
        }
    })
    .await;
    let other = tokio::spawn(async move {
        let (mut before, mut most) = (0, 0);
        while before < 2 * CALLS {
            if before == CALLS {
                opened.close();
            }
            let now = done.load(Ordering::SeqCst);
            most = most.max(now - before);
            before = now;
            tokio::task::yield_now().await;
        }
        most
    });
    let calls: Vec<u8> = (0..CALLS).flat_map(|call| get(1 + 2 * call as u32)).collect();
    client.say(&calls).await;
    let most = other.await.expect("it does not panic");
    // Two slices may pass, each starting one call and continuing another.
    assert!(most <= 4, "{most} calls without a turn for others");
}
