//! A node with a corrupt table.

use std::fs;

use rustix::process::Signal;
use strandline_engine::state_dir;

use crate::common::cluster::Cluster;
use crate::common::process::{assert_has, await_file};

/// Regression: the client was told to run `repair`, which changes nothing on such a node.
#[test]
#[ignore = "slow"]
fn a_follower_that_repairs_itself_tells_its_client_to_wait() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let log = cluster.dir.0.join("log");
    cluster.configure(follower, &format!("logfile = {log:?}\nscrub-rate = 0"));
    cluster.restart(follower);

    // A node writes a table when it stops with more than 1 MiB in its log.
    let mut client = cluster.client(leader);
    let value = "v".repeat(500);
    for batch in 0..40 {
        let pairs: String = (0..100).map(|number| format!(" {batch}:{number} {value}")).collect();
        client.await_answer(&format!("mset{pairs}"), "OK");
    }
    cluster.await_answer(follower, "dbsize", "4000");
    cluster.signal(follower, Signal::TERM);
    await_file(&log, "INFO stopped");

    let files = fs::read_dir(state_dir(&cluster.data(follower))).unwrap();
    let paths = files.map(|entry| entry.unwrap().path());
    let table = paths.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&table).unwrap();
    let position = bytes.len() / 3;
    bytes[position] ^= 1;
    fs::write(table, bytes).unwrap();

    cluster.restart(follower);
    cluster.await_answer(follower, "dbsize", "4000");
    let mut client = cluster.client(follower);
    let mut replies = (0..4000).map(|key| client.ask(&format!("get {}:{}", key / 100, key % 100)));
    let error = replies.find(|reply| reply.contains("is corrupt at")).unwrap();
    assert!(!error.contains("repair`"), "{error}");
    assert_has(error, "wait until the node has repaired its copy");
    cluster.await_well(follower);
}
