//! The types that every layer shares: keys, batches, log entries, keyspaces, errors, and the traits
//! for reading. Nothing here does I/O.

pub(crate) mod batch;
pub(crate) mod bytes;
pub(crate) mod cursor;
pub(crate) mod entry;
pub(crate) mod epochs;
pub(crate) mod error;
pub(crate) mod fragment;
pub(crate) mod group;
pub(crate) mod key;
pub(crate) mod keyspace;
pub(crate) mod keyspace_entry;
pub(crate) mod pending;
pub(crate) mod range_tombstones;
pub(crate) mod read;
pub(crate) mod requests;
pub mod stage;
