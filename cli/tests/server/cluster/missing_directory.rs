//! A node whose data directory disappears while it runs.

use std::fs;

use super::harness::Cluster;
use crate::common::process::await_answer;

/// Regression: the node reopened itself on a new directory and served an empty database.
#[test]
fn a_node_stays_stopped_until_its_directory_is_back() {
    let mut cluster = Cluster::start(1);
    let [dir, moved, log] = ["node-1", "moved", "log"].map(|name| cluster.dir.0.join(name));
    let settings = fs::read_to_string(cluster.settings(0)).unwrap();
    fs::write(cluster.settings(0), format!("{settings}logfile = \"{}\"\n", log.display())).unwrap();
    cluster.kill(0);
    cluster.restart(0);
    let mut client = cluster.client(0);
    client.await_answer("set a 1", "OK");

    fs::rename(&dir, &moved).unwrap();
    client.await_word("set b 1", "has stopped");
    await_answer("the log", || fs::read_to_string(&log).ok(), |log| log.contains("stays stopped"));
    for command in ["get a", "set c 1"] {
        let reply = client.ask(command);
        assert!(reply.contains("has stopped"), "{command}: {reply}");
    }
    assert!(!dir.exists());

    fs::rename(&moved, &dir).unwrap();
    let get = || {
        let mut client = cluster.try_client(0)?;
        client.send("get a");
        client.take().ok()
    };
    await_answer("get a", get, |reply| reply == "1");
}
