//! Counters and gauges of a log.

pub(crate) mod histogram;

use std::time::Duration;

use strandline_disk::SyncMethod;

use crate::{Histogram, Lsn};

/// Whether the log can get more disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Space {
    /// Space is available.
    #[default]
    Normal,
    /// The disk is full, or only its [reserve](strandline_disk::reserve) is left. Appends continue while
    /// that and the preallocated segments last, and resume when space is freed.
    Full,
    /// The log has stopped after a write error: see [`Error::Poisoned`](crate::Error::Poisoned).
    Poisoned,
}

/// Counters since the log was opened, and its current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Groups written, including markers.
    pub groups: u64,
    /// Durable writes completed: groups, segment headers and footers.
    pub syncs: u64,
    /// Bytes of groups submitted to the disk, including padding.
    pub device_bytes: u64,
    /// Bytes of records, including their headers.
    pub payload_bytes: u64,
    /// Bytes of zeros that were written to new segments.
    pub preallocated_bytes: u64,
    /// The time for which appends were blocked until a segment was ready or earlier records were
    /// written, added up over all threads.
    pub append_wait: Duration,
    /// Segments started.
    pub segments: u64,
    /// Footers written.
    pub footers: u64,
    /// How often the log moved to a new segment because a write had failed.
    pub rewrites: u64,
    /// The most durable writes that were in flight at once.
    pub depth_max: usize,
    /// The current limit on durable writes in flight, as tuned by the log.
    pub depth: usize,
    /// Groups submitted because nothing was in flight.
    pub submitted_idle: u64,
    /// Groups submitted because they had reached their target size.
    pub submitted_size: u64,
    /// Groups submitted because they had waited long enough.
    pub submitted_age: u64,
    /// The latency of durable writes, in microseconds.
    pub sync_micros: Histogram,
    /// The size of groups on disk, in bytes.
    pub group_bytes: Histogram,
    /// Bytes of records that are waiting to be submitted.
    pub pending_bytes: usize,
    /// How writes are made durable. `None` only in the default value.
    pub sync_method: Option<SyncMethod>,
    /// Preallocated segments that are ready for use, including the reserve.
    pub preallocated_segments: usize,
    /// The size of each preallocated segment, in bytes. It follows the write rate.
    pub segment_size: u64,
    /// Segments that hold part of the log.
    pub segments_in_use: usize,
    /// The total size of the segments in use, in bytes.
    pub live_bytes: u64,
    /// Whether the log can get more disk space.
    pub space: Space,
    /// The first LSN in the log.
    pub first: Lsn,
    /// The last LSN that has been trimmed.
    pub trimmed: Lsn,
    /// Trimmed segments that cannot be recycled or removed yet, because readers hold them or no
    /// durable header records the trim.
    pub segments_held: usize,
    /// How many of those segments are held by readers.
    pub segments_read: usize,
    /// Whether the last attempt to preallocate a segment failed because the disk was full.
    pub is_full: bool,
    /// Whether it failed for another reason. The log may be intact, but the disk refuses writes,
    /// and appends will wait for segments that cannot be created.
    pub is_failing: bool,
}
