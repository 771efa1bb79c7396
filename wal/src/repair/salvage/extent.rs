//! Computes which LSNs and segments of a corrupt log survive a salvage, which is the offline repair
//! that may discard records. The parent module passes in the findings of the offline check, and
//! plans its file operations from the result. In the code, a `part` is one segment of the log, or
//! its index in `Check::parts`.
//!
//! A *hole* is a range of missing records, and `needed` is the first LSN that the caller needs.
//!
//! ```text
//! LSN   1 ....... 20 ... 25 ....... 30 ....... 60 ... 70 ....... 90
//!                 [ hole ]        needed       [ hole ]
//!       |--- trimmed ----|------ survives -----|------- cut -------|
//! ```
//!
//! The log is cut at the first hole with a needed record. A hole before `needed` is trimmed away
//! with everything before it, unless it is harmless: in an older segment that has no needed record
//! and does not keep the log from opening. If nothing survives, the log restarts empty.

use crate::Lsn;
use crate::format::segment::SegmentHeader;
use crate::repair::check::{Check, Hole, Part};

/// The part of the log that survives.
pub(super) struct Extent<'a> {
    found: &'a Check,
    /// The hole at which the log is cut, if any.
    pub hole: Option<&'a Hole>,
    /// The LSN after the last surviving record.
    pub end: Lsn,
    /// The last LSN that was trimmed before or is discarded now.
    pub trimmed: Lsn,
    /// The index of the last surviving segment. `None` if the log restarts empty.
    pub base: Option<usize>,
}

/// Whether the hole contains records and not only a marker.
pub(super) fn has_records(hole: &Hole) -> bool {
    hole.first < hole.end
}

impl<'a> Extent<'a> {
    /// Computes the extent for a caller that needs the records from `needed` on.
    pub(super) fn new(found: &'a Check, needed: Lsn) -> Self {
        let newest = &found.parts[found.parts.len() - 1];
        let real = || found.holes.iter().filter(|hole| has_records(hole));
        let hole = real().find(|hole| hole.end > needed);
        // A hole before `needed` is trimmed away in three cases: it keeps the log from opening, it
        // is in the newest segment, or its segment also has needed records, whose readers would
        // have to skip it.
        let blocking = real().filter(|hole| {
            let is_before =
                found.parts[hole.part].end > needed || hole.part + 1 == found.parts.len();
            hole.end <= needed && (hole.is_blocking || is_before)
        });
        let trimmed = blocking.map(|hole| Lsn(hole.end.0 - 1)).max().unwrap_or(found.trimmed);
        // A log that ends before `needed` restarts there.
        let is_short = newest.end < needed;
        let end = hole.map_or(newest.end.max(needed), |hole| hole.first.max(needed));
        let mut extent = Self { found, hole, end, trimmed, base: None };
        // If `needed` itself is missing together with its predecessor, no surviving segment can
        // lead up to `end`.
        let is_straddled = hole.is_some_and(|hole| hole.first < needed);
        if !is_straddled && !is_short {
            extent.base = (0..found.parts.len()).rfind(|part| extent.reaches(*part));
        }
        if extent.base.is_none() && (extent.is_new() || is_short) {
            extent.trimmed = Lsn(end.0 - 1);
        }
        extent
    }

    /// Whether the log continues in a new segment. It must if it loses records at either end,
    /// because only a new segment header can record that.
    pub(super) fn is_new(&self) -> bool {
        self.hole.is_some() || self.trimmed > self.found.trimmed
    }

    /// Whether this segment has records after `trimmed` and before `end`.
    fn reaches(&self, part: usize) -> bool {
        let part = &self.found.parts[part];
        part.header.first < self.end && part.end.0 > self.trimmed.0 + 1
    }

    /// Whether a segment stays in the log.
    pub(super) fn keeps(&self, part: usize) -> bool {
        self.base.is_some_and(|base| part <= base) && self.reaches(part)
    }

    /// Whether the start of this segment is discarded.
    pub(super) fn begins_later(&self, part: &Part) -> bool {
        self.trimmed > self.found.trimmed && part.header.first <= self.trimmed
    }

    /// The holes in the surviving range of a segment.
    pub(super) fn holes_in(&self, part: usize) -> impl Iterator<Item = &'a Hole> {
        let trimmed = self.trimmed;
        let end = self.end;
        self.found.holes_of(part).filter(move |hole| hole.first > trimmed && hole.first < end)
    }

    /// The header of the new segment.
    pub(super) fn header(&self) -> SegmentHeader {
        let newest = &self.found.parts[self.found.parts.len() - 1].header;
        let base = self.base.map(|base| (base, &self.found.parts[base]));

        // The new segment continues the hash chain of the last surviving group. If the cut is
        // inside a segment, that is the chain just before the hole.
        let chain = match (base, self.hole) {
            (None, _) => 0,
            (Some((at, _)), Some(hole)) if hole.part == at && hole.first == self.end => hole.chain,
            (Some((_, part)), _) => part.chain,
        };
        SegmentHeader {
            in_use: true,
            log_id: newest.log_id,
            sequence: self.found.sequence + 1,
            first: self.end,
            chain,
            len: newest.len,
            trimmed: self.trimmed,
            previous: base.map_or(0, |(_, part)| part.header.sequence),
        }
    }
}
