//! A deserializer that invents a sample of every struct and enum variant that a type can contain.
//!
//! Options are `Some`, collections have one element, and nested enums take their first variant. So appending a variant adds
//! one sample and changes no other.

use std::collections::{BTreeMap, BTreeSet};
use std::string::String;
use std::vec::Vec;
use std::{format, vec};

use polyfs_schema::codec;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Visitor};
use serde::{Deserializer, Serialize};

/// The samples of all types visited so far.
#[derive(Default)]
pub(super) struct Sampler {
    /// The field list and bytes of each struct or variant, by name.
    pub(super) samples: BTreeMap<String, String>,
    known_enums: BTreeSet<String>,
    /// Sequences of variant choices that lead to a variant without a sample.
    pending: Vec<Vec<u32>>,
    /// The choices for the current value; variant 0 follows them.
    plan: Vec<u32>,
    choices: Vec<u32>,
    bytes: Vec<u8>,
    /// The types of the fields read so far, for each open container.
    fields: Vec<Vec<String>>,
}

/// The folders that group the schema's modules. They are no part of a type's public path, nor of its golden lines.
pub(super) fn folders() -> impl Iterator<Item = &'static str> {
    let root = include_str!("../../../../core/schema/src/lib.rs").lines();
    root.filter_map(|line| line.strip_prefix("pub use self::")?.strip_suffix("::*;"))
}

/// The name of a type without module paths, except for its module within the schema if `qualified`.
pub(super) fn name_of<T>(qualified: bool) -> String {
    shorten(core::any::type_name::<T>(), qualified)
}

fn shorten(full: &str, qualified: bool) -> String {
    // The placeholder for openraft's types counts as part of the schema.
    let full = full.replace("polyfs_decoders::", "polyfs_schema::");
    if full.contains("__DeserializeWith") {
        return "custom".into();
    }
    let words = full.split_inclusive(['<', '(', '[', ' ']);
    words
        .map(|word| match word.split_once("polyfs_schema::") {
            Some((_, name)) if qualified => match name.split_once("::") {
                Some((first, rest)) if folders().any(|it| it == first) => rest,
                _ => name,
            },
            _ => word.rsplit("::").next().unwrap(),
        })
        .collect()
}

impl Sampler {
    /// Samples everything in `T`, and checks that the codec writes and reads exactly the sampled bytes.
    pub(super) fn visit<T: Serialize + DeserializeOwned>(&mut self) {
        self.pending = vec![vec![]];
        while let Some(plan) = self.pending.pop() {
            (self.plan, self.choices, self.bytes) = (plan, vec![], vec![]);
            let value = T::deserialize(&mut *self).unwrap();
            assert_eq!(codec::encode(&value), self.bytes, "{}", name_of::<T>(true));
            let decoded: T = codec::decode("sample", &self.bytes).unwrap();
            assert_eq!(codec::encode(&decoded), self.bytes);
        }
    }

    fn emit<T: Serialize>(&mut self, value: T) -> T {
        self.bytes.extend(codec::encode(&value));
        value
    }

    /// Reads a container whose bytes begin at `start`, and records it if it has a name.
    fn container<T>(
        &mut self,
        name: Option<String>,
        start: usize,
        labels: &[&str],
        read: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_canonical = self.choices.len() >= self.plan.len();
        self.fields.push(vec![]);
        let value = read(self)?;
        self.close(name.filter(|_| is_canonical), start, labels);
        Ok(value)
    }

    fn close(&mut self, name: Option<String>, start: usize, labels: &[&str]) {
        let mut fields = self.fields.pop().unwrap();
        for (field, label) in fields.iter_mut().zip(labels) {
            *field = format!("{label}: {field}");
        }
        if let Some(name) = name {
            let hex: Vec<_> = self.bytes[start..]
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            self.samples
                .insert(name, format!("({}) = {}", fields.join(", "), hex.concat()));
        }
    }

    fn field<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.fields
            .last_mut()
            .unwrap()
            .push(name_of::<S::Value>(false));
        seed.deserialize(self)
    }
}

macro_rules! primitives {
    ($($method:ident $visit:ident $value:expr;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.emit($value))
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    primitives! {
        deserialize_bool visit_bool true;
        deserialize_u8 visit_u8 0x08;
        deserialize_u16 visit_u16 0x1616;
        deserialize_u32 visit_u32 0x32;
        deserialize_u64 visit_u64 0x64;
        deserialize_u128 visit_u128 0x0128_0000;
        deserialize_i32 visit_i32 -32;
        deserialize_i64 visit_i64 -64;
        deserialize_string visit_str "s";
        deserialize_byte_buf visit_byte_buf vec![0xbb];
    }

    serde::forward_to_deserialize_any! { i8 i16 f32 f64 char str bytes unit_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        panic!("add a sample for {}", name_of::<V::Value>(true))
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.emit(1_u8);
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let len = self.emit(1);
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let len = self.emit(1);
        self.container(None, 0, &[], |it| visitor.visit_map(Elements(it, len)))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.container(None, 0, &[], |it| visitor.visit_seq(Elements(it, len)))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple_struct(name, 1, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        de::VariantAccess::tuple_variant(Named::of::<V::Value>(self), len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        de::VariantAccess::struct_variant(Named::of::<V::Value>(self), fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(Named::of::<V::Value>(self).choose(variants))
    }
}

/// A number of remaining elements.
struct Elements<'a>(&'a mut Sampler, usize);

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.1 == 0 {
            return Ok(None);
        }
        self.1 -= 1;
        self.0.field(seed).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.0.field(seed)
    }
}

/// A struct or variant whose fields are about to be read.
struct Named<'a> {
    sampler: &'a mut Sampler,
    name: String,
    start: usize,
}

impl<'a> Named<'a> {
    fn of<T>(sampler: &'a mut Sampler) -> Self {
        Self {
            name: name_of::<T>(true),
            start: sampler.bytes.len(),
            sampler,
        }
    }

    /// Selects the planned variant of this enum. On the first visit, it also plans the others.
    fn choose(mut self, variants: &[&str]) -> Self {
        let sampler = &mut *self.sampler;
        if sampler.known_enums.insert(self.name.clone()) {
            for other in (1..).take(variants.len() - 1) {
                sampler
                    .pending
                    .push([&sampler.choices[..], &[other]].concat());
            }
        }
        let index = *sampler.plan.get(sampler.choices.len()).unwrap_or(&0);
        sampler.choices.push(index);
        self.name = format!("{}::{}", self.name, variants[index as usize]);
        self
    }

    fn read<T>(
        self,
        labels: &[&str],
        read: impl FnOnce(&mut Sampler) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.sampler
            .container(Some(self.name), self.start, labels, read)
    }
}

impl<'de> de::EnumAccess<'de> for Named<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let index = *self.sampler.choices.last().unwrap();
        let index = U32Deserializer::<Error>::new(self.sampler.emit(index));
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Named<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.read(&[], |_| Ok(()))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.read(&[], |it| it.field(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.read(&[], |it| visitor.visit_seq(Elements(it, len)))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.read(fields, |it| visitor.visit_seq(Elements(it, fields.len())))
    }
}
