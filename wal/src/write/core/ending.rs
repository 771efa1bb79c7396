//! Segments that have ended get their footers: which of them, and when.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Core, InUse};
use crate::disk::File;
use crate::format::footer::Footer;
use crate::format::segment::{Segment, SegmentHeader, SegmentId};

/// The segments that have ended and have no footer yet.
#[derive(Default)]
pub(crate) struct Footless {
    /// Their sequences, in the order in which they lack it.
    sequences: VecDeque<u64>,
    /// How many of those may get it: behind them there is a durable header.
    due: usize,
    /// Those that ended last, with their headers as they stand on the disk: one, and all after it in which a write failed.
    ended_last: Vec<(Segment, SegmentHeader)>,
}

impl Footless {
    /// What an opening has found: the newest `sealed` segment, if it has no footer; and the one right before the active
    /// segment, if that is a `spare` now.
    pub(crate) fn found(sealed: Option<&InUse>, spare: Option<(Segment, SegmentHeader)>) -> Self {
        let sealed = sealed.map(|sealed| sealed.header.sequence).into_iter();
        let sequences: VecDeque<u64> =
            sealed.chain(spare.iter().map(|(_, header)| header.sequence)).collect();
        Self { due: sequences.len(), sequences, ended_last: Vec::from_iter(spare) }
    }

    /// The sequence of the next one that may get its footer, and the segment if it is among those that ended last.
    fn take_due(&mut self) -> Option<(u64, Option<(Segment, SegmentHeader)>)> {
        self.due = self.due.checked_sub(1)?;
        let sequence = self.sequences.pop_front()?;
        let mut ended = self.ended_last.extract_if(.., |(_, one)| one.sequence == sequence);
        Some((sequence, ended.next()))
    }
}

impl Core {
    /// A segment has ended. If a write to it has failed, that may have been its header's.
    pub(crate) fn lacks_footer(&mut self, in_use: &InUse, has_failed: bool) {
        if !has_failed {
            self.footless.ended_last.clear();
        }
        let sequence = in_use.header.sequence;
        let written = self.truncated.filter(|header| header.sequence == sequence);
        self.footless.ended_last.push((in_use.segment.clone(), written.unwrap_or(in_use.header)));
        self.footless.sequences.push_back(sequence);
    }

    /// A header is durable: all segments before it have ended for good.
    pub(super) fn footers_fall_due(&mut self) {
        self.footless.due = self.footless.sequences.len();
    }

    /// A sealed segment was written anew, without its footer.
    pub(crate) fn lacks_footer_anew(&mut self, id: SegmentId) {
        if let Some(in_use) = self.sealed.iter().find(|one| one.segment.id == id) {
            self.footless.sequences.push_back(in_use.header.sequence);
        }
        // Not where the active segment takes no more groups: its own header may have failed, or the log was truncated,
        // and no header says so yet.
        if !self.is_opening() && !self.reach.has_ended() {
            self.footers_fall_due();
        }
    }

    /// Whether there is a footer to be written.
    pub(crate) fn is_footer_due(&self) -> bool {
        self.footless.due > 0
    }

    /// The next footer to be written, where, and the file. What is not a part of the log any more needs one
    /// only right before the active segment: it would pass for the newest if that were lost.
    ///
    /// Nothing is kept from being reused meanwhile. A footer that comes too late names a use of the file
    /// that is over, and hits no group: its block is kept free in each use.
    pub(crate) fn next_footer(&mut self) -> Option<(Footer, u64, Arc<dyn File>)> {
        while let Some((sequence, ended_last)) = self.footless.take_due() {
            let Some(at) = self.sealed.iter().rposition(|one| one.header.sequence == sequence)
            else {
                let Some((segment, header)) = ended_last else { continue };
                // No footer is of nothing, and none is read for places here.
                let end = self.active.header.first.max(header.first.next());
                let footer = Footer::new(&header, end, &self.active.header, &[]);
                return Some((footer, segment.groups_end(), segment.file));
            };
            let in_use = &self.sealed[at];
            let next = self.sealed.get(at + 1).map_or(self.active.header, |next| next.header);
            let end = in_use.end.expect("a sealed segment has an end");
            let footer = Footer::new(&in_use.header, end, &next, &in_use.offsets);
            return Some((footer, in_use.groups_end(), in_use.segment.file.clone()));
        }
        None
    }
}
