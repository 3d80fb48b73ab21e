//! Writes serde's data model as MessagePack.

use std::io::Write;

use rmp::encode;
use serde::ser::{self, Serialize, Serializer};

use super::{Error, IS_HUMAN_READABLE, extension};

type Written = Result<(), Error>;

/// Writes one value.
pub(super) struct Encoder<'a, W> {
    output: &'a mut W,
    /// How many `Some`s enclose the value directly.
    somes: usize,
}

impl<'a, W: Write> Encoder<'a, W> {
    pub(super) fn new(output: &'a mut W) -> Encoder<'a, W> {
        Encoder { output, somes: 0 }
    }

    fn extension(&mut self, kind: i8, data: &[u8]) -> Written {
        encode::write_ext_meta(self.output, narrow(data.len())?, kind)?;
        Ok(self.output.write_all(data)?)
    }

    /// Begins a variant with content, which is a map from its name to that content.
    fn variant(self, name: &str) -> Result<Self, Error> {
        encode::write_map_len(self.output, 1)?;
        encode::write_str(self.output, name)?;
        Ok(Encoder::new(self.output))
    }
}

#[inline]
fn narrow(length: usize) -> Result<u32, Error> {
    u32::try_from(length).map_err(|_| Error::invalid("a value has 2^32 or more elements or bytes"))
}

macro_rules! write_scalars {
    ($($method:ident($kind:ty) => $write:ident,)*) => { $(
        fn $method(self, value: $kind) -> Written {
            encode::$write(self.output, value.into())?;
            Ok(())
        }
    )* };
}

impl<'a, W: Write> Serializer for Encoder<'a, W> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Items<'a, W>;
    type SerializeTuple = Items<'a, W>;
    type SerializeTupleStruct = Items<'a, W>;
    type SerializeTupleVariant = Items<'a, W>;
    type SerializeMap = Items<'a, W>;
    type SerializeStruct = Items<'a, W>;
    type SerializeStructVariant = Items<'a, W>;

    write_scalars! {
        serialize_bool(bool) => write_bool,
        serialize_i8(i8) => write_sint,
        serialize_i16(i16) => write_sint,
        serialize_i32(i32) => write_sint,
        serialize_i64(i64) => write_sint,
        serialize_u8(u8) => write_uint,
        serialize_u16(u16) => write_uint,
        serialize_u32(u32) => write_uint,
        serialize_u64(u64) => write_uint,
        serialize_f32(f32) => write_f32,
        serialize_f64(f64) => write_f64,
    }

    fn is_human_readable(&self) -> bool {
        IS_HUMAN_READABLE
    }

    fn serialize_u128(mut self, value: u128) -> Written {
        match u64::try_from(value) {
            Ok(value) => self.serialize_u64(value),
            Err(_) => self.extension(extension::U128, &value.to_be_bytes()),
        }
    }

    fn serialize_i128(mut self, value: i128) -> Written {
        match (u128::try_from(value), i64::try_from(value)) {
            (Ok(value), _) => self.serialize_u128(value),
            (_, Ok(value)) => self.serialize_i64(value),
            _ => self.extension(extension::I128, &value.to_be_bytes()),
        }
    }

    fn serialize_char(self, value: char) -> Written {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Written {
        encode::write_str_len(self.output, narrow(value.len())?)?;
        Ok(self.output.write_all(value.as_bytes())?)
    }

    fn serialize_bytes(self, value: &[u8]) -> Written {
        encode::write_bin_len(self.output, narrow(value.len())?)?;
        Ok(self.output.write_all(value)?)
    }

    fn serialize_none(self) -> Written {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        value.serialize(Encoder { somes: self.somes + 1, ..self })
    }

    fn serialize_unit(mut self) -> Written {
        for _ in 0..self.somes {
            self.extension(extension::SOME, &[0])?;
        }
        Ok(encode::write_nil(self.output)?)
    }

    fn serialize_unit_struct(self, _: &str) -> Written {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Written {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Written {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Written {
        value.serialize(self.variant(variant)?)
    }

    fn serialize_seq(mut self, length: Option<usize>) -> Result<Items<'a, W>, Error> {
        match length {
            Some(length) => _ = encode::write_array_len(self.output, narrow(length)?)?,
            None => self.extension(extension::SEQUENCE, &[0])?,
        }
        Ok(Items { output: self.output, needs_end: length.is_none() })
    }

    fn serialize_tuple(self, length: usize) -> Result<Items<'a, W>, Error> {
        self.serialize_seq(Some(length))
    }

    fn serialize_tuple_struct(self, _: &str, length: usize) -> Result<Items<'a, W>, Error> {
        self.serialize_seq(Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        length: usize,
    ) -> Result<Items<'a, W>, Error> {
        self.variant(variant)?.serialize_seq(Some(length))
    }

    fn serialize_map(mut self, length: Option<usize>) -> Result<Items<'a, W>, Error> {
        match length {
            Some(length) => _ = encode::write_map_len(self.output, narrow(length)?)?,
            None => self.extension(extension::MAP, &[0])?,
        }
        Ok(Items { output: self.output, needs_end: length.is_none() })
    }

    fn serialize_struct(self, _: &str, length: usize) -> Result<Items<'a, W>, Error> {
        self.serialize_map(Some(length))
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        length: usize,
    ) -> Result<Items<'a, W>, Error> {
        self.variant(variant)?.serialize_map(Some(length))
    }
}

/// Writes the elements, entries or fields of a value that has begun.
pub(super) struct Items<'a, W> {
    output: &'a mut W,
    /// Whether their number was unknown at the beginning.
    needs_end: bool,
}

macro_rules! write_items {
    ($($kind:ident: $($method:ident($($name:ident)?)),+;)*) => { $(
        impl<W: Write> ser::$kind for Items<'_, W> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T>(&mut self, $($name: &'static str,)? value: &T) -> Written
            where
                T: Serialize + ?Sized,
            {
                $(encode::write_str(self.output, $name)?;)?
                value.serialize(Encoder::new(self.output))
            })+

            fn end(self) -> Written {
                match self.needs_end {
                    true => Encoder::new(self.output).extension(extension::END, &[0]),
                    false => Ok(()),
                }
            }
        }
    )* };
}

write_items! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}
