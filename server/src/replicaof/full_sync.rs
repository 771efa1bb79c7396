//! Taking over a whole state: received beside the old one, checked, and put in its place when the node
//! opens again.
//!
//! The old state is served until the new one is complete and every checksum in it is right. Then the
//! [standing file](super::state_file) says so, and the node opens anew: it drops log and state, takes
//! over the copy, and only then says that it has. A crash on the way begins that again from the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_engine::{
    CheckpointInstall, Db, Error, Index, InstallProgress, Result, log_dir, state_dir,
};
use strandline_replication::{FileOffer, Staging, Wrote};
use strandline_wal::disk::Disk;

use super::state_file::{Content, StateFile};
use super::timeline::TimelineHistory;

/// The directory, beside log and state.
pub const INCOMING_DIR: &str = "copy.incoming";
/// What a file system has at its root, where any of the directories may be.
const LOST_AND_FOUND: &str = "lost+found";

/// A copy that is being received.
#[derive(Debug)]
pub struct Incoming {
    staging: Staging,
    dir: PathBuf,
    /// As of this entry.
    pub index: Index,
    /// Up to that entry.
    pub history: TimelineHistory,
    len: u64,
    /// Bytes that have come.
    pub received: u64,
}

/// Whether a primary may have a file of this name written here.
fn is_ours(place: usize, name: &str) -> bool {
    let is_of_table = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    match place {
        0 => name == "manifest",
        _ => name
            .strip_suffix(".table")
            .is_some_and(|stem| (1..=64).contains(&stem.len()) && stem.bytes().all(is_of_table)),
    }
}

fn malformed(reason: impl Into<String>) -> Error {
    Error::Malformed { what: "copy", offset: 0, reason: reason.into() }
}

/// Removes all files of a directory.
fn clear(disk: &dyn Disk, dir: &Path) -> Result<()> {
    disk.create_dir_all(dir)?;
    for name in disk.list(dir)? {
        if name != LOST_AND_FOUND {
            disk.remove(&dir.join(name))?;
        }
    }
    Ok(disk.sync_dir(dir)?)
}

impl Incoming {
    /// Prepares the directory below a group's, and takes the room for all of the files: better it is missing now than when
    /// most of them have come.
    ///
    /// # Errors
    ///
    /// If the files are none of a copy, or what the disk refuses.
    pub fn begin(
        disk: Arc<dyn Disk>,
        group_dir: &Path,
        index: Index,
        history: TimelineHistory,
        files: Vec<FileOffer>,
    ) -> Result<Self> {
        if files.iter().enumerate().any(|(place, file)| !is_ours(place, &file.name)) {
            return Err(malformed("a file that is not one of a copy"));
        }
        if files.is_empty() != (index == Index(0)) || history.until(index) != history {
            return Err(malformed("it does not say as of when it is"));
        }
        let dir = group_dir.join(INCOMING_DIR);
        clear(&*disk, &dir)?;
        let len = files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.len));
        let mut staging = Staging::begin(disk, &dir, files, &BTreeMap::new())?;
        staging.reserve()?;
        Ok(Self { staging, dir, index, history, len, received: 0 })
    }

    /// Its length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether it has no bytes: the primary has none.
    pub fn is_empty(&self) -> bool {
        self.index == Index(0)
    }

    /// Writes the next part: files come one after the other, each from its beginning.
    ///
    /// # Errors
    ///
    /// If it is not the next part, or what the disk refuses.
    pub fn write(&mut self, place: usize, offset: u64, bytes: &[u8]) -> Result<()> {
        let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let follows = |(total, here)| here == offset && (1..=total - here).contains(&len);
        let is_next_file = self.staging.incomplete_from(place) == Some(place)
            && place
                .checked_sub(1)
                .is_none_or(|last| self.staging.incomplete_from(last) == Some(place));
        if !is_next_file || !self.staging.extent(place).is_some_and(follows) {
            return Err(malformed("a part is out of assignment"));
        }
        if self.staging.write(place, bytes)? == Wrote::Mismatch {
            return Err(malformed("a file has the wrong checksum"));
        }
        self.received += len;
        Ok(())
    }

    /// All has come: makes it durable and checks it, table by table, as long as it `is_wanted`.
    ///
    /// # Errors
    ///
    /// If something is missing or corrupt, or what the disk refuses.
    pub fn finish(self, db: &Db, is_wanted: impl Fn() -> bool) -> Result<(Index, TimelineHistory)> {
        if !self.staging.is_complete() {
            return Err(malformed("it is incomplete"));
        }
        self.staging.seal()?;
        if !self.is_empty() {
            // The names that this gives go again at once.
            if adopt(db, &self.dir, is_wanted)?.index() != self.index {
                return Err(malformed("it is not as of when it says"));
            }
        }
        Ok((self.index, self.history))
    }
}

/// Checks every file of the copy in `dir` and gives it a name in the store.
fn adopt(db: &Db, dir: &Path, is_wanted: impl Fn() -> bool) -> Result<CheckpointInstall> {
    let mut adoption = db.begin_install(dir)?;
    let mut checked = BTreeSet::new();
    loop {
        if !is_wanted() {
            return Err(Error::Closed);
        }
        match db.continue_install(&mut adoption, &mut checked)? {
            InstallProgress::Part => {}
            InstallProgress::All => return Ok(adoption),
            InstallProgress::Corrupt { error, .. } => return Err(error),
        }
    }
}

/// Removes what has come of a copy that is not taken over: it may be as large as the whole state.
pub fn discard(disk: &dyn Disk, group_dir: &Path) {
    let dir = group_dir.join(INCOMING_DIR);
    // Mostly there is none. What cannot be removed now goes when the node is opened, or before the next copy.
    for name in disk.list(&dir).unwrap_or_default() {
        let _ = disk.remove(&dir.join(name));
    }
}

/// Before a store is opened: if a copy is to take its place, drops its log and
/// its state.
///
/// # Errors
///
/// If another process has the store open, or what the disk refuses.
pub fn remove_replaced_store(file: &StateFile, dir: &Path) -> Result<()> {
    if file.get().copy.is_none() {
        return Ok(());
    }
    let disk = file.disk();
    let _lock = strandline_wal::remove(&**disk, &log_dir(dir))?;
    clear(&**disk, &state_dir(dir))
}

/// After an empty store was opened: takes over the copy that is to take its place, if there is one.
///
/// # Errors
///
/// If it is corrupt, or what the disk refuses: opening again begins anew.
pub fn install_staged(file: &mut StateFile, db: &Db) -> Result<()> {
    let Some(index) = file.get().copy else {
        discard(&**file.disk(), file.dir());
        return Ok(());
    };
    let incoming = file.dir().join(INCOMING_DIR);
    if index > Index(0) {
        db.install(&adopt(db, &incoming, || true)?)?;
    }
    assert_eq!(db.applied(), index, "the copy is as of when it says");
    let content = Content { copy: None, ..file.get().clone() };
    file.save(content)?;
    tracing::info!(%index, "a whole state was taken over from the primary");
    let disk = file.disk().clone();
    clear(&*disk, &incoming)
}

#[cfg(test)]
mod tests {
    use strandline_engine::{
        Batch, Changes, DbOptions, Durability, Entry, KeyspaceId, StateMachine, group_dir,
    };
    use strandline_wal::disk::SimulatedDisk;
    use strandline_wal::disk::simulated::{Fault, Survival};

    use super::*;
    use crate::replicaof::timeline::Timeline;

    const DIR: &str = "/node";

    /// Batches are the engine's own.
    struct NoCommands;

    impl StateMachine for NoCommands {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
            panic!("there are only batches")
        }
    }

    fn open_db(disk: &Arc<SimulatedDisk>) -> Result<Db> {
        let mut options = DbOptions { background: false, ..DbOptions::default() };
        options.wal.segment_size = 256 << 10;
        options.wal.group_size_max = 16 << 10;
        Db::open_with(disk.clone(), Path::new(DIR), options, Box::new(NoCommands))
    }

    /// As a store is opened.
    fn open(disk: &Arc<SimulatedDisk>) -> Result<(Db, StateFile)> {
        let mut file = StateFile::open(disk.clone(), Path::new(DIR), 7)?;
        remove_replaced_store(&file, Path::new(DIR))?;
        let db = open_db(disk)?;
        install_staged(&mut file, &db)?;
        Ok((db, file))
    }

    fn put(db: &Db, name: &str, count: usize) {
        for number in 0..count {
            let mut batch = Batch::new();
            let key = format!("{name} {number}");
            batch.put(KeyspaceId::DEFAULT, key.as_bytes(), &[b'v'; 100]).unwrap();
            db.write(&batch, Durability::Disk).unwrap();
        }
    }

    fn history() -> TimelineHistory {
        TimelineHistory::from_list(vec![Timeline { id: 9, first: Index(1) }]).unwrap()
    }

    /// A backup with a state of its own, longer than what it is sent: received, checked and staged.
    fn staged(source: &Db) -> Result<Arc<SimulatedDisk>> {
        let disk = SimulatedDisk::new(2);
        let (db, mut file) = open(&disk)?;
        put(&db, "own", 90);
        db.flush()?;
        put(&db, "own, in the log", 9);
        let checkpoint = source.checkpoint();
        let files = checkpoint.files();
        let named = files.iter().map(|file| FileOffer {
            name: file.name.clone(),
            len: file.len,
            checksum: file.checksum,
        });
        let group = group_dir(Path::new(DIR));
        let index = checkpoint.index();
        let mut incoming =
            Incoming::begin(disk.clone(), &group, index, history(), named.collect())?;
        for (place, file) in files.iter().enumerate() {
            let mut offset = 0;
            while offset < file.len {
                let len = usize::try_from((file.len - offset).min(1000)).unwrap();
                incoming.write(
                    place,
                    offset,
                    checkpoint.read(place, offset, len).unwrap().unwrap(),
                )?;
                offset += 1000;
            }
        }
        let (index, history) = incoming.finish(&db, || true)?;
        let content = Content { copy: Some(index), history, ..file.get().clone() };
        file.save(content)?;
        db.close()?;
        Ok(disk)
    }

    fn source() -> Db {
        let db = open_db(&SimulatedDisk::new(1)).unwrap();
        put(&db, "first", 30);
        db.flush().unwrap();
        put(&db, "second", 30);
        db.flush().unwrap();
        db
    }

    #[test]
    fn whatever_happens_the_copy_takes_the_place_of_all_there_was() {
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
                let left = disk.list(&group_dir(Path::new(DIR)).join(INCOMING_DIR)).unwrap();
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
    fn an_empty_copy_leaves_nothing() {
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

    /// A disk was filled, cleared and filled again by copies that could not fit.
    #[test]
    fn a_copy_without_room_is_refused_before_it_comes() {
        let disk = SimulatedDisk::new(5);
        disk.set_capacity(Some(1 << 20));
        let files = [("manifest", 5), ("0000000000000001.table", 2 << 20)];
        let files = files.map(|(name, len)| FileOffer { name: name.into(), len, checksum: 0 });
        let group = group_dir(Path::new(DIR));
        let begun = Incoming::begin(disk.clone(), &group, Index(5), history(), files.to_vec());
        assert!(begun.unwrap_err().is_full());
    }

    #[test]
    fn what_is_no_copy_is_refused() {
        let disk = SimulatedDisk::new(4);
        let (db, _) = open(&disk).unwrap();
        let begin = |index, files: &[(&str, u64)]| {
            let files = files.iter().map(|(name, len)| FileOffer {
                name: (*name).into(),
                len: *len,
                checksum: crc32fast::hash(b"12345"),
            });
            let group = group_dir(Path::new(DIR));
            Incoming::begin(disk.clone(), &group, Index(index), history(), files.collect())
        };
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
        assert!(incoming.finish(&db, || true).is_err(), "it is not whole");
        let mut incoming = begin(5, &[("manifest", 5)]).unwrap();
        incoming.write(0, 0, b"12345").unwrap();
        assert!(incoming.finish(&db, || true).is_err(), "it is not a manifest");
        let mut incoming = begin(5, &[("manifest", 5)]).unwrap();
        assert!(incoming.write(0, 0, b"12346").is_err(), "the checksum is wrong");
    }
}
