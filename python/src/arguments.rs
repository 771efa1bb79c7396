//! Converts arguments, with errors that speak of Python's types. Python counts times and spans in
//! seconds.

use std::time::{Duration, SystemTime};

use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyDelta;

/// An argument that is a number of seconds or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub Duration);

impl<'a, 'py> FromPyObject<'a, 'py> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        let seconds = match object.extract() {
            Err(_) if object.is_instance_of::<PyDelta>() => {
                object.call_method0("total_seconds")?.extract()?
            }
            seconds => seconds?,
        };
        Duration::try_from_secs_f64(seconds).map(Self).map_err(|_| {
            PyValueError::new_err(format!("seconds must be from 0 to 2**64, not {seconds:?}"))
        })
    }
}

/// An argument that is a position or a count.
#[derive(Clone, Copy)]
pub(crate) struct Unsigned<T>(pub T);

impl<'a, 'py, T: FromPyObject<'a, 'py, Error = PyErr>> FromPyObject<'a, 'py> for Unsigned<T> {
    type Error = PyErr;

    fn extract(object: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        T::extract(object).map(Self).map_err(|error| {
            if !error.is_instance_of::<PyOverflowError>(object.py()) {
                return error;
            }
            PyValueError::new_err(format!("{} is negative or too large", *object))
        })
    }
}

/// Returns the keyword argument `name` from a `dict` of them. Its error names the argument.
pub(crate) fn keyword<'py, T: FromPyObjectOwned<'py>>(
    all: &Bound<'py, PyAny>,
    name: &str,
) -> PyResult<T> {
    let py = all.py();
    all.get_item(name)?.extract::<T>().map_err(Into::into).map_err(|error: PyErr| {
        let message = format!("argument `{name}`: {}", error.value(py));
        if error.is_instance_of::<PyTypeError>(py) {
            PyTypeError::new_err(message)
        } else if error.is_instance_of::<PyValueError>(py)
            || error.is_instance_of::<PyOverflowError>(py)
        {
            PyValueError::new_err(message)
        } else {
            error
        }
    })
}

/// Defines a struct whose fields are taken from a `dict` of keyword arguments.
macro_rules! keywords {
    (
        $(#[$about:meta])*
        struct $name:ident { $($(#[$doc:meta])* $visibility:vis $field:ident: $type:ty,)* }
    ) => {
        $(#[$about])*
        pub(crate) struct $name { $($(#[$doc])* $visibility $field: $type,)* }

        impl<'a, 'py> FromPyObject<'a, 'py> for $name {
            type Error = PyErr;

            fn extract(all: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
                Ok(Self { $($field: $crate::arguments::keyword(&all, stringify!($field))?,)* })
            }
        }
    };
}
pub(crate) use keywords;

/// Returns the seconds since the Unix epoch, like `time.time`.
pub(crate) fn timestamp(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
