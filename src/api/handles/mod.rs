//! The handles through which a program reads and writes a store.
//!
//! All reads of a keyspace, a snapshot or a transaction are implemented once, in `view`. All writes
//! are encoded by `batch`. These modules translate between the program's *keys* and the engine's
//! *rows*, which differ only in a keyspace whose keys expire; see `keys::layout`.

pub(crate) mod async_iter;
pub(crate) mod batch;
pub(crate) mod closure;
pub(crate) mod cursor;
mod fields;
pub(crate) mod iter;
pub(crate) mod keyspace;
pub(crate) mod retry;
mod scan;
pub(crate) mod schemas;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod view;
mod workspace;
