//! Converts times and spans, which Python counts in seconds.

use std::time::{Duration, SystemTime};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// An argument that is a number of seconds.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(pub Duration);

impl<'a, 'py> FromPyObject<'a, 'py> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        let span = Duration::try_from_secs_f64(object.extract()?);
        span.map(Self).map_err(|error| PyValueError::new_err(error.to_string()))
    }
}

/// Returns the seconds since the Unix epoch, like `time.time`.
pub(crate) fn timestamp(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
