//! The Rust types that Python's own types can stand for, and their encoding as keys.
//!
//! The library encodes each scalar. A tuple is its fields in turn, so a shorter tuple is a prefix.

use std::fmt;

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyString, PyTuple};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, SeqAccess, Visitor};
use strandline::{AsKey, AsPrefix};

use super::{contents, type_name};
use crate::errors::{Failure, Result};

/// The deepest nesting of tuples.
const DEPTH_MAX: usize = 16;

pub(super) enum Kind {
    Text,
    Bytes,
    Bool,
    Float,
    Integer(Integer),
    Tuple(Vec<Kind>),
}

macro_rules! integers {
    ($($variant:ident $type:ident),*) => {
        #[derive(Clone, Copy)]
        pub(super) enum Integer {
            $($variant),*
        }

        impl Integer {
            fn named(name: &str) -> Option<Self> {
                match name {
                    $(stringify!($type) => Some(Self::$variant),)*
                    _ => None,
                }
            }

            fn append(self, object: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> Result<()> {
                match self {
                    $(Self::$variant => {
                        append::<$type>(number(object, $type::MIN, $type::MAX)?, out)
                    })*
                }
            }

            fn coerce<'py>(self, object: &Bound<'py, PyAny>) -> Result<Bound<'py, PyAny>> {
                match self {
                    $(Self::$variant => {
                        Ok(number(object, $type::MIN, $type::MAX)?.into_bound_py_any(object.py())?)
                    })*
                }
            }

            fn decode<'de, 'py, D: Deserializer<'de>>(
                self,
                py: Python<'py>,
                source: D,
            ) -> std::result::Result<Bound<'py, PyAny>, D::Error> {
                match self {
                    $(Self::$variant => object(py, $type::deserialize(source)?)),*
                }
            }
        }
    };
}

integers!(I8 i8, I16 i16, I32 i32, I64 i64, U8 u8, U16 u16, U32 u32, U64 u64);

fn number<T>(object: &Bound<'_, PyAny>, min: T, max: T) -> Result<T>
where
    T: fmt::Display + for<'a, 'py> FromPyObject<'a, 'py, Error = PyErr>,
{
    object.extract().map_err(|error: PyErr| {
        if error.is_instance_of::<PyOverflowError>(object.py()) {
            return Failure::invalid(format!(
                "an int of this keyspace must be from {min} to {max}"
            ));
        }
        error.into()
    })
}

/// Converts a number, unless that rounds it, as it does an `int` of more than 53 bits.
fn float(object: &Bound<'_, PyAny>) -> Result<f64> {
    match object.extract::<f64>() {
        Ok(number)
            if object.is_instance_of::<PyFloat>() || number.is_nan() || object.eq(number)? =>
        {
            Ok(number)
        }
        Err(error) if !error.is_instance_of::<PyOverflowError>(object.py()) => Err(error.into()),
        _ => Err(Failure::invalid(format!(
            "this {} would be rounded as a float; convert it with `float()` if that is intended",
            type_name(object)
        ))),
    }
}

fn append<K>(key: impl AsKey<K>, out: &mut Vec<u8>) -> Result<()> {
    let encoded = key.to_key()?;
    if out.is_empty() {
        *out = encoded.into_owned();
    } else {
        out.extend_from_slice(&encoded);
    }
    Ok(())
}

pub(super) fn object<'py, E: de::Error>(
    py: Python<'py>,
    value: impl IntoPyObject<'py>,
) -> std::result::Result<Bound<'py, PyAny>, E> {
    value.into_bound_py_any(py).map_err(E::custom)
}

impl Kind {
    /// Parses a type as Rust names it, such as `(String, u32)`.
    pub(super) fn parse(name: &str) -> Option<Kind> {
        let mut rest = name;
        Self::take(&mut rest, 0).filter(|_| rest.is_empty())
    }

    fn take(rest: &mut &str, depth: usize) -> Option<Kind> {
        let Some(inner) = rest.strip_prefix('(').filter(|_| depth < DEPTH_MAX) else {
            let (name, after) = rest.split_at(rest.find([',', ')']).unwrap_or(rest.len()));
            *rest = after;
            return match name {
                "String" => Some(Kind::Text),
                "Vec<u8>" => Some(Kind::Bytes),
                "bool" => Some(Kind::Bool),
                "f64" => Some(Kind::Float),
                _ => Integer::named(name).map(Kind::Integer),
            };
        };

        *rest = inner;
        let mut fields = vec![Self::take(rest, depth + 1)?];
        while let Some(after) = rest.strip_prefix(", ") {
            *rest = after;
            fields.push(Self::take(rest, depth + 1)?);
        }
        *rest = rest.strip_prefix(if fields.len() == 1 { ",)" } else { ")" })?;
        Some(Kind::Tuple(fields))
    }

    pub(super) fn is_scalar(&self) -> bool {
        !matches!(self, Kind::Tuple(_))
    }

    pub(super) fn encode(&self, key: &Bound<'_, PyAny>) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        self.append(key, false, &mut out).map(|()| out)
    }

    /// Like [`encode`](Self::encode), but a tuple may lack its last fields.
    pub(super) fn bound(&self, bound: &Bound<'_, PyAny>) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        self.append(bound, true, &mut out).map(|()| out)
    }

    /// Like [`bound`](Self::bound), for an end of a half-open range. A number between two floats
    /// divides the keys as the higher one does, whatever fields follow it.
    pub(super) fn limit(&self, bound: &Bound<'_, PyAny>) -> Result<Vec<u8>> {
        let ending_with = |above: f64, mut out: Vec<u8>| -> Result<Vec<u8>> {
            append::<f64>(above + 0.0, &mut out).map(|()| out)
        };
        if let Some(above) = self.float_above(bound)? {
            return ending_with(above, Vec::new());
        }
        if let (Kind::Tuple(kinds), Ok(fields)) = (self, bound.cast::<PyTuple>()) {
            for (at, (kind, field)) in kinds.iter().zip(fields).enumerate() {
                if let Some(above) = kind.float_above(&field)? {
                    return ending_with(above, self.bound(fields.get_slice(0, at).as_any())?);
                }
            }
        }
        self.bound(bound)
    }

    /// Returns the next float, if this kind is a float and `number` lies between two.
    fn float_above(&self, number: &Bound<'_, PyAny>) -> Result<Option<f64>> {
        if !matches!(self, Kind::Float) || number.is_instance_of::<PyFloat>() {
            return Ok(None);
        }
        let Ok(nearest) = number.extract::<f64>() else { return Ok(None) };
        if number.gt(nearest)? {
            return Ok(Some(nearest.next_up()));
        }
        Ok(number.lt(nearest)?.then_some(nearest))
    }

    pub(super) fn prefix(&self, prefix: &Bound<'_, PyAny>) -> Result<Vec<u8>> {
        match self {
            Kind::Text => {
                let text = self.cast::<PyString>(prefix)?.to_str()?;
                Ok(AsPrefix::<String>::to_prefix(&text)?.into_owned())
            }
            Kind::Tuple(_) => self.bound(prefix),
            _ => Err(PyTypeError::new_err("these keys have no prefixes; use a range").into()),
        }
    }

    fn append(&self, key: &Bound<'_, PyAny>, may_be_short: bool, out: &mut Vec<u8>) -> Result<()> {
        match self {
            Kind::Text => append::<String>(self.cast::<PyString>(key)?.to_str()?, out),
            Kind::Bytes => {
                append::<Vec<u8>>(&*contents(key)?.ok_or_else(|| self.mismatch(key))?, out)
            }
            Kind::Bool => append::<bool>(self.cast::<PyBool>(key)?.is_true(), out),
            Kind::Float => match float(key)? {
                number if number.is_nan() => Err(Failure::invalid("a key cannot be NaN")),
                // The sum turns -0.0 into 0.0, which is the same key in Python.
                number => append::<f64>(number + 0.0, out),
            },
            Kind::Integer(integer) => integer.append(key, out),
            Kind::Tuple(kinds) => {
                let fields = self.cast::<PyTuple>(key)?;
                if fields.len() > kinds.len() || fields.len() < kinds.len() && !may_be_short {
                    let reason = format!("expected {self}, not a tuple of {}", fields.len());
                    return Err(PyTypeError::new_err(reason).into());
                }
                kinds
                    .iter()
                    .zip(fields)
                    .try_for_each(|(kind, field)| kind.append(&field, false, out))
            }
        }
    }

    /// Returns a value as the object that a read would return, or fails if it has another type.
    pub(super) fn coerce<'py>(&self, value: &Bound<'py, PyAny>) -> Result<Bound<'py, PyAny>> {
        let is_accepted = match self {
            Kind::Integer(integer) => return integer.coerce(value),
            Kind::Float => return Ok(PyFloat::new(value.py(), float(value)?).into_any()),
            Kind::Text => value.is_instance_of::<PyString>(),
            Kind::Bytes => contents(value)?.is_some(),
            Kind::Bool => value.is_instance_of::<PyBool>(),
            Kind::Tuple(_) => unreachable!("only the kinds of scalars check values"),
        };
        if is_accepted { Ok(value.clone()) } else { Err(self.mismatch(value)) }
    }

    fn cast<'a, 'py, T: pyo3::PyTypeInfo>(
        &self,
        object: &'a Bound<'py, PyAny>,
    ) -> Result<&'a Bound<'py, T>> {
        object.cast().map_err(|_| self.mismatch(object))
    }

    fn mismatch(&self, found: &Bound<'_, PyAny>) -> Failure {
        PyTypeError::new_err(format!("expected {self}, not {}", type_name(found))).into()
    }

    pub(super) fn seed<'py>(&self, py: Python<'py>) -> Seed<'_, 'py> {
        Seed { kind: self, py }
    }
}

/// Names the type as Python does.
impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Text => out.write_str("str"),
            Kind::Bytes => out.write_str("bytes"),
            Kind::Bool => out.write_str("bool"),
            Kind::Float => out.write_str("float"),
            Kind::Integer(_) => out.write_str("int"),
            Kind::Tuple(kinds) => {
                let names: Vec<_> = kinds.iter().map(Kind::to_string).collect();
                write!(out, "tuple[{}]", names.join(", "))
            }
        }
    }
}

/// Decodes a key of one kind.
pub(super) struct Seed<'a, 'py> {
    kind: &'a Kind,
    py: Python<'py>,
}

impl<'de, 'py> DeserializeSeed<'de> for Seed<'_, 'py> {
    type Value = Bound<'py, PyAny>;

    fn deserialize<D: Deserializer<'de>>(
        self,
        source: D,
    ) -> std::result::Result<Self::Value, D::Error> {
        let py = self.py;
        match self.kind {
            Kind::Text => object(py, String::deserialize(source)?),
            Kind::Bytes => object(py, PyBytes::new(py, &Vec::deserialize(source)?)),
            Kind::Bool => object(py, bool::deserialize(source)?),
            Kind::Float => object(py, f64::deserialize(source)?),
            Kind::Integer(integer) => integer.decode(py, source),
            Kind::Tuple(kinds) => source.deserialize_tuple(kinds.len(), Fields { kinds, py }),
        }
    }
}

struct Fields<'a, 'py> {
    kinds: &'a [Kind],
    py: Python<'py>,
}

impl<'de, 'py> Visitor<'de> for Fields<'_, 'py> {
    type Value = Bound<'py, PyAny>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a tuple")
    }

    fn visit_seq<A: SeqAccess<'de>>(
        self,
        mut source: A,
    ) -> std::result::Result<Self::Value, A::Error> {
        let mut fields = Vec::with_capacity(self.kinds.len());
        for kind in self.kinds {
            fields.extend(source.next_element_seed(kind.seed(self.py))?);
        }
        PyTuple::new(self.py, fields).map(Bound::into_any).map_err(de::Error::custom)
    }
}
