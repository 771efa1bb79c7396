//! The calls that operate a store. A result with several fields is a `dict`, which the Python layer
//! passes to the class of that result.

/// Returns a `dict` of the named fields of `$source`, and of further values.
macro_rules! fields {
    ($py:expr, $source:expr; $($field:ident),* $(; $($name:ident = $value:expr),*)?) => {{
        let dict = pyo3::types::PyDict::new($py);
        $(dict.set_item(stringify!($field), &$source.$field)?;)*
        $($(dict.set_item(stringify!($name), $value)?;)*)?
        dict
    }};
}

mod backups;
mod group;
mod log;
mod monitoring;
mod salvaging;

pub(crate) use backups::{Archiver, Backups};
pub(crate) use group::Group;
pub(crate) use log::{collect as collect_log, log_records, wait_for_log};
pub(crate) use monitoring::{corruption, health, metrics, statistics};
pub(crate) use salvaging::salvage;

type Fields<'py> = pyo3::Bound<'py, pyo3::types::PyDict>;
