//! Each kind of memory that a client can make the server keep is counted or has a bound.

use std::io::{BufRead, Read, Write};

use super::buffers::start_with_proxy;
use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_exit, own_port};

fn ask_long(client: &mut Client, line: &str) -> String {
    client.send_raw(encode(line));
    client.reply()
}

/// Reads a bulk string without keeping it, and returns its length.
fn skip_bulk(client: &mut Client) -> u64 {
    let mut header = String::new();
    client.0.read_line(&mut header).unwrap();
    let len = header[1..].trim_end().parse().unwrap_or_else(|_| panic!("{header}"));
    std::io::copy(&mut client.0.by_ref().take(len), &mut std::io::sink()).unwrap();
    client.receives_raw("\r\n");
    len
}

#[test]
#[ignore = "slow"]
fn the_command_that_would_keep_too_much_gets_the_error() {
    let (server, mut admin, port) = start_with_proxy("200kb");
    // The command that begins, the one that is repeated with other keys, and one with its reply.
    let cases = [
        ("multi", "set KEY v", "exec", "-EXECABORT"),
        ("ping", "watch KEY", "multi\r\nincr a\r\nexec", "(nil)"),
        ("ping", "subscribe KEY", "ping", "pong"),
        ("ping", "psubscribe KEY", "ping", "pong"),
        ("ping", "client tracking on bcast prefix KEY", "ping", "PONG"),
    ];

    for (port, (first, repeated, last, expected)) in
        [server.port, port].into_iter().flat_map(|port| cases.map(|case| (port, case)))
    {
        let mut client = Client::connect(port).unwrap();
        client.run(&[first]);
        let key = |number| format!("{{a}}{number:03}{}", "x".repeat(4000));
        let mut replies = (0..60).map(|number| client.ask(&repeated.replace("KEY", &key(number))));
        let error = replies.find(|reply| reply.starts_with('-'));
        assert!(error.is_some_and(|error| error.starts_with("-OOM")), "{repeated}");
        assert_eq!(admin.transact(&["get a", "set a 1"]), "1 OK");

        client.send(last);
        let reply = last.lines().map(|_| client.reply()).last().unwrap();
        assert!(reply.starts_with(expected), "{repeated}: {reply}");
        drop(client);
        admin.await_word("info memory", "mem_clients_normal:0\r");
    }
}

#[test]
fn the_connections_of_one_user_leave_room_for_other_users() {
    let server = Node::standalone("--maxmemory-clients 4mb");
    let mut admin = server.client();
    admin.run(&["acl setuser greedy on nopass ~* +@all"]);

    // Each connection takes what the earlier ones have left.
    let mut holders = Vec::new();
    for _ in 0..6 {
        let mut holder = server.client();
        holder.run(&["auth greedy any"]);
        let mut watch = |number| holder.ask(&format!("watch {number:04}{}", "x".repeat(10_000)));
        assert!((0..300).any(|number| watch(number).starts_with("-OOM")));
        holders.push(holder);
    }

    let set = format!("set a {}", "x".repeat(10_000));
    assert_eq!(admin.transact(&[&*set; 10]), ["OK"; 10].join(" "));
}

#[test]
fn many_short_keys_count_with_their_index() {
    let server = Node::standalone("--maxmemory-clients 200kb");
    let keys: Vec<_> = (0..1000).map(|number| number.to_string()).collect();
    for line in ["blpop KEYS 0", "watch KEYS", "subscribe KEYS"] {
        assert!(server.ask(&line.replace("KEYS", &keys.join(" "))).starts_with("-OOM"), "{line}");
    }
}

#[test]
fn names_have_a_bound() {
    let (server, name) = (Node::standalone(""), "x".repeat(1024));
    for start in
        ["client setname", "client setinfo lib-name", "client setinfo lib-ver", "hello 2 setname"]
    {
        server.client().run(&[&format!("{start} {name}")]);
        assert!(server.ask(&format!("{start} {name}x")).contains("cannot be longer than"));
    }
}

#[cfg(feature = "lua")]
#[test]
fn scripts_count_in_the_cache_and_in_transactions() {
    let server = Node::standalone("--maxmemory-clients 200kb");
    let mut client = server.client();
    let script = |number: usize, len| format!("return({number})--{}", "x".repeat(len));
    let mut load = |script| ask_long(&mut client, &format!("script load {script}"));
    assert!(load(script(0, 60_000)).starts_with("-OOM"));
    let digests = [3, 4].map(|number| load(script(number, 20_000)));
    assert!(load(script(5, 20_000)).starts_with("-OOM the script cache"));
    assert_eq!(load(script(4, 20_000)), digests[1]);
    let queued = format!("script load {}", script(5, 20_000));
    assert!(client.transact(&[&queued]).contains("OOM the script cache"));
    assert_eq!(client.ask(&format!("script exists {}", digests.join(" "))), "1 1");
    assert_eq!(ask_long(&mut client, &format!("eval {} 0", script(7, 60_000))), "7");

    let call = format!("evalsha {} 0", digests[1]);
    assert_eq!(client.transact(&[&call, &call]), "4 4");
    let lines: Vec<&str> = ["incr a"].into_iter().chain([&*call; 20]).collect();
    assert!(client.transact(&lines).starts_with("-OOM"));
    assert_eq!(client.ask("exists a"), "0");
}

#[test]
#[ignore = "slow"]
fn a_running_request_holds_no_more_than_maxmemory() {
    let server = Node::standalone("--maxmemory 16mb");
    let mut client = server.client();
    for number in 0..20 {
        ask_long(&mut client, &format!("rpush list {number}{}", "x".repeat(1 << 20)));
    }

    for line in ["copy list other", "sort list alpha store other", "sort_ro list alpha"] {
        assert!(client.ask(line).starts_with("-OOM"), "{line}");
    }
    let script = "eval return(#string.rep('x',9e6)) 0";
    assert!(ask_long(&mut client, script).contains("memory limit of 8 MiB"));
    assert_eq!(client.ask("exists other"), "0");

    assert_eq!(client.ask("config set maxmemory 128mb"), "OK");
    assert_eq!(client.ask("copy list other"), "1");
    assert_eq!(ask_long(&mut client, script), "9000000");
}

#[cfg(feature = "lua")]
#[test]
#[ignore = "slow"]
fn loaded_scripts_outlive_a_flood_of_eval_on_every_node() {
    let cluster = Cluster::start_with(3, |_| "maxmemory-clients = \"200kb\"");
    let mut client = cluster.client((cluster.leader() + 1) % 3);
    assert_eq!(client.ask("eval return(2) 0"), "2");
    let digests = [
        client.ask("script load return(1)"),
        client.ask("script load return(2)"),
        client.transact(&["script load return(3)"]),
    ];

    for number in 0..30 {
        let line = format!("eval return({number})--{} 0", "x".repeat(10_000));
        assert_eq!(ask_long(&mut cluster.client(number % 3), &line), number.to_string());
    }

    // Each node has them without asking another, beside the last four scripts of the flood.
    for index in 0..3 {
        let mut client = cluster.client(index);
        client.await_word("info memory", "number_of_cached_scripts:7\r");
        let replies = digests.each_ref().map(|sha| client.ask(&format!("evalsha {sha} 0")));
        assert_eq!(replies, ["1", "2", "3"]);
    }
}

/// Each group falls idle after its last large request, and must pass the turn on all the same.
#[test]
#[ignore = "slow"]
fn large_requests_in_several_groups_take_turns_and_run_once() {
    let settings = "groups-per-node = 4\nmaxmemory = \"16mb\"\nmaxmemory-clients = 0";
    let cluster = Cluster::start_with(1, |_| settings);
    cluster.run(0, "spread s --trial 0");

    std::thread::scope(|scope| {
        for number in 0..8 {
            let mut client = cluster.client(0);
            scope.spawn(move || {
                let key = format!("s{number}");
                client.run(&[&format!("setrange {key} 3000000 x")]);
                client.send(&format!("getdel {key}"));
                assert_eq!(skip_bulk(&mut client), 3_000_001);
            });
        }
    });
}

#[test]
fn the_messages_of_all_subscribers_have_one_bound() {
    let server = Node::standalone("--maxmemory-clients 1mb");
    let (mut publisher, mut subscriber) = (server.client(), server.client());
    // Each pattern gets its own copy, and together they stay below the limit of one subscriber.
    for stars in 1..=10 {
        subscriber.ask(&format!("psubscribe {}", "*".repeat(stars)));
    }
    ask_long(&mut publisher, &format!("publish c {}", "x".repeat(1 << 20)));
    assert!((0..10).any(|_| subscriber.take().is_err()));
}

#[test]
#[ignore = "slow"]
fn large_requests_take_turns_and_all_succeed() {
    let (server, mut admin, port) = start_with_proxy("200kb");
    std::thread::scope(|scope| {
        for port in [server.port, port].repeat(8) {
            scope.spawn(move || {
                let mut client = Client::connect(port).unwrap();
                // After `READONLY`, no read bypasses the proxy.
                client.run(&["readonly"]);
                let keys = vec!["{a}".repeat(10_000); 20].join(" ");
                assert_eq!(ask_long(&mut client, &format!("exists {keys}")), "0");
            });
        }
    });
    assert_eq!(admin.info("evicted_clients"), 0);
}

#[test]
fn idle_connections_give_their_buffers_back() {
    let server = Node::standalone("");
    let (mut admin, mut client) = (server.client(), server.client());
    client.send_raw(encode(&format!("set a {}", "x".repeat(100_000))) + "get a\r\n*1");
    assert_eq!((client.reply(), client.reply().len()), ("OK".into(), 100_000));
    admin.await_word("info memory", "mem_clients_normal:0\r");
    client.send_raw("\r\n$4\r\nping\r\n");
    client.receives(&["PONG"]);
}

#[test]
#[ignore = "slow"]
fn a_long_reply_is_never_in_memory_as_a_whole() {
    const LEN: u64 = 48 << 20;
    let (_server, mut admin, port) = start_with_proxy("4mb");
    admin.run(&[&format!("setrange a {} x", LEN - 1)]);
    let mut forwarded = Client::connect(port).unwrap();
    // After `READONLY`, no read bypasses the proxy.
    forwarded.run(&["readonly"]);

    let before = admin.info("used_memory_peak");
    forwarded.send("get a");
    assert_eq!(skip_bulk(&mut forwarded), LEN);
    admin.send("dump a");
    assert_eq!(skip_bulk(&mut admin), LEN + 16);
    assert!(admin.info("used_memory_peak") < before + LEN / 2);

    // The replies of a transaction are needed as a whole.
    assert!(admin.transact(&["get a"]).starts_with("-OOM"));
}

#[test]
#[ignore = "slow"]
fn a_streamed_reply_equals_a_buffered_one() {
    let (_server, mut admin, port) = start_with_proxy("0");
    let long = "x".repeat(50_000);
    for number in 0..30 {
        for start in ["rpush {a}l", "sadd {a}s", "zadd {a}z 1.5", "hset {a}h N", "xadd {a}x * f"] {
            admin.run(&[&format!("{} {number}{long}", start.replace('N', &number.to_string()))]);
        }
    }
    admin.run(&["setrange {a}b 1500000 x"]);
    let reads = "lrange {a}l 0 -1,smembers {a}s,sunion {a}s,zrange {a}z 0 -1 withscores,\
        hgetall {a}h,xrange {a}x - +,xread block 0 streams {a}x 0,mget {a}b {a}none {a}b,\
        getrange {a}b 7 -1,dump {a}l,dump {a}x,dump {a}b";
    let mut forwarded = Client::connect(port).unwrap();
    forwarded.run(&["readonly"]);

    let expected: Vec<_> = reads.split(',').map(|line| (line, admin.ask(line))).collect();
    let transaction = ["lrange {a}l 0 -1", "get {a}l", "get a"];
    let expected_together = admin.transact(&transaction);
    admin.run(&["config set maxmemory-clients 4mb"]);
    for (line, expected) in &expected {
        assert!(expected.len() > 1 << 20, "{line}: {expected}");
        assert!(admin.ask(line) == *expected && forwarded.ask(line) == *expected, "{line}");
    }
    assert!(admin.transact(&transaction) == expected_together);

    admin.send("ping\r\nclient reply skip\r\nget {a}b\r\nget {a}b\r\nget a");
    admin.receives(&["PONG"]);
    assert_eq!((skip_bulk(&mut admin), admin.reply()), (1_500_001, "1".into()));

    // The checksum covers all pieces.
    admin.send("dump {a}l");
    let mut header = String::new();
    admin.0.read_line(&mut header).unwrap();
    let mut payload = vec![0; header[1..].trim_end().parse::<usize>().unwrap() + 2];
    admin.0.read_exact(&mut payload).unwrap();
    admin.send_raw(format!("*4\r\n$7\r\nrestore\r\n$1\r\nc\r\n$1\r\n0\r\n{header}"));
    admin.send_raw(payload);
    admin.receives(&["OK"]);
}

#[test]
fn a_replica_gets_a_large_value_as_one_argument() {
    let server = Node::standalone("");
    let (mut admin, mut replica) = (server.client(), server.client());
    replica.send("sync");
    let mut header = String::new();
    replica.0.read_line(&mut header).unwrap();
    let mut file = Vec::new();
    while !file.ends_with(header["$EOF:".len()..].trim_end().as_bytes()) {
        replica.0.by_ref().take(1).read_to_end(&mut file).unwrap();
    }
    replica.send("replconf ack 0");

    admin.run(&["setrange a 2500000 x"]);
    let expected = format!("RESTORE a 0 {} REPLACE ABSTTL", admin.ask("dump a"));
    let mut commands = std::iter::repeat_with(|| replica.take().unwrap());
    assert!(commands.find(|command| command.starts_with("RESTORE")) == Some(expected));
}

#[test]
#[ignore = "slow"]
fn an_import_compares_a_large_value_through_a_file() {
    let (source, destination) = (Node::standalone(""), Node::standalone(""));
    source.client().run(&["setrange large 17000000 x", "set small 1"]);
    let file = source.dir.sibling("dump.rdb");
    assert_exit(source.admin(&format!("export {}", file.display())), 0, "");
    let report = destination.admin(&format!("import {}", file.display()));
    assert_exit(report, 0, "compared 2 keys with the source: all are equal");
}

#[test]
#[ignore = "slow"]
fn connections_that_do_not_log_in_get_no_memory_no_slots_and_a_deadline() {
    let (forward, sentinel) = (own_port(), own_port());
    let server = Node::sharded(&format!(
        "--requirepass tide --maxmemory-clients 1mb --maxclients 100 --forward-port {forward} \
         --sentinel-port {sentinel}"
    ));
    let mut user = server.client();
    user.run(&["auth tide"]);

    // Each request stays within the limits before a login, and is never completed.
    let argument = format!("$16384\r\n{}\r\n", "x".repeat(16384));
    let ports = [server.port, forward, sentinel];
    let mut strangers = Vec::new();
    for (number, port) in ports.repeat(60).into_iter().enumerate() {
        let mut stranger = Client::connect(port).unwrap();
        let request = format!("*10\r\n{}", argument.repeat(if number < 60 { 9 } else { 0 }));
        // The server closes those for which it has no room.
        let _ = stranger.0.get_mut().write_all(request.as_bytes());
        strangers.push(stranger);
    }

    assert_eq!(user.info("mem_clients_normal"), 0);
    assert_eq!(ask_long(&mut user, &format!("echo {}", "x".repeat(2 << 20))).len(), 2 << 20);
    user.await_word("info clients", "connected_clients:1\r");
    assert!(strangers.iter_mut().all(|stranger| stranger.take().is_err()));
}
