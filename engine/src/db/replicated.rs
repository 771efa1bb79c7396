//! Methods for replicas. A replica appends to the WAL itself, reports the commit index, and decides
//! when the WAL is trimmed. See [`Commit::External`](crate::Commit).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use strandline_wal::{Lsn, Wal};

use crate::db::Inner;
use crate::db::background::HELP_FROM;
use crate::manifest::edit::{Edit, Flushed};
use crate::{Checkpoint, CheckpointInstall, Db, Index, InstallProgress, Result};

impl Db {
    /// Marks all entries up to `index` as committed and applies those that are durable.
    ///
    /// Returns the applied index. It lags behind `index` while flushes cannot keep up, and the
    /// caller should then call again later.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`](crate::Error::Stopped) if an entry cannot be applied.
    /// [`Error::ReadOnly`](crate::Error::ReadOnly) or [`Error::Stalled`](crate::Error::Stalled) if
    /// tables cannot be written for a reason other than a full disk.
    pub fn commit(&self, index: Index) -> Result<Index> {
        // A stalled engine seals nothing, so nothing else would wake the background jobs after a
        // failure.
        if self.inner.committer.apply_until(index)? || self.stalled() {
            self.inner.background.wake();
            self.inner.background.check()?;
        }
        Ok(self.applied())
    }

    /// Stops applying entries until the next call of [`commit`](Db::commit). A replica calls this
    /// when it restarts its protocol and may know a lower commit index than before.
    pub fn forget_committed(&self) {
        self.inner.committer.forget_limit();
    }

    /// Removes the WAL entries after `last`.
    ///
    /// # Errors
    ///
    /// The same as [`Wal::truncate`].
    ///
    /// # Panics
    ///
    /// If `last` is below the applied index, because committed entries must never be removed.
    pub fn truncate(&self, last: Index) -> Result<()> {
        assert!(last >= self.applied(), "committed entries are never truncated");
        let truncated = self.inner.wal.truncate(Lsn(last.0));
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(truncated?)
    }

    /// Discards the whole WAL, so that the next entry gets index `first`. See [`Wal::reset`].
    ///
    /// # Errors
    ///
    /// The same as [`Wal::reset`] and [`confirm`](Db::confirm).
    ///
    /// # Panics
    ///
    /// If there would be a gap between the flushed index and `first`.
    pub fn reset_log(&self, first: Index) -> Result<()> {
        assert!(first.0 <= self.flushed().0 + 1, "discarded entries must be flushed");
        self.confirm()?;
        let reset = self.inner.wal.reset(Lsn(first.0));
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(reset?)
    }

    /// Makes the manifest durable, so that a power cut cannot bring back an earlier state. This is
    /// needed if the disk was full when the store was opened.
    ///
    /// # Errors
    ///
    /// If the disk fails or is [still full](crate::Error::is_full).
    pub fn confirm(&self) -> Result<()> {
        self.inner.engine.confirm()
    }

    /// Trims the WAL up to `index`, but not beyond the flushed index or a [hold](Db::hold_log).
    pub fn trim(&self, index: Index) {
        let Inner { wal, engine, background, .. } = &*self.inner;
        wal.trim(Lsn(background.holds.limit(index.min(engine.trimmable()), wal).0));
    }

    /// Starts a flush of all memtables in the background.
    pub fn request_flush(&self) {
        // Sealing fails after an entry could not be applied. The state is then about to be
        // replaced.
        if self.inner.committer.seal().is_ok() {
            self.inner.background.wake();
        }
    }

    /// Tries to free space when the WAL is full. Flushes the memtables so that the WAL can be
    /// trimmed, and retries background work that failed or was postponed.
    pub fn request_room(&self) {
        let Inner { engine, committer, background, .. } = &*self.inner;
        // A crash may have lost an earlier trim, and no further flush would repeat it.
        background.trim();
        // Do not seal while a flush is pending, or every call would add a memtable.
        if engine.state().sealed.is_empty() {
            let _ = committer.seal();
        }
        background.wake();
    }

    /// Returns the state machine's state as of [`flushed`](Db::flushed).
    pub fn machine_state(&self) -> Vec<u8> {
        self.inner.engine.machine_state()
    }

    /// Durably replaces the saved [`machine_state`](Db::machine_state), and closes the store. This
    /// hands the data over to another state machine, which must open the store next.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store then has either the old state or the new one.
    ///
    /// # Panics
    ///
    /// If an applied entry is not flushed.
    pub fn close_with_machine_state(&self, machine_state: Vec<u8>) -> Result<()> {
        let index = self.flushed();
        assert_eq!(index, self.applied(), "the state is flushed");
        let edit = Edit { flushed: Some(Flushed { index, machine_state }), ..Edit::default() };
        self.confirm()?;
        self.inner.engine.install(edit, &[], |_| ())?;
        self.close()
    }

    /// Returns a checkpoint of the flushed state. Its files are not removed while it exists.
    pub fn checkpoint(&self) -> Checkpoint {
        self.inner.engine.checkpoint()
    }

    /// Starts installing a checkpoint whose files are complete and synced in `staging`.
    ///
    /// # Errors
    ///
    /// If the checkpoint's manifest is corrupt or has a newer format.
    pub fn begin_install(&self, staging: &Path) -> Result<CheckpointInstall> {
        self.inner.engine.begin_install(staging)
    }

    /// Links more of the checkpoint's tables into the store and verifies at most one of them.
    /// `checked` holds the names of the tables that this process has already verified.
    ///
    /// # Errors
    ///
    /// If the disk fails. The installation must then be abandoned.
    pub fn continue_install(
        &self,
        install: &mut CheckpointInstall,
        checked: &mut BTreeSet<String>,
    ) -> Result<InstallProgress> {
        self.inner.engine.continue_install(install, checked)
    }

    /// Returns the path of each table, keyed by the name that it has in checkpoints.
    pub fn files(&self) -> BTreeMap<String, PathBuf> {
        self.inner.engine.files()
    }

    /// Replaces the state, including the state machine's, with the checkpoint and resets the WAL to
    /// start after it. After a crash, the store opens with either the old state or the new one.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store must then be reopened.
    pub fn install(&self, install: &CheckpointInstall) -> Result<()> {
        self.inner.committer.install(install)?;
        self.inner.background.wake();
        self.reset_log(Index(install.index().0 + 1))
    }

    /// Like [`install`](Db::install), but keeps the WAL, which must agree with the checkpoint.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store must then be reopened.
    pub fn install_under_log(&self, install: &CheckpointInstall) -> Result<()> {
        self.inner.committer.install(install)?;
        self.inner.background.wake();
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(())
    }

    /// Returns the first known corruption of the state. Reads of the affected data fail until a
    /// checkpoint is installed.
    pub fn corruption(&self) -> Option<strandline_wal::Error> {
        self.inner.engine.corruption()
    }

    /// Advances the [scrub](Db::scrub) of the tables alone, for a replica that suspects them.
    /// Verifies about `len` more bytes and returns whether the last table has been reached.
    /// [`corruption`](Db::corruption) reports the findings.
    pub fn scrub_tables(&self, len: u64) -> bool {
        self.inner.engine.scrub(len)
    }

    /// Returns the corruption that caused the state to be rebuilt from the WAL on opening, if any.
    pub fn rebuilt(&self) -> Option<&strandline_wal::Error> {
        self.inner.engine.rebuilt()
    }

    /// Stops the store because of an unrecoverable error.
    pub fn stop(&self, error: crate::Error) {
        self.inner.committer.stop(error);
    }

    /// Returns whether an installed checkpoint's rows are visible although the state machine has not
    /// restored its state yet. This lasts only for a moment. A reader that combines
    /// rows with that state must wait for it to end, and then check that the state is unchanged.
    pub fn is_restoring(&self) -> bool {
        self.inner.engine.is_restoring.load(Ordering::Acquire)
    }

    /// Returns the index up to which all entries are flushed to tables.
    pub fn flushed(&self) -> Index {
        self.inner.engine.flushed()
    }

    /// Returns whether flushes or compactions are so far behind that writers should wait.
    pub fn stalled(&self) -> bool {
        self.inner.engine.stalled()
    }

    /// Returns the share of the time, in thousandths, for which writers should wait so that garbage
    /// in value files is collected faster than it arrives. It is always below 1,000.
    pub fn garbage_delay(&self) -> u32 {
        let pressure = self.inner.engine.garbage_pressure();
        if pressure >= HELP_FROM { pressure } else { 0 }
    }

    /// Returns the WAL, so that a replica can append to it.
    pub fn log(&self) -> &Wal {
        &self.inner.wal
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::mpsc::{Sender, channel};
    use std::time::Duration;

    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use crate::tree::tests::{BatchesOnly, stage};
    use crate::{
        Batch, Changes, Checkpoint, CheckpointInstall, Commit, Db, DbOptions, Entry, Error, Index,
        InstallProgress, KeyspaceId, Options, StateMachine,
    };

    fn open(disk: &Arc<SimulatedDisk>) -> Db {
        open_as(disk, DbOptions { background: false, ..DbOptions::default() })
    }

    fn open_as(disk: &Arc<SimulatedDisk>, mut options: DbOptions) -> Db {
        options.commit = Commit::External;
        options.wal.segment_size = 256 << 10;
        options.wal.group_size_max = 16 << 10;
        Db::open_with(disk.clone(), Path::new("/store"), options, Box::new(BatchesOnly)).unwrap()
    }

    /// Stages a checkpoint and links its tables, ready to be installed.
    fn prepare_install(
        disk: &Arc<SimulatedDisk>,
        db: &Db,
        checkpoint: &Checkpoint,
    ) -> CheckpointInstall {
        let staging = Path::new("/staging");
        stage(disk, staging, checkpoint).unwrap();
        let mut install = db.begin_install(staging).unwrap();
        let mut checked = BTreeSet::new();
        while !matches!(
            db.continue_install(&mut install, &mut checked).unwrap(),
            InstallProgress::All
        ) {}
        install
    }

    fn append(db: &Db, value: &[u8]) -> Index {
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", value).unwrap();
        Index(db.log().append(batch.as_entry()).unwrap().0)
    }

    fn value(db: &Db) -> Option<Vec<u8>> {
        db.get(KeyspaceId::DEFAULT, b"key").unwrap().map(|value| value.to_vec())
    }

    /// Regression: after the failed installation, no further entry was applied.
    #[test]
    fn log_is_still_applied_after_an_install_fails_on_a_full_disk() {
        let source = open(&SimulatedDisk::new(1));
        for at in 1..=9 {
            append(&source, &[at]);
        }
        source.log().sync().unwrap();
        source.commit(Index(9)).unwrap();
        source.flush().unwrap();
        let disk = SimulatedDisk::new(2);
        let db = open(&disk);
        append(&db, b"first");
        db.log().sync().unwrap();
        db.commit(Index(1)).unwrap();
        let install = prepare_install(&disk, &db, &source.checkpoint());
        disk.set_full(true);
        assert!(db.install(&install).unwrap_err().is_full());
        disk.set_full(false);
        append(&db, b"second");
        db.log().sync().unwrap();
        assert_eq!(db.commit(Index(2)).unwrap(), Index(2));
        assert_eq!(value(&db), Some(b"second".to_vec()));
    }

    /// A brief failure is tolerated. A lasting one is reported once the store stalls.
    #[test]
    fn lasting_flush_failure_is_reported() {
        let disk = SimulatedDisk::new(1);
        let mut options = DbOptions { background: false, ..DbOptions::default() };
        options.engine.memtable_size = 8 << 10;
        let db = open_as(&disk, options);
        while !db.stalled() {
            append(&db, &[7; 4000]);
            db.log().sync().unwrap();
            db.commit(Index(db.log().last().0)).unwrap();
        }
        let background = &db.inner.background;
        disk.fail_writes_from(disk.operations(), u64::MAX);
        background.note_failure(background.flush().unwrap_err());
        db.commit(db.applied()).unwrap();
        background.fail_since(Duration::from_secs(3));
        let refused = db.commit(db.applied()).unwrap_err();
        assert!(matches!(refused, Error::Stalled { .. }), "{refused}");
    }

    /// Regression: the tables were removed as leftovers of the failed attempt.
    #[test]
    fn install_can_be_retried_after_a_full_disk() {
        let source = open(&SimulatedDisk::new(1));
        append(&source, b"value");
        source.log().sync().unwrap();
        source.commit(Index(1)).unwrap();
        source.flush().unwrap();
        let disk = SimulatedDisk::new(2);
        let db = open(&disk);
        let install = prepare_install(&disk, &db, &source.checkpoint());
        disk.set_full(true);
        assert!(db.install(&install).unwrap_err().is_full());
        disk.set_full(false);
        db.install(&install).unwrap();
        drop(db);
        assert_eq!(value(&open(&disk)), Some(b"value".to_vec()));
    }

    #[test]
    fn readers_can_tell_that_the_machine_is_behind_an_installed_checkpoint() {
        /// Reports each restore, and finishes it when the test has looked.
        struct Paused(Sender<Sender<()>>);
        impl StateMachine for Paused {
            fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> crate::Result<()> {
                Ok(())
            }

            fn restore(&mut self, _: &[u8]) -> crate::Result<()> {
                let (resume, resumed) = channel();
                self.0.send(resume).unwrap();
                let _ = resumed.recv();
                Ok(())
            }
        }
        let source = open(&SimulatedDisk::new(1));
        append(&source, b"value");
        source.log().sync().unwrap();
        source.commit(Index(1)).unwrap();
        source.flush().unwrap();
        let (disk, (paused, pauses)) = (SimulatedDisk::new(2), channel());
        let options =
            DbOptions { commit: Commit::External, background: false, ..DbOptions::default() };
        let machine = Box::new(Paused(paused));
        let db = Db::open_with(disk.clone(), Path::new("/store"), options, machine).unwrap();
        let install = prepare_install(&disk, &db, &source.checkpoint());
        assert!(!db.is_restoring());
        std::thread::scope(|scope| {
            scope.spawn(|| db.install(&install).unwrap());
            let _resume = pauses.recv().unwrap();
            assert!(value(&db).is_some() && db.is_restoring());
        });
        assert!(!db.is_restoring());
    }

    /// Three entries in one group commit are applied one by one, also across a restart.
    #[test]
    fn durable_entries_are_applied_as_far_as_they_are_committed() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk);
        for at in 1..=3 {
            append(&db, &[at]);
        }
        assert_eq!(db.commit(Index(1)).unwrap(), Index(0), "nothing is durable");
        db.log().sync().unwrap();
        assert_eq!(db.applied(), Index(0), "nothing new is committed");
        assert_eq!(db.commit(Index(1)).unwrap(), Index(1));
        assert_eq!(value(&db), Some(vec![1]));
        assert_eq!(db.commit(Index(2)).unwrap(), Index(2));
        assert!(matches!(db.put(KeyspaceId::DEFAULT, b"key", b"9"), Err(Error::Replicated)));
        db.flush().unwrap();
        db.close().unwrap();
        drop(db);
        let db = open(&disk);
        assert_eq!(
            (db.applied(), db.flushed()),
            (Index(2), Index(2)),
            "the third is not committed yet"
        );
        assert_eq!(db.commit(Index(9)).unwrap(), Index(3));
        assert_eq!(value(&db), Some(vec![3]));
    }

    /// Regression: a stalled store resumed and applied entries beyond the commit index of its
    /// restarted replica, which aborted the process.
    #[test]
    fn forget_committed_lowers_the_apply_limit() {
        let db = open(&SimulatedDisk::new(1));
        for at in 1..=3 {
            append(&db, &[at]);
        }
        assert_eq!(db.commit(Index(3)).unwrap(), Index(0), "nothing is durable");
        db.forget_committed();
        db.log().sync().unwrap();
        assert_eq!(db.commit(Index(1)).unwrap(), Index(1));
        assert_eq!(db.commit(Index(3)).unwrap(), Index(3));
    }

    /// A truncated entry must not be applied from records that were read before the truncation.
    #[test]
    fn truncated_entries_are_not_applied() {
        let disk = SimulatedDisk::new(2);
        let db = open(&disk);
        append(&db, b"kept");
        append(&db, b"dropped");
        db.log().sync().unwrap();
        db.commit(Index(1)).unwrap();
        db.truncate(Index(1)).unwrap();
        append(&db, b"new");
        db.log().sync().unwrap();
        db.commit(Index(2)).unwrap();
        assert_eq!(value(&db), Some(b"new".to_vec()));
    }

    /// Regression: a checkpoint filled level 0, which stalled the store, and nothing woke the
    /// compaction thread.
    #[test]
    fn store_stalled_by_a_checkpoint_resumes() {
        let engine = Options { level_0_trigger: 1, level_0_max: 3, ..Options::default() };
        let options =
            |background| DbOptions { engine: engine.clone(), background, ..DbOptions::default() };
        let source = open_as(&SimulatedDisk::new(4), options(false));
        for at in 1..=3 {
            let index = append(&source, &[at]);
            source.log().sync().unwrap();
            assert_eq!(source.commit(index).unwrap(), index);
            source.flush().unwrap();
        }
        assert!(source.stalled());
        let disk = SimulatedDisk::new(5);
        let db = open_as(&disk, options(true));
        // Let the background threads go to sleep.
        std::thread::sleep(std::time::Duration::from_millis(20));
        db.install(&prepare_install(&disk, &db, &source.checkpoint())).unwrap();
        append(&db, b"next");
        db.log().sync().unwrap();
        assert!(catches_up(&db));
    }

    /// Returns whether a store with background threads eventually applies all entries.
    fn catches_up(db: &Db) -> bool {
        let last = Index(db.log().last().0);
        (0..60_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            db.commit(last).unwrap() == last
        })
    }

    /// Regression: the flush thread found the disk full and did not retry when space was freed.
    #[test]
    fn store_stalled_by_a_full_disk_resumes() {
        let disk = SimulatedDisk::new(8);
        let engine = Options { memtable_size: 8 << 10, sealed_max: 1, ..Options::default() };
        let db = open_as(&disk, DbOptions { engine, ..DbOptions::default() });
        for _ in 0..100 {
            append(&db, &[0; 1000]);
            db.log().sync().unwrap();
        }
        disk.set_full(true);
        while !db.stalled() {
            db.commit(Index(100)).unwrap();
        }
        // Let the flush thread run into the full disk.
        std::thread::sleep(std::time::Duration::from_millis(20));
        disk.set_full(false);
        assert!(catches_up(&db));
    }

    /// Regression: after one failed manifest write, the store stalled without reporting an error to
    /// its replica.
    #[test]
    fn after_any_single_failure_the_store_resumes_or_reports_an_error() {
        let engine = Options { memtable_size: 8 << 10, sealed_max: 1, ..Options::default() };
        let mut refusals = 0;
        for at in 0..50 {
            let disk = SimulatedDisk::new(at);
            let engine = engine.clone();
            let db = open_as(&disk, DbOptions { engine, ..DbOptions::default() });
            let last = (0..100).fold(Index(0), |_, _| append(&db, &[0; 1000]));
            db.log().sync().unwrap();
            disk.fail_at(disk.operations() + at, Fault::Eio);
            let has_ended = (0..60_000).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(1));
                let committed = db.commit(last);
                refusals += u32::from(committed.is_err());
                committed.map_or(true, |applied| applied == last)
            });
            assert!(has_ended, "operation {at} failed");
        }
        assert!(refusals > 0);
    }

    /// The commit index from before the installation must not apply afterwards.
    #[test]
    fn install_resets_the_apply_limit() {
        let source = open(&SimulatedDisk::new(6));
        append(&source, b"1");
        source.log().sync().unwrap();
        source.commit(Index(1)).unwrap();
        source.flush().unwrap();
        let disk = SimulatedDisk::new(7);
        let db = open(&disk);
        for at in 1..=3 {
            append(&db, &[at]);
        }
        assert_eq!(db.commit(Index(3)).unwrap(), Index(0), "nothing is durable");
        db.install_under_log(&prepare_install(&disk, &db, &source.checkpoint())).unwrap();
        db.log().sync().unwrap();
        assert_eq!(db.commit(Index(2)).unwrap(), Index(2));
    }

    /// Simulates a crash after a snapshot was installed and before the WAL was reset.
    #[test]
    fn log_that_ends_before_the_flushed_index_is_reset() {
        let disk = SimulatedDisk::new(3);
        let db = open(&disk);
        append(&db, b"1");
        db.log().sync().unwrap();
        db.commit(Index(1)).unwrap();
        db.flush().unwrap();
        db.truncate(Index(1)).unwrap();
        db.reset_log(Index(1)).unwrap();
        drop(db);
        let db = open(&disk);
        assert_eq!((db.log().first().0, db.log().last().0), (2, 1));
        assert_eq!(append(&db, b"2"), Index(2));
    }
}
