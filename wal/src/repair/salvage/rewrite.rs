//! Rewrites and copies segment files during a salvage.
//!
//! A *salvage* makes a corrupt, closed log open again. The parent module plans it, and then calls
//! `copy` to back up each affected file, and `Rewrite::perform` to replace the damaged ones. A
//! rewrite writes a new file and renames it over the old one. It fills that file in one of two
//! ways:
//!
//! - To restore the segment's header or length, or to get a readable and synced copy, the blocks
//!   are copied to the same offsets.
//! - To drop unneeded records at the start of the segment, or a corrupt marker (a group without
//!   records), the segment is *repacked*. The remaining groups move up to close the gap, so they
//!   get new offsets and a new hash chain.

use std::ops::Range;
use std::path::{Path, PathBuf};

use strandline_disk::{Disk, File, OpenMode};

use crate::format::frame::BLOCK_LEN;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader, SegmentId};
use crate::recovery::walk::{Gap, Step, Walk};
use crate::recovery::window::Window;
use crate::repair::check::Check;
use crate::repair::online::{relocate, write_and_rename};
use crate::segments::create;
use crate::{Error, Lsn, Result};

/// The size of one copy operation, in bytes.
const SLICE_LEN: usize = 1 << 20;

/// The plan for replacing one segment file.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// The old file. A plan does not keep it open, because Windows may then refuse to replace it.
    pub path: PathBuf,
    pub id: SegmentId,
    /// The header of the new file. It differs from `old` only if the start of the segment is
    /// dropped.
    pub header: SegmentHeader,
    /// The header under which the groups of the old file were written. It is always valid: if the
    /// stored one is damaged, the offline check has rebuilt it.
    pub old: SegmentHeader,
    /// The LSN after the last surviving record.
    pub end: Lsn,
    /// Whether the groups are packed from the start of the file. Otherwise every block keeps its
    /// offset.
    pub is_repacked: bool,
    /// The ranges of missing records that the plan knows about, each as the LSNs `first..end`.
    pub holes: Vec<(Lsn, Lsn)>,
}

impl Rewrite {
    /// Plans to restore the header and the length of the segment `found.parts[at]`. Every block
    /// keeps its offset in the new file.
    pub(super) fn in_place(found: &Check, at: usize) -> Self {
        let part = &found.parts[at];
        Self {
            path: part.segment.path.clone(),
            id: part.segment.id,
            header: part.header,
            old: part.header,
            end: part.end,
            is_repacked: false,
            holes: found.holes_of(at).map(|hole| (hole.first, hole.end)).collect(),
        }
    }

    /// Durably replaces the file. If the groups are repacked, returns the hash chain after the last
    /// one, for the header of the segment that may follow.
    pub(super) fn perform(&self, disk: &dyn Disk, dir: &Path) -> Result<u64> {
        let chain = write_and_rename(disk, &self.path, |path| self.write(disk, path))?;
        disk.sync_dir(dir)?;
        Ok(chain)
    }

    /// Writes and syncs the new file under the temporary name `path`. Returns the hash chain for
    /// `perform`.
    fn write(&self, disk: &dyn Disk, path: &Path) -> Result<u64> {
        let old = &Segment { id: self.id, ..Segment::open_for_reading(disk, &self.path)? };
        let header = &self.header;
        let new = create::fill(disk, path, old.id, header.len, header.log_id)?;

        let mut window = Window::new();
        let mut chain = header.chain;
        if self.is_repacked {
            let mut offset = GROUPS_START;
            let mut walk = Walk::new(&self.old);
            while let Some(step) = walk.step(&mut window.groups(old, &self.old), self.end) {
                let group = match step {
                    Step::Group(group) => group,
                    Step::Gap(gap) => {
                        self.check_known(&gap)?;
                        continue;
                    }
                };

                // Leave out the groups before the new start of the segment.
                if group.first < header.first {
                    continue;
                }
                let (group, bytes) =
                    relocate(old, group, header.log_id, offset, chain, &mut window)?;
                new.file.write_at(&bytes, offset)?;
                chain = group.chain_after();
                offset += group.len_on_disk();
            }
        } else {
            // Copy whole blocks only, because the file may have been cut off anywhere.
            let end = old.len.min(new.len) / BLOCK_LEN * BLOCK_LEN;
            copy_range(old, GROUPS_START..end, &*new.file)?;

            // Verify the copy at the old length. The zeros that replace a cut-off part would look
            // like a new hole.
            let copy = Segment { len: old.len.min(new.len), ..new.clone() };
            let mut walk = Walk::new(&self.old);
            while let Some(step) = walk.step(&mut window.groups(&copy, &self.old), self.end) {
                if let Step::Gap(gap) = step {
                    self.check_known(&gap)?;
                }
            }
        }

        new.file.write_at(&header.encode(), 0)?;
        new.file.sync()?;
        Ok(chain)
    }

    /// Fails if `gap` is not in the plan. A sector that was readable during planning may have
    /// failed since, and the new file would then lose records without the operator's consent.
    fn check_known(&self, gap: &Gap) -> Result<()> {
        let end = gap.end.min(self.end);
        if self.holes.iter().any(|hole| hole.0 <= gap.first && end <= hole.1) {
            return Ok(());
        }
        let first = gap.first;
        let expected = format!("the group of position {first}, which was valid during planning");
        let found = "corruption; the file was not changed, so try again".into();
        Err(Error::Corruption { path: self.path.clone(), offset: gap.offset, expected, found })
    }
}

/// Durably copies a file. Unreadable blocks are filled with ones in the copy, so that they look
/// corrupt and not unwritten.
pub(super) fn copy(disk: &dyn Disk, dir: &Path, from: &Path, to: &Path) -> Result<()> {
    let source = Segment::open_for_reading(disk, from)?;
    write_and_rename(disk, to, |path| {
        let target = disk.open(path, OpenMode::Create)?;
        copy_range(&source, 0..source.len, &*target)?;
        target.sync()
    })?;
    disk.sync_dir(dir)
}

/// Copies bytes to the same offsets in `target`.
fn copy_range(source: &Segment, range: Range<u64>, target: &dyn File) -> Result<()> {
    let mut window = Window::new();
    for offset in range.clone().step_by(SLICE_LEN) {
        let len = usize::try_from(range.end - offset).unwrap_or(SLICE_LEN).min(SLICE_LEN);
        target.write_at(window.bytes(source, offset, len), offset)?;
    }
    Ok(())
}
