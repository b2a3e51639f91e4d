//! The serde deserializer. It accepts exactly the input that bincode's does.

use core::fmt;

use serde::de::value::U32Deserializer;
use serde::de::{self, Deserialize, DeserializeSeed, Visitor};
use thiserror::Error;

use super::{CONFIG, ONE_BYTE_MAX};

/// The only error. It has no fields, so passing it on generates almost no code.
#[derive(Debug, Error)]
#[error("invalid encoding")]
pub(super) struct Invalid;

impl de::Error for Invalid {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

type Result<T> = core::result::Result<T, Invalid>;

/// Reads values from a slice.
pub(super) struct Decoder<'de> {
    input: &'de [u8],
    /// The bytes that may still be decoded. An integer counts with its full width, however short its encoding.
    budget: usize,
}

impl<'de> Decoder<'de> {
    pub(super) fn new(input: &'de [u8], budget: usize) -> Self {
        Self { input, budget }
    }

    pub(super) fn unread_bytes(&self) -> usize {
        self.input.len()
    }

    #[inline(never)]
    pub(super) fn read<T: Deserialize<'de>>(&mut self) -> Result<T> {
        T::deserialize(self)
    }

    #[inline]
    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.budget = self.budget.checked_sub(bytes).ok_or(Invalid)?;
        Ok(())
    }

    #[inline(never)]
    fn scalar<T: bincode::Decode<()>>(&mut self) -> Result<T> {
        self.charge(size_of::<T>())?;
        self.uncharged()
    }

    #[inline]
    fn uncharged<T: bincode::Decode<()>>(&mut self) -> Result<T> {
        let (value, used) = bincode::decode_from_slice(self.input, CONFIG).map_err(|_| Invalid)?;
        self.input = self.input.get(used..).ok_or(Invalid)?;
        Ok(value)
    }

    #[inline(never)]
    fn unsigned<T: bincode::Decode<()> + From<u8>>(&mut self) -> Result<T> {
        let [byte @ 0..=ONE_BYTE_MAX, rest @ ..] = self.input else {
            return self.scalar();
        };
        self.charge(size_of::<T>())?;
        self.input = rest;
        Ok(T::from(*byte))
    }

    /// Inlined, because names and hashes are sequences of single bytes.
    #[inline]
    fn byte(&mut self) -> Result<u8> {
        let (byte, rest) = self.input.split_first().ok_or(Invalid)?;
        self.charge(1)?;
        self.input = rest;
        Ok(*byte)
    }

    #[inline(never)]
    fn flag(&mut self) -> Result<bool> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Invalid),
        }
    }

    fn character(&mut self) -> Result<char> {
        let value: char = self.uncharged()?;
        self.charge(value.len_utf8())?;
        Ok(value)
    }

    fn length(&mut self) -> Result<usize> {
        usize::try_from(self.unsigned::<u64>()?).map_err(|_| Invalid)
    }

    fn bytes(&mut self) -> Result<&'de [u8]> {
        let length = self.length()?;
        self.charge(length)?;
        self.input.split_off(..length).ok_or(Invalid)
    }

    fn text(&mut self) -> Result<&'de str> {
        str::from_utf8(self.bytes()?).map_err(|_| Invalid)
    }
}

macro_rules! primitives {
    ($($method:ident: $read:ident => $visit:ident,)*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.$read()?)
        })*
    };
}

impl<'de> de::Deserializer<'de> for &mut Decoder<'de> {
    type Error = Invalid;

    primitives! {
        deserialize_bool: flag => visit_bool,
        deserialize_u8: byte => visit_u8,
        deserialize_u16: unsigned => visit_u16,
        deserialize_u32: unsigned => visit_u32,
        deserialize_u64: unsigned => visit_u64,
        deserialize_u128: scalar => visit_u128,
        deserialize_i8: scalar => visit_i8,
        deserialize_i16: scalar => visit_i16,
        deserialize_i32: scalar => visit_i32,
        deserialize_i64: scalar => visit_i64,
        deserialize_i128: scalar => visit_i128,
        deserialize_f32: scalar => visit_f32,
        deserialize_f64: scalar => visit_f64,
        deserialize_char: character => visit_char,
        deserialize_str: text => visit_borrowed_str,
        deserialize_bytes: bytes => visit_borrowed_bytes,
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }

    /// The encoding does not describe itself.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Invalid)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline(never)]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_string(self.text()?.into())
    }

    #[inline(never)]
    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_byte_buf(self.bytes()?.into())
    }

    #[inline(never)]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.flag()? {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    #[inline(never)]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let length = self.length()?;
        visitor.visit_seq(Elements(self, length))
    }

    #[inline(never)]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let length = self.length()?;
        visitor.visit_map(Elements(self, length))
    }

    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements(self, length))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_seq(Elements(self, length))
    }

    #[inline(never)]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_seq(Fields(self))
    }

    #[inline(never)]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(self)
    }
}

/// The fields of a struct or variant. Its visitor knows their number, so they are not counted.
struct Fields<'a, 'de>(&'a mut Decoder<'de>);

impl<'de> de::SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Invalid;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        seed.deserialize(&mut *self.0).map(Some)
    }

    #[inline]
    fn next_element<T: Deserialize<'de>>(&mut self) -> Result<Option<T>> {
        match T::deserialize(&mut *self.0) {
            Ok(value) => Ok(Some(value)),
            Err(Invalid) => Err(Invalid),
        }
    }
}

impl<'de> de::EnumAccess<'de> for &mut Decoder<'de> {
    type Error = Invalid;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let index = U32Deserializer::<Invalid>::new(self.unsigned()?);
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Decoder<'de> {
    type Error = Invalid;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    #[inline]
    fn newtype_variant<T: Deserialize<'de>>(self) -> Result<T> {
        T::deserialize(self)
    }

    #[inline(never)]
    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields(self))
    }

    #[inline(never)]
    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields(self))
    }
}

/// A sequence, tuple or map, with the number of its unread elements.
struct Elements<'a, 'de>(&'a mut Decoder<'de>, usize);

impl<'de> de::SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Invalid;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.1 == 0 {
            return Ok(None);
        }
        self.1 -= 1;
        seed.deserialize(&mut *self.0).map(Some)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.1)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, 'de> {
    type Error = Invalid;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.0)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.1)
    }
}
