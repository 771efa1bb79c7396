//! Segment files and their life cycle.
//!
//! ```text
//!  create ──> free ──> active ──> sealed ──> released ──> removed
//!              ^                                 │
//!              └──────────── recycled ───────────┘
//! ```
//!
//! | state | meaning |
//! |---|---|
//! | free | preallocated or recycled, and ready for use |
//! | active | the one segment that groups are written to |
//! | sealed | finished, and still part of the log |
//! | released | trimmed or truncated away, but a reader or recovery may still need the file |
//!
//! [`SegmentPool`] holds the free segments and decides their size. [`SegmentSet`] holds the others.
//! Neither performs I/O; [`create`], [`replacement`] and [`removal`] do.

pub(crate) mod create;
mod footers;
mod live;
mod pool;
pub(crate) mod removal;
pub(crate) mod replacement;
mod set;
mod sizing;

pub(crate) use footers::{FooterQueue, FooterWrite};
pub(crate) use live::LiveSegment;
pub(crate) use pool::SegmentPool;
pub(crate) use set::{REUSED_EARLY_MAX, SegmentSet};

/// The name of the file that an open log holds an exclusive lock on.
pub(crate) const LOCK_FILE: &str = "LOCK";
