//! Reads durable records in order.
//!
//! - `reader` returns one group at a time, from memory or through `read_ahead`.
//! - `iter` builds iterators over single records on top of it.
//! - `follower` reads the files of a log that another process has open.

pub(crate) mod follower;
pub(crate) mod iter;
pub(crate) mod read_ahead;
pub(crate) mod reader;
