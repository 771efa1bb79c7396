//! Rewrites and copies segment files during a salvage.

use std::ops::Range;
use std::path::Path;

use strandline_disk::{Disk, File, OpenMode};

use crate::format::frame::BLOCK_LEN;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::recovery::walk::{Gap, Step, Walk};
use crate::recovery::window::Window;
use crate::repair::check::Check;
use crate::repair::online::{relocate, write_and_rename};
use crate::segments::create;
use crate::{Lsn, Result};

/// The size of one copy operation, in bytes.
const SLICE_LEN: usize = 1 << 20;

/// A segment that gets a new header or its full length, or loses a corrupt marker.
#[derive(Debug)]
pub(super) struct Rewrite {
    pub segment: Segment,
    /// The correct header.
    pub header: SegmentHeader,
    /// The header under which its groups were written.
    pub old: SegmentHeader,
    /// The LSN after the last surviving record.
    pub end: Lsn,
    /// Whether the groups are packed from the start of the file. Otherwise every block keeps its
    /// offset.
    pub is_repacked: bool,
    /// The holes that the plan knows about, as `(first, end)` LSNs.
    pub holes: Vec<(Lsn, Lsn)>,
}

impl Rewrite {
    /// Plans to restore the header and the length of a part, and to leave every block in its place.
    pub(super) fn in_place(found: &Check, at: usize) -> Self {
        let part = &found.parts[at];
        Self {
            segment: part.segment.clone(),
            header: part.header,
            old: part.header,
            end: part.end,
            is_repacked: false,
            holes: found.holes_of(at).map(|hole| (hole.first, hole.end)).collect(),
        }
    }

    /// Durably replaces the file. If the groups are repacked, returns the hash chain after the last
    /// one.
    pub(super) fn perform(&self, disk: &dyn Disk, dir: &Path) -> Result<u64> {
        let chain = write_and_rename(disk, &self.segment.path, |path| self.write(disk, path))?;
        disk.sync_dir(dir)?;
        Ok(chain)
    }

    fn write(&self, disk: &dyn Disk, path: &Path) -> Result<u64> {
        let old = &self.segment;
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
        Err(self.segment.corruption(gap.offset, expected, found))
    }
}

/// Durably copies a file. Unreadable blocks are filled with ones in the copy.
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
