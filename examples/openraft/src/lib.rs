//! An example of using `strandline-wal` as the log store of an openraft application.
//!
//! [`LogStore`] implements openraft's `RaftLogStorage`. Each entry is stored in the log at LSN
//! `index + 1`. The vote and the committed and purged log IDs are stored in a small file that is
//! replaced atomically.
//!
//! ```text
//! append(entries, flushed) -> Wal::append_each -> readable from memory at once
//!                                   |
//!                             durable (a group, one sync for many callers)
//!                                   +-> hook -> flushed.io_completed(Ok)
//! ```
//!
//! The example shows these techniques:
//!
//! - **Appending does not wait for durability.** `append` returns once the entries have LSNs.
//!   Callbacks report durability in order, and all of them fail if the log stops. A dedicated
//!   thread performs the writes.
//! - **Entries that are not yet durable are read from memory.** The log's readers return only
//!   durable records, but openraft also sends entries that are still being written.
//! - **A truncation becomes durable with the next durable append.** A crash in between restores the
//!   truncated entries, as if the leader's message had not arrived.
//! - **A purge is recorded before anything is dropped.** A segment is freed once all its entries
//!   are purged. A purge beyond the end, after a snapshot, resets the log.
//! - **The state file has a checksum**, because it uses the framing of a log record.
//!
//! ```
//! use strandline_openraft::LogStore;
//! use strandline_disk::RealDisk;
//! use strandline_wal::Options;
//! use std::sync::Arc;
//!
//! openraft::declare_raft_types!(pub Types: D = String, R = ());
//!
//! let dir = std::env::temp_dir().join(format!("strandline-openraft-{}", std::process::id()));
//! std::fs::create_dir_all(&dir)?;
//! let disk = Arc::new(RealDisk::open(&dir, None)?);
//! let options = Options { segment_size: 1 << 20, ..Options::default() };
//! let store = LogStore::<Types>::open(disk, &dir, options)?; // pass it to openraft::Raft::new
//! drop(store);
//! # std::fs::remove_dir_all(&dir)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod log_store;
mod state;

pub use log_store::LogStore;
