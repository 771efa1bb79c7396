#![doc = include_str!("../README.md")]
//!
//! An event loop opens the log with [`Options::events`] and calls [`Wal::pump`] whenever
//! [`Wal::completion_fd`] is readable.
//!
//! A log owns no thread. Its background work runs on the [pool](strandline_disk::pool) of the
//! process.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | record | One appended payload. Its LSN is its number, counted from 1, and not a byte offset. |
//! | group | The records of one group commit: one header, one checksum and one durable write. |
//! | marker | A group without records. It only stores the durable LSN. |
//! | segment | A preallocated file of groups. The newest is *active*, and the others are *sealed*. |
//! | sequence number | The number of a segment in the log. A recycled file gets a new one. |
//! | footer | The last block of a segment: a sparse index, and proof that a later segment exists. |
//! | hash chain | A running hash over all earlier groups, stored in each group header. |
//! | watermark | A copy of the durable LSN in a separate file, which reveals lost writes. |
//! | suspect tail | Invalid data at the end of the log: either a torn write or corruption. |
//! | fence | To discard a suspect tail by starting a segment whose first LSN is that of the tail. |
//! | trim, truncate | To drop the oldest records, and to drop the newest ones. |
//! | poisoned | Refusing appends until resumed or reopened, after a write and its retry have failed. |
//! | owner | The code that has opened the log, such as a storage engine. |
//!
//! A range of LSNs is either `first..=last` or `first..end`, so `end = last + 1`.
//!
//! # Source layout
//!
//! Each folder uses only those below it.
//!
//! | folder | contents |
//! |---|---|
//! | `wal` | the public API |
//! | `repair` | scrubbing, repair from another copy, offline check and salvage |
//! | `read` | readers and iterators |
//! | `driver` | the threads that commit, and the background worker |
//! | `write` | the state machine of the write path, without I/O |
//! | `recovery` | opening a log after a crash |
//! | `segments` | creating, sizing, recycling and removing segment files |
//! | `format` | encoding and decoding |

mod driver;
mod format;
mod options;
mod read;
mod recovery;
mod repair;
mod segments;
mod stats;
mod sync;
mod wal;
mod write;

pub use driver::DurableHook;
pub use driver::scrub_state::Corruption;
pub use format::segment::{SegmentHeader, SegmentId};
pub use format::watermark::{WATERMARK_FILE, has_had_records};
pub use format::{frame, parts, record};
pub use options::Options;
pub use read::follower::Follower;
pub use read::iter::{Iter, TailIter};
pub use read::reader::{Reader, Records};
pub use recovery::{Recovery, Tail};
pub use repair::dump::inspect_segment;
pub use repair::online::Repaired;
pub use repair::salvage::{Positions, Salvage};
pub use repair::scrub::Scrub;
pub use repair::verify::{Verification, verify};
pub use segments::removal::remove;
pub use segments::replacement::settle;
pub use stats::histogram::Histogram;
pub use stats::{Space, Stats};
pub use strandline_disk::{Disk, Error, RealDisk, Result, SyncMethod};
pub use wal::Wal;
pub use wal::erasure::Erasure;

/// A log sequence number: the position of a record in the local log. Records are numbered from 1
/// without gaps, and 0 means "before the first record".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The highest LSN. Decoders refuse higher values, so that arithmetic on LSNs cannot overflow.
    pub(crate) const MAX: Lsn = Lsn(u64::MAX / 2);

    /// The next LSN.
    ///
    /// # Panics
    ///
    /// If the value is `u64::MAX`, which no log reaches.
    #[must_use]
    pub fn next(self) -> Lsn {
        Lsn(self.0.checked_add(1).expect("2^64 records are never written"))
    }
}

impl std::fmt::Display for Lsn {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}
