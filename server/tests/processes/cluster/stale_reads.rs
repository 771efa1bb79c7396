//! After `READONLY`, a follower serves reads locally.

use super::harness::Cluster;
use crate::common::process::await_true;

#[test]
#[ignore = "slow"]
fn a_follower_serves_stale_reads() {
    // This bound is long enough for a loaded machine.
    let cluster = Cluster::start_with(3, |_| "stale-read-max-ms = 600000");
    let mut client = cluster.client((cluster.leader() + 1) % 3);
    client.await_answer("set colour blue", "OK");

    client.run(&["readonly"]);
    await_true("a stale read", || {
        client.await_answer("get colour", "blue");
        client.info("stale_reads") > 0
    });
}
