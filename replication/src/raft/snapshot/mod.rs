//! Sends a checkpoint of the state to a replica that cannot catch up from the log.
//!
//! ```text
//! leader                                   follower
//! pins a checkpoint
//!   ---- Offer: files and checksums --->   keeps the files that it already has
//!   <--- Fetch: file, offset, length ---   several at a time
//!   ---- Chunk ------------------------>   writes to state.incoming/
//!                                          verifies the files and installs them atomically
//!   <--- Done --------------------------   restarts its log after the snapshot
//!   ---- entries after the snapshot --->
//! ```
//!
//! The follower drives the transfer and fetches again whatever does not arrive, so messages may be
//! lost, duplicated or reordered. Tables are named after their content. The follower skips those
//! that are already in its state or left from an earlier transfer, even one from another leader.
//! After a crash, the follower fetches only a few megabytes again.
//!
//! The leader keeps the checkpoint's files while they are being fetched, and limits the bytes sent
//! per tick. It also keeps the log after the checkpoint, up to a bound (see [`retention`]). If the
//! transfer outlasts that bound, the follower gets a second snapshot and fetches only the files
//! that have changed.
//!
//! A *checkpoint* is the manifest and the tables that hold the state at the flushed index. To *pin*
//! it is to keep compactions from deleting its files.

pub(crate) mod copies;
mod failures;
pub(crate) mod receive;
pub(crate) mod retention;
pub(crate) mod send;
pub(crate) mod staging;

/// The largest chunk that is fetched with one request, in bytes.
pub(crate) const CHUNK_LEN_MAX: u32 = 256 << 10;
