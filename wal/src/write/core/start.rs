//! What the core begins with.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Footless, InUse, Reach};
use crate::Lsn;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};

/// What recovery found, or what a new log starts with.
pub(crate) struct Start {
    pub sealed: VecDeque<Arc<InUse>>,
    pub active: InUse,
    pub next_offset: u64,
    pub chain: u64,
    pub spares: Vec<Segment>,
    pub last: Lsn,
    pub claimed: Lsn,
    /// Whether the tail must be fenced by a fresh segment.
    pub fence: bool,
    /// Whether that waits for who has to note it first, or for the next append.
    pub keeps_tail: bool,
    /// Whether a sector of it could not be read.
    pub is_unread: bool,
    /// What is known of the active segment's recovery point.
    pub reach: Reach,
    /// Those whose footers a crash may have kept from being written.
    pub footless: Footless,
}

impl Start {
    /// A log of one segment, in which nothing stands but this header.
    pub(crate) fn of(segment: Segment, header: SegmentHeader) -> Self {
        let last = Lsn(header.first.0 - 1);
        Self {
            sealed: VecDeque::new(),
            active: InUse::new(segment, header, Vec::new(), None),
            next_offset: GROUPS_START,
            chain: header.chain,
            spares: Vec::new(),
            last,
            claimed: last,
            fence: false,
            keeps_tail: false,
            is_unread: false,
            reach: Reach::default(),
            footless: Footless::default(),
        }
    }
}
