//! Limits of connections, and their effect.

use std::time::Duration;

use jangada_kv::{Command, Options, PutRequest, WriteHandle};
use jangada_listen::{Limits, Resource};
use jangada_store::Store;
use prost::Message;

use super::raw::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_BYTES_MAX, GOAWAY, HEADERS, PING,
    RST_STREAM, Raw, SETTINGS, WINDOW_UPDATE, frame, head, message,
};
use super::support::{Fake, Server};
use super::watch_support::{Watching, on};
use crate::Settings;
use crate::proto::etcdserverpb::range_request::SortTarget;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};

const MAX_CONCURRENT_STREAMS: u16 = 3;

const REFUSED_STREAM: u32 = 7;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

#[tokio::test]
async fn a_connection_has_no_more_streams_than_the_settings_allow() {
    let settings = Settings { max_concurrent_streams: 2, ..Settings::default() };
    let server = Server::with(settings).await;
    let mut raw = Raw::open(&server.address.to_string()).await;
    let told = raw.until(|frame| frame.kind == SETTINGS && frame.flags == 0).await;
    let payload = told.expect("the server says what it allows").payload;
    let streams =
        payload.chunks(6).find(|setting| setting[..2] == MAX_CONCURRENT_STREAMS.to_be_bytes());
    assert_eq!(streams.expect("it says how many")[2..], 2_u32.to_be_bytes());
    for stream in [1, 3, 5] {
        raw.send(&frame(HEADERS, END_HEADERS, stream, &head(WATCH, &[]))).await;
    }
    let refused = raw.until(|frame| frame.kind == RST_STREAM).await.expect("it goes on");
    assert_eq!((refused.stream, &refused.payload[..]), (5, &REFUSED_STREAM.to_be_bytes()[..]));
    Watching::open(&server).await.create(on("a")).await;
}

#[tokio::test]
async fn oversized_headers_are_not_buffered() {
    let server = Server::start().await;
    let mut raw = Raw::open(&server.address.to_string()).await;
    let token = vec![b'x'; 30 << 10];
    let fits = head(STATUS, &[("token", &token)]);
    let (first, rest) = fits.split_at(FRAME_BYTES_MAX);
    let mut call = frame(HEADERS, 0, 1, first);
    let parts: Vec<&[u8]> = rest.chunks(FRAME_BYTES_MAX).collect();
    for (at, part) in parts.iter().enumerate() {
        let flags = if at + 1 == parts.len() { END_HEADERS } else { 0 };
        call.extend(frame(CONTINUATION, flags, 1, part));
    }
    call.extend(frame(super::raw::DATA, super::raw::END_STREAM, 1, &message(0, &[])));
    raw.send(&call).await;
    let answered = raw.until(|frame| frame.kind == HEADERS && frame.stream == 1).await;
    assert!(answered.is_some(), "a long token is let through");

    let endless = vec![b'x'; FRAME_BYTES_MAX];
    raw.send(&frame(HEADERS, 0, 3, &head(STATUS, &[]))).await;
    let mut sent = 0;
    while raw.send(&frame(CONTINUATION, 0, 3, &endless)).await && sent < 64 << 20 {
        sent += endless.len();
    }
    assert!(sent < 64 << 20, "the server takes {sent} bytes of headers");
    server
        .kv()
        .await
        .put(crate::proto::etcdserverpb::PutRequest { key: "a".into(), ..Default::default() })
        .await
        .expect("others are served on");
}

#[tokio::test]
async fn a_message_that_does_not_arrive_is_refused() {
    let server = Server::start().await;
    let mut raw = Raw::open(&server.address.to_string()).await;
    for (stream, path) in [(1, STATUS), (3, WATCH)] {
        raw.send(&frame(HEADERS, END_HEADERS, stream, &head(path, &[]))).await;
        raw.send(&frame(DATA, 0, stream, &message(100, b"half"))).await;
    }
    raw.send(&frame(PING, 0, 0, b"all came")).await;
    raw.until(|frame| frame.kind == PING && frame.flags == ACK).await.expect("it serves");
    // From here on, the clock advances as soon as the server waits for it.
    tokio::time::pause();
    for _ in 0..2 {
        let end = raw.until(|frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0).await;
        let end = end.expect("the server goes on");
        assert!(end.has_field("grpc-status=14"), "{end:?}");
    }
}

#[tokio::test]
async fn a_list_from_the_disk_ends_if_its_client_stops_reading_for_minutes() {
    let folder = tempfile::tempdir().expect("it is created");
    let storage = jangada_kv::open_storage(&folder.path().join("db")).expect("it is created");
    let options = Options { value_cache_bytes: 0, ..Options::DEFAULT };
    let mut machine = WriteHandle::open(Some(storage), options).expect("it is new");
    let mut writer = machine.take_writer().expect("it has an engine");
    let server = Server::serving(Fake::of(machine), Settings::default(), |service| service).await;
    for at in 0..200 {
        let (key, value) = (format!("key {at}").into(), vec![7; 64 << 10].into());
        server.fake.apply(&Command::Put(PutRequest { key, value, ..PutRequest::default() }));
    }
    writer.flush().expect("the disk is well");
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let all = message(all.encoded_len() as u32, &all.encode_to_vec());
    for (minutes, is_ended) in [(1, false), (3, true)] {
        let mut raw = Raw::open(&server.address.to_string()).await;
        raw.call(1, "/etcdserverpb.KV/Range", &all).await;
        raw.until(|frame| frame.kind == DATA).await.expect("the list begins");
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(60 * minutes)).await;
        tokio::time::resume();
        for stream in [0, 1] {
            raw.send(&frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes())).await;
        }
        let end = raw.until(|frame| frame.kind == HEADERS).await.expect("it has trailers");
        assert_eq!(end.fields.iter().any(|field| field.contains("slowly")), is_ended, "{end:?}");
    }
}

#[tokio::test]
async fn a_list_of_short_values_needs_no_more_memory_for_being_long() {
    check_long_list(40_000, 400, "old", SortTarget::Key).await;
}

#[tokio::test]
async fn a_sorted_list_keeps_only_its_keys_in_memory() {
    check_long_list(20_000, 8, &"v".repeat(800), SortTarget::Mod).await;
}

/// Reads a list of about 17 MB from a server with 8 MiB for its clients.
async fn check_long_list(keys: usize, digits: usize, old: &str, sort_target: SortTarget) {
    let limits = Limits { memory_bytes: 8 << 20, ..Limits::least() };
    let mut limiter = None;
    let server = Server::of(Settings { limits, ..Settings::default() }, |service| {
        limiter = Some(service.client_limiter().clone());
        service
    })
    .await;
    let put = |at: usize, value: &str| {
        let (key, value) = (format!("key {at:0digits$}").into(), value.to_owned().into());
        server.fake.apply(&Command::Put(PutRequest { key, value, ..PutRequest::default() }));
    };
    (0..keys).for_each(|at| put(at, old));
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        sort_target: sort_target.into(),
        ..Default::default()
    };
    let mut raw = Raw::open(&server.address.to_string()).await;
    let request = message(all.encoded_len() as u32, &all.encode_to_vec());
    raw.call(1, "/etcdserverpb.KV/Range", &request).await;
    let mut received = raw.until(|frame| frame.kind == DATA).await.expect("it begins").payload;
    let usage = limiter.expect("it was set").usage();
    let held = usage.iter().find(|usage| usage.resource == Resource::Responses).unwrap().used;
    assert!(held < 8 << 20, "{held} bytes for a list of 17 MB");

    // The rest is read only now, and still at the list's revision.
    put(keys - 1, "new");
    let revision = server.fake.store().read().revision();
    server.fake.apply(&Command::Compact { revision, physical: false });
    for stream in [0, 1] {
        raw.send(&frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes())).await;
    }
    loop {
        let frame = raw.until(|frame| [DATA, HEADERS].contains(&frame.kind)).await.unwrap();
        if frame.kind == HEADERS {
            assert!(frame.has_field("grpc-status=0"), "{frame:?}");
            break;
        }
        received.extend(frame.payload);
    }
    assert_eq!(received[1..5], (received.len() as u32 - 5).to_be_bytes());
    let list = RangeResponse::decode(&received[5..]).expect("it is one message");
    assert_eq!((list.kvs.len(), list.count), (keys, keys as i64));
    assert!(
        list.kvs.is_sorted_by(|a, b| a.key < b.key) && list.kvs.iter().all(|kv| kv.value == old)
    );
}

#[tokio::test]
async fn a_client_that_does_not_answer_pings_is_disconnected() {
    let settings = Settings {
        keepalive_interval: Duration::from_millis(20),
        keepalive_timeout: Duration::from_millis(20),
        ..Settings::default()
    };
    let server = Server::with(settings).await;
    let mut raw = Raw::open(&server.address.to_string()).await;
    let ping = raw.until(|frame| frame.kind == PING).await;
    assert!(ping.is_some(), "a silent client is pinged");
    let ended = raw.until(|frame| frame.kind == GOAWAY).await;
    assert!(ended.is_none_or(|frame| frame.kind == GOAWAY));
    assert!(raw.until(|_| false).await.is_none(), "the connection is closed");
    let keepalive_timeout = Duration::from_secs(60);
    let keepalive_interval = Duration::from_millis(20);
    let server =
        Server::with(Settings { keepalive_interval, keepalive_timeout, ..Settings::default() })
            .await;
    let mut raw = Raw::open(&server.address.to_string()).await;
    for _ in 0..10 {
        let ping = raw.until(|frame| frame.kind == PING && frame.flags == 0).await;
        let ping = ping.expect("the connection stands");
        raw.send(&frame(PING, ACK, 0, &ping.payload)).await;
    }
}
