//! Checks and converts the pairs of a typed keyspace without its Rust types, for `store-admin`.
//!
//! A keyspace records the names of its types, and a [schema](crate::keys::schema) unless those
//! names say everything. This module decodes by the shape that either of them gives. Whatever the
//! record leaves open is accepted, because a program may have written it.

use std::cell::Cell;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, Visitor};
use serde::{Deserialize, Serialize};

use super::definition::Definition;
use crate::keys::layout::split_first;
use crate::keys::schema::Schema;
use crate::keys::schema::shape::{Kind, Shape};
use crate::keys::typed::{key_decoder, value};
use crate::{AsKey, Error, Result};

/// The name of the type of keys and values that are stored as they are.
const BYTES: &str = "Bytes";
/// The name under which Python records values that may be any MessagePack.
const MESSAGE_PACK: &str = "MessagePack";
/// `serde` supports no longer arrays.
const ARRAY_LEN_MAX: usize = 32;

/// Evaluates `$body` with `$type` as the integer type that has the name `$name`, or else `$other`.
macro_rules! with_integer {
    ($name:expr, $type:ident => $body:expr, _ => $other:expr) => {
        with_type!(
            $name, [u8 u16 u32 u64 u128 i8 i16 i32 i64 i128], $type => $body, _ => $other
        )
    };
}

/// Like `with_integer`, for all types that have no parts.
macro_rules! with_scalar {
    ($name:expr, $type:ident => $body:expr, _ => $other:expr) => {
        with_integer!($name, $type => $body, _ => {
            with_type!($name, [f32 f64 bool char String], $type => $body, _ => $other)
        })
    };
}

macro_rules! with_type {
    ($name:expr, [$($each:ident)*], $type:ident => $body:expr, _ => $other:expr) => {
        match $name {
            $(stringify!($each) => {
                type $type = $each;
                $body
            })*
            _ => $other,
        }
    };
}

/// How the keys of a keyspace can be written as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// They are stored as they are.
    Bytes,
    /// They are strings, or wrap one.
    String,
    /// They are integers, or wrap one.
    Integer,
    /// They have another type, or an unknown one.
    Encoded,
}

/// The types of keys and values, as far as the [`Definition`] of a keyspace records them.
#[derive(Debug)]
pub struct RecordedTypes {
    /// `None` for plain bytes.
    key: Option<Shape>,
    value_name: String,
    is_message_pack: bool,
    /// Only the values of Rust's types have a recorded shape.
    has_shape: bool,
}

impl RecordedTypes {
    /// Interprets `definition`. Fails if a later version has written its schema.
    pub fn of(definition: &Definition) -> Result<Self> {
        let schema = definition.schema.as_deref().map(Schema::decode).transpose()?;
        let Schema { key, fields, facts } = schema.unwrap_or_default();
        let (key_name, value_name) = match definition.types.as_deref() {
            None => (BYTES, BYTES),
            // Names that were too long are recorded as a hash.
            Some(names) => split_first(names).unwrap_or_default(),
        };

        let key = match key.kind {
            Kind::Opaque => (key_name != BYTES).then(|| shape_of_name(key_name)),
            _ => Some(key),
        };
        let has_shape = !fields.is_empty() || !facts.is_empty();
        let is_standard = shape_of_name(value_name).kind != Kind::Opaque;
        let is_message_pack = is_standard || has_shape || value_name == MESSAGE_PACK;
        Ok(Self { key, value_name: value_name.into(), is_message_pack, has_shape })
    }

    /// The recorded name of the values' type. It is empty if it is unknown.
    pub fn value_name(&self) -> &str {
        &self.value_name
    }

    /// Returns how the keys can be written as text.
    pub fn key_form(&self) -> KeyForm {
        match self.scalar_key() {
            "String" => KeyForm::String,
            name if is_integer(name) => KeyForm::Integer,
            _ if self.key.is_none() => KeyForm::Bytes,
            _ => KeyForm::Encoded,
        }
    }

    /// Returns the name of the only scalar that a key consists of, or an empty string.
    fn scalar_key(&self) -> &str {
        let Some(mut shape) = self.key.as_ref() else { return "" };
        // A lone field is encoded like its content.
        while let (Kind::Tuple | Kind::Struct, [only]) = (&shape.kind, &shape.parts[..]) {
            shape = only;
        }
        scalar_name(shape)
    }

    /// Encodes a string, or an integer in decimal digits. Fails if the keys have no such value.
    pub fn key_from_text(&self, text: &str) -> Result<Vec<u8>> {
        let invalid = Error::InvalidArgument;
        match self.scalar_key() {
            "String" => Ok(AsKey::<String>::to_key(&text)?.into_owned()),
            name => with_integer!(name, T => {
                let number: T = text.parse().map_err(|_| {
                    invalid(format!("{text:?} is not an integer from {} to {}", T::MIN, T::MAX))
                })?;
                Ok(AsKey::<T>::to_key(&number)?.into_owned())
            }, _ => Err(invalid("the keys are neither strings nor integers".into()))),
        }
    }

    /// Reverses [`key_from_text`](Self::key_from_text). Returns `None` if no text gives `key`.
    pub fn key_to_text(&self, key: &[u8]) -> Option<String> {
        let text = with_scalar!(self.scalar_key(), T => {
            key_decoder::decode_with(std::marker::PhantomData::<T>, key).ok()?.to_string()
        }, _ => return None);
        // The decoder skips an escape that is not needed, but no lookup would find such a key.
        (self.key_from_text(&text).ok()? == key).then_some(text)
    }

    /// Returns the reason why no program with these types can have written `key`, if there is one.
    pub fn fault_of_key(&self, key: &[u8]) -> Option<String> {
        let is_open = Cell::new(false);
        let seed = Part { shape: self.key.as_ref()?, is_open: &is_open };
        if let Err(error) = key_decoder::decode_with(seed, key) {
            return (!is_open.get()).then(|| error.to_string());
        }
        let is_unreachable = self.key_form() == KeyForm::String && self.key_to_text(key).is_none();
        is_unreachable.then(|| "the key has a needless escape".into())
    }

    /// Like [`fault_of_key`](Self::fault_of_key), for a value. Most names allow any bytes, because
    /// they may be those of a codec in Python.
    pub fn fault_of_value(&self, value: &[u8]) -> Option<String> {
        if !self.is_message_pack {
            return None;
        }
        Self::fault_of_message_pack(value).or_else(|| {
            // With a shape, the name is that of a program's own type.
            let name = if self.has_shape { "" } else { self.value_name() };
            with_scalar!(name, T => fault_as::<T>(value), _ => None)
        })
    }

    /// Returns the reason why `bytes` are not exactly one value in MessagePack, if they are not.
    pub fn fault_of_message_pack(mut bytes: &[u8]) -> Option<String> {
        let decoded = IgnoredAny::deserialize(&mut rmp_serde::Deserializer::new(&mut bytes));
        match decoded {
            Ok(_) if bytes.is_empty() => None,
            Ok(_) => Some("it is not one value in MessagePack".into()),
            // Earlier versions have stored such values.
            Err(rmp_serde::decode::Error::DepthLimitExceeded) => None,
            Err(error) => Some(format!("it is not MessagePack: {error}")),
        }
    }
}

fn fault_as<T: Serialize + de::DeserializeOwned>(value: &[u8]) -> Option<String> {
    value::decode::<T>(value)
        .err()
        .map(|error| format!("as MessagePack, it has the error: {error}"))
}

fn is_integer(name: &str) -> bool {
    with_integer!(name, _T => true, _ => false)
}

/// Returns the Rust name of a type without parts, or an empty string.
fn scalar_name(shape: &Shape) -> &str {
    match &shape.kind {
        Kind::Scalar(name) if name == "string" => "String",
        Kind::Scalar(name) => name,
        _ => "",
    }
}

fn shapes_of_names(mut names: &str) -> Vec<Shape> {
    let mut shapes = Vec::new();
    while !names.is_empty() {
        let (first, rest) = split_first(names).unwrap_or((names, ""));
        shapes.push(shape_of_name(first));
        names = rest;
    }
    shapes
}

/// Returns the shape of a type such as `(String, Vec<u8>)`. Parts with unknown names are opaque.
/// The length of a keyspace's stored name bounds the recursion.
fn shape_of_name(name: &str) -> Shape {
    let within = |start: &str, end: char| name.strip_prefix(start)?.strip_suffix(end);
    let (kind, parts) = if let Some(fields) = within("(", ')') {
        (Kind::Tuple, shapes_of_names(fields))
    } else if let Some(element) = within("Vec<", '>').or_else(|| within("BTreeSet<", '>')) {
        (Kind::Sequence, shapes_of_names(element))
    } else if let Some(content) = within("Option<", '>') {
        (Kind::Option, shapes_of_names(content))
    } else if let Some(entry) = within("BTreeMap<", '>') {
        (Kind::Map, shapes_of_names(entry))
    } else if let Some((element, len)) = within("[", ']').and_then(|array| array.split_once("; "))
        && let Ok(len @ ..=ARRAY_LEN_MAX) = len.parse::<usize>()
        // Nested arrays would unfold into a tree of exponential size.
        && !element.contains('[')
    {
        (Kind::Tuple, vec![shape_of_name(element); len])
    } else if is_integer(name) || ["f32", "f64", "bool", "char", "String"].contains(&name) {
        (Kind::Scalar(name.into()), Vec::new())
    } else {
        (Kind::Opaque, Vec::new())
    };
    Shape::new(kind, parts)
}

/// Decodes a part of a key by its shape, and discards it.
#[derive(Clone, Copy)]
struct Part<'a> {
    shape: &'a Shape,
    /// Set when decoding has ended at a part of unknown shape. Its length is unknown too, so the
    /// rest of the key cannot be checked.
    is_open: &'a Cell<bool>,
}

impl Part<'_> {
    fn part(self, position: usize) -> Self {
        Self { shape: &self.shape.parts[position], ..self }
    }

    fn give_up<E: de::Error>(self) -> Result<(), E> {
        self.is_open.set(true);
        Err(E::custom("the shape is unknown"))
    }
}

impl<'de> DeserializeSeed<'de> for Part<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        match (&self.shape.kind, self.shape.parts.len()) {
            (Kind::Option, 1) => source.deserialize_option(self),
            (Kind::Sequence, 1) => source.deserialize_seq(self),
            (Kind::Map, 2) => source.deserialize_map(self),
            (Kind::Tuple | Kind::Struct, len) => source.deserialize_tuple(len, self),
            (Kind::Enum, _) => source.deserialize_enum("", &[], self),
            _ => with_scalar!(scalar_name(self.shape), T => {
                T::deserialize(source).map(drop)
            }, _ => self.give_up()),
        }
    }
}

impl<'de> Visitor<'de> for Part<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a part of a key")
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        self.part(0).deserialize(source)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut source: A) -> Result<(), A::Error> {
        if self.shape.kind == Kind::Sequence {
            while source.next_element_seed(self.part(0))?.is_some() {}
            return Ok(());
        }
        for position in 0..self.shape.parts.len() {
            source.next_element_seed(self.part(position))?;
        }
        Ok(())
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut source: A) -> Result<(), A::Error> {
        while source.next_entry_seed(self.part(0), self.part(1))?.is_some() {}
        Ok(())
    }

    fn visit_enum<A: de::EnumAccess<'de>>(self, source: A) -> Result<(), A::Error> {
        let (position, content) = source.variant::<usize>()?;
        if position >= self.shape.parts.len() {
            return Err(de::Error::custom("the key has an unknown variant"));
        }
        // The fields of any kind of variant are encoded like one tuple.
        de::VariantAccess::newtype_variant_seed(content, self.part(position))
    }
}
