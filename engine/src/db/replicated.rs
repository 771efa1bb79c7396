//! What a replica does with its store beyond what everybody may: it appends to the log itself, says
//! what is committed, and decides how much of the log is kept. See [`Commit::External`](crate::Commit).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use strandline_wal::{Lsn, Wal};

use crate::db::Inner;
use crate::{Checkpoint, CheckpointInstall, Db, Index, InstallProgress, Result};

impl Db {
    /// Says that everything up to `index` is committed: what of it is durable is applied. Returns the
    /// applied index, which stays behind while tables cannot be written as fast; ask again later.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`](crate::Error::Stopped) if an entry cannot be applied; [`Error::ReadOnly`](crate::Error::ReadOnly) or
    /// [`Error::Stalled`](crate::Error::Stalled) if tables cannot be written, and not for want of room.
    pub fn commit(&self, index: Index) -> Result<Index> {
        // While it is stalled nothing is sealed, and who works in the background may have given up.
        if self.inner.committer.apply_until(index)? || self.stalled() {
            self.inner.background.poke();
            self.inner.background.check()?;
        }
        Ok(self.applied())
    }

    /// Whoever says what is committed begins anew, and may know of less than before: nothing more is applied until it has said so.
    pub fn forget_committed(&self) {
        self.inner.committer.forget_limit();
    }

    /// Drops the log's entries after `last`.
    ///
    /// # Errors
    ///
    /// As for [`Wal::truncate`].
    ///
    /// # Panics
    ///
    /// If `last` is below the applied index: what is committed is never dropped.
    pub fn truncate(&self, last: Index) -> Result<()> {
        assert!(last >= self.applied(), "what is committed is never truncated");
        let truncated = self.inner.wal.truncate(Lsn(last.0));
        self.inner.committer.follow_anew(&self.inner.wal);
        Ok(truncated?)
    }

    /// Drops the whole log: the next entry gets index `first`. See [`Wal::reset`].
    ///
    /// # Errors
    ///
    /// As for [`Wal::reset`] and [`confirm`](Db::confirm).
    ///
    /// # Panics
    ///
    /// If an entry would be left out.
    pub fn reset_log(&self, first: Index) -> Result<()> {
        assert!(first.0 <= self.flushed().0 + 1, "what the log loses is in tables");
        self.confirm()?;
        let reset = self.inner.wal.reset(Lsn(first.0));
        self.inner.committer.follow_anew(&self.inner.wal);
        Ok(reset?)
    }

    /// Makes sure that a power cut brings no earlier state back: the disk may have been full when the store was opened.
    ///
    /// # Errors
    ///
    /// What the disk refuses; [`is_full`](crate::Error::is_full) tells that it still is.
    pub fn confirm(&self) -> Result<()> {
        self.inner.engine.confirm()
    }

    /// Lets go of the log's entries up to `index`, as far as they are in tables.
    pub fn trim(&self, index: Index) {
        self.inner.wal.trim(Lsn(index.min(self.inner.engine.trimmable()).0));
    }

    /// Has what is in memory written to tables, in the background.
    pub fn request_flush(&self) {
        // Where an entry could not be applied, the state waits to be replaced.
        if self.inner.committer.seal().is_ok() {
            self.inner.background.poke();
        }
    }

    /// Where the log has no room, has what is in memory written to tables, so that the log need not keep it; and what was
    /// given up, for want of room or because somebody read it, is tried again.
    pub fn request_room(&self) {
        let Inner { engine, committer, background, .. } = &*self.inner;
        // What a crash kept from being noted as trimmed is in tables already, and no flush says so again.
        background.trim();
        // Not while something waits to be written already: each time would add to that.
        if engine.state().sealed.is_empty() {
            let _ = committer.seal();
        }
        background.poke();
    }

    /// The machine's state as of [`flushed`](Db::flushed).
    pub fn machine_state(&self) -> Vec<u8> {
        self.inner.engine.machine_state()
    }

    /// The state as far as it is in tables. Holding it keeps its files.
    pub fn checkpoint(&self) -> Checkpoint {
        self.inner.engine.checkpoint()
    }

    /// Begins to take over a checkpoint whose files lie, complete and synced, in `staging`.
    ///
    /// # Errors
    ///
    /// If its manifest is corrupt, or too new.
    pub fn begin_install(&self, staging: &Path) -> Result<CheckpointInstall> {
        self.inner.engine.begin_install(staging)
    }

    /// Gives tables of the checkpoint names here, and checks one of them at the most. `checked` holds the names of those that were
    /// sound when this process read them: they are not read again.
    ///
    /// # Errors
    ///
    /// What the disk refuses: the checkpoint is then of no use.
    pub fn continue_install(
        &self,
        adoption: &mut CheckpointInstall,
        checked: &mut BTreeSet<String>,
    ) -> Result<InstallProgress> {
        self.inner.engine.continue_install(adoption, checked)
    }

    /// Where the files of the state are, by the names that they have in checkpoints.
    pub fn files(&self) -> BTreeMap<String, PathBuf> {
        self.inner.engine.files()
    }

    /// Puts the checkpoint in the place of the state, the machine's included, and lets the log begin
    /// after it. A crash leaves all as it was, or as it is to be when the store is opened again.
    ///
    /// # Errors
    ///
    /// What the disk refuses: the store must be opened again.
    pub fn install(&self, adoption: &CheckpointInstall) -> Result<()> {
        self.inner.committer.install(adoption)?;
        self.inner.background.poke();
        self.reset_log(Index(adoption.index().0 + 1))
    }

    /// As [`install`](Db::install), of a checkpoint with which the log agrees: it stays.
    ///
    /// # Errors
    ///
    /// What the disk refuses: the store must be opened again.
    pub fn install_under_log(&self, adoption: &CheckpointInstall) -> Result<()> {
        self.inner.committer.install(adoption)?;
        self.inner.background.poke();
        self.inner.committer.follow_anew(&self.inner.wal);
        Ok(())
    }

    /// What is known to be corrupt of the state: whoever reads it meets an error. A checkpoint that is
    /// installed ends that.
    pub fn corruption(&self) -> Option<strandline_wal::Error> {
        self.inner.engine.corruption()
    }

    /// Verifies about so many bytes of tables: [`corruption`](Db::corruption) tells what is found. Returns whether a round has ended.
    pub fn scrub_tables(&self, len: u64) -> bool {
        self.inner.engine.scrub(len)
    }

    /// What was corrupt of a state that opening has begun anew, because the log has everything.
    pub fn rebuilt(&self) -> Option<&strandline_wal::Error> {
        self.inner.engine.rebuilt()
    }

    /// Stops the store, because of an error that nothing can be done about.
    pub fn stop(&self, error: crate::Error) {
        self.inner.committer.stop(error);
    }

    /// Everything up to here is in tables.
    pub fn flushed(&self) -> Index {
        self.inner.engine.flushed()
    }

    /// Whether so much waits to be written to tables that writers should wait.
    pub fn stalled(&self) -> bool {
        self.inner.engine.stalled()
    }

    /// The log, for the replica that appends to it.
    pub fn log(&self) -> &Wal {
        &self.inner.wal
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use strandline_wal::disk::SimulatedDisk;
    use strandline_wal::disk::simulated::Fault;

    use crate::tree::tests::{BatchesOnly, stage};
    use crate::{
        Batch, Checkpoint, CheckpointInstall, Commit, Db, DbOptions, Error, Index, InstallProgress,
        KeyspaceId, Options,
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

    /// Brings a checkpoint to the store, ready to be installed.
    fn adopt(disk: &Arc<SimulatedDisk>, db: &Db, checkpoint: &Checkpoint) -> CheckpointInstall {
        let staging = Path::new("/staging");
        stage(disk, staging, checkpoint).unwrap();
        let mut adoption = db.begin_install(staging).unwrap();
        let mut checked = BTreeSet::new();
        while !matches!(
            db.continue_install(&mut adoption, &mut checked).unwrap(),
            InstallProgress::All
        ) {}
        adoption
    }

    fn append(db: &Db, value: &[u8]) -> Index {
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", value).unwrap();
        Index(db.log().append(batch.as_entry()).unwrap().0)
    }

    fn value(db: &Db) -> Option<Vec<u8>> {
        db.get(KeyspaceId::DEFAULT, b"key").unwrap().map(|value| value.to_vec())
    }

    /// Nothing that came by the log was applied any more. Found by reading.
    #[test]
    fn a_store_that_has_no_room_for_a_checkpoint_goes_on_with_its_log() {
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
        let adoption = adopt(&disk, &db, &source.checkpoint());
        disk.set_full(true);
        assert!(db.install(&adoption).unwrap_err().is_full());
        disk.set_full(false);
        append(&db, b"second");
        db.log().sync().unwrap();
        assert_eq!(db.commit(Index(2)).unwrap(), Index(2));
        assert_eq!(value(&db), Some(b"second".to_vec()));
    }

    /// A moment's failure stops no replica, and one that lasts does, once no more can be applied.
    #[test]
    fn tables_that_cannot_be_written_for_long_are_told_of() {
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

    /// Its tables were removed as those of the attempt that had failed. Found by reading.
    #[test]
    fn a_checkpoint_that_had_no_room_is_installed_once_there_is() {
        let source = open(&SimulatedDisk::new(1));
        append(&source, b"value");
        source.log().sync().unwrap();
        source.commit(Index(1)).unwrap();
        source.flush().unwrap();
        let disk = SimulatedDisk::new(2);
        let db = open(&disk);
        let adoption = adopt(&disk, &db, &source.checkpoint());
        disk.set_full(true);
        assert!(db.install(&adoption).unwrap_err().is_full());
        disk.set_full(false);
        db.install(&adoption).unwrap();
        drop(db);
        assert_eq!(value(&open(&disk)), Some(b"value".to_vec()));
    }

    /// Three entries in one group: each is applied when it is its turn, across a restart too.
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
            "the third waits to be told"
        );
        assert_eq!(db.commit(Index(9)).unwrap(), Index(3));
        assert_eq!(value(&db), Some(vec![3]));
    }

    /// What a stalled store had been told was applied when it went on, though the replica had been taken up anew since and did
    /// not know yet that it was committed: that ended the process. Found by reading.
    #[test]
    fn what_was_committed_is_forgotten_with_who_said_so() {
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

    /// A truncated entry must not be applied from what was read before it went.
    #[test]
    fn what_was_read_of_a_truncated_end_is_forgotten() {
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

    /// A checkpoint brought as many tables as there may be. Nothing more was applied, so nothing was sealed,
    /// and nobody woke the thread that compacts.
    #[test]
    fn a_store_that_a_checkpoint_has_stalled_goes_on() {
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
        // Time for the threads to find nothing to do.
        std::thread::sleep(std::time::Duration::from_millis(20));
        db.install(&adopt(&disk, &db, &source.checkpoint())).unwrap();
        append(&db, b"next");
        db.log().sync().unwrap();
        assert!(goes_on(&db));
    }

    /// Whether everything is applied at last, by a store with threads of its own.
    fn goes_on(db: &Db) -> bool {
        let last = Index(db.log().last().0);
        (0..60_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            db.commit(last).unwrap() == last
        })
    }

    /// The thread that flushes met a full disk, and slept on when there was room.
    #[test]
    fn a_store_that_a_full_disk_has_stalled_goes_on() {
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
        // Time for the thread to meet it.
        std::thread::sleep(std::time::Duration::from_millis(20));
        disk.set_full(false);
        assert!(goes_on(&db));
    }

    /// One write of the manifest failed, and no table was written any more. When memory was full nothing was applied, and the replica,
    /// a leader perhaps, did not hear of it. Found by reading.
    #[test]
    fn whatever_fails_once_a_store_goes_on_or_says_that_it_does_not() {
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

    /// What was committed before the state was replaced says nothing of what is applied after it.
    #[test]
    fn a_checkpoint_takes_back_how_far_was_committed() {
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
        db.install_under_log(&adopt(&disk, &db, &source.checkpoint())).unwrap();
        db.log().sync().unwrap();
        assert_eq!(db.commit(Index(2)).unwrap(), Index(2));
    }

    /// A crash after a snapshot was installed and before the log began anew.
    #[test]
    fn a_log_that_ends_before_the_tables_begins_anew() {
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
