//! HTTP/2 frame by frame, to send what no library sends.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The first bytes of every HTTP/2 client (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const ACK: u8 = 1;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// The largest frame that a peer accepts, unless it has announced another limit.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 10;

/// The time after which a server that neither reads, responds nor closes fails the test.
const HANG: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
    /// The decoded fields of a `HEADERS` frame, each as `name=value`.
    pub(crate) fields: Vec<String>,
}

impl Frame {
    pub(crate) fn has_field(&self, field: &str) -> bool {
        self.fields.iter().any(|own| own == field)
    }
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame is small").to_be_bytes();
    let mut bytes = length[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// A header field that is neither indexed nor compressed (RFC 7541, section 6.2.2).
fn header(block: &mut Vec<u8>, name: &str, value: &[u8]) {
    block.push(0);
    for text in [name.as_bytes(), value] {
        // An integer with a prefix of seven bits.
        if text.len() < 127 {
            block.push(text.len() as u8);
        } else {
            block.push(127);
            let mut rest = text.len() - 127;
            while rest >= 128 {
                block.push((rest % 128) as u8 | 128);
                rest /= 128;
            }
            block.push(rest as u8);
        }
        block.extend(text);
    }
}

pub(crate) fn head(path: &str, more: &[(&str, &[u8])]) -> Vec<u8> {
    let mut block = Vec::new();
    let usual = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    for (name, value) in usual {
        header(&mut block, name, value.as_bytes());
    }
    for (name, value) in more {
        header(&mut block, name, value);
    }
    block
}

/// The header block of a plain request, as the web page sends it.
pub(crate) fn head_of_get(path: &str) -> Vec<u8> {
    let mut block = Vec::new();
    let pseudo =
        [(":method", "GET"), (":scheme", "http"), (":path", path), (":authority", "localhost")];
    for (name, value) in pseudo.into_iter().chain([("jangada-page", "1")]) {
        header(&mut block, name, value.as_bytes());
    }
    block
}

/// The header block of a call through the JSON gateway.
pub(crate) fn head_of_json(path: &str) -> Vec<u8> {
    let mut block = Vec::new();
    let pseudo =
        [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")];
    pseudo.iter().for_each(|(name, value)| header(&mut block, name, value.as_bytes()));
    block
}

/// A gRPC message that claims to have this length.
pub(crate) fn message(claimed: u32, bytes: &[u8]) -> Vec<u8> {
    let mut message = vec![0];
    message.extend(claimed.to_be_bytes());
    message.extend(bytes);
    message
}

pub(crate) struct Raw {
    pub(crate) stream: TcpStream,
    decoder: loona_hpack::Decoder<'static>,
}

impl Raw {
    /// Connects and sends nothing yet. `address` is `host:port`.
    pub(crate) async fn connect(address: &str) -> Raw {
        Raw::over(TcpStream::connect(address).await.expect("the server accepts"))
    }

    pub(crate) fn over(stream: TcpStream) -> Raw {
        Raw { stream, decoder: loona_hpack::Decoder::new() }
    }

    /// Connects and announces HTTP/2, as every client does.
    pub(crate) async fn open(address: &str) -> Raw {
        let mut raw = Raw::connect(address).await;
        let begin = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, ACK, 0, &[])].concat();
        assert!(raw.send(&begin).await, "a server that has just accepted listens");
        raw
    }

    /// Opens the windows of the connection and of all streams, so that they hold nothing back.
    pub(crate) async fn open_windows(&mut self) {
        let window = (1_u32 << 30).to_be_bytes();
        // SETTINGS_INITIAL_WINDOW_SIZE.
        let setting = frame(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat());
        assert!(self.send(&[setting, frame(WINDOW_UPDATE, 0, 0, &window)].concat()).await);
    }

    /// Sends bytes, and returns whether the server still reads.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> bool {
        let sent = tokio::time::timeout(HANG, self.stream.write_all(bytes)).await;
        sent.expect("the server reads or closes").is_ok()
    }

    pub(crate) async fn call(&mut self, stream: u32, path: &str, message: &[u8]) -> bool {
        let head = frame(HEADERS, END_HEADERS, stream, &head(path, &[]));
        let data = frame(DATA, END_STREAM, stream, message);
        self.send(&[head, data].concat()).await
    }

    /// The next frame; `None` when the server has closed the connection.
    pub(crate) async fn next(&mut self) -> Option<Frame> {
        let read = async {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head).await.ok()?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let mut payload = vec![0; length];
            self.stream.read_exact(&mut payload).await.ok()?;
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            let block = if head[3] == HEADERS { &payload[..] } else { &[] };
            let fields = self.decoder.decode(block).expect("the block is valid").into_iter();
            let fields = fields.map(|(name, value)| String::from_utf8([name, value].join(&b'=')));
            let fields = fields.collect::<Result<_, _>>().expect("fields are ASCII");
            Some(Frame { kind: head[3], flags: head[4], stream, payload, fields })
        };
        tokio::time::timeout(HANG, read).await.expect("the server says something or closes")
    }

    pub(crate) async fn until(&mut self, found: impl Fn(&Frame) -> bool) -> Option<Frame> {
        loop {
            let frame = self.next().await?;
            if found(&frame) {
                return Some(frame);
            }
        }
    }
}
