//! Encodes and validates headers (RFC 9113, section 8.3).

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version, header};

use crate::hpack::{
    Decoder, DecoderError, Field, Name, STATIC_ENTRIES, TABLE_BYTES, write_integer, write_string,
};

/// The most header blocks whose decoded form a connection caches.
const REMEMBERED_MAX: usize = 32;

/// The longest block that is cached. Each of its bytes is one field, and clients send about ten.
const REMEMBERED_BYTES: usize = 32;

/// The size of all cached header lists, which an idle connection keeps: enough for some methods
/// with a long token.
const REMEMBERED_FIELDS_BYTES: usize = 8 << 10;

/// Connection-specific fields are malformed (section 8.2.2).
const FOREIGN: [HeaderName; 5] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

#[derive(Clone, Debug)]
pub(crate) enum DecodedRequest {
    /// The headers, `content-length` and header list size.
    Request(Arc<Parts>, Option<u64>, usize),
    Malformed,
    TooLarge,
}

#[derive(Debug)]
pub(crate) struct RequestDecoder {
    decoder: Decoder,
    /// The largest header list, measured as in section 6.5.2.
    bytes_max: usize,
    /// A cache of blocks that consist of table references only. It is valid until the table
    /// changes.
    remembered: HashMap<Box<[u8]>, DecodedRequest>,
}

impl RequestDecoder {
    pub(crate) fn new(bytes_max: usize) -> RequestDecoder {
        RequestDecoder { decoder: Decoder::default(), bytes_max, remembered: HashMap::new() }
    }

    pub(crate) fn read(&mut self, block: &[u8]) -> Result<DecodedRequest, DecoderError> {
        // Indexed fields (RFC 7541, section 6.1) leave the table unchanged.
        let indexed = block.iter().all(|byte| (0x80..0xff).contains(byte));
        if !indexed {
            self.remembered.clear();
        } else if let Some(said) = self.remembered.get(block) {
            return Ok(said.clone());
        }
        let mut builder = RequestBuilder::default();
        let mut room = self.bytes_max;
        let mut fits = true;
        self.decoder.read(block, |field| {
            fits &= field.bytes() <= room;
            if fits {
                room -= field.bytes();
                builder.add(field);
            }
        })?;
        if !fits {
            return Ok(DecodedRequest::TooLarge);
        }
        let measured = self.bytes_max - room;
        let said = builder.finish(measured).unwrap_or(DecodedRequest::Malformed);
        let is_short = block.len() <= REMEMBERED_BYTES;
        if indexed && is_short && self.has_room_for(measured) {
            self.remembered.insert(block.into(), said.clone());
        }
        Ok(said)
    }

    fn has_room_for(&self, measured: usize) -> bool {
        let sizes = self.remembered.values().map(|said| match said {
            DecodedRequest::Request(_, _, measured) => *measured,
            DecodedRequest::Malformed | DecodedRequest::TooLarge => 0,
        });
        self.remembered.len() < REMEMBERED_MAX
            && measured + sizes.sum::<usize>() <= REMEMBERED_FIELDS_BYTES
    }

    /// Decodes a block that is not needed, such as trailers, to keep the table up to date.
    pub(crate) fn skip(&mut self, block: &[u8]) -> Result<(), DecoderError> {
        self.remembered.clear();
        self.decoder.read(block, |_| ())
    }
}

#[derive(Default)]
struct RequestBuilder {
    method: Option<HeaderValue>,
    scheme: Option<HeaderValue>,
    authority: Option<HeaderValue>,
    path: Option<HeaderValue>,
    headers: HeaderMap,
    malformed: bool,
}

impl RequestBuilder {
    fn add(&mut self, field: &Field) {
        let own = match &field.name {
            Name::Method => &mut self.method,
            Name::Scheme => &mut self.scheme,
            Name::Authority => &mut self.authority,
            Name::Path => &mut self.path,
            Name::Header(name) => {
                let foreign = FOREIGN.contains(name)
                    || (name == header::TE && field.value.as_bytes() != b"trailers");
                self.malformed |= foreign;
                self.headers.append(name.clone(), field.value.clone());
                return;
            }
            Name::Status | Name::Malformed => {
                self.malformed = true;
                return;
            }
        };
        // Pseudo-header fields come first, and each only once.
        self.malformed |= own.is_some() || !self.headers.is_empty();
        *own = Some(field.value.clone());
    }

    fn finish(mut self, measured: usize) -> Option<DecodedRequest> {
        let (method, path) = (self.method?, self.path?);
        let scheme = self.scheme?;
        if self.malformed {
            return None;
        }
        let path = PathAndQuery::from_maybe_shared(Bytes::copy_from_slice(path.as_bytes())).ok()?;
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = Some(path);
        if let Some(authority) = self.authority {
            // Some clients send a whole URL here.
            match Authority::try_from(authority.as_bytes()) {
                Ok(authority) => {
                    uri.scheme = Some(scheme.as_bytes().try_into().ok()?);
                    uri.authority = Some(authority);
                }
                Err(_) => {
                    self.headers.entry(header::HOST).or_insert(authority);
                }
            }
        }
        let length = match self.headers.get(header::CONTENT_LENGTH) {
            Some(length) => Some(length.to_str().ok()?.parse().ok()?),
            None => None,
        };
        let (mut parts, ()) = http::Request::new(()).into_parts();
        parts.method = Method::from_bytes(method.as_bytes()).ok()?;
        parts.uri = Uri::from_parts(uri).ok()?;
        parts.version = Version::HTTP_2;
        parts.headers = self.headers;
        Some(DecodedRequest::Request(Arc::new(parts), length, measured))
    }
}

/// The fields of every successful gRPC response. The client's table holds them after their first
/// use.
const COMMON: [(&str, &str); 3] =
    [("content-type", "application/grpc"), ("grpc-status", "0"), ("grpc-message", "")];

/// The encoding of `:status: 200`, from the static table.
const STATUS_OK: u8 = 0x88;
/// The static table's index for the name `:status`.
const STATUS: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct ResponseEncoder {
    /// The indexes of [`COMMON`] in the client's table.
    known: [Option<u8>; COMMON.len()],
    /// Whether the client's table is too small to use.
    without: bool,
    /// Whether the next block must acknowledge that.
    to_tell: bool,
}

impl ResponseEncoder {
    pub(crate) fn resize(&mut self, table_bytes: u32) {
        // The next block must acknowledge a smaller table (RFC 9113, section 4.3.1).
        let without = table_bytes < TABLE_BYTES as u32;
        if without && !self.without {
            self.known.fill(None);
            self.to_tell = true;
        }
        self.without |= without;
    }

    pub(crate) fn head(&mut self, status: StatusCode, headers: &HeaderMap, out: &mut Vec<u8>) {
        self.begin(out);
        if status == StatusCode::OK {
            out.push(STATUS_OK);
        } else {
            write_integer(0, 4, STATUS, out);
            write_string(status.as_str().as_bytes(), out);
        }
        self.fields(headers, out);
    }

    pub(crate) fn trailers(&mut self, headers: &HeaderMap, out: &mut Vec<u8>) {
        self.begin(out);
        self.fields(headers, out);
    }

    pub(crate) fn call_head(&mut self, out: &mut Vec<u8>) {
        self.begin(out);
        out.push(STATUS_OK);
        self.common(0, out);
    }

    pub(crate) fn call_end(&mut self, out: &mut Vec<u8>) {
        self.begin(out);
        self.common(1, out);
        self.common(2, out);
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.to_tell) {
            out.push(0x20); // resizes the table to 0 bytes (RFC 7541, section 6.3)
        }
    }

    fn fields(&mut self, headers: &HeaderMap, out: &mut Vec<u8>) {
        for (name, value) in headers {
            let own = (name.as_str().as_bytes(), value.as_bytes());
            let common =
                COMMON.iter().position(|(name, value)| own == (name.as_bytes(), value.as_bytes()));
            match common {
                Some(field) => self.common(field, out),
                None => literal(0x00, own.0, own.1, out),
            }
        }
    }

    fn common(&mut self, field: usize, out: &mut Vec<u8>) {
        match self.known[field] {
            Some(index) => out.push(0x80 | index),
            None => self.insert(field, out),
        }
    }

    #[cold]
    fn insert(&mut self, field: usize, out: &mut Vec<u8>) {
        let (name, value) = COMMON[field];
        if self.without {
            return literal(0x00, name.as_bytes(), value.as_bytes(), out);
        }
        literal(0x40, name.as_bytes(), value.as_bytes(), out);
        self.known.iter_mut().flatten().for_each(|index| *index += 1);
        self.known[field] = Some(STATIC_ENTRIES as u8 + 1);
    }
}

/// Encodes a literal field; `bits` says whether it is added to the table.
fn literal(bits: u8, name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.push(bits);
    write_string(name, out);
    write_string(value, out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_large_header_lists_are_cached() {
        let mut decoder = RequestDecoder::new(16 << 10);
        let first = [&b"\x83\x86\x44\x7f\xbd\x1d/"[..], &[b'a'; 3899]].concat();
        decoder.read(&first).expect("it is valid");
        for count in 0..20 {
            decoder
                .read(&[&b"\x83\x86\xbe"[..], &vec![0x90; count]].concat())
                .expect("it is valid");
        }
        assert_eq!(decoder.remembered.len(), 2);
    }

    fn block(fields: &[(&str, &str)]) -> Vec<u8> {
        let mut block = Vec::new();
        for (name, value) in fields {
            literal(0x00, name.as_bytes(), value.as_bytes(), &mut block);
        }
        block
    }

    const GET: [(&str, &str); 4] =
        [(":method", "GET"), (":scheme", "http"), (":path", "/a?b"), (":authority", "host:1")];

    fn read(fields: &[(&str, &str)]) -> DecodedRequest {
        RequestDecoder::new(1000).read(&block(fields)).expect("it is a block")
    }

    #[test]
    fn a_request_is_what_its_fields_say() {
        let DecodedRequest::Request(head, length, _) =
            read(&[&GET[..], &[("content-length", "7")]].concat())
        else {
            panic!("it is a request")
        };
        assert_eq!((head.uri.to_string().as_str(), length), ("http://host:1/a?b", Some(7)));
        assert_eq!((&head.method, head.version), (&Method::GET, Version::HTTP_2));
    }

    #[test]
    fn an_authority_that_is_none_is_the_host_that_is_asked() {
        let fields = [GET[0], GET[1], GET[2], (":authority", "http://host:1")];
        let DecodedRequest::Request(head, ..) = read(&fields) else { panic!("it is a request") };
        assert_eq!(
            (head.uri.path(), &head.headers["host"]),
            ("/a", &"http://host:1".parse().expect("it is a value"))
        );
    }

    /// RFC 9113, sections 8.2 and 8.3.
    #[test]
    fn malformed_requests_are_recognised() {
        for (fields, what) in [
            (&GET[1..], "no method"),
            (&GET[..2], "no path"),
            (&[GET[0], GET[2]], "no scheme"),
            (&[GET[0], GET[0], GET[1], GET[2]], "a method twice"),
            (&[("a", "b"), GET[0], GET[1], GET[2]], "a field with a colon behind another"),
            (&[GET[0], GET[1], GET[2], (":status", "200")], "a field of answers"),
            (&[GET[0], GET[1], GET[2], ("Name", "x")], "a name in capitals"),
            (&[GET[0], GET[1], GET[2], ("connection", "close")], "a field of HTTP/1.1"),
            (&[GET[0], GET[1], GET[2], ("te", "gzip")], "an encoding of HTTP/1.1"),
            (&[GET[0], GET[1], GET[2], ("content-length", "x")], "no number"),
            (&[GET[0], GET[1], (":path", "")], "an empty path"),
        ] {
            assert!(matches!(read(fields), DecodedRequest::Malformed), "{what}");
        }
        let long = "x".repeat(1000);
        assert!(matches!(read(&[GET[0], GET[1], GET[2], ("a", &long)]), DecodedRequest::TooLarge));
    }

    #[test]
    fn a_head_that_is_repeated_is_made_once_until_the_table_moves() {
        let mut decoder = RequestDecoder::new(1000);
        let mut first = vec![0x83, 0x86, 0x84, 0x40];
        write_string(b"a", &mut first);
        write_string(b"1", &mut first);
        let read = |decoder: &mut RequestDecoder, block: &[u8]| match decoder.read(block) {
            Ok(DecodedRequest::Request(head, ..)) => head,
            other => panic!("it is a request: {other:?}"),
        };
        read(&mut decoder, &first);
        let again = [0x83, 0x86, 0x84, 0xbe];
        let known = read(&mut decoder, &again);
        assert_eq!(known.headers["a"], "1");
        assert!(Arc::ptr_eq(&known, &read(&mut decoder, &again)));
        let mut other = vec![0x40];
        write_string(b"a", &mut other);
        write_string(b"2", &mut other);
        decoder.skip(&other).expect("it is a block");
        assert_eq!(read(&mut decoder, &again).headers["a"], "2");
    }

    #[test]
    fn answers_are_read_as_they_were_meant_with_a_table_and_without() {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-message", HeaderValue::from_static("no"));
        headers.insert("grpc-status", HeaderValue::from_static("0"));
        for table_bytes in [4096, 0] {
            let (mut encoder, mut decoder) = (ResponseEncoder::default(), Decoder::default());
            encoder.resize(table_bytes);
            let mut read = |write: &mut dyn FnMut(&mut Vec<u8>)| {
                let (mut block, mut fields) = (Vec::new(), Vec::new());
                write(&mut block);
                let read = decoder.read(&block, |field| fields.push(field.value.clone()));
                read.expect("it is a block");
                (fields, block.len())
            };
            for round in 0..3 {
                let (fields, bytes) = read(&mut |out| encoder.call_head(out));
                assert_eq!(fields, ["200", "application/grpc"]);
                assert!(round == 0 || table_bytes == 0 || bytes == 2);
                assert_eq!(read(&mut |out| encoder.call_end(out)).0, ["0", ""]);
                assert_eq!(read(&mut |out| encoder.trailers(&headers, out)).0, ["no", "0"]);
                let head = read(&mut |out| encoder.head(StatusCode::NOT_FOUND, &headers, out));
                assert_eq!(head.0, ["404", "no", "0"]);
            }
        }
    }
}
