//! The mark of a log that has a spare directory: a small file in both, which names the log and the pairing.
//!
//! A log may have had other spare directories, whose marks still name it. So a number is drawn whenever two directories are
//! paired: who brings an earlier one is refused, for the newest records may stand in the one that took its place.
//!
//! Both say the same, so one that is corrupt can be given back: if everything else in its directory says
//! that it is of the log that the other one names. That is beyond doubt when each segment that still has a
//! header is of that log, or, where there is none, when the corrupt mark still says the same: an identity is 64 random bits. And
//! a spare directory that the log has left holds no segments. What
//! is not tied like that is left to a person, for a mark on a directory of another log would make one log of
//! two.

use std::path::{Path, PathBuf};

use crate::disk::{Disk, OpenMode, replace_file};
use crate::frame::{FORMAT_VERSION, u32_at, u64_at};
use crate::segment::{HEADER_LEN, SegmentHeader, SegmentId};
use crate::{Error, Result};

/// The mark's name, in either directory.
pub(crate) const MARK_FILE: &str = "SPARE";
/// First bytes of a mark.
const MAGIC: [u8; 4] = *b"SLSP";
/// A mark's length in bytes: magic, version, the number of the pairing, the log's identity, checksum.
const MARK_LEN: usize = 20;

/// What a mark says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pairing {
    /// The log's identity.
    pub log_id: u64,
    /// Drawn when the two directories were paired; 0 in a mark that is older than such numbers.
    pub number: u16,
}

impl Pairing {
    /// A new one.
    ///
    /// # Errors
    ///
    /// If there is no randomness.
    pub(crate) fn draw(disk: &dyn Disk, log_id: u64) -> Result<Pairing> {
        let mut number = [0; 2];
        disk.draw(&mut number)?;
        Ok(Pairing { log_id, number: u16::from_le_bytes(number).max(1) })
    }
}

/// What stands in a directory.
#[derive(Debug)]
pub(crate) enum Mark {
    Absent,
    /// A whole one.
    Of(Pairing),
    /// What is wrong, and what it seems to say.
    Corrupt(Error, Pairing),
}

impl Mark {
    /// That in `dir`.
    ///
    /// # Errors
    ///
    /// What the disk refuses, and [`Error::FormatVersion`].
    pub(crate) fn look(disk: &dyn Disk, dir: &Path) -> Result<Mark> {
        let path = dir.join(MARK_FILE);
        let file = match disk.open(&path, OpenMode::Read) {
            Err(error) if error.is_not_found() => return Ok(Mark::Absent),
            file => file?,
        };
        let mut bytes = [0; MARK_LEN];
        let count = file.read_at(&mut bytes, 0)?;
        let number = u16::from_le_bytes([bytes[6], bytes[7]]);
        let pairing = Pairing { log_id: u64_at(&bytes, 8), number };
        let is_whole = count == MARK_LEN
            && bytes[..4] == MAGIC
            && u32_at(&bytes, MARK_LEN - 4) == crc32fast::hash(&bytes[..MARK_LEN - 4]);
        if !is_whole {
            let expected = "the mark of a spare directory".into();
            let found = format!("{:02x?}", &bytes[..count]);
            return Ok(Mark::Corrupt(
                Error::Corruption { path, offset: 0, expected, found },
                pairing,
            ));
        }
        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if version > FORMAT_VERSION {
            return Err(Error::FormatVersion { path, known: FORMAT_VERSION, found: version });
        }
        Ok(Mark::Of(pairing))
    }

    /// What the mark in `dir` says, if there is one.
    ///
    /// # Errors
    ///
    /// As for [`look`](Mark::look); [`Error::Corruption`] if it is corrupt.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Pairing>> {
        match Mark::look(disk, dir)? {
            Mark::Absent => Ok(None),
            Mark::Of(pairing) => Ok(Some(pairing)),
            Mark::Corrupt(error, _) => Err(error),
        }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(self, Mark::Corrupt(..))
    }
}

/// Writes a mark, durably and as a whole.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, pairing: Pairing) -> Result<()> {
    let mut bytes = [0; MARK_LEN];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes[6..8].copy_from_slice(&pairing.number.to_le_bytes());
    bytes[8..16].copy_from_slice(&pairing.log_id.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..MARK_LEN - 4]);
    bytes[MARK_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
    replace_file(disk, &dir.join(MARK_FILE), &bytes)
}

/// The mark as annotated text.
pub(crate) fn inspect(disk: &dyn Disk, path: &Path) -> Result<String> {
    let found = Mark::read(disk, path.parent().unwrap_or(Path::new("")))?;
    let Pairing { log_id, number } = found.unwrap_or(Pairing { log_id: 0, number: 0 });
    let path = path.display();
    Ok(format!("{path}: log {log_id:016x} has a spare directory, pairing {number:04x}\n"))
}

/// What is wrong with the marks of a log at rest.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    /// Marks that are corrupt.
    pub damages: Vec<Error>,
    /// The directory of the one that can be given back, and what it says.
    pub given_back: Option<(PathBuf, Pairing)>,
    /// Why a person has to say what belongs together: then the log must not be looked at as one.
    pub unclear: Option<String>,
}

/// Looks at the marks of the log in `dir`: at both, if `disk` is one of both directories.
///
/// # Errors
///
/// [`Error::SpareAbsent`] if the log has a spare directory and `disk` has not, and what the disk refuses.
pub(crate) fn examine(disk: &dyn Disk, dir: &Path) -> Result<Marks> {
    let own = Mark::look(disk, dir)?;
    let Some(spare) = disk.spare_of(dir) else {
        return alone(own, dir);
    };
    let there = Mark::look(disk, &spare)?;
    let mut marks = Marks::default();
    let tie = match (own, there) {
        (Mark::Corrupt(error, claims), Mark::Of(there)) => {
            marks.damages.push(error);
            // One that the log has left is empty.
            let is_present = claims == there || !logs_in(disk, &spare)?.is_empty();
            let is_tied = is_present && is_tied(disk, dir, claims, there)?;
            is_tied.then(|| (dir.to_path_buf(), there))
        }
        (Mark::Of(own), Mark::Corrupt(error, claims)) => {
            marks.damages.push(error);
            is_tied(disk, &spare, claims, own)?.then(|| (spare.clone(), own))
        }
        // A log that was closed in order, with nothing in its spare directory, has no mark of its own.
        (Mark::Absent, Mark::Corrupt(error, claims)) => {
            marks.damages.push(error);
            match logs_in(disk, dir)?.as_slice() {
                [log_id] => {
                    let pairing = Pairing { log_id: *log_id, ..claims };
                    is_tied(disk, &spare, claims, pairing)?.then(|| (spare.clone(), pairing))
                }
                _ => None,
            }
        }
        (own, there) => {
            for mark in [own, there] {
                if let Mark::Corrupt(error, _) = mark {
                    marks.damages.push(error);
                }
            }
            None
        }
    };
    if !marks.damages.is_empty() && tie.is_none() {
        marks.unclear = Some(format!(
            "nothing ties {there} to the log in {own}, for a mark is corrupt: name the right spare directory, or, if this \
             is it, move its segments into {own} and the file {MARK_FILE} of both away",
            there = spare.display(),
            own = dir.display()
        ));
    }
    marks.given_back = tie;
    Ok(marks)
}

/// Of a directory that is looked at without another one.
fn alone(own: Mark, dir: &Path) -> Result<Marks> {
    match own {
        Mark::Absent => Ok(Marks::default()),
        Mark::Of(Pairing { log_id, .. }) => {
            Err(Error::SpareAbsent { path: dir.to_path_buf(), log_id })
        }
        Mark::Corrupt(error, _) => Ok(Marks {
            damages: vec![error],
            given_back: None,
            unclear: Some(format!(
                "the log in {} has a spare directory, or is one, and its mark is corrupt: name the spare directory \
                 (--log-spare-dir), whose own mark can repair this one",
                dir.display()
            )),
        }),
    }
}

/// Whether everything in `dir` says that it is of the other mark's log, the corrupt mark itself if nothing else.
fn is_tied(disk: &dyn Disk, dir: &Path, claims: Pairing, other: Pairing) -> Result<bool> {
    Ok(match logs_in(disk, dir)?.as_slice() {
        [] => claims == other,
        [only] => *only == other.log_id,
        _ => false,
    })
}

/// The logs that the segments in a directory are of, as far as their headers say so; in that directory only.
fn logs_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>> {
    let mut logs = Vec::new();
    for name in disk.list(dir)? {
        let is_here = SegmentId::from_file_name(&name).is_some()
            && disk.locate(dir, &name)? == dir.join(&name);
        if is_here && let Some(log_id) = log_of(disk, &dir.join(&name))? {
            logs.push(log_id);
        }
    }
    logs.sort_unstable();
    logs.dedup();
    Ok(logs)
}

/// The log that a segment's header names, if it is whole.
fn log_of(disk: &dyn Disk, path: &Path) -> Result<Option<u64>> {
    let mut bytes = [0; HEADER_LEN];
    let count = disk.open(path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
    let header = SegmentHeader::decode(&bytes[..count], path).ok().flatten();
    Ok(header.map(|header| header.log_id))
}

/// Whether there are segments in `dir`, and which log the first one that says so is of.
pub(crate) fn log_in(disk: &dyn Disk, dir: &Path) -> Result<(bool, Option<u64>)> {
    let mut has_segments = false;
    for name in disk.list(dir)? {
        if SegmentId::from_file_name(&name).is_none() {
            continue;
        }
        has_segments = true;
        if let Some(log_id) = log_of(disk, &dir.join(&name))? {
            return Ok((true, Some(log_id)));
        }
    }
    Ok((has_segments, None))
}
