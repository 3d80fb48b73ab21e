//! A digest of any value that is `Serialize`, by which members compare their replies and states.
//!
//! Two equal `HashMap`s serialise their entries in different orders, so a hash of the encoded bytes
//! would quarantine healthy members. This module hashes each entry by itself and adds the hashes,
//! which gives the same sum in any order, without sorting or allocating. For example, member A may
//! list a reply's map as `tea: 3, rice: 5` and member B as `rice: 5, tea: 3`. With `d` for the
//! digest, both compute:
//!
//! ```text
//! mix(MAP, mix(d("tea"), d(3)) + mix(d("rice"), d(5)))
//! ```
//!
//! A member with `tea: 5, rice: 3` gets another digest, because each key is hashed together with
//! its value before the addition.
//!
//! The digests are chained into the running hash, which is stored and compared between builds. The
//! digest of a given value must therefore never change.

use std::cell::Cell;
use std::fmt::{self, Write};

use serde::ser::{self, Serialize, Serializer};

use crate::machine::snapshot::StateDigest;

/// A 64-bit digest of a value, equal on every platform and in every build. The digest reveals
/// accidental differences, but is no defence against an attacker.
///
/// Equal values must have equal digests, even after a compatible change of their type. The digest
/// therefore ignores:
///
/// - The order of a map's entries, and the order within a sequence. Serde presents a `HashSet` like
///   a `Vec`, so `vec![1, 2]` and `vec![2, 1]` have the same digest. The order within tuples,
///   arrays, strings and `serde_bytes` does count.
/// - The names of types, the order in which fields and variants are declared, and the widths of
///   numbers. The names of fields and variants do count.
/// - Fields that are `None`. A new build may thus add an optional field to a reply, on two
///   conditions: the field stays `None` for the commands that old builds can also apply, and serde
///   [skips the field](crate::StateMachine#encoding) while it is `None`.
///
/// All values whose `Serialize` fails have the same digest.
///
/// ```
/// use std::collections::{BTreeMap, HashMap};
///
/// let stock = [("tea", 3), ("rice", 5)];
/// assert_eq!(jangada::digest(&HashMap::from(stock)), jangada::digest(&BTreeMap::from(stock)));
/// ```
#[must_use]
#[inline]
pub fn digest(value: &(impl Serialize + ?Sized)) -> u64 {
    value.serialize(Digester(Exact)).unwrap_or(FAILED)
}

/// The digest by which members compare their states. It is never stored, and differs from
/// [`digest`] in one way: a field that is zero, `false` or empty counts as absent, so that a build
/// can add one with `#[serde(default)]`.
pub(crate) fn state_digest(state: &impl Serialize) -> StateDigest {
    let size = Size::default();
    let digest = state.serialize(Digester(&size)).unwrap_or(FAILED);
    StateDigest { digest, values: size.values.get(), bytes: size.bytes.get() }
}

/// What tells the two digests apart.
trait Mode: Copy {
    /// Whether all empty values have the digest of `None`.
    const IGNORES_EMPTY: bool;

    /// Counts a number, a text or a name with this many bytes.
    fn count(self, _bytes: usize) {}

    #[inline]
    fn unless_empty(self, is_empty: bool, digest: u64) -> u64 {
        if Self::IGNORES_EMPTY && is_empty { NONE } else { digest }
    }
}

#[derive(Clone, Copy)]
struct Exact;

impl Mode for Exact {
    const IGNORES_EMPTY: bool = false;
}

#[derive(Default)]
struct Size {
    values: Cell<u64>,
    bytes: Cell<u64>,
}

impl Mode for &Size {
    const IGNORES_EMPTY: bool = true;

    #[inline]
    fn count(self, bytes: usize) {
        self.values.update(|values| values + 1);
        self.bytes.update(|before| before + 1 + bytes as u64);
    }
}

// The hash of each kind of value starts from one of these seeds, so that `0`, `false` and `""`
// differ.
const FAILED: u64 = 1;
const UNIT: u64 = 2;
const NONE: u64 = 3;
const SOME: u64 = 4;
const BOOL: u64 = 5;
const NATURAL: u64 = 6;
const NEGATIVE: u64 = 7;
const FLOAT: u64 = 8;
const TEXT: u64 = 9;
const BYTES: u64 = 10;
const SEQUENCE: u64 = 11;
const TUPLE: u64 = 12;
const MAP: u64 = 13;
const STRUCT: u64 = 14;

/// Hashes one more word into a state, with the increment and the finaliser of SplitMix64. For a
/// given state, no two words give the same result.
#[inline]
fn mix(state: u64, word: u64) -> u64 {
    let mut mixed = state.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(word);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Hashes an integer by its value, so that `3_u8` and `3_i64` have the same digest. `kind` gives
/// the sign: `NATURAL` or `NEGATIVE`.
#[inline]
fn integer(kind: u64, magnitude: u128) -> u64 {
    let low = mix(kind, magnitude as u64);
    let high = (magnitude >> 64) as u64;
    if high == 0 { low } else { mix(low, high) }
}

#[inline]
fn text(text: &str) -> u64 {
    ByteHasher::new(TEXT).write(text.as_bytes()).finish()
}

/// Hashes a stream of bytes as little-endian words of eight bytes. The result does not depend on
/// how the stream is split between the calls of `write`.
struct ByteHasher {
    /// The hash of all complete words.
    state: u64,
    /// The bytes that do not fill a word yet.
    partial: u64,
    /// The number of bytes written so far.
    length: u64,
}

impl ByteHasher {
    #[inline]
    fn new(kind: u64) -> ByteHasher {
        ByteHasher { state: kind, partial: 0, length: 0 }
    }

    /// Adds bytes to the stream: first those that complete the partial word, then whole words, and
    /// then the rest, which begins the next partial word.
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> &mut ByteHasher {
        let missing = (self.length.wrapping_neg() % 8) as usize;
        let (head, rest) = bytes.split_at(missing.min(bytes.len()));
        let (words, tail) = rest.as_chunks::<8>();
        head.iter().for_each(|byte| self.push(*byte));
        for word in words {
            self.state = mix(self.state, u64::from_le_bytes(*word));
            self.length += 8;
        }
        tail.iter().for_each(|byte| self.push(*byte));
        self
    }

    /// Adds one byte to the partial word, and hashes that word once it is complete.
    #[inline]
    fn push(&mut self, byte: u8) {
        self.partial |= u64::from(byte) << (8 * (self.length % 8));
        self.length += 1;
        if self.length.is_multiple_of(8) {
            self.state = mix(self.state, std::mem::take(&mut self.partial));
        }
    }

    /// Returns the hash of the stream. The partial word has at most seven bytes, so its eighth byte
    /// holds the low byte of the length. Otherwise a trailing zero byte would not count.
    #[inline]
    fn finish(&self) -> u64 {
        mix(self.state, self.partial | (self.length << 56))
    }
}

impl Write for ByteHasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.write(text.as_bytes());
        Ok(())
    }
}

/// A serialiser whose output is the digest. Its error type is `fmt::Error`, because `digest` does
/// not need to know why a value has failed.
struct Digester<M>(M);

type Digest = Result<u64, fmt::Error>;

impl<M: Mode> Digester<M> {
    /// A single value with this many significant bytes. One without any is empty.
    #[inline]
    fn single(self, bytes: usize, digest: u64) -> u64 {
        self.0.count(bytes);
        self.0.unless_empty(bytes == 0, digest)
    }
}

#[inline]
fn significant_bytes(number: u128) -> usize {
    (u128::BITS - number.leading_zeros()).div_ceil(8) as usize
}

// Implements the methods for narrow numbers by calling the method for the widest type.
macro_rules! widen {
    ($($method:ident($narrow:ty) => $wide:ident,)*) => { $(
        #[inline]
        fn $method(self, value: $narrow) -> Digest {
            self.$wide(value.into())
        }
    )* };
}

impl<M: Mode> Serializer for Digester<M> {
    type Ok = u64;
    type Error = fmt::Error;
    type SerializeSeq = Unordered<M>;
    type SerializeTuple = Ordered<M>;
    type SerializeTupleStruct = Ordered<M>;
    type SerializeTupleVariant = Ordered<M>;
    type SerializeMap = Unordered<M>;
    type SerializeStruct = Unordered<M>;
    type SerializeStructVariant = Unordered<M>;

    widen! {
        serialize_i8(i8) => serialize_i128,
        serialize_i16(i16) => serialize_i128,
        serialize_i32(i32) => serialize_i128,
        serialize_i64(i64) => serialize_i128,
        serialize_u8(u8) => serialize_u128,
        serialize_u16(u16) => serialize_u128,
        serialize_u32(u32) => serialize_u128,
        serialize_u64(u64) => serialize_u128,
        serialize_f32(f32) => serialize_f64,
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn serialize_bool(self, value: bool) -> Digest {
        Ok(self.single(value.into(), mix(BOOL, value.into())))
    }

    #[inline]
    fn serialize_i128(self, value: i128) -> Digest {
        let (kind, magnitude) = (if value < 0 { NEGATIVE } else { NATURAL }, value.unsigned_abs());
        Ok(self.single(significant_bytes(magnitude), integer(kind, magnitude)))
    }

    #[inline]
    fn serialize_u128(self, value: u128) -> Digest {
        Ok(self.single(significant_bytes(value), integer(NATURAL, value)))
    }

    /// Gives all NaNs the same digest, because the same computation yields NaNs with different bits
    /// on different processors.
    #[inline]
    fn serialize_f64(self, value: f64) -> Digest {
        let bits = if value.is_nan() { u64::MAX } else { value.to_bits() };
        Ok(self.single(significant_bytes(bits.into()), mix(FLOAT, bits)))
    }

    #[inline]
    fn serialize_char(self, value: char) -> Digest {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Digest {
        Ok(self.single(value.len(), text(value)))
    }

    fn collect_str<T: fmt::Display + ?Sized>(self, value: &T) -> Digest {
        let mut hasher = ByteHasher::new(TEXT);
        write!(hasher, "{value}")?;
        Ok(self.single(hasher.length as usize, hasher.finish()))
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Digest {
        Ok(self.single(value.len(), ByteHasher::new(BYTES).write(value).finish()))
    }

    #[inline]
    fn serialize_none(self) -> Digest {
        Ok(self.single(0, NONE))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Digest {
        Ok(mix(SOME, value.serialize(self)?))
    }

    #[inline]
    fn serialize_unit(self) -> Digest {
        Ok(self.single(0, mix(UNIT, 0)))
    }

    #[inline]
    fn serialize_unit_struct(self, _: &str) -> Digest {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Digest {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Digest {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Digest {
        Ok(mix(text(variant), value.serialize(self)?))
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Unordered<M>, fmt::Error> {
        Ok(Unordered::new(self.0, SEQUENCE))
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Ordered<M>, fmt::Error> {
        Ok(Ordered { mode: self.0, hash: mix(TUPLE, 0), is_empty: true })
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, length: usize) -> Result<Ordered<M>, fmt::Error> {
        self.serialize_tuple(length)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Ordered<M>, fmt::Error> {
        Ok(Ordered { mode: self.0, hash: mix(TUPLE, text(variant)), is_empty: false })
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Unordered<M>, fmt::Error> {
        // A struct with a flattened field arrives as a map of unknown length.
        Ok(Unordered { has_fields: length.is_none(), ..Unordered::new(self.0, MAP) })
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Unordered<M>, fmt::Error> {
        Ok(Unordered::new(self.0, STRUCT))
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Unordered<M>, fmt::Error> {
        let name = text(variant);
        Ok(Unordered { if_empty: name, ..Unordered::new(self.0, mix(STRUCT, name)) })
    }
}

/// The digest of a tuple in progress. Each element is hashed into the result of the earlier ones,
/// so that their order counts.
struct Ordered<M> {
    mode: M,
    hash: u64,
    /// Whether all elements so far are empty.
    is_empty: bool,
}

macro_rules! chain_elements {
    ($($kind:ident::$method:ident,)*) => { $(
        impl<M: Mode> ser::$kind for Ordered<M> {
            type Ok = u64;
            type Error = fmt::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
                let value = value.serialize(Digester(self.mode))?;
                self.hash = mix(self.hash, value);
                self.is_empty &= value == NONE;
                Ok(())
            }

            #[inline]
            fn end(self) -> Digest {
                Ok(self.mode.unless_empty(self.is_empty, self.hash))
            }
        }
    )* };
}

chain_elements! {
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field,
}

/// The digest of a sequence, a map or a struct in progress. The hashes of the elements, entries or
/// fields are added up, so that their order does not count. An exclusive or would also ignore the
/// order, but would let two equal elements cancel out.
struct Unordered<M> {
    mode: M,
    /// The seed that tells sequences, maps, structs and struct variants apart.
    kind: u64,
    /// The wrapping sum of the hashes of the entries so far.
    sum: u64,
    /// In a map: the digest of the last key, whose value serde passes in the next call.
    key: u64,
    /// Whether the entries of a map are the fields of a struct.
    has_fields: bool,
    /// The digest of a state if nothing was added.
    if_empty: u64,
}

impl<M: Mode> Unordered<M> {
    #[inline]
    fn new(mode: M, kind: u64) -> Unordered<M> {
        Unordered { mode, kind, sum: 0, key: 0, has_fields: false, if_empty: NONE }
    }

    /// Adds an entry to the sum. The key and the value are hashed together first, so that swapping
    /// the values of two keys changes the digest.
    #[inline]
    fn add(&mut self, key: u64, value: u64) {
        self.sum = self.sum.wrapping_add(mix(key, value));
    }

    #[inline]
    fn finish(self) -> Digest {
        let is_empty = M::IGNORES_EMPTY && self.sum == 0;
        Ok(if is_empty { self.if_empty } else { mix(self.kind, self.sum) })
    }
}

impl<M: Mode> ser::SerializeSeq for Unordered<M> {
    type Ok = u64;
    type Error = fmt::Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
        self.add(SEQUENCE, value.serialize(Digester(self.mode))?);
        Ok(())
    }

    #[inline]
    fn end(self) -> Digest {
        self.finish()
    }
}

impl<M: Mode> ser::SerializeMap for Unordered<M> {
    type Ok = u64;
    type Error = fmt::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> fmt::Result {
        self.key = key.serialize(Digester(self.mode))?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
        let value = value.serialize(Digester(self.mode))?;
        if !(M::IGNORES_EMPTY && self.has_fields && value == NONE) {
            self.add(self.key, value);
        }
        Ok(())
    }

    #[inline]
    fn end(self) -> Digest {
        self.finish()
    }
}

macro_rules! add_fields {
    ($($kind:ident,)*) => { $(
        impl<M: Mode> ser::$kind for Unordered<M> {
            type Ok = u64;
            type Error = fmt::Error;

            fn serialize_field<T>(&mut self, name: &'static str, value: &T) -> fmt::Result
            where
                T: Serialize + ?Sized,
            {
                let value = value.serialize(Digester(self.mode))?;
                self.mode.count(name.len());
                // A field that is `None` counts as absent, so that a later build can add one.
                if value != NONE {
                    self.add(text(name), value);
                }
                Ok(())
            }

            #[inline]
            fn end(self) -> Digest {
                self.finish()
            }
        }
    )* };
}

add_fields! {
    SerializeStruct,
    SerializeStructVariant,
}

#[cfg(test)]
#[path = "digest_tests.rs"]
mod tests;
