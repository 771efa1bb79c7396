//! Promotion, failover and restarts of a primary and its replicas.

use std::thread::JoinHandle;

use crate::common::node::{Node, primary_and_replica};
use crate::common::process::own_port;

fn follow(replica: &Node, primary: &Node) -> String {
    replica.ask(&format!("replicaof {}", primary.address()))
}

fn both_keys(node: &Node) {
    assert_eq!(node.ask("mget first second"), "one two");
}

/// Sets numbered keys until a write fails. The thread returns their count and that last reply.
fn write_until_refused(node: &Node, prefix: &str) -> JoinHandle<(u64, String)> {
    let mut client = node.client();
    let prefix = prefix.to_owned();
    std::thread::spawn(move || {
        let mut replies = (0..).map(|n| (n, client.ask(&format!("set {prefix}:{n} {n}"))));
        replies.find(|(_, reply)| reply != "OK").unwrap()
    })
}

/// Kills three password-protected nodes and restarts them in every order. Redis without persistence
/// loses both keys here.
#[test]
#[ignore = "slow"]
fn data_survives_restarts_in_every_order() {
    let mut nodes = vec![Node::protected(""), Node::protected("")];
    nodes.push(Node::protected(&format!("--masterauth tide --slaveof {}", nodes[0].address())));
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
        for node in &mut nodes {
            node.kill();
        }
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

/// After a planned failover under load, all nodes have every acknowledged write and keep
/// replicating.
#[test]
fn failover_under_load_loses_nothing() {
    let nodes = ["--masterauth tide"; 3].map(Node::protected);
    assert!(nodes[0].ask("failover").starts_with("-ERR FAILOVER requires"));
    for replica in &nodes[1..] {
        replica.follow(&nodes[0]);
    }
    assert!(nodes[0].ask("failover to localhost 1").contains("is not a replica"));
    assert!(nodes[1].ask("failover").contains("not valid when server is a replica"));
    let writer = write_until_refused(&nodes[0], "key");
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
        node.await_word("get after", "1");
        assert_eq!(node.ask("dbsize"), (count + 1).to_string());
        assert_eq!(node.ask("debug digest"), nodes[1].ask("debug digest"));
    }
    // An invalid timeout changes nothing, and a second failover moves the role back.
    assert_eq!(nodes[1].ask("failover timeout 0"), "-ERR FAILOVER timeout must be greater than 0");
    assert_eq!(nodes[1].ask("failover"), "OK");
    assert!(nodes[0].ask("role").starts_with("master"));
    assert_eq!(nodes[0].ask("set back 1"), "OK");
}

/// Regression: the key returned as soon as the primary wrote an earlier expiry time.
#[test]
fn a_key_that_a_replica_with_a_wrong_clock_has_shown_as_expired_stays_so() {
    let (primary, mut replica) = primary_and_replica();
    primary.run("set seen 1 ex 1000");
    primary.run("set renewed 1 ex 1000");
    primary.client().await_answer("wait 1 1000", "1");

    // The mark holds the replica's time an hour ahead, as a wrong clock has left it.
    replica.kill();
    let disk = strandline_disk::RealDisk::open(&replica.dir.0, None).unwrap();
    let mark = strandline_engine::SeenExpired::new(
        std::sync::Arc::new(disk),
        &replica.dir.0.join("groups/1"),
    );
    mark.raise(strandline_node::platform::clock::now_ms() + 3_600_000, || true);
    replica.restart();
    replica.await_link();
    assert_eq!(replica.ask("exists seen renewed"), "0");

    primary.run("set new 1 ex 500");
    primary.run("set renewed 2 ex 2000");
    primary.run("set seen 2 keepttl");
    primary.client().await_answer("wait 1 1000", "1");
    replica.client().await_answer("mget new renewed", "1 2");
    for (read, reply) in
        [("get seen", "(nil)"), ("exists seen new", "1"), ("keys ?e[en]*", "renewed")]
    {
        assert_eq!(replica.ask(read), reply, "{read}");
    }
}

/// Every write acknowledged before a kill is on both nodes after the restart.
#[test]
fn nothing_acknowledged_is_lost_when_a_loaded_primary_is_killed() {
    let (mut primary, replica) = primary_and_replica();
    for round in 0..3 {
        let prefixes = [0, 1, 2, 3].map(|writer| format!("{round}:{writer}"));
        let writers = prefixes.each_ref().map(|prefix| write_until_refused(&primary, prefix));
        std::thread::sleep(std::time::Duration::from_millis(400));
        primary.kill();
        let counts = writers.map(|writer| writer.join().unwrap().0);
        primary.restart();
        assert_eq!(primary.ask("set last round"), "OK");
        assert_eq!(primary.ask("wait 1 60000"), "1");
        for node in [&primary, &replica] {
            let mut client = node.client();
            for (prefix, count) in prefixes.iter().zip(&counts) {
                assert!(*count > 0);
                for number in 0..*count {
                    let found = client.ask(&format!("get {prefix}:{number}"));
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
    let [primary, other] = [""; 2].map(Node::standalone);
    let writer = write_until_refused(&primary, "key");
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

/// Waits until the path that `node` tells its replicas consists of the run ids of `chain`.
fn await_path(node: &Node, chain: &[&Node]) {
    let run_id = |node: &&Node| {
        let info = node.ask("info server");
        info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap().to_owned()
    };
    let path = chain.iter().map(run_id).collect::<Vec<_>>().join(",");
    node.await_word("follow hello 4 0", &format!("path:{path}\r"));
}

/// The end of a chain used to remember the servers above it as they were when it connected. It then
/// let a cycle form, or refused a node that was no longer above it.
#[test]
#[ignore = "slow"]
fn cycle_detection_follows_restarts_and_promotions_higher_up_the_chain() {
    let [mut first, middle, last] = [""; 3].map(Node::standalone);
    assert_eq!(follow(&middle, &first), "OK");
    assert_eq!(follow(&last, &middle), "OK");
    first.ask("set first one");
    last.await_word("get first", "one");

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
    let mut old = Node::standalone("");
    let mut new = Node::standalone(&format!("--replica-announce-port {port}"));
    assert_eq!(follow(&new, &old), "OK");
    old.ask("set first one");
    old.await_word("wait 1 60000", "1");

    let mut operator = old.client();
    operator.send("failover timeout 60000");
    let request = silent.accept().unwrap();
    old.kill();
    new.kill();
    drop((request, silent));

    new.port = port;
    new.restart_with(&format!("--port {port} --replica-announce-port {port}"));
    old.restart();
    new.await_word("set second two", "OK");
    old.await_word("mget first second", "one two");
}

#[test]
fn a_primary_reports_a_dead_replica_but_not_one_that_has_left() {
    let [primary, mut dead, promoted] = [""; 3].map(Node::standalone);
    for replica in [&dead, &promoted] {
        assert_eq!(follow(replica, &primary), "OK");
    }
    primary.await_word("info replication", "connected_slaves:2");
    dead.kill();
    assert_eq!(promoted.ask("replicaof no one"), "OK");

    let is_reported = |status: &str, node: &Node| {
        status.contains(&format!("the replica at 127.0.0.1:{} is down", node.port))
    };
    primary.await_word("info replication", "connected_slaves:0");
    primary.client().await_reply("status", |status| {
        is_reported(status, &dead) && !is_reported(status, &promoted)
    });
}
