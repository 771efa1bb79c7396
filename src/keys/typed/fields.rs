//! Finds the fields that a type loses when it decodes a value from another version of itself.
//!
//! Serde ignores unknown fields, and inside a tagged enum or a flattened struct no decoder can see
//! that. This module therefore compares the value with what the type encodes again.

use std::collections::BTreeMap;

use rmp_serde::decode::Error;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// Returns a name that more fields have in `sent` than in `kept`, both of which are MessagePack. A
/// field that is `None` does not count, because its absence means the same.
pub(crate) fn lost_field<'a>(sent: &'a [u8], kept: &'a [u8]) -> Result<Option<&'a str>, Error> {
    if sent == kept {
        return Ok(None);
    }

    let mut counts = BTreeMap::new();
    for (bytes, step) in [(sent, 1), (kept, -1)] {
        Counter { counts: &mut counts, step }
            .deserialize(&mut rmp_serde::Deserializer::from_read_ref(bytes))?;
    }
    Ok(counts.into_iter().find(|(_, count)| *count > 0).map(|(name, _)| name))
}

/// Adds `step` to the count of each name in a value.
struct Counter<'c, 'a> {
    counts: &'c mut BTreeMap<&'a str, i64>,
    step: i64,
}

enum Part<'a> {
    Nil,
    Text(&'a str),
    Other,
}

impl<'a> DeserializeSeed<'a> for &mut Counter<'_, 'a> {
    type Value = Part<'a>;

    fn deserialize<D: Deserializer<'a>>(self, input: D) -> Result<Part<'a>, D::Error> {
        input.deserialize_any(self)
    }
}

macro_rules! other_parts {
    ($($method:ident($kind:ty)),*) => {$(
        fn $method<E>(self, _: $kind) -> Result<Part<'a>, E> {
            Ok(Part::Other)
        }
    )*};
}

impl<'a> Visitor<'a> for &mut Counter<'_, 'a> {
    type Value = Part<'a>;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("any value")
    }

    other_parts!(
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_bytes(&[u8])
    );

    fn visit_unit<E>(self) -> Result<Part<'a>, E> {
        Ok(Part::Nil)
    }

    fn visit_borrowed_str<E>(self, text: &'a str) -> Result<Part<'a>, E> {
        Ok(Part::Text(text))
    }

    fn visit_newtype_struct<D: Deserializer<'a>>(self, input: D) -> Result<Part<'a>, D::Error> {
        input.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<Part<'a>, A::Error> {
        while elements.next_element_seed(&mut *self)?.is_some() {}
        Ok(Part::Other)
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<Part<'a>, A::Error> {
        while let Some(key) = fields.next_key_seed(&mut *self)? {
            if let (Part::Text(name), Part::Text(_) | Part::Other) =
                (key, fields.next_value_seed(&mut *self)?)
            {
                *self.counts.entry(name).or_default() += self.step;
            }
        }
        Ok(Part::Other)
    }
}
