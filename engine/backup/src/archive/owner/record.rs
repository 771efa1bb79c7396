//! The files in which a store's directory remembers its backups. See `docs/format/backup.md`.
//!
//! `BACKUP-NAME` has the random name of a standalone store. `BACKUP-HISTORY` has a `Record`, in the
//! checksummed JSON of an archive's objects.

use std::path::Path;

use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, OpenMode, replace_file};

use super::place::Place;
use crate::error::unless_damaged;
use crate::{Result, format, now_ms, random_id};

/// The file that holds the name of a standalone store.
pub const NAME_FILE: &str = "BACKUP-NAME";
pub(super) const HISTORY_FILE: &str = "BACKUP-HISTORY";

/// The most timelines and archives in a record. The oldest are forgotten first.
const TIMELINES_MAX: usize = 64;
const ARCHIVES_MAX: usize = 256;
/// No more of a file is read, which leaves 16 KiB for the URL of each archive.
const FILE_LEN_MAX: u64 = 4 << 20;

/// The place of one directory, and the backups that it has made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The name of the store or cluster. A record with another name counts as absent.
    pub(super) name: String,
    pub(super) place: Option<Place>,
    /// Whether this is the copy of a node's directory, which cannot take another name.
    pub(super) is_copy: bool,
    /// The URLs of the archives in which this store has had a backup.
    pub(super) archives: Vec<String>,
    /// The timelines that a standalone store has written, each with the last entry that it has
    /// begun to upload.
    pub(super) timelines: Vec<(String, u64)>,
    /// `timelines` may lack those that were last written up to this time.
    pub(super) complete_after_ms: u64,
}

impl format::Json for Record {
    const VERSION: u32 = 1;
}

impl Record {
    /// Returns the record for a name that may have been in use without one.
    pub(super) fn of_used_name(name: String) -> Record {
        Record { name, complete_after_ms: now_ms(), ..Record::default() }
    }

    /// Reads the record of the store `name`. A corrupt one counts as absent.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<Record>> {
        let path = dir.join(HISTORY_FILE);
        let Some(bytes) = read_file(disk, &path)? else { return Ok(None) };
        let decoded = format::decode_json::<Record>(&bytes);
        let record = unless_damaged(decoded.map_err(|why| why.at(path.display().to_string())))?;
        Ok(record.filter(|record| record.name == name))
    }

    pub(super) fn write(&self, disk: &dyn Disk, dir: &Path) -> strandline_wal::Result<()> {
        replace_file(disk, &dir.join(HISTORY_FILE), &format::encode_json(self))
    }

    /// Returns the last entry of `timeline` that this store has begun to upload.
    pub(super) fn last_of(&self, timeline: &str) -> Option<u64> {
        self.timelines.iter().find(|(id, _)| id == timeline).map(|(_, last)| *last)
    }

    pub(super) fn add_entries(&mut self, timeline: &str, last: u64) {
        if self.last_of(timeline) >= Some(last) {
            return;
        }
        self.timelines.retain(|(id, _)| id != timeline);
        self.timelines.push((timeline.into(), last));
        if self.timelines.len() > TIMELINES_MAX {
            self.timelines.remove(0);
            self.complete_after_ms = now_ms();
        }
    }

    pub(super) fn add_archive(&mut self, url: String) {
        if !self.archives.contains(&url) {
            self.archives.push(url);
        }
        if self.archives.len() > ARCHIVES_MAX {
            self.archives.remove(0);
        }
    }
}

/// Reads the name of the standalone store in `dir`, if it has a valid one.
pub(super) fn read_name(disk: &dyn Disk, dir: &Path) -> Result<Option<String>> {
    let bytes = read_file(disk, &dir.join(NAME_FILE))?.unwrap_or_default();
    let id = bytes.get(..16).filter(|id| id.iter().all(u8::is_ascii_hexdigit));
    Ok(id.map(|id| format!("store-{}", String::from_utf8_lossy(id))))
}

/// Gives the standalone store in `dir` a random name, and returns its empty record.
pub(super) fn choose_name(disk: &dyn Disk, dir: &Path) -> Result<Record> {
    let id = random_id();
    replace_file(disk, &dir.join(NAME_FILE), format!("{id}\n").as_bytes())?;
    Ok(Record { name: format!("store-{id}"), ..Record::default() })
}

fn read_file(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(FILE_LEN_MAX) as usize];
    let len = file.read_at(&mut bytes, 0)?;
    bytes.truncate(len);
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::tests::check_golden;

    #[test]
    fn a_record_matches_its_golden_file() {
        let place = Place { host: "db1".into(), path: "/data".into(), inode: 12, created_ms: 500 };
        let mut record = Record { name: "store-1".into(), place: Some(place), ..Record::default() };
        record.add_archive("/backups/store-1/group-1".into());
        record.add_entries("ab", 7);
        check_golden("v1/BACKUP-HISTORY", &format::encode_json(&record));
    }

    #[test]
    fn a_record_that_has_forgotten_a_timeline_says_so() {
        let mut record = Record::default();
        for number in 0..=TIMELINES_MAX {
            assert_eq!(record.complete_after_ms, 0);
            record.add_entries(&number.to_string(), 7);
        }
        assert_eq!([record.last_of("0"), record.last_of("1")], [None, Some(7)]);
        assert!(record.complete_after_ms > 0);
    }
}
