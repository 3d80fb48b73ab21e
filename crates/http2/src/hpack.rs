//! Header compression (HPACK, RFC 7541).
//!
//! The table holds parsed types, so a repeated field costs only a reference.
//!
//! Invariants:
//! 1. The dynamic table never exceeds its maximum size.
//! 2. Malformed fields enter the table too, so that both sides agree.

use std::collections::VecDeque;
use std::sync::LazyLock;

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use crate::huffman;

/// The dynamic table's default size (section 4.2).
pub const TABLE_BYTES: usize = 4096;
/// A table entry's overhead (section 4.1).
pub const ENTRY_BYTES: usize = 32;
/// The static table's length (appendix A).
pub const STATIC_ENTRIES: usize = 61;

/// The name of a field.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "each is named as in RFC 9113, section 8.3")]
pub enum Name {
    Authority,
    Method,
    Path,
    Scheme,
    Status,
    /// A regular header field.
    Header(HeaderName),
    /// A name that HTTP does not allow.
    Malformed,
}

/// A header field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Field {
    /// Its name.
    pub name: Name,
    /// Its value.
    pub value: HeaderValue,
    bytes: usize,
}

impl Field {
    /// Its size in the table (section 4.1).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn new(name: Name, name_bytes: usize, value: Bytes) -> Field {
        let bytes = name_bytes + value.len() + ENTRY_BYTES;
        match HeaderValue::from_maybe_shared(value) {
            Ok(value) => Field { name, value, bytes },
            Err(_) => Field { name: Name::Malformed, value: HeaderValue::from_static(""), bytes },
        }
    }
}

impl Name {
    fn of(bytes: &[u8]) -> Name {
        match bytes {
            b":authority" => Name::Authority,
            b":method" => Name::Method,
            b":path" => Name::Path,
            b":scheme" => Name::Scheme,
            b":status" => Name::Status,
            // Uppercase names are malformed, too (RFC 9113, section 8.2.1).
            _ => HeaderName::from_lowercase(bytes).map_or(Name::Malformed, Name::Header),
        }
    }
}

static STATIC: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let field = |(name, value): &(&'static str, &'static str)| {
        Field::new(Name::of(name.as_bytes()), name.len(), Bytes::from_static(value.as_bytes()))
    };
    STATIC_TABLE.iter().map(field).collect()
});

const STATIC_TABLE: [(&str, &str); STATIC_ENTRIES] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// A malformed block. The connection must be closed (RFC 9113, section 4.3).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecoderError;

impl std::fmt::Display for DecoderError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the header block is not valid HPACK; close the connection")
    }
}

impl std::error::Error for DecoderError {}

/// Decodes the header blocks of one connection.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Newest entry first.
    table: VecDeque<Field>,
    bytes: usize,
    /// Bytes by which the encoder has shrunk the table.
    given_up: usize,
}

impl Decoder {
    /// Passes a block's fields to `take`, in order.
    ///
    /// # Errors
    /// See [`DecoderError`].
    pub fn read(&mut self, block: &[u8], mut take: impl FnMut(&Field)) -> Result<(), DecoderError> {
        let mut rest = block;
        let mut begun = false;
        while let Some(first) = rest.first() {
            match first {
                0x80.. => {
                    let index = integer(7, &mut rest)?;
                    take(self.entry(index)?);
                }
                0x40..0x80 => {
                    let field = self.literal(6, &mut rest)?;
                    take(&field);
                    self.add(field);
                }
                // Allowed only at a block's start (section 4.2).
                0x20..0x40 if begun => return Err(DecoderError),
                0x20..0x40 => {
                    let size = integer(5, &mut rest)?;
                    self.given_up = TABLE_BYTES.checked_sub(size).ok_or(DecoderError)?;
                    self.shrink();
                    continue;
                }
                _ => take(&self.literal(4, &mut rest)?),
            }
            begun = true;
        }
        Ok(())
    }

    fn entry(&self, index: usize) -> Result<&Field, DecoderError> {
        let place = index.checked_sub(1).ok_or(DecoderError)?;
        let entry = STATIC.get(place).or_else(|| self.table.get(place - STATIC_ENTRIES));
        entry.ok_or(DecoderError)
    }

    fn literal(&self, prefix: u32, rest: &mut &[u8]) -> Result<Field, DecoderError> {
        let (name, bytes) = match integer(prefix, rest)? {
            0 => {
                let name = string(rest)?;
                (Name::of(&name), name.len())
            }
            index => {
                let named = self.entry(index)?;
                (named.name.clone(), named.bytes - ENTRY_BYTES - named.value.len())
            }
        };
        Ok(Field::new(name, bytes, string(rest)?))
    }

    fn add(&mut self, field: Field) {
        self.bytes += field.bytes;
        self.table.push_front(field);
        self.shrink();
    }

    /// Evicts entries until the table fits (invariant 1).
    fn shrink(&mut self) {
        while TABLE_BYTES - self.given_up < self.bytes {
            let oldest = self.table.pop_back().expect("what takes space is there");
            self.bytes -= oldest.bytes;
        }
    }
}

/// Decodes an integer from the last `prefix` bits of a byte on (section 5.1).
fn integer(prefix: u32, rest: &mut &[u8]) -> Result<usize, DecoderError> {
    let most = (1 << prefix) - 1;
    let (first, mut bytes) = rest.split_first().ok_or(DecoderError)?;
    let mut value = usize::from(*first) & most;
    if value == most {
        // No valid value needs more than four further bytes.
        for place in 0.. {
            let (byte, others) = bytes.split_first().ok_or(DecoderError)?;
            bytes = others;
            value += usize::from(byte & 127) << (7 * place);
            if *byte < 128 {
                break;
            }
            if place == 3 {
                return Err(DecoderError);
            }
        }
    }
    *rest = bytes;
    Ok(value)
}

/// Decodes a string (section 5.2).
fn string(rest: &mut &[u8]) -> Result<Bytes, DecoderError> {
    let coded = rest.first().is_some_and(|first| *first >= 128);
    let length = integer(7, rest)?;
    let (string, others) = rest.split_at_checked(length).ok_or(DecoderError)?;
    *rest = others;
    if !coded {
        return Ok(Bytes::copy_from_slice(string));
    }
    // The shortest code has five bits.
    let mut decoded = Vec::with_capacity(length * 8 / 5);
    huffman::decode(string, &mut decoded).ok_or(DecoderError)?;
    Ok(decoded.into())
}

/// Appends a prefixed integer (section 5.1).
pub fn write_integer(bits: u8, prefix: u32, value: usize, out: &mut Vec<u8>) {
    let most = (1 << prefix) - 1;
    if value < most {
        return out.push(bits | value as u8);
    }
    out.push(bits | most as u8);
    let mut rest = value - most;
    while rest >= 128 {
        out.push(rest as u8 & 127 | 128);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Appends a string without Huffman coding (section 5.2).
pub fn write_string(value: &[u8], out: &mut Vec<u8>) {
    write_integer(0, 7, value.len(), out);
    out.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use loona_hpack::Encoder;

    use super::*;

    fn read(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<(Name, String)>, DecoderError> {
        let mut fields = Vec::new();
        let text = |value: &HeaderValue| value.to_str().expect("it is text").to_owned();
        decoder.read(block, |field| fields.push((field.name.clone(), text(&field.value))))?;
        Ok(fields)
    }

    fn header(name: &'static str) -> Name {
        Name::Header(HeaderName::from_static(name))
    }

    /// RFC 7541, appendix C.4.
    #[test]
    fn the_standards_examples_are_read() {
        let blocks: [&[u8]; 3] = [
            b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
            b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
            b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x89\x25\xa8\x49\xe9\x5b\xb8\xe8\
              \xb4\xbf",
        ];
        let mut decoder = Decoder::default();
        let mut found = Vec::new();
        for block in blocks {
            found.push(read(&mut decoder, block).expect("it is a block").split_off(3));
        }
        let authority = (Name::Authority, "www.example.com".to_owned());
        assert_eq!(found[0], std::slice::from_ref(&authority));
        assert_eq!(found[1], [authority.clone(), (header("cache-control"), "no-cache".into())]);
        assert_eq!(found[2], [authority, (header("custom-key"), "custom-value".into())]);
        assert_eq!(decoder.bytes, 164, "as the standard has it");
    }

    #[test]
    fn the_table_is_that_of_another_encoder_however_full_it_gets() {
        let (mut encoder, mut decoder) = (Encoder::new(), Decoder::default());
        for round in 0..400_usize {
            let value = "v".repeat(round * 7 % 900);
            let name = format!("name-{}", round % 23);
            let fields = [(&b":path"[..], &b"/a"[..]), (name.as_bytes(), value.as_bytes())];
            let block = encoder.encode(fields);
            let read = read(&mut decoder, &block).expect("it is a block");
            let name = HeaderName::from_bytes(name.as_bytes()).expect("it is a name");
            assert_eq!(read, [(Name::Path, "/a".to_owned()), (Name::Header(name), value)]);
            assert!(decoder.bytes <= TABLE_BYTES, "invariant 1");
        }
    }

    #[test]
    fn invalid_fields_keep_their_index_in_the_dynamic_table() {
        let mut decoder = Decoder::default();
        let mut block = Vec::new();
        for (name, value) in [("Capital", "x"), (":other", "y"), ("good", "a\nb"), ("good", "z")] {
            block.push(0x40);
            write_string(name.as_bytes(), &mut block);
            write_string(value.as_bytes(), &mut block);
        }
        let fields = read(&mut decoder, &block).expect("invariant 2");
        let names: Vec<Name> = fields.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, [Name::Malformed, Name::Malformed, Name::Malformed, header("good")]);
        assert_eq!(decoder.bytes, 4 * ENTRY_BYTES + 8 + 7 + 7 + 5);
        assert_eq!(read(&mut decoder, &[0xbe]).expect("it stands there")[0].1, "z");
    }

    #[test]
    fn malformed_header_blocks_are_rejected() {
        for (block, what) in [
            (&[0x80][..], "no place"),
            (&[0xbe], "an empty place"),
            (&[0xff, 0xff, 0xff, 0xff, 0xff, 0x01], "a number without end"),
            (&[0x40, 0x05, b'a'], "a string cut short"),
            (&[0x00], "no name"),
            (&[0x82, 0x20], "a size behind a field"),
            (&[0x3f, 0xff, 0xff, 0x03], "a table larger than allowed"),
        ] {
            assert_eq!(read(&mut Decoder::default(), block), Err(DecoderError), "{what}");
        }
        assert_eq!(
            read(&mut Decoder::default(), &[0x20, 0x3f, 0xe1, 0x1f, 0x82]).map(|f| f.len()),
            Ok(1)
        );
    }

    #[test]
    fn integers_are_those_of_the_standards_examples() {
        // RFC 7541, appendix C.1.
        for (bits, prefix, value, written) in [
            (0, 5, 10, &[0b01010][..]),
            (0, 5, 1337, &[0b11111, 0b1001_1010, 0b1010]),
            (0, 8, 42, &[42]),
        ] {
            let mut out = Vec::new();
            write_integer(bits, prefix, value, &mut out);
            assert_eq!(out, written);
            assert_eq!(integer(prefix, &mut &out[..]), Ok(value));
        }
    }
}
