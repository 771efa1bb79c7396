//! The limits on the memory that clients can make the server hold.

use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{await_true, own_port};

/// Starts a node that has all slots and this `maxmemory-clients`. Returns it with a client and its
/// forward port.
pub(super) fn start_with_proxy(budget: &str) -> (Node, Client, u16) {
    let port = own_port();
    let server = Node::sole_master(&format!("--maxmemory-clients {budget} --forward-port {port}"));
    let mut admin = server.client();
    admin.await_answer("set a 1", "OK");
    (server, admin, port)
}

#[test]
#[ignore = "slow"]
fn each_class_of_client_has_its_output_limit() {
    let server = Node::standalone("");
    let mut admin = server.client();
    let mut set_limit = |limit: &str| {
        assert_eq!(admin.ask(&format!("config set client-output-buffer-limit '{limit}'")), "OK");
    };

    set_limit("normal 100kb 0 0");
    let mut client = server.client();
    assert_eq!(client.ask("setrange large 199999 x"), "200000");
    assert_eq!(client.ask("getrange large 0 49999").len(), 50_000);
    client.send("get large");
    assert!(client.take().is_err());

    let message = "x".repeat(1 << 20);
    let publish = format!("*3\r\n$7\r\npublish\r\n$1\r\nc\r\n${}\r\n{message}", message.len());
    for limit in ["pubsub 2mb 0 0", "pubsub 0 2mb 0"] {
        set_limit(limit);
        let (mut subscriber, mut publisher) = (server.client(), server.client());
        subscriber.ask("subscribe c");
        // That is more than the sockets hold, and less than the default limit.
        for _ in 0..24 {
            publisher.ask(&publish);
        }
        publisher.await_answer("pubsub numsub c", "c 0");
    }
    assert!(admin.ask("info stats").contains("evicted_clients:3\r"));
}

#[test]
#[ignore = "slow"]
fn the_budget_drops_stalled_clients_but_not_a_prompt_reader() {
    let (server, mut admin, port) = start_with_proxy("8mb");
    assert_eq!(admin.ask("setrange large 11999999 x"), "12000000");
    assert_eq!(admin.ask("get large").len(), 12_000_000);

    // One client never completes its request, and one never reads its reply from the proxy.
    let mut sender = server.client();
    sender.send(&format!("*2\r\n$4\r\necho\r\n$12000000\r\n{}", "x".repeat(10 << 20)));
    admin.await_word("info stats", "evicted_clients:1\r");
    let mut reader = Client::connect(port).unwrap();
    // After `READONLY`, nothing bypasses the proxy, and the reply to a write is not streamed.
    reader.send("readonly\r\ngetset large x");
    admin.await_word("info stats", "evicted_clients:2\r");
}

#[test]
#[ignore = "slow"]
fn the_budget_covers_short_requests_even_if_they_trickle_in() {
    let server = Node::standalone("--maxmemory-clients 200kb");
    let (mut admin, mut sender) = (server.client(), server.client());
    sender.send(&format!("*2\r\n$4\r\necho\r\n$5000000\r\n{}", "x".repeat(400_000)));
    await_true("the eviction", || {
        sender.send("");
        admin.info("evicted_clients") == 1
    });
}

#[test]
#[ignore = "slow"]
fn the_budget_covers_blocked_clients() {
    let (server, mut admin, port) = start_with_proxy("200kb");
    let mut modest = server.client();
    modest.send("blpop list 0");

    // Each of these commands exceeds the budget alone.
    let keys = vec!["x".repeat(60_000); 4].join(" ");
    let pop = encode(&format!("blpop {keys} 0"));
    let read = encode(&format!("xread block 0 streams {keys} 0 0 0 0"));
    for request in [&pop, &read] {
        let mut client = server.client();
        assert!(client.ask(request.trim_end()).starts_with("-OOM"));
    }
    let mut forwarded = Client::connect(port).unwrap();
    assert!(forwarded.ask(pop.trim_end()).starts_with("-OOM"));

    // These commands are small, but the requests behind them are not.
    for line in ["blpop other 0", "xread block 0 streams other 0"] {
        let mut client = server.client();
        client.send(&format!("{line}\r\n{}", "ping\r\n".repeat(100_000)));
        assert!(client.take().is_err());
    }
    admin.await_word("info stats", "evicted_clients:2\r");

    assert_eq!(admin.ask("rpush list job"), "1");
    assert_eq!(modest.take().unwrap(), "list job");
}

#[test]
fn the_budget_covers_paused_clients() {
    let server = Node::standalone("--maxmemory-clients 200kb");
    let (mut admin, mut modest, mut large) = (server.client(), server.client(), server.client());
    assert_eq!(admin.ask("client pause 600000 write"), "OK");
    modest.send("set a 1");
    large.send(&format!("*3\r\n$3\r\nset\r\n$1\r\nb\r\n$300000\r\n{}", "x".repeat(300_000)));
    admin.await_word("info stats", "evicted_clients:1\r");

    assert_eq!(admin.ask("client unpause"), "OK");
    assert_eq!(modest.take().unwrap(), "OK");
    assert_eq!(admin.ask("exists b"), "0");
}

#[test]
#[ignore = "slow"]
fn the_budget_of_a_leader_covers_the_blocked_clients_of_other_nodes() {
    let cluster = Cluster::start(3);
    let (leader, key) = (cluster.leader(), "x".repeat(60_000));
    assert_eq!(cluster.client(leader).ask("config set maxmemory-clients 200kb"), "OK");
    let [mut first, mut second] = [(); 2].map(|()| cluster.client((leader + 1) % 3));

    // The leader keeps each key twice, so it has room for one of these commands.
    let brief = format!("blpop {key} 0.01");
    first.send(&format!("blpop {key} 0"));
    second.await_word("info clients", "blocked_clients:1\r");
    assert!(second.ask(&brief).starts_with("-OOM"));
    assert_eq!(second.ask("blpop short 0.01"), "(nil)");
    assert!(second.ask(&format!("watch {key}")).starts_with("-OOM"));
    assert_eq!(second.transact(&["set a 1"]), "(nil)");

    assert_eq!(second.ask(&format!("rpush {key} job")), "1");
    assert!(first.take().unwrap().ends_with(" job"));
    second.await_answer(&brief, "(nil)");
}

#[test]
fn client_tracking_invalidates_keys_to_stay_within_the_budget() {
    let server = Node::standalone("--maxmemory-clients 200kb");
    let (mut client, long) = (server.client().tracking(""), "x".repeat(10_000));
    for number in 0..30 {
        client.read_tracked(&format!("{number}{long}"));
    }
    server.client().await_word("info stats", "tracking_total_keys:10\r");
}
