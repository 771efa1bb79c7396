//! The scripts must notice deliberate bugs in the server.

use crate::run::{Run, tests_of};

/// Each bug must show within this many seeds.
const SEEDS_MAX: u64 = 8;

/// A canary, its script, a part of the test's title, and a part of the expected failure.
const CANARIES: &[(&str, &str, &str, &str)] = &[
    ("server/recalled-command-repeated", "proxy", "has been recalled", "expected 1"),
    ("server/setslot-trusts-old-map", "moves", "missed a move", "-MOVED"),
    #[cfg(feature = "lua")]
    ("server/slow-work-uses-up-retries", "failover", "behind a large one", "expected 1"),
    #[cfg(feature = "lua")]
    ("server/libraries-not-compared", "routing", "shards different", "expected -UNKNOWN"),
    ("server/placeholder-ignored", "spread_promises", "two nodes at once", "expected 1"),
    ("server/reader-fails-with-group", "moves", "XREAD", "expected s:"),
    ("server/new-node-trusts-its-users", "access", "empty disk", "dir /data"),
    ("server/users-not-awaited", "access", "revoked user", "dir /data"),
    ("server/full-leader-refuses-at-once", "full_disks", "steps aside", "-MISCONF"),
    ("server/full-disk-advice-ignores-majority", "full_disks", "one node down", "delete keys"),
    ("group/removal-without-grace", "removed", "distant leader", "took "),
    (
        "server/subscription-confirmed-early",
        "subscriptions",
        "once it is confirmed",
        "expected news 1",
    ),
    ("server/message-gap-ignored", "subscriptions", "was lost", "message news later"),
    ("server/cut-link-ignored", "subscriptions", "stays cut", "message news later"),
    ("node/early-response-dropped", "links", "dial it later", "took "),
    ("node/first-lookup-not-awaited", "lookups", "never found", "expected OK"),
    ("node/previous-addresses-forgotten", "lookups", "previous addresses", "expected OK"),
    ("cluster/users-acknowledged-early", "access", "revoked user", "dir /data"),
    ("cluster/users-lease-ignores-other-links", "access", "only another node", "dir /data"),
    ("redis/renewal-hides-write", "traffic", "same round", "expected 6000"),
    ("group/relay-acknowledges-for-downstream", "chain", "waits for the tail", "took "),
];

#[test]
#[ignore = "slow"]
fn each_canary_is_caught() {
    let mut missed = Vec::new();
    for &(canary, script, title, failure) in CANARIES {
        let tests = tests_of(script);
        let (subject, _) = tests.iter().find(|(_, test)| test.title.contains(title)).unwrap();
        let is_caught = |&seed: &u64| {
            let log = Run { subject: subject.clone(), seed, canary: canary.into() }
                .in_child()
                .err()
                .unwrap_or_default();
            log.split_once("panicked").is_some_and(|(_, message)| message.contains(failure))
        };

        match (1..=SEEDS_MAX).find(is_caught) {
            Some(seed) => println!("canary {canary} is caught with seed {seed}"),
            None => missed.push(canary),
        }
    }
    assert!(missed.is_empty(), "canaries {missed:?} were not caught");
}
