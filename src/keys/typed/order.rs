//! Tells whether a part of a key is stored in the order of its type.
//!
//! Many types serialise as text that they format on demand, and text sorts by its letters:
//! `10:00:00.5Z` precedes `10:00:00Z`, and `10` precedes `9`. A range of such keys would have
//! strangers and gaps, so `keys::range` refuses it. A string, and a type that only wraps one, is
//! that text, and so has its order.
//!
//! Serde presents both kinds alike, and a key need not implement `Ord`. They differ in whether the
//! value *holds* the text that it passes.

use std::any::type_name;

use serde::de::value::Error;
use serde::ser::{Error as _, Impossible};
use serde::{Serialize, Serializer};

/// Types whose text has a fixed width, and so sorts like them.
const ORDERED_TEXTS: [&str; 1] = ["ulid::Ulid"];

/// Types whose fields do not sort like them: the local time precedes its offset, and the lowest
/// digit the others.
const UNORDERED_FIELDS: [&str; 3] = [
    "time::offset_date_time::OffsetDateTime",
    "num_bigint::bigint::BigInt",
    "num_bigint::biguint::BigUint",
];

/// Returns whether `part` sorts like its type. `is_text` says whether it has serialised as text.
/// The parts within it are not considered.
pub(super) fn keeps_order<T: Serialize + ?Sized>(part: &T, is_text: bool) -> bool {
    let name = type_name::<T>().trim_start_matches('&');
    if is_text {
        ORDERED_TEXTS.contains(&name) || lends_text(part) || is_like_string(part)
    } else {
        !UNORDERED_FIELDS.contains(&name)
    }
}

/// Returns whether `part` passes text that it holds. Text that is formatted on demand has another
/// address the second time, because the first still exists.
fn lends_text<T: Serialize + ?Sized>(part: &T) -> bool {
    with_text(part, |first| {
        // A variant that stands for a constant has no room for that, nor for a pointer to it.
        let has_room = size_of_val(part) >= first.len().min(size_of::<usize>());
        has_room && with_text(part, |second| std::ptr::eq(first, second))
    })
}

/// Returns whether `part` is laid out like a `String` or a `Box<str>`. A wrapper that checks its
/// text, with `#[serde(try_from = "String", into = "String")]`, passes only a copy.
fn is_like_string<T: ?Sized>(part: &T) -> bool {
    std::mem::needs_drop::<T>()
        && [size_of::<String>(), size_of::<Box<str>>()].contains(&size_of_val(part))
}

fn with_text<T: Serialize + ?Sized>(part: &T, test: impl FnOnce(&str) -> bool) -> bool {
    part.serialize(TextOnly(test)).unwrap_or(false)
}

/// A serializer that passes text to a function, and refuses all else.
struct TextOnly<F>(F);

macro_rules! refused {
    ($($method:ident$(<$value:ident>)?($($ignored:ty),*) -> $output:ty;)*) => {$(
        fn $method$(<$value: ?Sized>)?(self, $(_: $ignored),*) -> Result<$output, Error> {
            Err(Error::custom("it is no text"))
        }
    )*};
}

type Name = &'static str;
type Never = Impossible<bool, Error>;

impl<F: FnOnce(&str) -> bool> Serializer for TextOnly<F> {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    fn serialize_str(self, text: &str) -> Result<bool, Error> {
        Ok(self.0(text))
    }

    refused! {
        serialize_u8(u8) -> bool; serialize_u16(u16) -> bool; serialize_u32(u32) -> bool;
        serialize_i8(i8) -> bool; serialize_i16(i16) -> bool; serialize_i32(i32) -> bool;
        serialize_u64(u64) -> bool; serialize_f32(f32) -> bool; serialize_bool(bool) -> bool;
        serialize_i64(i64) -> bool; serialize_f64(f64) -> bool; serialize_char(char) -> bool;
        serialize_bytes(&[u8]) -> bool;
        serialize_none() -> bool;
        serialize_some<T>(&T) -> bool;
        serialize_unit() -> bool;
        serialize_unit_struct(Name) -> bool;
        serialize_unit_variant(Name, u32, Name) -> bool;
        serialize_newtype_struct<T>(Name, &T) -> bool;
        serialize_newtype_variant<T>(Name, u32, Name, &T) -> bool;
        serialize_seq(Option<usize>) -> Never;
        serialize_tuple(usize) -> Never;
        serialize_tuple_struct(Name, usize) -> Never;
        serialize_tuple_variant(Name, u32, Name, usize) -> Never;
        serialize_map(Option<usize>) -> Never;
        serialize_struct(Name, usize) -> Never;
        serialize_struct_variant(Name, u32, Name, usize) -> Never;
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}
