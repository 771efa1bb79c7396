//! Lets writes without a sync survive the death of their process.
//!
//! The WAL keeps such writes in its own memory until the next sync, because it writes only whole
//! blocks. The journal hands a copy of each to the kernel's page cache. It is never synced, and
//! matters only for the entries that directly follow the end of the WAL. See
//! `docs/format/library.md`.
//!
//! Two files take turns. One is overwritten from its start once the WAL has all its entries on
//! disk.
//!
//! A power cut can leave any part of the files, but the death of a process leaves all that it has
//! written. The names of the files therefore identify the page cache that held them. If that is
//! still the same, a record that is missing before a later one is corrupt, and opening fails.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode};
use strandline_engine as engine;
use strandline_engine::Index;
use strandline_wal::Lsn;

use crate::{Error, Result, StorageError};

/// The name of a file is this prefix, the version, the page cache, the salt, and 0 or 1.
pub(crate) const PREFIX: &str = "unsynced-";
const VERSION: &str = "v2";

/// A record starts with the salt (4), its checksum (4), the length of its entry (4), its index (8)
/// and the start of its run (8). The salt keeps a stored value from passing as a record.
const RECORD_HEADER_LEN: usize = 28;

/// The files take turns no more often than after this many bytes.
const TURN_LEN: u64 = 1 << 20;

/// Once a file has this many bytes, a write waits until the other can be reused. The files never
/// shrink, and would otherwise each grow to all that the WAL lets wait for the disk.
const PART_LEN_MAX: u64 = 16 << 20;

/// Identifies the page cache that holds a directory's unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageCache(u32);

impl PageCache {
    /// Equals no cache, not even itself, as far as recovery is concerned.
    pub(crate) const UNKNOWN: Self = Self(0);

    /// Hashes the ids of the boot and of the mount. The boot alone is not enough, because a volume
    /// that was detached and mounted again has also lost its unsynced data.
    #[cfg(target_os = "linux")]
    pub(crate) fn of(dir: &Path) -> Self {
        use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

        // `STATX_MNT_ID_UNIQUE`, of Linux 6.8. The older kind of id is reused after an unmount.
        const MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);
        let boot = std::fs::read("/proc/sys/kernel/random/boot_id");
        match (boot, statx(CWD, dir, AtFlags::empty(), MOUNT_ID)) {
            (Ok(boot), Ok(status)) if status.stx_mask & MOUNT_ID.bits() != 0 => {
                Self(crc32fast::hash(&[&boot[..], &status.stx_mnt_id.to_le_bytes()].concat()))
            }
            _ => Self::UNKNOWN,
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn of(_: &Path) -> Self {
        Self::UNKNOWN
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the journal of unsynced writes in {} is corrupt, so the writes at level Memory from position \
     {first} to {last} are lost; to open the store without them, remove the files {PREFIX}* there",
    dir.display()
)]
struct Lost {
    dir: PathBuf,
    first: u64,
    last: u64,
}

pub(crate) struct Journal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cache: PageCache,
    salt: u32,
    parts: [Part; 2],
    current: usize,
    /// The [start of the run](Record::run_start) of the last record.
    run_start: Index,
    record: Vec<u8>,
    is_closed: bool,
}

#[derive(Default)]
struct Part {
    /// Created by the first write.
    file: Option<Arc<dyn File>>,
    /// The offset of the next record.
    len: u64,
    last: Index,
}

impl Journal {
    /// Appends to `engine` what a dead process has left in the journal, and starts an empty one.
    pub(crate) fn recover(
        disk: Arc<dyn Disk>,
        dir: &Path,
        engine: &engine::Db,
        cache: PageCache,
        is_deterministic: bool,
    ) -> Result<Self> {
        let names = disk.list(dir)?.into_iter().filter(|name| name.starts_with(PREFIX));
        let found: Vec<_> = names.map(|name| dir.join(name)).collect();

        // The indexes after a gap are about to be used again, so their records must never return.
        if !found.is_empty() {
            replay(&*disk, &found, engine, cache)?;
            found.iter().try_for_each(|path| disk.remove(path))?;
        }
        // This is needed without any files too: a recovery may have been killed after the removal.
        disk.sync_dir(dir)?;

        // After a power cut, a new file can show the bytes of a deleted one, so each opening needs
        // its own salt. A crash test takes it from the simulated clock, to be repeatable.
        let salt = if is_deterministic {
            crc32fast::hash(&disk.now().as_nanos().to_le_bytes())
        } else {
            RandomState::new().hash_one(0) as u32
        };

        Ok(Self {
            disk,
            dir: dir.into(),
            cache,
            salt,
            parts: Default::default(),
            current: 0,
            run_start: Index(1),
            record: Vec::new(),
            is_closed: false,
        })
    }

    fn path(&self, part: usize) -> PathBuf {
        self.dir.join(format!("{PREFIX}{VERSION}-{:08x}-{:08x}-{part}", self.cache.0, self.salt))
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
        if self.parts.iter().all(|part| part.last.0 + 1 != index.0) {
            self.run_start = index;
        }

        let other = 1 - self.current;
        if self.parts[self.current].len > PART_LEN_MAX {
            engine.log().wait(Lsn(self.parts[other].last.0))?;
        }
        if self.parts[self.current].len > TURN_LEN && self.parts[other].last <= engine.durable() {
            self.current = other;
            self.parts[other].len = 0;
        }
        if self.parts[self.current].file.is_none() {
            let file = self.disk.open(&self.path(self.current), OpenMode::Create)?;
            self.parts[self.current].file = Some(file);
        }

        // An empty record follows, and the next write replaces it. Without it, corruption of the
        // last entry would look like a write that the process did not finish.
        let record = Record { index, run_start: self.run_start, entry };
        self.record.clear();
        self.record.shrink_to(TURN_LEN as usize);
        record.encode(self.salt, &mut self.record);
        Record { entry: &[], ..record }.encode(self.salt, &mut self.record);

        let part = &mut self.parts[self.current];
        part.file.as_ref().expect("the file was created above").write_at(&self.record, part.len)?;
        part.len += (RECORD_HEADER_LEN + entry.len()) as u64;
        part.last = index;
        Ok(())
    }

    /// Syncs the WAL and removes the files. The directory must still be locked.
    pub(super) fn close(&mut self, engine: &engine::Db) {
        self.is_closed = true;
        for part in 0..self.parts.len() {
            // A file that stays behind is removed by the next recovery.
            if self.parts[part].file.take().is_some() && engine.log().sync().is_ok() {
                let _ = self.disk.remove(&self.path(part));
            }
        }
    }
}

/// Durably appends the entries in the files at `paths` that continue the WAL.
fn replay(disk: &dyn Disk, paths: &[PathBuf], engine: &engine::Db, own: PageCache) -> Result<()> {
    // `runs` has the first and last index of each run that no power cut can have touched.
    let mut entries = BTreeMap::new();
    let mut runs = BTreeMap::<Index, Index>::new();
    for path in paths {
        let (cache, salt) = parse_name(path).ok_or_else(|| strandline_wal::Error::Foreign {
            path: path.clone(),
            expected: format!("a journal of version {VERSION}"),
            found: "another name".into(),
        })?;
        let file = disk.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or(usize::MAX)];
        let len = file.read_at(&mut bytes, 0)?;

        for record in records(salt, &bytes[..len]).filter(|record| record.index > engine.applied())
        {
            if !record.entry.is_empty() {
                entries.insert(record.index, record.entry.to_vec());
            }
            if cache == own && own != PageCache::UNKNOWN {
                let last = runs.entry(record.run_start).or_default();
                *last = record.index.max(*last);
            }
        }
    }

    // Nothing after a gap may be applied. These writes have been acknowledged, so they bypass the
    // checks with which a nearly full disk refuses new ones.
    let next = || Index(engine.log().last().0 + 1);
    while let Some(entry) = entries.remove(&next()) {
        engine.log().append(&entry)?;
    }
    engine.wait(Index(engine.log().last().0))?;

    // A gap between two runs is a write at level `Disk` that was never acknowledged.
    match runs.range(..=next()).next_back() {
        Some((_, last)) if *last >= next() => {
            let dir = paths[0].parent().expect("the file is in a directory").into();
            Err(Error::Corruption(StorageError::new(Lost { dir, first: next().0, last: last.0 })))
        }
        _ => Ok(()),
    }
}

/// Returns the page cache and the salt in the name of a file.
fn parse_name(path: &Path) -> Option<(PageCache, u32)> {
    let fields: Vec<_> = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split('-').collect();
    let [VERSION, cache, salt, "0" | "1"] = fields[..] else { return None };
    Some((PageCache(u32::from_str_radix(cache, 16).ok()?), u32::from_str_radix(salt, 16).ok()?))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record<'a> {
    index: Index,
    /// Every entry from this index up to `index` was written to the journal.
    run_start: Index,
    entry: &'a [u8],
}

impl<'a> Record<'a> {
    fn encode(&self, salt: u32, out: &mut Vec<u8>) {
        let start = out.len();
        let len = u32::try_from(self.entry.len()).expect("an entry is far shorter than 4 GiB");
        out.extend_from_slice([salt, 0, len].map(u32::to_le_bytes).as_flattened());
        out.extend_from_slice(
            [self.index.0, self.run_start.0].map(u64::to_le_bytes).as_flattened(),
        );
        out.extend_from_slice(self.entry);

        let (sum, covered) = out[start + 4..].split_at_mut(4);
        sum.copy_from_slice(&crc32fast::hash(covered).to_le_bytes());
    }

    /// Returns the record at the start of `bytes`, if there is a valid one.
    fn decode(salt: u32, bytes: &'a [u8]) -> Option<Self> {
        let (sum, rest) = bytes.strip_prefix(&salt.to_le_bytes())?.split_first_chunk()?;
        let (len, fields) = rest.split_first_chunk()?;
        let (index, fields) = fields.split_first_chunk()?;
        let (run_start, fields) = fields.split_first_chunk()?;
        let entry = fields.get(..u32::from_le_bytes(*len) as usize)?;

        let covered = &rest[..rest.len() - fields.len() + entry.len()];
        let [index, run_start] = [index, run_start].map(|field| Index(u64::from_le_bytes(*field)));
        let is_valid = crc32fast::hash(covered) == u32::from_le_bytes(*sum);
        is_valid.then_some(Self { index, run_start, entry })
    }
}

/// Iterates over the valid records of a file, and skips all other bytes.
fn records(salt: u32, mut rest: &[u8]) -> impl Iterator<Item = Record<'_>> {
    std::iter::from_fn(move || {
        let decode = |start| Some((start, Record::decode(salt, &rest[start..])?));
        let (start, record) = (0..rest.len()).find_map(decode)?;
        rest = &rest[start + RECORD_HEADER_LEN + record.entry.len()..];
        Some(record)
    })
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use super::*;
    use crate::{Db, Durability};

    const CACHE: PageCache = PageCache(5);

    fn open_in(disk: &Arc<SimulatedDisk>, cache: PageCache) -> Result<Db> {
        let mut options = Db::options().durability(Durability::Memory);
        options.engine.background = false;
        Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| cache)
    }

    fn open(disk: &Arc<SimulatedDisk>) -> Db {
        open_in(disk, CACHE).unwrap()
    }

    /// Leaves a journal with these bytes in a new store.
    fn with_journal(bytes: &[u8]) -> Arc<SimulatedDisk> {
        let disk = SimulatedDisk::new(1);
        drop(open(&disk));
        let file = disk.open("/db/unsynced-v2-00000005-00000007-1".as_ref(), OpenMode::Create);
        let file = file.unwrap();
        file.write_at(bytes, 0).and_then(|()| file.sync()).unwrap();
        disk.sync_dir("/db".as_ref()).unwrap();
        disk
    }

    /// Encodes records that each put a key, as `(index, run_start)`.
    fn encode_puts(records: &[(u64, u64)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for &(index, run_start) in records {
            let mut batch = engine::Batch::new();
            batch.put(engine::KeyspaceId::DEFAULT, &index.to_le_bytes(), b"").unwrap();
            let (index, run_start) = (Index(index), Index(run_start));
            Record { index, run_start, entry: batch.as_entry() }.encode(7, &mut bytes);
        }
        bytes
    }

    #[test]
    fn a_record_has_a_fixed_encoding() {
        let (record, mut file) =
            (Record { index: Index(2), run_start: Index(1), entry: b"entry" }, Vec::new());
        record.encode(7, &mut file);
        assert_eq!(&file[..4], b"\x07\0\0\0");
        assert_eq!(&file[8..], b"\x05\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0entry");
        assert_eq!(records(7, &file).collect::<Vec<_>>(), [record]);
        assert!((0..file.len()).all(|len| records(7, &file[..len]).next().is_none()));
        assert!(records(8, &file).next().is_none());
    }

    #[test]
    fn a_missing_record_is_corruption_only_if_the_page_cache_has_survived() {
        let disk = with_journal(&encode_puts(&[(1, 1), (3, 1)]));
        for cache in [PageCache(6), PageCache::UNKNOWN] {
            assert_eq!(open_in(&disk.fork(1), cache).unwrap().iter().count(), 1);
        }
        for _ in 0..2 {
            let opened = open_in(&disk, CACHE);
            assert!(matches!(opened, Err(Error::Corruption(_))), "{opened:?}");
        }
    }

    #[test]
    fn a_write_that_the_process_did_not_finish_is_not_corruption() {
        let bytes = encode_puts(&[(1, 1), (2, 1)]);
        for len in (bytes.len() / 2..bytes.len()).step_by(7) {
            assert_eq!(open(&with_journal(&bytes[..len])).iter().count(), 1);
        }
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
    fn the_files_stay_small_while_writes_outrun_the_disk() {
        let disk = SimulatedDisk::new(1);
        let mut options = Db::options().durability(Durability::Memory);
        options.engine.background = false;
        // With small segments, the WAL would sync whenever it needs another.
        options.engine.wal.segment_size_min = 32 << 20;
        let db = Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| CACHE).unwrap();
        (0..24).for_each(|key| db.put([key], vec![key; 1 << 20]).unwrap());

        let names = disk.list("/db".as_ref()).unwrap();
        for name in names.iter().filter(|name| name.starts_with(PREFIX)) {
            let file = disk.open(&Path::new("/db").join(name), OpenMode::Read).unwrap();
            assert!(file.len().unwrap() < PART_LEN_MAX + (2 << 20), "{name}");
        }
        disk.kill();
        drop(db);
        assert_eq!(open(&disk).iter().count(), 24);
    }

    #[test]
    fn each_opening_has_its_own_salt() {
        let disk = SimulatedDisk::new(1);
        let salt = || {
            let db = open(&disk);
            db.put("key", "value").unwrap();
            let names = disk.list("/db".as_ref()).unwrap();
            names.iter().find_map(|name| parse_name(name.as_ref())).unwrap().1
        };
        assert_ne!(salt(), salt());
    }

    #[test]
    fn a_record_after_a_gap_is_never_applied() {
        let disk = with_journal(&encode_puts(&[(2, 2)]));

        // The first recovery is killed at each of its operations in turn.
        let counted = disk.fork(0);
        let start = counted.operations();
        let db = open(&counted);
        let operations = counted.operations() - start;
        drop(db);

        for seed in 0..4 * (operations + 1) {
            let disk = disk.fork(seed);
            disk.fail_at(disk.operations() + 1 + seed / 4, Fault::Kill);
            let first = open_in(&disk, CACHE);
            disk.clear_faults();
            disk.kill();
            drop(first);
            disk.restart();

            let db = open(&disk);
            db.put("new", "").and_then(|()| db.sync()).unwrap();
            disk.power_cut();
            drop(db);
            assert_eq!(open(&disk).iter().count(), 1, "seed {seed}");
        }
    }
}
