//! The formats in which Redis keys, values and databases are stored in the engine.
//!
//! Each Redis key has one *head* row. A small collection fits into it, and so does a string unless
//! it is chunked. A large collection has an id, under which its elements are rows of their own:
//!
//! ```text
//! keyspace   key                              value
//! default    epoch, slot, hash, "greeting"    string, no expiry, "hello"
//! default    epoch, slot, hash, "user:1"      hash, no expiry, id 7, 500 elements
//! elements   7, "p", 0                        "name", "Ada"        the field at position 0
//! elements   7, "n", "name"                   0                    the position of that field
//! ```
//!
//! Fixed-size numbers are big-endian in keys, and little-endian elsewhere. The modules of `types`
//! describe the rows of each data type. A key that expires, or has a field that does, also has one
//! row in `expiry`, under the earliest such time.
//!
//! The collection id 0 is reserved for rows that belong to no key:
//!
//! - **The garbage queue.** Deleting millions of rows at once would stall all other writes, so
//!   deleting a large collection only removes its head and queues its id. An id with bit 49 set
//!   stands for a live collection, of which only the rows in its tasks are to be deleted.
//! - **Unfinished collections.** A request that does not fit into one entry logs the rows of its
//!   new collections in several rounds, and their heads in the last, so it is still atomic. A row
//!   lists their ids meanwhile, and they become garbage if the last round never comes.
//! - **Function libraries.**
//!
//! The *machine state* is the replicated data outside rows, which each flush saves:
//!
//! ```text
//! | databases | number of the last round (8) | revision (8) | sessions | slots | users |
//! ```

pub mod databases;
pub mod head;
pub mod key;
pub mod number;
pub(crate) mod receipts;
pub mod slot;

use strandline_engine::KeyspaceId;

/// The keyspace with one [head](head::Head) row for each Redis key.
pub const DATA: KeyspaceId = KeyspaceId::DEFAULT;
/// The keyspace that orders keys by expiry time.
pub const EXPIRY: KeyspaceId = KeyspaceId(1);
/// The keyspace of the cached replies of numbered requests, and of receipts.
pub const REPLIES: KeyspaceId = KeyspaceId(2);
/// The keyspace of the element rows of large collections, and of the garbage queue.
pub const ELEMENTS: KeyspaceId = KeyspaceId(3);

/// Returns the error for stored data that cannot be decoded.
pub fn malformed(what: &'static str, reason: impl Into<String>) -> strandline_engine::Error {
    strandline_engine::Error::Malformed { what, offset: 0, reason: reason.into() }
}
