//! Isolation of transactions and compare-and-swap.
//!
//! The store validates a transaction against its *history*, which holds up to 8 MiB of recently
//! written keys. Tests overflow it with 130 keys of 64 KiB. After a conflict, `transact` retries
//! under a *key lock*, so writes to the keys that it read must wait, up to a time limit.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future::{block_on, zip};
use strandline::{Db, Durability, Error, KEY_LEN_MAX, Keyspace, Readable, Transaction, Value};

use super::{Place, on_other_thread, open};
use crate::keys;

fn number(value: &Value) -> u64 {
    u64::from_le_bytes(value[..].try_into().unwrap())
}

#[test]
fn a_transaction_conflicts_exactly_when_its_reads_were_written() {
    type Read = fn(&Transaction, &Keyspace);
    type Write = fn(&Db, &Keyspace) -> strandline::Result<()>;
    let get: Read = |tx, keyspace| drop(tx.get(keyspace, "b").unwrap());
    let scan: Read = |tx, keyspace| assert_eq!(tx.range(keyspace, "b".."d").count(), 0);

    // Each case has the transaction's read, a concurrent write, and whether the two conflict.
    let cases: [(Read, Write, bool); 14] = [
        (get, |_, keyspace| keyspace.put("b", ""), true),
        (get, |_, keyspace| keyspace.put("c", ""), false),
        (get, |db, _| db.put("b", ""), false),
        (get, |_, keyspace| keyspace.delete_range("a"..="b"), true),
        (get, |_, keyspace| keyspace.delete_range("a".."b"), false),
        (get, |_, keyspace| keyspace.compare_and_swap("b", None, Some(b"")).map(drop), true),
        (get, |db, keyspace| db.drop_keyspace(keyspace), true),
        (scan, |_, keyspace| keyspace.put("c", ""), true),
        (scan, |_, keyspace| block_on(keyspace.put_async("c", "")), true),
        (scan, |_, keyspace| keyspace.put("d", ""), false),
        (scan, |_, keyspace| keyspace.delete_range("c"..), true),
        (scan, |_, keyspace| keyspace.delete_range("d"..), false),
        // Compaction removes every trace of this key from the tables.
        (scan, |_, it| it.put("c", "").and(it.delete("c")).and(it.compact_range(..)), true),
        (|_, _| (), |db, _| db.put("result", ""), false),
    ];
    let (_place, db) = open();
    for (case, (read, write, conflicts)) in cases.into_iter().enumerate() {
        let (keyspace, value) = (db.keyspace(&case.to_string()).unwrap(), case.to_string());
        let (mut tx, read_only) = (db.transaction(), db.transaction());
        read(&tx, &keyspace);
        read(&read_only, &keyspace);
        tx.put(&db, "result", &value).unwrap();
        write(&db, &keyspace).unwrap();
        assert_eq!(matches!(tx.commit(), Err(Error::Conflict)), conflicts, "case {case}");
        assert_eq!(db.get("result").unwrap().is_some_and(|it| it == value), !conflicts);
        read_only.commit().unwrap();
    }
}

/// The first transaction is usually still waiting for its fsync when the second is validated.
#[test]
fn write_skew_is_rejected() {
    let (_place, db) = open();
    for round in 0..20 {
        let [first, second] = ["ada", "bob"].map(|name| {
            let mut tx = db.transaction();
            assert_eq!(tx.prefix(&db, format!("{round}/")).count(), 0);
            tx.put(&db, format!("{round}/{name}"), "on leave").unwrap();
            tx.commit_async()
        });
        assert!(matches!(block_on(zip(first, second)), (Ok(_), Err(Error::Conflict))));
    }
}

#[test]
fn a_transaction_conflicts_when_its_history_is_forgotten() {
    let (_place, db) = open();
    let mut tx = db.transaction();
    tx.get(&db, "key").unwrap();
    tx.put(&db, "key", "stale").unwrap();
    db.put("key", "newer").unwrap();
    let (mut batch, long_key) = (db.batch(), vec![0; KEY_LEN_MAX]);
    for _ in 0..130 {
        batch.delete(&db, &long_key).unwrap();
    }
    batch.commit().unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
    assert!(db.compare_and_swap("key", Some(b"newer"), None).unwrap());
}

/// Regression: every open transaction conflicted once the history was full.
#[test]
fn only_writes_to_its_reads_disturb_a_transaction_that_is_older_than_the_history() {
    let (place, db) = open();
    let dropped = db.keyspace("dropped").unwrap();
    dropped.put("key", "old").unwrap();
    for key in &["a/1", "b/1", "c/1", "d/1", "e/1"] {
        db.put(key, "old").unwrap();
    }
    let begin = |keyspace: &Keyspace, prefix: &str| {
        let mut tx = db.transaction();
        tx.get(&db, "absent").unwrap();
        tx.prefix(keyspace, prefix).try_count().unwrap();
        tx.put(&db, "result", prefix).unwrap();
        tx
    };
    let disturbed = [begin(&db, "a/"), begin(&db, "b/"), begin(&db, "c/"), begin(&dropped, "")];
    let undisturbed = begin(&db, "d/");
    let mut late = db.transaction();

    place.elsewhere(&db).put("a/1", "new").unwrap();
    db.put("b/2", "new").unwrap();
    db.delete("c/1").unwrap();
    db.put("e/1", "new").unwrap();
    db.drop_keyspace(&dropped).unwrap();
    let mut batch = db.batch();
    for _ in 0..130 {
        batch.delete(&db, vec![0; KEY_LEN_MAX]).unwrap();
    }
    batch.commit().unwrap();

    assert_eq!(late.get(&db, "e/1").unwrap().unwrap(), "old");
    late.put(&db, "result", "late").unwrap();
    for tx in disturbed.into_iter().chain([late]) {
        assert!(matches!(tx.commit(), Err(Error::Conflict)));
    }
    block_on(undisturbed.commit_async()).unwrap();
    assert_eq!(db.get("result").unwrap().unwrap(), "d/");
}

#[test]
fn concurrent_transfers_keep_their_total() {
    let place = Place::new();
    let db = place.open(&Db::options().memtable_size(32 << 10));
    let banks = |db: &Db| ["north", "south"].map(|name| db.keyspace(name).unwrap());
    let total = |db: &Db| {
        let (banks, snapshot) = (banks(db), db.snapshot());
        let accounts = banks.iter().flat_map(|bank| snapshot.iter(bank));
        accounts.map(|pair| number(&pair.unwrap().1)).sum::<u64>()
    };
    for bank in banks(&db) {
        for account in 0..3 {
            bank.put([account], 100_u64.to_le_bytes()).unwrap();
        }
    }
    let transfer = |tx: &mut Transaction, turn: u8| {
        let (banks, side) = (banks(&db), usize::from(turn % 2));
        let (from, to) = ([turn % 3], [turn / 3 % 3]);
        let source = number(&tx.get(&banks[side], from)?.unwrap());
        let target = number(&tx.get(&banks[1 - side], to)?.unwrap());
        if turn.is_multiple_of(5) {
            tx.set_durability(Durability::Memory);
        }
        tx.put(&banks[side], from, (source - source / 3).to_le_bytes())?;
        tx.put(&banks[1 - side], to, (target + source / 3).to_le_bytes())
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(total(&db), 600);
                std::thread::yield_now();
            }
        });
        let run = |first: u8| {
            for turn in first..first + 100 {
                db.transact(|tx| transfer(tx, turn)).unwrap();
            }
        };
        let writers = [0, 1, 2, 3, 4, 5].map(|first| scope.spawn(move || run(first)));
        let results = writers.map(|writer| writer.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
    db.close().unwrap();
    assert_eq!(total(&place.open(&Db::options())), 600);
}

#[test]
fn compare_and_swap_loses_no_increment() {
    let (_place, db) = open();
    let increment = || {
        let old = db.get("counter").unwrap();
        let new = (old.as_ref().map_or(0, number) + 1).to_le_bytes();
        db.compare_and_swap("counter", old.as_deref(), Some(&new)).unwrap()
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..50 {
                    while !increment() {}
                }
            });
        }
    });
    assert_eq!(number(&db.get("counter").unwrap().unwrap()), 200);
}

#[test]
fn compare_and_swap_keeps_the_expiry_time() {
    let (_place, db) = open();
    let visits = db.expiring_keyspace::<u8, u8>("visits").unwrap();
    visits.put_with_ttl(1, 1, Duration::from_secs(3600)).unwrap();
    visits.put(2, 1).unwrap();
    visits.put_with_ttl(3, 1, Duration::ZERO).unwrap();

    for (key, old) in [(1, Some(&1)), (2, Some(&1)), (3, None)] {
        let expires_at = visits.expires_at(key).unwrap();
        assert!(visits.compare_and_swap(key, old, Some(&2)).unwrap());
        assert_eq!(visits.get(key).unwrap(), Some(2));
        assert_eq!(visits.expires_at(key).unwrap(), expires_at);
    }
}

#[test]
fn a_scan_conflicts_only_on_the_part_that_it_has_passed() {
    let (place, db) = open();
    let other = place.elsewhere(&db);

    // The scan below passes everything up to `b` from the front, and down to `y` from the back.
    let cases = [("a", true), ("b", true), ("c", false), ("x", false), ("y", true), ("z", true)];
    for (key, conflicts) in cases {
        db.transact(|tx| tx.delete_range(&db, ..)).unwrap();
        for key in &["b", "m", "y"] {
            db.put(key, "").unwrap();
        }

        let mut tx = db.transaction();
        let mut pairs = tx.iter(&db);
        assert!(pairs.next().is_some() && pairs.next_back().is_some());
        tx.put(&db, "m", "").unwrap();
        other.put(key, "changed").unwrap();
        assert_eq!(matches!(tx.commit(), Err(Error::Conflict)), conflicts, "{key}");
    }
}

#[test]
fn a_transaction_sees_its_own_range_deletions() {
    let (_place, db) = open();
    for key in &["a", "b", "c", "d", "e"] {
        db.put(key, "").unwrap();
    }
    let mut tx = db.transaction();
    tx.put(&db, "bb", "").unwrap();
    let before = tx.iter(&db);
    tx.delete_range(&db, "b"..="d").unwrap();
    tx.put(&db, "c", "").unwrap();

    assert_eq!(keys(before), "a b bb c d e");
    assert_eq!((keys(tx.iter(&db)), keys(tx.iter(&db).rev())), ("a c e".into(), "e c a".into()));
    assert_eq!(tx.get(&db, "b").unwrap(), None);
    tx.commit().unwrap();
    assert_eq!(keys(db.iter()), "a c e");
}

fn increment(tx: &mut Transaction, keyspace: &Keyspace, pause: Duration) -> Result<u64, Error> {
    let count = tx.get(keyspace, "count")?.as_ref().map_or(0, number) + 1;
    std::thread::sleep(pause);
    tx.put(keyspace, "count", count.to_le_bytes()).map(|()| count)
}

#[test]
fn a_slow_transaction_finishes_beside_fast_writers_of_its_keys() {
    let (place, db) = open();
    let (other, is_done, fast) = (place.elsewhere(&db), AtomicBool::new(false), AtomicU64::new(0));
    let slow = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                other.transact(|tx| increment(tx, &other, Duration::ZERO)).unwrap();
                other.put("noise", fast.fetch_add(1, Ordering::Relaxed).to_le_bytes()).unwrap();
            }
        });
        let slow = (0..3).try_for_each(|_| {
            let mut attempts = 0;
            db.transact(|tx| {
                attempts += 1;
                assert!(attempts < 20);
                tx.get(&db, "noise")?;
                increment(tx, &db, Duration::from_millis(100)).map(drop)
            })
        });
        is_done.store(true, Ordering::Relaxed);
        slow
    });
    slow.unwrap();
    assert_eq!(number(&db.get("count").unwrap().unwrap()), fast.into_inner() + 3);
}

/// Regression: a transaction that kept conflicting held back all writes, on all nodes.
#[test]
fn a_contended_transaction_holds_back_only_the_writes_to_what_it_reads() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    let unrelated = || {
        let mut has_rival = true;
        other.transact(|tx| {
            increment(tx, &other, Duration::ZERO)?;
            if std::mem::take(&mut has_rival) {
                on_other_thread(|| other.put("count", [0; 8]))
            } else {
                Ok(())
            }
        })
    };

    let mut attempts = 0_u8;
    std::thread::scope(|scope| {
        let contended = db.transact(|tx| {
            attempts += 1;
            tx.prefix(&db, "scanned/").try_count()?;

            // Each attempt reads a key that it has not claimed, and has a rival change it. After a
            // few conflicts, its key lock applies to all nodes.
            if attempts < 3 {
                let key = [attempts];
                tx.get(&db, key)?;
                std::thread::sleep(Duration::from_millis(250));
                on_other_thread(|| db.put(key, ""))?;
            } else {
                // The first thread uses other keys, and must finish while the lock is held. If it
                // had to wait until the lock expired, the second thread's write would get through
                // and cause a conflict in every attempt.
                scope.spawn(unrelated).join().unwrap()?;
                let other = &other;
                scope.spawn(move || other.put("scanned/key", [attempts]).unwrap());
                std::thread::sleep(Duration::from_millis(100));
            }
            tx.put(&db, "result", "")
        });
        contended.unwrap();
    });
}

#[test]
fn increments_of_one_key_return_distinct_counts_and_need_few_attempts() {
    let (_place, db) = open();
    let attempts = AtomicU64::new(0);
    let once = |tx: &mut Transaction| {
        attempts.fetch_add(1, Ordering::Relaxed);
        increment(tx, &db, Duration::ZERO)
    };
    let mut counts: Vec<u64> = std::thread::scope(|scope| {
        let threads =
            [(); 16].map(|()| scope.spawn(|| [(); 20].map(|()| db.transact(once).unwrap())));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    counts.sort_unstable();
    assert_eq!(counts, (1..=320).collect::<Vec<_>>());
    assert!(attempts.into_inner() < 3 * 320);
}

#[test]
fn a_closure_that_waits_for_a_writer_of_its_reads_does_not_deadlock() {
    let (_place, db) = open();
    let mut attempts = 0_u64;
    let write_outside = |tx: &mut Transaction| {
        attempts += 1;
        tx.get(&db, "key")?;
        let put = || db.put("key", attempts.to_le_bytes());

        // The first write meets no key lock. The others must wait for the lock's time limit.
        if attempts < 4 {
            on_other_thread(put)?;
        }
        tx.put(&db, "result", "")
    };
    db.transact(write_outside).unwrap();
    assert_eq!(attempts, 4);
}

/// Regression: the inner transaction waited for the key lock of the outer one, and so did all
/// writers.
#[test]
fn a_nested_transaction_is_refused_in_every_attempt() {
    let (_place, db) = open();
    let mut attempts = 0;
    let outer = |tx: &mut Transaction| {
        let inner = [
            db.transact(|tx| tx.put(&db, "inner", "")),
            db.compare_and_swap("inner", None, Some(b"")).map(drop),
            block_on(db.transact_async(|_| Ok(()))),
        ];
        assert!(inner.iter().all(|result| matches!(result, Err(Error::NestedTransaction))));

        attempts += 1;
        tx.get(&db, "key")?;
        if attempts < 3 {
            on_other_thread(|| block_on(db.put_async("key", [attempts])))?;
        }
        tx.put(&db, "outer", "")
    };
    db.transact(outer).unwrap();
    assert_eq!(keys(db.iter()), "key outer");
    assert!(db.compare_and_swap("inner", None, Some(b"")).unwrap());
}

#[test]
fn async_transactions_on_one_thread_lose_no_increment() {
    let (_place, db) = open();
    let executor = async_executor::Executor::new();
    let tasks = [(); 50].map(|()| {
        let (db, counter) = (db.clone(), db.clone());
        let body = move |tx: &mut Transaction| increment(tx, &counter, Duration::ZERO);
        executor.spawn(async move { db.transact_async(body).await.unwrap() })
    });

    let mut counts = tasks.map(|task| block_on(executor.run(task)));
    counts.sort_unstable();
    assert_eq!(counts.to_vec(), (1..=50).collect::<Vec<_>>());
    assert_eq!(number(&block_on(db.snapshot_async()).get(&db, "count").unwrap().unwrap()), 50);
}
