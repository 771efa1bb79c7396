//! A serializer that wraps another one, and reports the [paths](super::value) of a value's parts.
//! It reports only the parts that one value of a type can have and another can lack, such as a
//! variant or the content of an `Option`.
//!
//! A *part* is a field, an element or the content of a variant, and its *path* is the series of
//! fields and variants that leads to it. Each put of a typed value runs this serializer. If all
//! paths were seen in values that decoded correctly, `value` skips decoding this one as a check.
//!
//! It also [packs](super::packing) vectors and arrays of `u8`, and enforces the
//! [limits](super::limits).

use std::any::type_name;

use serde::ser::{self, Error as _};
use serde::{Serialize, Serializer};

use super::limits::{DEPTH_MAX, TOO_DEEP};
use super::packing::pack;
use super::value::{Findings, MISREAD};

/// The steps of a path other than names and positions.
const NONE: u64 = u64::MAX;
const SOME: u64 = u64::MAX - 1;
const SKIPPED: u64 = u64::MAX - 2;

/// Returns the hash of a path with one more step. The constants only mix the bits.
#[inline]
pub(super) fn extend(path: u64, step: u64) -> u64 {
    (path.rotate_left(29) ^ step).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Where a part is within its value.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    /// A hash of the path.
    path: u64,
    /// Whether the part is directly inside a `Some`. MessagePack has no bytes for the `Some`, so a
    /// `None` or a unit here would be read back as the outer `None`.
    is_in_some: bool,
    /// Whether the part is inside a sequence or map of unknown length, which `rmp_serde` encodes
    /// into a buffer of its own.
    is_buffered: bool,
    /// The number of levels that enclose the part.
    depth: u16,
    findings: &'a Findings,
}

impl<'a> Place<'a> {
    pub(super) fn root(path: u64, findings: &'a Findings) -> Self {
        Self { path, is_in_some: false, is_buffered: false, depth: 0, findings }.visited()
    }

    #[inline]
    fn step(self, step: u64) -> Self {
        Self { path: extend(self.path, step), is_in_some: false, ..self }
    }

    /// The address of a name identifies it, and is cheaper to hash than its letters.
    #[inline]
    fn named(self, name: &'static str) -> Self {
        self.step(name.as_ptr().addr() as u64).step(name.len() as u64).visited()
    }

    /// Returns the place inside a sequence or map that has `len` elements.
    #[inline]
    fn of_len(self, len: Option<usize>) -> Self {
        Self { is_buffered: self.is_buffered || len.is_none(), ..self }
    }

    /// Undoes the level that a wrapper without an encoding of its own has added.
    #[inline]
    fn unwrapped(self) -> Self {
        Self { depth: self.depth - 1, ..self }
    }

    /// Fails if a buffer would outgrow the value's limit. Each element of a sequence or map counts
    /// as one byte, and each scalar as the bytes that it has at least beyond that.
    #[inline]
    fn buffer<E: ser::Error>(self, len: usize) -> Result<(), E> {
        if self.is_buffered { self.buffer_always(len) } else { Ok(()) }
    }

    fn buffer_always<E: ser::Error>(self, len: usize) -> Result<(), E> {
        if self.findings.buffered.take(len) { Ok(()) } else { Err(E::custom("it is too large")) }
    }

    /// Reports the path to `findings`.
    #[inline]
    fn visited(self) -> Self {
        self.findings.visit(self.path);
        self
    }
}

/// A part of a value.
pub(super) struct Traced<'a, T: ?Sized>(pub &'a T, pub Place<'a>);

impl<T: Serialize + ?Sized> Serialize for Traced<'_, T> {
    #[inline]
    fn serialize<S: Serializer>(&self, inner: S) -> Result<S::Ok, S::Error> {
        if self.1.depth > DEPTH_MAX {
            return Err(S::Error::custom(TOO_DEEP));
        }
        if name_of::<T>().starts_with("[u8; ") {
            // `postcard` encodes a `u8` as itself, and an array without its length.
            let bytes = postcard::to_vec(self.0).map_err(S::Error::custom)?;
            self.1.buffer(bytes.len())?;
            return pack(&bytes, inner);
        }
        self.0.serialize(Tracer::new(inner, Place { depth: self.1.depth + 1, ..self.1 }))
    }
}

/// Returns the name of a type, or of the one that it refers to.
#[inline]
fn name_of<T: ?Sized>() -> &'static str {
    let name = type_name::<T>();
    name.strip_prefix("&").unwrap_or(name)
}

/// Returns the value of a `u8` that is known only as a `Serialize`. Because this cannot fail and is
/// inlined, the compiler turns a loop over a slice into a copy.
#[inline]
fn to_byte(element: &impl Serialize) -> u8 {
    let mut byte = [0];
    postcard::to_slice(element, &mut byte).expect("`postcard` encodes a `u8` as itself");
    byte[0]
}

/// Wraps a serializer, or one of its states within a compound value.
struct Tracer<'a, S> {
    inner: S,
    place: Place<'a>,
    /// The number of elements so far.
    count: u64,
}

impl<'a, S> Tracer<'a, S> {
    #[inline]
    fn new(inner: S, place: Place<'a>) -> Self {
        Self { inner, place, count: 0 }
    }

    /// All elements of a sequence or a map have the same path, so only the first is reported.
    #[inline]
    fn next_element(&mut self) -> Place<'a> {
        self.count += 1;
        let place = self.place.step(0);
        if self.count == 1 { place.visited() } else { place }
    }

    /// A tuple always has all its fields, so they are not reported.
    #[inline]
    fn next_field(&mut self) -> Place<'a> {
        self.count += 1;
        self.place.step(self.count)
    }
}

macro_rules! scalars {
    ($($method:ident: $type:ty),* => |$value:ident| $extra_len:expr) => {$(
        #[inline]
        fn $method(self, $value: $type) -> Result<S::Ok, S::Error> {
            if self.place.is_buffered {
                self.place.buffer_always($extra_len)?;
            }
            self.inner.$method($value)
        }
    )*};
}

macro_rules! compounds {
    ($($method:ident($($arg:ident: $type:ty),*) $(in $variant:ident)? -> $state:ident;)*) => {$(
        type $state = Tracer<'a, S::$state>;

        fn $method(self, $($arg: $type),*) -> Result<Self::$state, S::Error> {
            Ok(Tracer::new(self.inner.$method($($arg),*)?, self.place$(.named($variant))?))
        }
    )*};
}

type Name = &'static str;

impl<'a, S: Serializer> Serializer for Tracer<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = Tracer<'a, S::SerializeSeq>;
    type SerializeMap = Tracer<'a, S::SerializeMap>;

    scalars! {
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64
        => |number| number.abs_diff(0).checked_ilog2().map_or(0, |bits| bits as usize / 8)
    }
    scalars! {
        serialize_u128: u128, serialize_i128: i128, serialize_f32: f32, serialize_f64: f64
        => |number| size_of_val(&number)
    }
    scalars!(serialize_str: &str, serialize_bytes: &[u8] => |bytes| bytes.len());
    scalars!(serialize_bool: bool, serialize_char: char, serialize_unit_struct: Name => |value| 0);

    compounds! {
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_struct(name: Name, len: usize) -> SerializeStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            in variant -> SerializeTupleVariant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            in variant -> SerializeStructVariant;
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        Ok(Tracer::new(self.inner.serialize_seq(len)?, self.place.of_len(len)))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        // A struct with a flattened field is a map of unknown length. The names of its fields
        // arrive as map keys, which the paths do not cover, so the value must always be read back.
        if len.is_none() {
            self.place.findings.depends_on_data.set(true);
        }
        Ok(Tracer::new(self.inner.serialize_map(len)?, self.place.of_len(len)))
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        if self.place.is_in_some {
            return Err(S::Error::custom(MISREAD));
        }
        self.place.step(NONE).visited();
        self.inner.serialize_none()
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        if self.place.is_in_some {
            return Err(S::Error::custom(MISREAD));
        }
        self.inner.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        // A chain of nothing but `Some` must reach the limit too.
        let place = if self.place.is_in_some { self.place } else { self.place.unwrapped() };
        let place = Place { is_in_some: true, ..place.step(SOME).visited() };
        self.inner.serialize_some(&Traced(value, place))
    }

    fn serialize_unit_variant(
        self,
        name: Name,
        index: u32,
        variant: Name,
    ) -> Result<S::Ok, S::Error> {
        self.place.named(variant);
        self.inner.serialize_unit_variant(name, index, variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        // A MessagePack extension that the program writes itself could be mistaken for a packed
        // sequence, so the value must always be read back.
        if name == rmp_serde::MSGPACK_EXT_STRUCT_NAME {
            self.place.findings.depends_on_data.set(true);
        }
        self.inner.serialize_newtype_struct(name, &Traced(value, self.place.unwrapped()))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let value = Traced(value, self.place.named(variant));
        self.inner.serialize_newtype_variant(name, index, variant, &value)
    }

    /// A long sequence of numbers should cost nothing for each element.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result<S::Ok, S::Error> {
        let elements = elements.into_iter();
        let (least, most) = elements.size_hint();

        let len = most.filter(|most| *most == least);
        let place = self.place.step(0).of_len(len);
        let mut elements = elements.peekable();
        if elements.peek().is_some() {
            place.visited();
        }

        // An empty sequence is shorter as an array.
        if name_of::<I::Item>() == "u8" && elements.peek().is_some() {
            let bytes = elements.map(|element| to_byte(&element));
            let bytes: Vec<u8> = match len {
                Some(len) => place.buffer_always(len).map(|()| bytes.collect())?,
                None => {
                    bytes.map(|byte| place.buffer(1).map(|()| byte)).collect::<Result<_, _>>()?
                }
            };
            return pack(&bytes, self.inner);
        }

        let mut inner = self.inner.serialize_seq(len)?;
        for element in elements {
            place.buffer(1)?;
            ser::SerializeSeq::serialize_element(&mut inner, &Traced(&element, place))?;
        }
        ser::SerializeSeq::end(inner)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! unnamed_parts {
    ($($trait:ident::$method:ident at $next:ident),*) => {$(
        impl<S: ser::$trait> ser::$trait for Tracer<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                let place = self.$next();
                place.buffer(1)?;
                self.inner.$method(&Traced(value, place))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

unnamed_parts!(
    SerializeSeq::serialize_element at next_element,
    SerializeTuple::serialize_element at next_field,
    SerializeTupleStruct::serialize_field at next_field,
    SerializeTupleVariant::serialize_field at next_field
);

macro_rules! named_parts {
    ($($trait:ident),*) => {$(
        impl<S: ser::$trait> ser::$trait for Tracer<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline]
            fn serialize_field<T>(&mut self, name: Name, value: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.place.buffer(1 + name.len())?;
                self.inner.serialize_field(name, &Traced(value, self.place.named(name)))
            }

            fn skip_field(&mut self, name: Name) -> Result<(), S::Error> {
                self.place.step(SKIPPED).named(name);
                if let Some(skipped) = &self.place.findings.skipped {
                    skipped.borrow_mut().push(name);
                }
                self.inner.skip_field(name)
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

named_parts!(SerializeStruct, SerializeStructVariant);

impl<S: ser::SerializeMap> ser::SerializeMap for Tracer<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        let place = self.next_element();
        place.buffer(2)?;
        self.inner.serialize_key(&Traced(key, place))
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.inner.serialize_value(&Traced(value, self.place.step(1)))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.inner.end()
    }
}
