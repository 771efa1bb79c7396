//! Tests of a store whose owner appends to the WAL and decides what is committed.

use std::sync::mpsc::{Sender, channel};

use strandline_disk::pool::Next;
use strandline_disk::simulated::Fault;

use super::*;
use crate::CheckpointInstall;
use crate::db::background::{Pace, RETRY_PAUSE};

/// Appends one entry for each value, which it puts under the same key. Returns the last index.
fn append(db: &Db, values: &[&[u8]]) -> Index {
    for value in values {
        db.log().append(batch(b"key", value).as_entry()).unwrap();
    }
    Index(db.log().last().0)
}

/// Syncs the WAL and commits up to `index`. Returns the applied index.
fn commit(db: &Db, index: u64) -> u64 {
    db.log().sync().unwrap();
    db.commit(Index(index)).unwrap().0
}

fn value(db: &Db) -> Vec<u8> {
    db.get(KEYSPACE, b"key").unwrap().unwrap().to_vec()
}

/// Returns a replica that has flushed each of `values` by itself.
fn flushed_each(setup: Setup, values: &[&[u8]]) -> Db {
    let db = setup.open();
    for value in values {
        commit(&db, append(&db, &[value]).0);
        db.flush().unwrap();
    }
    db
}

/// Prepares to install the checkpoint of such a replica.
fn checkpoint_of(values: &[&[u8]], db: &Db) -> CheckpointInstall {
    let source = flushed_each(Setup::replica(), values);
    prepare_install(&db.inner.engine, &source.checkpoint()).unwrap()
}

/// Returns a replica with background threads and 100 durable entries, which it cannot apply without
/// several flushes.
fn backlogged(seed: u64, per_sync: usize) -> (Arc<SimulatedDisk>, Db) {
    let setup = Setup { disk: SimulatedDisk::new(seed), ..Setup::replica() }.with(|options| {
        options.background = true;
        options.engine.memtable_size = 8 << 10;
        options.engine.sealed_max = 1;
    });
    let db = setup.open();
    for values in [&[0; 1000][..]; 100].chunks(per_sync) {
        append(&db, values);
        db.log().sync().unwrap();
    }
    (setup.disk, db)
}

/// Three entries in one group commit are applied one by one, also across a restart.
#[test]
fn durable_entries_are_applied_as_far_as_they_are_committed() {
    let setup = Setup::replica();
    let db = setup.open();
    append(&db, &[b"1", b"2", b"3"]);
    assert_eq!(db.commit(Index(1)).unwrap(), Index(0), "nothing is durable");
    db.log().sync().unwrap();
    assert_eq!(db.applied(), Index(0), "nothing new is committed");
    assert_eq!((commit(&db, 1), value(&db)), (1, b"1".to_vec()));
    assert_eq!(commit(&db, 2), 2);
    assert!(matches!(db.put(KEYSPACE, b"key", b"9"), Err(Error::Replicated)));
    db.flush().unwrap();
    db.close().unwrap();

    let db = setup.open();
    assert_eq!((db.applied(), db.flushed()), (Index(2), Index(2)), "the third is not committed");
    assert_eq!((commit(&db, 9), value(&db)), (3, b"3".to_vec()));
}

/// Regression: a stalled store resumed and applied entries beyond the commit index of its restarted
/// replica, which aborted the process. The same holds for the commit index from before an
/// installation.
#[test]
fn restarting_and_installing_lower_the_apply_limit() {
    for is_installing in [false, true] {
        let db = Setup::replica().open();
        append(&db, &[b"1", b"2", b"3"]);
        assert_eq!(db.commit(Index(3)).unwrap(), Index(0), "nothing is durable");
        if is_installing {
            db.install_under_log(&checkpoint_of(&[b"1"], &db)).unwrap();
        } else {
            db.forget_committed();
        }
        assert_eq!([commit(&db, 2), commit(&db, 3)], [2, 3], "installing: {is_installing}");
    }
}

/// A truncated entry must not be applied from records that were read before the truncation.
#[test]
fn truncated_entries_are_not_applied() {
    let db = Setup::replica().open();
    append(&db, &[b"kept", b"dropped"]);
    commit(&db, 1);
    db.truncate(Index(1)).unwrap();
    append(&db, &[b"new"]);
    commit(&db, 2);
    assert_eq!(value(&db), b"new");
}

/// Simulates a crash after a snapshot was installed and before the WAL was reset.
#[test]
fn log_that_ends_before_the_flushed_index_is_reset() {
    let setup = Setup::replica();
    let db = setup.open();
    commit(&db, append(&db, &[b"1"]).0);
    db.flush().unwrap();
    db.truncate(Index(1)).unwrap();
    db.reset_log(Index(1)).unwrap();
    drop(db);

    let db = setup.open();
    assert_eq!((db.log().first().0, db.log().last().0), (2, 1));
    assert_eq!(append(&db, &[b"2"]), Index(2));
}

/// Regression: after the failed installation no further entry was applied, and a second attempt
/// removed the tables as leftovers of the first.
#[test]
fn a_store_continues_after_an_install_fails_on_a_full_disk() {
    for is_retried in [false, true] {
        let setup = Setup::replica();
        let db = setup.open();
        commit(&db, append(&db, &[b"first"]).0);
        let install = checkpoint_of(&[b"1", b"2", b"installed"], &db);
        setup.disk.set_full(true);
        assert!(db.install(&install).unwrap_err().is_full());
        setup.disk.set_full(false);

        if is_retried {
            db.install(&install).unwrap();
            drop(db);
            assert_eq!(value(&setup.open()), b"installed");
        } else {
            append(&db, &[b"second"]);
            assert_eq!((commit(&db, 2), value(&db)), (2, b"second".to_vec()));
        }
    }
}

#[test]
fn a_checkpoint_past_the_entry_recovers_a_replica_from_a_panic() {
    let db = Setup::replica().open();
    db.log().append(&command("panics")).unwrap();
    db.log().sync().unwrap();
    assert!(matches!(db.commit(Index(1)), Err(Error::ApplyPanicked { index: Index(1), .. })));

    db.install(&checkpoint_of(&[b"installed"], &db)).unwrap();
    db.log().append(&command("next")).unwrap();
    assert_eq!((commit(&db, 2), value(&db)), (2, b"installed".to_vec()));
}

#[test]
fn readers_can_tell_that_the_machine_is_behind_an_installed_checkpoint() {
    /// Reports each restore, and finishes it when the test has looked.
    struct Paused(Sender<Sender<()>>);
    impl StateMachine for Paused {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
            Ok(())
        }

        fn restore(&mut self, _: &[u8]) -> Result<()> {
            let (resume, resumed) = channel();
            self.0.send(resume).unwrap();
            let _ = resumed.recv();
            Ok(())
        }
    }

    let (paused, pauses) = channel();
    let db = Setup::replica().open_with(Paused(paused)).unwrap();
    let install = checkpoint_of(&[b"value"], &db);
    assert!(!db.is_restoring());
    std::thread::scope(|scope| {
        scope.spawn(|| db.install(&install).unwrap());
        let _resume = pauses.recv().unwrap();
        assert!(has(&db, b"key") && db.is_restoring());
    });
    assert!(!db.is_restoring());
}

/// A brief failure is tolerated. A lasting one is reported once the store stalls.
#[test]
fn lasting_flush_failure_is_reported() {
    let setup = Setup::replica().with(|options| options.engine.memtable_size = 8 << 10);
    let db = setup.open();
    while !db.stalled() {
        commit(&db, append(&db, &[&[7; 4000]]).0);
    }

    let background = &db.inner.background;
    setup.disk.fail_writes_from(setup.disk.operations(), u64::MAX);
    background.note_failure(background.flush().unwrap_err());
    db.commit(db.applied()).unwrap();
    background.fail_since(Duration::from_secs(3));
    let refused = db.commit(db.applied()).unwrap_err();
    assert!(matches!(refused, Error::Stalled { .. }), "{refused}");
}

/// A pause would only delay the refusal of a write, or a deletion that frees space.
#[test]
fn writers_do_not_pause_while_flushes_fail() {
    let setup = Setup::replica().with(|options| options.engine.memtable_size = 8 << 10);
    let db = setup.open();
    while db.write_rate().is_none() {
        commit(&db, append(&db, &[&[7; 4000]]).0);
    }
    let mut pause = db.pause_for(1 << 30).unwrap();
    assert!(pause.next_sleep().is_some());

    let background = &db.inner.background;
    setup.disk.fail_writes_from(setup.disk.operations(), u64::MAX);
    background.note_failure(background.flush().unwrap_err());
    assert_eq!((pause.next_sleep(), db.write_rate()), (None, None));

    // The other replicas still take this node's writes, so their limit still applies.
    db.limit_write_rate(Some(1000));
    assert!(pause.next_sleep().is_some());
}

/// Regression: every refused write woke the jobs, which then repeated the work at once.
#[test]
fn a_job_rests_between_failures_however_often_it_is_woken() {
    let setup = Setup::replica();
    let disk = Arc::clone(&setup.disk);
    let db = flushed_each(setup, &[b"1", b"2", b"3", b"4"]);
    disk.fail_writes_from(disk.operations(), u64::MAX);

    let mut pace = Pace::new(db.pacer());
    let began = std::time::Instant::now();
    let mut attempts = 0;
    while attempts < 3 {
        let before = disk.operations();
        while db.inner.background.compaction_turn(&mut pace, 0) == Next::Now {}
        attempts += u32::from(disk.operations() > before);
    }

    // A lower bound holds on a machine of any speed.
    assert!(began.elapsed() >= 2 * RETRY_PAUSE);
}

/// Regression: each slot that failed woke the others, so they repeated the merge without a pause.
#[test]
fn only_the_first_slot_retries_a_failed_merge() {
    let setup = Setup::replica();
    let disk = Arc::clone(&setup.disk);
    let db = flushed_each(setup, &[b"1", b"2", b"3", b"4"]);
    let operations_of_slot = |slot| {
        let mut pace = Pace::new(db.pacer());
        let before = disk.operations();
        while db.inner.background.compaction_turn(&mut pace, slot) == Next::Now {}
        disk.operations() - before
    };

    disk.fail_writes_from(disk.operations(), u64::MAX);
    assert!(operations_of_slot(1) > 0 && db.inner.background.is_failing_or_closing());
    assert_eq!(operations_of_slot(1), 0);

    disk.clear_faults();
    assert!(operations_of_slot(0) > 0 && !db.inner.background.is_failing_or_closing());
    assert!(db.stats().0.compactions > 0);
}

/// Regression: a checkpoint filled level 0, which stalled the store, and nothing woke the
/// compaction thread.
#[test]
fn store_stalled_by_a_checkpoint_resumes() {
    let setup = |background| {
        Setup::replica().with(|options| {
            options.background = background;
            options.engine.level_0_trigger = 1;
            options.engine.level_0_max = 3;
        })
    };
    let source = flushed_each(setup(false), &[b"1", b"2", b"3"]);
    assert!(source.stalled(), "its checkpoint fills level 0");

    let db = setup(true).open();
    // Let the background threads go to sleep.
    std::thread::sleep(Duration::from_millis(20));

    db.install(&prepare_install(&db.inner.engine, &source.checkpoint()).unwrap()).unwrap();
    append(&db, &[b"next"]);
    wait_until(|| commit(&db, 4) == 4);
}

/// Regression: the flush thread found the disk full and did not retry when space was freed.
#[test]
fn store_stalled_by_a_full_disk_resumes() {
    let (disk, db) = backlogged(8, 1);
    disk.set_full(true);
    while !db.stalled() {
        db.commit(Index(100)).unwrap();
    }

    // Let the flush thread run into the full disk.
    std::thread::sleep(Duration::from_millis(20));
    disk.set_full(false);
    wait_until(|| commit(&db, 100) == 100);
}

/// Regression: after one failed manifest write, the store stalled without reporting an error to its
/// replica.
#[test]
fn after_any_single_failure_the_store_resumes_or_reports_an_error() {
    let mut refusals = 0;
    for at in 0..50 {
        println!("operation {at} fails");
        let (disk, db) = backlogged(at, 100);
        disk.fail_at(disk.operations() + at, Fault::Eio);
        wait_until(|| {
            let committed = db.commit(Index(100));
            refusals += u32::from(committed.is_err());
            committed.map_or(true, |applied| applied == Index(100))
        });
    }
    assert!(refusals > 0);
}
