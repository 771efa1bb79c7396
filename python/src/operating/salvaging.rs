//! Copies the intact keys of a damaged store into a new one.

use std::ffi::OsString;
use std::path::PathBuf;

use pyo3::prelude::*;
use strandline::Db;

use crate::errors::Result;
use crate::store::{DEFAULT_STORE_ID, blame_stale};
use crate::waiting::in_thread;

/// The keyspace, the inclusive start and the exclusive end.
type LostRange = (String, Vec<u8>, Option<Vec<u8>>);

/// Returns the number of keys, the lost ranges and the damaged files.
#[pyfunction]
pub(crate) fn salvage(
    py: Python<'_>,
    source: PathBuf,
    destination: PathBuf,
    is_stale: bool,
) -> Result<(u64, Vec<LostRange>, Vec<OsString>)> {
    let options =
        if is_stale { Db::options().stale_replica(DEFAULT_STORE_ID) } else { Db::options() };
    in_thread(py, move || {
        let salvaged = match strandline::salvage_with(&options, &source, &destination, |_| ()) {
            Err(error) if is_stale => return Err(blame_stale(&source, error)),
            salvaged => salvaged?,
        };
        let lost = salvaged.lost.into_iter().map(|range| (range.keyspace, range.start, range.end));
        let files = salvaged.damaged_files.into_iter().map(PathBuf::into_os_string);
        Ok((salvaged.keys, lost.collect(), files.collect()))
    })
}
