//! Backups while the nodes and the groups of a cluster change.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{PATIENCE, await_true};

/// Regression: the node stayed responsible, so nothing was archived while it was being rebuilt.
#[test]
#[ignore = "slow"]
fn a_node_that_has_lost_its_disk_leaves_the_backups_to_an_older_replica() {
    let mut cluster = Cluster::start(3);
    let [log, target] = ["log", "backups"].map(|name| cluster.dir.0.join(name));
    for index in 0..3 {
        cluster.client(index).await_answer("set a 1", "OK");
    }

    cluster.configure(0, &format!("logfile = {log:?}"));
    cluster.wipe(0);
    cluster.client(0).await_answer("get a", "1");

    for index in 0..3 {
        let command = format!("CONFIG SET backup-to {}", target.display());
        assert_eq!(cluster.client(index).ask(&command), "OK");
    }
    let mut client = cluster.client(0);
    client.await_backup();

    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("CONFIG SET backup-to") && !log.contains("backup-completed"), "{log}");
}

/// Regression: the other node stopped as soon as the responsible one was up again.
#[test]
#[ignore = "slow"]
fn a_node_that_returns_is_relied_on_only_once_it_archives() {
    let mut cluster = Cluster::start(3);
    let target = cluster.dir.0.join("backups");
    cluster.kill(0);
    for index in 1..3 {
        let command = format!("CONFIG SET backup-every 1s backup-to {}", target.display());
        assert_eq!(cluster.client(index).ask(&command), "OK");
    }
    let mut client = cluster.client(2);
    let mut await_backup = || {
        let before = client.ask("lastsave");
        client.await_reply("lastsave", |time| time != before);
    };
    await_backup();

    // Without a target, the node archives as little as one that is catching up.
    cluster.restart(0);
    cluster.leader();
    await_backup();
    await_backup();
}

#[test]
#[ignore = "slow"]
fn a_node_that_takes_over_does_not_begin_afresh_in_an_unmounted_target() {
    let mut cluster = Cluster::start(3);
    let [target, away] = ["backups", "away"].map(|name| cluster.dir.0.join(name));
    for index in 0..3 {
        let command = format!("CONFIG SET backup-to {}", target.display());
        assert_eq!(cluster.client(index).ask(&command), "OK");
    }
    for index in 1..3 {
        cluster.client(index).await_backup();
    }

    cluster.kill(0);
    fs::rename(&target, away).unwrap();
    cluster.client(1).await_reply("info persistence", |info| info.contains("mount their volume"));
    assert!(!target.exists());
}

/// Returns the directory of a group's archive.
fn archive(target: &Path, group: u64) -> PathBuf {
    let cluster = fs::read_dir(target).unwrap().next().unwrap().unwrap();
    cluster.path().join(format!("group-{group}"))
}

/// Regression: if a slot had just moved, no moment was left to which all groups could be restored.
#[test]
#[ignore = "slow"]
fn the_previous_backup_is_kept_until_all_groups_are_archived_up_to_the_next() {
    let node = Node::sole_master("--backup-keep 1");
    let target = node.dir.sibling("backups");
    node.client().await_answer("database create other", "OK");
    node.run(&format!("config set backup-to {}", target.display()));
    node.client().await_backup();
    let backups = || {
        let entries = fs::read_dir(archive(&target, 1).join("backups")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".json")).collect::<Vec<_>>()
    };

    // The second group cannot be archived while a file has the name of its directory of manifests.
    let (blocked, aside) = (archive(&target, 2).join("backups"), node.dir.sibling("aside"));
    fs::rename(&blocked, &aside).unwrap();
    fs::write(&blocked, "").unwrap();
    let first = backups();
    node.run("config set backup-every 1s backup-keep 1");

    // The shorter period applies once the backups that were taken with the longer one are gone.
    await_true("a backup with the shorter period", || backups().len() > first.len());
    for name in first {
        fs::remove_file(archive(&target, 1).join("backups").join(name)).unwrap();
    }

    // A second backup shows that the pruning after the first one has ended.
    for _ in 0..2 {
        let newest = backups().into_iter().max();
        await_true("a newer backup", || backups().into_iter().max() > newest);
    }
    node.run("config set backup-every 1d");
    node.client().await_word("info persistence", "rdb_last_bgsave_status:err");
    assert!(backups().len() > 1);
}

/// Regression: it failed because the node had no replica of the group yet.
#[test]
fn a_backup_waits_for_a_group_that_is_opening() {
    let node = Node::sole_master("");
    let [mut creator, mut client] = [node.client(), node.client()];
    client.await_answer("set a 1", "OK");

    // The group would open during a pause between two requests.
    creator.send("database create other");
    let began = Instant::now();
    while !client.ask("database list").contains("other") {
        assert!(began.elapsed() < PATIENCE, "the database was not created");
    }

    let job = client.ask(&format!("backup create {}", node.dir.sibling("backups").display()));
    let parse = |reply: &str| serde_json::from_str::<serde_json::Value>(reply).unwrap();
    let is_finished = |reply: &str| parse(reply)["is_finished"] == true;
    let state = parse(&client.await_reply(&format!("backup status {job}"), is_finished));
    assert!(state["error"].is_null() && state["groups"][1]["backup"].is_object(), "{state}");
}
