//! Tells whether the parts of a key are stored in the order of their types. A range that depends
//! on any other part would have strangers and gaps, so `keys::range` refuses it.
//!
//! A key need not implement `Ord`, so a part counts as ordered only if it shows what it is:
//!
//! - Rust's own types except paths, and the listed types of other crates.
//! - A type that serialises its own fields. A transparent wrapper does not, and could hide a
//!   `Reverse`. The two bounds of a range can still show its direction.
//! - A type that holds the text that it passes. Text that is formatted on demand sorts by its
//!   letters: `10:00:00.5Z` precedes `10:00:00Z`, and `10` precedes `9`.

use std::any::type_name;
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::de::value::Error;
use serde::ser::{Error as _, Impossible};
use serde::{Serialize, Serializer};

use super::key_encoder;
use super::shapes::{describe, head, is_builtin, last_segment};
use crate::keys::range::Unordered;
use crate::keys::traits::KeyType;

/// Types that sort like their stored form, although they do not show it.
const ORDERED: [&str; 6] = [
    "chrono::naive::time::NaiveTime",
    "jiff::civil::time::Time",
    "ordered_float::NotNan",
    "ordered_float::OrderedFloat",
    "ulid::Ulid",
    "uuid::Uuid",
];

/// Types whose text sorts like them from the year 0 to 9999. Other years start with a sign.
const DATES: [&str; 4] = [
    "chrono::naive::date::NaiveDate",
    "chrono::naive::datetime::NaiveDateTime",
    "jiff::civil::date::Date",
    "jiff::civil::datetime::DateTime",
];

/// Types whose fields do not sort like them: the local time precedes its offset, and the lowest
/// digit the others.
const UNORDERED_FIELDS: [&str; 3] = [
    "time::offset_date_time::OffsetDateTime",
    "num_bigint::bigint::BigInt",
    "num_bigint::biguint::BigUint",
];

/// A part of a key that may not sort like its type.
pub(super) struct Part {
    rust_type: Name,
    bytes: Range<usize>,
    form: Form,
}

enum Form {
    /// Anything but text.
    Fields,
    HeldText,
    /// Text from a type that is laid out like a string. A wrapper with `into = "String"` passes
    /// such a copy.
    CopiedText,
    FormattedText,
}

impl Part {
    /// `name` is that of the struct or enum as which `part` has serialised, if any.
    pub(super) fn of<T: Serialize + ?Sized>(
        part: &T,
        name: &str,
        is_text: bool,
        bytes: Range<usize>,
    ) -> Option<Self> {
        let rust_type = head(type_name::<T>());
        let is_plain = is_builtin(rust_type) && !is_path(rust_type);
        if is_plain || ORDERED.contains(&rust_type) || last_segment(rust_type) == name {
            return None;
        }

        let is_like_string = std::mem::needs_drop::<T>()
            && [size_of::<String>(), size_of::<Box<str>>()].contains(&size_of_val(part));
        let form = if !is_text {
            Form::Fields
        } else if lends_text(part) {
            Form::HeldText
        } else if is_like_string {
            Form::CopiedText
        } else {
            Form::FormattedText
        };
        Some(Self { rust_type, bytes, form })
    }

    /// Returns whether this part of `key` sorts like its type. The parts within it do not count.
    fn keeps_order<K: KeyType + Serialize + DeserializeOwned>(&self, key: &[u8]) -> bool {
        let has_path = || describe::<K>().requesters.iter().any(|name| is_path(name));
        match self.form {
            Form::Fields => {
                !UNORDERED_FIELDS.contains(&self.rust_type)
                    && describe::<K>().requesters.contains(self.rust_type)
            }
            Form::HeldText => !has_path(),
            // A type that parses the text does not keep a further letter.
            Form::CopiedText => {
                let (start, end) = key.split_at(self.bytes.end - 1);
                let keeps =
                    |letter: &[u8]| K::is_found_again(&[start, letter, end].concat()) == Ok(true);
                !has_path() && (keeps(b"z") || keeps(b"Z"))
            }
            Form::FormattedText => false,
        }
    }

    /// Returns whether this part, which may not keep the order, can at most reverse it.
    fn is_wrapper<K: Serialize + DeserializeOwned + 'static>(&self) -> bool {
        let requesters = &describe::<K>().requesters;
        matches!(self.form, Form::Fields)
            && !UNORDERED_FIELDS
                .iter()
                .any(|name| *name == self.rust_type || requesters.contains(name))
    }
}

/// Paths are compared by their components, so `src/z` precedes `src.bak`.
fn is_path(rust_type: &str) -> bool {
    rust_type.starts_with("std::path::") || rust_type.starts_with("camino::")
}

/// Returns the parts that do not always sort like their types, of something that stands for a `K`.
pub(super) fn unordered_parts<K: KeyType + Serialize + DeserializeOwned>(
    key: &(impl Serialize + ?Sized),
) -> Vec<Unordered> {
    let (key, parts) = key_encoder::encode_parts(key).unwrap_or_default();
    let unordered = parts.into_iter().filter(|part| !part.keeps_order::<K>(&key));
    let list = |part: Part| Unordered {
        rust_type: part.rust_type,
        is_date: DATES.contains(&part.rust_type),
        is_wrapper: part.is_wrapper::<K>(),
        bytes: part.bytes,
    };
    unordered.map(list).collect()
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
