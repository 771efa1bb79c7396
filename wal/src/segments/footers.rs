//! Tracks which finished segments still need a footer, which is the last block of a segment.
//! `SegmentSet` queues a segment here when the log moves on to the next one, and the write path
//! takes the footers that are due.
//!
//! A footer proves that a later segment exists, so it is written between two other writes:
//!
//! 1. The header of the later segment. If the footer came first, a crash in between would look like
//!    the loss of a file.
//! 2. The footer.
//! 3. The first group of the later segment. If it came before the footer, a crash and the loss of
//!    that file would drop acknowledged records unnoticed.

use std::collections::VecDeque;
use std::sync::Arc;

use strandline_disk::File;

use super::LiveSegment;
use crate::format::footer::Footer;
use crate::format::segment::{Segment, SegmentHeader};

/// A footer that is ready to be written.
pub(crate) struct FooterWrite {
    pub footer: Footer,
    pub file: Arc<dyn File>,
    pub offset: u64,
}

/// The finished segments that have no footer yet.
#[derive(Default)]
pub(crate) struct FooterQueue {
    /// Their sequence numbers, oldest first.
    sequences: VecDeque<u64>,
    /// How many entries at the front of `sequences` may be written, because a later header is
    /// durable.
    due: usize,
    /// The segments that recovery would take for the newest if the active one were lost, with their
    /// headers as stored on disk: the last one that finished without a failed write, and all later
    /// ones. They need a footer even if they have left the log.
    latest: Vec<(Segment, SegmentHeader)>,
}

impl FooterQueue {
    /// Queues the footers that a crash may have prevented: that of the newest `sealed` segment, and
    /// that of the segment just before the active one if it is `free` now.
    pub(crate) fn recovered(
        sealed: Option<&LiveSegment>,
        free: Option<(Segment, SegmentHeader)>,
    ) -> Self {
        let sealed = sealed.map(|sealed| sealed.header.sequence).into_iter();
        let sequences: VecDeque<u64> =
            sealed.chain(free.iter().map(|(_, header)| header.sequence)).collect();
        Self { due: sequences.len(), sequences, latest: Vec::from_iter(free) }
    }

    /// Queues a segment that has just finished. If a write to it failed, that may have been the
    /// write of its header, so its predecessor may still be the newest segment on disk.
    pub(super) fn push_finished(&mut self, segment: Segment, header: SegmentHeader, failed: bool) {
        if !failed {
            self.latest.clear();
        }
        self.latest.push((segment, header));
        self.sequences.push_back(header.sequence);
    }

    /// Queues a sealed segment that a repair has rewritten without its footer.
    pub(super) fn push_repaired(&mut self, sequence: u64) {
        self.sequences.push_back(sequence);
    }

    /// Allows all queued footers to be written, because a later header is durable.
    pub(super) fn release(&mut self) {
        self.due = self.sequences.len();
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.sequences.contains(&sequence)
    }

    pub(super) fn is_due(&self) -> bool {
        self.due > 0
    }

    /// Takes the next footer to write.
    ///
    /// A segment that has left the log needs a footer only if it directly precedes the active one,
    /// because it would pass for the newest segment if the active one were lost.
    ///
    /// The file may be recycled before the footer is written. That is harmless: the footer names
    /// the old sequence number, and its block never holds groups.
    pub(super) fn pop(
        &mut self,
        sealed: &VecDeque<Arc<LiveSegment>>,
        active: &SegmentHeader,
    ) -> Option<FooterWrite> {
        loop {
            self.due = self.due.checked_sub(1)?;
            let sequence = self.sequences.pop_front()?;
            assert!(sequence < active.sequence, "a footer proves that a later segment exists");

            let latest = self.latest.extract_if(.., |(_, one)| one.sequence == sequence).next();
            if let Some(at) = sealed.iter().rposition(|one| one.header.sequence == sequence) {
                let live = &sealed[at];
                let next = sealed.get(at + 1).map_or(active, |next| &next.header);
                let footer = Footer::new(&live.header, live.sealed_end(), next, live.index());
                let file = live.segment.file.clone();
                return Some(FooterWrite { footer, file, offset: live.groups_end() });
            }
            if let Some((segment, header)) = latest {
                // A footer must cover at least one LSN. Nothing reads this one's index.
                let end = active.first.max(header.first.next());
                let footer = Footer::new(&header, end, active, &[]);
                return Some(FooterWrite {
                    footer,
                    offset: segment.groups_end(),
                    file: segment.file,
                });
            }
        }
    }
}
