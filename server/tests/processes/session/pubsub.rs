//! Subscriptions, keyspace notifications and `MONITOR`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use super::{Ports, everywhere, standalone};
use crate::common::client::Client;
use crate::common::node::{Node, primary_and_replica};

#[test]
#[ignore = "slow"]
fn pubsub_works_on_one_node() {
    standalone("pubsub");
}

#[test]
#[ignore = "slow"]
fn a_subscriber_that_does_not_read_is_disconnected() {
    let process = Node::standalone("");
    let (mut slow, mut publisher) = (process.client(), process.client());
    slow.check(&[("subscribe c", "subscribe c 1")]);
    let payload = "x".repeat(1 << 20);
    let request = format!("*3\r\n$7\r\npublish\r\n$1\r\nc\r\n${}\r\n{payload}", payload.len());
    for _ in 0..80 {
        publisher.ask(&request);
    }
    publisher.await_answer("pubsub numsub c", "c 0");
    assert!(publisher.ask("info stats").contains("evicted_clients:1\r"));
}

/// Alternates between messages that are logged and messages that are not.
fn messages_keep_their_order(mut publisher: Client, mut subscriber: Client) {
    subscriber.check(&[("subscribe c", "subscribe c 1")]);
    for number in 0..20 {
        publisher.transact(&["incr n", &format!("publish c logged{number}")]);
        publisher.ask(&format!("publish c plain{number}"));
    }
    for number in 0..20 {
        subscriber.receives(&[&format!("message c logged{number}")]);
        subscriber.receives(&[&format!("message c plain{number}")]);
    }
}

/// Returns the index of the last entry that the client's node has applied.
fn applied(client: &mut Client) -> u64 {
    client.ask("get n");
    client.info("applied_index")
}

fn publishing_alone_logs_nothing(mut publisher: Client, mut subscriber: Client) {
    subscriber.check(&[("subscribe c", "subscribe c 1")]);
    publisher.check(&[("set n 1", "OK")]);
    let before = applied(&mut publisher);
    publisher.ask("publish c one");
    subscriber.receives(&["message c one"]);
    assert_eq!(applied(&mut publisher), before);

    // A follower needs an entry to know whether it may repeat these after a failover.
    let is_forwarded = !publisher.ask("info replication").contains("role:master");
    publisher.transact(&["get n", "publish c two"]);
    publisher.ask(r#"eval "return redis.call('publish', 'c', 'three')" 0"#);
    subscriber.receives(&["message c two", "message c three"]);
    assert_eq!(applied(&mut publisher) != before, is_forwarded);
}

#[test]
#[ignore = "slow"]
fn messages_need_no_entry_and_keep_their_order() {
    let scenarios: [fn(Ports); _] = [
        |ports| publishing_alone_logs_nothing(ports.far(), ports.near()),
        |ports| messages_keep_their_order(ports.far(), ports.near()),
    ];
    everywhere(&scenarios);

    let (primary, replica) = primary_and_replica();
    publishing_alone_logs_nothing(primary.client(), replica.client());
    messages_keep_their_order(primary.client(), replica.client());
}

/// The message of a round that never arrived used to hold back all later ones.
#[test]
fn messages_do_not_wait_for_the_lost_writes_of_a_failed_primary() {
    for is_promoted in [true, false] {
        let (primary, replica) = primary_and_replica();

        // The frame comes from a server that is further ahead.
        let ahead = Node::standalone("");
        ahead.ask("set k v");
        let frame = broadcast_frame(&ahead);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || pose_as_primary(&listener, &frame));
        assert_eq!(replica.ask(&format!("replicaof 127.0.0.1 {port}")), "OK");
        server.join().unwrap();

        let publisher = if is_promoted { &replica } else { &primary };
        let address = if is_promoted { "no one".into() } else { primary.address() };
        assert_eq!(replica.ask(&format!("replicaof {address}")), "OK");
        if !is_promoted {
            replica.await_link();
        }
        let mut subscriber = replica.client();
        subscriber.check(&[("subscribe c", "subscribe c 1")]);
        publisher.ask("publish c new");
        subscriber.receives(&["message c new"]);
    }
}

/// Regression: they stayed connected, and never learned of the messages that they had missed.
#[test]
fn the_subscribers_of_a_chain_of_replicas_are_disconnected_when_its_link_changes() {
    let (primary, replica) = primary_and_replica();
    let last = Node::standalone("");
    assert_eq!(last.ask(&format!("replicaof {}", replica.address())), "OK");
    last.await_link();

    let subscribe = |node: &Node| {
        let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
        stream.set_read_timeout(Some(std::time::Duration::from_secs(120))).unwrap();
        stream.write_all(b"subscribe c\r\n").unwrap();
        stream.read_exact(&mut [0; b"*3\r\n".len()]).unwrap();
        stream
    };

    for (node, command) in [(&primary, "client kill user default"), (&replica, "replicaof no one")]
    {
        replica.await_link();
        let subscribers = [&replica, &last].map(subscribe);

        node.ask(command);
        for mut subscriber in subscribers {
            subscriber.read_to_end(&mut Vec::new()).expect("the server closes the connection");
        }
    }
}

/// Returns the frame in which `primary` sends a message to its replicas.
fn broadcast_frame(primary: &Node) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", primary.port)).unwrap();
    stream.write_all(b"follow from 4 1 1 1 0\r\n").unwrap();
    stream.read_exact(&mut [0; b"+STREAM\r\n".len()]).unwrap();
    primary.ask("publish c old");
    loop {
        let mut frame = vec![0; 12];
        stream.read_exact(&mut frame).unwrap();
        frame.resize(12 + u32::from_le_bytes(*frame.first_chunk().unwrap()) as usize, 0);
        stream.read_exact(&mut frame[12..]).unwrap();
        if frame[4] == 7 {
            return frame;
        }
    }
}

/// Acts as an empty primary until a replica has acknowledged `frame`.
fn pose_as_primary(listener: &TcpListener, frame: &[u8]) {
    let hello = "path:0\r\nfirst:1\r\nlast:0\r\nhistory:\r\n";
    for stream in listener.incoming() {
        let mut stream = BufReader::new(stream.unwrap());
        let mut line = String::new();
        while stream.read_line(&mut line).is_ok_and(|len| len > 0) {
            if line == "HELLO\r\n" {
                write!(stream.get_mut(), "${}\r\n{hello}\r\n", hello.len()).unwrap();
            } else if line == "FROM\r\n" {
                stream.get_mut().write_all(&[&b"+STREAM\r\n"[..], frame].concat()).unwrap();
                // The rest of the request is text, and 16 is the kind of an acknowledgement.
                stream.skip_until(16).unwrap();
                return;
            }
            line.clear();
        }
    }
}
