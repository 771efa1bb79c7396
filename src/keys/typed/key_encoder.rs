//! Encodes a key so that its bytes sort like the key. See `docs/format/library.md`.
//!
//! Fields are concatenated without names. Numbers are big-endian, and are adjusted so that negative
//! ones sort first. A string, sequence or map ends with the byte 0, so that it sorts before any
//! longer one that starts with it. Where the bytes 0 and 1 could be mistaken for that end or for an
//! escape, they are preceded by a 1:
//!
//! ```text
//! ("ab", 5_u16)  ->  61 62 00 00 05
//! "a\0"          ->  61 01 00 00
//! ```

use std::any::type_name;

use serde::Serialize;
use serde::de::value::Error;
use serde::ser::{self, Error as _};

use super::limits::{DEPTH_MAX, TOO_DEEP};
use super::order::Part;
use crate::KEY_LEN_MAX;

/// Ends a string, a sequence or a map.
pub(super) const END: u8 = 0;
/// Precedes a byte that could be taken for [`END`] or for itself.
pub(super) const ESCAPE: u8 = 1;
/// The tag of the first variant. `false` and `None` count as first variants.
pub(super) const FIRST_TAG: u8 = 2;

/// Encoding stops here. A key between this and its limit can be looked up, and is not found.
const LEN_MAX: usize = 16 * KEY_LEN_MAX;

type Name = &'static str;
type Result<T = ()> = std::result::Result<T, Error>;

pub(super) fn encode(key: &(impl Serialize + ?Sized)) -> Result<Vec<u8>> {
    let mut encoder = Encoder::<false> { out: Vec::with_capacity(32), ..Encoder::default() };
    encoder.part(key)?;
    Ok(encoder.out)
}

/// Encodes `key`, and also lists its parts, each after those within it.
pub(super) fn encode_parts(key: &(impl Serialize + ?Sized)) -> Result<(Vec<u8>, Vec<Part>)> {
    let mut encoder = Encoder::<true> { out: Vec::with_capacity(32), ..Encoder::default() };
    encoder.part(key)?;
    Ok((encoder.out, encoder.parts))
}

#[derive(Default)]
struct Encoder<const LISTS_PARTS: bool> {
    out: Vec<u8>,
    /// Whether the next byte starts an element, and so stands where [`END`] could.
    is_at_element: bool,
    /// Whether the current part has written text. It is cleared at the end of each part.
    is_text: bool,
    /// The number of parts that have begun and not ended, without those of newtype structs.
    depth: u16,
    /// The parts that may not sort like their types.
    parts: Vec<Part>,
    /// The name of the struct or enum that the current part has written.
    name: Name,
}

impl<const LISTS_PARTS: bool> Encoder<LISTS_PARTS> {
    fn check_room(&self, len: usize) -> Result {
        if self.out.len() + len > LEN_MAX {
            return Err(Error::custom("a key has at most 64 KiB"));
        }
        Ok(())
    }

    fn fixed(&mut self, bytes: &[u8]) -> Result {
        self.check_room(bytes.len())?;
        if std::mem::take(&mut self.is_at_element) && bytes[0] <= ESCAPE {
            self.out.push(ESCAPE);
        }
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn tag(&mut self, variant: u32) -> Result {
        let tag = u8::try_from(variant).ok().and_then(|variant| variant.checked_add(FIRST_TAG));
        self.fixed(&[tag.ok_or_else(|| Error::custom("an enum has more than 254 variants"))?])
    }

    /// Encodes a key or anything nested in it, but refuses a `Reverse`. `serde` passes that on as
    /// its content, so it would sort the wrong way. Only the name of the type shows it, also behind
    /// a pointer.
    fn part<T: Serialize + ?Sized>(&mut self, part: &T) -> Result {
        let name = type_name::<T>();
        if name.ends_with('>') && name.contains("::cmp::Reverse<") {
            return Err(Error::custom(
                "`Reverse` would sort ascending; store `!number`, or iterate with `rev`",
            ));
        }
        if self.depth > DEPTH_MAX {
            return Err(Error::custom(TOO_DEEP));
        }
        let start = self.out.len();
        let outer = if LISTS_PARTS { std::mem::take(&mut self.name) } else { "" };
        self.depth += 1;
        part.serialize(&mut *self)?;
        self.depth -= 1;

        if LISTS_PARTS {
            let is_text = std::mem::take(&mut self.is_text);
            let name = std::mem::replace(&mut self.name, outer);
            self.parts.extend(Part::of(part, name, is_text, start..self.out.len()));
        }
        Ok(())
    }

    fn named(&mut self, name: Name) -> &mut Self {
        self.name = name;
        self
    }

    fn element(&mut self, element: &(impl Serialize + ?Sized)) -> Result {
        self.is_at_element = true;
        self.part(element)
    }

    fn finish(&mut self) -> Result {
        self.check_room(1)?;
        self.is_at_element = false;
        self.out.push(END);
        Ok(())
    }
}

/// Equal hash tables list their entries in different orders, so they would be different keys. Only
/// the name of the type tells them from sorted collections.
fn refuse_hash_table<T>() -> Result {
    let name = type_name::<T>();
    if ["HashMap<", "HashSet<", "IndexMap<", "IndexSet<"].iter().any(|table| name.contains(table)) {
        return Err(Error::custom("a hash table has no order; use a `BTreeMap` or `BTreeSet`"));
    }
    Ok(())
}

/// Flipping the sign bit puts the negative numbers first. `MIN` is 0 for the unsigned ones.
macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        #[allow(clippy::big_endian_bytes, reason = "keys must sort like numbers")]
        fn $method(self, number: $type) -> Result {
            self.fixed(&(number ^ <$type>::MIN).to_be_bytes())
        }
    )*};
}

impl<const LISTS_PARTS: bool> ser::Serializer for &mut Encoder<LISTS_PARTS> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    integers!(serialize_u128: u128, serialize_i128: i128);

    fn serialize_f32(self, number: f32) -> Result {
        let bits = number.to_bits();

        // Setting the sign bit puts positive numbers last. Negative ones are inverted, so that a
        // larger magnitude sorts first.
        self.serialize_u32(if number.is_sign_negative() { !bits } else { bits | 1 << 31 })
    }

    fn serialize_f64(self, number: f64) -> Result {
        let bits = number.to_bits();
        self.serialize_u64(if number.is_sign_negative() { !bits } else { bits | 1 << 63 })
    }

    fn serialize_bool(self, value: bool) -> Result {
        self.tag(value.into())
    }

    fn serialize_char(self, letter: char) -> Result {
        self.serialize_u32(letter.into())
    }

    fn serialize_str(self, text: &str) -> Result {
        self.is_text = true;
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result {
        self.check_room(bytes.len())?;
        for &byte in bytes {
            if byte <= ESCAPE {
                self.out.push(ESCAPE);
            }
            self.out.push(byte);
        }
        self.finish()
    }

    fn serialize_none(self) -> Result {
        self.tag(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.tag(1)?;
        self.part(value)
    }

    fn serialize_unit(self) -> Result {
        Ok(())
    }

    fn serialize_unit_struct(self, name: Name) -> Result {
        self.named(name).serialize_unit()
    }

    fn serialize_unit_variant(self, name: Name, variant: u32, _: &str) -> Result {
        self.named(name).tag(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Result {
        self.depth -= 1;
        let result = self.named(name).part(value);
        self.depth += 1;
        result
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        variant: u32,
        _: &str,
        value: &T,
    ) -> Result {
        self.named(name).tag(variant)?;
        self.part(value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, name: Name, _: usize) -> Result<Self> {
        Ok(self.named(name))
    }

    fn serialize_tuple_variant(self, name: Name, variant: u32, _: &str, _: usize) -> Result<Self> {
        self.named(name).tag(variant).map(|()| self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self> {
        Ok(self)
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Self> {
        Ok(self.named(name))
    }

    fn serialize_struct_variant(self, name: Name, variant: u32, _: &str, _: usize) -> Result<Self> {
        self.named(name).tag(variant).map(|()| self)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        refuse_hash_table::<I>()?;
        for element in elements {
            self.element(&element)?;
        }
        self.finish()
    }

    fn collect_map<K, V, I>(self, entries: I) -> Result
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        self.collect_seq(entries)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<const LISTS_PARTS: bool> ser::SerializeSeq for &mut Encoder<LISTS_PARTS> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result {
        self.element(element)
    }

    fn end(self) -> Result {
        self.finish()
    }
}

impl<const LISTS_PARTS: bool> ser::SerializeMap for &mut Encoder<LISTS_PARTS> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.element(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.part(value)
    }

    fn end(self) -> Result {
        self.finish()
    }
}

/// Fields follow each other without names or separators.
macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ty)?)),*) => {$(
        impl<const LISTS_PARTS: bool> ser::$trait for &mut Encoder<LISTS_PARTS> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? field: &T) -> Result {
                self.part(field)
            }

            fn end(self) -> Result {
                Ok(())
            }
        }
    )*};
}

fields!(
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(&str),
    SerializeStructVariant::serialize_field(&str)
);
