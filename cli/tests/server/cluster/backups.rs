//! Backups while the nodes and the groups of a cluster change.

use std::fs;
use std::path::{Path, PathBuf};

use super::harness::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{await_answer, await_true, copy_directory, run_line, succeed};

/// Regression: the node stayed responsible, so nothing was archived while it was being rebuilt.
#[test]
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

/// Regression: a group on which no node had reported counted as backed up.
#[test]
fn all_is_not_well_while_no_node_backs_up_a_group() {
    let cluster = Cluster::start(3);
    cluster.leader();
    let mut client = cluster.client(0);
    client.await_answer("database create orders copies 1 nodes 2", "OK");
    cluster.client(1).await_answer("select orders", "OK");
    cluster.client(0).await_answer("select orders", "OK");

    let target = cluster.dir.0.join("backups");
    let url = target.to_str().unwrap();
    assert_eq!(client.ask(&format!("config set backup-to {url}")), "OK");
    let list = || Some(run_line(&format!("backup list {url}")).1);
    await_answer("the first group's backup", list, |text| text.contains("archived until"));

    client.await_word("status", "No complete backup has been reported");
    assert_eq!(client.ask("lastsave"), "0");
}

/// Returns the directory of a group's archive.
fn archive(target: &Path, group: u64) -> PathBuf {
    let cluster = fs::read_dir(target).unwrap().next().unwrap().unwrap();
    cluster.path().join(format!("group-{group}"))
}

/// Regression: the restore went back to before the move, but still asked for the new group.
#[test]
fn a_restore_goes_back_to_before_a_new_group_if_an_archive_ends_before_its_move() {
    let (dir, nodes) = (Directory::new(), [Node::sharded(""), Node::sharded("")]);
    let (target, early) = (dir.sibling("backups"), dir.sibling("early"));
    let url = target.display();
    let create = format!("backup create --node 127.0.0.1:{} --to {url}", nodes[0].port);
    nodes[0].run("cluster addslotsrange 0 16383");
    nodes[0].client().await_answer("set key value", "OK");
    succeed(&create);
    copy_directory(&archive(&target, 1), &early);

    assert_eq!(nodes[1].meet(&nodes[0]), "OK");
    let step = format!("cluster setslot 0 node {}", nodes[1].name());
    nodes[0].client().await_answer(&step, "OK");
    // This key is in slot 0.
    nodes[1].client().await_answer("set 3560 value", "OK");
    succeed(&create);

    fs::remove_dir_all(archive(&target, 1)).unwrap();
    fs::rename(early, archive(&target, 1)).unwrap();
    let output = succeed(&format!("backup drill {url}"));
    assert!(output.contains("group 1") && !output.contains("group 2"), "{output}");
}

/// Regression: if a slot had just moved, no moment was left to which all groups could be restored.
#[test]
fn the_previous_backup_is_kept_until_all_groups_are_archived_up_to_the_next() {
    let (dir, node) = (Directory::new(), Node::sharded("--backup-keep 1"));
    let target = dir.sibling("backups");
    node.run("cluster addslotsrange 0 16383");
    node.client().await_answer("database create other", "OK");
    node.run(&format!("config set backup-to {}", target.display()));
    node.client().await_backup();
    let backups = || {
        let entries = fs::read_dir(archive(&target, 1).join("backups")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".json")).collect::<Vec<_>>()
    };

    // The second group cannot be archived while a file has the name of its directory of manifests.
    let (blocked, aside) = (archive(&target, 2).join("backups"), dir.sibling("aside"));
    fs::rename(&blocked, &aside).unwrap();
    fs::write(&blocked, "").unwrap();
    node.run("config set backup-every 1s");

    // A second backup shows that the pruning after the first one has ended.
    for _ in 0..2 {
        let newest = backups().into_iter().max();
        await_true("a newer backup", || backups().into_iter().max() > newest);
    }
    node.run("config set backup-every 1d");
    node.client().await_word("info persistence", "rdb_last_bgsave_status:err");
    assert!(backups().len() > 1);
}

/// Regression: with a directory that was not shared, `backup verify` passed.
#[test]
fn a_target_that_lacks_a_group_is_not_verified() {
    let mut node = Node::sole_master("");
    let target = node.dir.sibling("backups");
    let mut client = node.client();
    client.await_answer("database create other", "OK");
    node.run(&format!("config set backup-to {}", target.display()));
    client.await_backup();
    let verify = || run_line(&format!("backup verify {}", target.display())).0;

    let store = fs::read_dir(&target).unwrap().next().unwrap().unwrap().path();
    let last = fs::read_dir(&store).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    node.kill();
    assert_eq!(verify(), 0);
    fs::remove_dir_all(last).unwrap();
    assert_eq!(verify(), 1);
}
