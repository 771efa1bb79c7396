//! Records on their way into the log. An append is accepted completely or not at all. `Wal` builds
//! an `Append` without the log's lock, and the driver offers it to `Core::append`, repeatedly if it
//! is refused for now.
//!
//! A group has one checksum, and is written, rewritten and recovered as a whole. A batch is
//! therefore made atomic by keeping it in one group, which needs no mark on the disk.

use crate::format::frame::GROUP_HEADER_LEN;
use crate::format::group::{FramedRecord, PendingGroup};
use crate::format::record::Kind;
use crate::format::segment::segment_capacity;
use crate::{Error, Options};

/// The reason why an append was not accepted. Nothing has changed.
pub(crate) enum Refused {
    /// The pool lacks segments. Create one and retry, or report a full disk.
    NoSegment,
    /// Too much data waits for the disk. Write some of it and retry.
    Backpressure,
    /// The log accepts no more appends.
    Error(Error),
}

/// The unit that survives a crash completely or not at all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Atomicity {
    /// Each record. The append may span groups and segments.
    Record,
    /// The whole append.
    Batch,
}

/// The records of one append, with their checksums already computed.
pub(crate) enum Append<'a> {
    /// Small records that share a group with other appends. They are copied under the log's lock.
    Shared {
        records: FramedRecords<'a>,
        /// How many consecutive records must stay in one group.
        together: usize,
    },
    /// Records large enough for a group of their own, which is built before the lock is taken. It
    /// is `None` once the log has accepted the group.
    Whole(Option<PendingGroup>),
}

/// A list of records. Most appends have one, and then allocate nothing.
pub(crate) enum FramedRecords<'a> {
    One(FramedRecord<'a>),
    Many(Vec<FramedRecord<'a>>),
}

impl<'a> FramedRecords<'a> {
    pub(crate) fn of(payloads: &[&'a [u8]]) -> Self {
        let frame = |payload: &&'a [u8]| FramedRecord::new(Kind::ENTRY, payload);
        match payloads {
            [payload] => Self::One(frame(payload)),
            _ => Self::Many(payloads.iter().map(frame).collect()),
        }
    }
}

impl<'a> std::ops::Deref for FramedRecords<'a> {
    type Target = [FramedRecord<'a>];

    fn deref(&self) -> &Self::Target {
        match self {
            Self::One(record) => std::slice::from_ref(record),
            Self::Many(records) => records,
        }
    }
}

impl Append<'_> {
    /// The total size of the records, in bytes.
    pub(super) fn len(&self) -> usize {
        match self {
            Append::Shared { records, .. } => total_len(records),
            Append::Whole(group) => group.as_ref().map_or(0, PendingGroup::records_len),
        }
    }
}

/// The size of these records in a group, in bytes.
pub(super) fn total_len(records: &[FramedRecord<'_>]) -> usize {
    records.iter().map(FramedRecord::len).sum()
}

/// The size limits of an append, which can be checked without the log's lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendLimits {
    /// The largest payload, in bytes.
    pub payload_len_max: usize,
    /// The size at which a group is sealed, in bytes.
    group_size_max: usize,
    /// The largest group of several records, in bytes.
    group_len_max: usize,
}

impl AppendLimits {
    pub(crate) fn new(options: &Options) -> Self {
        let room = usize::try_from(segment_capacity(options.segment_size)).unwrap_or(usize::MAX);
        Self {
            payload_len_max: options.payload_len_max(),
            group_size_max: options.group_size_max,
            group_len_max: options.group_size_max.min(room),
        }
    }

    /// Whether records of `len` bytes in total get a group of their own:
    /// `len > group_size_max / 2`, so that two such appends could not share one. Records that
    /// `may_split` and exceed one group are spread over several instead.
    pub(crate) fn is_whole(&self, len: usize, may_split: bool) -> bool {
        len > self.group_size_max / 2
            && (!may_split || GROUP_HEADER_LEN + len <= self.group_len_max)
    }
}
