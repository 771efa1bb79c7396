//! The handles through which a program reads and writes a store.

pub(crate) mod batch;
pub(crate) mod cursor;
pub(crate) mod iter;
pub(crate) mod keyspace;
pub(crate) mod retry;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod view;
