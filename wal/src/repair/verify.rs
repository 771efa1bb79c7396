//! Verifies every checksum of a log that is not open.
//!
//! The command `store-admin verify` uses this. The module `check` does the work, and this one turns
//! its findings into a public report. A `Part` in those findings is one segment of the log.

use std::path::Path;

use strandline_disk::Disk;

use crate::recovery::Tail;
use crate::repair::check::{Part, check};
use crate::{Error, Lsn, Result};

/// The result of [`verify`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Verification {
    /// The number of segments that make up the log.
    pub segments: usize,
    /// The number of valid groups with records.
    pub groups: usize,
    /// The number of sealed segments with a valid footer that matches their groups. Footers are
    /// optional.
    pub footers: usize,
    /// The first LSN in the log, or 0 if there is no log.
    pub first: Lsn,
    /// The last readable LSN.
    pub last: Lsn,
    /// All corruption that was found.
    pub corruptions: Vec<Error>,
    /// The state of the end of the log. A suspect tail is normal after a crash and does not prevent
    /// opening.
    pub tail: Tail,
}

/// Reads the whole log in `dir` without changing it. The check continues past missing segments and
/// corrupt headers.
///
/// # Errors
///
/// If the directory cannot be read or has an unsupported format. Corruption is returned as a
/// finding and not as an error.
pub fn verify(disk: &dyn Disk, dir: &Path) -> Result<Verification> {
    let mut report = Verification::default();
    let Some(found) = check(disk, dir)? else { return Ok(report) };
    report.segments = found.parts.len();
    report.groups = found.groups;
    report.footers = found.footers;
    // Trimmed segments may still exist, but recovery ignores them.
    let is_held = |part: &&Part| part.end.0 > found.trimmed.0 + 1;
    let newest = found.parts.last();
    if let (Some(oldest), Some(newest)) = (found.parts.iter().find(is_held).or(newest), newest) {
        report.first = oldest.header.first;
        report.last = Lsn(newest.end.0 - 1);
    }
    report.corruptions = found.corruptions;
    report.tail = found.tail;
    Ok(report)
}
