//! Converts between Python's objects and MessagePack, which is what Rust stores as typed values.
//!
//! A struct is a map with the names of its fields, and so a `dict`. A tuple is read back as a list,
//! except as the key of a `dict`. Rust tells a sequence of `u8` from a binary string, so the former
//! is read as a `ByteVec`, a subclass of `bytes` that is written in the same form again.

use std::fmt;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple, PyType};
use rmp::encode::{self, ByteBuf};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::kind::object;
use super::{contents, type_name};

/// The deepest nesting of lists and dicts. It also ends the encoding of one that contains itself.
const DEPTH_MAX: usize = 128;

/// The type of the extension in which Rust stores a sequence of `u8`. See `docs/format/library.md`.
const PACKED: i8 = 0x7f;

pub(crate) fn byte_vec(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    CLASS.import(py, "strandline._types", "ByteVec")
}

pub(super) fn encode(value: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    let mut out = ByteBuf::with_capacity(128);
    append(value, 0, &mut out).map(|()| out.into_vec())
}

/// Writing to memory cannot fail, so the results of `rmp` are ignored. A length that does not fit
/// into 32 bits belongs to a value that the store refuses.
fn append(value: &Bound<'_, PyAny>, depth: usize, out: &mut ByteBuf) -> PyResult<()> {
    if depth > DEPTH_MAX {
        return Err(PyValueError::new_err(format!("a value is nested more than {DEPTH_MAX} deep")));
    }

    if let Ok(text) = value.cast::<PyString>() {
        let _ = encode::write_str(out, text.to_str()?);
    } else if let Ok(flag) = value.cast::<PyBool>() {
        let _ = encode::write_bool(out, flag.is_true());
    } else if value.is_instance_of::<PyInt>() {
        let too_large = |_| PyValueError::new_err("an int in MessagePack has at most 64 bits");
        let _ = match value.extract() {
            Ok(number) => encode::write_sint(out, number),
            Err(_) => encode::write_uint(out, value.extract().map_err(too_large)?),
        };
    } else if let Ok(number) = value.cast::<PyFloat>() {
        let _ = encode::write_f64(out, number.value());
    } else if value.is_none() {
        let _ = encode::write_nil(out);
    } else if let Ok(dict) = value.cast::<PyDict>() {
        // A subclass such as `OrderedDict` can have another order than the underlying `dict`.
        let dict = if value.is_exact_instance_of::<PyDict>() { dict } else { &plain(dict)? };
        let _ = encode::write_map_len(out, dict.len() as u32);
        for (key, value) in dict {
            append(&key, depth + 1, out)?;
            append(&value, depth + 1, out)?;
        }
    } else if let Ok(list) = value.cast::<PyList>() {
        append_array(list.iter(), depth, out)?;
    } else if let Ok(tuple) = value.cast::<PyTuple>() {
        append_array(tuple.iter(), depth, out)?;
    } else if let Some(bytes) = contents(value)? {
        if value.is_instance(byte_vec(value.py())?)? {
            let _ = encode::write_ext_meta(out, bytes.len() as u32, PACKED);
            out.as_mut_vec().extend_from_slice(&bytes);
        } else {
            let _ = encode::write_bin(out, &bytes);
        }
    } else {
        return Err(PyTypeError::new_err(format!(
            "MessagePack cannot store {}; convert it, or use `PICKLE` or a `Codec`",
            type_name(value)
        )));
    }
    Ok(())
}

fn plain<'py>(dict: &Bound<'py, PyDict>) -> PyResult<Bound<'py, PyDict>> {
    PyDict::from_sequence(&dict.call_method0("items")?)
}

fn append_array<'py>(
    items: impl ExactSizeIterator<Item = Bound<'py, PyAny>>,
    depth: usize,
    out: &mut ByteBuf,
) -> PyResult<()> {
    let _ = encode::write_array_len(out, items.len() as u32);
    for item in items {
        append(&item, depth + 1, out)?;
    }
    Ok(())
}

pub(super) fn decode<'py>(
    py: Python<'py>,
    bytes: &[u8],
) -> Result<Bound<'py, PyAny>, rmp_serde::decode::Error> {
    let mut source = rmp_serde::Deserializer::from_read_ref(bytes);
    source.set_max_depth(2 * DEPTH_MAX);
    Seed { py, is_key: false }.deserialize(&mut source)
}

#[derive(Clone, Copy)]
struct Seed<'py> {
    py: Python<'py>,
    /// Whether the object must be hashable.
    is_key: bool,
}

impl<'de, 'py> DeserializeSeed<'de> for Seed<'py> {
    type Value = Bound<'py, PyAny>;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Self::Value, D::Error> {
        source.deserialize_any(self)
    }
}

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<E: de::Error>(self, value: $type) -> Result<Self::Value, E> {
            object(self.py, value)
        }
    )*};
}

impl<'de, 'py> Visitor<'de> for Seed<'py> {
    type Value = Bound<'py, PyAny>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("MessagePack")
    }

    scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        Ok(PyBytes::new(self.py, bytes).into_any())
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(self.py.None().into_bound(self.py))
    }

    /// `rmp_serde` presents an extension in this way.
    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        source: D,
    ) -> Result<Self::Value, D::Error> {
        match <(i8, &[u8])>::deserialize(source)? {
            (PACKED, bytes) => {
                byte_vec(self.py).and_then(|class| class.call1((bytes,))).map_err(de::Error::custom)
            }
            (kind, _) => Err(de::Error::custom(format!("the extension {kind} is unknown"))),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut source: A) -> Result<Self::Value, A::Error> {
        let list = PyList::empty(self.py);
        while let Some(item) = source.next_element_seed(self)? {
            list.append(item).map_err(de::Error::custom)?;
        }
        Ok(if self.is_key { list.to_tuple().into_any() } else { list.into_any() })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut source: A) -> Result<Self::Value, A::Error> {
        let dict = PyDict::new(self.py);
        while let Some((key, value)) =
            source.next_entry_seed(Seed { is_key: true, ..self }, self)?
        {
            // `1`, `1.0` and `True` are three keys in Rust.
            let len = dict.len();
            dict.set_item(key, value).map_err(de::Error::custom)?;
            if dict.len() == len {
                return Err(de::Error::custom("a map has two keys that are equal in Python"));
            }
        }
        Ok(dict.into_any())
    }
}
