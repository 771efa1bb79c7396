//! Promotion, failover and restarts of a primary and its replicas.

use super::harness::{Process, client_of};
use crate::common::process::{await_answer, own_port};

pub(super) fn follow(replica: &Process, primary: &Process) -> String {
    replica.ask(&format!("replicaof {}", primary.address()))
}

pub(super) fn both_keys(node: &Process) {
    assert_eq!(node.ask("mget first second"), "one two");
}

/// Kills three password-protected nodes and restarts them in every order. Redis without persistence
/// loses both keys here.
#[test]
fn data_survives_restarts_in_every_order() {
    let password = ["--requirepass", "tide"];
    let mut nodes: Vec<Process> = vec![Process::start(&password), Process::start(&password)];
    let port = nodes[0].port.to_string();
    let flags = ["--requirepass", "tide", "--masterauth", "tide", "--slaveof", "127.0.0.1", &port];
    nodes.push(Process::start(&flags));
    let hint = nodes[1].ask("masterauth");
    assert!(hint.contains("CONFIG SET masterauth"), "{hint}");
    assert_eq!(nodes[1].ask("config set masterauth tide"), "OK");
    assert_eq!(follow(&nodes[1], &nodes[0]), "OK");
    let mut client = nodes[0].client();
    assert_eq!(client.ask("set first one"), "OK");
    assert_eq!(client.ask("set second two"), "OK");
    assert_eq!(client.ask("wait 2 60000"), "2");
    for node in &nodes[1..] {
        both_keys(node);
        assert!(node.ask("set third three").starts_with("-READONLY"), "a replica takes no writes");
    }
    for (round, order) in
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].iter().enumerate()
    {
        nodes.iter_mut().for_each(Process::kill);
        for index in order {
            nodes[*index].restart();
            both_keys(&nodes[*index]);
        }
        // The replicas still follow, because the `REPLICAOF` command and the password are
        // persisted.
        let mut client = nodes[0].client();
        assert_eq!(client.ask(&format!("set round {round}")), "OK");
        assert_eq!(client.ask("wait 2 60000"), "2");
        for node in &nodes {
            both_keys(node);
            assert_eq!(node.ask("get round"), round.to_string());
        }
    }
}

/// A replica with data must not sync from a primary that lost its disk, even after that primary has
/// accepted new writes.
#[test]
fn a_replica_with_data_does_not_follow_a_wiped_primary() {
    let mut primary = Process::start(&[]);
    let replica = Process::start(&[]);
    primary.ask("set first one");
    primary.ask("set second two");
    assert_eq!(follow(&replica, &primary), "OK");
    replica.await_link();
    replica.await_answer("get second", "two");
    primary.kill();
    replica.await_answer("info replication", "cannot be reached");
    both_keys(&replica);
    primary.wipe();
    primary.restart();
    let why = replica.await_answer("info replication", "master_link_refused:1");
    assert!(why.contains("is empty and this one has data"), "{why}");
    assert!(why.contains("REPLICAOF NO ONE") && why.contains("DISCARD"), "{why}");
    both_keys(&replica);
    primary.ask("set other thing");
    replica.await_answer("info replication", "different history");
    both_keys(&replica);
    // Promoting the replica keeps the data. The old primary has a key that the new one lacks.
    assert_eq!(replica.ask("replicaof no one"), "OK");
    let refused = follow(&primary, &replica);
    assert!(refused.starts_with("-DIVERGED"), "{refused}");
    assert_eq!(primary.ask("set still writable"), "OK", "a refused command changes nothing");
    let reply = primary.ask(&format!("replicaof {} discard", replica.address()));
    assert_eq!(reply, "OK");
    primary.await_answer("mget first second", "one two");
    primary.await_link();
    assert_eq!(primary.ask("dbsize"), "2");
    assert_eq!(replica.ask("set third three"), "OK");
    primary.await_answer("get third", "three");
}

/// After a promotion, a node without new writes can follow the other. A node with new writes is
/// refused until the command has `DISCARD`.
#[test]
fn diverged_histories_are_never_merged_silently() {
    let mut primary = Process::start(&[]);
    let replica = Process::start(&[]);
    primary.ask("set first one");
    primary.ask("set second two");
    assert_eq!(follow(&replica, &primary), "OK");
    replica.await_answer("get second", "two");
    assert!(follow(&primary, &replica).starts_with("-ERR the node at"), "no circles");
    assert!(follow(&primary, &primary).contains("cannot follow itself"));
    primary.kill();
    assert_eq!(replica.ask("slaveof no one"), "OK");
    assert_eq!(replica.ask("set third three"), "OK");
    primary.restart();
    assert_eq!(follow(&primary, &replica), "OK", "its log is a prefix of the other's");
    primary.await_answer("get third", "three");
    both_keys(&primary);
    // Now both nodes accept writes independently.
    assert_eq!(primary.ask("replicaof no one"), "OK");
    primary.ask("set fork left");
    replica.ask("set fork right");
    let refused = follow(&primary, &replica);
    assert!(refused.starts_with("-DIVERGED this node has entries"), "{refused}");
    assert_eq!(primary.ask("get fork"), "left");
    primary.ask(&format!("replicaof {} DISCARD", replica.address()));
    primary.await_answer("get fork", "right");
    both_keys(&primary);
    both_keys(&replica);
}

/// A replica that was promoted, wrote nothing and followed again must not treat replicated entries
/// as its own.
#[test]
fn a_briefly_promoted_replica_follows_again() {
    let primary = Process::start(&[]);
    let mut replica = Process::start(&[]);
    primary.ask("set first one");
    assert_eq!(follow(&replica, &primary), "OK");
    replica.await_answer("get first", "one");
    assert_eq!(replica.ask("replicaof no one"), "OK");
    assert_eq!(follow(&replica, &primary), "OK");
    primary.ask("set second two");
    replica.await_answer("get second", "two");
    replica.kill();
    replica.restart();
    primary.ask("set third three");
    replica.await_answer("get third", "three");
}

/// A replica can feed another replica, and continues to do so after a promotion.
#[test]
fn a_replica_can_be_followed() {
    let first = Process::start(&[]);
    let (middle, last) = (Process::start(&[]), Process::start(&[]));
    assert_eq!(follow(&middle, &first), "OK");
    assert_eq!(follow(&last, &middle), "OK");
    middle.await_link();
    last.await_link();
    first.ask("set first one");
    last.await_answer("get first", "one");
    let [upstream, downstream] = [&first, &last].map(|node| node.address().replace(' ', ":"));
    middle.await_answer("info replication", &format!("upstream:{upstream}\r"));
    middle.await_answer("info replication", &format!("downstream:{downstream}\r"));
    middle.await_answer("info replication", "lag_entries=0,lag_bytes=0,lag_ms=0");
    let refused = follow(&first, &last);
    assert!(refused.contains("follows this one"), "{refused}");
    assert_eq!(middle.ask("replicaof no one"), "OK");
    middle.ask("set second two");
    last.await_answer("get second", "two");
    assert!(middle.ask("role").starts_with("master 5 127.0.0.1"), "{}", middle.ask("role"));
}

/// After a planned failover under load, all nodes have every acknowledged write and keep
/// replicating.
#[test]
fn failover_under_load_loses_nothing() {
    let password = ["--requirepass", "tide", "--masterauth", "tide"];
    let nodes = [(); 3].map(|()| Process::start(&password));
    assert!(nodes[0].ask("failover").starts_with("-ERR FAILOVER requires"));
    for replica in &nodes[1..] {
        assert_eq!(follow(replica, &nodes[0]), "OK");
        replica.await_link();
    }
    assert!(nodes[0].ask("failover to localhost 1").contains("is not a replica"));
    assert!(nodes[1].ask("failover").contains("not valid when server is a replica"));
    let port = nodes[0].port;
    let writer = std::thread::spawn(move || {
        let mut client = client_of(port);
        let mut count = 0;
        loop {
            let answer = client.ask(&format!("set key:{count} {count}"));
            if answer != "OK" {
                return (count, answer);
            }
            count += 1;
        }
    });
    std::thread::sleep(std::time::Duration::from_millis(200));
    let to = format!("failover to localhost {} timeout 60000", nodes[1].port);
    assert_eq!(nodes[0].ask(&to), "OK");
    let (count, answer) = writer.join().unwrap();
    assert!(answer.starts_with("-READONLY") && count > 0, "{count} and {answer}");
    assert!(nodes[1].ask("role").starts_with("master"));
    assert_eq!(nodes[1].ask("dbsize"), count.to_string());
    assert_eq!(nodes[1].ask("set after 1"), "OK");
    // The old primary follows the new one, and the other replica still follows the old primary.
    for node in &nodes {
        node.await_answer("get after", "1");
        assert_eq!(node.ask("dbsize"), (count + 1).to_string());
        assert_eq!(node.ask("debug digest"), nodes[1].ask("debug digest"));
    }
    // An invalid timeout changes nothing, and a second failover moves the role back.
    assert_eq!(nodes[1].ask("failover timeout 0"), "-ERR FAILOVER timeout must be greater than 0");
    assert_eq!(nodes[1].ask("failover"), "OK");
    assert!(nodes[0].ask("role").starts_with("master"));
    assert_eq!(nodes[0].ask("set back 1"), "OK");
}

/// Every write acknowledged before a kill is on both nodes after the restart.
#[test]
fn nothing_acknowledged_is_lost_when_a_loaded_primary_is_killed() {
    let mut primary = Process::start(&[]);
    let replica = Process::start(&[]);
    assert_eq!(follow(&replica, &primary), "OK");
    replica.await_link();
    for round in 0..3 {
        let port = primary.port;
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                std::thread::spawn(move || {
                    let mut client = client_of(port);
                    let mut count = 0;
                    let key = |count| format!("{round}:{writer}:{count}");
                    while client.ask(&format!("set {} {count}", key(count))) == "OK" {
                        count += 1;
                    }
                    (writer, count)
                })
            })
            .collect();
        std::thread::sleep(std::time::Duration::from_millis(400));
        primary.kill();
        let counts: Vec<_> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
        primary.restart();
        assert_eq!(primary.ask("set last round"), "OK");
        assert_eq!(primary.ask("wait 1 60000"), "1");
        for node in [&primary, &replica] {
            let mut client = node.client();
            for (writer, count) in &counts {
                assert!(*count > 0);
                for number in 0..*count {
                    let found = client.ask(&format!("get {round}:{writer}:{number}"));
                    assert_eq!(found, number.to_string());
                }
            }
        }
        assert_eq!(primary.ask("dbsize"), replica.ask("dbsize"));
        assert_eq!(primary.ask("debug digest"), replica.ask("debug digest"));
    }
}

/// `REPLICAOF` on a loaded primary either keeps every acknowledged write or is refused.
#[test]
fn demotion_under_load_discards_nothing() {
    let primary = Process::start(&[]);
    let other = Process::start(&[]);
    let port = primary.port;
    let writer = std::thread::spawn(move || {
        let mut client = client_of(port);
        let mut count = 0;
        loop {
            let answer = client.ask(&format!("set key:{count} {count}"));
            if answer != "OK" {
                return (count, answer);
            }
            count += 1;
        }
    });
    std::thread::sleep(std::time::Duration::from_millis(200));
    // A node with data does not follow an empty primary.
    assert!(follow(&primary, &other).starts_with("-DIVERGED"));
    std::thread::sleep(std::time::Duration::from_millis(100));
    // An unreachable primary is accepted immediately. Writes stop, and nothing is discarded.
    let reply = primary.ask("replicaof 127.0.0.1 1");
    let (count, answer) = writer.join().unwrap();
    assert!(answer.starts_with("-READONLY"), "{answer}");
    assert!(reply.starts_with("OK This node follows as soon as it can"), "{reply}");
    assert_eq!(primary.ask("dbsize"), count.to_string());
    assert_eq!(primary.ask("replicaof no one"), "OK");
    assert_eq!(primary.ask("set one more"), "OK");
}

/// Covers `min-replicas-to-write`, a wrong `masterauth` and `replica-serve-stale-data`.
#[test]
fn replication_settings_refuse_commands_without_side_effects() {
    let mut primary = Process::start(&["--requirepass", "tide"]);
    let replica = Process::start(&[]);
    assert_eq!(primary.ask("config set min-replicas-to-write 1"), "OK");
    let refused = primary.ask("set first one");
    assert!(refused.starts_with("-NOREPLICAS"), "{refused}");
    // The password is missing, then wrong, then right.
    let reply = follow(&replica, &primary);
    assert!(reply.contains("CONFIG SET masterauth"), "{reply}");
    replica.await_answer("info replication", "rejects the password");
    assert_eq!(replica.ask("config set masterauth ebb"), "OK");
    replica.await_answer("info replication", "WRONGPASS");
    assert_eq!(replica.ask("config set masterauth tide"), "OK");
    replica.await_link();
    let mut client = primary.client();
    while client.ask("set first one") != "OK" {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(replica.ask("config set replica-serve-stale-data no"), "OK");
    assert_eq!(replica.ask("get first"), "one");
    primary.kill();
    replica.await_answer("get first", "MASTERDOWN");
    assert_eq!(replica.ask("config set slave-serve-stale-data yes"), "OK");
    assert_eq!(replica.ask("get first"), "one");
    let shown = replica.ask("config get replicaof");
    assert_eq!(shown, format!("replicaof {}", primary.address()));
    assert!(replica.ask("config set slaveof no\\ one").starts_with("-ERR"));
}

/// Waits until the path that `node` tells its replicas consists of the run ids of `chain`.
fn await_path(node: &Process, chain: &[&Process]) {
    let run_id = |node: &&Process| {
        let info = node.ask("info server");
        info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap().to_owned()
    };
    let path = chain.iter().map(run_id).collect::<Vec<_>>().join(",");
    node.await_answer("follow hello 4 0", &format!("path:{path}\r"));
}

/// The end of a chain used to remember the servers above it as they were when it connected. It then
/// let a cycle form, or refused a node that was no longer above it.
#[test]
fn cycle_detection_follows_restarts_and_promotions_higher_up_the_chain() {
    let [mut first, middle, last] = [(); 3].map(|()| Process::start(&[]));
    assert_eq!(follow(&middle, &first), "OK");
    assert_eq!(follow(&last, &middle), "OK");
    first.ask("set first one");
    last.await_answer("get first", "one");

    first.kill();
    first.restart();
    await_path(&last, &[&last, &middle, &first]);
    let refused = follow(&first, &last);
    assert!(refused.contains("follows this one"), "{refused}");

    assert_eq!(middle.ask("replicaof no one"), "OK");
    await_path(&last, &[&last, &middle]);
    assert_eq!(follow(&first, &last), "OK");
}

/// Both nodes used to follow each other until an operator promoted one.
#[test]
fn a_failover_that_a_crash_has_interrupted_is_completed() {
    // `FAILOVER` is directed to a socket that never answers, so it stops before the promotion.
    let silent = std::net::TcpListener::bind(("127.0.0.1", own_port())).unwrap();
    let port = silent.local_addr().unwrap().port();
    let mut old = Process::start(&[]);
    let mut new = Process::start(&["--replica-announce-port", &port.to_string()]);
    assert_eq!(follow(&new, &old), "OK");
    old.ask("set first one");
    old.await_answer("wait 1 60000", "1");

    let mut operator = old.client();
    operator.send("failover timeout 60000");
    let request = silent.accept().unwrap();
    old.kill();
    new.kill();
    drop((request, silent));

    new.port = port;
    new.restart();
    old.restart();
    new.await_answer("set second two", "OK");
    old.await_answer("mget first second", "one two");
}

#[test]
fn a_primary_reports_a_dead_replica_but_not_one_that_has_left() {
    let [primary, mut dead, promoted] = [(); 3].map(|()| Process::start(&[]));
    for replica in [&dead, &promoted] {
        assert_eq!(follow(replica, &primary), "OK");
    }
    primary.await_answer("info replication", "connected_slaves:2");
    dead.kill();
    assert_eq!(promoted.ask("replicaof no one"), "OK");

    let is_reported = |status: &str, node: &Process| {
        status.contains(&format!("the replica at 127.0.0.1:{} is down", node.port))
    };
    primary.await_answer("info replication", "connected_slaves:0");
    await_answer(
        "the status",
        || Some(primary.ask("status")),
        |status| is_reported(status, &dead) && !is_reported(status, &promoted),
    );
}
