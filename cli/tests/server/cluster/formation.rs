//! Creating a cluster with `cluster init`, and changing its leader and addresses.

use std::process::Stdio;

use super::harness::{Cluster, node_list, strandline};
use crate::common::directory::Directory;
use crate::common::process::{Client, await_answer, clean_command, serve};

#[test]
fn initialized_directories_run_only_in_their_own_cluster() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.await_answer("set a 1", "OK");
    let info = client.ask("info replication");
    let id = info.lines().find_map(|line| line.strip_prefix("cluster_id:")).unwrap().to_owned();
    assert_ne!(id, "1");
    // The configuration file names the cluster, so a restart rejoins it.
    cluster.kill(2);
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "1");

    // A second `init` is refused and names the owner of the directory.
    let (_, other) = node_list(3);
    let dir = cluster.dir.0.to_str().unwrap().to_owned();
    let again = strandline(&["cluster", "init", &other, "--dir", &dir]);
    let output = String::from_utf8_lossy(&again.stderr).into_owned();
    assert_eq!(again.status.code(), Some(3), "{output}");
    assert!(output.contains(&format!("node 1 of cluster {id}")), "{output}");

    // A node's directory opens neither standalone nor in a cluster with another ID.
    cluster.kill(2);
    let node = format!("{dir}/node-3");
    let alone = refused(&["--dir", &node, "--listen", "127.0.0.1:0"]);
    assert!(alone.contains(&format!("node 3 of cluster {id}")), "{alone}");
    let list = other.as_str();
    let elsewhere =
        refused(&["--dir", &node, "--listen", "127.0.0.1:0", "--node-id", "3", "--cluster", list]);
    assert!(elsewhere.contains("node 3 of cluster 1"), "{elsewhere}");

    // Nor does it open as a witness, which the other nodes would still count as a copy.
    let as_witness = format!("{other}+witness");
    let flags = ["--node-id", "3", "--cluster", &as_witness, "--cluster-id", &id];
    let witness = refused(&[&["--dir", &node, "--listen", "127.0.0.1:0"][..], &flags].concat());
    assert!(witness.contains("whether it is a witness"), "{witness}");
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "1");
}

#[test]
fn a_tls_cluster_rejects_a_node_without_a_certificate() {
    let mut cluster = Cluster::start_with_tls(3);
    cluster.client(0).await_answer("set a 1", "OK");
    cluster.kill(2);
    // Restart the same node without its certificate.
    let file = cluster.settings(2);
    let with = std::fs::read_to_string(&file).unwrap();
    let lines = with.lines().filter(|line| !line.contains("tls"));
    let without = lines.collect::<Vec<_>>().join("\n");
    assert!(without.lines().count() < with.lines().count(), "{with}");
    std::fs::write(&file, without).unwrap();
    cluster.restart(2);
    let leader = cluster.leader_among(&[0, 1]);
    cluster.client(leader).await_answer("set a 2", "OK");
    let info = cluster.client(2).ask("info replication");
    assert!(info.contains("leader_id:0") || !info.contains("leader_id:"), "{info}");
    cluster.kill(2);
    std::fs::write(&file, with).unwrap();
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "2");
}

/// Returns the error message of a `serve` that must fail.
fn refused(args: &[&str]) -> String {
    let out = clean_command(env!("CARGO_BIN_EXE_strandline"))
        .arg("serve")
        .args(args)
        .stdout(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(out.status.code(), Some(3), "{out:?}");
    String::from_utf8_lossy(&out.stderr).into_owned()
}

#[test]
fn a_node_that_waits_for_its_cluster_does_not_claim_to_be_the_master() {
    let dir = Directory::new();
    let (ports, list) = node_list(3);
    let made = strandline(&["cluster", "init", &list, "--dir", dir.0.to_str().unwrap()]);
    assert!(made.status.success(), "{made:?}");

    let mut alone = serve(|command| {
        command.arg("--config").arg(dir.0.join("node-1.toml"));
    });
    let mut client = Client::connect(ports[0]).unwrap();
    let (info, role) = (client.ask("info replication"), client.ask("role"));
    alone.kill().unwrap();
    alone.wait().unwrap();

    assert!(info.contains("role:slave") && role.starts_with("slave"), "{info} {role}");
}

#[test]
fn init_prints_json() {
    let dir = Directory::new();
    let (ports, list) = node_list(3);
    let made = strandline(&["cluster", "init", &list, "--dir", dir.0.to_str().unwrap(), "--json"]);
    assert!(made.status.success(), "{made:?}");
    let text = String::from_utf8(made.stdout).unwrap();
    for expected in ["\"cluster_id\"", "serve --config", &format!("--node 127.0.0.1:{}", ports[0])]
    {
        assert!(text.contains(expected), "{text}");
    }
    let none = strandline(&["cluster", "init", "--dir", dir.0.to_str().unwrap()]);
    assert_eq!(none.status.code(), Some(2), "{none:?}");
}

/// `FAILOVER` must reject invalid arguments and accept any host name of the target.
#[test]
fn a_mistyped_failover_changes_nothing() {
    let cluster = Cluster::start(2);
    let leader = cluster.leader();
    let (mut client, other) = (cluster.client(leader), cluster.ports[1 - leader]);
    for line in ["failover to 127.0.0.1", "failover abrot", "failover timeout"] {
        assert_eq!(client.ask(line), "-ERR syntax error", "{line}");
    }
    assert!(client.ask("failover to localhost 1").contains("is not a replica"));
    assert_eq!(client.ask(&format!("failover to localhost {other}")), "OK");
}

/// Regression: `FAILOVER` replied `OK` although Raft then abandoned the transfer.
#[test]
fn failover_replies_ok_only_when_the_target_leads() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let target = (leader + 1) % 3;
    let failover = format!("failover to localhost {}", cluster.ports[target]);
    cluster.kill(target);
    let reply = cluster.client(leader).ask(&failover);
    assert!(reply.starts_with('-'), "{reply}");

    cluster.restart(target);
    let ask = || Some(cluster.client(cluster.leader()).ask(&failover));
    await_answer(&failover, ask, |reply| reply == "OK");
    assert_eq!(cluster.leader(), target);
}

/// Only a majority can change the stored peer addresses. If all nodes move, they must use the
/// configured addresses to find each other.
#[test]
fn nodes_that_all_moved_use_their_configured_addresses() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).await_answer("set a 1", "OK");
    // Move one node first, so that the cluster stores peer addresses.
    cluster.kill(2);
    cluster.renumber(&[2]);
    cluster.restart(2);
    let settings = std::fs::read_to_string(cluster.settings(2)).unwrap();
    let (_, node) = settings.split_once("3=").unwrap();
    let node: String = node.chars().take_while(|end| !"\",'".contains(*end)).collect();
    let any = format!("127.0.0.1:{}", cluster.ports[0]);
    let added = strandline(&["cluster", "add", &format!("3={node}"), "--node", &any]);
    assert!(added.status.success(), "{added:?}");
    cluster.client(2).await_answer("get a", "1");
    (0..3).for_each(|index| cluster.kill(index));
    cluster.renumber(&[0, 1, 2]);
    (0..3).for_each(|index| cluster.restart(index));
    let leader = cluster.leader();
    assert_eq!(cluster.client(leader).ask("get a"), "1");
    cluster.client(leader).await_answer("set a 2", "OK");

    let settings = std::fs::read_to_string(cluster.settings(2)).unwrap();
    let (_, node) = settings.split_once("3=").unwrap();
    let node: String = node.chars().take_while(|end| !"\",'".contains(*end)).collect();
    let any = format!("127.0.0.1:{}", cluster.ports[leader]);
    assert!(strandline(&["cluster", "add", &format!("3={node}"), "--node", &any]).status.success());
    cluster.client(0).await_word("sentinel sentinels mymaster", &cluster.ports[2].to_string());
}

#[test]
fn removing_the_leader_changes_the_map_and_its_acceptors() {
    let cluster = Cluster::start_with(3, |_| "election-ms = 600");
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    cluster.client(other).await_answer("set a 1", "OK");
    let address = format!("127.0.0.1:{}", cluster.ports[other]);
    let run = |words: &[&str]| {
        let output = strandline(&[&["cluster"], words, &["--node", &address]].concat());
        Some(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    await_answer("status", || run(&["status"]), |text| text.contains(", acceptors 1,2,3\n"));

    let removed = run(&["remove", &(leader + 1).to_string()]).unwrap();
    assert!(removed.contains("is removed"), "{removed}");
    let has_one_acceptor = |text: &str| {
        let acceptors = text.lines().find_map(|line| line.split_once(", acceptors "));
        acceptors.is_some_and(|(_, list)| list.len() == 1 && list != (leader + 1).to_string())
    };
    await_answer("status", || run(&["status"]), has_one_acceptor);
    cluster.client(other).await_answer("set a 2", "OK");
    assert!(!cluster.client(leader).ask("sentinel myid").is_empty());
    let again = cluster.client(other).ask(&format!("member add {}=localhost:1@2", leader + 1));
    assert!(again.contains("was used before"), "{again}");
}
