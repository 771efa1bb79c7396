//! Checks that the tests detect every deliberate bug of the log within a budget of seeds.
//!
//! This is a separate binary because canaries are switched on for the whole process. Release builds
//! contain no canaries.
#![cfg(debug_assertions)]

#[path = "wal/common/mod.rs"]
mod common;
use common::model::Family;
use common::scenarios::{self, misdirected_write};
use common::workload::Workload;

use std::panic::catch_unwind;
use std::time::Duration;

use strandline_disk::canary;

/// A seed that takes longer than this is reported as a hang.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Runs one seed and panics at a violation.
type Checker = fn(u64, Family);

fn simulation(seed: u64, family: Family) {
    Workload::new(seed, Some(family), false).run();
}

fn orphaned_writes(seed: u64, _: Family) {
    scenarios::orphaned_writes(seed);
}

fn flipped_bit(seed: u64, family: Family) {
    scenarios::flipped_bit(seed, None, family);
}

/// Each entry has a canary, its budget of seeds, the checker that must detect it, and a fragment of
/// the expected message.
const CANARIES: [(u8, u64, Checker, &str); 12] = [
    (canary::NO_DIRECTORY_SYNC_AFTER_CREATE, 50, simulation, ""),
    (canary::CORRUPTION_TAKEN_FOR_TORN_TAIL, 200, flipped_bit, "no error was reported"),
    (canary::SYNC_ERROR_IGNORED, 50, simulation, ""),
    (canary::SYNC_RETRIED_AND_BELIEVED, 50, simulation, ""),
    (canary::RECOVERY_TRUSTS_PAGE_CACHE, 1000, simulation, ""),
    (canary::RECYCLED_GROUPS_VALID_AGAIN, 200, simulation, ""),
    (canary::CHECKSUM_NOT_VERIFIED, 200, flipped_bit, "no error was reported"),
    (canary::POSITION_NOT_COVERED, 1000, misdirected_write, "no error was reported"),
    (canary::HALF_BATCH_VISIBLE, 200, simulation, "leaves nothing behind"),
    (canary::WATERMARK_STANDS_STILL, 50, simulation, "hangs"),
    (canary::LATE_WRITES_NOT_AWAITED, 200, orphaned_writes, ""),
    (canary::BATCH_SPANS_GROUPS, 200, simulation, "a batch is torn"),
];

/// Runs a checker on its own thread, so that a hang can be detected.
fn caught(checker: Checker, seed: u64, family: Family) -> Option<String> {
    let panic = catch_unwind(|| common::within(TIMEOUT, move || checker(seed, family))).err()?;
    let text = panic.downcast_ref::<String>().map(String::as_str);
    Some(text.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default().to_owned())
}

/// This is a single test because only one canary can be active in a process.
#[test]
#[ignore = "slow"]
fn every_canary_is_caught_within_its_budget() {
    let mut missed = Vec::new();
    let families = Family::ALL.into_iter();
    let cases = families.flat_map(|family| CANARIES.map(|canary| (family, canary)));
    for (family, (number, budget, checker, by)) in cases {
        canary::switch_on(number);
        let found = (1..=budget).find_map(|seed| {
            let reason = caught(checker, seed, family)?;
            reason.contains(by).then_some((seed, reason))
        });
        canary::switch_on(0);
        match found {
            Some((seed, reason)) => {
                println!("canary {number}, {family:?}: caught at seed {seed}: {reason}")
            }
            None => missed.push((family, number, budget)),
        }
    }
    assert!(missed.is_empty(), "not caught (family, number, budget): {missed:?}");
}
