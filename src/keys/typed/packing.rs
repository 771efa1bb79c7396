//! Stores the sequences of `u8` in a typed value with one byte for each element. Serde presents
//! them as numbers, and MessagePack takes two bytes for each number from 128 up.
//!
//! A packed sequence is a MessagePack extension. `tracer` calls `pack` while it encodes a value.
//! While a value is decoded, `probe` passes each extension to `Extension::read`, and presents a
//! packed one as a sequence of numbers again. No type can therefore tell that it was packed,
//! whatever type has written it.
//!
//! A binary string would not do. It could not be told from one that a type has written itself, and
//! inside a tagged, untagged or flattened part serde takes it for text and never for a sequence.

use std::marker::PhantomData;
use std::{array, slice};

use serde::de::value::{SeqDeserializer, U32Deserializer};
use serde::de::{self, DeserializeSeed, IntoDeserializer, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, forward_to_deserialize_any};

/// The type of the extension.
pub(super) const PACKED: i8 = 0x7f;

/// Writes a sequence of `u8` to a serializer of `rmp_serde`.
pub(super) fn pack<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    let extension = (PACKED, Binary(bytes));
    out.serialize_newtype_struct(rmp_serde::MSGPACK_EXT_STRUCT_NAME, &extension)
}

struct Binary<'a>(&'a [u8]);

impl Serialize for Binary<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(self.0)
    }
}

/// A MessagePack extension that has been read. `E` is the error type of the decoder.
pub(super) enum Extension<'de, E> {
    Packed(Unpacked<'de, E>),
    /// One that the program has written itself. It is presented as `rmp_serde` does: as a pair of
    /// its type and its bytes.
    Other(SeqDeserializer<array::IntoIter<ExtensionPart<'de, E>, 2>, E>),
}

impl<'de, E: de::Error> Extension<'de, E> {
    /// Reads the newtype struct that `rmp_serde` makes of an extension. The bytes are not copied.
    pub(super) fn read(source: impl Deserializer<'de, Error = E>) -> Result<Self, E> {
        let (kind, bytes) = <(i8, &[u8])>::deserialize(source)?;
        if kind == PACKED {
            return Ok(Self::Packed(Unpacked(bytes.iter(), PhantomData)));
        }

        let parts = [ExtensionPart::Kind(kind, PhantomData), ExtensionPart::Bytes(bytes)];
        Ok(Self::Other(SeqDeserializer::new(parts.into_iter())))
    }
}

/// The remaining elements of a packed sequence.
pub(super) struct Unpacked<'de, E>(slice::Iter<'de, u8>, PhantomData<E>);

impl<'de, E: de::Error> SeqAccess<'de> for Unpacked<'de, E> {
    type Error = E;

    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, E> {
        self.0.next().map(|&byte| seed.deserialize(Element(byte, PhantomData))).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.len())
    }
}

/// An element of a packed sequence. Like a number in a MessagePack array, it can also be read as a
/// `Some`, a newtype struct or the index of a variant.
struct Element<E>(u8, PhantomData<E>);

impl<'de, E: de::Error> Deserializer<'de> for Element<E> {
    type Error = E;

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        visitor.visit_u8(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        visitor.visit_some(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, E> {
        visitor.visit_enum(U32Deserializer::new(self.0.into()))
    }

    // The probe handles newtype structs, and does not pass them on.
    forward_to_deserialize_any! {
        bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The type or the bytes of an [`Extension::Other`].
pub(super) enum ExtensionPart<'de, E> {
    Kind(i8, PhantomData<E>),
    Bytes(&'de [u8]),
}

impl<'de, E: de::Error> IntoDeserializer<'de, E> for ExtensionPart<'de, E> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de, E: de::Error> Deserializer<'de> for ExtensionPart<'de, E> {
    type Error = E;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        match self {
            Self::Kind(kind, _) => visitor.visit_i8(kind),
            Self::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
        }
    }

    forward_to_deserialize_any! {
        bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier
        ignored_any
    }
}
