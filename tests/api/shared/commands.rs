//! The commands of a program's machine. Each successful command of the test machine, `Counter`,
//! adds 1 to a count and returns it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use strandline::{CommandError, Db, Error, MachineHandle};

use super::{Place, open};
use crate::commands::{Counter, CounterError, Op, register};
use crate::{PATIENCE, wait_for};

/// Registers the counter on `db`, whose handle comes first, and on all other nodes.
fn register_all(place: &Place, db: &Db) -> Vec<MachineHandle<Counter>> {
    [db.clone()].iter().chain(&place.other_nodes()).map(register).collect()
}

fn count(db: &Db) -> u64 {
    Counter::open(db).counts.get(0).unwrap().unwrap_or(0)
}

#[test]
fn concurrent_commands_run_once_each_and_in_one_order() {
    let (place, db) = open();
    let counters = register_all(&place, &db);
    let mut feed = Counter::open(&db).counts.changes(db.position()).unwrap();

    let mut replies: Vec<_> = std::thread::scope(|scope| {
        let add = |counter: &MachineHandle<Counter>| {
            [(); 20].map(|()| counter.execute(&Op::Add).unwrap().0)
        };
        let threads: Vec<_> =
            counters.iter().cycle().take(9).map(|one| scope.spawn(move || add(one))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    replies.sort_unstable();
    assert_eq!(replies, Vec::from_iter(1..=180));

    for expected in replies {
        let changes = feed.next_timeout(PATIENCE).unwrap().unwrap().changes;
        assert!(
            matches!(changes[..], [strandline::Change::Put { value, .. }] if value == expected)
        );
    }
}

#[test]
fn async_commands_and_writes_of_any_size_keep_their_order_and_share_syncs() {
    let (place, db) = open();
    let counters = register_all(&place, &db);
    let counts = Counter::open(&db).counts;
    let syncs = db.statistics().unwrap().syncs;

    // Every hundredth step sets the count with a plain write, and the commands after it must
    // continue from there. One write is so large that commands must wait until it is applied.
    let step = async |number: u64| match number % 100 {
        0 => {
            let mut batch = db.batch();
            batch.put(&counts, 0, 10 * number).unwrap();
            batch.put(&db, "ballast", vec![0; if number == 300 { 3 << 20 } else { 1 }]).unwrap();
            batch.commit_async().await.unwrap();
        }
        added => {
            let (count, _) = counters[0].execute_async(&Op::Add).await.unwrap();
            assert_eq!(count, 10 * (number - added) + added);
        }
    };

    // The machine waits at its first command, so that all others are queued behind it.
    let gate = crate::commands::Gate::new();
    let wait = Op::Wait(gate.path());
    let mut first = Box::pin(counters[0].execute_async(&wait));
    assert!(block_on(poll_once(&mut first)).is_none());
    let mut steps: Vec<_> = (0..600).map(|number| Box::pin(step(number))).collect();
    for step in &mut steps {
        assert!(block_on(poll_once(step)).is_none());
    }

    gate.open();
    block_on(first).unwrap();
    for step in steps {
        block_on(step);
    }
    assert!(db.statistics().unwrap().syncs - syncs < 150);
}

#[test]
fn a_slow_transaction_finishes_beside_a_stream_of_commands_on_its_key() {
    let (place, db) = open();
    let counters = register_all(&place, &db);
    let counts = Counter::open(&db).counts;
    let is_done = AtomicBool::new(false);

    let added: usize = std::thread::scope(|scope| {
        let add = |counter: &MachineHandle<Counter>| {
            let calls = std::iter::repeat_with(|| counter.execute(&Op::Add).unwrap());
            1 + calls.take_while(|_| !is_done.load(Ordering::Relaxed)).count()
        };
        let threads: Vec<_> =
            counters.iter().cycle().take(3).map(|one| scope.spawn(move || add(one))).collect();
        wait_for(|| (count(&db) > 10).then_some(()));

        let mut attempts = 0;
        let outcome = db.transact(|tx| {
            attempts += 1;
            let count = tx.get(&counts, 0)?.unwrap();
            std::thread::sleep(Duration::from_millis(100));

            // Any error ends the retries, and so fails the test if the transaction starves.
            if attempts > 30 { Err(Error::Closed) } else { tx.put(&counts, 0, count + 1_000_000) }
        });
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(count(&db), 1_000_000 + added as u64);
}

#[test]
fn a_failed_command_gives_a_typed_error_and_changes_nothing() {
    let (place, db) = open();
    let counters = register_all(&place, &db);
    let failure = |op| match counters[0].execute(&op) {
        Err(CounterError::Store(Error::Command(error))) => error,
        other => panic!("{other:?}"),
    };

    assert!(matches!(counters[0].execute(&Op::Fail), Err(CounterError::OnPurpose { count: 1 })));
    assert_eq!(failure(Op::Panic), CommandError::Panicked("on purpose".into()));
    assert!(matches!(failure(Op::Reply(1 << 20)), CommandError::TooLarge(_)));
    assert!(matches!(failure(Op::Carry("x".repeat(32 << 20))), CommandError::TooLarge(_)));
    for op in [Op::ReadOutside, Op::WriteOutside] {
        assert_eq!(failure(op), CommandError::Failed(Error::NestedTransaction.to_string()));
    }
    assert!(matches!(
        db.transact(|_| counters[0].execute(&Op::Add)),
        Err(CounterError::Store(Error::NestedTransaction))
    ));

    assert_eq!(counters[0].execute(&Op::Reply(500_000)).unwrap(), (1, "x".repeat(500_000)));
    db.drop_keyspace(&Counter::open(&db).counts).unwrap();
    assert!(matches!(failure(Op::Add), CommandError::Failed(reason) if reason.contains("dropped")));
}

/// Regression: each replica ran the command itself, and stored another value.
#[test]
fn a_machine_that_is_not_deterministic_leaves_all_replicas_equal() {
    let (place, db) = open();
    let counters = register_all(&place, &db);
    let (drawn, _) = counters[0].execute(&Op::Draw).unwrap();
    assert_eq!([count(&db), count(&place.elsewhere(&db))], [drawn; 2]);
}

#[test]
fn a_machine_is_registered_until_its_last_handle_is_dropped() {
    let (place, db) = open();
    let counter = register(&db).clone();
    assert!(matches!(db.register(Counter::open(&db)), Err(Error::InvalidArgument(_))));
    drop(counter);
    register_all(&place, &db)[0].execute(&Op::Add).unwrap();

    drop(db);
    assert_eq!(count(&place.open(&Db::options())), 1);
}

#[test]
fn the_feed_of_leaders_ends_when_the_store_is_closed() {
    let (_place, db) = open();
    let mut feed = db.leadership();
    feed.next().unwrap().unwrap();

    let waiting = std::thread::spawn(move || feed.last());
    db.close().unwrap();
    assert!(matches!(waiting.join().unwrap(), Some(Err(Error::Closed))));
}
