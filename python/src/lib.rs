//! The native part of the Python package, on which `python/strandline/` builds the public classes.
//!
//! | module | purpose |
//! |---|---|
//! | `handles` | reads, writes, transactions and feeds, both blocking and for `asyncio` |
//! | `operating` | statistics, backups, the cluster and the log |
//! | `store` | opening and closing, keyspaces, and reopening in a child of `fork` |
//! | `codec` | converts keys and values between Python's objects and bytes |
//! | `arguments` | converts other arguments, such as spans and options |
//! | `waiting` | drives the library's futures for a thread or an event loop |
//! | `errors` | turns the library's errors into exceptions |
//! | `testing` | crash tests |
//!
//! Releasing the global interpreter lock (GIL) costs more than a read from memory once several
//! threads want it, so a call keeps it unless it must wait. Two rules keep that free of deadlocks:
//!
//! - No thread of the library ever needs the GIL.
//! - A mutex of this crate is taken with the GIL, and its holder neither releases the GIL nor runs
//!   Python code. A `fork` therefore never copies one that is held. The exceptions say why they are
//!   safe.

mod arguments;
mod codec;
mod errors;
mod handles;
mod operating;
mod store;
mod testing;
mod waiting;

// A free-threaded Python turns its GIL on for this module, because the second rule needs it.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::handles::{
        AsyncRows, Batch, Calls, Cursor, Feed, Handle, LeadershipFeed, RawCommit, Reader, Retries,
        Rows, Writer,
    };
    #[pymodule_export]
    use crate::operating::{
        Archiver, Backups, Group, corruption, health, log_records, metrics, salvage, statistics,
        wait_for_log,
    };
    #[pymodule_export]
    use crate::store::{Node, Store};
    #[pymodule_export]
    use crate::testing::{Disk, crash_test};
    #[pymodule_export]
    use crate::waiting::{Call, Notifier};

    /// Imports all that later calls need, because an interpreter that is exiting cannot import.
    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::errors::load_classes(module.py())?;
        crate::codec::byte_vec(module.py())?;
        crate::handles::prepare_blocks(module.py())?;
        crate::waiting::prepare(module.py())?;
        crate::operating::collect_log();
        Ok(())
    }
}
