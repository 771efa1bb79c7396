//! Isolation of transactions and compare-and-swap.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_lite::future::{block_on, zip};
use strandline::{Db, Durability, Error, KEY_LEN_MAX, Keyspace, Transaction, Value};

use crate::open;

fn number(value: &Value) -> u64 {
    u64::from_le_bytes(value[..].try_into().unwrap())
}

#[test]
fn a_transaction_conflicts_exactly_when_its_reads_were_written() {
    type Read = fn(&Transaction, &Keyspace);
    type Write = fn(&Db, &Keyspace) -> strandline::Result<()>;
    let get: Read = |tx, keyspace| drop(tx.get(keyspace, "b").unwrap());
    let scan: Read = |tx, keyspace| assert_eq!(tx.range(keyspace, "b".."d").count(), 0);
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
    let (_dir, db) = open();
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
    let (_dir, db) = open();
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
    let (_dir, db) = open();
    let mut tx = db.transaction();
    tx.get(&db, "key").unwrap();
    tx.put(&db, "key", "stale").unwrap();
    db.put("key", "newer").unwrap();
    let (mut batch, long_key) = (db.batch(), vec![0; KEY_LEN_MAX]);
    (0..520).for_each(|_| batch.delete(&db, &long_key).unwrap());
    batch.commit().unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
    assert!(db.compare_and_swap("key", Some(b"newer"), None).unwrap());
}

#[test]
fn concurrent_transfers_keep_their_total() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::options().memtable_size(32 << 10).open(&dir).unwrap();
    let banks = |db: &Db| ["north", "south"].map(|name| db.keyspace(name).unwrap());
    let total = |db: &Db| {
        let (banks, snapshot) = (banks(db), db.snapshot());
        let accounts = banks.iter().flat_map(|bank| snapshot.iter(bank));
        accounts.map(|pair| number(&pair.unwrap().1)).sum::<u64>()
    };
    for bank in banks(&db) {
        (0..3).for_each(|account| bank.put([account], 100_u64.to_le_bytes()).unwrap());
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
            (first..first + 100).for_each(|turn| db.transact(|tx| transfer(tx, turn)).unwrap());
        };
        let writers = [0, 1, 2, 3, 4, 5].map(|first| scope.spawn(move || run(first)));
        let results = writers.map(|writer| writer.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
    db.close().unwrap();
    assert_eq!(total(&Db::open(&dir).unwrap()), 600);
}

#[test]
fn compare_and_swap_loses_no_increment() {
    let (_dir, db) = open();
    let increment = || {
        let old = db.get("counter").unwrap();
        let new = (old.as_ref().map_or(0, number) + 1).to_le_bytes();
        db.compare_and_swap("counter", old.as_deref(), Some(&new)).unwrap()
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..50).for_each(|_| while !increment() {}));
        }
    });
    assert_eq!(number(&db.get("counter").unwrap().unwrap()), 200);
}
