//! The replication modes. `server/tests/simulated/scripts/chain.txt` tests a longer chain.

use crate::common::cluster::Cluster;
use crate::common::process::{assert_exit, await_answer, await_true};

#[test]
fn a_backup_takes_over_and_min_in_sync_refuses_writes() {
    let settings = |index| match index {
        2 => "commit = \"all\"\nelection-ms = 400\nwitness = true",
        _ => "commit = \"all\"\nelection-ms = 400",
    };
    let mut cluster = Cluster::launch(3, settings);
    cluster.client(0).await_answer("set key before", "OK");
    let primary = cluster.leader_among(&[0, 1]);
    let backup = 1 - primary;
    cluster.client(primary).await_word("info replication", "in_sync:1,2\r");

    cluster.kill(primary);
    let mut client = cluster.client(backup);
    client.await_word("get key", "before");
    client.await_answer("set key after", "OK");
    client.await_word("info replication", &format!("in_sync:{}\r", backup + 1));

    assert_exit(cluster.admin(backup, "set --min-in-sync 3"), 2, "at most 2");
    assert_eq!(cluster.admin(2, "set --min-in-sync 2").0, 0);
    client.await_word("set key after", "NOREPLICAS too few replicas are in sync");
    client.await_word("get key", "after");
    let is_named =
        |(code, text): (i32, String)| code == 1 && text.contains("refuses writes: too few");
    await_true("the status fails", || is_named(cluster.admin(2, "status")));
    cluster.restart(primary);
    client.await_answer("set key again", "OK");
}

#[test]
#[ignore = "slow"]
fn a_running_cluster_becomes_a_chain() {
    let cluster = Cluster::start_with(3, |_| "election-ms = 1500");
    let (code, text) = cluster.admin(1, "set --route chain --commit all --json");
    assert!(code == 0 && text.contains(r#""commit":"all""#), "{text}");
    let leader = cluster.leader();
    let [head, middle, tail] = [0, 1, 2].map(|hops| (leader + hops) % 3 + 1);
    let mut client = cluster.client(middle - 1);
    client.await_word("info replication", &format!("upstream:{head}\r\ndownstream:{tail}\r"));
    client.await_answer("set key value", "OK");

    // The hops come from the leader's report, which is left out if it is late.
    let is_chain = |text: &str| text.contains("route chain, commit all") && text.contains(" -> ");
    await_answer("cluster status", || Some(cluster.admin(0, "status").1), is_chain);
    assert!(client.ask("member mode route ring").contains("expected star or chain"));
}
