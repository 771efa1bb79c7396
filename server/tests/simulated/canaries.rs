//! The scripts must notice deliberate bugs in the server.

use strandline_disk::canary::*;

use crate::run::{Run, tests_of};

/// Each bug must show within this many seeds.
const SEEDS_MAX: u64 = 8;

/// A canary, its script, a part of the test's title, and a part of the expected failure.
const CANARIES: &[(u8, &str, &str, &str)] = &[
    (RECALLED_COMMAND_REPEATED, "proxy", "has been recalled", "expected (nil)"),
    (SETSLOT_TRUSTS_OLD_MAP, "moves", "missed a move", "-MOVED"),
    #[cfg(feature = "lua")]
    (SLOW_WORK_USES_UP_RETRIES, "failover", "behind a large one", "expected 1"),
    (READER_FAILS_WITH_GROUP, "moves", "XREAD", "expected s:"),
    (NEW_NODE_TRUSTS_ITS_USERS, "access", "empty disk", "dir /data"),
    (USERS_NOT_AWAITED, "access", "revoked user", "dir /data"),
    (FULL_LEADER_REFUSES_AT_ONCE, "full_disks", "steps aside", "-MISCONF"),
    (FULL_DISK_ADVICE_IGNORES_MAJORITY, "full_disks", "one node down", "delete keys"),
    (REMOVAL_WITHOUT_GRACE, "removed", "distant leader", "took "),
    (SUBSCRIPTION_CONFIRMED_EARLY, "subscriptions", "once it is confirmed", "expected news 1"),
    (MESSAGE_GAP_IGNORED, "subscriptions", "was lost", "message news later"),
    (CUT_LINK_IGNORED, "subscriptions", "stays cut", "message news later"),
    (EARLY_RESPONSE_DROPPED, "links", "dial it later", "took "),
    (USERS_ACKNOWLEDGED_EARLY, "access", "revoked user", "dir /data"),
    (RENEWAL_HIDES_WRITE, "traffic", "same round", "expected 6000"),
];

#[test]
#[ignore = "slow"]
fn each_canary_is_caught() {
    let mut missed = Vec::new();
    for &(canary, script, title, failure) in CANARIES {
        let tests = tests_of(script);
        let (subject, _) = tests.iter().find(|(_, test)| test.title.contains(title)).unwrap();
        let is_caught = |&seed: &u64| {
            let log =
                Run { subject: subject.clone(), seed, canary }.in_child().err().unwrap_or_default();
            log.split_once("panicked").is_some_and(|(_, message)| message.contains(failure))
        };

        match (1..=SEEDS_MAX).find(is_caught) {
            Some(seed) => println!("canary {canary} is caught with seed {seed}"),
            None => missed.push(canary),
        }
    }
    assert!(missed.is_empty(), "canaries {missed:?} were not caught");
}
