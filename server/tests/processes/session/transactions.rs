//! `MULTI`, `EXEC` and `WATCH`.

use super::{Ports, everywhere, standalone};
use crate::common::node::primary_and_replica;

#[test]
#[ignore = "slow"]
fn transactions_work_on_any_node() {
    let scenarios = [
        replies_keep_their_positions,
        a_refused_command_aborts_the_transaction,
        a_changed_key_fails_the_watch,
        optimistic_increments_are_not_lost,
        readers_never_see_half_a_transaction,
    ];
    standalone("transactions");
    everywhere(&scenarios);
}

fn replies_keep_their_positions(ports: Ports) {
    let mut client = ports.near();
    let lines = ["set a 1", "ping", "select 1", "get a", "set a 2", "incrby a x", "blpop l 0"];
    let expected = "OK PONG OK (nil) OK -ERR value is not an integer or out of range (nil)";
    assert_eq!(client.transact(&lines), expected);
    assert_eq!(client.transact(&["get a", "select 0", "echo hi", "get a"]), "2 OK hi 1");
    assert_eq!(client.transact(&[]), "");
    let large = ["incr a", "select 1", "setrange b 30000000 x", "get b", "get b"];
    assert!(client.transact(&large).starts_with("-ERR the command is over the limit"));
    client.check(&[("get a", "1")]);
}

fn a_refused_command_aborts_the_transaction(ports: Ports) {
    let mut client = ports.near();
    for (line, error) in [("nonsense", "-ERR unknown"), ("get", "-ERR wrong"), ("save", "-ERR Com")]
    {
        client.check(&[("multi", "OK"), ("incr a", "QUEUED"), (line, error), ("incr a", "QUEUED")]);
        client.check(&[("exec", "-EXECABORT"), ("exec", "-ERR EXEC without MULTI")]);
    }
    for (end, reply) in [("discard", "OK"), ("reset", "RESET"), ("exec now", "-EXECABORT")] {
        client.check(&[("multi", "OK"), ("incr a", "QUEUED"), (end, reply), ("get a", "(nil)")]);
    }
}

fn a_changed_key_fails_the_watch(ports: Ports) {
    let (mut client, mut other) = (ports.near(), ports.far());
    for (change, expected) in [("set b 1", "PONG"), ("set a 1", "(nil)"), ("del a", "(nil)")] {
        client.check(&[("watch a", "OK")]);
        other.ask(change);
        assert_eq!(client.transact(&["ping"]), expected, "{change}");
    }
    client.check(&[("watch a", "OK"), ("set a 1", "OK"), ("unwatch", "OK")]);
    assert_eq!(client.transact(&["incr a"]), "2");
}

fn optimistic_increments_are_not_lost(ports: Ports) {
    std::thread::scope(|scope| {
        for mut client in [ports.near(), ports.near(), ports.far(), ports.far()] {
            scope.spawn(move || {
                let mut done = 0;
                while done < 10 {
                    // The first read takes a view, which the read after `WATCH` must not reuse.
                    client.send("mget n other\r\nwatch n\r\nmget n n");
                    let value = [(); 3].map(|()| client.take().unwrap())[2].clone();
                    let value: u32 = value.split(' ').next().unwrap().parse().unwrap_or(0);
                    done += u32::from(client.transact(&[&format!("set n {}", value + 1)]) == "OK");
                }
            });
        }
    });
    ports.near().check(&[("get n", "40")]);
}

fn readers_never_see_half_a_transaction(ports: Ports) {
    let (mut writer, mut reader) = (ports.far(), ports.near());
    writer.check(&[("mset a 0 b 0", "OK")]);
    let writing = std::thread::spawn(move || {
        for round in 1..50 {
            writer.transact(&["flushdb", &format!("set a {round}"), &format!("set b {round}")]);
        }
    });
    while !writing.is_finished() {
        let reply = reader.transact(&["get a", "get b"]);
        let (a, b) = reply.split_once(' ').unwrap();
        assert!(a == b && a != "(nil)", "{reply}");
        assert_ne!(reader.ask("get a"), "(nil)");
    }
    writing.join().unwrap();
}

#[test]
fn a_transaction_reaches_a_replica_and_survives_a_crash() {
    let (mut primary, replica) = primary_and_replica();
    let mut client = primary.client();
    client.check(&[("watch a", "OK"), ("set a 1", "OK")]);
    assert_eq!(client.transact(&["set never 1"]), "(nil)");
    assert_eq!(client.transact(&["incr a", "rpush b x"]), "2 1");
    replica.await_word("get a", "2");
    primary.restart();
    for node in [&primary, &replica] {
        assert_eq!(node.client().transact(&["get a", "llen b", "exists never"]), "2 1 0");
    }
    replica.client().check(&[("multi", "OK"), ("incr a", "-READONLY"), ("exec", "-EXECABORT")]);
}
