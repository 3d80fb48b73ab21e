//! Repairs the `:authority` of a request before `h2` sees it.
//!
//! Many gRPC clients send their endpoint as they were given it, such as `http://10.0.0.1:2379`
//! (etcd 3.4's) or the path of a Unix socket. That is no authority (RFC 3986, section 3.2), so `h2`
//! resets the stream, while etcd's server accepts it. gRPC has no use for the field, so an invalid
//! value is overwritten with a valid one.
//!
//! The new value has the same length, both on the wire and decoded. The frame thus keeps its
//! length, and the header tables of client and server evict the same entries (RFC 7541, section 4).

use std::cell::RefCell;

use http::uri::Authority;
use loona_hpack::huffman::HuffmanDecoder;

/// How much of a `HEADERS` frame is searched. The pseudo-header fields come first, and are short.
pub(super) const SEARCHED_BYTES: usize = 512;

/// The most fields that are searched: a request's four pseudo-header fields, and two changes of the
/// table's size.
const FIELDS_MAX: usize = 6;

/// The index of `:authority` in the static table (RFC 7541, appendix A).
const AUTHORITY_INDEX: usize = 1;

// Flags of a `HEADERS` frame that put bytes before its fields (RFC 9113, section 6.2).
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The Huffman code of `a`, and its length in bits (RFC 7541, appendix B).
const SHORT_CODE: (u8, usize) = (0b0_0011, 5);
/// The same for `X`.
const LONG_CODE: (u8, usize) = (0b1111_1100, 8);

thread_local! {
    /// Building its tables takes longer than a call.
    static DECODER: RefCell<HuffmanDecoder> = RefCell::new(HuffmanDecoder::new());
}

/// Repairs the requests of one connection.
#[derive(Default)]
pub(super) struct AuthorityRepair {
    /// The last valid value as it was on the wire. Most clients send it again and again.
    valid: Vec<u8>,
}

impl AuthorityRepair {
    /// Overwrites an invalid authority in `payload`, the beginning of a `HEADERS` frame. Whatever
    /// else is wrong with the frame is left to `h2`.
    pub(super) fn apply(&mut self, flags: u8, payload: &mut [u8]) {
        let at = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
        let Some(Literal { range, is_huffman }) = (Fields { block: payload, at }).authority()
        else {
            return;
        };
        let value = &mut payload[range];
        if *value == self.valid {
            return;
        }
        let decoded = match is_huffman {
            true => DECODER.with_borrow_mut(|decoder| decoder.decode(value).ok()),
            false => Some(value.to_vec()),
        };
        match decoded {
            Some(text) if Authority::try_from(&text[..]).is_ok() => self.valid = value.to_vec(),
            Some(text) if is_huffman => fill_with_codes(value, text.len()),
            Some(_) => value.fill(b'a'),
            None => {}
        }
    }
}

/// Fills `value` with the Huffman codes of `letters` letters, if they can be that long. Each long
/// code adds three bits, so some mixture ends within the last byte. Ones pad the rest.
fn fill_with_codes(value: &mut [u8], letters: usize) {
    let missing_bits = (8 * value.len()).saturating_sub(7 + SHORT_CODE.1 * letters);
    let long = missing_bits.div_ceil(LONG_CODE.1 - SHORT_CODE.1);
    if long > letters {
        return;
    }
    let codes = (0..letters).map(|at| if at < long { LONG_CODE } else { SHORT_CODE });
    let mut bits = codes.flat_map(|(code, length)| (0..length).rev().map(move |at| code >> at & 1));
    for byte in value {
        *byte = (0..8).fold(0, |byte, _| byte << 1 | bits.next().unwrap_or(1));
    }
}

/// Where a string is in a header block.
struct Literal {
    range: std::ops::Range<usize>,
    is_huffman: bool,
}

/// Walks over the fields of a header block (RFC 7541, section 6).
struct Fields<'a> {
    block: &'a [u8],
    at: usize,
}

impl Fields<'_> {
    /// The value of `:authority`, unless the block lacks it or refers to an earlier one.
    fn authority(mut self) -> Option<Literal> {
        for _ in 0..FIELDS_MAX {
            let name_index = match self.block.get(self.at)?.leading_zeros() {
                // An indexed field, and a change of the table's size.
                0 => self.integer(7).map(|_| None)?,
                2 => self.integer(5).map(|_| None)?,
                // A literal field that enters the table, and one that does not.
                1 => Some(self.integer(6)?),
                _ => Some(self.integer(4)?),
            };
            let is_authority = match name_index {
                None => continue,
                Some(0) => self.block[self.literal()?.range] == *b":authority",
                Some(index) => index == AUTHORITY_INDEX,
            };
            let value = self.literal()?;
            if is_authority {
                return Some(value);
            }
        }
        None
    }

    /// Reads an integer whose first byte has `prefix_bits` of it. Gives up on one that needs more
    /// than three bytes.
    fn integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.byte()?) & prefix_max;
        if value < prefix_max {
            return Some(value);
        }
        for shift in [0, 7] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn literal(&mut self) -> Option<Literal> {
        let is_huffman = self.block.get(self.at)? & 0x80 != 0;
        let length = self.integer(7)?;
        let range = self.at..self.at + length;
        self.at = range.end;
        (range.end <= self.block.len()).then_some(Literal { range, is_huffman })
    }

    fn byte(&mut self) -> Option<u8> {
        self.at += 1;
        self.block.get(self.at - 1).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The decoded fields of a block after its repair.
    fn repaired(mut block: Vec<u8>) -> Vec<String> {
        AuthorityRepair::default().apply(0, &mut block);
        let fields = loona_hpack::Decoder::new().decode(&block).unwrap().into_iter();
        fields.map(|(_, value)| String::from_utf8(value).unwrap()).collect()
    }

    #[test]
    fn an_invalid_authority_is_replaced_by_one_of_the_same_length() {
        let indexed_name = b"\x83\x44\x02/a\x41\x0ahttp://a:1\x86".to_vec();
        assert_eq!(repaired(indexed_name), ["POST", "/a", "aaaaaaaaaa", "http"]);
        assert_eq!(repaired(b"\x00\x0a:authority\x04/a/b".to_vec()), ["aaaa"]);
        // RFC 7541, appendix C.6.1: "https://www.example.com" in Huffman's code.
        let url = b"\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3";
        assert_eq!(repaired([b"\x41\x91", &url[..]].concat()), ["XXXXXaaaaaaaaaaaaaaaaaa"]);
    }

    #[test]
    fn a_valid_authority_is_kept() {
        // RFC 7541, appendix C.4.1.
        let block = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(repaired(block.to_vec()), ["GET", "http", "/", "www.example.com"]);
    }

    #[test]
    fn a_truncated_block_is_left_alone() {
        let block = b"\x83\x44\x7f\xff\x00\x41\x04/a/b";
        for length in 0..block.len() {
            for flags in [0, PADDED | PRIORITY] {
                let mut part = block[..length].to_vec();
                AuthorityRepair::default().apply(flags, &mut part);
                assert_eq!(part, block[..length]);
            }
        }
    }
}
