//! Calls in the closure of `transact` that use the store in place of the transaction.

use futures_lite::future::block_on;
use strandline::{Db, Error, Iter, Keyspace, Readable, Result, Snapshot, Transaction};

use super::{on_other_thread, open};
use crate::{PATIENCE, keys};

/// The ways to find out whether seat 7 is taken.
const READS: [fn(&Keyspace) -> Result<bool>; 10] = [
    |seats| Ok(seats.get("7")?.is_some()),
    |seats| Ok(seats.multi_get(&["7"])?[0].is_some()),
    |seats| seats.contains_key("7"),
    |seats| Ok(seats.expires_at("7")?.is_some()),
    |seats| Ok(seats.first()?.is_some()),
    |seats| Ok(seats.cursor(..).seek_to_last()?.is_some()),
    |seats| Ok(block_on(seats.get_async("7"))?.is_some()),
    |seats| Ok(block_on(seats.multi_get_async(&["7"]))?[0].is_some()),
    |seats| block_on(seats.contains_key_async("7")),
    |seats| block_on(async { Ok(seats.iter_async().await.next().await.is_some()) }),
];

#[test]
fn a_plain_read_in_a_closure_is_validated() {
    let (place, db) = open();
    let seats: Keyspace = db.expiring_keyspace("seats").unwrap();
    let rival = place.elsewhere(&db).keyspace("seats").unwrap();
    for (case, is_taken) in READS.into_iter().enumerate() {
        seats.delete("7").unwrap();
        let mut seen = Vec::new();
        db.transact(|tx| {
            seen.push(is_taken(&seats)?);
            if seen.len() == 1 {
                on_other_thread(|| rival.put_with_ttl("7", "bob", 100 * PATIENCE))?;
            }
            tx.put(&db, "has looked", "")
        })
        .unwrap();
        assert_eq!(seen, [false, true], "case {case}");
    }
}

/// The reader may be an unrelated job that a pool runs on the closure's thread.
#[test]
fn a_plain_read_of_a_key_that_the_closure_has_written_is_refused() {
    let (_place, db) = open();
    let seats: Keyspace = db.expiring_keyspace("seats").unwrap();
    let writes: [fn(&mut Transaction, &Keyspace) -> Result<()>; 3] = [
        |tx, seats| tx.put(seats, "7", "ada"),
        |tx, seats| tx.delete(seats, "7"),
        |tx, seats| tx.delete_range(seats, "6".."8"),
    ];
    for write in writes {
        db.transact(|tx| {
            tx.set_savepoint();
            write(tx, &seats)?;
            let scan =
                |seats: &Keyspace| block_on(async { seats.iter_async().await.try_count().await });
            assert!(matches!(scan(&seats), Err(Error::UncommittedRead)));
            for (case, is_taken) in READS[..9].iter().enumerate() {
                assert!(matches!(is_taken(&seats), Err(Error::UncommittedRead)), "case {case}");
            }
            assert!(db.snapshot().get(&seats, "7")?.is_none() && seats.get("8")?.is_none());

            tx.rollback_to_savepoint()?;
            READS.iter().try_for_each(|is_taken| is_taken(&seats).map(drop))
        })
        .unwrap();
    }
    assert!(Error::UncommittedRead.to_string().contains("`tx.get`"));
}

#[test]
fn a_plain_scan_goes_on_until_it_meets_an_earlier_write() {
    let (_place, db) = open();
    for key in ["a", "c"] {
        db.put(key, "").unwrap();
    }
    db.transact(|tx| {
        let earlier = db.iter();
        tx.put(&db, "b", "")?;
        assert_eq!([keys(earlier), keys(db.range("c"..))], ["a c", "c"]);

        let mut later = db.iter();
        assert!(matches!(later.next(), Some(Ok(_))));
        assert!(matches!(later.next(), Some(Err(Error::UncommittedRead))));
        Ok::<_, Error>(())
    })
    .unwrap();
}

#[test]
fn a_snapshot_that_the_closure_takes_is_validated_on_any_thread() {
    let reads: [fn(&Snapshot, &Db) -> Result<bool>; 4] = [
        |snapshot, db| Ok(snapshot.get(db, "7")?.is_some()),
        |snapshot, db| Ok(snapshot.prefix(db, "7").try_count()? == 1),
        |snapshot, db| Ok(block_on(snapshot.get_async(db, "7"))?.is_some()),
        |snapshot, db| on_other_thread(|| snapshot.view(db).contains_key("7")),
    ];
    let (place, db) = open();
    let rival = place.elsewhere(&db);
    let takes: [fn(&Db) -> Snapshot; 2] = [Db::snapshot, |db| block_on(db.snapshot_async())];
    for (is_taken, take) in reads.into_iter().flat_map(|read| takes.map(|take| (read, take))) {
        db.delete("7").unwrap();
        let before = db.snapshot();
        let mut seen = Vec::new();
        db.transact(|tx| {
            seen.push([is_taken(&take(&db), &db)?, is_taken(&before, &db)?]);
            if seen.len() == 1 {
                on_other_thread(|| rival.put("7", "bob"))?;
            }
            tx.put(&db, "has looked", "")
        })
        .unwrap();
        assert_eq!(seen, [[false, false], [true, false]]);
    }
}

/// A retry can read writes that are not committed yet, which its other reads must not see.
#[test]
fn increments_by_plain_reads_and_snapshots_are_not_lost() {
    let (_place, db) = open();
    let counts = db.typed_keyspace::<u8, u32>("counts").unwrap();
    let increment = |way: u8| {
        // The way changes between attempts, so that any of them can be the first with a plain read.
        let mut way = way;
        db.transact(|tx| {
            way = way.wrapping_add(1);
            let count = match way % 4 {
                0 => counts.get(0)?,
                1 => db.snapshot().get(&counts, 0)?,
                _ => tx.get(&counts, 0)?,
            };
            tx.put(&counts, 0, count.unwrap_or(0) + 1)
        })
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..40).try_for_each(increment).unwrap());
        }
    });
    assert_eq!(counts.get(0).unwrap(), Some(160));
}

fn is_rolled_back(mut pairs: Iter) -> bool {
    matches!(pairs.next(), Some(Err(Error::RolledBack)))
}

#[test]
fn an_iterator_fails_once_its_writes_are_undone() {
    let (_place, db) = open();
    db.put("stored", "").unwrap();
    let mut tx = db.transaction();
    tx.put(&db, "kept", "").unwrap();
    tx.set_savepoint();
    let before = tx.iter(&db);
    tx.put(&db, "undone", "").unwrap();
    let after = tx.iter(&db);
    let mut cursor = tx.view(&db).cursor(..);

    tx.rollback_to_savepoint().unwrap();
    tx.put(&db, "later", "").unwrap();
    assert_eq!(keys(before), "kept stored");
    assert!(is_rolled_back(after));
    assert!(matches!(cursor.seek("undone"), Err(Error::RolledBack)));

    let [all, beside] = [tx.iter(&db), tx.prefix(&db, "s")];
    let mut awaited = block_on(tx.view(&db).iter_async());
    drop(tx);
    assert!(is_rolled_back(all));
    assert!(matches!(block_on(awaited.next()), Some(Err(Error::RolledBack))));
    assert_eq!(keys(beside), "stored");
}

#[test]
fn only_the_iterator_of_the_attempt_that_commits_goes_on() {
    let (_place, db) = open();
    let mut kept = Vec::new();
    db.transact(|tx| {
        if tx.get(&db, "read")?.is_none() {
            on_other_thread(|| db.put("read", ""))?;
        }
        tx.put(&db, "written", "")?;
        kept.push(tx.prefix(&db, "w"));
        Ok::<_, Error>(())
    })
    .unwrap();
    assert_eq!(keys(kept.pop().unwrap()), "written");
    assert!(is_rolled_back(kept.pop().unwrap()));
}

#[test]
fn a_put_does_not_remove_a_time_to_live_that_was_read() {
    let (_place, db) = open();
    let seats: Keyspace = db.expiring_keyspace("seats").unwrap();
    seats.put_with_ttl("7", "ada", 100 * PATIENCE).unwrap();
    let expiry = seats.expires_at("7").unwrap();
    let is_refused = |put| matches!(put, Err(Error::WouldRemoveTtl { .. }));

    for (case, is_taken) in READS.into_iter().enumerate() {
        let put = db.transact(|tx| is_taken(&seats).and_then(|_| tx.put(&seats, "7", "bob")));
        assert!(is_refused(put), "case {case}");
    }

    let mut tx = db.transaction();
    assert_eq!(keys(tx.iter(&seats)), "7");
    assert!(is_refused(tx.put(&seats, "7", "bob")));
    tx.delete(&seats, "7").unwrap();
    assert!(is_refused(tx.put(&seats, "7", "bob")));
    tx.put(&seats, "6", "new").unwrap();
    tx.put_keeping_ttl(&seats, "7", "bob").unwrap();
    tx.commit().unwrap();
    assert_eq!(seats.get("7").unwrap().unwrap(), "bob");
    assert_eq!([seats.expires_at("6").unwrap(), seats.expires_at("7").unwrap()], [None, expiry]);

    let removals: [fn(&mut Transaction, &Keyspace) -> Result<()>; 4] = [
        |tx, seats| tx.put(seats, "7", "blind"),
        |tx, seats| tx.get(seats, "7").and_then(|_| tx.put_without_ttl(seats, "7", "")),
        |tx, seats| tx.delete(seats, "7").and_then(|()| tx.put(seats, "7", "")),
        |tx, seats| tx.iter(seats).try_count().and_then(|_| tx.put(seats, "7", "")),
    ];
    for remove in removals {
        seats.put_with_ttl("7", "ada", 100 * PATIENCE).unwrap();
        db.transact(|tx| remove(tx, &seats)).unwrap();
        assert!(seats.contains_key("7").unwrap() && seats.expires_at("7").unwrap().is_none());
    }
}

#[test]
fn a_plain_write_in_a_closure_is_refused() {
    let (_place, db) = open();
    let spare = db.keyspace("spare").unwrap();
    db.keyspace("other").unwrap();
    db.put("kept", "").unwrap();

    let mut earlier = db.transaction();
    earlier.put(&db, "key", "").unwrap();
    let mut ingestion = db.ingest();
    ingestion.put(&db, "key", "").unwrap();
    let mut unfinished = Some((earlier, ingestion));

    let own = db.clone();
    let body = move |_: &mut Transaction| {
        let (earlier, ingestion) = unfinished.take().unwrap();
        Ok::<_, Error>([
            own.put("key", ""),
            own.delete_range(..),
            block_on(own.delete_async("kept")),
            earlier.commit().map(drop),
            ingestion.commit().map(drop),
            own.transaction().get(&own, "kept").map(drop),
            block_on(own.transaction_async()).get(&own, "kept").map(drop),
            own.drop_keyspace(&spare),
            own.rename_keyspace("spare", "new"),
            own.swap_keyspaces("spare", "other"),
            own.copy_keyspace("spare", "new"),
        ])
    };
    for (case, outcome) in block_on(db.transact_async(body)).unwrap().into_iter().enumerate() {
        assert!(matches!(outcome, Err(Error::NestedTransaction)), "case {case}: {outcome:?}");
    }

    assert!(Error::NestedTransaction.to_string().contains("`tx.put`"));
    assert_eq!(keys(db.iter()), "kept");
    assert_eq!(db.keyspace_names().unwrap(), ["default", "spare", "other"]);
}

#[test]
fn a_closure_covers_only_its_own_store_and_ends_with_a_panic() {
    let (_place, db) = open();
    let other = Db::temporary().unwrap();
    let body = |tx: &mut Transaction| -> Result<()> {
        other.put("key", "").unwrap();
        tx.put(&db.keyspace("created").unwrap(), "key", "").unwrap();
        tx.put(&db, "key", "").unwrap();
        std::panic::resume_unwind(Box::new(()))
    };
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| db.transact(body)));
    assert!(panic.unwrap_err().is::<()>());

    db.put("later", "").unwrap();
    assert_eq!([keys(db.iter()), keys(other.iter())], ["later", "key"]);
}
