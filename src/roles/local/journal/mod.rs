//! Lets writes at `Durability::Memory` survive the death of their process.
//!
//! The WAL writes only whole blocks, so it keeps such writes in the process's memory until the next
//! sync. The *journal* copies each of them to a file with an ordinary `write`, which puts it into
//! the kernel's page cache. These files are never synced. Recovery appends to the WAL those entries
//! of the journal that directly follow its end.
//!
//! # Writing
//!
//! The kernel lets only one thread at a time write to a file. The journal therefore has several
//! pairs of files, and a writer uses the first pair that is free. A pair alternates between its two
//! files. Each is overwritten from its start once all its entries are durable in the WAL.
//!
//! Each write adds the records of one or more entries and an empty *end record*, which the next
//! write overwrites:
//!
//! ```text
//! after entry 7:  | entry 5 | entry 7 | end |  stale bytes of an earlier use ...
//! after entry 8:  | entry 5 | entry 7 | entry 8 | end |  ...
//! ```
//!
//! A record has these fields. Every entry up to `applied` was already in the journal or durable in
//! the WAL, and `previous` is the entry that was written to the same pair just before:
//!
//! ```text
//! | salt (4) | crc32 (4) | length (4) | index (8) | applied (8) | previous (8) | entry |
//! ```
//!
//! An entry is recorded before the engine may apply it, and the engine applies entries in order.
//! Every applied entry is therefore in the journal or durable in the WAL. There can still be a gap,
//! because concurrent writers record their entries in any order. No entry after a gap has been
//! applied or acknowledged, so recovery discards them.
//!
//! # Telling a gap from corruption
//!
//! A power cut can lose any part of the files, but the death of a process loses nothing that it has
//! written. The name of each file therefore identifies the page cache that held it. Opening fails
//! in two cases:
//!
//! - The page cache is still the same, and a record proves that a missing entry was written.
//! - An unreadable page may hold an entry that the WAL lacks.

pub(crate) mod tail;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use strandline_disk::runtime::Runtime;
use strandline_disk::sync::lock;
use strandline_disk::{Disk, File, OpenMode, canary, finish_removals, flush_names, remove_name};
use strandline_engine as engine;
use strandline_engine::Index;

use crate::{Error, Result, StorageError};

/// The name of a file is this prefix, the version, the page cache, the salt, and a number.
const PREFIX: &str = "unsynced-";
const VERSION: &str = "v3";

/// A repair keeps the files under this further prefix.
const DISCARDED: &str = "discarded-";

/// A record starts with the salt (4), its checksum (4), the length of its entry (4) and three indexes
/// (8 each). The salt keeps a stored value from passing as a record.
pub(crate) const RECORD_HEADER_LEN: usize = 36;

/// The unit in which a file with a bad sector is read.
const PAGE_LEN: usize = 4096;

/// The number of threads that can write at once. A pair creates its files when it is first used.
const PAIRS: usize = 4;

/// A pair switches to its other file once the current one has more than this many bytes, and the
/// other can be reused.
const SWITCH_LEN: u64 = 1 << 20;

/// Once a file has this many bytes, and the pair's other file cannot be reused yet, a write waits
/// for a sync of the WAL instead. The files never shrink, so without this limit each could grow to
/// the size of all unsynced data.
const FILE_LEN_MAX: u64 = 16 << 20;

/// An entry of at least this many bytes is not copied to the pair's buffer, because that would take
/// longer than two more system calls.
const UNCOPIED_LEN_MIN: usize = 128 << 10;

/// Identifies the page cache that holds a directory's unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageCache(u32);

impl PageCache {
    /// The page cache could not be identified. Recovery then always assumes that there was a power
    /// cut.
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
    /// A number that differs for each opening of the store, and starts each record.
    salt: u32,
    pairs: [Mutex<FilePair>; PAIRS],
}

#[derive(Default)]
struct FilePair {
    halves: [Half; 2],
    /// The position in `halves` of the file that is being written.
    current: usize,
    /// The index in the pair's last record. An earlier record may have a higher one.
    previous: Index,
    /// The buffer in which records are encoded.
    record: Vec<u8>,
    is_closed: bool,
    /// Whether the pair takes no records, because its files are about to be erased.
    is_paused: bool,
}

/// One of the two files of a pair.
#[derive(Default)]
struct Half {
    /// Created by the first write.
    file: Option<Arc<dyn File>>,
    /// The offset of the next record.
    len: u64,
    /// The highest index in the file. The file can be reused once the WAL is durable up to it.
    highest: Index,
    /// Whether the last write has failed. The file then gets no more records until it is reused,
    /// because a [reader](tail) stops at the first invalid one.
    has_failed: bool,
}

impl Journal {
    /// Appends to `engine` what a dead process has left in the journal, and starts an empty one.
    pub(crate) fn recover(
        disk: Arc<dyn Disk>,
        dir: &Path,
        engine: &engine::Engine,
        cache: PageCache,
        runtime: &Runtime,
    ) -> Result<Self> {
        let found = paths(&*disk, dir)?;

        // The old files are removed only once their entries are durable in the WAL, and nothing is
        // known to be missing. The removal must be durable before any new write: the indexes after
        // a gap are used again, and a later recovery must not find the discarded records under
        // them.
        if !found.is_empty() {
            replay(&*disk, &found, engine)?;
            Written::read(&*disk, dir, cache)?.check(engine)?;
            assert!(
                engine.durable().0 >= engine.log().last().0,
                "the journal is removed only once its entries are durable in the WAL"
            );
            for path in &found {
                remove_name(&*disk, path, dir)?;
            }
        }
        // This is needed even if no files were found, because an earlier recovery may have been
        // killed between the removal and this sync.
        finish_removals(&*disk, dir)?;
        disk.sync_dir(dir)?;

        // After a power cut, a new file can show the bytes of a deleted one, so each opening needs
        // its own salt.
        let salt = runtime.random() as u32;
        Ok(Self { disk, dir: dir.into(), cache, salt, pairs: Default::default() })
    }

    fn path(&self, pair: usize, half: usize) -> PathBuf {
        let Self { cache, salt, .. } = self;
        self.dir.join(format!("{PREFIX}{VERSION}-{:08x}-{salt:08x}-{}", cache.0, 2 * pair + half))
    }

    /// Records entries that have the indexes from `first` on in the WAL, but are not applied yet.
    /// Returns `false` if that was not possible, in which case the caller must wait for a sync.
    /// This never waits for the WAL, which may be waiting for these entries.
    pub(crate) fn record<'a>(
        &self,
        engine: &engine::Engine,
        first: Index,
        entries: impl IntoIterator<Item = &'a [u8]>,
    ) -> bool {
        let (number, mut pair) = self.free_pair(first);
        let pair = &mut *pair;

        // Switching overwrites the other file. Until the WAL has synced its entries, that file has
        // the only copy of them that survives a killed process.
        let other = 1 - pair.current;
        let half = &pair.halves[pair.current];
        if (half.len > SWITCH_LEN || half.has_failed)
            && pair.halves[other].highest <= engine.durable()
        {
            pair.current = other;
            pair.halves[other].len = 0;
            pair.halves[other].has_failed = false;
        }
        let half = &pair.halves[pair.current];
        if pair.is_closed || pair.is_paused || half.len > FILE_LEN_MAX || half.has_failed {
            return false;
        }

        let entries = (first.0..).map(Index).zip(entries);
        self.write(number, pair, engine.applied(), entries).is_ok()
    }

    /// Locks the first pair that is free, so that a lone writer uses only one.
    fn free_pair(&self, index: Index) -> (usize, MutexGuard<'_, FilePair>) {
        let try_pair = |number: usize| Some((number, self.pairs[number].try_lock().ok()?));
        (0..PAIRS).find_map(try_pair).unwrap_or_else(|| {
            let number = index.0 as usize % PAIRS;
            (number, lock(&self.pairs[number]))
        })
    }

    /// Adds the records of `entries` to the pair's current file, with one system call unless an
    /// entry is large.
    fn write<'a>(
        &self,
        number: usize,
        pair: &mut FilePair,
        applied: Index,
        entries: impl IntoIterator<Item = (Index, &'a [u8])>,
    ) -> Result<()> {
        assert!(!pair.is_closed, "no file is created once the directory may be unlocked");
        let half = &mut pair.halves[pair.current];
        let file = match &mut half.file {
            Some(file) => file,
            none => {
                none.insert(self.disk.open(&self.path(number, pair.current), OpenMode::Create)?)
            }
        };

        // A write that is cut short leaves only its first bytes, so no record can prove an entry
        // of the same write that is missing.
        let mut written = Ok(());
        let mut offset = half.len;
        let mut write = |bytes: &[u8]| {
            if written.is_ok() {
                written = file.write_at(bytes, offset);
            }
            offset += bytes.len() as u64;
        };

        let mut previous = pair.previous;
        for (index, entry) in entries {
            assert!(!entry.is_empty(), "only an end record has no entry");
            let record = Record { index, applied, previous, entry };
            if entry.len() < UNCOPIED_LEN_MIN {
                record.encode(self.salt, &mut pair.record);
            } else {
                record.encode_header(self.salt, &mut pair.record);
                write(&pair.record);
                write(entry);
                pair.record.clear();
            }
            half.highest = half.highest.max(index);
            previous = index;
        }

        // An end record follows, and the next write replaces it. Without it, corruption of the last
        // entry would look like a write that the process did not finish. The end record has the
        // highest index in the file, so that recovery can tell whether an unreadable page may hide
        // a needed entry.
        let end = Record { index: half.highest, applied, previous, entry: &[] };
        end.encode(self.salt, &mut pair.record);

        write(&pair.record);
        pair.record.clear();

        // The offset advances even after an error, because a failed write may have reached the
        // file. If the next write overwrote its entry but not its end record, that record would
        // prove an entry that is missing.
        half.len = offset - RECORD_HEADER_LEN as u64;
        half.has_failed = written.is_err();
        written?;
        pair.previous = previous;
        Ok(())
    }

    /// Syncs the WAL and durably removes the files, while writes continue. One thread at a time may
    /// call this.
    pub(crate) fn erase(&self, engine: &engine::Engine) -> Result<()> {
        if canary!("library/erasure-keeps-journal") {
            return Ok(());
        }

        // A paused pair takes no records, so the sync covers all that the files hold. The sync
        // waits for writers that may need a pair, so none is locked.
        for pair in &self.pairs {
            lock(pair).is_paused = true;
        }
        let synced = engine.log().sync();
        let mut pairs = self.pairs.each_ref().map(lock);
        for pair in &mut pairs {
            pair.is_paused = false;
        }
        synced?;
        if pairs.iter().any(|pair| pair.is_closed) {
            return Err(Error::Closed);
        }

        let mut halves = pairs.iter().flat_map(|pair| &pair.halves);
        assert!(
            halves.all(|half| half.highest <= engine.durable()),
            "the journal is removed only once its entries are durable in the WAL"
        );

        // A half could not create its file again, so it keeps one that remains. But a removal that
        // fails may have had its effect, and records in a removed file would be lost.
        for path in paths(&*self.disk, &self.dir)? {
            let removed = remove_name(&*self.disk, &path, &self.dir);
            let remains = removed.is_err() && self.disk.exists(&path).unwrap_or(false);
            let number = (0..2 * PAIRS).find(|number| self.path(number / 2, number % 2) == path);
            if let Some(number) = number.filter(|_| !remains) {
                pairs[number / 2].halves[number % 2] = Half::default();
            }
            removed?;
        }
        for pair in &mut pairs {
            **pair = FilePair::default();
        }
        drop(pairs);
        Ok(self.disk.sync_dir(&self.dir)?)
    }

    /// Syncs the WAL and removes the files. The directory must still be locked.
    pub(crate) fn close(&self, engine: &engine::Engine) {
        // A closed pair takes no more records, so the sync below covers all that the files hold.
        let mut highest = Index::default();
        let mut paths = Vec::new();
        for (number, pair) in self.pairs.iter().enumerate() {
            let mut pair = lock(pair);
            pair.is_closed = true;
            for half in 0..pair.halves.len() {
                if pair.halves[half].file.take().is_some() {
                    highest = highest.max(pair.halves[half].highest);
                    paths.push(self.path(number, half));
                }
            }
        }

        // The sync waits for writers that may need a pair, so none is locked.
        if !paths.is_empty() && engine.log().sync().is_ok() {
            assert!(highest.0 <= engine.log().last().0, "the WAL has every entry of the journal");
            for path in paths {
                // A file that stays behind is removed by the next recovery.
                let _ = remove_name(&*self.disk, &path, &self.dir);
            }
        }
    }
}

/// The entries that the records of a journal prove to have been written.
pub(crate) struct Written {
    dir: PathBuf,
    /// Every entry up to this index was written.
    applied: Index,
    /// Single entries that were written, as named by the `previous` fields of records.
    others: BTreeSet<Index>,
}

impl Written {
    /// Collects the evidence from the files that were written through the page cache `own`. Other
    /// files prove nothing, because a power cut may have lost parts of them.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path, own: PageCache) -> Result<Self> {
        let mut written = Self { dir: dir.into(), applied: Index(0), others: BTreeSet::new() };
        if own == PageCache::UNKNOWN {
            return Ok(written);
        }

        for path in paths(disk, dir)? {
            let Contents { cache, salt, bytes, .. } = Contents::read(disk, &path)?;
            if cache != own {
                continue;
            }
            for record in records(salt, &bytes) {
                written.applied = written.applied.max(record.applied);
                written.others.insert(record.previous);
            }
        }
        Ok(written)
    }

    /// Fails if the entry that follows the recovered WAL is proven to have been written. Otherwise
    /// that entry was never acknowledged, and neither were the later ones.
    pub(crate) fn check(self, engine: &engine::Engine) -> Result<()> {
        let first = engine.log().last().0 + 1;
        if first > self.applied.0 && !self.others.contains(&Index(first)) {
            return Ok(());
        }
        let last = self.others.last().map_or(self.applied, |last| self.applied.max(*last)).0;
        Err(Error::Corruption(StorageError::new(Lost { dir: self.dir, first, last })))
    }
}

/// Lists the files of the journal in `dir`, each with the name under which a repair keeps it.
///
/// # Errors
///
/// If the directory cannot be read.
pub fn backups(disk: &dyn Disk, dir: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    let mut backups = Vec::new();
    for path in paths(disk, dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let kept = dir.join(format!("{DISCARDED}{name}.aside-1"));
        backups.push((path, kept));
    }
    Ok(backups)
}

/// Durably sets the journal in `dir` aside. A repair must do so before it cuts the WAL.
///
/// The journal continues the WAL at its old end. After a cut it would bring discarded entries back,
/// or prove that entries are missing, and the store would then refuse to open.
///
/// # Errors
///
/// If the disk fails.
pub fn discard(disk: &dyn Disk, dir: &Path) -> Result<()> {
    for (from, to) in backups(disk, dir)? {
        disk.rename(&from, &to)?;
    }
    // This is needed without any files too: a repair may have been killed after the renames.
    flush_names(disk, dir, |name| name.starts_with(DISCARDED))?;
    finish_removals(disk, dir)?;
    Ok(disk.sync_dir(dir)?)
}

/// Lists the files of the journal in `dir`.
pub(crate) fn paths(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>> {
    let names = disk.list(dir)?.into_iter().filter(|name| name.starts_with(PREFIX));
    Ok(names.map(|name| dir.join(name)).collect())
}

/// The readable contents of a file.
struct Contents {
    cache: PageCache,
    salt: u32,
    /// Unreadable pages are filled with zeros.
    bytes: Vec<u8>,
    /// The offset of the first unreadable page, and the error of the disk.
    unreadable: Option<(usize, strandline_wal::Error)>,
}

impl Contents {
    fn read(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let (cache, salt) = parse_name(path).ok_or_else(|| strandline_wal::Error::Foreign {
            path: path.into(),
            expected: format!("a journal of version {VERSION}"),
            found: "another name".into(),
        })?;

        let file = disk.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; strandline_disk::addressable_len(path, file.len()?)?];
        let mut unreadable = None;
        match file.read_at(&mut bytes, 0) {
            Ok(len) => bytes.truncate(len),
            Err(error) if error.is_unreadable() => {
                for (page, offset) in bytes.chunks_mut(PAGE_LEN).zip((0..).step_by(PAGE_LEN)) {
                    if let Err(error) = file.read_at(page, offset as u64) {
                        page.fill(0);
                        unreadable.get_or_insert((offset, error));
                    }
                }
            }
            Err(error) => return Err(error.into()),
        }
        Ok(Self { cache, salt, bytes, unreadable })
    }

    /// Fails if an unreadable page may hide an entry after `last`, the end of the recovered WAL.
    ///
    /// A *series* is the records of one use of the file, up to their end record. The page is
    /// harmless if the current series ends before it, or has no entry after `last`. A file that
    /// `may_be_reused` can also hold the end records of earlier series.
    fn check_unreadable(self, last: Index, may_be_reused: bool) -> Result<()> {
        let Some((offset, error)) = self.unreadable else { return Ok(()) };
        let end_in = |bytes| records(self.salt, bytes).find(|record| record.entry.is_empty());

        // The index in an end record bounds all entries of its series. But the end record that is
        // found may be left from an earlier use of the file. The applied index never falls, so one
        // with a higher `applied` than the first record was written after it.
        let first = Record::decode(self.salt, &self.bytes);
        let is_old = end_in(&self.bytes).is_some_and(|end| {
            let is_current = first.is_some_and(|first| first.applied < end.applied);
            (is_current || !may_be_reused) && end.index.max(end.applied) <= last
        });
        let is_unneeded = is_old || end_in(&self.bytes[..offset]).is_some();
        if is_unneeded || canary!("library/unreadable-journal-ignored") {
            return Ok(());
        }
        Err(error.into())
    }
}

/// Durably appends the entries in the files at `paths` that continue the WAL.
fn replay(disk: &dyn Disk, paths: &[PathBuf], engine: &engine::Engine) -> Result<()> {
    let mut entries = BTreeMap::new();
    let mut damaged = Vec::new();
    for path in paths {
        let file = Contents::read(disk, path)?;
        for record in records(file.salt, &file.bytes) {
            if !record.entry.is_empty() && record.index > engine.applied() {
                entries.insert(record.index, record.entry.to_vec());
            }
        }
        if file.unreadable.is_some() {
            damaged.push(file);
        }
    }

    // Nothing after a gap may be applied. These writes have been acknowledged, so they bypass the
    // checks with which a nearly full disk refuses new ones.
    while let Some(entry) = entries.remove(&Index(engine.log().last().0 + 1)) {
        engine.log().append(&entry)?;
    }
    let last = Index(engine.log().last().0);

    // The entries must be durable before the caller removes the journal.
    engine.wait(last)?;

    // A pair reuses its first file only after it has created its second, which has an odd number.
    let is_second = |path: &PathBuf| path.to_string_lossy().ends_with(['1', '3', '5', '7']);
    let may_be_reused = paths.iter().any(is_second);
    damaged.into_iter().try_for_each(|file| file.check_unreadable(last, may_be_reused))
}

/// Returns the page cache and the salt in the name of a file.
pub(crate) fn parse_name(path: &Path) -> Option<(PageCache, u32)> {
    let fields: Vec<_> = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split('-').collect();
    let [VERSION, cache, salt, number] = fields[..] else { return None };
    number.parse::<u8>().ok()?;
    Some((PageCache(u32::from_str_radix(cache, 16).ok()?), u32::from_str_radix(salt, 16).ok()?))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub index: Index,
    /// Every entry up to this index was in the journal or durable before this record was written.
    pub applied: Index,
    /// The index of the entry that was written to the same pair just before this record, or 0 if
    /// there was none.
    pub previous: Index,
    /// It is empty in an end record.
    pub entry: &'a [u8],
}

impl<'a> Record<'a> {
    fn encode(&self, salt: u32, out: &mut Vec<u8>) {
        let start = self.encode_fields(salt, out);
        out.extend_from_slice(self.entry);

        let (sum, covered) = out[start + 4..].split_at_mut(4);
        sum.copy_from_slice(&crc32fast::hash(covered).to_le_bytes());
    }

    /// Like [`encode`](Self::encode), but leaves it to the caller to add the entry.
    fn encode_header(&self, salt: u32, out: &mut Vec<u8>) {
        let start = self.encode_fields(salt, out);
        let (sum, fields) = out[start + 4..].split_at_mut(4);

        let mut hasher = crc32fast::Hasher::new();
        hasher.update(fields);
        hasher.update(self.entry);
        sum.copy_from_slice(&hasher.finalize().to_le_bytes());
    }

    /// Adds the header without its checksum, and returns its offset.
    fn encode_fields(&self, salt: u32, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        let len = u32::try_from(self.entry.len()).expect("an entry is far shorter than 4 GiB");
        out.extend_from_slice([salt, 0, len].map(u32::to_le_bytes).as_flattened());
        out.extend_from_slice(
            [self.index.0, self.applied.0, self.previous.0].map(u64::to_le_bytes).as_flattened(),
        );
        start
    }

    /// Returns the length that the record at the start of `bytes` states, without verifying it.
    pub(crate) fn stated_len(bytes: &[u8]) -> Option<usize> {
        let len = u32::from_le_bytes(*bytes.get(8..)?.first_chunk()?);
        RECORD_HEADER_LEN.checked_add(len as usize)
    }

    /// Returns the record at the start of `bytes`, if there is a valid one.
    pub(crate) fn decode(salt: u32, bytes: &'a [u8]) -> Option<Self> {
        let (sum, rest) = bytes.strip_prefix(&salt.to_le_bytes())?.split_first_chunk()?;
        let (len, fields) = rest.split_first_chunk()?;
        let (index, fields) = fields.split_first_chunk()?;
        let (applied, fields) = fields.split_first_chunk()?;
        let (previous, fields) = fields.split_first_chunk()?;
        let entry = fields.get(..u32::from_le_bytes(*len) as usize)?;

        let covered = &rest[..rest.len() - fields.len() + entry.len()];
        let [index, applied, previous] =
            [index, applied, previous].map(|field| Index(u64::from_le_bytes(*field)));
        let is_valid = crc32fast::hash(covered) == u32::from_le_bytes(*sum);
        is_valid.then_some(Self { index, applied, previous, entry })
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
    use crate::roles::local::recover as recover_store;
    use crate::{Db, Durability};

    const CACHE: PageCache = PageCache(5);

    fn open_in(disk: &Arc<SimulatedDisk>, cache: PageCache) -> Result<Db> {
        let options = crate::fixture::stepped(disk).durability(Durability::Memory);
        Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| cache)
    }

    fn open(disk: &Arc<SimulatedDisk>) -> Db {
        open_in(disk, CACHE).unwrap()
    }

    /// Leaves a journal with these bytes in a new store. Its name states `CACHE` and the salt 7.
    fn with_journal(bytes: &[u8]) -> Arc<SimulatedDisk> {
        let disk = SimulatedDisk::new(1);
        drop(open(&disk));
        let file = disk.open("/db/unsynced-v3-00000005-00000007-1".as_ref(), OpenMode::Create);
        let file = file.unwrap();
        file.write_at(bytes, 0).and_then(|()| file.sync()).unwrap();
        disk.sync_dir("/db".as_ref()).unwrap();
        disk
    }

    /// Encodes records that each put a key, as `[index, applied, previous]`.
    fn encode_puts(records: &[[u64; 3]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for [index, applied, previous] in records.iter().map(|fields| fields.map(Index)) {
            let mut batch = engine::Batch::new();
            batch.put(engine::KeyspaceId::DEFAULT, &index.0.to_le_bytes(), b"").unwrap();
            Record { index, applied, previous, entry: batch.as_entry() }.encode(7, &mut bytes);
        }
        bytes
    }

    #[test]
    fn a_record_has_a_fixed_encoding() {
        let record =
            Record { index: Index(3), applied: Index(1), previous: Index(2), entry: b"entry" };
        let mut file = Vec::new();
        record.encode(7, &mut file);
        assert_eq!(&file[..4], b"\x07\0\0\0");
        assert_eq!(&file[8..20], b"\x05\0\0\0\x03\0\0\0\0\0\0\0");
        assert_eq!(&file[20..], b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0entry");
        assert_eq!(records(7, &file).collect::<Vec<_>>(), [record]);
        assert!((0..file.len()).all(|len| records(7, &file[..len]).next().is_none()));
        assert!(records(8, &file).next().is_none());
    }

    #[test]
    fn a_bad_sector_may_hide_an_entry_that_has_overtaken_the_last_one() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk);
        let pairs = Default::default();
        let journal =
            Journal { disk: disk.mount(), dir: "/db".into(), cache: CACHE, salt: 7, pairs };
        for index in [12, 10, 11] {
            let engine = db.store().engine().unwrap();
            assert!(journal.record(&engine, Index(index), [&[1; PAGE_LEN][..]]));
        }

        let path = journal.path(0, 0);
        disk.open(&path, OpenMode::Write).unwrap().sync().unwrap();
        disk.sync_dir("/db".as_ref()).unwrap();
        disk.power_cut();
        disk.make_unreadable(&path, 0);

        // The bad sector hides entry 12, so it is harmless only if the WAL has that entry.
        let check = |last| Contents::read(&*disk, &path)?.check_unreadable(Index(last), false);
        assert!(check(11).is_err());
        assert!(check(12).is_ok());
    }

    #[test]
    fn a_missing_record_is_corruption_only_if_the_page_cache_has_survived() {
        // Entry 2 is missing. The record of entry 3 proves that it was written, either by `applied`
        // or by `previous`.
        for third in [[3, 2, 0], [3, 0, 2]] {
            let disk = with_journal(&encode_puts(&[[1, 0, 0], third]));
            for cache in [PageCache(6), PageCache::UNKNOWN] {
                assert_eq!(open_in(&disk.fork(1), cache).unwrap().iter().count(), 1);
            }
            for _ in 0..2 {
                let opened = open_in(&disk, CACHE);
                assert!(matches!(opened, Err(Error::Corruption(_))), "{opened:?}");
            }
        }
    }

    #[test]
    fn a_record_that_has_overtaken_an_unfinished_one_is_not_corruption() {
        let disk = with_journal(&encode_puts(&[[1, 0, 0], [3, 1, 1], [4, 1, 3]]));
        assert_eq!(open(&disk).iter().count(), 1);
    }

    #[test]
    fn the_acknowledged_writes_of_many_threads_survive_the_death_of_the_process() {
        for seed in 1..=30 {
            let disk = SimulatedDisk::new(seed);
            let db = open(&disk);
            disk.fail_at(disk.operations() + 20 * seed, Fault::Kill);

            let write_until_killed = |thread: u8| {
                let keys = (0_u32..).map(|number| [&[thread][..], &number.to_le_bytes()].concat());
                keys.take_while(|key| db.put(key, [7_u8; 5000]).is_ok()).collect::<Vec<_>>()
            };
            let acknowledged = std::thread::scope(|scope| {
                let threads =
                    [0, 1, 2, 3, 4, 5].map(|n| scope.spawn(move || write_until_killed(n)));
                threads.map(|thread| thread.join().unwrap()).concat()
            });
            disk.clear_faults();
            disk.kill();
            drop(db);
            disk.restart();

            let db = open(&disk);
            assert!(acknowledged.iter().all(|key| db.get(key).unwrap().is_some()), "seed {seed}");
        }
    }

    #[test]
    fn entries_are_recovered_from_all_pairs_in_log_order() {
        let disk = SimulatedDisk::new(1);
        let mut options = Db::options();
        options.engine.background = false;
        let recover = || recover_store(disk.mount(), "/db".as_ref(), &options, |_| CACHE).unwrap();
        let (engine, journal) = recover();

        for value in 0..2 * PAIRS {
            let _busy: Vec<_> = journal.pairs[..value % PAIRS].iter().map(lock).collect();
            let mut batch = engine::Batch::new();
            batch.put(engine::KeyspaceId::DEFAULT, b"key", &[value as u8]).unwrap();
            let pending = engine.append_batch(&batch, Durability::Memory, |_| ()).unwrap();
            assert!(journal.record(&engine, pending.index(), [batch.as_entry()]));
            pending.finish().unwrap();
        }
        let names = disk.list("/db".as_ref()).unwrap();
        assert_eq!(names.iter().filter(|name| name.starts_with(PREFIX)).count(), PAIRS);

        disk.kill();
        drop((engine, journal));
        assert_eq!(*open(&disk).get("key").unwrap().unwrap(), [2 * PAIRS as u8 - 1]);
    }

    #[test]
    fn a_write_that_the_journal_refuses_is_visible_only_once_it_is_durable() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk);
        db.put("first", "").unwrap();

        disk.fail_at(disk.operations() + 1, Fault::ShortWrite);
        db.put("refused", "").unwrap();
        db.put("last", "").unwrap();
        disk.kill();
        drop(db);
        assert_eq!(open(&disk).iter().count(), 3);
    }

    /// Regression: a shorter record replaced the failed one, but not the empty record behind it. If
    /// the process then died, that proved an entry which no file had, and the store refused to
    /// open.
    #[test]
    fn a_failed_write_that_has_arrived_does_not_prove_its_entry() {
        // About one failed write in a hundred stores all its bytes.
        for seed in 0..1000 {
            let disk = SimulatedDisk::new(seed);
            let dir = Path::new("/db");
            disk.create_dir_all(dir).unwrap();
            let pairs = Default::default();
            let journal =
                Journal { disk: disk.clone(), dir: dir.into(), cache: CACHE, salt: 7, pairs };

            let mut pair = FilePair::default();
            let mut write = |index: u64, entry: &[u8]| {
                journal.write(0, &mut pair, Index(0), [(Index(index), entry)])
            };
            write(1, b"a").unwrap();
            disk.fail_at(disk.operations() + 1, Fault::Eio);
            write(2, &[7; 40]).unwrap_err();
            write(3, b"c").unwrap();

            let written = Written::read(&*disk, dir, CACHE).unwrap();
            assert_eq!(written.others, BTreeSet::from([0, 1, 3].map(Index)), "seed {seed}");
        }
    }

    #[test]
    fn a_fault_between_the_parts_of_a_large_record_loses_no_acknowledged_write() {
        for (fault, part) in
            [Fault::Kill, Fault::Eio].map(|fault| [1, 2, 3].map(|n| (fault, n))).concat()
        {
            let disk = SimulatedDisk::new(part);
            let mut options = crate::fixture::stepped(&disk).durability(Durability::Memory);
            options.engine.wal.segment_size_min = 4 << 20;
            let db = Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| CACHE).unwrap();
            let value = vec![7; UNCOPIED_LEN_MIN];
            db.put("first", &value).unwrap();

            disk.fail_at(disk.operations() + part, fault);
            let is_acknowledged = db.put("second", &value).is_ok();
            assert_eq!(is_acknowledged, fault == Fault::Eio);
            disk.kill();
            drop(db);
            disk.restart();

            let db = open(&disk);
            assert!(db.get("first").unwrap().is_some_and(|found| *found == *value));
            assert!(db.get("second").unwrap().map_or(!is_acknowledged, |found| *found == *value));
        }
    }

    #[test]
    fn a_write_that_the_process_did_not_finish_is_not_corruption() {
        let bytes = encode_puts(&[[1, 0, 0], [2, 1, 1]]);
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
        let mut options = crate::fixture::stepped(&disk).durability(Durability::Memory);
        // With small segments, the WAL would sync whenever it needs another.
        options.engine.wal.segment_size_min = 32 << 20;
        let db = Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| CACHE).unwrap();
        for key in 0..24 {
            db.put([key], vec![key; 1 << 20]).unwrap();
        }

        let names = disk.list("/db".as_ref()).unwrap();
        for name in names.iter().filter(|name| name.starts_with(PREFIX)) {
            let file = disk.open(&Path::new("/db").join(name), OpenMode::Read).unwrap();
            assert!(file.len().unwrap() < FILE_LEN_MAX + (2 << 20), "{name}");
        }
        disk.kill();
        drop(db);
        assert_eq!(open(&disk).iter().count(), 24);
    }

    #[test]
    fn erasing_the_journal_loses_no_unsynced_write() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk);
        db.put("before", "").unwrap();
        let writer = db.store().writer().unwrap().into_owned();
        let journal = writer.role().local().unwrap().journal();

        journal.erase(writer.engine()).unwrap();
        assert!(paths(&*disk, "/db".as_ref()).unwrap().is_empty());
        db.put("after", "").unwrap();
        disk.kill();
        drop((writer, db));
        assert_eq!(open(&disk).iter().count(), 2);
    }

    #[test]
    fn an_erased_journal_stays_erased_after_a_power_cut() {
        for seed in 0..20 {
            let disk = SimulatedDisk::new(seed);
            let db = open(&disk);
            db.put("secret", "").unwrap();
            // The kernel may make the files durable at any time.
            disk.sync_dir("/db".as_ref()).unwrap();
            let writer = db.store().writer().unwrap().into_owned();
            let journal = writer.role().local().unwrap().journal();

            journal.erase(writer.engine()).unwrap();
            disk.power_cut();
            drop((writer, db));
            assert!(paths(&*disk, "/db".as_ref()).unwrap().is_empty(), "seed {seed}");
        }
    }

    #[test]
    fn the_journal_keeps_working_after_a_failed_erasure() {
        for seed in 0..20 {
            let disk = SimulatedDisk::new(seed);
            let db = open(&disk);
            db.put("before", "").and_then(|()| db.sync()).unwrap();
            let writer = db.store().writer().unwrap().into_owned();
            let journal = writer.role().local().unwrap().journal();

            disk.fail_at(disk.operations() + 1 + seed % 2, Fault::Eio);
            journal.erase(writer.engine()).unwrap_err();
            db.put("after", "").unwrap();
            assert!(writer.engine().durable() < writer.engine().applied(), "seed {seed}");

            disk.kill();
            drop((writer, db));
            assert_eq!(open(&disk).iter().count(), 2, "seed {seed}");
        }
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
        let disk = with_journal(&encode_puts(&[[2, 0, 0]]));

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

            // This write gets index 1 and so closes the gap. If the old journal came back after the
            // power cut, its entry 2 would add a second key.
            let db = open(&disk);
            db.put("new", "").and_then(|()| db.sync()).unwrap();
            disk.power_cut();
            drop(db);
            assert_eq!(open(&disk).iter().count(), 1, "seed {seed}");
        }
    }
}
