//! A node whose data directory disappears while it runs.

use std::fs;

use crate::common::cluster::Cluster;
use crate::common::process::{assert_has, await_file};

/// Regression: the node reopened itself on a new directory and served an empty database.
#[test]
#[ignore = "slow"]
fn a_node_stays_stopped_until_its_directory_is_back() {
    let mut cluster = Cluster::start(1);
    let dir = cluster.data(0);
    let [moved, log] = ["moved", "log"].map(|name| cluster.dir.0.join(name));
    cluster.configure(0, &format!("logfile = {log:?}"));
    cluster.kill(0);
    cluster.restart(0);
    let mut client = cluster.client(0);
    client.await_answer("set a 1", "OK");

    fs::rename(&dir, &moved).unwrap();
    client.await_word("set b 1", "has stopped");
    await_file(&log, "stays stopped");
    for command in ["get a", "set c 1"] {
        assert_has(client.ask(command), "has stopped");
    }
    assert!(!dir.exists());

    fs::rename(&moved, &dir).unwrap();
    cluster.await_answer(0, "get a", "1");
}
