//! The native part of `strandline/testing.py`, which crash-tests a user's Python program.
//!
//! The test runs a *workload* on a simulated disk many times, each time with a fault at another
//! point. It then runs a *check* on what has survived. Both are Python functions.

use pyo3::exceptions::{PyAssertionError, PyValueError};
use pyo3::prelude::*;
use strandline::testing::{self, Fault, Stop, TestDisk};

use crate::arguments::{Seconds, timestamp};
use crate::errors::Result;

/// The simulated disk of one call of a workload or a check.
#[pyclass(frozen)]
pub(crate) struct Disk(TestDisk);

#[pymethods]
impl Disk {
    /// In a check, returns the name of the fault that is being tested. In a workload, returns
    /// `None`.
    fn fault(&self) -> Option<&'static str> {
        self.0.fault().map(Fault::name)
    }

    /// Returns the time by which keys expire, in seconds since the Unix epoch. It starts at 0.
    fn now(&self) -> f64 {
        timestamp(self.0.now())
    }

    /// Lets `by` seconds pass. The open stores delete their expired keys, and sync once a second.
    fn advance_clock(&self, py: Python<'_>, by: Seconds) -> Result<()> {
        Ok(py.detach(|| self.0.advance_clock(by.0))?)
    }
}

/// Runs the test with the named faults, and returns the number of cases.
///
/// `workload` and `check` catch their own exceptions. Each returns `None` on success, or else a
/// pair: whether the exception is fatal, and a description of it.
#[pyfunction]
pub(crate) fn crash_test(
    faults: Vec<String>,
    workload: &Bound<'_, PyAny>,
    check: &Bound<'_, PyAny>,
) -> PyResult<u64> {
    let parse = |name: String| {
        let unknown = || PyValueError::new_err(format!("{name:?} is not one of `FAULTS`"));
        Fault::from_name(&name).ok_or_else(unknown)
    };
    let faults = faults.into_iter().map(parse).collect::<PyResult<Vec<_>>>()?;

    testing::run(&faults, &mut |disk| call(workload, disk), &mut |disk| call(check, disk))
        .map_err(|failure| PyAssertionError::new_err(failure.to_string()))
}

fn call(function: &Bound<'_, PyAny>, disk: &TestDisk) -> std::result::Result<(), Stop> {
    let returned = function.call1((Disk(disk.clone()),));
    match returned.and_then(|ended| ended.extract::<Option<(bool, String)>>()) {
        Ok(None) => Ok(()),
        Ok(Some((false, message))) => Err(Stop::Error(message)),
        Ok(Some((true, message))) => Err(Stop::Panic(message)),
        Err(error) => Err(Stop::Panic(error.to_string())),
    }
}
