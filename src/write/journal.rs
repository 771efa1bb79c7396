//! Lets writes without a sync survive the death of their process.
//!
//! The WAL keeps such writes in its own memory until the next sync, because it writes only whole
//! blocks. The journal hands a copy of each to the kernel's page cache. It is never synced, and
//! matters only for the entries that directly follow the end of the WAL. See
//! `docs/format/library.md`.
//!
//! Two files take turns. One is overwritten from its start once the WAL has all its entries on
//! disk.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_engine::{self as engine, Index};
use strandline_wal::disk::{Disk, File, OpenMode};

use crate::Result;

const NAMES: [&str; 2] = ["unsynced-0", "unsynced-1"];

/// A file starts with this magic and a salt for its checksums. The salt keeps a stored value from
/// passing as a record once the records before it have been overwritten.
const MAGIC: [u8; 4] = *b"SLU1";
const FILE_HEADER_LEN: usize = 8;
/// A record starts with its checksum (4), the length of its entry (4) and the entry's index (8).
const RECORD_HEADER_LEN: usize = 16;

/// The files take turns no more often than after this many bytes.
const TURN_LEN: u64 = 1 << 20;

pub(crate) struct Journal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    salt: u32,
    parts: [Part; 2],
    current: usize,
    record: Vec<u8>,
    is_closed: bool,
}

#[derive(Default)]
struct Part {
    /// Created by the first write.
    file: Option<Arc<dyn File>>,
    /// The offset of the next record, or 0 if the header has to be written first.
    len: u64,
    last: Index,
}

impl Journal {
    /// Appends to `engine` what a dead process has left in the journal, and starts an empty one.
    pub(crate) fn recover(
        disk: Arc<dyn Disk>,
        dir: &Path,
        engine: &engine::Db,
        is_deterministic: bool,
    ) -> Result<Self> {
        let (mut entries, mut found) = (BTreeMap::new(), Vec::new());
        for path in NAMES.map(|name| dir.join(name)) {
            if disk.exists(&path)? {
                let file = disk.open(&path, OpenMode::Read)?;
                let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
                let len = file.read_at(&mut bytes, 0)?;
                let unknown = records(&bytes[..len]).filter(|(index, _)| *index > engine.applied());
                entries.extend(unknown.map(|(index, entry)| (index, entry.to_vec())));
                found.push(path);
            }
        }

        // A power cut can leave gaps, and nothing after a gap may be applied. These writes have
        // been acknowledged, so they bypass the checks with which a nearly full disk refuses new
        // ones.
        while let Some(entry) = entries.remove(&Index(engine.log().last().0 + 1)) {
            engine.log().append(&entry)?;
        }

        // The indexes after a gap are about to be used again, so their records must never return.
        if !found.is_empty() {
            engine.wait(Index(engine.log().last().0))?;
            found.iter().try_for_each(|path| disk.remove(path))?;
            disk.sync_dir(dir)?;
        }

        let salt = if is_deterministic { 1 } else { RandomState::new().hash_one(0) as u32 };
        let (parts, record) = Default::default();
        Ok(Self { disk, dir: dir.into(), salt, parts, current: 0, record, is_closed: false })
    }

    /// Records an entry that was just appended to the WAL. Entries must be recorded in log order.
    pub(super) fn record(&mut self, engine: &engine::Db, index: Index, entry: &[u8]) -> Result<()> {
        if !self.is_closed && self.write(engine, index, entry).is_ok() {
            return Ok(());
        }
        // The entry cannot be taken back, so the WAL has to keep it.
        Ok(engine.log().sync()?)
    }

    fn write(&mut self, engine: &engine::Db, index: Index, entry: &[u8]) -> Result<()> {
        let other = 1 - self.current;
        if self.parts[self.current].len > TURN_LEN && self.parts[other].last <= engine.durable() {
            self.current = other;
            self.parts[other].len = 0;
        }

        let part = &mut self.parts[self.current];
        let file = match &part.file {
            Some(file) => file,
            None => {
                let path = self.dir.join(NAMES[self.current]);
                part.file.insert(self.disk.open(&path, OpenMode::Create)?)
            }
        };

        self.record.clear();
        self.record.shrink_to(TURN_LEN as usize);
        if part.len == 0 {
            self.record.extend([MAGIC, self.salt.to_le_bytes()].as_flattened());
        }
        encode(self.salt, index, entry, &mut self.record);
        file.write_at(&self.record, part.len)?;

        part.len += self.record.len() as u64;
        part.last = index;
        Ok(())
    }

    /// Syncs the WAL and removes the files. The directory must still be locked.
    pub(super) fn close(&mut self, engine: &engine::Db) {
        self.is_closed = true;
        for (part, name) in self.parts.iter_mut().zip(NAMES) {
            // A file that stays behind is removed by the next recovery.
            if part.file.take().is_some() && engine.log().sync().is_ok() {
                let _ = self.disk.remove(&self.dir.join(name));
            }
        }
    }
}

fn checksum(salt: u32, covered: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(covered);
    hasher.finalize().to_le_bytes()
}

fn encode(salt: u32, index: Index, entry: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    let len = u32::try_from(entry.len()).expect("an entry is far shorter than 4 GiB");
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&index.0.to_le_bytes());
    out.extend_from_slice(entry);

    let (sum, covered) = out[start..].split_at_mut(4);
    sum.copy_from_slice(&checksum(salt, covered));
}

/// Iterates over the records of a file, up to the first invalid one.
fn records(file: &[u8]) -> impl Iterator<Item = (Index, &[u8])> {
    let salt = file.strip_prefix(&MAGIC).and_then(<[u8]>::first_chunk).copied();
    let mut rest = file.get(FILE_HEADER_LEN..).unwrap_or_default();
    std::iter::from_fn(move || {
        let len = u32::from_le_bytes(*rest.get(4..)?.first_chunk()?) as usize;
        let record = rest.split_off(..RECORD_HEADER_LEN.checked_add(len)?)?;
        let index = Index(u64::from_le_bytes(*record[8..].first_chunk()?));
        let is_valid = record[..4] == checksum(u32::from_le_bytes(salt?), &record[4..]);
        is_valid.then(|| (index, &record[RECORD_HEADER_LEN..]))
    })
}

#[cfg(test)]
mod tests {
    use strandline_wal::disk::SimulatedDisk;

    use super::*;
    use crate::{Db, Durability};

    fn open(disk: &Arc<SimulatedDisk>) -> Db {
        let mut options = Db::options().durability(Durability::Memory);
        options.engine.background = false;
        Db::open_on(disk.mount(), "/db".as_ref(), &options).unwrap()
    }

    #[test]
    fn a_record_has_a_fixed_encoding() {
        let mut file = b"SLU1\x07\0\0\0".to_vec();
        encode(7, Index(2), b"entry", &mut file);
        assert_eq!(&file[12..], b"\x05\0\0\0\x02\0\0\0\0\0\0\0entry");
        assert_eq!(records(&file).collect::<Vec<_>>(), [(Index(2), &b"entry"[..])]);
        assert!((0..file.len()).all(|len| records(&file[..len]).next().is_none()));

        file[4] = 8;
        assert!(records(&file).next().is_none());
    }

    #[test]
    fn unsynced_writes_survive_the_death_of_the_process() {
        // The larger counts make the files take turns.
        for count in [1, 30, 70, 110] {
            let disk = SimulatedDisk::new(1);
            let db = open(&disk);
            for key in 0..count {
                db.put([key], vec![key; 40_000]).unwrap();
                if key % 20 == 15 {
                    db.sync().unwrap();
                }
            }
            disk.kill();
            drop(db);
            assert_eq!(open(&disk).iter().count(), usize::from(count));
        }
    }

    #[test]
    fn a_record_after_a_gap_is_never_applied() {
        let disk = SimulatedDisk::new(1);
        drop(open(&disk));
        let mut batch = engine::Batch::new();
        batch.put(engine::KeyspaceId::DEFAULT, b"stale", b"").unwrap();
        let mut bytes = b"SLU1\x01\0\0\0".to_vec();
        encode(1, Index(2), batch.as_entry(), &mut bytes);
        let file = disk.open("/db/unsynced-1".as_ref(), OpenMode::Create).unwrap();
        file.write_at(&bytes, 0).and_then(|()| file.sync()).unwrap();
        disk.sync_dir("/db".as_ref()).unwrap();

        for seed in 0..20 {
            let disk = disk.fork(seed);
            let db = open(&disk);
            db.put("new", "").and_then(|()| db.sync()).unwrap();
            disk.power_cut();
            drop(db);
            assert_eq!(open(&disk).iter().count(), 1, "seed {seed}");
        }
    }
}
