//! Founding a cluster with the setting `join`, and joining it later.

use std::fs;
use std::thread;

use rustix::process::Signal;

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_exit, assert_has, await_answer, run_line};

/// Gives a node that is down the directory of a standalone server with one key.
pub(super) fn give_data(cluster: &Cluster, index: usize, key: &str) {
    let mut server = Node::standalone("");
    server.run(&format!("set {key} value"));
    server.kill();
    fs::rename(&server.dir.0, cluster.data(index)).unwrap();
}

#[test]
#[ignore = "slow"]
fn nodes_wait_for_all_listed_nodes_and_say_for_whom() {
    let mut cluster = Cluster::prepare(3);
    for index in 0..2 {
        cluster.restart(index);
    }
    let missing = cluster.peer_address(2);

    let status = cluster.await_summary(0, &missing);
    assert!(status["node_id"] == 0 && status["cluster_id"].is_null(), "{status}");
    let mut client = cluster.client(0);
    assert_eq!(client.ask("ping"), "PONG");
    assert_has(client.ask("get a"), "-CLUSTERDOWN");
    assert_has(client.ask("set a 1"), "-CLUSTERDOWN");
    let (info, role) = (client.ask("info replication"), client.ask("role"));
    assert!(info.contains("role:slave") && role.starts_with("slave"), "{info} {role}");

    let (code, text) = cluster.admin(0, "status --wait --seconds 1");
    assert!(code == 1 && text.lines().next().unwrap().contains(&missing), "{text}");
    assert_has(text, "\ncluster     none\n");
    assert_eq!(cluster.admin(2, "status --wait --seconds 1").0, 3);

    // The command begins to wait before the node listens.
    let wait = format!("cluster status --wait --node 127.0.0.1:{}", cluster.ports[2]);
    let waiter = thread::spawn(move || run_line(&wait));
    cluster.restart(2);
    let (code, text) = waiter.join().unwrap();
    assert!(code == 0 && text.starts_with("All is well"), "{text}");
    for index in 0..3 {
        assert_eq!(cluster.status(index)["node_id"], index + 1);
    }
}

/// Regression: the first node founded a second cluster, and granted a lock that was held.
#[test]
#[ignore = "slow"]
fn the_founder_of_a_tls_cluster_with_users_returns_empty_and_founds_no_other() {
    let mut cluster = Cluster::prepare(3).with_tls();
    cluster.restart(0);
    let founded: serde_json::Value = serde_json::from_str(&cluster.run(0, "init --json")).unwrap();
    assert!(founded["founded"] == true && founded["node_id"] == 1, "{founded}");
    assert_has(cluster.run(0, "init"), "nothing was changed");

    for index in 1..3 {
        cluster.restart(index);
        cluster.nodes[index].await_member();
    }
    cluster.await_well(0);
    cluster.await_answer(1, "set lock first", "OK");
    cluster.await_answer(1, "acl setuser app on >word ~* +@all", "OK");
    cluster.await_answer(2, "auth app word", "OK");

    // While the others are silent, the node cannot know that it is not the first.
    for index in 1..3 {
        cluster.signal(index, Signal::STOP);
    }
    cluster.wipe(0);
    cluster.await_summary(0, &cluster.peer_address(1));
    assert_has(cluster.client(0).ask("set lock second nx"), "-CLUSTERDOWN");
    for index in 1..3 {
        cluster.signal(index, Signal::CONT);
    }

    let lock = || {
        let mut client = Client::connect(cluster.ports[0])?;
        (client.ask("auth app word") == "OK").then(|| client.ask("set lock second nx"))
    };
    let is_answer = |reply: &str| reply == "OK" || reply == "(nil)";
    assert_eq!(await_answer("the lock", lock, is_answer), "(nil)");
    let status = cluster.status(0);
    assert!(status["node_id"] == 1 && status["cluster_id"] == founded["cluster_id"], "{status}");
}

/// Regression: a node that rejected the caller counted as unreachable, and a second cluster arose.
#[test]
fn init_is_refused_while_a_listed_node_rejects_the_credential() {
    let mut cluster = Cluster::prepare(2).with_tls();
    cluster.restart(0);

    let with_tls = fs::read_to_string(cluster.settings(1)).unwrap();
    let lines: Vec<_> = with_tls.lines().filter(|line| !line.starts_with("cluster-tls")).collect();
    fs::write(cluster.settings(1), lines.join("\n")).unwrap();
    cluster.restart(1);

    for index in 0..2 {
        let (code, text) = cluster.admin(index, "init");
        assert_ne!(code, 0, "{text}");
        assert_has(text, &format!("cannot talk to {}", cluster.peer_address(1 - index)));
    }
}

#[test]
#[ignore = "slow"]
fn only_one_founder_may_have_data() {
    let mut cluster = Cluster::prepare(3);
    give_data(&cluster, 1, "kept");
    give_data(&cluster, 2, "other");
    for index in 0..3 {
        cluster.restart(index);
    }
    cluster.await_summary(0, "data");
    for index in 0..2 {
        let (code, text) = cluster.admin(index, "init");
        assert!(code != 0 && text.contains("data"), "{text}");
    }

    cluster.kill(2);
    let aside = cluster.dir.0.join("aside");
    fs::rename(cluster.data(2), &aside).unwrap();
    cluster.restart(2);
    for index in 0..3 {
        cluster.await_answer(index, "get kept", "value");
    }

    // A node with data neither joins the cluster nor founds another beside it.
    let new = cluster.prepare_another();
    fs::rename(&aside, cluster.data(new)).unwrap();
    cluster.restart(new);
    assert!(cluster.await_summary(new, "data")["cluster_id"].is_null());
    assert_ne!(cluster.admin(new, "init").0, 0);
    assert_eq!(cluster.status(0)["nodes"].as_array().unwrap().len(), 3);
}

#[test]
#[ignore = "slow"]
fn a_restored_directory_founds_a_new_cluster() {
    let mut cluster = Cluster::start(2);
    cluster.await_answer(0, "set a 1", "OK");
    let old_id = cluster.status(0)["cluster_id"].clone();
    let backups = cluster.dir.0.join("backups").display().to_string();
    let node = format!("127.0.0.1:{}", cluster.ports[cluster.leader()]);
    assert_exit(run_line(&format!("backup create --node {node} --to {backups}")), 0, "");

    for index in 0..2 {
        cluster.kill(index);
        fs::remove_dir_all(cluster.data(index)).unwrap();
    }
    assert_exit(run_line(&format!("restore {backups} {}", cluster.data(1).display())), 0, "--join");

    for index in 0..2 {
        cluster.restart(index);
    }
    cluster.await_answer(0, "get a", "1");
    assert_ne!(cluster.status(0)["cluster_id"], old_id);
}

#[test]
#[ignore = "slow"]
fn shared_settings_are_kept_in_the_cluster_map() {
    let mut cluster = Cluster::start_with(2, |_| "rebuild-after-ms = 700000");
    assert_eq!(cluster.status(1)["rebuild_after_ms"], 700_000);
    let text = cluster.run(0, "set --groups-per-node 2 --rebuild-after-ms 900000");
    assert_eq!(text, "groups-per-node 2, rebuild-after-ms 900000\n");
    assert_eq!(cluster.admin(0, "set --groups-per-node 0").0, 2);

    // The node's own setting was only the initial value.
    cluster.kill(1);
    cluster.restart(1);
    cluster.client(1).await_word("status", "\"rebuild_after_ms\":900000");
    assert_eq!(cluster.status(1)["groups_per_node"], 2);
}

#[test]
fn the_status_of_every_kind_of_node_has_one_layout() {
    let labels = |port: u16| {
        let (code, text) = run_line(&format!("cluster status --wait --node 127.0.0.1:{port}"));
        assert!(code == 0 && text.starts_with("All is well"), "{text}");
        let label = |line: &str| line.split_whitespace().next().unwrap().to_owned();
        text.lines().skip(1).map(label).collect::<Vec<_>>().join(" ")
    };

    let standalone = Node::standalone("");
    assert_eq!(labels(standalone.port), "cluster node group load");
    assert_exit(
        run_line(&format!("cluster init --node 127.0.0.1:{}", standalone.port)),
        2,
        "--join",
    );

    for settings in ["", "cluster-enabled = true\ncluster-copies = 1"] {
        let cluster = Cluster::launch(1, |_| settings);
        assert_eq!(
            labels(cluster.ports[0]),
            "cluster map settings formats node group load mode node"
        );
    }
}
