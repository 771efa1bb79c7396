//! Runs programs with fixed seeds. `STRANDLINE_SEED` and `STRANDLINE_SEEDS` choose others.
//!
//! Canaries are switched on for the whole process, so the tests take turns.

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
        // The sweep ends when the program does before its fault.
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
    canary::switch_on(canary::NO_DIRECTORY_SYNC_AFTER_RENAME);
    let aim = Aim::LeastTried(Arc::default());
    let outcome = (0..500).find_map(|seed| {
        let program = Program::from_seed(seed).aiming(aim.clone());
        let found = run(&program, TIMEOUT).1?;
        let program = program.aiming(Aim::Number(found.crash.as_ref()?.number));
        let replayed = run(&program, TIMEOUT).1;
        let (shrunk, failure) = shrink(program.clone(), found.clone(), || false);
        Some((found, replayed, program, shrunk, failure))
    });
    canary::switch_on(0);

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
    assert!(!failure.message.contains("the contents are equal"), "{failure}");
    assert_eq!(run(&program, TIMEOUT).1, Some(failure));
}

#[cfg(debug_assertions)]
#[test]
fn every_canary_that_the_public_api_can_reach_is_caught() {
    use strandline_disk::canary;

    /// A canary that is missed needs a new kind of step rather than more seeds.
    const SEEDS: u64 = 5000;
    /// Each canary, with the seed at which the search starts. That seed has caught it before, which
    /// keeps this test short. If a change to the store moves it, copy the new one from the output.
    const CANARIES: &[(u8, u64)] = &[
        (canary::NO_DIRECTORY_SYNC_AFTER_CREATE, 0),
        (canary::NO_DIRECTORY_SYNC_AFTER_RENAME, 6),
        (canary::CORRUPTION_TAKEN_FOR_TORN_TAIL, 231),
        (canary::SYNC_ERROR_IGNORED, 4),
        (canary::SYNC_RETRIED_AND_BELIEVED, 14),
        (canary::RECOVERY_TRUSTS_PAGE_CACHE, 79),
        (canary::RECYCLED_GROUPS_VALID_AGAIN, 0),
        (canary::CHECKSUM_NOT_VERIFIED, 257),
        (canary::COMPACTION_DROPS_NEEDED, 0),
        (canary::POSITION_NOT_COVERED, 878),
        (canary::REWRITE_DROPS_LIVE_VALUE, 63),
        (canary::GAP_ACKNOWLEDGED, 23),
        (canary::BLOCK_VERIFIED_ONLY_ONCE, 466),
        (canary::RESERVE_SPENT_ON_GROWTH, 34),
        (canary::RESERVE_NOT_HELD, 34),
        (canary::RANGE_TOMBSTONE_FORGOTTEN_EARLY, 3),
        (canary::SEGMENT_BEGINS_EARLY, 1097),
        (canary::INGESTED_TABLES_TAKEN_FOR_ORPHANS, 48),
        (canary::INGESTED_INDEX_IGNORED, 1),
        (canary::RANGE_DELETION_CAUSES_NO_CONFLICT, 179),
        (canary::UNDONE_WRITES_COMMITTED, 3),
        (canary::RENAME_NOT_IN_MANIFEST, 5),
        (canary::SWAP_HALF_APPLIED, 8),
        (canary::RENEWED_KEY_PURGED, 2),
    ];

    let _turn = take_turn();
    let failure_of = |seed| run(&Program::from_seed(seed), TIMEOUT).1;
    for &(number, first) in CANARIES {
        canary::switch_on(number);
        let found = (first..first + SEEDS).find_map(|seed| Some((seed, failure_of(seed)?)));
        canary::switch_on(0);

        let (seed, failure) = found.unwrap_or_else(|| panic!("canary {number} was not caught"));
        println!("canary {number}: caught at seed {seed}: {failure}");
        assert_eq!(failure_of(seed), None, "seed {seed} also fails without the canary");
    }
}

/// No program writes enough to overflow the history against which transactions are validated.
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

        let mut batch = db.batch();
        batch.put(&db, "read", "")?;
        for _ in 0..=128 {
            batch.delete(&db, vec![0; KEY_LEN_MAX])?;
        }
        batch.commit().and_then(|_| tx.commit())
    };

    let _turn = take_turn();
    let outcomes = [canary::FORGOTTEN_WRITES_IGNORED, 0].map(|number| {
        canary::switch_on(number);
        commit()
    });
    assert!(matches!(outcomes, [Ok(_), Err(Error::Conflict)]), "{outcomes:?}");
}
