//! Converts messages between protocol versions.
//!
//! Version 2 differs from version 1 only by further messages. To test the conversion, the
//! feature `next-wire` adds an incompatible version: type numbers are 64 higher, and the bytes of
//! the group are reversed. It is used only if the [`Identity`](crate::handshake::Identity) supports
//! it.

use bytes::{Bytes, BytesMut};

use super::{DecodeError, EncodeError, HEADER_BYTES, decode, encode};
use crate::{PeerMessage, Route};

/// The oldest protocol version that this build supports.
pub const OLDEST_VERSION: u16 = 1;

/// The newest protocol version that this build supports.
pub const NEWEST_VERSION: u16 = 2;

/// The next version, for tests.
#[cfg(any(test, feature = "next-wire"))]
pub const NEXT_VERSION: u16 = NEWEST_VERSION + 1;

/// Encodes a complete message in `version`, which both sides must support.
///
/// # Errors
/// The message exceeds a limit or contradicts itself.
pub fn encode_as(version: u16, route: Route, message: &PeerMessage) -> Result<Bytes, EncodeError> {
    let encoded = encode(route, message)?;
    let mut bytes = BytesMut::from(&encoded.head[..]);
    put_in_version(version, &mut bytes);
    encoded.slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
    Ok(bytes.freeze())
}

/// Decodes one complete message of `version`.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_as(version: u16, bytes: Bytes) -> Result<(Route, PeerMessage), DecodeError> {
    let mut bytes = BytesMut::from(bytes);
    take_from_version(version, &mut bytes)?;
    decode(bytes.freeze())
}

/// Whether `version` has this kind of message. A peer would close the connection at any other.
pub(crate) fn has_message(version: u16, message: &PeerMessage) -> bool {
    match message {
        PeerMessage::BootCount(_)
        | PeerMessage::Comparison(_)
        | PeerMessage::Forward { term: Some(_), .. }
        | PeerMessage::ForwardRefused { term: Some(_), .. }
        | PeerMessage::Pulse { .. }
        | PeerMessage::SlowLeader { .. } => version >= 2,
        _ => true,
    }
}

/// Converts header and fixed part from the newest version to `version`.
pub(crate) fn put_in_version(version: u16, head: &mut [u8]) {
    #[cfg(any(test, feature = "next-wire"))]
    if version == NEXT_VERSION {
        next::turn(head);
    }
    assert!(head.len() >= HEADER_BYTES && version > 0, "a head of some version");
}

/// Converts a message from `version` to the newest version.
pub(crate) fn take_from_version(version: u16, message: &mut [u8]) -> Result<(), DecodeError> {
    #[cfg(any(test, feature = "next-wire"))]
    if version == NEXT_VERSION {
        return next::take(message);
    }
    assert!(version > 0 && message.len() >= HEADER_BYTES, "a message of some version");
    Ok(())
}

#[cfg(any(test, feature = "next-wire"))]
mod next {
    use super::super::CRC_OFFSET;
    use super::super::decode::head_crc;
    use super::{DecodeError, HEADER_BYTES};

    /// The difference between the type numbers.
    const KIND_BIT: u8 = 64;

    /// Converts from the newest version to the next one, or back.
    pub(super) fn turn(head: &mut [u8]) {
        head[4] ^= KIND_BIT;
        head[8..16].reverse();
        let crc = head_crc(head);
        head[CRC_OFFSET..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    pub(super) fn take(message: &mut [u8]) -> Result<(), DecodeError> {
        let Some(header) = message.first_chunk::<HEADER_BYTES>() else {
            return Err(DecodeError::Short);
        };
        let kind = header[4];
        let fixed = u32::from_le_bytes([header[24], header[25], header[26], header[27]]) as usize;
        let crc = [header[28], header[29], header[30], header[31]];
        let head = message.get_mut(..HEADER_BYTES + fixed).ok_or(DecodeError::Short)?;
        // The conversion computes a new checksum, so corruption must be detected before.
        if head_crc(head).to_le_bytes() != crc {
            return Err(DecodeError::Checksum);
        }
        if kind & KIND_BIT == 0 {
            return Err(DecodeError::Kind(kind));
        }
        turn(head);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use jangada_raft::{Heartbeat, Index, Message, NodeId, ReadRound, Term};

    use super::*;
    use crate::ConnectionClass;
    use crate::handshake::{Advertised, Identity, Known};
    use crate::session::{HandshakeOutcome, Incoming, Outgoing};
    use crate::wire::Frame;

    const GROUP: u64 = 0x0102;
    const ROUTE: Route = Route::root(GROUP);

    fn heartbeat() -> PeerMessage {
        let (term, commit, round) = (Term(3), Index(9), ReadRound(4));
        PeerMessage::Raft(Message::Heartbeat(Heartbeat { term, commit, round, recover_to: None }))
    }

    fn identity(member: u64, newest: u16) -> Identity {
        Identity {
            cluster: 1,
            member: NodeId(member),
            incarnation: member,
            boot_id: member,
            oldest: OLDEST_VERSION,
            newest,
            level: 1,
            boots: 0,
        }
    }

    /// The bytes of a message between members that support versions up to `dialer` and `acceptor`.
    /// Returns them with the negotiated version.
    fn spoken(dialer: u16, acceptor: u16) -> (u16, Vec<u8>) {
        let (one, two) = (identity(1, dialer), identity(2, acceptor));
        let mut outgoing = Outgoing::dial(
            one,
            NodeId(2),
            None,
            ConnectionClass::Control,
            GROUP,
            1 << 20,
            &Advertised::default(),
        );
        let mut incoming = Incoming::accept(two, GROUP);
        let hello = take(&mut outgoing);
        incoming.buffer().put_slice(&hello);
        let checked = incoming.check_hello(|_| Known::Member(None)).expect("it is a hello");
        let Some(HandshakeOutcome::Welcome { peer_identity, reply, .. }) = checked else {
            panic!("{checked:?}")
        };
        outgoing.receive(&reply).expect("it is a welcome");
        outgoing.push(&heartbeat()).expect("the connection is open");
        let bytes = take(&mut outgoing);
        incoming.buffer().put_slice(&bytes);
        let arrived = incoming.next_message().expect("it is a message").expect("it is whole");
        assert_eq!(arrived, Frame { route: ROUTE, bytes: bytes.len(), message: Ok(heartbeat()) });
        (peer_identity.version, bytes)
    }

    fn take(outgoing: &mut Outgoing) -> Vec<u8> {
        let mut slices = [std::io::IoSlice::new(&[]); 4];
        let filled = outgoing.queue().fill(&mut slices);
        let bytes: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).collect();
        outgoing.queue_mut().advance(bytes.len());
        bytes
    }

    #[test]
    fn messages_are_encoded_in_the_negotiated_version() {
        let (old, new) = (NEWEST_VERSION, NEXT_VERSION);
        let (version, plain) = spoken(old, old);
        assert_eq!(version, old);
        assert_eq!(spoken(old, new), (old, plain.clone()));
        assert_eq!(spoken(new, old), (old, plain.clone()));
        let (version, other) = spoken(new, new);
        assert_eq!((version, other.len()), (new, plain.len()));
        assert!(decode(other.clone().into()).is_err());
        assert!(decode_as(new, plain.into()).is_err());
        assert_eq!(decode_as(new, other.clone().into()), Ok((ROUTE, heartbeat())));
        assert_eq!(encode_as(new, ROUTE, &heartbeat()), Ok(other.into()));
    }

    #[test]
    fn a_peer_of_version_1_is_sent_no_boot_count() {
        for (version, is_sent) in [(1, false), (2, true)] {
            let mut queue = crate::session::SendQueue::new(1 << 20);
            queue.push(version, ROUTE, &PeerMessage::BootCount(7)).expect("there is room");
            assert_eq!(!queue.is_empty(), is_sent, "version {version}");
        }
    }

    #[test]
    fn corruption_is_detected_in_both_versions() {
        for version in [NEWEST_VERSION, NEXT_VERSION] {
            let bytes = encode_as(version, ROUTE, &heartbeat()).expect("the message is valid");
            for at in 0..bytes.len() {
                let mut corrupted = bytes.to_vec();
                corrupted[at] ^= 1;
                assert!(decode_as(version, corrupted.into()).is_err(), "{version} {at}");
            }
        }
    }
}
