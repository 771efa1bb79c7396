//! Blocking commands.

use super::{Ports, everywhere};
use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::node::primary_and_replica;

impl Client {
    fn await_blocked(&mut self, count: usize) {
        self.await_word("info clients", &format!("blocked_clients:{count}\r"));
    }
}

/// Sends a command on a new connection, and waits until `count` clients of the node are blocked.
fn block(ports: Ports, line: &str, count: usize) -> Client {
    let mut client = ports.near();
    client.send(line);
    ports.near().await_blocked(count);
    client
}

#[test]
fn blocking_commands_work_on_any_node() {
    everywhere(&[
        each_command_is_woken,
        waiters_are_served_in_order,
        a_waiter_that_gives_up_takes_nothing,
        every_element_is_popped_once,
        stream_readers_are_woken,
    ]);
}

fn each_command_is_woken(ports: Ports) {
    let cases = [
        ("blpop x a 0", "rpush a 1 2", "a 1"),
        ("brpop a 0", "rpush a 1 2", "a 2"),
        ("blmove a b left left 0", "rpush a 1 2", "1"),
        ("brpoplpush a b 0", "rpush a 1 2", "2"),
        ("blmpop 0 2 x a left count 5", "rpush a 1 2", "a 1 2"),
        ("bzpopmin a 0", "zadd a 1 m 2 n", "a m 1"),
        ("bzpopmax a 0", "zadd a 1 m 2 n", "a n 2"),
        ("bzmpop 0 1 a max", "zadd a 1 m 2 n", "a n 2"),
        ("blpop a 0", "rename source a", "a s"),
    ];
    let mut other = ports.far();
    other.check(&[("rpush source s", "1")]);
    for (line, push, expected) in cases {
        let mut client = block(ports, &format!("{line}\r\ndel a"), 1);
        other.check(&[("set a string", "OK"), ("del a", "1")]);
        other.ask(push);
        client.receives(&[expected]);
        client.take().unwrap();
    }
    let mut client = block(ports, "blpop a 0", 1);
    other.check(&[("select 1", "OK"), ("rpush a swapped", "1"), ("swapdb 0 1", "OK")]);
    client.receives(&["a swapped"]);
    client.check(&[("set a 1", "OK"), ("blpop a 0", "-WRONGTYPE"), ("blpop a x", "-ERR timeout")]);
}

fn waiters_are_served_in_order(ports: Ports) {
    let mut clients = [1, 2, 3].map(|count| block(ports, "blpop q 0", count));
    ports.far().check(&[("rpush q 1 2", "2")]);
    clients[0].receives(&["q 1"]);
    clients[1].receives(&["q 2"]);
    ports.far().check(&[("rpush q 3", "1")]);
    clients[2].receives(&["q 3"]);
}

fn a_waiter_that_gives_up_takes_nothing(ports: Ports) {
    let (mut client, mut admin) = (ports.near(), ports.near());
    drop(block(ports, "blpop q 0", 1));
    admin.await_blocked(0);
    client.check(&[("blpop q 0.01", "(nil)")]);
    let id = client.ask("client id");
    for (reason, reply) in [("timeout", "(nil)"), ("error", "-UNBLOCKED")] {
        client.send("blpop q 0");
        admin.await_word(&format!("client list id {id}"), "flags=b");
        admin.await_answer(&format!("client unblock {id} {reason}"), "1");
        assert!(client.take().unwrap().starts_with(reply));
    }
    admin.check(&[
        (&format!("client unblock {id}"), "0"),
        ("rpush q 1", "1"),
        ("blpop q 0", "q 1"),
    ]);
}

fn stream_readers_are_woken(ports: Ports) {
    let mut other = ports.far();
    other.check(&[("xadd s 1-1 f old", "1-1"), ("xgroup create s g $", "OK")]);
    other.check(&[
        ("xread block 1 streams s $", "(nil)"),
        ("xread block 0 streams s 0", "s 1-1 f old"),
    ]);
    let lines = [
        "xread block 0 streams s $",
        "xread count 1 block 0 streams absent s $ 1-1",
        "xreadgroup group g c block 0 streams s >",
    ];
    let mut clients = [0, 1, 2].map(|at| block(ports, lines[at], at + 1));
    other.check(&[("xadd s 2-1 f new", "2-1")]);
    clients.iter_mut().for_each(|client| client.receives(&["s 2-1 f new"]));
    let mut client = block(ports, lines[2], 1);
    other.check(&[("xgroup destroy s g", "1")]);
    assert!(client.take().unwrap().starts_with("-NOGROUP"));
}

fn every_element_is_popped_once(ports: Ports) {
    let consume = |mut client: Client, timeout: &'static str| {
        std::thread::spawn(move || {
            let replies = std::iter::repeat_with(|| client.ask(&format!("blpop q stop {timeout}")));
            let replies = replies.take_while(|reply| reply != "stop now");
            replies.filter(|reply| reply != "(nil)").collect::<Vec<_>>()
        })
    };
    let consumers = [
        consume(ports.near(), "0"),
        consume(ports.near(), "0.002"),
        consume(ports.far(), "0"),
        consume(ports.far(), "0"),
    ];
    let mut producer = ports.far();
    let mut expected: Vec<_> = (0..200).map(|number| format!("q {number}")).collect();
    expected.iter().for_each(|element| drop(producer.ask(&format!("rpush {element}"))));
    producer.ask("rpush stop now now now now");
    let mut popped: Vec<_> = consumers.into_iter().flat_map(|one| one.join().unwrap()).collect();
    popped.sort();
    expected.sort();
    assert_eq!(popped, expected);
}

#[test]
fn waiters_and_subscribers_survive_a_change_of_leader() {
    let mut cluster = Cluster::start_with(3, |_| "election-ms = 1000");
    let leader = cluster.leader();
    let ports =
        Ports { near: cluster.ports[(leader + 1) % 3], far: cluster.ports[(leader + 2) % 3] };
    let (mut waiter, mut subscriber) = (block(ports, "blpop q 0", 1), ports.near());
    subscriber.check(&[("subscribe c", "subscribe c 1")]);
    cluster.kill(leader);
    cluster.leader();
    ports.far().transact(&["rpush q job", "publish c done"]);
    waiter.receives(&["q job"]);
    subscriber.receives(&["message c done"]);
}

#[test]
fn a_pop_ends_when_its_node_becomes_a_replica() {
    let (primary, replica) = primary_and_replica();
    replica.client().check(&[("blpop q 0", "-READONLY"), ("replicaof no one", "OK")]);
    let mut waiter = block(Ports { near: replica.port, far: replica.port }, "blpop q 0", 1);
    replica.ask(&format!("replicaof {} discard", primary.address()));
    assert!(waiter.take().unwrap().starts_with("-UNBLOCKED"));
}
