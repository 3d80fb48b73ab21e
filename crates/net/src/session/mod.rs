//! One connection as a sans-I/O component, for the transport and the simulator. [`Outgoing`] is the
//! dialer's end, and [`Incoming`] the acceptor's.
//!
//! Invariants:
//! 1. Messages are sent in the order in which they were pushed. If the connection breaks, it loses
//!    all messages from some point on.
//! 2. No message is sent before the welcome arrives, and none is received before it is sent.
//! 3. The send queue never exceeds its limit, except for a single message that found it empty.

mod queue;

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use jangada_raft::NodeId;

use crate::handshake::{
    Advertised, Challenge, Claim, Hello, Identity, Known, MAGIC, PeerIdentity, PeerKey, PublicKey,
    RecordError, Refusal, Reply, check_hello, check_welcome,
};
use crate::wire::{self, DecodeError, EncodeError, Frame};
use crate::{ConnectionClass, PeerMessage, Route, join, visit};

pub use queue::SendQueue;

/// How much is read at a time, and the initial size of a receive buffer. One read can hold a
/// typical batch of entries, and idle connections do not use much memory.
pub const READ_BYTES: usize = 64 << 10;

/// A receive buffer with less free space is replaced. Entries keep the old one alive, so little of
/// it should be wasted, and reads should not become small.
const SPARE_BYTES_MIN: usize = READ_BYTES / 4;

/// Why a message was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// The welcome has not arrived yet.
    #[error("the connection is not open yet: wait for its welcome")]
    NotOpen,
    /// The send queue is full.
    #[error("the send queue is full: send again later")]
    Full,
    /// The message is invalid or too large.
    #[error("{0}")]
    Message(#[from] EncodeError),
}

/// The dialer's end of a connection.
#[derive(Debug)]
pub struct Outgoing {
    identity: Identity,
    hello: Hello,
    group: u64,
    queue: SendQueue,
    /// Bytes from the acceptor that do not make a complete record yet.
    received: BytesMut,
    peer_identity: Option<PeerIdentity>,
    reply: Option<Reply>,
    proof: Option<DialerProof>,
}

/// The dialer's state in the exchange of proofs.
#[derive(Debug)]
struct DialerProof {
    own: Arc<PeerKey>,
    /// The hello as it was sent.
    hello: Bytes,
    /// The dialled member's key, if it is known and required.
    wanted: Option<PublicKey>,
    /// The key that the acceptor has proven.
    proven: Option<PublicKey>,
}

impl DialerProof {
    /// Whether the acceptor has proven a key, which is the wanted one if there is one.
    fn is_complete(&self) -> bool {
        self.proven.is_some_and(|proven| self.wanted.is_none_or(|wanted| wanted == proven))
    }
}

impl Outgoing {
    /// A connection to `to`, with the hello queued. `incarnation` is the first known one of that
    /// member, if any. At most `queue_bytes_max` bytes of messages are queued. `own` are this
    /// member's addresses, for an acceptor that does not know it. `group` is the root group.
    #[must_use]
    pub fn dial(
        identity: Identity,
        to: NodeId,
        incarnation: Option<u64>,
        class: ConnectionClass,
        group: u64,
        queue_bytes_max: usize,
        own: &Advertised,
    ) -> Outgoing {
        let Advertised { addresses, replaces } = own.clone();
        let hello = Hello { addresses, replaces, ..identity.hello(to, incarnation, class) };
        let mut queue = SendQueue::new(queue_bytes_max);
        queue.push_bytes(&hello.encode());
        let received = BytesMut::new();
        Outgoing {
            identity,
            hello,
            group,
            queue,
            received,
            peer_identity: None,
            reply: None,
            proof: None,
        }
    }

    /// Makes this member prove `own`, and the acceptor prove a key: `wanted`, if that is
    /// given. Call this before anything is sent.
    #[must_use]
    pub fn proving(mut self, own: Arc<PeerKey>, wanted: Option<PublicKey>) -> Outgoing {
        self.hello.offer = Some(own.offer());
        let hello = self.hello.encode();
        self.queue.advance(self.queue.len());
        self.queue.push_bytes(&hello);
        self.proof = Some(DialerProof { own, hello, wanted, proven: None });
        self
    }

    /// Processes bytes from the acceptor. Returns the acceptor's identity once, when the welcome is
    /// complete. Before that, a proof may have been queued, which must be sent.
    ///
    /// # Errors
    /// The acceptor rejected or closed the connection, or sent invalid bytes. The connection is
    /// then unusable.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<PeerIdentity>, Refusal> {
        self.received.extend_from_slice(bytes);
        if let Some(proof) = self.proof.as_mut().filter(|proof| proof.proven.is_none())
            && Challenge::has_magic(&self.received)
        {
            let Some(challenge) = Challenge::decode(&mut self.received).map_err(Refusal::record)?
            else {
                return Ok(None);
            };
            if !challenge.is_proven(&proof.hello) {
                return Err(Refusal::unproven(self.hello.to, self.identity.member));
            }
            proof.proven = Some(challenge.key);
            self.queue.push_bytes(&proof.own.prove(&proof.hello, &challenge));
        }
        let Some(reply) = Reply::decode(&mut self.received).map_err(Refusal::record)? else {
            return Ok(None);
        };
        if self.peer_identity.is_some() {
            return Err(Refusal::from_reply(&reply));
        }
        let reply = self.reply.insert(reply);
        let proven = self.proof.as_ref().and_then(|proof| proof.proven);
        let is_trusted = self.proof.as_ref().is_none_or(DialerProof::is_complete);
        let unproven = || Refusal::unproven(self.hello.to, self.identity.member);
        let peer_identity = match check_welcome(&self.identity, &self.hello, reply) {
            Ok(peer_identity) if is_trusted => PeerIdentity { key: proven, ..peer_identity },
            Ok(_) => return Err(unproven()),
            // These rejections would end this member.
            Err(refusal) if refusal.code.is_final() && !is_trusted => return Err(unproven()),
            Err(refusal) => return Err(refusal),
        };
        self.peer_identity = Some(peer_identity);
        Ok(self.peer_identity)
    }

    /// The acceptor's identity, once the welcome has arrived.
    #[must_use]
    pub fn peer_identity(&self) -> Option<PeerIdentity> {
        self.peer_identity
    }

    /// The checksum of the listed addresses that this member's own ones replace
    /// ([`Advertised::replaces`]), as sent in the hello.
    #[must_use]
    pub fn replaces(&self) -> u32 {
        self.hello.replaces
    }

    /// The acceptor's reply to the hello.
    #[must_use]
    pub fn into_reply(self) -> Option<Reply> {
        self.reply
    }

    /// The key that the acceptor has proven.
    #[must_use]
    pub fn proven_key(&self) -> Option<PublicKey> {
        self.proof.as_ref().and_then(|proof| proof.proven)
    }

    /// Queues a message of the root group.
    ///
    /// # Errors
    /// The message was not queued.
    pub fn push(&mut self, message: &PeerMessage) -> Result<(), PushError> {
        self.push_routed(Route::root(self.group), message)
    }

    /// Queues a message of any group.
    ///
    /// # Errors
    /// The message was not queued.
    pub fn push_routed(&mut self, route: Route, message: &PeerMessage) -> Result<(), PushError> {
        let Some(peer_identity) = &self.peer_identity else {
            return Err(PushError::NotOpen);
        };
        self.queue.push(peer_identity.version, route, message)
    }

    /// The bytes that [`Outgoing::push_routed`] would queue, if it would queue any.
    pub(crate) fn encode(&self, route: Route, message: &PeerMessage) -> Option<Bytes> {
        let version = self.peer_identity.as_ref()?.version;
        let encoded = wire::encode_as(version, route, message).ok();
        encoded.filter(|_| wire::has_message(version, message))
    }

    /// The bytes that wait to be sent.
    #[must_use]
    pub fn queue(&self) -> &SendQueue {
        &self.queue
    }

    /// The bytes that wait to be sent. Call [`SendQueue::advance`] after sending some.
    pub fn queue_mut(&mut self) -> &mut SendQueue {
        &mut self.queue
    }
}

/// The acceptor's decision about a hello.
#[derive(Debug)]
pub enum HandshakeOutcome {
    /// The dialer can prove its identity. Send this, read on, and call `check_hello` again.
    Challenge {
        /// The bytes of the challenge.
        challenge: Bytes,
    },
    /// The dialer is accepted. Send the reply, then receive its messages.
    Welcome {
        /// The dialer's identity.
        peer_identity: PeerIdentity,
        /// The addresses that it advertises.
        advertised: Advertised,
        /// The bytes of the welcome.
        reply: Bytes,
    },
    /// The dialer is rejected. Send the reply and close.
    Refused {
        /// The member ID that it claims.
        from: NodeId,
        /// Why.
        refusal: Refusal,
        /// The bytes of the refusal.
        reply: Bytes,
        /// What the member must learn from the hello nevertheless.
        claim: Option<Claim>,
    },
    /// The dialer asks which member this is ([`Hello::is_probe_of`]). Send the reply and close.
    Probe {
        /// The bytes of the refusal that identifies this member.
        reply: Bytes,
    },
    /// A new server requests the member list. Send it and close.
    MemberListRequest {
        /// The addresses that it advertises.
        addresses: Vec<String>,
    },
    /// A server has begun a [visit]. Answer it, or close.
    Visit,
}

/// The acceptor's end of a connection.
#[derive(Debug)]
pub struct Incoming {
    identity: Identity,
    group: u64,
    buffer: BytesMut,
    peer_identity: Option<PeerIdentity>,
    key: Option<Arc<PeerKey>>,
    /// The hello whose proof is still missing, its bytes, and the challenge.
    unproven: Option<(Hello, Bytes, Challenge)>,
}

impl Incoming {
    /// A connection that was accepted from any client. `group` is the root group.
    #[must_use]
    pub fn accept(identity: Identity, group: u64) -> Incoming {
        let buffer = BytesMut::new();
        Incoming { identity, group, buffer, peer_identity: None, key: None, unproven: None }
    }

    /// Makes this member prove `own`, and rejects a dialer that proves no key.
    #[must_use]
    pub fn proving(self, own: Arc<PeerKey>) -> Incoming {
        Incoming { key: Some(own), ..self }
    }

    /// The receive buffer. It grows only with received bytes, so announcing a large message costs
    /// no memory.
    pub fn buffer(&mut self) -> &mut BytesMut {
        if self.peer_identity.is_none() {
            self.buffer.reserve(crate::handshake::RECORD_BYTES_MAX);
            return &mut self.buffer;
        }
        if self.buffer.capacity() - self.buffer.len() < SPARE_BYTES_MIN {
            let wanted = self.message_bytes_missing().min(self.buffer.len()).max(READ_BYTES);
            self.buffer.reserve(wanted);
        }
        &mut self.buffer
    }

    /// Decides about the hello, once it is complete and the dialer has proven its key, if it has
    /// one. `known` returns what this member knows about the dialer.
    ///
    /// # Errors
    /// The received bytes are no valid hello or proof. Close the connection without a response.
    ///
    /// # Panics
    /// If the connection was already judged.
    pub fn check_hello(
        &mut self,
        known: impl FnOnce(&Hello) -> Known,
    ) -> Result<Option<HandshakeOutcome>, Refusal> {
        assert!(self.peer_identity.is_none(), "a connection is judged once");
        if join::has_magic(&self.buffer) {
            let addresses = join::decode(&mut self.buffer).map_err(Refusal::record)?;
            return Ok(addresses.map(|addresses| HandshakeOutcome::MemberListRequest { addresses }));
        }
        if self.buffer.starts_with(&visit::OPENING[..MAGIC.len()]) {
            return match visit::OPENING.strip_prefix(&self.buffer[..]) {
                Some(missing) => Ok(missing.is_empty().then_some(HandshakeOutcome::Visit)),
                None => Err(Refusal::record(RecordError::Magic)),
            };
        }
        let hello = match self.unproven.take() {
            Some((hello, bytes, challenge)) => {
                let key = hello.offer.expect("only an offer is challenged").key;
                let verified = challenge.verify_proof(&bytes, key, &mut self.buffer);
                match verified.map_err(Refusal::record)? {
                    Some(true) => hello,
                    Some(false) => {
                        return Err(Refusal::unproven(hello.from, self.identity.member));
                    }
                    None => {
                        self.unproven = Some((hello, bytes, challenge));
                        return Ok(None);
                    }
                }
            }
            None => {
                let received = self.buffer.clone();
                let hello = Hello::decode(&mut self.buffer).map_err(Refusal::record)?;
                let Some(mut hello) = hello else { return Ok(None) };
                if let Some(key) = self.key.as_ref().filter(|_| hello.offer.is_some()) {
                    let hello_bytes = received.len() - self.buffer.len();
                    let bytes = received.freeze().split_to(hello_bytes);
                    let challenge = key.challenge(&bytes);
                    let encoded = challenge.encode();
                    self.unproven = Some((hello, bytes, challenge));
                    return Ok(Some(HandshakeOutcome::Challenge { challenge: encoded }));
                }
                // This member did not request the proof.
                hello.offer = None;
                hello
            }
        };
        let lacks_key = self.key.is_some() && hello.offer.is_none();
        let known = if lacks_key { Known::Unproven } else { known(&hello) };
        let is_known_member = known == Known::Member(Some(hello.incarnation));
        let disclosed = match is_known_member || self.key.is_none() {
            true => self.identity,
            false => self.identity.redacted(),
        };
        let checked = match check_hello(&self.identity, &hello, known) {
            Ok(peer_identity) => {
                self.peer_identity = Some(peer_identity);
                let reply = self.identity.welcome(peer_identity.version).encode();
                let Hello { addresses, replaces, .. } = hello;
                HandshakeOutcome::Welcome {
                    peer_identity,
                    advertised: Advertised { addresses, replaces },
                    reply,
                }
            }
            Err(refusal) if hello.is_probe_of(&self.identity) => {
                HandshakeOutcome::Probe { reply: disclosed.refuse(&refusal).encode() }
            }
            Err(refusal) => {
                let reply = disclosed.refuse(&refusal).encode();
                let claim = Claim::of(&self.identity, &hello, refusal.code);
                HandshakeOutcome::Refused { from: hello.from, refusal, reply, claim }
            }
        };
        Ok(Some(checked))
    }

    /// Takes the next complete message, of any group, from the receive buffer. `None` when more
    /// bytes are needed.
    ///
    /// # Errors
    /// The received bytes are no message, or an invalid one of the root group. Send
    /// [`Incoming::reject_message`] and close.
    ///
    /// # Panics
    /// If the dialer has not been accepted (invariant 2).
    pub fn next_message(&mut self) -> Result<Option<Frame>, DecodeError> {
        let peer_identity = self.peer_identity.as_ref().expect("session invariant 2");
        if self.buffer.len() < wire::HEADER_BYTES {
            return Ok(None);
        }
        let length = wire::Header::decode(&self.buffer)?.length as usize;
        let Some(bytes) = self.buffer.get_mut(..length) else { return Ok(None) };
        wire::take_from_version(peer_identity.version, bytes)?;
        let header = wire::Header::verify(bytes)?;
        let (root, class) = (self.group, peer_identity.class);
        if header.head_bytes() == length {
            // Heartbeats and acknowledgements keep none of their bytes. Decoding them in place
            // saves the reference counts, and lets the buffer be used again.
            let frame = wire::decode_frame(root, class, &header, bytes, Bytes::new());
            self.buffer.advance(length);
            return frame.map(Some);
        }
        let mut payloads = self.buffer.split_to(length).freeze();
        let head = payloads.split_to(header.head_bytes());
        wire::decode_frame(root, class, &header, &head, payloads).map(Some)
    }

    /// The last bytes on a connection that received something other than a message, and the
    /// rejection in them. Both sides can thus log the reason.
    ///
    /// # Panics
    /// If the dialer has not been accepted (invariant 2).
    #[must_use]
    pub fn reject_message(&self, error: DecodeError) -> (Refusal, Bytes) {
        let peer_identity = self.peer_identity.expect("session invariant 2");
        let refusal = Refusal::message(peer_identity.member, self.identity.member, error);
        let reply = self.identity.refuse(&refusal).encode();
        (refusal, reply)
    }

    /// The missing bytes of the message that has started to arrive; 0 if unknown.
    fn message_bytes_missing(&self) -> usize {
        let mut start = &self.buffer[..];
        if start.len() < 4 {
            return 0;
        }
        (start.get_u32_le() as usize).saturating_sub(self.buffer.len())
    }
}
