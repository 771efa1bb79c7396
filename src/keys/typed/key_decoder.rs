//! Reverses the [encoder](super::key_encoder) of keys.
//!
//! Scans and change feeds decode typed keys here. A key is also decoded after it is encoded, to
//! refuse one that would be read back as another.
//!
//! The bytes name no fields or types, so the Rust type drives the decoding. Numbers are big-endian,
//! with bits flipped so that negative ones sort first. A string, sequence or map runs up to the
//! byte `END`. An element that starts with `END` or `ESCAPE` is preceded by `ESCAPE`.

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, Visitor};

use super::key_encoder::{END, ESCAPE, FIRST_TAG};
use super::limits::Nesting;

type Result<T> = std::result::Result<T, Error>;

pub(super) fn decode<K: DeserializeOwned>(bytes: &[u8]) -> Result<K> {
    decode_with(std::marker::PhantomData, bytes)
}

pub(crate) fn decode_with<'de, S: DeserializeSeed<'de>>(seed: S, bytes: &[u8]) -> Result<S::Value> {
    let mut decoder = Decoder { rest: bytes, is_at_element: false, nesting: Nesting::default() };
    let key = seed.deserialize(&mut decoder)?;
    if decoder.rest.is_empty() { Ok(key) } else { Err(Error::custom("the key is too long")) }
}

struct Decoder<'a> {
    rest: &'a [u8],
    /// Whether the next byte starts an element, and so may be [`ESCAPE`].
    is_at_element: bool,
    nesting: Nesting,
}

fn truncated() -> Error {
    Error::custom("the key is too short")
}

impl Decoder<'_> {
    /// Decodes a part one level further down.
    fn nested<T>(&mut self, decode: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.nesting.enter()?;
        let part = decode(self);
        self.nesting.leave();
        part
    }

    fn fixed<const LEN: usize>(&mut self) -> Result<[u8; LEN]> {
        if std::mem::take(&mut self.is_at_element) {
            self.rest = self.rest.strip_prefix(&[ESCAPE]).unwrap_or(self.rest);
        }
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// Reads the tag of an enum with `count` variants. `bool` and `Option` count as enums of two.
    fn variant(&mut self, count: usize) -> Result<u8> {
        let [tag] = self.fixed()?;
        let variant = tag.checked_sub(FIRST_TAG).filter(|variant| usize::from(*variant) < count);
        variant.ok_or_else(|| Error::custom(format!("the key has the unknown tag {tag}")))
    }

    /// Returns whether the sequence has another element. If not, this consumes its `END`.
    fn has_element(&mut self) -> Result<bool> {
        let (&first, rest) = self.rest.split_first().ok_or_else(truncated)?;
        self.is_at_element = first != END;
        if first == END {
            self.rest = rest;
        }
        Ok(self.is_at_element)
    }

    fn bytes(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(self.rest.iter().take_while(|b| **b != END).count());
        while self.has_element()? {
            bytes.extend(self.fixed::<1>()?);
        }
        Ok(bytes)
    }
}

macro_rules! integers {
    ($($method:ident $visit:ident: $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(<$type>::from_be_bytes(self.fixed()?) ^ <$type>::MIN)
        }
    )*};
}

/// Defines methods that differ only in their names and in the arguments that they ignore.
macro_rules! methods {
    ($($method:ident($($ignored:ty),*))|+, |$decoder:ident, $visitor:ident| $body:expr) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $ignored,)* $visitor: V) -> Result<V::Value> {
            let $decoder = self;
            $body
        }
    )+};
}

#[allow(clippy::big_endian_bytes, reason = "keys must sort like numbers")]
impl<'de> de::Deserializer<'de> for &mut Decoder<'_> {
    type Error = Error;

    integers!(deserialize_u8 visit_u8: u8, deserialize_i8 visit_i8: i8);
    integers!(deserialize_u16 visit_u16: u16, deserialize_i16 visit_i16: i16);
    integers!(deserialize_u32 visit_u32: u32, deserialize_i32 visit_i32: i32);
    integers!(deserialize_u64 visit_u64: u64, deserialize_i64 visit_i64: i64);
    integers!(deserialize_u128 visit_u128: u128, deserialize_i128 visit_i128: i128);

    methods!(
        deserialize_any() | deserialize_identifier() | deserialize_ignored_any(),
        |_decoder, _visitor| Err(Error::custom(
            "a key does not describe itself, so it cannot use `untagged`, `tag` or `flatten`"
        ))
    );

    methods!(deserialize_str() | deserialize_string(), |decoder, visitor| {
        visitor.visit_string(String::from_utf8(decoder.bytes()?).map_err(Error::custom)?)
    });

    methods!(deserialize_bytes() | deserialize_byte_buf(), |decoder, visitor| {
        visitor.visit_byte_buf(decoder.bytes()?)
    });

    methods!(deserialize_unit() | deserialize_unit_struct(&str), |_decoder, visitor| {
        visitor.visit_unit()
    });

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let bits = u32::from_be_bytes(self.fixed()?);
        visitor.visit_f32(f32::from_bits(if bits >> 31 == 0 { !bits } else { bits ^ 1 << 31 }))
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let bits = u64::from_be_bytes(self.fixed()?);
        visitor.visit_f64(f64::from_bits(if bits >> 63 == 0 { !bits } else { bits ^ 1 << 63 }))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.variant(2)? == 1)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let letter = char::try_from(u32::from_be_bytes(self.fixed()?));
        visitor.visit_char(letter.map_err(Error::custom)?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.variant(2)? == 0 {
            return visitor.visit_none();
        }
        self.nested(|decoder| visitor.visit_some(decoder))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements { decoder: self, left: None })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(Elements { decoder: self, left: None })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements { decoder: self, left: Some(len) })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    methods!(deserialize_enum(&str, &[&str]), |decoder, visitor| visitor.visit_enum(decoder));

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Elements<'a, 'b> {
    decoder: &'a mut Decoder<'b>,
    /// The number of fields that are left, unless the elements end with [`END`].
    left: Option<usize>,
}

impl<'de> de::SeqAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let before = self.decoder.rest.len();
        let has_next = self.left.map_or_else(|| self.decoder.has_element(), |left| Ok(left > 0))?;
        if !has_next {
            return Ok(None);
        }

        self.left = self.left.map(|left| left - 1);
        let element = self.decoder.nested(|decoder| seed.deserialize(decoder))?;
        if self.left.is_none() && self.decoder.rest.len() == before {
            // Such a sequence would never end.
            return Err(Error::custom("an element of a sequence has no bytes"));
        }
        Ok(Some(element))
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        self.decoder.nested(|decoder| seed.deserialize(decoder))
    }
}

impl<'de> de::EnumAccess<'de> for &mut Decoder<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self)> {
        let variant = U32Deserializer::<Error>::new(self.variant(usize::MAX)?.into());
        Ok((seed.deserialize(variant)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Decoder<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        self.nested(|decoder| seed.deserialize(decoder))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        de::Deserializer::deserialize_tuple(self, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value> {
        self.tuple_variant(fields.len(), visitor)
    }
}
