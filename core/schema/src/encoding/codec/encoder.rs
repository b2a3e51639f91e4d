//! The serde serializer. It writes exactly the bytes that bincode's does.

use alloc::vec::Vec;
use core::fmt;

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::ser::{self, Serialize};
use thiserror::Error;

use super::{CONFIG, ONE_BYTE_MAX};

/// An error without values, so that no code checks for it. A type that cannot be encoded is a bug.
#[derive(Debug, Error)]
pub(super) enum Never {}

impl ser::Error for Never {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        panic!("cannot encode a value: {reason}")
    }
}

type Result<T = ()> = core::result::Result<T, Never>;

/// Appends values to a buffer.
pub(super) struct Encoder(pub(super) Vec<u8>);

impl Encoder {
    #[inline(never)]
    pub(super) fn value<T: Serialize + ?Sized>(&mut self, value: &T) {
        let Ok(()) = value.serialize(self);
    }

    /// Inlined, because names and hashes are sequences of single bytes.
    #[inline]
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) {
        let Ok(()) = value.serialize(self);
    }

    #[inline(never)]
    fn scalar<T: bincode::Encode>(&mut self, value: T) {
        bincode::encode_into_writer(value, self, CONFIG).expect("the buffer grows");
    }

    /// The encoding of an integer does not depend on its width.
    #[inline(never)]
    fn unsigned(&mut self, value: u64) {
        match u8::try_from(value) {
            Ok(byte @ 0..=ONE_BYTE_MAX) => self.0.push(byte),
            _ => self.scalar(value),
        }
    }

    #[inline]
    fn byte(&mut self, value: u8) {
        self.0.push(value);
    }

    fn length(&mut self, length: Option<usize>) {
        self.unsigned(length.expect("collections know their length") as u64);
    }
}

impl Writer for Encoder {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> core::result::Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

macro_rules! primitives {
    ($($method:ident($type:ty) => $write:ident($written:ty),)*) => {
        $(#[inline]
        fn $method(self, value: $type) -> Result {
            self.$write(<$written>::from(value));
            Ok(())
        })*
    };
}

impl ser::Serializer for &mut Encoder {
    type Ok = ();
    type Error = Never;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    primitives! {
        serialize_bool(bool) => unsigned(u64),
        serialize_u8(u8) => byte(u8),
        serialize_u16(u16) => unsigned(u64),
        serialize_u32(u32) => unsigned(u64),
        serialize_u64(u64) => unsigned(u64),
        serialize_u128(u128) => scalar(u128),
        serialize_i8(i8) => scalar(i8),
        serialize_i16(i16) => scalar(i16),
        serialize_i32(i32) => scalar(i32),
        serialize_i64(i64) => scalar(i64),
        serialize_i128(i128) => scalar(i128),
        serialize_f32(f32) => scalar(f32),
        serialize_f64(f64) => scalar(f64),
        serialize_char(char) => scalar(char),
        serialize_str(&str) => scalar(&str),
        serialize_bytes(&[u8]) => scalar(&[u8]),
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.serialize_bool(false)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.unsigned(1);
        self.value(value);
        Ok(())
    }

    fn serialize_unit(self) -> Result {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result {
        self.serialize_u32(index)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Result {
        self.unsigned(index.into());
        self.value(value);
        Ok(())
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Self> {
        self.length(length);
        Ok(self)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Self> {
        self.serialize_seq(length)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.unsigned(index.into());
        Ok(self)
    }

    #[inline]
    fn serialize_struct_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.unsigned(index.into());
        Ok(self)
    }
}

/// The parts of a container follow each other without names, separators or an end.
macro_rules! containers {
    ($($container:ident: $($method:ident($($name:ty)?) => $write:ident),+;)*) => {
        $(impl ser::$container for &mut Encoder {
            type Ok = ();
            type Error = Never;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result {
                self.$write(value);
                Ok(())
            })+

            #[inline]
            fn end(self) -> Result {
                Ok(())
            }
        })*
    };
}

containers! {
    SerializeSeq: serialize_element() => element;
    SerializeTuple: serialize_element() => element;
    SerializeTupleStruct: serialize_field() => value;
    SerializeTupleVariant: serialize_field() => value;
    SerializeMap: serialize_key() => value, serialize_value() => value;
    SerializeStruct: serialize_field(&str) => value;
    SerializeStructVariant: serialize_field(&str) => value;
}
