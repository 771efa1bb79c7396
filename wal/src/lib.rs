//! A write-ahead log: an ordered, durable, checksummed sequence of records on one disk.
//!
//! [`Wal::append`] assigns a record its log sequence number ([`Lsn`]), and [`Wal::wait`] returns
//! once the record will survive a crash or a power cut. Concurrent writers share fsyncs (group
//! commit).
//!
//! ```
//! use strandline_disk::RealDisk;
//! use strandline_wal::{Options, Wal};
//! # let dir = std::env::temp_dir().join(format!("strandline-first-{}", std::process::id()));
//! # let disk = std::sync::Arc::new(RealDisk::open(&dir, None)?);
//! let (wal, _) = Wal::open(disk, &dir, Options::default())?;
//! let last = wal.append(b"a record")?;
//! wal.wait(last)?; // this record and all earlier ones are durable
//!
//! let mut reader = wal.reader(wal.first());
//! while let Some(records) = reader.next_records()? {
//!     for record in records.iter() {
//!         let (position, record) = record.map_err(|error| error.to_string())?;
//!         assert_eq!((position, record.payload), (last, &b"a record"[..]));
//!     }
//! }
//! wal.trim(last); // allows whole segments up to here to be recycled
//! wal.close()?; // dropping the last handle also closes, but ignores errors
//! # std::fs::remove_dir_all(&dir)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! On a full disk, `append` fails before anything has changed, and succeeds again once there is
//! space.
//!
//! An event loop opens the log with [`Options::events`] and calls [`Wal::pump`] whenever
//! [`Wal::completion_fd`] is readable.
//!
//! A log owns no thread. Its background work runs on the [pool](strandline_disk::pool) of the
//! process.
//!
//! # Source layout
//!
//! Each folder uses only those below it.
//!
//! | folder | contents |
//! |---|---|
//! | `wal` | the public API |
//! | `repair` | scrubbing, repair from another copy, offline check and salvage |
//! | `read` | readers |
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
pub use format::watermark::WATERMARK_FILE;
pub use format::{frame, parts, record};
pub use options::Options;
pub use read::follower::Follower;
pub use read::reader::{Reader, Records};
pub use recovery::{Recovery, Tail};
pub use repair::dump::inspect_segment;
pub use repair::online::Repaired;
pub use repair::salvage::{Positions, Salvage};
pub use repair::scrub::Scrub;
pub use repair::verify::{Verification, verify};
pub use segments::removal::remove;
pub use stats::histogram::Histogram;
pub use stats::{Space, Stats};
pub use strandline_disk::{Error, Result};
pub use wal::Wal;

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
