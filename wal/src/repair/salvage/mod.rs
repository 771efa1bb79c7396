//! Makes a corrupt log open again when no other copy is available for a repair.
//!
//! Segment headers, file lengths and markers are restored without loss. If needed records are
//! missing, the log is *cut* before them. This works like fencing a torn tail: the header of a new
//! segment names the first discarded LSN. The rename of that segment is therefore the single step
//! that commits the cut.
//!
//! 1. Copy every file that will lose content to a backup name, and sync the copy.
//! 2. Rename the files that are not part of the log but keep it from opening.
//! 3. Rewrite the files with a wrong header or length, sync them, and rename them over the old
//!    ones.
//! 4. Write the segment that cuts the log, sync it, and rename it into place.
//!
//! A crash leaves the log no more corrupt than before, and running the salvage again completes it.
//! Only temporary files of an earlier attempt are ever removed.
//!
//! The caller names the first record that it needs. An engine does not need those that are already
//! in its tables, so corruption among them loses nothing. If it keeps the log from opening, those
//! records are trimmed.
//!
//! The command `store-admin repair` shows the result of `Salvage::plan` to the operator, and then
//! calls `Salvage::apply`. The plan is made from the findings of the offline `check`, in which a
//! *part* is one segment of the log and a *hole* is a range of missing records.

mod extent;
mod rewrite;

use std::path::{Path, PathBuf};

use strandline_disk::{Disk, flush_name, flush_names};

use crate::format::segment::{Segment, SegmentHeader, SegmentId, is_permanent};
use crate::recovery::Tail;
use crate::repair::check::{Check, check};
use crate::repair::online::write_and_rename;
use crate::segments::LOCK_FILE;
use crate::segments::create;
use crate::segments::replacement::settle_replacements;
use crate::{Error, Lsn, Result};

use extent::{Extent, has_records};
use rewrite::Rewrite;

/// The extension of the backup copy of a segment. A number follows it.
const ASIDE: &str = "aside";

/// A range of LSNs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Positions {
    /// The first LSN.
    pub first: Lsn,
    /// The last LSN, or the highest possible one if the range [is open](Positions::is_open).
    pub last: Lsn,
}

impl Positions {
    /// Whether the end of the range is unknown, because the file with the end of the log is lost.
    pub fn is_open(&self) -> bool {
        self.last == Lsn::MAX
    }
}

/// The problems of a log that is not open, and a plan that makes it open again.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Salvage {
    /// All corruption that was found.
    pub corruptions: Vec<Error>,
    /// The state of the end of the log.
    pub tail: Tail,
    /// Needed records that are unreadable and were provably durable.
    pub lost: Vec<Positions>,
    /// Unreadable records that may never have been acknowledged.
    pub suspect: Vec<Positions>,
    /// The records that the salvage cuts off: the lost and suspect ones, and everything after them.
    pub cut: Option<Positions>,
    /// The records that are discarded from the start of the log because they are not needed.
    pub trimmed: Option<Positions>,
    /// Unreadable records that are not needed and are left in place. Another copy could still
    /// repair them.
    pub unreadable: Vec<Positions>,
    /// The surviving records just before a missing segment. A truncation is recorded only in the
    /// header of the next segment. If the log was truncated here, as a replica's log can be, these
    /// may therefore be records that had been dropped.
    pub uncertain: Option<Positions>,
    /// The records that the log will hold afterwards, if any.
    pub remains: Option<Positions>,
    /// The files that will change or leave the log, each with the name of its backup copy.
    pub backups: Vec<(PathBuf, PathBuf)>,
    /// The files whose header, length or marker will be restored.
    pub restored: Vec<PathBuf>,
    /// Set if an operator must intervene before anything can be done, with the reason.
    pub blocked_reason: Option<String>,
    /// Whether the plan has been carried out.
    pub is_applied: bool,
    steps: Steps,
}

/// The steps of the plan, in order.
#[derive(Debug, Default)]
struct Steps {
    /// The files that are moved out of the log, with their old and new names.
    set_aside: Vec<(PathBuf, PathBuf)>,
    rewrites: Vec<Rewrite>,
    cut: Option<Cut>,
}

/// The new segment whose header cuts the log.
#[derive(Clone, Copy, Debug)]
struct Cut {
    id: SegmentId,
    header: SegmentHeader,
    /// Whether its predecessor is *repacked*, which means rewritten with its groups at new offsets.
    /// That changes the hash chain, so the header must take its chain from the last rewrite.
    follows_repacked: bool,
}

impl Salvage {
    /// Checks the log in `dir` and plans a salvage, without changing anything. The caller needs the
    /// records from `needed` on.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read or has an unsupported format.
    pub fn plan(disk: &dyn Disk, dir: &Path, needed: Lsn) -> Result<Salvage> {
        let mut salvage = Salvage::default();
        let Some(mut found) = check(disk, dir)? else { return Ok(salvage) };
        salvage.corruptions = std::mem::take(&mut found.corruptions);
        salvage.tail = found.tail.clone();
        salvage.blocked_reason = found.blocked_reason.take();
        if salvage.blocked_reason.is_none() {
            let needed = needed.max(found.trimmed.next());
            if !found.parts.is_empty() {
                salvage.decide(&found, needed);
            }
            if !salvage.is_needed() {
                salvage.backups.clear();
            }
            salvage.name_backup_copies(disk, dir)?;
        }
        Ok(salvage)
    }

    /// Plans a salvage and carries it out, after which the log opens.
    ///
    /// `lose_from` is the consent to lose records: the first LSN of [`Salvage::cut`] in an earlier
    /// plan. Nothing is changed, and [`Salvage::is_applied`] is `false`, if consent is missing, if
    /// more would be lost by now, or if an operator must intervene.
    ///
    /// # Errors
    ///
    /// As for [`plan`](Salvage::plan), [`Error::Locked`] if the log is open, or an I/O error such
    /// as a full disk. Calling this again continues the salvage.
    pub fn apply(
        disk: &dyn Disk,
        dir: &Path,
        needed: Lsn,
        lose_from: Option<Lsn>,
    ) -> Result<Salvage> {
        let _lock = disk.lock(&dir.join(LOCK_FILE))?;
        settle_replacements(disk, dir, &disk.list(dir)?)?;
        // The renames of an interrupted attempt may be only in the page cache. The plan would treat
        // them as done, and a power cut could then undo them.
        flush_names(disk, dir, is_permanent)?;
        disk.sync_dir(dir)?;

        let mut salvage = Salvage::plan(disk, dir, needed)?;
        let consents = |cut: Positions| lose_from.is_some_and(|from| cut.first >= from);
        let is_refused = salvage.blocked_reason.is_some() || !salvage.cut.is_none_or(consents);
        if is_refused || !salvage.is_needed() {
            return Ok(salvage);
        }

        // Every copy is durable before any original changes, so a crash cannot destroy data that an
        // operator might still recover by hand.
        for (from, to) in &salvage.backups {
            rewrite::copy(disk, dir, from, to)?;
        }
        for (from, to) in &salvage.steps.set_aside {
            disk.rename(from, to)?;
            flush_name(disk, to)?;
            disk.sync_dir(dir)?;
        }

        let mut chain = 0;
        for rewrite in &salvage.steps.rewrites {
            assert!(
                salvage.backups.iter().any(|(original, _)| *original == rewrite.path),
                "a file is copied before it is replaced"
            );
            chain = rewrite.perform(disk, dir)?;
        }
        // The cut comes last, because its header names a surviving segment as its predecessor, and
        // may continue that segment's new hash chain. The segment must be durable in its final form
        // first.
        if let Some(Cut { id, header, follows_repacked }) = salvage.steps.cut {
            assert!(
                salvage.lost.is_empty() || lose_from.is_some_and(|from| from <= header.first),
                "needed records are cut off only with consent"
            );
            assert!(header.trimmed < header.first, "recovery accepts the new header");

            let header = if follows_repacked { SegmentHeader { chain, ..header } } else { header };
            begin_segment(disk, dir, id, &header)?;
        }

        salvage.is_applied = true;
        Ok(salvage)
    }

    /// Whether the plan changes anything.
    pub fn is_needed(&self) -> bool {
        !self.steps.set_aside.is_empty()
            || !self.steps.rewrites.is_empty()
            || self.steps.cut.is_some()
    }

    /// Keeps the findings but drops the plan, because an operator must intervene for this `reason`.
    #[must_use]
    pub fn refused(self, reason: String) -> Salvage {
        let Salvage { corruptions, tail, .. } = self;
        Salvage { corruptions, tail, blocked_reason: Some(reason), ..Salvage::default() }
    }

    /// Decides where the log is cut at both ends, and plans the steps.
    fn decide(&mut self, found: &Check, needed: Lsn) {
        let extent = Extent::new(found, needed);
        for at in 0..found.parts.len() {
            if extent.keeps(at) {
                self.keep(found, &extent, at);
            } else if extent.is_new() {
                self.discard(found, at);
            }
        }
        let set_aside =
            found.set_aside.iter().map(|segment| (segment.path.clone(), PathBuf::new()));
        self.steps.set_aside.extend(set_aside);
        for (_, segment) in &found.unplaced {
            self.keep_copy(segment);
        }

        if extent.is_new() {
            let base = extent.base.map(|base| found.parts[base].segment.id);
            let last = self.steps.rewrites.last().filter(|rewrite| rewrite.is_repacked);
            let follows_repacked = last.is_some_and(|rewrite| Some(rewrite.id) == base);
            let header = extent.header();
            assert!(
                found.parts.iter().all(|part| part.header.sequence < header.sequence),
                "a cut takes effect only as the newest segment"
            );
            self.steps.cut =
                Some(Cut { id: SegmentId(found.id_max + 1), header, follows_repacked });
        }
        self.describe(found, &extent, needed);
    }

    /// Plans a surviving segment, which is either kept unchanged or rewritten.
    fn keep(&mut self, found: &Check, extent: &Extent<'_>, at: usize) {
        let part = &found.parts[at];
        let is_newest = at + 1 == found.parts.len();

        // The groups must move up if the start of the segment is dropped, or if its only holes are
        // corrupt markers, which can be left out without loss.
        let begins_later = extent.begins_later(part);
        let has_marker = extent.holes_in(at).any(|hole| !has_records(hole));
        let is_repacked = begins_later || (has_marker && !extent.holes_in(at).any(has_records));

        // The newest segment may be only in the page cache, and recovery will not rewrite it once a
        // newer segment exists.
        if part.needs_rewrite || is_repacked || (is_newest && extent.is_new()) {
            let header = if begins_later {
                SegmentHeader { first: extent.trimmed.next(), previous: 0, ..part.header }
            } else {
                part.header
            };
            let end = extent.end.min(part.end);
            let rewrite = Rewrite { header, end, is_repacked, ..Rewrite::in_place(found, at) };
            self.steps.rewrites.push(rewrite);
            self.keep_copy(&part.segment);
            if part.needs_rewrite || has_marker {
                self.restored.push(part.segment.path.clone());
            }
        } else if Some(at) == extent.base && extent.is_new() && extent.end < part.end {
            // The records after the cut will be overwritten when the segment is recycled.
            self.keep_copy(&part.segment);
        }
    }

    /// Plans a segment that leaves the log.
    fn discard(&mut self, found: &Check, at: usize) {
        let part = &found.parts[at];
        self.keep_copy(&part.segment);

        // Recovery reads the header of every file, so an unreadable one is restored all the same.
        // This goes first, because the cut may take its hash chain from the last rewrite.
        if part.needs_rewrite && matches!(part.segment.read_header(), Err(Error::Io { .. })) {
            self.steps.rewrites.insert(0, Rewrite::in_place(found, at));
        }
    }

    /// Plans a backup copy of the file. `name_backup_copies` fills in its name later.
    fn keep_copy(&mut self, segment: &Segment) {
        self.backups.push((segment.path.clone(), PathBuf::new()));
    }

    /// Fills in the ranges that describe the outcome of the plan.
    fn describe(&mut self, found: &Check, extent: &Extent<'_>, needed: Lsn) {
        let range =
            |first: Lsn, end: Lsn| (first < end).then(|| Positions { first, last: Lsn(end.0 - 1) });
        let end = extent.end;
        let trimmed = extent.trimmed;

        for hole in found.holes.iter().filter(|hole| has_records(hole)) {
            let positions = range(hole.first.max(needed), hole.end);
            if hole.is_certain {
                self.lost.extend(positions)
            } else {
                self.suspect.extend(positions)
            }
            // A reader that starts before the hole stops there, so the rest of this segment is
            // reported as unreadable too.
            let first = hole.first.max(trimmed.next());
            let behind = found.parts[hole.part].end.max(hole.end);
            if hole.end <= needed && hole.end > trimmed.next() {
                self.unreadable.extend(range(first, behind.min(end)));
            }
        }

        if let Some(hole) = extent.hole {
            // At least one record is lost, even if nothing is known about what followed.
            self.cut = range(end, found.seen.max(end.next()));

            // A segment header after the cut may be lost, and with it the record of a truncation.
            // See the field `uncertain`.
            if let Some(base) = extent.base.filter(|base| {
                (hole.is_blocking && base + 1 < found.parts.len()) || !found.unplaced.is_empty()
            }) {
                self.uncertain = range(found.parts[base].header.first.max(trimmed.next()), end);
            }
        }

        if trimmed > found.trimmed {
            self.trimmed = range(found.trimmed.next(), trimmed.next());
        }
        self.remains = range(found.parts[0].header.first.max(trimmed.next()), end);
    }

    /// Chooses an unused name for each backup copy.
    fn name_backup_copies(&mut self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let names = disk.list(dir)?;
        for (from, to) in self.backups.iter_mut().chain(&mut self.steps.set_aside) {
            let free = (1_u64..)
                .map(|number| from.with_extension(format!("{ASIDE}-{number}")))
                .find(|path| names.iter().all(|name| path.file_name() != Some(name.as_ref())));
            *to = free.unwrap_or_default();
        }
        Ok(())
    }
}

/// Creates the segment `id` with this header. The log continues in it once it has its final name.
fn begin_segment(disk: &dyn Disk, dir: &Path, id: SegmentId, header: &SegmentHeader) -> Result<()> {
    write_and_rename(disk, &dir.join(id.file_name()), |path| {
        let segment = create::fill(disk, path, id, header.len, header.log_id)?;
        segment.file.write_at(&header.encode(), 0)?;
        segment.file.sync()
    })?;
    disk.sync_dir(dir)
}
