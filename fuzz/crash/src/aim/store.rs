//! The crash check of a store: it must open, and must equal a version of the model that includes
//! every durable commit.
//!
//! `ExpectedStore` implements that check. Those of checkpoints, backups and repairs build on it.
//!
//! The *model* is an in-memory copy of the store's contents, with a version for each commit. The
//! runner attaches an `ExpectedStore` to each copy of the disk that it records for aimed crashes.

use std::path::Path;
use std::sync::Arc;

use strandline::testing::TestDisk;
use strandline::{Db, Durability, Error, Holder};
use strandline_disk::SimulatedDisk;
use strandline_engine::{self as engine, EngineOptions, KeyspaceId};

use super::recorder::{Promise, Recorder};
use crate::machine::{STORE, options};
use crate::model::{Model, State};
use crate::outcome::{OrFail, Result};
use crate::planted::Marks;
use crate::program::{DEFAULT, Edit, Filler, Setup, Write};

/// The length of the values that are written. With tiny files, about seven fill a segment.
const VALUE_LEN: usize = 5000;
/// The most writes that follow the recovery from a kill.
const WRITES_AFTER_KILL_MAX: usize = 10;

#[derive(Clone)]
pub(crate) struct ExpectedStore {
    setup: Setup,
    model: Model,
    /// The position up to which commits must survive a kill.
    acknowledged: u64,
    /// The values that no crash may bring back.
    erased: Marks,
    /// The values of the erasure that is running. After a crash, it is repeated.
    erasing: Option<Marks>,
}

impl ExpectedStore {
    /// With `had_power_cut`, the unsynced commits may already be gone, so only the durable ones
    /// must survive a kill.
    pub(crate) fn new(setup: Setup, model: Model, had_power_cut: bool) -> ExpectedStore {
        let acknowledged = if had_power_cut { model.durable() } else { model.current().position };
        ExpectedStore { setup, model, acknowledged, erased: Marks::default(), erasing: None }
    }

    /// Also promises that no file has these values.
    pub(crate) fn without(self, erased: Marks) -> ExpectedStore {
        ExpectedStore { erased, ..self }
    }

    /// Returns the promise for a crash during the call that led from `earlier` to `self`. The
    /// commits of that call are then optional, and those that `earlier` required are still
    /// required.
    pub(crate) fn or_as_old_as(&self, earlier: &ExpectedStore) -> ExpectedStore {
        let acknowledged = self.acknowledged.min(earlier.acknowledged);
        let erased = earlier.erased.clone();
        let erasing = (self.erased != erased).then(|| self.erased.clone());
        ExpectedStore { acknowledged, erased, erasing, ..self.durable_to(earlier.model.durable()) }
    }

    pub(super) fn setup(&self) -> Setup {
        self.setup
    }

    pub(super) fn position(&self) -> u64 {
        self.model.current().position
    }

    /// Returns the promise that only the commits up to `position` must survive.
    pub(super) fn durable_to(&self, position: u64) -> ExpectedStore {
        ExpectedStore::new(self.setup, self.model.durable_to(position), true)
    }

    /// Opens the store and compares it with the model, which continues from the version found.
    pub(super) fn open(&mut self, disk: &Arc<SimulatedDisk>) -> Result<Db> {
        self.open_at(disk, STORE)
    }

    pub(super) fn open_at(&mut self, disk: &Arc<SimulatedDisk>, path: &str) -> Result<Db> {
        let db = TestDisk::new(Arc::clone(disk)).open_with(path, &options(&self.setup))?;

        // `true` allows the store to lack commits that the model does not know to be durable.
        let commits = db.index_of(db.position()).expect("a store knows its own position");
        self.model.recover(commits, &State::of(&db, self.setup.has_types)?, true)?;
        Ok(db)
    }

    pub(super) fn check_at(&self, disk: &Arc<SimulatedDisk>, path: &str) -> Result {
        let _db = self.clone().open_at(disk, path)?;
        // After a kill, dropping the store does no I/O, which saves the time of a clean close.
        disk.kill();
        Ok(())
    }

    /// Makes one durable commit.
    pub(super) fn write(&mut self, db: &engine::Engine) -> Result {
        let (key, value) = self.next_pair();
        db.put(KeyspaceId::DEFAULT, &key, &value).or_fail("write").map(drop)
    }

    /// Adds a durable commit to the model, and returns the pair that the caller must write.
    fn next_pair(&mut self) -> (Vec<u8>, Vec<u8>) {
        let key = format!("later {}", self.position()).into_bytes();
        let value = Filler { len: VALUE_LEN, seed: self.position() };
        let write = Write { keyspace: DEFAULT, edit: Edit::Put(key.clone(), value) };

        self.model.acknowledge(self.model.state().after(&[write]));
        self.model.sync();
        (key, value.bytes())
    }
}

impl Promise for ExpectedStore {
    fn check(&self, disk: &Arc<SimulatedDisk>) -> Result {
        self.erased.check_absent(disk)?;
        let Some(erasing) = &self.erasing else { return self.check_at(disk, STORE) };

        let mut store = self.clone();
        let db = store.open(disk)?;
        match db.erase_deleted() {
            Err(Error::NotErased(Holder::ChangeFeed { .. })) if self.setup.retained_commits > 0 => {
            }
            outcome => {
                outcome.or_fail("repeat the erasure")?;
                erasing.except(store.model.state()).check_absent(disk)?;
            }
        }
        disk.kill();
        Ok(())
    }

    fn resume(&self, disk: &Arc<SimulatedDisk>, recorder: &mut Recorder) -> Result {
        let mut store = self.clone();
        let newest = disk.unsynced_operations().pop();
        // Unlike a power cut, a kill must not lose any acknowledged commit, even an unsynced one.
        store.model.sync_to(self.acknowledged);
        let db = store.open(disk)?;
        recorder.end_call(self.clone(), store.clone());

        for _ in 0..WRITES_AFTER_KILL_MAX {
            let before = store.position();
            let (key, value) = store.next_pair();
            let mut batch = db.batch();
            batch.put(&db, key, value)?;
            batch.set_durability(Durability::Disk);
            batch.commit()?;
            recorder.end_call(store.durable_to(before), store.clone());

            // Keep writing while the last operation of the killed process is unsynced. The store
            // may start to use the file that it changed only after some more writes.
            if newest.is_none_or(|newest| !disk.unsynced_operations().contains(&newest)) {
                break;
            }
        }

        disk.kill();
        Ok(())
    }
}

/// Opens a closed store without the library, as the server and the command line do.
pub(super) fn open_engine(disk: &SimulatedDisk) -> Result<engine::Engine> {
    engine::Engine::open_on_disk(disk.mount(), Path::new(STORE), engine_options()).or_fail("open")
}

/// Returns options with small segments, and without threads or random ids.
pub(super) fn engine_options() -> EngineOptions {
    let mut options = EngineOptions { background: false, ..EngineOptions::default() };
    options.wal.new_log_id = 1;
    options.wal.segment_size = 64 << 10;
    options.wal.preallocated_segments = 1;
    options.wal.group_size_max = 8 << 10;
    options
}
