//! One connection as a sans-I/O component.
//!
//! Invariants:
//! 1. Messages are sent in order. A broken connection loses all messages from some point on.
//! 2. No message is sent before the welcome arrives, and none is received before it is sent.
//! 3. The send queue never exceeds its limit, except for a single message that found it empty.

mod queue;

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use jangada_raft::NodeId;

use crate::handshake::{
    Advertised, Challenge, Hello, Identity, Known, PeerIdentity, PeerKey, PublicKey, Refusal,
    Reply, check_hello, check_welcome,
};
use crate::wire::{self, DecodeError, EncodeError};
use crate::{ConnectionClass, PeerMessage, join};

pub use queue::SendQueue;

/// The size of a read, and of a new receive buffer.
pub const READ_BYTES: usize = 64 << 10;

/// A receive buffer with less free space is replaced, so that reads stay large.
const SPARE_BYTES_MIN: usize = READ_BYTES / 4;

/// Why a message was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PushError {
    /// The welcome has not arrived yet.
    NotOpen,
    /// The send queue is full.
    Full,
    /// The message is invalid or too large.
    Message(EncodeError),
}

/// The dialer's end of a connection.
#[derive(Debug)]
pub struct Outgoing {
    identity: Identity,
    hello: Hello,
    group: u64,
    queue: SendQueue,
    received: BytesMut,
    peer_identity: Option<PeerIdentity>,
    reply: Option<Reply>,
    proof: Option<DialerProof>,
}

#[derive(Debug)]
struct DialerProof {
    own: Arc<PeerKey>,
    hello: Bytes,
    wanted: Option<PublicKey>,
    proven: Option<PublicKey>,
}

impl Outgoing {
    /// Queues the hello. `incarnation` is the first known one of `to`, and `own` are this member's
    /// addresses.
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

    /// Offers to prove `own`, and requires the acceptor to prove `wanted`. Call it before sending
    /// anything.
    #[must_use]
    pub fn proving(mut self, own: Arc<PeerKey>, wanted: Option<PublicKey>) -> Outgoing {
        self.hello.offer = Some(own.offer());
        let hello = self.hello.encode();
        self.queue.advance(self.queue.len());
        self.queue.push_bytes(&hello);
        self.proof = Some(DialerProof { own, hello, wanted, proven: None });
        self
    }

    /// Processes bytes from the acceptor, and may queue a proof. Returns the acceptor's identity
    /// once, when the welcome is complete.
    ///
    /// # Errors
    /// A rejection or invalid bytes, which end the connection.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<PeerIdentity>, Refusal> {
        self.received.extend_from_slice(bytes);
        if let Some(proof) = self.proof.as_mut().filter(|proof| proof.proven.is_none())
            && Challenge::is_begun(&self.received)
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
        let wanted = self.proof.as_ref().and_then(|proof| proof.wanted);
        let is_believed = wanted.is_none() || wanted == proven;
        let unproven = || Refusal::unproven(self.hello.to, self.identity.member);
        let peer_identity = match check_welcome(&self.identity, &self.hello, reply) {
            Ok(peer_identity) if is_believed => PeerIdentity { key: proven, ..peer_identity },
            Ok(_) => return Err(unproven()),
            // These rejections would end this member.
            Err(refusal) if refusal.code.is_final() && !is_believed => return Err(unproven()),
            Err(refusal) => return Err(refusal),
        };
        self.peer_identity = Some(peer_identity);
        Ok(self.peer_identity)
    }

    /// The acceptor's identity, after the welcome.
    #[must_use]
    pub fn peer_identity(&self) -> Option<PeerIdentity> {
        self.peer_identity
    }

    /// [`Advertised::replaces`], as sent in the hello.
    #[must_use]
    pub fn replaces(&self) -> u32 {
        self.hello.replaces
    }

    /// The reply to the hello.
    #[must_use]
    pub fn into_reply(self) -> Option<Reply> {
        self.reply
    }

    /// The acceptor's proven key.
    #[must_use]
    pub fn proven_key(&self) -> Option<PublicKey> {
        self.proof.as_ref().and_then(|proof| proof.proven)
    }

    /// Queues a message.
    ///
    /// # Errors
    /// The message was not queued.
    pub fn push(&mut self, message: &PeerMessage) -> Result<(), PushError> {
        let Some(peer_identity) = self.peer_identity else {
            return Err(PushError::NotOpen);
        };
        self.queue.push(peer_identity.version, self.group, message)
    }

    /// The unsent bytes.
    #[must_use]
    pub fn queue(&self) -> &SendQueue {
        &self.queue
    }

    /// The unsent bytes. Call [`SendQueue::advance`] after sending.
    pub fn queue_mut(&mut self) -> &mut SendQueue {
        &mut self.queue
    }
}

/// The acceptor's decision about a hello.
#[derive(Debug)]
pub enum HandshakeOutcome {
    /// Send the challenge, read on, and call `check_hello` again.
    Challenge {
        /// The encoded challenge.
        challenge: Bytes,
    },
    /// Send the reply, then receive messages.
    Welcome {
        /// The dialer's identity.
        peer_identity: PeerIdentity,
        /// Its addresses.
        advertised: Advertised,
        /// The encoded welcome.
        reply: Bytes,
    },
    /// Send the reply and close.
    Refused {
        /// The claimed member ID.
        from: NodeId,
        /// Why.
        refusal: Refusal,
        /// The encoded refusal.
        reply: Bytes,
    },
    /// The dialer asks which member this is. Send the reply and close.
    Probe {
        /// A refusal that identifies this member.
        reply: Bytes,
    },
    /// Send the member list and close.
    MemberListRequest {
        /// The new server's addresses.
        addresses: Vec<String>,
    },
}

/// The acceptor's end of a connection.
#[derive(Debug)]
pub struct Incoming {
    identity: Identity,
    group: u64,
    buffer: BytesMut,
    peer_identity: Option<PeerIdentity>,
    key: Option<Arc<PeerKey>>,
    unproven: Option<(Hello, Bytes, Challenge)>,
}

impl Incoming {
    /// Begins an accepted connection.
    #[must_use]
    pub fn accept(identity: Identity, group: u64) -> Incoming {
        let buffer = BytesMut::new();
        Incoming { identity, group, buffer, peer_identity: None, key: None, unproven: None }
    }

    /// Proves `own` to a dialer that has a key, and challenges it.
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

    /// Judges the hello once it is complete and any offered key is proven. `known` looks up the
    /// dialer.
    ///
    /// # Errors
    /// An invalid hello or proof. Close without a response.
    ///
    /// # Panics
    /// If the connection was already judged.
    pub fn check_hello(
        &mut self,
        known: impl FnOnce(&Hello) -> Known,
    ) -> Result<Option<HandshakeOutcome>, Refusal> {
        assert!(self.peer_identity.is_none(), "a connection is judged once");
        if join::is_begun(&self.buffer) {
            let addresses = join::decode(&mut self.buffer).map_err(Refusal::record)?;
            return Ok(addresses.map(|addresses| HandshakeOutcome::MemberListRequest { addresses }));
        }
        let hello = match self.unproven.take() {
            Some((hello, bytes, challenge)) => {
                let key = hello.offer.expect("only an offer is challenged").key;
                let is_met = challenge.is_met(&bytes, key, &mut self.buffer);
                match is_met.map_err(Refusal::record)? {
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
                hello.offer = None;
                hello
            }
        };
        let known = known(&hello);
        let is_met = known == Known::Member(Some(hello.incarnation));
        let shown = match is_met || self.key.is_none() {
            true => self.identity,
            false => self.identity.to_strangers(),
        };
        let checked = match check_hello(&self.identity, &hello, |_| known) {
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
                HandshakeOutcome::Probe { reply: shown.refuse(&refusal).encode() }
            }
            Err(refusal) => {
                let reply = shown.refuse(&refusal).encode();
                HandshakeOutcome::Refused { from: hello.from, refusal, reply }
            }
        };
        Ok(Some(checked))
    }

    /// Takes the next complete message, with its size in bytes.
    ///
    /// # Errors
    /// An invalid message. Send [`Incoming::farewell`] and close.
    ///
    /// # Panics
    /// Before the welcome (invariant 2).
    pub fn next_message(&mut self) -> Result<Option<(PeerMessage, usize)>, DecodeError> {
        let peer_identity = self.peer_identity.expect("session invariant 2");
        if self.buffer.len() < wire::HEADER_BYTES {
            return Ok(None);
        }
        let length = wire::Header::decode(&self.buffer)?.length as usize;
        if self.buffer.len() < length {
            return Ok(None);
        }
        let mut bytes = self.buffer.split_to(length);
        wire::take_from_version(peer_identity.version, &mut bytes)?;
        let message = wire::decode(self.group, bytes.freeze())?;
        if message.class() != peer_identity.class {
            return Err(DecodeError::ConnectionClass);
        }
        Ok(Some((message, length)))
    }

    /// The rejection of an invalid message, and its encoding for the dialer.
    ///
    /// # Panics
    /// Before the welcome (invariant 2).
    #[must_use]
    pub fn farewell(&self, error: DecodeError) -> (Refusal, Bytes) {
        let peer_identity = self.peer_identity.expect("session invariant 2");
        let refusal = Refusal::message(peer_identity.member, self.identity.member, error);
        let reply = self.identity.refuse(&refusal).encode();
        (refusal, reply)
    }

    fn message_bytes_missing(&self) -> usize {
        let mut start = &self.buffer[..];
        if start.len() < 4 {
            return 0;
        }
        (start.get_u32_le() as usize).saturating_sub(self.buffer.len())
    }
}
