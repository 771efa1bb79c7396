//! Settings of a log.

use std::hash::{BuildHasher, RandomState};

use crate::format::frame::BLOCK_LEN;
use crate::format::parts;
use crate::format::record::{PAYLOAD_LEN_MAX, RECORD_HEADER_LEN};
use crate::format::segment::segment_room;
use crate::{Error, Result};

/// Settings of a log. The defaults suit a server with an NVMe disk.
#[derive(Clone, Debug)]
pub struct Options {
    /// Bytes of one segment file; a multiple of 4096, from 64 KiB to 4 GiB. Default 64 MiB.
    pub segment_size: u64,
    /// How many spare segments are kept ready beside the one reserved for a failing disk. Default 2.
    pub preallocated_segments: usize,
    /// How many durable writes are in flight at the most; 0 takes the disk's own bound, and the bound
    /// is never exceeded. Default 0.
    pub depth_max: usize,
    /// How many are in flight while enough waits. 0 lets the log find the number at which most bytes are
    /// acknowledged per second, while it runs; another one is kept to, within the bound. Default 0.
    pub depth: usize,
    /// A group of this many bytes is sealed, in bytes. Default 1 MiB.
    pub group_size_max: usize,
    /// Bytes of records that may wait for the disk; appends wait beyond that. Default 64 MiB.
    pub pending_size_max: usize,
    /// How far apart recovery points are in the segment that is written, in bytes: opening the log after a crash reads
    /// two or three times as much of it, and each is a write of one block more. Behind groups of 512 KiB and more they are
    /// eight times as far apart, and opening reads up to ten times as much. At most 4 GiB. 0 for none: then opening
    /// reads that segment whole, and meets any corruption in it. Default 4 MiB.
    pub tail_hint_interval: u64,
    /// Whether a suspect tail is left as it was found until [`Wal::fence`](crate::Wal::fence) is called, or the first append,
    /// for who has to note elsewhere what may be missing before it is voided. Default false.
    pub keep_suspect_tail: bool,
    /// Whether a log whose newest segment is corrupt is opened all the same, for who can get from elsewhere what is missing:
    /// the corruption is like that in an older segment, and [`Wal::repair`](crate::Wal::repair) repairs it. Where nothing sound
    /// follows it the log is not opened. Default false.
    pub allow_corrupt_tail: bool,
    /// Whether there is a log already, as whoever builds on it may know: if its files are gone that is an error, and no new log
    /// is begun. Default false.
    pub must_exist: bool,
    /// Whether the log runs a thread of its own that prepares spares and marks an idle tail. Without
    /// it the caller does that with [`Wal::prepare`](crate::Wal::prepare). Default true.
    pub background: bool,
    /// Whether durable writes are never made by the threads that wait but complete by themselves and
    /// are announced at [`Wal::completion_fd`](crate::Wal::completion_fd): for an event loop that
    /// drives the log by [`Wal::pump`](crate::Wal::pump). Default false.
    pub events: bool,
    /// Bytes that the log's files may have together; 0 for no bound. At the bound appends are refused with
    /// [`Error::Capped`] until the log is trimmed. Default 0.
    pub log_size_max: u64,
    /// Whether groups are compressed (LZ4) where that saves a block and an eighth at least. It is done
    /// by whoever submits a group, while the log is locked: it costs processor time to save bytes on the disk. A
    /// log is read whatever this says. Default false.
    pub compress: bool,
    /// The identity given to a log that is created; drawn anew by default.
    pub new_log_id: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_size: 64 << 20,
            preallocated_segments: 2,
            depth_max: 0,
            depth: 0,
            group_size_max: 1 << 20,
            pending_size_max: 64 << 20,
            tail_hint_interval: 4 << 20,
            keep_suspect_tail: false,
            allow_corrupt_tail: false,
            must_exist: false,
            background: true,
            events: false,
            log_size_max: 0,
            compress: false,
            new_log_id: RandomState::new().hash_one(std::process::id()) | 1,
        }
    }
}

impl Options {
    /// Checks that the settings can work together.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidOption`] that names the setting and its bounds.
    pub fn validate(&self) -> Result<()> {
        let refuse = |reason: String| Err(Error::InvalidOption { reason });
        if !(64 << 10..=4 << 30).contains(&self.segment_size) {
            return refuse(format!("segment_size {} is not 64 KiB to 4 GiB", self.segment_size));
        }
        if !self.segment_size.is_multiple_of(BLOCK_LEN) {
            return refuse(format!("segment_size {} is no multiple of 4096", self.segment_size));
        }
        if self.tail_hint_interval > 4 << 30 {
            return refuse(format!(
                "tail_hint_interval {} is not 0 to 4 GiB",
                self.tail_hint_interval
            ));
        }
        if self.preallocated_segments == 0 || self.preallocated_segments > 64 {
            return refuse(format!(
                "preallocated_segments {} is not 1 to 64",
                self.preallocated_segments
            ));
        }
        if !(4096..=256 << 20).contains(&self.group_size_max) {
            return refuse(format!(
                "group_size_max {} is not 4 KiB to 256 MiB",
                self.group_size_max
            ));
        }
        if self.pending_size_max < self.group_size_max {
            return refuse("pending_size_max is under group_size_max".into());
        }
        // The active segment, the spares, the one kept for a failing write, and one to be trimmed.
        let files = u64::try_from(self.preallocated_segments + 3).unwrap_or(u64::MAX);
        if self.log_size_max > 0 && self.log_size_max / self.segment_size < files {
            let size_max = self.log_size_max;
            return refuse(format!("log_size_max {size_max} has no room for {files} segments"));
        }
        Ok(())
    }

    /// The largest payload that fits into a segment of this size, in bytes.
    pub fn payload_len_max(&self) -> usize {
        // What stands before a group's records, and the padding behind them.
        let room = segment_room(self.segment_size) - BLOCK_LEN;
        let room = usize::try_from(room).unwrap_or(usize::MAX);
        // A payload in parts has their checksums behind it.
        let room = room - RECORD_HEADER_LEN;
        PAYLOAD_LEN_MAX.min(room - parts::table_len(room))
    }
}
