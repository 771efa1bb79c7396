//! Checks that the tests detect every deliberate bug of the log within a budget of seeds.
//!
//! This is a separate binary because canaries are switched on for the whole process. Release builds
//! contain no canaries.
//!
//! A *canary* is such a bug, behind a `canary!` switch in the log's code. Each one is tried on
//! every `Family`, which is a configuration of the simulated disk that imitates some real sync
//! methods.
#![cfg(debug_assertions)]

#[path = "wal/common/mod.rs"]
mod common;
use common::model::Family;
use common::scenarios::{self, Mark, misdirected_write};
use common::small_log::End;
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

fn reordered_zeros(seed: u64, _: Family) {
    scenarios::reordered_zeros(seed);
}

fn flipped_bit(seed: u64, family: Family) {
    scenarios::flipped_bit(seed, None, family);
}

fn follow_lost_end(_: u64, _: Family) {
    scenarios::follow_lost_end();
}

fn follow_lost_header(_: u64, _: Family) {
    scenarios::follow_lost_header(1100 << 10, 7, Mark::Stale, End::Killed);
}

fn skip_unneeded(_: u64, _: Family) {
    scenarios::skip_unneeded(End::Closed);
}

fn repair_with_windows_rules(seed: u64, _: Family) {
    scenarios::repair_with_windows_rules(seed);
}

fn resume_after_outages(seed: u64, family: Family) {
    scenarios::resume_after_outages(seed, family);
}

/// Each entry has a canary, its budget of seeds, the checker that must detect it, and a fragment of
/// the expected message.
const CANARIES: [(&str, u64, Checker, &str); 18] = [
    ("wal/no-directory-sync-after-create", 50, simulation, ""),
    ("wal/corruption-taken-for-torn-tail", 200, flipped_bit, "no error was reported"),
    ("wal/sync-error-ignored", 50, simulation, ""),
    ("wal/sync-retried-and-believed", 50, simulation, ""),
    ("wal/recovery-trusts-page-cache", 1000, simulation, ""),
    ("wal/recycled-groups-valid-again", 200, simulation, ""),
    ("wal/checksum-not-verified", 200, flipped_bit, "no error was reported"),
    ("wal/position-not-covered", 1000, misdirected_write, "no error was reported"),
    ("wal/half-batch-visible", 200, simulation, "leaves nothing behind"),
    ("wal/durable-lsn-stands-still", 50, simulation, "hangs"),
    ("disk/late-writes-not-awaited", 200, orphaned_writes, ""),
    ("wal/batch-spans-groups", 200, simulation, "a batch is torn"),
    ("wal/follower-ignores-watermark", 1, follow_lost_end, "no error was reported"),
    ("wal/follower-searches-only-nearby", 1, follow_lost_header, "no error was reported"),
    ("wal/needed-records-skipped", 1, skip_unneeded, "a needed record was skipped"),
    ("wal/replaced-segment-not-restored", 1, repair_with_windows_rules, "no such file"),
    ("wal/poison-drops-failed-groups", 10, resume_after_outages, ""),
    ("wal/group-overtakes-zeros", 10, reordered_zeros, ""),
];

/// Runs a checker on its own thread, so that a hang can be detected. Returns the message of its
/// panic, or `None` if it has noticed nothing.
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
    for (family, (name, budget, checker, by)) in cases {
        canary::switch_on(name);
        let found = (1..=budget).find_map(|seed| {
            let reason = caught(checker, seed, family)?;
            reason.contains(by).then_some((seed, reason))
        });
        canary::switch_off();
        match found {
            Some((seed, reason)) => {
                println!("canary {name}, {family:?}: caught at seed {seed}: {reason}")
            }
            None => missed.push((family, name, budget)),
        }
    }
    assert!(missed.is_empty(), "not caught (family, name, budget): {missed:?}");
}
