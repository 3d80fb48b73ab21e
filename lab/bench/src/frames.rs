//! Writes raw HTTP/2 frames (RFC 9113), for hostile clients. A library would refuse to send theirs.

/// The client's connection preface (section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The longest payload that every peer must accept (section 4.2).
pub(crate) const PAYLOAD_MAX: usize = 16_384;
/// The largest flow-control window (section 6.9.1).
const WINDOW_MAX: u32 = (1 << 31) - 1;
/// The window with which a connection begins (section 6.9.2).
const WINDOW_DEFAULT: u32 = 65_535;
/// The identifier of the setting for the window of new streams (section 6.5.2).
const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
/// The flag of a HEADERS frame that no CONTINUATION follows (section 6.2).
const END_HEADERS: u8 = 0x4;

/// The frame types that hostile clients send (section 6).
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Data = 0,
    Headers = 1,
    RstStream = 3,
    Settings = 4,
    WindowUpdate = 8,
}

/// Appends a frame. A HEADERS frame must have all fields of its request. No frame ends its stream.
pub(crate) fn write(out: &mut Vec<u8>, kind: Kind, stream: u32, payload: &[u8]) {
    assert!(payload.len() <= PAYLOAD_MAX, "a frame is no longer than every peer accepts");
    let flags = if matches!(kind, Kind::Headers) { END_HEADERS } else { 0 };
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind as u8, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Appends the frames that give the connection and its streams the largest window.
pub(crate) fn write_largest_windows(out: &mut Vec<u8>) {
    let setting = [&SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &WINDOW_MAX.to_be_bytes()];
    write(out, Kind::Settings, 0, &setting.concat());
    write(out, Kind::WindowUpdate, 0, &(WINDOW_MAX - WINDOW_DEFAULT).to_be_bytes());
}

/// The header fields of a gRPC call, as literals without indexing (RFC 7541, section 6.2.2).
pub(crate) fn call_headers(path: &str) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        block.push(0);
        for text in [name, value] {
            assert!(text.len() < 127, "the length of a string fits into its first byte");
            block.push(text.len() as u8);
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}
