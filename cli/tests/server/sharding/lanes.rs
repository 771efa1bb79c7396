//! Failures, credentials and limits of the other nodes, as the clients of the proxy see them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustix::process::Signal;

use super::harness::three_nodes_with;
use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::{await_true, own_port};
use crate::transcript;

/// Starts a node that joins the cluster of `member` without slots. Returns it with its forward port.
fn front(member: &Node, flags: &str) -> (Node, u16) {
    let port = own_port();
    let node = Node::sharded(&format!("--forward-port {port} {flags}"));
    assert_eq!(node.meet(member), "OK");
    node.client().await_word("cluster info", "cluster_state:ok");
    (node, port)
}

/// One round of a client's work, with the number of rounds before it. All keys start with `key`.
type Round = fn(client: &mut Client, key: &str, done: usize);

const ROUNDS: [Round; 4] = [
    |client, key, done| client.pipeline(&[(&format!("incr {key}"), &(done + 1).to_string())]),
    // A read that is repeated must not see the write that follows it.
    |client, key, done| {
        let before = (format!("strlen {key}"), done.to_string());
        let append = (format!("append {key} x"), (done + 1).to_string());
        client.pipeline(&[(&before.0, &before.1), (&append.0, &append.1), ("del b", "0")]);
    },
    |client, key, done| {
        let count = (done + 1).to_string();
        assert_eq!(client.transact(&[&format!("incr {key}"), "ping"]), format!("{count} PONG"));
    },
    |client, key, done| {
        client.pipeline(&[(&format!("rpush {key} {done}"), "1")]);
        client.pipeline(&[(&format!("blpop {key} 0"), &format!("{key} {done}"))]);
    },
];

#[test]
#[ignore = "slow"]
fn the_death_of_a_leader_gives_no_client_an_error_and_repeats_no_write() {
    let follower_port = own_port();
    let mut nodes = three_nodes_with([&format!("--forward-port {follower_port}"), "", ""]);
    let (_bare, bare_port) = front(&nodes[0], "--proxy-only yes");
    Client::connect(follower_port).unwrap().await_answer("wait 2 0", "2");

    let mut waiter = Client::connect(bare_port).unwrap();
    waiter.send("blpop {a}late 0");
    nodes[2].client().await_word("info clients", "blocked_lanes:1");

    let is_over = AtomicBool::new(false);
    let counts = [(); 8].map(|()| AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let work =
            [bare_port, follower_port].into_iter().flat_map(|port| ROUNDS.map(|one| (port, one)));
        let spawn = |(number, (port, round)): (usize, (u16, Round))| {
            let (count, is_over) = (&counts[number], &is_over);
            scope.spawn(move || {
                let mut client = Client::connect(port).unwrap();
                while !is_over.load(Ordering::Relaxed) {
                    round(&mut client, &format!("{{a}}{number}"), count.load(Ordering::Relaxed));
                    count.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let clients: Vec<_> = work.enumerate().map(spawn).collect();
        let await_progress = || {
            for (count, client) in counts.iter().zip(&clients) {
                let wanted = count.load(Ordering::Relaxed) + 5;
                await_true("progress", || {
                    count.load(Ordering::Relaxed) >= wanted || client.is_finished()
                });
            }
        };

        // A frozen leader keeps the writes that are on their way, and may have committed them.
        await_progress();
        nodes[2].signal(Signal::STOP);
        await_progress();
        nodes[2].kill();
        await_progress();
        is_over.store(true, Ordering::Relaxed);
    });

    Client::connect(follower_port).unwrap().pipeline(&[("rpush {a}late job", "1")]);
    assert_eq!(waiter.reply(), "{a}late job");
}

#[test]
#[ignore = "slow"]
fn a_lane_needs_no_password_and_no_connection() {
    transcript::run("sharding", "lanes");
}

#[test]
#[ignore = "slow"]
fn long_replies_from_several_shards_are_passed_on_while_they_arrive() {
    const LEN: usize = 1 << 20;
    let owners = ["0 8000", "8001 16383"].map(|slots| {
        let node = Node::sharded("");
        node.run(&format!("cluster addslotsrange {slots}"));
        node
    });
    assert_eq!(owners[1].meet(&owners[0]), "OK");
    let (node, port) = front(&owners[0], "--proxy-only yes --maxmemory-clients 4mb");
    let mut client = Client::connect(port).unwrap();
    for key in ["a", "b"] {
        client.await_answer(&format!("setrange {key} {} x", LEN - 1), &LEN.to_string());
    }

    // Each of these has 40 MiB of replies.
    let before = node.client().info("used_memory_peak");
    let value = format!("${LEN}\r\n{}x\r\n", "\0".repeat(LEN - 1));
    client.send(&format!("mget{}", " a b".repeat(20)));
    client.receives_raw("*40\r\n");
    for _ in 0..40 {
        client.receives_raw(&value);
    }

    client.send(&["get a\r\nget b\r\nincr count"; 20].join("\r\n"));
    for count in 1..=20 {
        client.receives_raw(&format!("{value}{value}:{count}\r\n"));
    }
    assert!(node.client().info("used_memory_peak") < before + (20 << 20));
}
