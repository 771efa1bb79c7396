//! A deserializer that wraps another one, and notices a type whose decoding may depend on the data.
//! Such a type calls `deserialize_any`, or ignores a part that was stored.
//!
//! `value` decodes every typed value through this wrapper, and uses its `Findings` twice. A put
//! learns whether similar values can later be accepted without decoding them as a check. A read
//! learns whether it must look for a loss.
//!
//! A *part* is a field, an element or the content of a variant. It is *opaque* if it is read with
//! `deserialize_any`, as for an untagged enum, because the wrapper cannot see how it is used.
//!
//! The wrapper also presents [packed](super::packing) bytes as a sequence, and refuses a sequence
//! of which the type reads only the start.

use std::any::type_name;
use std::fmt;

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::packing::Extension;
use super::value::Findings;

/// Wraps a deserializer, and everything through which that reaches the parts of a value.
pub(super) struct Probe<'a, T>(pub T, pub &'a Findings);

type Name = &'static str;

macro_rules! requests {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error>
        where
            V: Visitor<'de>,
        {
            self.0.$method($($argument,)* Probe(visitor, self.1))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Probe<'_, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.depends_on_data.set(true);
        self.0.deserialize_any(Probe(visitor, self.1))
    }

    /// An ignored field is read back as itself only while it has its default.
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.depends_on_data.set(true);
        self.0.deserialize_ignored_any(Probe(visitor, self.1))
    }

    /// MessagePack has no bytes for a newtype struct. Answering the request here leaves extensions
    /// as the only newtype structs that the wrapped deserializer reports.
    fn deserialize_newtype_struct<V>(self, name: Name, visitor: V) -> Result<V::Value, D::Error>
    where
        V: Visitor<'de>,
    {
        if name == rmp_serde::MSGPACK_EXT_STRUCT_NAME {
            return self.0.deserialize_newtype_struct(name, Probe(visitor, self.1));
        }
        visitor.visit_newtype_struct(self)
    }

    requests! {
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_f32() deserialize_f64() deserialize_bool() deserialize_char()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_identifier()
        deserialize_unit_struct(name: Name)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: Name, len: usize)
        deserialize_struct(name: Name, fields: &'static [Name])
        deserialize_enum(name: Name, variants: &'static [Name])
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $type:ty)?))*) => {$(
        fn $method<E: de::Error>(self, $($argument: $type)?) -> Result<V::Value, E> {
            self.0.$method($($argument)?)
        }
    )*};
}

/// Serde also reads a number as a float of another width, or as the position of a variant. The
/// compiler evaluates the test, so other visitors pay nothing.
macro_rules! numbers {
    ($($method:ident($type:ty))*) => {$(
        #[inline]
        fn $method<E: de::Error>(self, number: $type) -> Result<V::Value, E> {
            let wanted = type_name::<V::Value>();
            let is_float = wanted == "f32" || wanted == "f64";
            if is_float && wanted != stringify!($type) || wanted.ends_with("::__Field") {
                self.1.has_converted.set(true);
            }
            self.0.$method(number)
        }
    )*};
}

macro_rules! compounds {
    ($($method:ident($source:ident) $(counted in $nesting:ident)?,)*) => {$(
        fn $method<S: $source<'de>>(self, source: S) -> Result<V::Value, S::Error> {
            $(self.1.$nesting.enter()?;)?
            let value = self.0.$method(Probe(source, self.1));
            $(self.1.$nesting.leave();)?
            value
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Probe<'_, V> {
    type Value = V::Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(out)
    }

    numbers! {
        visit_u8(u8) visit_u16(u16) visit_u32(u32) visit_u64(u64) visit_f32(f32) visit_f64(f64)
        visit_i8(i8) visit_i16(i16) visit_i32(i32) visit_i64(i64) visit_i128(i128)
    }

    /// `rmp_serde` casts a negative number.
    fn visit_u128<E: de::Error>(self, number: u128) -> Result<V::Value, E> {
        if number.cast_signed() < 0 {
            self.1.has_converted.set(true);
            self.1.has_huge_number.set(true);
        }
        self.0.visit_u128(number)
    }

    scalars! {
        visit_bool(value: bool) visit_char(letter: char)
        visit_str(text: &str) visit_borrowed_str(text: &'de str) visit_string(text: String)
        visit_bytes(bytes: &[u8]) visit_borrowed_bytes(bytes: &'de [u8])
        visit_byte_buf(bytes: Vec<u8>) visit_none() visit_unit()
    }

    compounds! {
        visit_some(Deserializer) counted in options,
        visit_enum(EnumAccess) counted in variants,
        visit_map(MapAccess),
    }

    fn visit_newtype_struct<S: Deserializer<'de>>(self, source: S) -> Result<V::Value, S::Error> {
        match Extension::read(source)? {
            Extension::Packed(elements) => self.visit_seq(elements),
            Extension::Other(parts) => self.0.visit_newtype_struct(Probe(parts, self.1)),
        }
    }

    /// `rmp_serde` checks the length of an array, but not of bytes that are read as one.
    fn visit_seq<S: SeqAccess<'de>>(self, mut source: S) -> Result<V::Value, S::Error> {
        let value = self.0.visit_seq(Probe(&mut source, self.1))?;

        match source.size_hint() {
            None | Some(0) => Ok(value),
            Some(left) => Err(de::Error::custom(format_args!(
                "the length of a sequence exceeds that of its type by {left}"
            ))),
        }
    }
}

impl<'de, T: DeserializeSeed<'de>> DeserializeSeed<'de> for Probe<'_, T> {
    type Value = T::Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<T::Value, D::Error> {
        self.0.deserialize(Probe(source, self.1))
    }
}

macro_rules! parts {
    ($($method:ident -> $part:ty),*) => {$(
        fn $method<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<$part, A::Error> {
            self.0.$method(Probe(seed, self.1))
        }
    )*};
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Probe<'_, A> {
    type Error = A::Error;

    parts!(next_element_seed -> Option<T::Value>);

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Probe<'_, A> {
    type Error = A::Error;

    parts!(next_key_seed -> Option<T::Value>, next_value_seed -> T::Value);

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Probe<'a, A> {
    type Error = A::Error;
    type Variant = Probe<'a, A::Variant>;

    fn variant_seed<T>(self, seed: T) -> Result<(T::Value, Self::Variant), A::Error>
    where
        T: DeserializeSeed<'de>,
    {
        let (name, variant) = self.0.variant_seed(Probe(seed, self.1))?;
        Ok((name, Probe(variant, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Probe<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, A::Error> {
        self.0.newtype_variant_seed(Probe(seed, self.1))
    }

    requests! {
        tuple_variant(len: usize)
        struct_variant(fields: &'static [Name])
    }
}
