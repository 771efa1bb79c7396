//! The choice of the node that backs up a group.

use std::fs;

use super::harness::Cluster;
use crate::common::process::await_answer;

/// Regression: the node stayed responsible, so nothing was archived while it was being rebuilt.
#[test]
fn a_node_that_has_lost_its_disk_leaves_the_backups_to_an_older_replica() {
    let mut cluster = Cluster::start(3);
    let [dir, log, target] = ["node-1", "log", "backups"].map(|name| cluster.dir.0.join(name));
    for index in 0..3 {
        cluster.client(index).await_answer("set a 1", "OK");
    }

    cluster.kill(0);
    fs::remove_dir_all(dir).unwrap();
    let settings = fs::read_to_string(cluster.settings(0)).unwrap();
    fs::write(cluster.settings(0), format!("{settings}logfile = \"{}\"\n", log.display())).unwrap();
    cluster.restart(0);
    cluster.client(0).await_answer("get a", "1");

    for index in 0..3 {
        let command = format!("CONFIG SET backup-to {}", target.display());
        assert_eq!(cluster.client(index).ask(&command), "OK");
    }
    let mut client = cluster.client(0);
    await_answer("lastsave", || Some(client.ask("lastsave")), |time| time != "0");

    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("CONFIG SET backup-to") && !log.contains("backup-completed"), "{log}");
}
