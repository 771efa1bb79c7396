//! Tests that each write of a write group gets the outcome that it would get alone.

use std::time::Duration;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Fault;
use strandline_engine::KeyspaceId;

use super::*;
use crate::commit::Action;
use crate::commit::history::ReadSet;
use crate::commit::key_locks::Claim;
use crate::keys::range::Bounds;
use crate::testing::TestDisk;
use crate::writer::key_lock::Reach;
use crate::{Db, Keyspace};

type Commit<'a> = Box<dyn FnOnce() -> Result<Position> + Send + 'a>;

fn open(disk: &Arc<SimulatedDisk>, durability: Durability) -> Db {
    TestDisk::new(disk.clone()).open_with("/db", &Db::options().durability(durability)).unwrap()
}

fn put(db: &Db, keyspace: &Keyspace, key: &str) -> Commit<'static> {
    let mut batch = db.batch();
    batch.put(keyspace, key, "").unwrap();
    Box::new(|| batch.commit())
}

/// Begins a transaction that reads one key and writes another.
fn transaction(db: &Db, read: &str, written: &str) -> Commit<'static> {
    let mut tx = db.transaction();
    tx.get(db, read).and_then(|_| tx.put(db, written, "")).unwrap();
    Box::new(|| tx.commit())
}

fn keys(db: &Db) -> Vec<String> {
    db.iter().map(|pair| String::from_utf8(pair.unwrap().0).unwrap()).collect()
}

/// Takes all permits but `left`.
fn take_permits(writer: &Writer, durability: Durability, left: usize) -> impl Sized {
    let limits = if durability == Durability::Disk { SYNCED_LIMITS } else { UNSYNCED_LIMITS };
    (left..limits.permits)
        .map(|_| {
            writer.role().local().unwrap().groups.groups(durability).join(WriteSet::of_ops([]))
        })
        .collect::<Vec<_>>()
}

/// Makes the commits wait in one group, in this order, and calls `meanwhile` before they go on.
/// A commit that panics counts as `Forked`, which none of them can return.
fn in_one_group<const N: usize>(
    db: &Db,
    commits: [Commit<'_>; N],
    meanwhile: impl FnOnce(),
) -> [Result<Position>; N] {
    let writer = db.store().writer().unwrap();
    let groups = writer.role().local().unwrap().groups.groups(db.store().durability());
    std::thread::scope(|scope| {
        let permits = take_permits(&writer, db.store().durability(), 0);
        let threads = commits.map(|commit| {
            let before = groups.len();
            let thread = scope.spawn(commit);
            while groups.len() == before {
                assert!(!thread.is_finished(), "the write joins the group");
                std::thread::yield_now();
            }
            thread
        });

        meanwhile();
        drop(permits);
        threads.map(|thread| thread.join().unwrap_or(Err(Error::Forked)))
    })
}

#[test]
fn each_write_of_a_group_is_a_commit_of_its_own_and_survives_a_crash() {
    for durability in [Durability::Disk, Durability::Memory] {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, durability);
        let commits = [put(&db, &db, "a"), transaction(&db, "x", "b"), put(&db, &db, "c")];
        let positions = in_one_group(&db, commits, || ()).map(Result::unwrap);
        assert_eq!(positions, [1, 2, 3].map(|index| db.position_of(index)));
        assert_eq!(keys(&db), ["a", "b", "c"]);

        if durability == Durability::Disk {
            disk.power_cut()
        } else {
            disk.kill()
        }
        drop(db);
        let db = open(&disk, durability);
        assert_eq!(keys(&db), ["a", "b", "c"]);

        let mut feed = db.changes(Position(0)).unwrap();
        for position in positions {
            let commit = feed.try_next().unwrap().unwrap();
            assert_eq!((commit.position, commit.changes.len()), (position, 1));
        }
    }
}

#[test]
fn a_transaction_conflicts_with_an_earlier_write_of_its_group_but_not_with_a_later_one() {
    let db = open(&SimulatedDisk::new(1), Durability::Disk);
    let commits = [("a", "b"), ("b", "a"), ("a", "c"), ("d", "a")]
        .map(|(read, written)| transaction(&db, read, written));

    // The third is valid, because the second is not committed.
    let outcomes = in_one_group(&db, commits, || ());
    assert!(matches!(outcomes, [Ok(_), Err(Error::Conflict), Ok(_), Ok(_)]), "{outcomes:?}");
}

#[test]
fn each_write_of_a_group_gets_its_own_error() {
    let disk = SimulatedDisk::new(1);
    let db = open(&disk, Durability::Disk);
    let dropped = db.keyspace("dropped").unwrap();
    let expiring: Keyspace = db.expiring_keyspace("expiring").unwrap();
    expiring.put_with_ttl("key", "", Duration::from_secs(60)).unwrap();

    // These keys exceed the 8 MiB of the history, so it forgets the write to `forgotten`.
    let old = transaction(&db, "forgotten", "old");
    let mut batch = db.batch();
    batch.put(&db, "forgotten", "").unwrap();
    for _ in 0..=128 {
        batch.delete(&db, vec![0; engine::KEY_LEN_MAX]).unwrap();
    }
    batch.commit().unwrap();

    let outdated = transaction(&db, "changed", "outdated");
    db.put("changed", "").unwrap();
    let mut late = db.transaction();
    late.get(&expiring, "key").and_then(|_| late.put(&db, "late", "")).unwrap();

    let late = Box::new(|| late.commit());
    let commits = [put(&db, &dropped, "key"), old, outdated, late, put(&db, &db, "valid")];
    let [refused, conflicts @ .., valid] = in_one_group(&db, commits, || {
        db.drop_keyspace(&dropped).unwrap();
        disk.advance_clock(Duration::from_secs(61));
    });
    assert!(matches!(refused, Err(Error::KeyspaceDropped { .. })), "{refused:?}");
    assert!(conflicts.iter().all(|outcome| matches!(outcome, Err(Error::Conflict))));
    valid.unwrap();
    assert_eq!(keys(&db), ["changed", "forgotten", "valid"]);
}

#[test]
fn a_full_disk_refuses_the_puts_of_a_group_but_takes_its_deletions() {
    let disk = SimulatedDisk::new(1);
    let db = open(&disk, Durability::Disk);
    db.put("old", "").unwrap();

    let mut deletion = db.batch();
    deletion.delete(&db, "old").unwrap();
    let outcomes = in_one_group(&db, [put(&db, &db, "a"), Box::new(|| deletion.commit())], || {
        disk.set_capacity(Some(disk.used()));
        db.store().engine().unwrap().reserve().unwrap().measure();
    });
    assert!(matches!(outcomes, [Err(Error::DiskFull(_)), Ok(_)]), "{outcomes:?}");
    assert!(keys(&db).is_empty());
}

#[test]
fn a_group_that_the_journal_refuses_is_synced() {
    let disk = SimulatedDisk::new(1);
    let db = open(&disk, Durability::Memory);
    db.put("a", "").unwrap();

    let fail = || disk.fail_at(disk.operations() + 1, Fault::ShortWrite);
    let outcomes = in_one_group(&db, ["b", "c"].map(|key| put(&db, &db, key)), fail);
    assert!(outcomes.iter().all(Result::is_ok));
    disk.power_cut();
    drop(db);
    assert_eq!(keys(&open(&disk, Durability::Memory)), ["a", "b", "c"]);
}

#[test]
fn no_write_of_a_group_succeeds_if_the_disk_fails_or_the_store_is_closed() {
    for durability in [Durability::Disk, Durability::Memory] {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, durability);
        let fail = || disk.fail_at(disk.operations() + 1, Fault::Kill);
        let outcomes = in_one_group(&db, ["a", "b"].map(|key| put(&db, &db, key)), fail);
        assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");

        let db = open(&SimulatedDisk::new(1), durability);
        let close = || db.clone().close().unwrap();
        let outcomes = in_one_group(&db, ["a", "b"].map(|key| put(&db, &db, key)), close);
        assert!(matches!(outcomes, [Err(Error::Closed), Err(Error::Closed)]), "{outcomes:?}");
    }
}

#[test]
fn the_members_of_a_leader_that_panics_learn_that_their_outcome_is_unknown() {
    let db = open(&SimulatedDisk::new(1), Durability::Disk);
    let writer = db.store().writer().unwrap();

    // The leader panics on this write, because it is not a batch.
    let fatal = Box::new(|| {
        let write = Arc::new(Write::durable(Action::CreateKeyspace("name".into())));
        drop(
            writer
                .role()
                .local()
                .unwrap()
                .groups
                .groups(Durability::Disk)
                .join(WriteSet::of(&write)),
        );
        Ok(Position(0))
    });
    let outcomes = in_one_group(&db, [put(&db, &db, "a"), put(&db, &db, "b"), fatal], || ());
    assert!(matches!(outcomes, [Err(Error::Forked), Err(Error::Unknown), _]), "{outcomes:?}");

    assert_eq!(writer.role().local().unwrap().groups.groups(Durability::Disk).len(), 0);
    db.put("later", "").unwrap();
}

#[test]
fn writes_that_wait_for_a_key_lock_delay_no_other_write() {
    let db = open(&SimulatedDisk::new(1), Durability::Disk);
    let writer = db.store().writer().unwrap();
    let reads = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(b"claimed"))].into_iter());
    let key_lock = writer.key_lock(Reach::ThisProcess);
    key_lock.acquire(&Claim { reads, ..Claim::default() }, Duration::from_secs(3600)).unwrap();

    // The last commit releases the key lock, so the first can only follow it.
    let free = put(&db, &db, "free");
    let last = Box::new(move || free().inspect(|_| drop(key_lock)));
    let positions = in_one_group(&db, [put(&db, &db, "claimed"), last], || ());
    assert_eq!(positions.map(Result::unwrap), [2, 1].map(|index| db.position_of(index)));
}

#[test]
fn many_threads_lose_no_update_and_get_distinct_positions() {
    const THREADS: usize = 24;
    const ROUNDS: usize = 20;
    let db = Db::temporary().unwrap();
    let writer = db.store().writer().unwrap();
    let levels = [Durability::Disk, Durability::Memory];

    // With one permit left, groups form on two cores too.
    let _permits = levels.map(|level| take_permits(&writer, level, 1));
    let increment = |key: u8, durability| loop {
        let mut tx = db.transaction();
        tx.set_durability(durability);
        let len = tx.get(&db, [key]).unwrap().map_or(0, |value| value.len());
        tx.put(&db, [key], vec![0; len + 1]).unwrap();
        match tx.commit() {
            Err(Error::Conflict) => {}
            outcome => return outcome.unwrap(),
        }
    };
    let run = |thread: usize| {
        let step = |round| increment(((thread + round) % 10) as u8, levels[thread % 2]);
        (0..ROUNDS).map(step).collect::<Vec<_>>()
    };

    let mut positions = std::thread::scope(|scope| {
        let threads: [_; THREADS] = std::array::from_fn(|n| scope.spawn(move || run(n)));
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    positions.sort_unstable();
    assert!(positions.into_iter().eq((1..=THREADS * ROUNDS).map(|n| db.position_of(n as u64))));
    assert_eq!(db.iter().map(|pair| pair.unwrap().1.len()).sum::<usize>(), THREADS * ROUNDS);
}

/// A canary affects its whole process, so this test runs in a process of its own.
#[test]
#[cfg(debug_assertions)]
fn the_canaries_of_groups_are_caught() {
    const IS_CHILD: &str = "STRANDLINE_TEST_CANARIES";
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("the_canaries_of_groups").env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }

    let canaries: [(&str, fn()); 2] = [
        (
            "library/group-acknowledged-without-waiting",
            each_write_of_a_group_is_a_commit_of_its_own_and_survives_a_crash,
        ),
        (
            "library/conflict-in-group-ignored",
            a_transaction_conflicts_with_an_earlier_write_of_its_group_but_not_with_a_later_one,
        ),
    ];
    for (canary, test) in canaries {
        canary::switch_on(canary);
        assert!(std::panic::catch_unwind(test).is_err(), "{canary} is not caught");
    }
}
