//! Converts keys and values between Python's objects and bytes.
//!
//! A keyspace records its types by their names in Rust, and uses the encodings of Rust's typed
//! keyspaces, so programs in both languages can share it. `strandline/_types.py` finds the names.

mod kind;
mod msgpack;

use std::borrow::Cow;
use std::ops::Bound::{Excluded, Included, Unbounded};

use pyo3::exceptions::{
    PyKeyError, PyStopAsyncIteration, PyStopIteration, PyTypeError, PyValueError,
};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyMemoryView, PyString};
use strandline::{Error, Value, bindings};

use self::kind::Kind;
pub(crate) use self::msgpack::byte_vec;
use crate::errors::{Failure, Result};

/// The name of the type of keys and values that are stored as they are.
const BYTES: &str = "Bytes";

/// A range of encoded keys.
pub(crate) type Range<'a> = (std::ops::Bound<Cow<'a, [u8]>>, std::ops::Bound<Cow<'a, [u8]>>);

/// The names of the types of a keyspace's keys and values, and the functions that encode and decode
/// a value unless that is done here.
#[derive(FromPyObject)]
pub(crate) struct Types(String, String, Option<(Py<PyAny>, Py<PyAny>)>);

impl Types {
    pub(crate) fn names(&self) -> [&str; 2] {
        [&self.0, &self.1]
    }
}

/// The conversions of one keyspace. The default leaves bytes as they are.
#[derive(Default)]
pub(crate) struct Codec {
    /// The keyspace's name, for errors.
    keyspace: String,
    keys: Option<Kind>,
    values: Values,
}

#[derive(Default)]
enum Values {
    #[default]
    Bytes,
    /// MessagePack, of only this kind if there is one.
    MessagePack(Option<Kind>),
    Functions {
        encode: Py<PyAny>,
        decode: Py<PyAny>,
    },
}

impl Codec {
    pub(crate) fn new(py: Python<'_>, keyspace: &str, types: &Types) -> Result<Self> {
        let Types(keys, values, functions) = types;
        let unknown = || Failure::invalid(format!("Python cannot use keys of the type `{keys}`"));
        let keys = (keys != BYTES).then(|| Kind::parse(keys).ok_or_else(unknown)).transpose()?;

        let values = match functions {
            Some((encode, decode)) => {
                Values::Functions { encode: encode.clone_ref(py), decode: decode.clone_ref(py) }
            }
            None if values == BYTES => Values::Bytes,
            None => Values::MessagePack(Kind::parse(values).filter(Kind::is_scalar)),
        };
        Ok(Self { keyspace: keyspace.into(), keys, values })
    }

    #[inline]
    pub(crate) fn key<'a>(&self, key: &'a Bound<'_, PyAny>) -> Result<Cow<'a, [u8]>> {
        match &self.keys {
            None => bytes_of(key, "a key", "; for other keys, open a keyspace with `keys=`"),
            Some(kind) => kind.encode(key).map(Cow::Owned),
        }
    }

    /// Encodes the bound of a range, which may lack the last fields of a tuple.
    pub(crate) fn bound<'a>(&self, bound: &'a Bound<'_, PyAny>) -> Result<Cow<'a, [u8]>> {
        self.keys.as_ref().map_or_else(|| self.key(bound), |kind| Ok(kind.bound(bound)?.into()))
    }

    fn limit<'a>(&self, bound: &'a Bound<'_, PyAny>) -> Result<Cow<'a, [u8]>> {
        self.keys.as_ref().map_or_else(|| self.key(bound), |kind| Ok(kind.limit(bound)?.into()))
    }

    /// Returns the keys from `start` up to but excluding `end`.
    pub(crate) fn range<'a>(
        &self,
        start: Option<&'a Bound<'_, PyAny>>,
        end: Option<&'a Bound<'_, PyAny>>,
    ) -> Result<Range<'a>> {
        let start = start.map(|start| self.limit(start)).transpose()?;
        let end = end.map(|end| self.limit(end)).transpose()?;
        Ok((start.map_or(Unbounded, Included), end.map_or(Unbounded, Excluded)))
    }

    /// Returns the keys that start with `prefix`.
    pub(crate) fn prefix<'a>(&self, prefix: &'a Bound<'_, PyAny>) -> Result<Range<'a>> {
        let start = match &self.keys {
            None => self.key(prefix)?,
            Some(kind) => kind.prefix(prefix)?.into(),
        };
        let end = bindings::end_of_prefix(&start);
        Ok((Included(start), end.map_or(Unbounded, |end| Excluded(end.into()))))
    }

    #[inline]
    pub(crate) fn value<'a>(&self, value: &'a Bound<'_, PyAny>) -> Result<Cow<'a, [u8]>> {
        match &self.values {
            Values::Bytes => {
                bytes_of(value, "a value", "; for other values, open a keyspace with `values=`")
            }
            Values::MessagePack(None) => Ok(msgpack::encode(value)?.into()),
            Values::MessagePack(Some(kind)) => Ok(msgpack::encode(&kind.coerce(value)?)?.into()),
            Values::Functions { encode, .. } => {
                let encoded = call(encode, value)?;
                Ok(bytes_of(&encoded, "the result of `encode`", "")?.into_owned().into())
            }
        }
    }

    #[inline]
    pub(crate) fn decode_key<'py>(&self, py: Python<'py>, key: &[u8]) -> Result<Bound<'py, PyAny>> {
        match &self.keys {
            None => Ok(PyBytes::new(py, key).into_any()),
            Some(kind) => Ok(bindings::decode_key(kind.seed(py), key, &self.keyspace)?),
        }
    }

    /// Like [`decode_key`](Self::decode_key), but does not copy a key that stays as it is.
    #[inline]
    pub(crate) fn key_of<'py>(&self, key: Bound<'py, PyBytes>) -> Result<Bound<'py, PyAny>> {
        if self.keys.is_none() {
            return Ok(key.into_any());
        }
        self.decode_key(key.py(), key.as_bytes())
    }

    /// Like [`decode_value`](Self::decode_value), but does not copy the value again.
    #[inline]
    pub(crate) fn value_of<'py>(&self, value: Bound<'py, PyBytes>) -> Result<Bound<'py, PyAny>> {
        match &self.values {
            Values::Bytes => Ok(value.into_any()),
            Values::MessagePack(_) => self.decode_value(value.py(), value.as_bytes()),
            Values::Functions { decode, .. } => Ok(call(decode, &value)?),
        }
    }

    #[inline]
    pub(crate) fn decode_value<'py>(
        &self,
        py: Python<'py>,
        value: &[u8],
    ) -> Result<Bound<'py, PyAny>> {
        match &self.values {
            Values::MessagePack(_) => msgpack::decode(py, value).map_err(|error| {
                let keyspace = self.keyspace.clone();
                Error::WrongType { keyspace, reason: error.to_string() }.into()
            }),
            Values::Bytes | Values::Functions { .. } => self.value_of(PyBytes::new(py, value)),
        }
    }

    /// Decodes the result of a get, which is `default` if the key is missing.
    #[inline]
    pub(crate) fn value_or(
        &self,
        py: Python<'_>,
        value: Option<Value>,
        default: Option<Py<PyAny>>,
    ) -> Result<Py<PyAny>> {
        match value {
            Some(value) => Ok(self.decode_value(py, &value)?.unbind()),
            None => Ok(default.unwrap_or_else(|| py.None())),
        }
    }

    /// Encodes the keys of a multi-get.
    pub(crate) fn keys(&self, keys: &Bound<'_, PyAny>) -> Result<Vec<Vec<u8>>> {
        // Its letters would pass for keys.
        if keys.is_instance_of::<PyString>() {
            return Err(PyTypeError::new_err("expected a list of keys, not one str").into());
        }
        keys.try_iter()?.map(|key| Ok(self.key(&key?)?.into_owned())).collect()
    }

    /// Decodes the result of a multi-get.
    pub(crate) fn values_or(
        &self,
        py: Python<'_>,
        values: Vec<Option<Value>>,
        default: Option<Py<PyAny>>,
    ) -> Result<Vec<Py<PyAny>>> {
        let default = || default.as_ref().map(|default| default.clone_ref(py));
        values.into_iter().map(|value| self.value_or(py, value, default())).collect()
    }
}

/// Calls a function of a codec. Its exception must not pass for a missing key or the end of a scan.
fn call<'py>(function: &Py<PyAny>, value: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = value.py();
    function.bind(py).call1((value,)).map_err(|error| {
        let is_misleading = error.is_instance_of::<PyKeyError>(py)
            || error.is_instance_of::<PyStopIteration>(py)
            || error.is_instance_of::<PyStopAsyncIteration>(py);
        if !is_misleading {
            return error;
        }
        let clear = PyValueError::new_err(format!("the codec of a keyspace has raised {error}"));
        clear.set_cause(py, Some(error));
        clear
    })
}

/// Returns `range` without borrowing from Python's objects.
pub(crate) fn into_owned((start, end): Range<'_>) -> Range<'static> {
    let own = |key: Cow<'_, [u8]>| Cow::Owned(key.into_owned());
    (start.map(own), end.map(own))
}

/// Returns the contents of `bytes`, a `bytearray` or a `memoryview`. The last two are copied,
/// because they can change while the GIL is released.
#[inline]
fn contents<'a>(object: &'a Bound<'_, PyAny>) -> PyResult<Option<Cow<'a, [u8]>>> {
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(Some(bytes.as_bytes().into()));
    }
    if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>() {
        return Ok(Some(PyByteArray::from(object)?.to_vec().into()));
    }
    Ok(None)
}

#[inline]
fn bytes_of<'a>(object: &'a Bound<'_, PyAny>, role: &str, remedy: &str) -> Result<Cow<'a, [u8]>> {
    contents(object)?.ok_or_else(|| {
        let found = type_name(object);
        PyTypeError::new_err(format!("{role} must be bytes, not {found}{remedy}")).into()
    })
}

fn type_name(object: &Bound<'_, PyAny>) -> String {
    object.get_type().name().map_or_else(|_| "this type".into(), |name| name.to_string())
}
