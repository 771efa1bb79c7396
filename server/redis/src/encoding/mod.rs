//! The formats in which Redis keys, values and databases are stored in the engine.
//!
//! `docs/format/server.md` describes them all.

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
