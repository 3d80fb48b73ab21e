//! Header compression (HPACK, RFC 7541), with a cache of decoded responses.

use std::collections::HashMap;

use http::{HeaderMap, HeaderValue};
use jangada_http2::hpack::{
    Decoder, ENTRY_BYTES, Name, STATIC_ENTRIES, TABLE_BYTES, write_integer, write_string,
};
use tonic::Status;

const REMEMBERED_MAX: usize = 64;

pub(super) struct Requests {
    /// Static table index of the name (or 0), name and value.
    common: Vec<(usize, &'static str, Vec<u8>)>,
    /// The server's dynamic table, oldest first.
    table: Vec<(&'static str, Vec<u8>)>,
    table_bytes: usize,
    table_max: usize,
    /// Whether the server knows the size of the table.
    announced: bool,
    blocks: HashMap<&'static str, Vec<u8>>,
}

impl Requests {
    pub(super) fn new(secured: bool, authority: &str, token: Option<&HeaderValue>) -> Requests {
        let scheme = if secured { &b"https"[..] } else { b"http" };
        let mut common = vec![
            (3, ":method", b"POST".to_vec()),
            (if secured { 7 } else { 6 }, ":scheme", scheme.to_vec()),
            (1, ":authority", authority.as_bytes().to_vec()),
            (31, "content-type", b"application/grpc".to_vec()),
            (0, "te", b"trailers".to_vec()),
        ];
        if let Some(token) = token {
            common.push((0, "token", token.as_bytes().to_vec()));
        }
        Requests {
            common,
            table: Vec::new(),
            table_bytes: 0,
            table_max: TABLE_BYTES,
            announced: true,
            blocks: HashMap::new(),
        }
    }

    /// Disables the table if the server's is unusually small. Must precede the first request.
    pub(super) fn shrink(&mut self, table_max: u32) {
        if (table_max as usize) < TABLE_BYTES {
            (self.table_max, self.announced) = (0, false);
        }
    }

    pub(super) fn write(&mut self, path: &'static str, out: &mut Vec<u8>) {
        if let Some(block) = self.blocks.get(path) {
            return out.extend_from_slice(block);
        }
        if !self.announced {
            // Sets the table size to zero (section 6.3).
            out.push(0x20);
            self.announced = true;
        }
        let (begin, entries) = (out.len(), self.table.len());
        // Pseudo-headers come first (RFC 9113, section 8.3).
        self.field(4, ":path", path.as_bytes(), out);
        for (index, name, value) in self.common.clone() {
            self.field(index, name, &value, out);
        }
        if self.table.len() == entries {
            self.blocks.insert(path, out[begin..].to_vec());
        } else {
            // The indexes of the earlier fields have changed.
            self.blocks.clear();
        }
    }

    fn field(&mut self, index: usize, name: &'static str, value: &[u8], out: &mut Vec<u8>) {
        if matches!(name, ":method" | ":scheme") {
            return write_integer(0x80, 7, index, out);
        }
        let known = self.table.iter().rposition(|(n, v)| *n == name && v == value);
        if let Some(position) = known {
            return write_integer(0x80, 7, STATIC_ENTRIES + self.table.len() - position, out);
        }
        let bytes = name.len() + value.len() + ENTRY_BYTES;
        if self.table_bytes + bytes <= self.table_max {
            write_integer(0x40, 6, index, out);
            self.table.push((name, value.to_vec()));
            self.table_bytes += bytes;
        } else {
            write_integer(0x00, 4, index, out);
        }
        if index == 0 {
            write_string(name.as_bytes(), out);
        }
        write_string(value, out);
    }
}

#[derive(Clone, Debug)]
pub(super) enum Said {
    Nothing,
    Status(Status),
}

pub(super) struct Answers {
    decoder: Decoder,
    /// Fully indexed blocks, valid until the table changes.
    remembered: HashMap<Vec<u8>, Said>,
}

impl Answers {
    pub(super) fn new() -> Answers {
        Answers { decoder: Decoder::default(), remembered: HashMap::new() }
    }

    pub(super) fn read(&mut self, block: &[u8]) -> Option<Said> {
        // Indexed fields (section 6.1) leave the table unchanged.
        let indexed = block.iter().all(|byte| (0x80..0xff).contains(byte));
        if indexed {
            if let Some(said) = self.remembered.get(block) {
                return Some(said.clone());
            }
        } else {
            self.remembered.clear();
        }
        let mut fields = HeaderMap::new();
        let mut http_status = None;
        let read = self.decoder.read(block, |field| match &field.name {
            Name::Status => http_status = Some(field.value.clone()),
            Name::Header(name) => {
                fields.append(name.clone(), field.value.clone());
            }
            _ => {}
        });
        read.ok()?;
        let said = match Status::from_header_map(&fields) {
            Some(status) => Said::Status(status),
            None => match http_status {
                Some(other) if other != "200" => {
                    let other = String::from_utf8_lossy(other.as_bytes()).into_owned();
                    Said::Status(Status::unknown(format!("the answer has HTTP status {other}")))
                }
                _ => Said::Nothing,
            },
        };
        if indexed && self.remembered.len() < REMEMBERED_MAX {
            self.remembered.insert(block.to_vec(), said.clone());
        }
        Some(said)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(decoder: &mut loona_hpack::Decoder<'_>, block: &[u8]) -> Vec<(String, String)> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let fields = decoder.decode(block).expect("it is a block");
        fields.into_iter().map(|(name, value)| (text(&name), text(&value))).collect()
    }

    fn expected(path: &str) -> Vec<(String, String)> {
        let fields = [
            (":path", path),
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "host:2379"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("token", "secret.1"),
        ];
        fields.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }

    #[test]
    fn requests_are_what_was_meant_and_soon_cost_a_byte_a_field() {
        let token = HeaderValue::from_static("secret.1");
        let mut requests = Requests::new(false, "host:2379", Some(&token));
        let mut decoder = loona_hpack::Decoder::new();
        for (path, bytes) in
            [("/a", None), ("/a", Some(7)), ("/b", None), ("/a", Some(7)), ("/b", Some(7))]
        {
            let mut block = Vec::new();
            requests.write(path, &mut block);
            assert_eq!(decoded(&mut decoder, &block), expected(path));
            assert!(bytes.is_none_or(|bytes| block.len() == bytes), "{path}: {block:?}");
        }
    }

    #[test]
    fn headers_are_sent_in_full_to_a_server_without_a_dynamic_table() {
        let token = HeaderValue::from_static("secret.1");
        let mut requests = Requests::new(false, "host:2379", Some(&token));
        requests.shrink(0);
        let mut decoder = loona_hpack::Decoder::new();
        decoder.set_max_allowed_table_size(0);
        for _ in 0..3 {
            let mut block = Vec::new();
            requests.write("/a", &mut block);
            assert_eq!(decoded(&mut decoder, &block), expected("/a"));
        }
    }

    #[test]
    fn an_answer_is_remembered_until_the_table_moves() {
        let mut server = loona_hpack::Encoder::new();
        let mut answers = Answers::new();
        let mut ask = |code: &[u8]| {
            let block = server.encode([(&b"grpc-status"[..], code)]);
            let said = answers.read(&block);
            let Some(Said::Status(status)) = said else { panic!("it says how the call ended") };
            status.code() as i32
        };
        assert_eq!(ask(b"0"), 0);
        assert_eq!(ask(b"0"), 0);
        assert_eq!(ask(b"5"), 5);
        let mut answers = Answers::new();
        let block = loona_hpack::Encoder::new().encode([(&b":status"[..], &b"503"[..])]);
        assert!(matches!(answers.read(&block), Some(Said::Status(_))));
        let block = loona_hpack::Encoder::new().encode([(&b":status"[..], &b"200"[..])]);
        assert!(matches!(answers.read(&block), Some(Said::Nothing)));
        assert!(answers.read(&[0xff, 0xff, 0xff, 0xff, 0xff]).is_none());
    }
}
