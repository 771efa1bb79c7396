//! Runs programs with fixed seeds. `STRANDLINE_SEED` and `STRANDLINE_SEEDS` choose others.
//!
//! A *canary* is a deliberate bug that the fuzzer must detect. Canaries are switched on for the
//! whole process, so the tests take turns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crash_fuzzer::{Aim, FailureKind, Program, TIMEOUT, Tally, run, shrink};
use strandline_disk::simulated::Fault;

fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// Runs a program that must pass. Otherwise it is shrunk, and the test fails.
fn pass(seed: u64, program: Program) -> Tally {
    let (tally, failure) = run(&program, TIMEOUT);
    if let Some(failure) = failure {
        let (program, failure) = shrink(program, failure, || false);
        panic!("seed {seed}: {failure}\n{program}");
    }
    tally
}

#[test]
#[ignore = "slow"]
fn the_store_survives_every_kind_of_fault() {
    let _turn = take_turn();
    let (first, mut all) = (number("STRANDLINE_SEED", 0), Tally::default());
    for seed in first..first + number("STRANDLINE_SEEDS", 100) {
        all += pass(seed, Program::from_seed(seed));
    }
    println!("{all:?}");
}

/// Regression: a live value of 7 bytes and the byte after it were taken for an erased value.
#[test]
fn a_short_value_is_not_taken_for_an_erased_one() {
    let _turn = take_turn();
    let seed = 233_795_978;
    pass(seed, Program::from_seed(seed));
}

/// Regression: a write failed for a flush, and a reader took its writer's store for a copy.
#[test]
fn a_failed_flush_and_an_opening_on_a_full_disk_are_survived() {
    let _turn = take_turn();
    for seed in [338, 388] {
        pass(seed, Program::from_seed(seed));
    }
}

/// `STRANDLINE_STRIDE` sets the step between the operations that are tried, and
/// `STRANDLINE_EXHAUSTIVE=1` lowers its default.
#[test]
#[ignore = "slow"]
fn the_store_survives_every_fault_at_every_operation() {
    let _turn = take_turn();
    let is_exhaustive = number("STRANDLINE_EXHAUSTIVE", 0) == 1;
    let stride = number("STRANDLINE_STRIDE", if is_exhaustive { 23 } else { 115 });
    // These programs make 1,000 to 2,000 operations, and the cost is quadratic in that number.
    // The second fills the disk with files of the default size, and the third with tiny ones.
    for seed in [1, 3, 10] {
        // If the planned kill never happens, the program has fewer operations, and the sweep ends.
        let is_reached = |after: &u64| {
            let program = |fault| Program::from_seed(seed).with_only_fault(*after, fault);
            Fault::ALL.map(|fault| pass(seed, program(fault))).iter().any(|tally| tally.kills > 0)
        };
        let last = (seed * 5..).step_by(stride as usize).take_while(is_reached).last();
        println!("seed {seed}: tried up to operation {last:?}");
        assert!(last > Some(100), "the program of seed {seed} is too short");
    }
}

#[test]
fn a_seed_always_gives_the_same_disk_operations() {
    let _turn = take_turn();
    for seed in 0..15 {
        let program = Program::from_seed(seed);
        assert_eq!(run(&program, TIMEOUT), run(&program, TIMEOUT), "seed {seed}");
    }
}

#[test]
fn aimed_crashes_do_not_change_what_the_steps_do() {
    let _turn = take_turn();
    for seed in 0..4 {
        let plain = pass(seed, Program::from_seed(seed));
        let aimed = pass(seed, Program::from_seed(seed).aiming(Aim::LeastTried(Arc::default())));
        assert!(aimed.aimed_crashes > 0, "seed {seed}");
        assert_eq!(aimed.fingerprint, plain.fingerprint, "seed {seed}");
    }
}

#[cfg(debug_assertions)]
#[test]
fn a_failure_that_needs_an_aimed_crash_replays_by_its_number_and_shrinks() {
    use strandline_disk::canary;

    let _turn = take_turn();
    canary::switch_on("disk/no-directory-sync-after-rename");
    let aim = Aim::LeastTried(Arc::default());
    let outcome = (0..500).find_map(|seed| {
        let program = Program::from_seed(seed).aiming(aim.clone());
        let found = run(&program, TIMEOUT).1?;
        let program = program.aiming(Aim::Number(found.crash.as_ref()?.number));
        let replayed = run(&program, TIMEOUT).1;
        let (shrunk, failure) = shrink(program.clone(), found.clone(), || false);
        Some((found, replayed, program, shrunk, failure))
    });
    canary::switch_off();

    let (found, replayed, program, shrunk, failure) = outcome.expect("an aimed crash fails");
    println!("{shrunk}{failure}");
    assert_eq!(replayed, Some(found));
    assert!(shrunk.lines().len() < program.lines().len(), "{shrunk}");
    assert_eq!(run(&shrunk, TIMEOUT).1, None, "it also fails without the canary");
}

#[test]
fn a_disk_that_ignores_fsync_loses_a_write_in_a_few_steps() {
    let _turn = take_turn();
    let lost = (0..50).find_map(|seed| {
        let program = Program::from_seed(seed).ignoring_fsync(true);
        let failure = run(&program, TIMEOUT).1?;
        (failure.kind == FailureKind::LostWrite).then(|| shrink(program, failure, || false))
    });
    let (program, failure) = lost.expect("a write is lost");
    assert!(program.lines().len() <= 5, "{program}");
    assert!(program.lines().iter().any(|line| line.contains("put ")), "{program}");
    assert!(!failure.message.contains("the contents are equal"), "{failure}");
    assert_eq!(run(&program, TIMEOUT).1, Some(failure));
}

#[cfg(debug_assertions)]
#[test]
fn every_canary_that_the_public_api_can_reach_is_caught() {
    /// Each canary, with the seed at which the search starts. That seed has caught it before, which
    /// keeps this test short. If a change to the store moves it, copy the new one from the output.
    const CANARIES: &[(&str, u64)] = &[
        ("wal/no-directory-sync-after-create", 0),
        ("disk/no-directory-sync-after-rename", 13),
        ("wal/corruption-taken-for-torn-tail", 413),
        ("wal/sync-error-ignored", 4),
        ("wal/sync-retried-and-believed", 14),
        ("wal/recovery-trusts-page-cache", 93),
        ("wal/recycled-groups-valid-again", 2),
        ("wal/checksum-not-verified", 275),
        ("engine/compaction-drops-needed", 0),
        ("wal/position-not-covered", 6189),
        ("engine/rewrite-drops-live-value", 63),
        ("wal/gap-acknowledged", 33),
        ("engine/block-verified-only-once", 533),
        ("disk/reserve-spent-on-growth", 34),
        ("disk/reserve-not-held", 34),
        ("engine/range-tombstone-forgotten-early", 3),
        ("wal/segment-begins-early", 1395),
        ("wal/group-overtakes-zeros", 265),
        ("engine/ingested-tables-taken-for-orphans", 48),
        ("engine/ingested-index-ignored", 1),
        ("library/range-deletion-causes-no-conflict", 244),
        ("library/undone-writes-committed", 3),
        ("engine/rename-not-in-manifest", 5),
        ("engine/swap-half-applied", 8),
        ("library/renewed-key-purged", 2),
        ("wal/erasure-recycles-segments", 0),
        ("wal/erasure-keeps-stale-tails", 289),
        ("engine/erasure-skips-compaction", 0),
        ("engine/erasure-keeps-value-files", 5),
        ("engine/erasure-ignores-readers", 0),
        ("library/erasure-keeps-journal", 3),
        ("library/erasure-keeps-expired-keys", 3),
        ("library/erasure-ignores-retained-commits", 14),
    ];
    assert_caught(CANARIES);
}

#[cfg(debug_assertions)]
#[test]
fn the_canary_of_each_background_job_is_caught() {
    assert_caught(&[
        ("library/queue-hides-errors", 1),
        ("library/expiry-sleeps-for-ever", 1),
        ("library/backups-end-at-a-failure", 1),
        ("library/monitor-misses-critical-problems", 1),
    ]);
}

/// Takes the name of each canary, and the seed at which the search for it starts.
#[cfg(debug_assertions)]
fn assert_caught(canaries: &[(&str, u64)]) {
    use strandline_disk::canary;

    /// A canary that is missed needs a new kind of step rather than more seeds.
    const SEEDS: u64 = 5000;

    let _turn = take_turn();
    let failure_of = |seed| run(&Program::from_seed(seed).without_windows_rules(), TIMEOUT).1;
    for &(name, first) in canaries {
        canary::switch_on(name);
        let found = (first..first + SEEDS).find_map(|seed| Some((seed, failure_of(seed)?)));
        canary::switch_off();

        let (seed, failure) = found.unwrap_or_else(|| panic!("canary {name} was not caught"));
        println!("canary {name}: caught at seed {seed}: {failure}");
        assert_eq!(failure_of(seed), None, "seed {seed} also fails without the canary");
    }
}

#[cfg(debug_assertions)]
#[test]
fn the_canaries_of_windows_are_caught_only_with_its_rules() {
    use strandline_disk::canary;

    let _turn = take_turn();

    // Each search starts at a seed that has caught the canary before.
    for (name, first) in [("disk/name-not-flushed", 2), ("disk/removal-not-flushed", 182)] {
        let program = |seed| Program::from_seed(seed).aiming(Aim::LeastTried(Arc::default()));
        canary::switch_on(name);
        let found =
            (first..first + 500).find_map(|seed| Some((seed, run(&program(seed), TIMEOUT).1?)));
        let on_linux =
            found.as_ref().map(|(seed, _)| run(&program(*seed).without_windows_rules(), TIMEOUT).1);
        canary::switch_off();

        let (seed, failure) = found.unwrap_or_else(|| panic!("canary {name} was not caught"));
        println!("canary {name}: caught at seed {seed}: {failure}");
        assert_eq!(on_linux, Some(None), "seed {seed} also fails with the rules of Linux");
        pass(seed, program(seed));
    }
}

/// No program combines the two, because erased values may come back in a power cut.
#[test]
fn an_erasure_with_the_rules_of_windows_leaves_no_file_with_a_deleted_value() {
    use strandline::testing::TestDisk;
    use strandline::{Db, Durability};

    let _turn = take_turn();
    let disk = strandline_disk::SimulatedDisk::new(1);
    disk.set_windows_rules(true);
    let options = Db::options().durability(Durability::Memory);
    let open = || TestDisk::new(Arc::clone(&disk)).open_with("/db", &options).unwrap();

    let db = open();
    db.put("deleted", "a secret").unwrap();
    db.delete("deleted").unwrap();
    db.erase_deleted().unwrap();
    db.put("kept", "value").unwrap();
    db.sync().unwrap();
    for file in disk.files() {
        let bytes = disk.visible_content(&file.path).unwrap();
        assert!(!bytes.windows(8).any(|bytes| bytes == b"a secret"), "{file:?}");
    }

    disk.power_cut();
    assert_eq!(open().iter().count(), 1);
}

/// Transactions are validated against a bounded history of written keys. No generated program
/// overflows that history, so this canary needs a test of its own.
#[cfg(debug_assertions)]
#[test]
fn the_canary_of_old_transactions_is_caught() {
    use strandline::{Db, Error, KEY_LEN_MAX};
    use strandline_disk::canary;

    let commit = || {
        let db = Db::temporary()?;
        let mut tx = db.transaction();
        tx.get(&db, "read")?;
        tx.put(&db, "written", "")?;

        // Change the key that the transaction has read. 129 keys of 64 KiB then overflow the
        // history of 8 MiB, so that it forgets this write.
        let mut batch = db.batch();
        batch.put(&db, "read", "")?;
        for _ in 0..=128 {
            batch.delete(&db, vec![0; KEY_LEN_MAX])?;
        }
        batch.commit().and_then(|_| tx.commit())
    };

    let _turn = take_turn();

    // With the canary, the commit wrongly succeeds. No canary has the name "none".
    let outcomes = ["library/forgotten-writes-ignored", "none"].map(|name| {
        canary::switch_on(name);
        commit()
    });
    assert!(matches!(outcomes, [Ok(_), Err(Error::Conflict)]), "{outcomes:?}");
}
