//! Tests of a store whose owner appends to the WAL and decides what is committed.

use std::sync::mpsc::{Sender, channel};

use strandline_disk::pool::Next;
use strandline_disk::simulated::Fault;

use super::*;
use crate::CheckpointInstall;
use crate::engine::background::{Pace, RETRY_PAUSE};

/// Appends one entry for each value, which it puts under the same key. Returns the last index.
fn append(engine: &Engine, values: &[&[u8]]) -> Index {
    for value in values {
        engine.log().append(batch(b"key", value).as_entry()).unwrap();
    }
    Index(engine.log().last().0)
}

/// Syncs the WAL and commits up to `index`. Returns the applied index.
fn commit(engine: &Engine, index: u64) -> u64 {
    engine.log().sync().unwrap();
    engine.commit(Index(index)).unwrap().0
}

fn value(engine: &Engine) -> Vec<u8> {
    engine.get(KEYSPACE, b"key").unwrap().unwrap().to_vec()
}

/// Returns a replica that has flushed each of `values` by itself.
fn flushed_each(setup: Setup, values: &[&[u8]]) -> Engine {
    let engine = setup.open();
    for value in values {
        commit(&engine, append(&engine, &[value]).0);
        engine.flush().unwrap();
    }
    engine
}

/// Prepares `engine` to install the checkpoint of another replica, which has flushed `values`.
fn checkpoint_of(values: &[&[u8]], engine: &Engine) -> CheckpointInstall {
    let source = flushed_each(Setup::replica(), values);
    prepare_install(&engine.inner.tree, &source.checkpoint()).unwrap()
}

/// Returns a replica with background threads and 100 durable entries, which it cannot apply without
/// several flushes. Each sync of the WAL covers `per_sync` entries.
fn backlogged(seed: u64, per_sync: usize) -> (Arc<SimulatedDisk>, Engine) {
    let setup = Setup { disk: SimulatedDisk::new(seed), ..Setup::replica() }.with(|options| {
        options.background = true;
        options.engine.memtable_size = 8 << 10;
        options.engine.sealed_max = 1;
    });
    let engine = setup.open();
    for values in [&[0; 1000][..]; 100].chunks(per_sync) {
        append(&engine, values);
        engine.log().sync().unwrap();
    }
    (setup.disk, engine)
}

/// Three entries in one group commit are applied one by one, also across a restart.
#[test]
fn durable_entries_are_applied_as_far_as_they_are_committed() {
    let setup = Setup::replica();
    let engine = setup.open();
    append(&engine, &[b"1", b"2", b"3"]);
    assert_eq!(engine.commit(Index(1)).unwrap(), Index(0), "nothing is durable");
    engine.log().sync().unwrap();
    assert_eq!(engine.applied(), Index(0), "nothing new is committed");
    assert_eq!((commit(&engine, 1), value(&engine)), (1, b"1".to_vec()));
    assert_eq!(commit(&engine, 2), 2);
    assert!(matches!(engine.put(KEYSPACE, b"key", b"9"), Err(Error::Replicated)));
    engine.flush().unwrap();
    engine.close().unwrap();

    let engine = setup.open();
    assert_eq!(
        (engine.applied(), engine.flushed()),
        (Index(2), Index(2)),
        "the third is not committed"
    );
    assert_eq!((commit(&engine, 9), value(&engine)), (3, b"3".to_vec()));
}

/// Regression: a stalled store resumed and applied entries beyond the commit index of its restarted
/// replica, which aborted the process. The same holds for the commit index from before an
/// installation.
#[test]
fn restarting_and_installing_lower_the_apply_limit() {
    for is_installing in [false, true] {
        let engine = Setup::replica().open();
        append(&engine, &[b"1", b"2", b"3"]);
        assert_eq!(engine.commit(Index(3)).unwrap(), Index(0), "nothing is durable");
        if is_installing {
            engine.install_under_log(&checkpoint_of(&[b"1"], &engine)).unwrap();
        } else {
            engine.forget_committed();
        }
        // If the earlier limit of 3 were still in force, the first call would apply all three.
        assert_eq!([commit(&engine, 2), commit(&engine, 3)], [2, 3], "installing: {is_installing}");
    }
}

/// A truncated entry must not be applied from records that were read before the truncation.
#[test]
fn truncated_entries_are_not_applied() {
    let engine = Setup::replica().open();
    append(&engine, &[b"kept", b"dropped"]);
    commit(&engine, 1);
    engine.truncate(Index(1)).unwrap();
    append(&engine, &[b"new"]);
    commit(&engine, 2);
    assert_eq!(value(&engine), b"new");
}

/// Simulates a crash after a snapshot was installed and before the WAL was reset.
#[test]
fn log_that_ends_before_the_flushed_index_is_reset() {
    let setup = Setup::replica();
    let engine = setup.open();
    commit(&engine, append(&engine, &[b"1"]).0);
    engine.flush().unwrap();
    // Leave an empty WAL that ends at index 0, while the tables end at index 1.
    engine.truncate(Index(1)).unwrap();
    engine.reset_log(Index(1)).unwrap();
    drop(engine);

    let engine = setup.open();
    assert_eq!((engine.log().first().0, engine.log().last().0), (2, 1));
    assert_eq!(append(&engine, &[b"2"]), Index(2));
}

/// Regression: after the failed installation no further entry was applied, and a second attempt
/// removed the tables as leftovers of the first.
#[test]
fn a_store_continues_after_an_install_fails_on_a_full_disk() {
    for is_retried in [false, true] {
        let setup = Setup::replica();
        let engine = setup.open();
        commit(&engine, append(&engine, &[b"first"]).0);
        let install = checkpoint_of(&[b"1", b"2", b"installed"], &engine);
        setup.disk.set_full(true);
        assert!(engine.install(&install).unwrap_err().is_full());
        setup.disk.set_full(false);

        if is_retried {
            engine.install(&install).unwrap();
            drop(engine);
            assert_eq!(value(&setup.open()), b"installed");
        } else {
            append(&engine, &[b"second"]);
            assert_eq!((commit(&engine, 2), value(&engine)), (2, b"second".to_vec()));
        }
    }
}

#[test]
fn a_checkpoint_past_the_entry_recovers_a_replica_from_a_panic() {
    let engine = Setup::replica().open();
    engine.log().append(&command("panics")).unwrap();
    engine.log().sync().unwrap();
    assert!(matches!(engine.commit(Index(1)), Err(Error::ApplyPanicked { index: Index(1), .. })));

    engine.install(&checkpoint_of(&[b"installed"], &engine)).unwrap();
    engine.log().append(&command("next")).unwrap();
    assert_eq!((commit(&engine, 2), value(&engine)), (2, b"installed".to_vec()));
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
    let engine = Setup::replica().open_with(Paused(paused)).unwrap();
    let install = checkpoint_of(&[b"value"], &engine);
    assert!(!engine.is_restoring());
    std::thread::scope(|scope| {
        scope.spawn(|| engine.install(&install).unwrap());
        let _resume = pauses.recv().unwrap();
        assert!(has(&engine, b"key") && engine.is_restoring());
    });
    assert!(!engine.is_restoring());
}

/// A brief failure is tolerated. A lasting one is reported once the store stalls.
#[test]
fn lasting_flush_failure_is_reported() {
    let setup = Setup::replica().with(|options| options.engine.memtable_size = 8 << 10);
    let engine = setup.open();
    while !engine.stalled() {
        commit(&engine, append(&engine, &[&[7; 4000]]).0);
    }

    let background = &engine.inner.background;
    setup.disk.fail_writes_from(setup.disk.operations(), u64::MAX);
    background.note_failure(background.flush().unwrap_err());
    engine.commit(engine.applied()).unwrap();
    background.fail_since(Duration::from_secs(3));
    let refused = engine.commit(engine.applied()).unwrap_err();
    assert!(matches!(refused, Error::Stalled { .. }), "{refused}");
}

/// A pause would only delay the refusal of a write, or a deletion that frees space.
#[test]
fn writers_do_not_pause_while_flushes_fail() {
    let setup = Setup::replica().with(|options| options.engine.memtable_size = 8 << 10);
    let engine = setup.open();
    while engine.write_rate().is_none() {
        commit(&engine, append(&engine, &[&[7; 4000]]).0);
    }
    let mut pause = engine.pause_for(1 << 30).unwrap();
    assert!(pause.next_sleep().is_some());

    let background = &engine.inner.background;
    setup.disk.fail_writes_from(setup.disk.operations(), u64::MAX);
    background.note_failure(background.flush().unwrap_err());
    assert_eq!((pause.next_sleep(), engine.write_rate()), (None, None));

    // The other replicas still take this node's writes, so their limit still applies.
    engine.limit_write_rate(Some(1000));
    assert!(pause.next_sleep().is_some());
}

/// Regression: every refused write woke the jobs, which then repeated the work at once.
#[test]
fn a_job_rests_between_failures_however_often_it_is_woken() {
    let setup = Setup::replica();
    let disk = Arc::clone(&setup.disk);
    // Four tables in level 0 make a merge due. All of its writes fail.
    let engine = flushed_each(setup, &[b"1", b"2", b"3", b"4"]);
    disk.fail_writes_from(disk.operations(), u64::MAX);

    let mut pace = Pace::new(engine.pacer());
    let began = std::time::Instant::now();
    let mut attempts = 0;
    while attempts < 3 {
        let before = disk.operations();
        while engine.inner.background.run_compaction_job(&mut pace, 0) == Next::Now {}
        attempts += u32::from(disk.operations() > before);
    }

    // A lower bound holds on a machine of any speed.
    assert!(began.elapsed() >= 2 * RETRY_PAUSE);
}

/// Regression: each worker that failed woke the others, so they repeated the merge without a pause.
#[test]
fn only_the_first_worker_retries_a_failed_merge() {
    let setup = Setup::replica();
    let disk = Arc::clone(&setup.disk);
    let engine = flushed_each(setup, &[b"1", b"2", b"3", b"4"]);
    let operations_of_worker = |worker| {
        let mut pace = Pace::new(engine.pacer());
        let before = disk.operations();
        while engine.inner.background.run_compaction_job(&mut pace, worker) == Next::Now {}
        disk.operations() - before
    };

    disk.fail_writes_from(disk.operations(), u64::MAX);
    assert!(operations_of_worker(1) > 0 && engine.inner.background.is_failing_or_closing());
    assert_eq!(operations_of_worker(1), 0);

    disk.clear_faults();
    assert!(operations_of_worker(0) > 0 && !engine.inner.background.is_failing_or_closing());
    assert!(engine.stats().0.compactions > 0);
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

    let engine = setup(true).open();
    // Let the background threads go to sleep.
    std::thread::sleep(Duration::from_millis(20));

    engine.install(&prepare_install(&engine.inner.tree, &source.checkpoint()).unwrap()).unwrap();
    append(&engine, &[b"next"]);
    wait_until(|| commit(&engine, 4) == 4);
}

/// Regression: the flush thread found the disk full and did not retry when space was freed.
#[test]
fn store_stalled_by_a_full_disk_resumes() {
    let (disk, engine) = backlogged(8, 1);
    disk.set_full(true);
    while !engine.stalled() {
        engine.commit(Index(100)).unwrap();
    }

    // Let the flush thread run into the full disk.
    std::thread::sleep(Duration::from_millis(20));
    disk.set_full(false);
    wait_until(|| commit(&engine, 100) == 100);
}

/// Regression: after one failed manifest write, the store stalled without reporting an error to its
/// replica.
#[test]
fn after_any_single_failure_the_store_resumes_or_reports_an_error() {
    let mut refusals = 0;
    for at in 0..50 {
        println!("operation {at} fails");
        let (disk, engine) = backlogged(at, 100);
        disk.fail_at(disk.operations() + at, Fault::Eio);
        wait_until(|| {
            let committed = engine.commit(Index(100));
            refusals += u32::from(committed.is_err());
            committed.map_or(true, |applied| applied == Index(100))
        });
    }
    assert!(refusals > 0);
}

/// Regression: once compaction had replaced the corrupt table, the replica went on after the entry
/// that had failed.
#[test]
fn an_entry_that_failed_during_corruption_is_never_skipped() {
    let engine = flushed_each(
        Setup::replica().with(|options| options.engine.level_0_trigger = 2),
        &[b"1", b"2"],
    );
    // Report a wrong checksum, so that the table counts as corrupt although it can still be read. A
    // failed entry then does not stop the replica, which expects a checkpoint.
    let _ = engine.inner.tree.state().version.levels[0][0].check_file(0);
    engine.log().append(&command("fails")).unwrap();
    engine.log().sync().unwrap();
    assert!(engine.commit(Index(3)).is_err() && engine.check_running().is_ok());

    // Compaction replaces the table, and so ends the corruption without a checkpoint.
    work_all(&engine);
    assert!(engine.corruption().is_none());
    let last = append(&engine, &[b"4"]);
    engine.log().sync().unwrap();
    let committed = engine.commit(last);
    assert!(matches!(committed, Err(Error::Stopped { .. })), "{committed:?}");
    assert_eq!(engine.applied(), Index(2));
}
