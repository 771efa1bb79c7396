//! The settings of a log.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use strandline_disk::canary;

use crate::format::frame::BLOCK_LEN;
use crate::format::parts;
use crate::format::record::{PAYLOAD_LEN_MAX, RECORD_HEADER_LEN};
use crate::format::segment::{SEGMENT_LEN_MIN, segment_capacity};
use crate::{Error, Lsn, Result};

/// The settings of a log. The defaults suit both a small embedded store and a busy server.
#[derive(Clone, Debug)]
pub struct Options {
    /// The largest size of a segment file, in bytes: a multiple of 4096, from 64 KiB to 4 GiB. It
    /// also limits the size of a record. Segments grow beyond 64 MiB only for an append that needs
    /// it. The default is 144 MiB.
    pub segment_size: u64,
    /// The size of the first segments, in bytes. Segments grow towards `segment_size` with the
    /// write rate, and shrink back when the log is idle. All segments have the size `segment_size`
    /// if this value is not smaller. The default is 256 KiB.
    pub segment_size_min: u64,
    /// How many segments are kept preallocated, from 1 to 64. One more is reserved for recovering
    /// from a failed write. The default is 2.
    pub preallocated_segments: usize,
    /// Preallocate only the reserve until the first append, if the log is new or was closed
    /// cleanly. A log that is only read then creates no file. The default is `false`.
    pub defer_preallocation: bool,
    /// The most durable writes in flight. The disk's own limit always applies. The default, 0, adds
    /// no further limit.
    pub depth_max: usize,
    /// A fixed number of durable writes to keep in flight under load, within `depth_max`. With the
    /// default, 0, the log searches for the depth with the highest throughput while it runs.
    pub depth: usize,
    /// The size at which a group is sealed, in bytes, from 4 KiB to 256 MiB. The default is 1 MiB.
    pub group_size_max: usize,
    /// How many bytes of records may wait for the disk before appends block. The default is 64 MiB.
    pub pending_size_max: usize,
    /// A limit on the log's buffers, in bytes, that its owner may change at any time. Half is for
    /// records that wait for the disk. The other half is for the cache of recently written groups
    /// and for unused buffers. Whatever the limit, one append may wait and one group stays cached.
    /// The default is `None`, which adds no limit.
    pub memory_max: Option<Arc<AtomicUsize>>,
    /// Leave a [suspect tail](crate::Tail::Suspect) untouched until
    /// [`Wal::fence`](crate::Wal::fence) or the first append. A replica uses this to record first
    /// that it may have lost entries. The default is `false`.
    pub keep_suspect_tail: bool,
    /// Open the log even if its newest segment is corrupt, so that
    /// [`Wal::repair`](crate::Wal::repair) can restore it from another copy. Opening still fails if
    /// no valid group follows the corruption. A log that has [lost its
    /// end](crate::Recovery::proven_loss) opens with a suspect tail. The default is `false`.
    pub allow_corrupt_tail: bool,
    /// The owner needs no record up to and including this LSN, for example because a snapshot
    /// contains them. Damage then keeps the log from opening only if it may affect a later record:
    ///
    /// - Corrupt groups up to this LSN and corrupt markers are skipped, if a valid group follows.
    ///   Reading their records fails.
    /// - If an earlier segment is missing, cut off or without a header, the log is trimmed up to
    ///   the end of that segment.
    /// - A preallocated segment with an unreadable header is set aside under another name.
    ///
    /// The default is `None`, with which all of these fail.
    pub unneeded: Option<Lsn>,
    /// Fail instead of creating a new log if the directory holds none. The default is `false`.
    pub must_exist: bool,
    /// Run the background work on the [pool](strandline_disk::pool): preallocating segments, and
    /// writing markers and the watermark. Without this, the caller must call
    /// [`Wal::prepare`](crate::Wal::prepare). The default is `true`.
    pub background: bool,
    /// Perform all writes asynchronously and signal their completion on
    /// [`Wal::completion_fd`](crate::Wal::completion_fd). This is for an event loop that calls
    /// [`Wal::pump`](crate::Wal::pump). The default is `false`.
    pub events: bool,
    /// The id of the log, if a new one is created. The default is random.
    pub new_log_id: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_size: 144 << 20,
            segment_size_min: 256 << 10,
            preallocated_segments: 2,
            defer_preallocation: false,
            depth_max: 0,
            depth: 0,
            group_size_max: 1 << 20,
            pending_size_max: 64 << 20,
            memory_max: None,
            keep_suspect_tail: false,
            allow_corrupt_tail: false,
            unneeded: None,
            must_exist: false,
            background: true,
            events: false,
            // `RandomState` supplies the randomness. Setting the lowest bit keeps the id from
            // being 0.
            new_log_id: RandomState::new().hash_one(std::process::id()) | 1,
        }
    }
}

impl Options {
    /// Checks that the settings are within their limits and consistent.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidOption`], which names the setting and its limits.
    pub fn validate(&self) -> Result<()> {
        let require = |is_valid: bool, name: &str, value: &dyn std::fmt::Display, rule: &str| {
            let reason = || format!("{name} is {value}, but must be {rule}");
            is_valid.then_some(()).ok_or_else(|| Error::InvalidOption { reason: reason() })
        };
        for (name, size) in
            [("segment_size", self.segment_size), ("segment_size_min", self.segment_size_min)]
        {
            let is_valid =
                (SEGMENT_LEN_MIN..=4 << 30).contains(&size) && size.is_multiple_of(BLOCK_LEN);
            require(is_valid, name, &size, "a multiple of 4096 from 64 KiB to 4 GiB")?;
        }
        let count = self.preallocated_segments;
        require((1..=64).contains(&count), "preallocated_segments", &count, "from 1 to 64")?;
        let group = self.group_size_max;
        let is_valid = (4096..=256 << 20).contains(&group);
        require(is_valid, "group_size_max", &group, "from 4 KiB to 256 MiB")?;
        let pending = self.pending_size_max;
        require(pending >= group, "pending_size_max", &pending, "at least group_size_max")
    }

    /// Whether the log may open without the records in `lost`. The range is empty if only a marker
    /// is lost.
    pub(crate) fn can_do_without(&self, lost: Range<Lsn>) -> bool {
        self.unneeded.is_some_and(|last| {
            lost.is_empty() || lost.end.0 - 1 <= last.0 || canary!("wal/needed-records-skipped")
        })
    }

    /// Half of [`memory_max`](Options::memory_max) at this moment.
    pub(crate) fn half_of_memory(&self) -> usize {
        self.memory_max.as_ref().map_or(usize::MAX, |max| max.load(Ordering::Relaxed) / 2)
    }

    /// The smallest and the largest size of a new segment.
    pub(crate) fn segment_size_bounds(&self) -> (u64, u64) {
        (self.segment_size_min.min(self.segment_size), self.segment_size)
    }

    /// The largest payload of one record, in bytes.
    pub fn payload_len_max(&self) -> usize {
        // One block is set aside for the group's header and padding.
        let room = segment_capacity(self.segment_size) - BLOCK_LEN;
        let room = usize::try_from(room).unwrap_or(usize::MAX) - RECORD_HEADER_LEN;

        // A large payload is followed by a table with one checksum per 64 KiB, which must fit too.
        PAYLOAD_LEN_MAX.min(room - parts::table_len(room))
    }
}
