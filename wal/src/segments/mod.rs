//! Segment files and their life cycle.
//!
//! ```text
//!  create ──> free ──> active ──> sealed ──> released ──> removed
//!              ^                                 │
//!              └──────────── recycled ───────────┘
//! ```
//!
//! [`SegmentPool`] holds the free, preallocated segments and decides their size. [`SegmentSet`]
//! holds the segments that contain records. Neither performs I/O; [`create`] and [`removal`] do.

pub(crate) mod create;
mod footers;
mod live;
mod pool;
pub(crate) mod removal;
mod set;
mod sizing;

pub(crate) use footers::{FooterQueue, FooterWrite};
pub(crate) use live::LiveSegment;
pub(crate) use pool::SegmentPool;
pub(crate) use set::{REUSED_EARLY_MAX, SegmentSet};

/// The name of the file that an open log holds an exclusive lock on.
pub(crate) const LOCK_FILE: &str = "LOCK";
