//! HTTP/2 frames (RFC 9113, sections 4 and 6).

/// The client's connection preface (section 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The length of a frame header.
pub const HEADER_BYTES: usize = 9;
/// The longest payload that a peer must accept, and the longest allowed here.
pub const PAYLOAD_MAX: usize = 16_384;
/// The largest window (section 6.9.1).
pub const WINDOW_MAX: u32 = (1 << 31) - 1;
/// The default initial window.
pub const WINDOW_DEFAULT: i64 = 65_535;
/// The highest stream ID.
pub const STREAM_MAX: u32 = (1 << 31) - 1;

/// Frame types.
#[allow(missing_docs, reason = "each is named as in the standard")]
pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

/// Frame flags.
#[allow(missing_docs, reason = "each is named as in the standard")]
pub mod flag {
    pub const ACK: u8 = 0x1;
    pub const END_STREAM: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// The settings (section 6.5.2).
#[allow(missing_docs, reason = "each is named as in the standard")]
pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// Error codes (section 7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "each is named as in the standard")]
#[repr(u32)]
pub enum ErrorCode {
    NoError = 0,
    ProtocolError = 1,
    InternalError = 2,
    FlowControlError = 3,
    StreamClosed = 5,
    FrameSizeError = 6,
    RefusedStream = 7,
    Cancel = 8,
    CompressionError = 9,
    EnhanceYourCalm = 11,
}

/// A frame's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// The payload's length.
    pub length: usize,
    /// See [`kind`].
    pub kind: u8,
    /// See [`flag`].
    pub flags: u8,
    /// The stream ID; 0 for the connection.
    pub stream: u32,
}

impl FrameHeader {
    /// Decodes a header; `None` if it is incomplete.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<FrameHeader> {
        let [a, b, c, kind, flags, s, t, u, v] = *bytes.first_chunk::<HEADER_BYTES>()?;
        Some(FrameHeader {
            length: u32::from_be_bytes([0, a, b, c]) as usize,
            kind,
            flags,
            stream: u32::from_be_bytes([s, t, u, v]) & STREAM_MAX,
        })
    }

    /// Whether the flag is set.
    #[must_use]
    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Strips padding and priority (sections 6.1 and 6.2); `None` if the payload is too short.
    #[must_use]
    pub fn content(self, payload: &[u8]) -> Option<&[u8]> {
        let mut content = payload;
        let mut padding = 0;
        if self.has(flag::PADDED) {
            let (length, rest) = content.split_first()?;
            (padding, content) = (usize::from(*length), rest);
        }
        if self.kind == kind::HEADERS && self.has(flag::PRIORITY) {
            content = content.get(5..)?;
        }
        content.get(..content.len().checked_sub(padding)?)
    }
}

/// Appends a frame.
pub fn write(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    write_head(out, kind, flags, stream, payload.len());
    out.extend_from_slice(payload);
}

/// Appends a frame header.
///
/// # Panics
/// If `length` exceeds [`PAYLOAD_MAX`].
pub fn write_head(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, length: usize) {
    assert!(length <= PAYLOAD_MAX, "a frame is no longer than every peer takes");
    let [_, a, b, c] = (length as u32).to_be_bytes();
    let [s, t, u, v] = stream.to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags, s, t, u, v]);
}

/// Appends a SETTINGS frame.
pub fn write_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    write_head(out, kind::SETTINGS, 0, 0, settings.len() * 6);
    for (setting, value) in settings {
        out.extend_from_slice(&setting.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Parses a `SETTINGS` payload.
pub fn settings(payload: &[u8]) -> impl Iterator<Item = (u16, u32)> + '_ {
    let (settings, _) = payload.as_chunks::<6>();
    settings.iter().map(|[a, b, s, t, u, v]| {
        (u16::from_be_bytes([*a, *b]), u32::from_be_bytes([*s, *t, *u, *v]))
    })
}

/// The leading big-endian number.
#[must_use]
pub fn number(payload: &[u8]) -> Option<u32> {
    payload.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_values_are_read_back() {
        let mut out = Vec::new();
        write(&mut out, kind::DATA, flag::END_STREAM, 7, b"abc");
        let header = FrameHeader::read(&out).expect("all of it is there");
        assert_eq!(header, FrameHeader { length: 3, kind: kind::DATA, flags: 1, stream: 7 });
        assert_eq!(header.content(&out[HEADER_BYTES..]), Some(&b"abc"[..]));
        assert_eq!(FrameHeader::read(&out[..HEADER_BYTES - 1]), None);
        out.clear();
        write_settings(&mut out, &[(3, 100), (4, 1 << 20)]);
        let read: Vec<_> = settings(&out[HEADER_BYTES..]).collect();
        assert_eq!(read, [(3, 100), (4, 1 << 20)]);
    }

    #[test]
    fn padding_and_priority_are_no_content() {
        let header = |kind, flags| FrameHeader { length: 0, kind, flags, stream: 1 };
        let padded = header(kind::DATA, flag::PADDED);
        assert_eq!(padded.content(b"\x02abc\0\0"), Some(&b"abc"[..]));
        assert_eq!(padded.content(b"\x09abc"), None, "more padding than there is");
        assert_eq!(padded.content(b""), None);
        let both = header(kind::HEADERS, flag::PADDED | flag::PRIORITY);
        assert_eq!(both.content(b"\x01\0\0\0\0\0ab\0"), Some(&b"ab"[..]));
    }
}
