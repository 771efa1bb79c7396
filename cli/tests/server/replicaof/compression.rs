//! A primary with a compressed log is killed, restarted with and without compression, and
//! replicated.

use super::harness::Process;

const LZ4: [(&str, &str); 1] = [("STRANDLINE_LOG_COMPRESSION", "lz4")];

/// Writes `count` values of 10 KB and reads them back.
fn fill(node: &Process, name: &str, count: usize) {
    let mut client = node.client();
    for number in 0..count {
        assert_eq!(client.ask(&format!("set {name}:{number} {}", value(name, number))), "OK");
    }
    check(node, name, count);
}

fn check(node: &Process, name: &str, count: usize) {
    let mut client = node.client();
    for number in 0..count {
        assert_eq!(client.ask(&format!("get {name}:{number}")), value(name, number));
    }
}

fn value(name: &str, number: usize) -> String {
    format!("{name}-{number}-").repeat(10_000 / (name.len() + 4))
}

/// Returns a numeric field of `INFO persistence`.
fn figure(node: &Process, name: &str) -> u64 {
    let info = node.ask("info persistence");
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap().trim().parse().unwrap()
}

#[test]
fn compression_can_change_at_every_restart() {
    let mut primary = Process::start_with(&[], &LZ4);
    assert_eq!(primary.ask("config get log-compression"), "log-compression lz4");
    assert!(primary.ask("config set log-compression no").contains("immutable"));
    fill(&primary, "first", 200);
    let (went_in, written) = (figure(&primary, "log_payload"), figure(&primary, "log_written"));
    assert!(went_in > 2_000_000 && written < went_in / 2, "{written} of {went_in} bytes");
    let digest = primary.ask("debug digest");
    primary.kill();
    primary.restart();
    assert_eq!(primary.ask("debug digest"), digest);
    check(&primary, "first", 200);

    // With compression off, old compressed records are still read and new ones are stored
    // uncompressed.
    primary.kill();
    primary.restart_with(&[]);
    assert_eq!(primary.ask("config get log-compression"), "log-compression no");
    assert_eq!(primary.ask("debug digest"), digest);
    fill(&primary, "second", 50);
    assert!(figure(&primary, "log_written") > figure(&primary, "log_payload"));
    primary.kill();
    primary.restart_with(&LZ4);
    fill(&primary, "third", 50);

    // A replica receives the whole log, and later catches up after falling behind.
    let mut replica = Process::start(&[]);
    assert_eq!(replica.ask(&format!("replicaof {}", primary.address())), "OK");
    replica.await_link();
    // `WAIT` only covers the writes of its own connection.
    let mut client = primary.client();
    assert_eq!(client.ask("set last 1"), "OK");
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(replica.ask("debug digest"), primary.ask("debug digest"));
    replica.kill();
    fill(&primary, "fourth", 100);
    primary.kill();
    primary.restart();
    replica.restart_with(&LZ4);
    replica.await_link();
    let mut client = primary.client();
    assert_eq!(client.ask("set last 2"), "OK");
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(replica.ask("debug digest"), primary.ask("debug digest"));
    for node in [&mut primary, &mut replica] {
        node.kill();
        node.restart_with(&[]);
        for (name, count) in [("first", 200), ("second", 50), ("third", 50), ("fourth", 100)] {
            check(node, name, count);
        }
        assert_eq!(node.ask("dbsize"), "401");
    }
}
