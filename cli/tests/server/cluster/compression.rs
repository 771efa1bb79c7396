//! A cluster in which only some nodes compress their log.

use super::harness::Cluster;

const COUNT: usize = 20;

/// Returns a value that is much larger than the log blocks written for elections, but fits the 64
/// KiB limit of an inline command.
fn value(name: &str, number: usize) -> String {
    format!("{name}-{number}-").repeat(4500)
}

fn fill(cluster: &Cluster, index: usize, name: &str) {
    let mut client = cluster.client(index);
    for number in 0..COUNT {
        client.await_answer(&format!("set {name}:{number} {}", value(name, number)), "OK");
    }
}

/// Returns whether a node has written fewer bytes to disk than it appended since its restart.
fn is_compressed(cluster: &Cluster, index: usize) -> bool {
    let info = cluster.client(index).ask("info persistence");
    let figure = |name: &str| -> u64 {
        let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap().trim().parse().unwrap()
    };
    figure("log_written") < figure("log_payload")
}

#[test]
fn nodes_with_and_without_log_compression_hold_the_same_data() {
    let lines = |index| if index < 2 { "log-compression = \"lz4\"" } else { "" };
    let mut cluster = Cluster::start_with(3, lines);
    let leader = cluster.leader();
    fill(&cluster, leader, "first");
    assert_eq!(
        cluster.client(leader).ask("config get log-compression").contains("lz4"),
        leader < 2
    );
    let mut client = cluster.client(leader);
    client.await_answer("set all 1", "OK");
    client.await_answer("wait 2 0", "2");
    for index in 0..3 {
        assert_eq!(is_compressed(&cluster, index), index < 2, "node {index}");
    }

    // Each node misses some writes in turn. The others restart, so they must send those entries
    // from their log files.
    for away in 0..3 {
        let others: Vec<usize> = (0..3).filter(|index| *index != away).collect();
        cluster.kill(away);
        let leader = cluster.leader_among(&others);
        fill(&cluster, leader, &format!("without-{away}"));
        others.iter().for_each(|index| cluster.kill(*index));
        (0..3).for_each(|index| cluster.restart(index));
        let leader = cluster.leader();
        let mut client = cluster.client(leader);
        client.await_answer("set all 2", "OK");
        client.await_answer("wait 2 0", "2");
    }
    for index in 0..3 {
        let mut client = cluster.client(index);
        for name in ["first", "without-0", "without-1", "without-2"] {
            for number in 0..COUNT {
                client.await_answer(&format!("get {name}:{number}"), &value(name, number));
            }
        }
        client.await_answer("dbsize", "81");
    }
}
