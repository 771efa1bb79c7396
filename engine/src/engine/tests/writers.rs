//! Tests of writers that insert their own rows.
//!
//! `append_batch` gives a batch its index, and `finish` inserts its rows into a memtable. They must
//! stay invisible until the entry is committed, which at level `Disk` takes a sync. A test that
//! does not sync thus has rows of uncommitted entries in its memtable.

use Durability::{Disk, Memory};

use super::*;
use crate::{Batch, Range, Read};

#[test]
fn inserted_rows_are_invisible_until_they_are_durable() {
    let engine = Setup::new().open();
    let index = engine.append_batch(&batch(b"a", b""), Disk, |_| ()).unwrap().finish().unwrap();
    assert!(engine.stats().0.active_bytes > 0, "the writer has inserted the row");
    assert!(!has(&engine, b"a"));

    let size = engine.stats().0.active_bytes;
    engine.wait(index).unwrap();
    assert!(has(&engine, b"a"));
    assert_eq!(engine.stats().0.active_bytes, size, "it is not inserted again");
}

#[test]
fn the_rows_of_a_write_that_is_never_durable_are_not_flushed() {
    let setup = Setup::new();
    let engine = setup.open();
    write(&engine, b"kept", Disk).unwrap();
    engine.append_batch(&batch(b"lost", b""), Disk, |_| ()).unwrap().finish().unwrap();
    engine.inner.committer.seal().unwrap();
    while engine.inner.background.flush().unwrap() == Worked::Done {}
    assert_eq!(engine.flushed(), Index(1));

    // The crash loses the second entry, and its index is used again. If its row had been flushed,
    // it would then become visible.
    setup.disk.kill();
    drop(engine);
    let engine = setup.open();
    assert_eq!(write(&engine, b"other", Disk).unwrap(), Index(2));
    assert!(has(&engine, b"kept") && !has(&engine, b"lost"));
}

#[test]
fn rows_are_not_inserted_twice_when_a_memtable_fills_up() {
    let engine = Setup::new().with(|options| options.engine.memtable_size = 10_000).open();
    let append = |key| engine.append_batch(&batch(&[key], &[0; 1000]), Disk, |_| ())?.finish();
    append(0).unwrap();
    let row_size = engine.stats().0.active_bytes;

    for key in 1..12 {
        append(key).unwrap();
    }
    engine.log().sync().unwrap();
    let stats = engine.stats().0;
    assert!(stats.sealed_bytes >= 10_000, "{stats:?}");
    assert_eq!(stats.active_bytes + stats.sealed_bytes, 12 * row_size);
}

/// Regression: the rows of later entries filled the memtable, which was then sealed at the first
/// entry that had none.
#[test]
fn a_full_memtable_waits_for_its_rows_unless_other_entries_overfill_it() {
    for is_overfilled in [false, true] {
        let engine = Setup::new().with(|options| options.engine.memtable_size = 10_000).open();
        let append = |key| engine.append_batch(&batch(&[key], &[0; 1000]), Disk, |_| ())?.finish();
        append(0).unwrap();
        let row_size = engine.stats().0.active_bytes;

        // Entries 2 and 3 have a range deletion, so only the applier inserts their rows. They are
        // still batches, so later writers go on inserting their own rows.
        let mut deletion = Batch::new();
        deletion.delete_range(KEYSPACE, &Range::prefix(b"x")).unwrap();
        if is_overfilled {
            deletion.put(KEYSPACE, b"large", &[0; 15_000]).unwrap();
        }
        for _ in 0..2 {
            engine.append_batch(&deletion, Disk, |_| ()).unwrap().finish().unwrap();
        }

        let mut last = Index(0);
        for key in 1..10_000_u64.div_ceil(row_size) {
            last = append(u8::try_from(key).unwrap()).unwrap();
        }
        engine.log().sync().unwrap();
        assert_eq!(engine.flushed(), Index(0), "the first sealed memtable is still in memory");
        // Sealing waits for the last entry with rows in the memtable, unless entry 2 has brought
        // the memtable to twice its limit.
        let first_sealed = engine.inner.tree.state().sealed.last().unwrap().last;
        assert_eq!(first_sealed, if is_overfilled { Index(2) } else { last });
    }
}

#[test]
fn a_write_waits_for_an_earlier_one_without_syncing() {
    let engine = Setup::new().open();
    let first = batch(b"a", b"");
    let pending = engine.append_batch(&first, Memory, |_| ()).unwrap();

    std::thread::scope(|scope| {
        let later = scope.spawn(|| write(&engine, b"b", Memory).unwrap());
        let waiter = scope.spawn(|| engine.wait_until_applied(Index(1)).unwrap());
        wait_until(|| engine.stats().0.active_bytes > 0);
        assert!(!later.is_finished() && !waiter.is_finished() && !has(&engine, b"b"));
        pending.finish().unwrap();
    });
    assert_eq!((engine.applied(), engine.durable()), (Index(2), Index(0)));
}

#[test]
fn the_batch_of_a_writer_that_panics_is_applied_from_the_wal() {
    let engine = Setup::new().open();
    let panicked = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let first = batch(b"a", b"");
            let _pending = engine.append_batch(&first, Memory, |_| ()).unwrap();
            panic!("injected panic");
        });
        writer.join().is_err()
    });
    assert!(panicked && !has(&engine, b"a"));

    write(&engine, b"b", Memory).unwrap();
    assert!(has(&engine, b"a") && has(&engine, b"b"));
}

#[test]
fn every_view_has_whole_batches_while_threads_write_seal_and_flush() {
    const THREADS: u8 = 4;
    const ROUNDS: u16 = 1500;

    let setup = Setup::new().with(|options| options.engine.memtable_size = 64 << 10);
    let engine = setup.with(|options| options.background = true).open();
    let write_rounds = |thread: u8| {
        for round in 1..=ROUNDS {
            // All threads write the shared keys, and each counts its rounds in a key of its own.
            let mut batch = Batch::new();
            let value = [&round.to_le_bytes()[..], &[thread; 100]].concat();
            for key in [&b"shared 1"[..], &[thread], b"shared 2"] {
                batch.put(KEYSPACE, key, &value).unwrap();
            }
            let durability = if (round + u16::from(thread)) % 16 == 0 { Disk } else { Memory };
            engine.write(&batch, durability).unwrap();
            assert_eq!(engine.get(KEYSPACE, &[thread]).unwrap().unwrap(), value);

            if round % 100 == 0 {
                engine.request_flush();
            }
            let view = engine.view();
            let pairs: Vec<_> = view.range(KEYSPACE, Range::all()).map(Result::unwrap).collect();
            let [own @ .., (_, first), (_, second)] = &pairs[..] else { panic!("{pairs:?}") };
            let rounds = own.iter().map(|(_, value)| u16::from_le_bytes([value[0], value[1]]));
            // The shared keys must be from one batch. Each batch is one entry, so the threads'
            // counts must add up to the view's index.
            assert_eq!(first, second);
            assert_eq!(rounds.map(u64::from).sum::<u64>(), view.index().0);
        }
    };

    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || write_rounds(thread));
        }
    });
    assert_eq!(engine.applied().0, u64::from(THREADS) * u64::from(ROUNDS));
}
