//! Proofs of identity, which also work in plain text.
//!
//! Without TLS, any program that knows a member's ID could otherwise act as that member.
//!
//! Each incarnation of a member, that is, each data directory, has a key pair (Ed25519). Both sides
//! of a new connection sign the dialer's first message, the *hello*, together with a random number
//! from the other side:
//!
//! ```text
//! dialer                                          acceptor
//!   hello, with its key and a number  --------->
//!                                     <---------  challenge: its key, a number, its signature
//!   proof: its signature              --------->
//!                                     <---------  reply
//! ```
//!
//! A signature covers both random numbers and the hello, with the cluster, both members, the
//! connection class and the dialer's process. It is therefore useless on any other connection, and
//! in the other direction. It does not protect what follows on the connection: that needs TLS.
//!
//! [`Known`](super::Known) says to which member a key belongs.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use super::RecordError;
use super::record::{finish, split_record_of, start_with};

/// The first bytes of a challenge, which tell it from a reply.
const CHALLENGE_MAGIC: [u8; 8] = *b"jangada+";

/// The first bytes of the dialer's proof.
const PROOF_MAGIC: [u8; 8] = *b"jangada=";

/// The size of an Ed25519 public key. The random numbers have the same size.
const KEY_BYTES: usize = 32;

/// The size of an Ed25519 signature.
const SIGNATURE_BYTES: usize = 64;

/// The bytes of a record in addition to its fields: magic, length, checksum.
const FRAME_BYTES: usize = 14;

/// The size of a challenge: key, random number and signature.
const CHALLENGE_BYTES: usize = FRAME_BYTES + 2 * KEY_BYTES + SIGNATURE_BYTES;

/// The size of a proof, whose only field is the signature.
const PROOF_BYTES: usize = FRAME_BYTES + SIGNATURE_BYTES;

/// The prefix of every signed statement, so that signatures for other purposes are not accepted.
const PURPOSE: &[u8] = b"jangada handshake between members 1\0";

/// The public key of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; KEY_BYTES]);

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for PublicKey {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<PublicKey, Self::Err> {
        // A text of the wrong length becomes empty, which fails to parse below. There is no other
        // way to make a `ParseIntError`.
        let digits = if text.len() == 2 * KEY_BYTES && text.is_ascii() { text } else { "" };
        let mut key = [0; KEY_BYTES];
        for (at, byte) in key.iter_mut().enumerate() {
            let pair = digits.get(2 * at..2 * at + 2).unwrap_or_default();
            *byte = u8::from_str_radix(pair, 16)?;
        }
        Ok(PublicKey(key))
    }
}

/// A member's key pair. The private key is never printed.
pub struct PeerKey {
    pair: Ed25519KeyPair,
    pkcs8: Vec<u8>,
    public: PublicKey,
}

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerKey").field("public", &self.public).finish_non_exhaustive()
    }
}

impl PeerKey {
    /// A new key pair.
    ///
    /// # Panics
    /// If the system has no source of randomness.
    #[must_use]
    pub fn generate() -> PeerKey {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
        PeerKey::from_pkcs8(pkcs8.expect("the system has randomness").as_ref())
            .expect("a generated key pair is valid")
    }

    /// Decodes a key pair; `None` if it is invalid or inconsistent.
    #[must_use]
    pub fn from_pkcs8(bytes: &[u8]) -> Option<PeerKey> {
        let pair = Ed25519KeyPair::from_pkcs8(bytes).ok()?;
        let public = pair.public_key().as_ref().try_into().expect("an Ed25519 key has 32 bytes");
        Some(PeerKey { pair, pkcs8: bytes.to_vec(), public: PublicKey(public) })
    }

    /// Encodes the key pair, including the private key.
    #[must_use]
    pub fn to_pkcs8(&self) -> Vec<u8> {
        self.pkcs8.clone()
    }

    /// The public key.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// What the dialer puts into its hello, with a new random number.
    pub(crate) fn offer(&self) -> Offer {
        Offer { key: self.public, number: random() }
    }

    /// The acceptor's response to a hello, given as its bytes.
    pub(crate) fn challenge(&self, hello: &[u8]) -> Challenge {
        let key = self.public;
        let number = random();
        let signature = self.sign(&statement(Side::Acceptor, hello, key, number));
        Challenge { key, number, signature }
    }

    /// The dialer's encoded response to the `challenge` with which the acceptor has answered its
    /// `hello`.
    pub(crate) fn prove(&self, hello: &[u8], challenge: &Challenge) -> Bytes {
        let signature = self.sign(&statement(Side::Dialer, hello, challenge.key, challenge.number));
        let mut out = start_with(PROOF_MAGIC, PROOF_BYTES);
        out.put_slice(&signature);
        finish(out)
    }

    fn sign(&self, statement: &[u8]) -> [u8; SIGNATURE_BYTES] {
        self.pair.sign(statement).as_ref().try_into().expect("an Ed25519 signature has 64 bytes")
    }
}

/// The dialer's key, and a random number for the acceptor to sign.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Offer {
    /// The key. It is not trusted before the proof has arrived.
    pub key: PublicKey,
    /// The random number.
    pub number: [u8; KEY_BYTES],
}

impl Offer {
    /// The size of an offer in a hello: key and random number.
    pub(super) const BYTES: usize = 2 * KEY_BYTES;

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&self.key.0);
        out.put_slice(&self.number);
    }

    /// Decodes the offer in a hello; `None` if the bytes end before it, or if its key is all zeros.
    pub(super) fn decode(mut fields: &[u8]) -> Option<Offer> {
        if fields.len() < Offer::BYTES {
            return None;
        }
        let offer = Offer { key: PublicKey(take(&mut fields)), number: take(&mut fields) };
        if offer.key.0 == [0; KEY_BYTES] {
            return None;
        }
        Some(offer)
    }
}

/// The acceptor's key and proof, and a random number for the dialer to sign.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Challenge {
    pub(crate) key: PublicKey,
    number: [u8; KEY_BYTES],
    signature: [u8; SIGNATURE_BYTES],
}

impl Challenge {
    /// Whether the received bytes start like a challenge, and not like a reply.
    pub(crate) fn has_magic(bytes: &[u8]) -> bool {
        bytes.starts_with(&CHALLENGE_MAGIC)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = start_with(CHALLENGE_MAGIC, CHALLENGE_BYTES);
        out.put_slice(&self.key.0);
        out.put_slice(&self.number);
        out.put_slice(&self.signature);
        finish(out)
    }

    /// `None` when more bytes are needed.
    pub(crate) fn decode(bytes: &mut BytesMut) -> Result<Option<Challenge>, RecordError> {
        let Some(mut fields) = split_record_of(CHALLENGE_MAGIC, bytes, CHALLENGE_BYTES)? else {
            return Ok(None);
        };
        let key = PublicKey(take(&mut fields));
        let number = take(&mut fields);
        let signature = take(&mut fields);
        Ok(Some(Challenge { key, number, signature }))
    }

    /// The dialer's check: whether the acceptor has signed this `hello` with the challenge's key.
    pub(crate) fn is_proven(&self, hello: &[u8]) -> bool {
        let statement = statement(Side::Acceptor, hello, self.key, self.number);
        is_signed(self.key, &statement, &self.signature)
    }

    /// The acceptor's check: consumes the proof from `bytes`, and returns whether the dialer has
    /// signed its `hello` and this challenge with `key`. `None` when more bytes are needed.
    pub(crate) fn verify_proof(
        &self,
        hello: &[u8],
        key: PublicKey,
        bytes: &mut BytesMut,
    ) -> Result<Option<bool>, RecordError> {
        let Some(mut fields) = split_record_of(PROOF_MAGIC, bytes, PROOF_BYTES)? else {
            return Ok(None);
        };
        let signature: [u8; SIGNATURE_BYTES] = take(&mut fields);
        let statement = statement(Side::Dialer, hello, self.key, self.number);
        Ok(Some(is_signed(key, &statement, &signature)))
    }
}

/// The signer's side. It is part of the statement, so that a dialer cannot send the acceptor's own
/// signature back as its proof.
#[derive(Clone, Copy, Debug)]
enum Side {
    Dialer = 1,
    Acceptor = 2,
}

/// The signed bytes: the acceptor's key and number, and the whole hello.
fn statement(side: Side, hello: &[u8], key: PublicKey, number: [u8; KEY_BYTES]) -> Vec<u8> {
    [PURPOSE, &[side as u8], &key.0, &number, hello].concat()
}

fn is_signed(key: PublicKey, statement: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, &key.0).verify(statement, signature).is_ok()
}

fn random() -> [u8; KEY_BYTES] {
    let mut number = [0; KEY_BYTES];
    SystemRandom::new().fill(&mut number).expect("the system has randomness");
    number
}

/// Takes the next bytes of a record whose length was checked.
fn take<const COUNT: usize>(fields: &mut impl Buf) -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    fields.copy_to_slice(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_valid_only_for_its_hello_challenge_and_side() {
        let (dialer, acceptor) = (PeerKey::generate(), PeerKey::generate());
        let challenge = acceptor.challenge(b"hello");
        let mut bytes = BytesMut::from(&challenge.encode()[..]);
        let arrived = Challenge::decode(&mut bytes).expect("sound").expect("whole");
        assert_eq!(arrived, challenge);
        assert!(arrived.is_proven(b"hello") && !arrived.is_proven(b"hellp"));
        let check = |challenge: &Challenge, hello: &[u8], signer: &PeerKey| {
            let mut proof = BytesMut::from(&signer.prove(b"hello", &arrived)[..]);
            challenge.verify_proof(hello, dialer.public(), &mut proof)
        };
        assert_eq!(check(&challenge, b"hello", &dialer), Ok(Some(true)));
        assert_eq!(check(&challenge, b"hellp", &dialer), Ok(Some(false)));
        assert_eq!(check(&acceptor.challenge(b"hello"), b"hello", &dialer), Ok(Some(false)));
        assert_eq!(check(&challenge, b"hello", &acceptor), Ok(Some(false)));
        // The acceptor's own signature sent back.
        let mut out = start_with(PROOF_MAGIC, PROOF_BYTES);
        out.put_slice(&challenge.signature);
        let mut mirrored = BytesMut::from(&finish(out)[..]);
        let checked = challenge.verify_proof(b"hello", acceptor.public(), &mut mirrored);
        assert_eq!(checked, Ok(Some(false)));
    }

    #[test]
    fn a_public_key_parses_from_its_display_form() {
        let key = PeerKey::generate();
        let public = key.public();
        let text = public.to_string();
        assert_eq!(text.parse(), Ok(public));
        for wrong in [&text[1..], &format!("{text}0"), &text.replace(&text[..1], "x"), ""] {
            assert!(wrong.parse::<PublicKey>().is_err(), "{wrong}");
        }
        assert_eq!(format!("{key:?}"), format!("PeerKey {{ public: {public}, .. }}"));
    }
}
