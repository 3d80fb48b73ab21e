//! Reads what the encoder has written.

use std::any::type_name;
use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read};
use std::marker::PhantomData;

use rmp::Marker;
use serde::de::value::SeqDeserializer;
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, Visitor};

use super::read_back::{Thinning, Trail};
use super::unread::{Suspects, Taken};
use super::{COMMAND_DEPTH_MAX, Error, IS_HUMAN_READABLE, extension};

/// Limits what is allocated for a text before its bytes arrive, since its length may be damaged.
const RESERVED_BYTES_MAX: usize = 16 << 20;

/// The bytes of a command, or the stream of a state.
pub(super) trait Input<'de>: BufRead {
    /// Takes the next bytes, if they outlive the decoder. Some types read a `&str` and parse it.
    fn lend(&mut self, _length: u32) -> Option<&'de [u8]> {
        None
    }
}

impl<R: Read> Input<'_> for BufReader<R> {}

impl<'de> Input<'de> for &'de [u8] {
    #[inline]
    fn lend(&mut self, length: u32) -> Option<&'de [u8]> {
        self.split_off(..length as usize)
    }
}

/// The beginning of a value. Numbers in texts, bytes, sequences and maps are their lengths.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Token {
    Null,
    Some,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    U128,
    I128,
    F32(f32),
    F64(f64),
    Text(u32),
    Bytes(u32),
    Sequence(Option<u32>),
    Map(Option<u32>),
    End,
}

impl Token {
    /// Whether this alone shows a value that is not `None`, zero, `false` or empty. Texts count
    /// when their bytes are read, because they may be names.
    fn is_filled(self) -> bool {
        match self {
            Token::Null | Token::Text(_) | Token::Bytes(_) | Token::Map(_) | Token::End => false,
            Token::Some | Token::U128 | Token::I128 => true,
            Token::Bool(value) => value,
            Token::Unsigned(number) => number != 0,
            Token::Signed(number) => number != 0,
            Token::F32(number) => number != 0.0,
            Token::F64(number) => number != 0.0,
            Token::Sequence(length) => length.is_some_and(|length| length > 0),
        }
    }
}

/// Reads one value. Only the decoder of a state keeps its [`Trail`] and its [`Suspects`], so
/// commands do not pay for them.
pub(super) struct Decoder<R, const IS_STATE: bool> {
    input: R,
    peeked: Option<Token>,
    depth_left: usize,
    /// The type of the value that was begun last.
    kind: &'static str,
    /// Set once a value was skipped or buffered. In a state, it describes only the last one.
    pub(super) taken: Option<Taken>,
    pub(super) trail: Trail,
    pub(super) suspects: Suspects,
}

impl<R: BufRead> Decoder<R, false> {
    #[inline]
    pub(super) fn of_command(input: R) -> Self {
        Decoder::new(input, COMMAND_DEPTH_MAX, None, Suspects::default())
    }
}

impl<R: BufRead> Decoder<R, true> {
    /// A state may have any depth, because the commands that have built it are committed.
    pub(super) fn of_state(input: R, thinning: Option<Thinning>, suspects: Suspects) -> Self {
        Decoder::new(input, usize::MAX, thinning, suspects)
    }
}

impl<R, const IS_STATE: bool> Decoder<R, IS_STATE> {
    #[inline]
    fn new(input: R, depth_left: usize, thinning: Option<Thinning>, suspects: Suspects) -> Self {
        let trail = Trail::new(thinning);
        Decoder { input, peeked: None, depth_left, kind: "", taken: None, trail, suspects }
    }
}

impl<'de, R: Input<'de>, const IS_STATE: bool> Decoder<R, IS_STATE> {
    #[inline]
    pub(super) fn read_to_end<T: Deserialize<'de>>(&mut self) -> Result<T, Error> {
        let value = self.value(PhantomData)?;
        match self.peeked.is_none() && self.input.fill_buf()?.is_empty() {
            true => Ok(value),
            false => Err(Error::invalid("more bytes follow the value")),
        }
    }

    /// Reads a value of a known type. Each part of a larger value passes through here.
    #[inline]
    fn value<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        if !IS_STATE {
            return seed.deserialize(self);
        }
        self.kind = type_name::<S::Value>();
        let entered = self.trail.enter(self.kind);
        let value = seed.deserialize(&mut *self);
        self.trail.leave(entered, value.is_err());
        value
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        self.count(N);
        Ok(bytes)
    }

    #[inline]
    fn count(&mut self, bytes: usize) {
        if IS_STATE {
            self.trail.position += bytes as u64;
        }
    }

    #[inline]
    fn peek(&mut self) -> Result<Token, Error> {
        let token = self.token()?;
        Ok(*self.peeked.insert(token))
    }

    /// Takes the next token if it is this one.
    #[inline]
    fn takes(&mut self, token: Token) -> Result<bool, Error> {
        Ok(self.peek()? == token && self.peeked.take().is_some())
    }

    #[inline]
    fn token(&mut self) -> Result<Token, Error> {
        if let Some(token) = self.peeked.take() {
            return Ok(token);
        }
        macro_rules! read {
            ($kind:ty) => {
                <$kind>::from_be_bytes(self.array()?)
            };
        }
        let token = match Marker::from_u8(read!(u8)) {
            Marker::Null => Token::Null,
            Marker::True => Token::Bool(true),
            Marker::False => Token::Bool(false),
            Marker::FixPos(number) => Token::Unsigned(number.into()),
            Marker::U8 => Token::Unsigned(read!(u8).into()),
            Marker::U16 => Token::Unsigned(read!(u16).into()),
            Marker::U32 => Token::Unsigned(read!(u32).into()),
            Marker::U64 => Token::Unsigned(read!(u64)),
            Marker::FixNeg(number) => Token::Signed(number.into()),
            Marker::I8 => Token::Signed(read!(i8).into()),
            Marker::I16 => Token::Signed(read!(i16).into()),
            Marker::I32 => Token::Signed(read!(i32).into()),
            Marker::I64 => Token::Signed(read!(i64)),
            Marker::F32 => Token::F32(read!(f32)),
            Marker::F64 => Token::F64(read!(f64)),
            Marker::FixStr(length) => Token::Text(length.into()),
            Marker::Str8 => Token::Text(read!(u8).into()),
            Marker::Str16 => Token::Text(read!(u16).into()),
            Marker::Str32 => Token::Text(read!(u32)),
            Marker::Bin8 => Token::Bytes(read!(u8).into()),
            Marker::Bin16 => Token::Bytes(read!(u16).into()),
            Marker::Bin32 => Token::Bytes(read!(u32)),
            Marker::FixArray(length) => Token::Sequence(Some(length.into())),
            Marker::Array16 => Token::Sequence(Some(read!(u16).into())),
            Marker::Array32 => Token::Sequence(Some(read!(u32))),
            Marker::FixMap(length) => Token::Map(Some(length.into())),
            Marker::Map16 => Token::Map(Some(read!(u16).into())),
            Marker::Map32 => Token::Map(Some(read!(u32))),
            marker => self.extension(marker)?,
        };
        if IS_STATE {
            self.suspects.filled += u64::from(token.is_filled());
        }
        Ok(token)
    }

    fn extension(&mut self, marker: Marker) -> Result<Token, Error> {
        let kind = i8::from_be_bytes(self.array()?);
        let is_empty = marker == Marker::FixExt1 && self.array()? == [0];
        Ok(match kind {
            extension::SOME if is_empty => Token::Some,
            extension::SEQUENCE if is_empty => Token::Sequence(None),
            extension::MAP if is_empty => Token::Map(None),
            extension::END if is_empty => Token::End,
            extension::U128 if marker == Marker::FixExt16 => Token::U128,
            extension::I128 if marker == Marker::FixExt16 => Token::I128,
            _ => return Err(Error::invalid("unknown extension of MessagePack")),
        })
    }

    /// Passes the next `length` bytes to `visit`, without a copy if they are buffered.
    #[inline]
    fn bytes<T>(
        &mut self,
        length: u32,
        visit: impl FnOnce(Cow<'_, [u8]>, &mut Trail) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let length = length as usize;
        self.count(length);
        if let Some(bytes) = self.input.fill_buf()?.get(..length) {
            if IS_STATE {
                self.suspects.text_read(bytes);
            }
            let value = visit(bytes.into(), &mut self.trail);
            self.input.consume(length);
            return value;
        }

        // All bytes of a command are buffered, so a stranger's length must not reserve any memory.
        if !IS_STATE {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let bytes = self.copy(length)?;
        self.suspects.text_read(&bytes);
        visit(bytes.into(), &mut self.trail)
    }

    fn copy(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
        (&mut self.input).take(length as u64).read_to_end(&mut bytes)?;
        bytes.shrink_to_fit();
        if bytes.len() == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Reads one level deeper. `visit` must take all `left` items, or all up to the end mark.
    #[inline]
    fn items<T>(
        &mut self,
        left: Option<u32>,
        visit: impl FnOnce(&mut Items<'_, R, IS_STATE>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let depth_left = self.depth_left.checked_sub(1);
        self.depth_left = depth_left.ok_or_else(|| Error::invalid("it is nested too deeply"))?;
        let (start, path_bytes) = (Some(self.trail.position), self.trail.path.len());
        let (kind, key_start) = (self.kind, self.suspects.keys.len());
        let mut items = Items { decoder: self, left, start, path_bytes, kind, key_start };
        let value = visit(&mut items).and_then(|value| match items.advance()? {
            true => Err(Error::invalid("it has more elements than its type")),
            false => Ok(value),
        });
        self.depth_left += 1;
        value
    }

    /// Passes the next value to the visitor, whatever its type.
    #[inline]
    fn visit<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        match self.token()? {
            Token::Null => visitor.visit_unit(),
            Token::Some => self.items(Some(0), |items| visitor.visit_some(&mut *items.decoder)),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::U128 => visitor.visit_u128(u128::from_be_bytes(self.array()?)),
            Token::I128 => visitor.visit_i128(i128::from_be_bytes(self.array()?)),
            Token::F32(number) => visitor.visit_f32(number),
            Token::F64(number) => visitor.visit_f64(number),
            Token::Text(length) => match self.input.lend(length) {
                Some(bytes) => visitor.visit_borrowed_str(text(bytes)?),
                None => self.bytes(length, |bytes, _| match bytes {
                    Cow::Borrowed(bytes) => visitor.visit_str(text(bytes)?),
                    Cow::Owned(bytes) => {
                        visitor.visit_string(String::from_utf8(bytes).map_err(Error::invalid)?)
                    }
                }),
            },
            Token::Bytes(length) => match self.input.lend(length) {
                Some(bytes) => visitor.visit_borrowed_bytes(bytes),
                None => self.bytes(length, |bytes, _| match bytes {
                    Cow::Borrowed(bytes) => visitor.visit_bytes(bytes),
                    Cow::Owned(bytes) => visitor.visit_byte_buf(bytes),
                }),
            },
            Token::Sequence(length) => self.items(length, |items| visitor.visit_seq(items)),
            Token::Map(length) => self.items(length, |items| visitor.visit_map(items)),
            Token::End => Err(Error::invalid("a value is missing")),
        }
    }
}

#[inline]
fn text(bytes: &[u8]) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(Error::invalid)
}

// The bytes say which type a value has, so these methods need not.
macro_rules! visit_by_token {
    ($($method:ident)*) => { $(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.visit(visitor)
        }
    )* };
}

impl<'de, R: Input<'de>, const IS_STATE: bool> Deserializer<'de> for &mut Decoder<R, IS_STATE> {
    type Error = Error;

    visit_by_token! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char deserialize_str
        deserialize_string deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_map
    }

    fn is_human_readable(&self) -> bool {
        IS_HUMAN_READABLE
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit(visitor).inspect(|_| self.taken = Some(Taken::Buffered))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit(visitor).inspect(|_| self.taken = Some(Taken::Skipped))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.takes(Token::Null)? {
            return visitor.visit_none();
        }
        match self.peek()? {
            Token::Some => self.visit(visitor),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// Also reads bytes, because some types write those and read a `Vec<u8>` or an array.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Token::Bytes(length) = self.peek()? else { return self.visit(visitor) };
        self.peeked = None;
        self.bytes(length, |bytes, _| {
            SeqDeserializer::new(bytes.iter().copied()).deserialize_seq(visitor)
        })
    }

    /// A tuple or an array has a fixed length, so it is never thinned, although its parts may be.
    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        let Token::Sequence(length) = self.peek()? else { return self.deserialize_seq(visitor) };
        self.peeked = None;
        self.items(length, |items| {
            items.start = None;
            visitor.visit_seq(items)
        })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    /// Skips the fields that a later build has added.
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        de::VariantAccess::unit_variant(self)?;
        visitor.visit_unit()
    }

    /// Also reads what an earlier build has written, in which the struct had no fields.
    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.peek()? == Token::Null {
            self.peeked = Some(Token::Map(Some(0)));
        }
        self.visit(visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if !self.takes(Token::Map(Some(1)))? {
            return visitor.visit_enum(Variant { decoder: self, has_content: false });
        }
        self.items(Some(0), |items| {
            visitor.visit_enum(Variant { decoder: &mut *items.decoder, has_content: true })
        })
    }

    #[inline]
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Token::Text(length) = self.peek()? else { return self.visit(visitor) };
        self.peeked = None;
        self.bytes(length, |bytes, trail| {
            let name = text(&bytes)?;
            if IS_STATE {
                trail.path.extend([".", name]);
            }
            visitor.visit_str(name)
        })
    }
}

/// The elements of a sequence, or the entries of a map.
struct Items<'a, R, const IS_STATE: bool> {
    decoder: &'a mut Decoder<R, IS_STATE>,
    /// `None` until the end mark, if their number is not known.
    left: Option<u32>,
    /// The position of the first item, if the collection may be thinned.
    start: Option<u64>,
    /// The length of the path that leads to the collection.
    path_bytes: usize,
    /// The type of the collection.
    kind: &'static str,
    /// Where the present key begins within [`Suspects::keys`].
    key_start: usize,
}

impl<'de, R: Input<'de>, const IS_STATE: bool> Items<'_, R, IS_STATE> {
    /// Begins the next item, and returns whether there is one.
    #[inline]
    fn advance(&mut self) -> Result<bool, Error> {
        if IS_STATE {
            self.decoder.trail.path.truncate(self.path_bytes);
            self.decoder.suspects.keys.truncate(self.key_start);
            self.decoder.taken = None;
        }
        match self.left {
            Some(0) => return Ok(false),
            Some(left) => self.left = Some(left - 1),
            None if self.decoder.takes(Token::End)? => {
                self.left = Some(0);
                return Ok(false);
            }
            None => {}
        }
        Ok(true)
    }

    /// How many items are left, unless the collection would reserve room for many that are dropped.
    fn expected(&self) -> Option<usize> {
        let left = self.left.filter(|left| self.decoder.trail.is_sure_to_keep(u64::from(*left)));
        left.map(|left| left as usize)
    }

    /// Reads the next item. If a state is only being read back and this collection has grown large,
    /// reads all remaining items instead, and drops each at once.
    #[inline]
    fn next_kept<T>(
        &mut self,
        next: impl Fn(&mut Self) -> Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        let trail = &self.decoder.trail;
        if !IS_STATE || self.start.is_none_or(|start| trail.keeps(trail.position - start)) {
            return next(self);
        }
        while next(self)?.is_some() {
            self.decoder.trail.dropped += 1;
        }
        Ok(None)
    }
}

impl<'de, R: Input<'de>, const IS_STATE: bool> de::SeqAccess<'de> for Items<'_, R, IS_STATE> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.advance()?.then(|| self.decoder.value(seed)).transpose()
    }

    #[inline]
    fn next_element<T: Deserialize<'de>>(&mut self) -> Result<Option<T>, Error> {
        self.next_kept(|items| items.next_element_seed(PhantomData))
    }

    fn size_hint(&self) -> Option<usize> {
        self.expected()
    }
}

impl<'de, R: Input<'de>, const IS_STATE: bool> de::MapAccess<'de> for Items<'_, R, IS_STATE> {
    type Error = Error;

    #[inline]
    fn next_key_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, Error>
    where
        S: DeserializeSeed<'de>,
    {
        if !self.advance()? {
            return Ok(None);
        }
        self.decoder.suspects.is_in_key =
            IS_STATE && matches!(self.decoder.peek()?, Token::Text(_));
        let key = seed.deserialize(&mut *self.decoder);
        self.decoder.suspects.is_in_key = false;
        key.map(Some)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let Items { decoder, kind, path_bytes, key_start, .. } = self;
        if !IS_STATE {
            return decoder.value(seed);
        }
        let Suspects { filled, is_dropped, .. } = decoder.suspects;
        decoder.suspects.is_dropped |= decoder.suspects.drops(*key_start);
        decoder.taken = None;
        let value = decoder.value(seed)?;

        let Decoder { suspects, trail, taken, .. } = &mut **decoder;
        if let Some(taken) = taken.filter(|_| filled < suspects.filled && !suspects.is_dropped) {
            suspects.note(taken, kind, &trail.path[..*path_bytes], *key_start);
        }
        suspects.is_dropped = is_dropped;
        Ok(value)
    }

    fn next_entry<K, V>(&mut self) -> Result<Option<(K, V)>, Error>
    where
        K: Deserialize<'de>,
        V: Deserialize<'de>,
    {
        self.next_kept(|items| items.next_entry_seed(PhantomData, PhantomData))
    }

    fn size_hint(&self) -> Option<usize> {
        self.expected()
    }
}

/// The name of a variant. One without content reads as if a null followed.
struct Variant<'a, R, const IS_STATE: bool> {
    decoder: &'a mut Decoder<R, IS_STATE>,
    has_content: bool,
}

impl<'a, 'de, R: Input<'de>, const IS_STATE: bool> de::EnumAccess<'de>
    for Variant<'a, R, IS_STATE>
{
    type Error = Error;
    type Variant = &'a mut Decoder<R, IS_STATE>;

    #[inline]
    fn variant_seed<S>(self, seed: S) -> Result<(S::Value, Self::Variant), Error>
    where
        S: DeserializeSeed<'de>,
    {
        let name = seed.deserialize(&mut *self.decoder)?;
        if !self.has_content {
            self.decoder.peeked = Some(Token::Null);
        }
        Ok((name, self.decoder))
    }
}

impl<'de, R: Input<'de>, const IS_STATE: bool> de::VariantAccess<'de>
    for &mut Decoder<R, IS_STATE>
{
    type Error = Error;

    /// Skips the fields that a later build has added.
    fn unit_variant(self) -> Result<(), Error> {
        match self.peek()? {
            Token::Map(_) => self.visit(IgnoredAny).map(|IgnoredAny| ()),
            _ => <()>::deserialize(self),
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.value(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &[], visitor)
    }
}
