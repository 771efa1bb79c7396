//! After `READONLY`, a follower serves reads locally only while its state is provably recent
//! enough.

use super::harness::Cluster;
use crate::common::process::await_true;

/// Returns a follower that is connected to the leader.
fn follower(cluster: &Cluster) -> usize {
    let leader = cluster.leader();
    let index = (0..3).find(|index| *index != leader).unwrap();
    let mut client = cluster.client(index);
    client.await_word("info replication", "master_link_status:up");
    index
}

#[test]
#[ignore = "slow"]
fn a_follower_serves_stale_reads_only_within_the_bound() {
    // Only the users of a node's own file keep their rights on it without a majority.
    let mut cluster = Cluster::start_with(3, |_| "user = [\"local on nopass ~* +@all\"]");
    let at = follower(&cluster);
    let [mut strict, mut loose, mut other] = [at; 3].map(|index| cluster.client(index));
    strict.run(&["auth local any"]);
    loose.run(&["auth local any"]);
    other.run(&["readonly"]);

    strict.await_answer("set colour blue", "OK");
    assert_eq!(strict.ask("get colour"), "blue");
    assert_eq!(strict.info("stale_reads"), 0, "no client sent READONLY");

    // This bound is long enough for a loaded machine.
    strict.ask("config set stale-read-max-ms 600000");
    let setting = strict.ask("config get stale-read-max-ms");
    assert_eq!(setting, "stale-read-max-ms 600000");
    assert_eq!(loose.ask("readonly"), "OK");
    loose.await_answer("get colour", "blue");
    await_true("a stale read", || {
        loose.await_answer("get colour", "blue");
        strict.info("stale_reads") > 0
    });
    assert_eq!(strict.info("stale_read_max_ms"), 600_000);
    assert!(strict.info("staleness_ms") < 600_000);

    // Without a majority, linearizable reads fail but stale reads still work.
    for index in (0..3).filter(|index| *index != at) {
        cluster.kill(index);
    }
    // Each failing read first waits this long for an election.
    assert_eq!(strict.ask("config set write-timeout-ms 100"), "OK");
    strict.await_word("get colour", "CLUSTERDOWN");
    other.await_word("get colour", "may be out of date");
    assert_eq!(loose.ask("get colour"), "blue");
    // Stale reads stop when the bound is exceeded or after `READWRITE`.
    strict.ask("config set stale-read-max-ms 1");
    assert!(loose.ask("get colour").contains("CLUSTERDOWN"));
    strict.ask("config set stale-read-max-ms 600000");
    assert_eq!(loose.ask("get colour"), "blue");
    assert_eq!(loose.ask("readwrite"), "OK");
    assert!(loose.ask("get colour").contains("CLUSTERDOWN"));
    loose.ask("readonly");
    assert_eq!(loose.ask("get colour"), "blue");
    strict.ask("config set stale-read-max-ms 0");
    assert!(loose.ask("get colour").contains("CLUSTERDOWN"));
}
