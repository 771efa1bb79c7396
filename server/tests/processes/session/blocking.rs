//! Blocking commands.

use super::{Ports, everywhere, standalone};
use crate::common::client::Client;

/// Sends a command on a new connection, and waits until `count` clients of the node are blocked.
fn block(ports: Ports, line: &str, count: usize) -> Client {
    let mut client = ports.near();
    client.send(line);
    ports.near().await_word("info clients", &format!("blocked_clients:{count}\r"));
    client
}

#[test]
#[ignore = "slow"]
fn blocking_commands_work_on_any_node() {
    standalone("blocking");
    everywhere(&[each_command_is_woken, every_element_is_popped_once]);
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
    for element in &expected {
        producer.ask(&format!("rpush {element}"));
    }
    producer.ask("rpush stop now now now now");
    let mut popped: Vec<_> = consumers.into_iter().flat_map(|one| one.join().unwrap()).collect();
    popped.sort();
    expected.sort();
    assert_eq!(popped, expected);
}
