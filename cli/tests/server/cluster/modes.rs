//! The replication modes. `tests/system/processes/chain.py` tests a longer chain under load.

use super::harness::{Cluster, node_list, strandline};

/// Runs `strandline cluster ...` through a node, and returns its exit code and output.
fn admin(cluster: &Cluster, index: usize, words: &str) -> (Option<i32>, String) {
    let line = format!("cluster {words} --node 127.0.0.1:{}", cluster.ports[index]);
    let output = strandline(&line.split(' ').collect::<Vec<_>>());
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_backup_takes_over_and_min_in_sync_refuses_writes() {
    let (ports, list) = node_list(3);
    let settings = |_| "commit = \"all\"\nelection-ms = 400";
    let mut cluster = Cluster::launch_nodes((ports, list + "+witness"), &[], settings);
    cluster.client(0).await_answer("set key before", "OK");
    let primary = cluster.leader_among(&[0, 1]);
    let backup = 1 - primary;
    cluster.client(primary).await_word("info replication", "in_sync:1,2\r");

    cluster.kill(primary);
    let mut client = cluster.client(backup);
    client.await_word("get key", "before");
    client.await_answer("set key after", "OK");
    client.await_word("info replication", &format!("in_sync:{}\r", backup + 1));

    let (code, text) = admin(&cluster, backup, "set --min-in-sync 3");
    assert!(code == Some(2) && text.contains("at most 2"), "{text}");
    assert_eq!(admin(&cluster, 2, "set --min-in-sync 2").0, Some(0));
    client.await_word("set key after", "NOREPLICAS too few replicas are in sync");
    client.await_word("get key", "after");
    cluster.restart(primary);
    client.await_answer("set key again", "OK");
}

#[test]
fn a_running_cluster_becomes_a_chain() {
    let cluster = Cluster::start_with(3, |_| "election-ms = 1500");
    let (code, text) = admin(&cluster, 1, "set --route chain --commit all --json");
    assert!(code == Some(0) && text.contains(r#""commit":"all""#), "{text}");
    let leader = cluster.leader();
    let [head, middle, tail] = [0, 1, 2].map(|hops| (leader + hops) % 3 + 1);
    let mut client = cluster.client(middle - 1);
    client.await_word("info replication", &format!("upstream:{head}\r\ndownstream:{tail}\r"));
    client.await_answer("set key value", "OK");
    let (_, text) = admin(&cluster, 0, "status");
    assert!(text.contains("route chain, commit all") && text.contains(" -> "), "{text}");
    assert!(client.ask("member mode route ring").contains("expected star or chain"));
}
