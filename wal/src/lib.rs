//! An ordered, durable, checksummed sequence of records on one disk.
//!
//! [`Wal`] is the log. What was waited for is there whatever happens, and is read from the beginning after a start:
//!
//! ```
//! use strandline_wal::{Options, Wal, disk::RealDisk};
//! # let dir = std::env::temp_dir().join(format!("strandline-first-{}", std::process::id()));
//! # let disk = std::sync::Arc::new(RealDisk::open(&dir, None)?);
//! # let options = Options { segment_size: 1 << 20, ..Options::default() };
//! let (wal, _) = Wal::open(disk, &dir, options)?;
//! let last = wal.append(b"a record")?;
//! wal.wait(last)?; // on disk: all up to this one
//!
//! let mut reader = wal.reader(wal.first());
//! while let Some(records) = reader.next_records()? {
//!     for record in records.iter() {
//!         let (position, record) = record.map_err(|refusal| refusal.to_string())?;
//!         assert_eq!((position, record.payload), (last, &b"a record"[..]));
//!     }
//! }
//! wal.trim(last); // not needed any more: its files are used again
//! wal.close()?; // so does dropping the last handle, which keeps errors to itself
//! # std::fs::remove_dir_all(&dir)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! On a full disk [`append`](Wal::append) refuses before anything has changed, and takes records again when there is room.
//!
//! Who does not want to hold a thread until a record is durable [`submit`](Wal::submit)s it, and polls or is called back:
//!
//! ```
//! use strandline_wal::{Options, Wal, disk::RealDisk};
//! use std::{future::Future, pin::pin, sync::Arc, task::{Context, Poll, Wake, Waker}};
//!
//! # struct Unpark(std::thread::Thread);
//! # impl Wake for Unpark { fn wake(self: Arc<Self>) { self.0.unpark(); } }
//! # fn block_on<F: Future>(future: F) -> F::Output {
//! #     let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
//! #     let mut future = pin!(future);
//! #     loop {
//! #         match future.as_mut().poll(&mut Context::from_waker(&waker)) {
//! #             Poll::Ready(output) => return output,
//! #             Poll::Pending => std::thread::park(),
//! #         }
//! #     }
//! # }
//! # let dir = std::env::temp_dir().join(format!("strandline-lib-{}", std::process::id()));
//! # let disk = Arc::new(RealDisk::open(&dir, None)?);
//! # let (wal, _) = Wal::open(disk, &dir, Options { segment_size: 1 << 20, ..Options::default() })?;
//! let work = async {
//!     let first = wal.submit(&[b"a record"])?; // taken, with its place; not durable yet
//!     let second = wal.submit(&[b"another"])?;
//!     second.await?; // both are on disk: durability has no gaps
//!     assert!(first.is_durable());
//!     strandline_wal::Result::Ok(())
//! };
//! block_on(work)?; // any executor
//! # wal.close()?;
//! # std::fs::remove_dir_all(&dir)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! An event loop opens the log with [`Options::events`] and drives it by [`Wal::pump`] whenever
//! [`Wal::completion_fd`] is readable. `examples/futures.rs` runs a thousand writers on one thread.
//!
//! A process with many logs opens them on one [`SharedDisk`](disk::SharedDisk): they share the
//! background thread.

pub mod canary;
pub mod disk;
mod error;
mod format;
mod maintenance;
mod options;
mod read;
mod recovery;
mod repair;
mod segments;
mod stats;
mod sync;
mod wal;
mod write;

pub use error::{Error, Result};
pub use format::segment::{SegmentHeader, SegmentId};
pub use format::{frame, parts, record};
pub use maintenance::preallocation::Space;
use maintenance::worker::BackgroundWorker;
pub use options::Options;
pub use read::reader::{Reader, Records};
pub use recovery::{Recovery, Tail};
pub use repair::dump::inspect_segment;
pub use repair::online::Repaired;
pub use repair::salvage::{Positions, Salvage};
pub use repair::scrub::{Corruption, Scrub};
pub use repair::verify::{Verification, verify};
pub use segments::removal::remove;
pub use stats::Stats;
pub use stats::histogram::Histogram;
pub use wal::ticket::Ticket;
pub use wal::{DurableHook, Wal};

/// A place in the local log: the number of a record, dense, counted from 1. 0 is before the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Positions after this one are never given, and are refused where they are read: so that
    /// counting on from one that was read cannot overflow.
    pub(crate) const MAX: Lsn = Lsn(u64::MAX / 2);

    /// The position after this one.
    ///
    /// # Panics
    ///
    /// At the end of all numbers, which a log does not reach in any lifetime.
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
