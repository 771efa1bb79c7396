//! Receives the primary's checkpoint and replaces this node's store with it.
//!
//! The files are received with the same staging code as a cluster's snapshots. The node serves its
//! old state until they are complete and verified. It then records the checkpoint in the [state
//! file](super::state_file) and reopens. On opening it deletes the old log and state, installs the
//! checkpoint, and only then clears the record, so a crash repeats the installation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::{
    Checkpoint, CheckpointInstall, Engine, Error, Index, InstallProgress, Result, log_dir,
    state_dir,
};
use strandline_node::platform::thread;
use strandline_replication::{FileOffer, Staging, Wrote};

use super::state_file::{Content, StateFile};
use super::timeline::TimelineHistory;

/// The staging directory, beside the log and state directories.
pub const INCOMING_DIR: &str = "copy.incoming";

/// A checkpoint that is being received.
#[derive(Debug)]
pub struct Incoming {
    staging: Staging,
    dir: PathBuf,
    /// The last entry that the checkpoint contains.
    index: Index,
    /// The timelines up to that entry.
    history: TimelineHistory,
    /// The total size of the files in bytes.
    pub len: u64,
    /// The bytes received so far.
    pub received: u64,
}

/// Lists the files that a primary sends for a checkpoint. If nothing has been flushed, there are
/// none, because everything is still in the log.
pub(crate) fn offers(checkpoint: &Checkpoint) -> Vec<FileOffer> {
    let files = checkpoint.files().into_iter().filter(|_| checkpoint.index() > Index(0));
    files.map(|one| FileOffer { name: one.name, len: one.len, checksum: one.checksum }).collect()
}

/// Returns whether `name` is valid at this position of a checkpoint. This keeps the primary from
/// writing outside the staging directory.
fn is_valid_name(place: usize, name: &str) -> bool {
    let is_of_table = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    match place {
        0 => name == "manifest",
        _ => name
            .strip_suffix(".table")
            .is_some_and(|stem| (1..=64).contains(&stem.len()) && stem.bytes().all(is_of_table)),
    }
}

fn malformed(reason: impl Into<String>) -> Error {
    Error::Malformed { what: "checkpoint", offset: 0, reason: reason.into() }
}

/// Creates a directory if needed, and removes all its files.
fn clear(disk: &dyn Disk, dir: &Path) -> Result<()> {
    disk.create_dir_all(dir)?;
    for name in disk.list(dir)? {
        disk.remove(&dir.join(name))?;
    }
    Ok(disk.sync_dir(dir)?)
}

impl Incoming {
    /// Prepares the staging directory and allocates all files, so that a lack of space is found
    /// before the transfer.
    ///
    /// # Errors
    ///
    /// If the files are not those of a checkpoint, or the disk fails.
    pub fn begin(
        disk: Arc<dyn Disk>,
        group_dir: &Path,
        index: Index,
        history: TimelineHistory,
        files: Vec<FileOffer>,
    ) -> Result<Self> {
        if files.iter().enumerate().any(|(place, file)| !is_valid_name(place, &file.name)) {
            return Err(malformed("it has a file with an invalid name"));
        }
        if files.is_empty() != (index == Index(0)) || history.until(index) != history {
            return Err(malformed("its index does not agree with its files or history"));
        }
        let dir = group_dir.join(INCOMING_DIR);
        clear(&*disk, &dir)?;
        let len = files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.len));
        let mut staging = Staging::begin(disk, &dir, files, &BTreeMap::new())?;
        staging.reserve()?;
        Ok(Self { staging, dir, index, history, len, received: 0 })
    }

    /// Writes the next part. Files arrive one after another, each from its start.
    ///
    /// # Errors
    ///
    /// If the part is out of order, it completes a file with a wrong checksum, or the disk fails.
    pub fn write(&mut self, place: usize, offset: u64, bytes: &[u8]) -> Result<()> {
        let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let follows = |(total, here)| here == offset && (1..=total - here).contains(&len);
        let is_next_file = self.staging.incomplete_from(place) == Some(place)
            && place
                .checked_sub(1)
                .is_none_or(|last| self.staging.incomplete_from(last) == Some(place));
        if !is_next_file || !self.staging.extent(place).is_some_and(follows) {
            return Err(malformed("a part is out of order"));
        }
        if let Some(pause) = self.staging.pause() {
            thread::sleep(pause);
        }
        if self.staging.write(place, bytes)? == Wrote::Mismatch {
            return Err(malformed("a file has the wrong checksum"));
        }
        self.received += len;
        Ok(())
    }

    /// Makes the files durable and verifies them table by table, stopping if `is_wanted` returns
    /// false.
    ///
    /// # Errors
    ///
    /// If a file is missing or corrupt, or the disk fails.
    pub fn finish(
        self,
        db: &Engine,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(Index, TimelineHistory)> {
        if !self.staging.is_complete() {
            return Err(malformed("it is incomplete"));
        }
        self.staging.seal()?;
        if self.index > Index(0) {
            // Dropping the prepared installation removes the links that it has made.
            if prepare_install(db, &self.dir, is_wanted)?.index() != self.index {
                return Err(malformed("its manifest has a different index"));
            }
        }
        Ok((self.index, self.history))
    }
}

/// Verifies every file in `dir` and links it into the store.
fn prepare_install(
    db: &Engine,
    dir: &Path,
    is_wanted: impl Fn() -> bool,
) -> Result<CheckpointInstall> {
    let mut install = db.begin_install(dir)?;
    let mut checked = BTreeSet::new();
    loop {
        if !is_wanted() {
            return Err(Error::Closed);
        }
        match db.continue_install(&mut install, &mut checked)? {
            InstallProgress::Part => {}
            InstallProgress::All => return Ok(install),
            InstallProgress::Corrupt { error, .. } => return Err(error),
        }
    }
}

/// Removes the files of an abandoned full sync, which can be as large as the whole state.
pub fn discard(disk: &dyn Disk, group_dir: &Path) {
    let dir = group_dir.join(INCOMING_DIR);
    // The directory usually does not exist. Files that remain are removed at the next start or full
    // sync.
    for name in disk.list(&dir).unwrap_or_default() {
        let _ = disk.remove(&dir.join(name));
    }
}

/// Deletes the log and state if a staged checkpoint is to replace them. Call this before opening
/// the store.
///
/// # Errors
///
/// If another process has the store open, or the disk fails.
pub fn remove_replaced_store(file: &StateFile, dir: &Path) -> Result<()> {
    if file.get().copy.is_none() {
        return Ok(());
    }
    let disk = file.disk();
    let _lock = strandline_wal::remove(&**disk, &log_dir(dir))?;
    clear(&**disk, &state_dir(dir))
}

/// Installs the staged checkpoint, if there is one, into the empty store that was just opened.
///
/// # Errors
///
/// If the checkpoint is corrupt or the disk fails. The next start tries again.
pub fn install_staged(file: &mut StateFile, db: &Engine) -> Result<()> {
    let Some(index) = file.get().copy else {
        discard(&**file.disk(), file.dir());
        return Ok(());
    };
    let incoming = file.dir().join(INCOMING_DIR);
    if index > Index(0) {
        db.install(&prepare_install(db, &incoming, || true)?)?;
    }
    assert_eq!(db.applied(), index, "the checkpoint's index was verified");
    let content = Content { copy: None, ..file.get().clone() };
    file.save(content)?;
    tracing::info!(%index, "installed the primary's checkpoint");
    let disk = file.disk().clone();
    clear(&*disk, &incoming)
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::{Fault, Survival};
    use strandline_engine::{Durability, KeyspaceId, group_dir};

    use super::*;
    use crate::fixture::{self, dir};
    use crate::replicaof::store::timeline::Timeline;

    /// Opens a store in the same steps as the server.
    fn open(disk: &Arc<SimulatedDisk>) -> Result<(Engine, StateFile)> {
        let mut file = fixture::state_file(disk.clone())?;
        remove_replaced_store(&file, dir())?;
        let db = fixture::engine(disk.clone())?;
        install_staged(&mut file, &db)?;
        Ok((db, file))
    }

    fn put(db: &Engine, name: &str, count: usize) {
        for number in 0..count {
            let key = format!("{name} {number}");
            let batch = fixture::put(KeyspaceId::DEFAULT, key.as_bytes(), &[b'v'; 100]);
            db.write(&batch, Durability::Disk).unwrap();
        }
    }

    fn history() -> TimelineHistory {
        TimelineHistory::from_list(vec![Timeline { id: 9, first: Index(1) }]).unwrap()
    }

    /// Begins a checkpoint whose files have these names and sizes, and the checksum of `12345`.
    fn begin(disk: &Arc<SimulatedDisk>, index: u64, files: &[(&str, u64)]) -> Result<Incoming> {
        let checksum = crc32fast::hash(b"12345");
        let files = files.iter().map(|&(name, len)| FileOffer { name: name.into(), len, checksum });
        Incoming::begin(disk.clone(), &group_dir(dir()), Index(index), history(), files.collect())
    }

    /// Returns the disk of a replica that has staged a checkpoint shorter than its own log.
    fn staged(source: &Engine) -> Result<Arc<SimulatedDisk>> {
        let disk = SimulatedDisk::new(2);
        let (db, mut file) = open(&disk)?;
        put(&db, "own", 90);
        db.flush()?;
        put(&db, "own, in the log", 9);
        let checkpoint = source.checkpoint();
        let files = offers(&checkpoint);
        let mut incoming = Incoming::begin(
            disk.clone(),
            &group_dir(dir()),
            checkpoint.index(),
            history(),
            files.clone(),
        )?;
        for (place, file) in files.iter().enumerate() {
            for offset in (0..file.len).step_by(1000) {
                let len = usize::try_from((file.len - offset).min(1000)).unwrap();
                incoming.write(place, offset, &checkpoint.read(place, offset, len)?.unwrap())?;
            }
        }

        let (index, history) = incoming.finish(&db, || true)?;
        let content = Content { copy: Some(index), history, ..file.get().clone() };
        file.save(content)?;
        db.close()?;
        Ok(disk)
    }

    fn source() -> Engine {
        let db = fixture::engine(SimulatedDisk::new(1)).unwrap();
        put(&db, "first", 30);
        db.flush().unwrap();
        put(&db, "second", 30);
        db.flush().unwrap();
        db
    }

    #[test]
    fn a_staged_checkpoint_replaces_the_store_despite_any_fault() {
        let source = source();
        let wanted = source.digest().unwrap();
        let operations = {
            let disk = staged(&source).unwrap();
            let before = disk.operations();
            open(&disk).unwrap();
            before..disk.operations()
        };
        assert!(operations.end > operations.start + 20);
        for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
            for at in operations.clone() {
                let disk = staged(&source).unwrap();
                disk.set_survival(Survival::of(500));
                disk.fail_at(at, fault);
                drop(open(&disk));
                disk.clear_faults();
                if disk.restart().is_none() {
                    disk.power_cut();
                }
                let (db, file) = open(&disk).unwrap();
                assert_eq!(db.digest().unwrap(), wanted, "{fault:?} at {at}");
                assert_eq!((db.applied(), file.get().copy), (Index(60), None));
                let left = disk.list(&group_dir(dir()).join(INCOMING_DIR)).unwrap();
                assert!(left.is_empty(), "{fault:?} at {at} leaves {left:?}");
                assert_eq!(file.get().history, history());
                put(&db, "after", 1);
                assert_eq!(db.applied(), Index(61));
                drop((db, file));
                disk.power_cut();
                assert_eq!(open(&disk).unwrap().0.applied(), Index(61));
            }
        }
    }

    #[test]
    fn an_empty_checkpoint_empties_the_store() {
        let disk = SimulatedDisk::new(3);
        let (db, mut file) = open(&disk).unwrap();
        put(&db, "own", 5);
        let content = Content { copy: Some(Index(0)), ..file.get().clone() };
        file.save(content).unwrap();
        db.close().unwrap();
        drop((db, file));
        let (db, _) = open(&disk).unwrap();
        assert_eq!((db.applied(), db.log().last().0), (Index(0), 0));
        assert!(db.get(KeyspaceId::DEFAULT, b"own 1").unwrap().is_none());
    }

    /// Checkpoints that could not fit used to fill the disk over and over.
    #[test]
    fn a_checkpoint_that_cannot_fit_is_refused_before_the_transfer() {
        let disk = SimulatedDisk::new(5);
        disk.set_capacity(Some(1 << 20));
        let files = [("manifest", 5), ("0000000000000001.table", 2 << 20)];
        assert!(begin(&disk, 5, &files).unwrap_err().is_full());
    }

    #[test]
    fn invalid_checkpoints_are_refused() {
        let disk = SimulatedDisk::new(4);
        let (db, _) = open(&disk).unwrap();
        let begin = |index, files: &[(&str, u64)]| begin(&disk, index, files);
        let table = "0000000000000001.table";
        for (index, files) in [
            (5, &[][..]),
            (0, &[("manifest", 5)]),
            (5, &[("../../etc", 5)]),
            (5, &[("manifest", 5), ("../../etc/x.table", 5)]),
        ] {
            assert!(begin(index, files).is_err(), "{index} {files:?}");
        }
        let mut incoming = begin(5, &[("manifest", 5), (table, 4)]).unwrap();
        for (place, offset, bytes) in [(1, 0, &b"x"[..]), (0, 1, b"x"), (0, 0, b"123456")] {
            assert!(incoming.write(place, offset, bytes).is_err(), "{place} {offset}");
        }
        incoming.write(0, 0, b"12345").unwrap();
        assert!(incoming.write(0, 5, b"6").is_err());
        incoming.write(1, 0, b"12").unwrap();
        assert!(incoming.finish(&db, || true).is_err(), "it is incomplete");
        let mut incoming = begin(5, &[("manifest", 5)]).unwrap();
        incoming.write(0, 0, b"12345").unwrap();
        assert!(incoming.finish(&db, || true).is_err(), "it is not a manifest");
        let mut incoming = begin(5, &[("manifest", 5)]).unwrap();
        assert!(incoming.write(0, 0, b"12346").is_err(), "the checksum is wrong");
    }
}
