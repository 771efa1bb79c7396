//! Hostile requests against a real server. `server/redis/src/tests/hostile.rs` measures the data
//! commands, and this module covers the rest of the table and the threads on which work runs.

use strandline_redis::commands::{SERVER_ARGS_MAX, table};

use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_has, await_file};

/// Lua takes minutes to compile this, because each `or` walks through all earlier ones.
fn slow_to_compile() -> String {
    format!("do\tlocal\tfunction\tf(a)\treturn\t{}a\tend\tend\t", "a\tor\t".repeat(60_000))
        .repeat(20)
}

fn ask_long(client: &mut Client, line: &str) -> String {
    client.send_raw(encode(line));
    client.reply()
}

/// Returns the subcommands that the help of a command lists.
fn subcommands(server: &Node, name: &str) -> Vec<String> {
    let help = server.redis_cli(&format!("-p {} {name} help", server.port));
    let words = help.lines().skip(1).filter_map(|line| line.split([' ', ':']).next());
    let is_name = |word: &&str| word.len() > 1 && !word.contains(char::is_lowercase);
    words.filter(is_name).map(str::to_owned).collect()
}

#[test]
#[ignore = "slow"]
fn every_server_command_answers_or_refuses_the_most_arguments() {
    let server = Node::standalone("");
    let numbers: Vec<_> = (1..SERVER_ARGS_MAX - 1).map(|number| number.to_string()).collect();
    let words = encode(&numbers.join(" "));
    let words = words.split_once("\r\n").unwrap().1;
    let ask = |start: &[&str]| {
        let mut client = server.client();
        let bulks = start.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
        let count = start.len() + numbers.len();
        client.send_raw(format!("*{count}\r\n{}{words}", bulks.collect::<String>()));
        client.take().unwrap_or_else(|error| panic!("{start:?}: {error}"))
    };

    for command in table::COMMANDS.iter().filter(|one| !one.takes_long_lists() && one.arity < 0) {
        let name = command.name;
        assert!(ask(&[name, "1", "1"]).contains("more than 40000 arguments"), "{name}");

        ask(&[name, "0"]);
        if command.arity == -2 || name == "command" {
            for subcommand in &subcommands(&server, name) {
                ask(&[name, subcommand]);
            }
        }
    }
    assert_eq!(server.ask("ping"), "PONG");
}

#[test]
fn a_script_that_is_being_compiled_delays_no_read_and_can_be_killed() {
    let server = Node::standalone("--io-threads 1");
    server.run("set key 1");

    let script = slow_to_compile();
    let load = encode(&format!("script load {script}"));
    for (request, replies_before) in [
        (encode(&format!("eval_ro {script} 0")), 0),
        (encode(&format!("eval loadstring(ARGV[1]) 0 {script}")), 0),
        (encode(&format!("function load #!lua\tname=slow\n{script}")), 0),
        (format!("multi\r\n{load}exec\r\n"), 2),
        (load, 0),
    ] {
        let mut sender = server.client();
        sender.send_raw(&request);
        server.await_word("script kill", "OK");
        assert_eq!(server.ask("get key"), "1");

        for _ in 0..replies_before {
            sender.reply();
        }
        assert!(sender.reply().contains("SCRIPT KILL"), "{request:.40}");
    }
}

#[test]
#[ignore = "slow"]
fn slow_requests_leave_their_thread_and_end_with_their_client() {
    let server = Node::standalone("--io-threads 1");
    let mut client = server.client();
    let text = "a".repeat(8_000);
    assert_eq!(ask_long(&mut client, &format!("set text {text}")), "OK");

    // Each of these would take a long time.
    for first in ["get text", "set written 1"] {
        let mut hostile = server.client();
        let id = hostile.ask("client id");
        hostile.send(&format!("multi\r\n{first}\r\n{}exec", "lcs text text\r\n".repeat(100)));
        client.await_word(&format!("client list id {id}"), "cmd=exec");
        assert_eq!(client.ask(&format!("client kill id {id}")), "1");
    }
    client.await_answer("set other 1", "OK");
    assert_eq!(client.ask("exists written"), "0");

    // A read that has moved to another thread has the same reply.
    assert_eq!(ask_long(&mut client, &format!("set short {}", &text[..300])), "OK");
    assert_eq!(client.ask("lcs text short len"), "300");

    // So has a write that was tried on the connection's thread first.
    assert_eq!(client.ask("setrange sparse 1000000 a"), "1000001");
    let digests = client.transact(&[["incr n"].as_slice(), &["digest sparse"; 80]].concat());
    assert_eq!((digests.split(' ').count(), client.ask("get n").as_str()), (81, "1"));
}

#[test]
#[ignore = "slow"]
fn a_write_that_a_follower_has_forwarded_ends_with_its_client() {
    let cluster = Cluster::start_with(2, |_| "logfile = \"log\"");
    let leader = cluster.leader();
    let mut client = cluster.client(1 - leader);
    let mut hostile = cluster.client(1 - leader);
    let id = hostile.ask("client id");

    // Without the stop, this would go on until its time limit, and other writes would get `BUSY`.
    let script = "redis.call('set','written',1)\tfor\ti=1,1e7\tdo\tstring.rep('a',1e6)\tend";
    hostile.send_raw(encode(&format!("eval {script} 0")));
    client.await_word(&format!("client list id {id}"), "cmd=eval");
    assert_eq!(client.ask(&format!("client kill id {id}")), "1");

    let log = await_file(&cluster.nodes[leader].dir.sibling("log"), "stopping a slow request");
    assert_has(log, "Abandoned");
    client.check(&[("set other 1", "OK"), ("exists written", "0")]);
}

#[test]
fn a_pattern_with_too_much_backtracking_is_refused() {
    let server = Node::standalone("");
    let mut client = server.client();
    let [text, start] = [4_000, 2_000].map(|len| "a".repeat(len));
    client.run(&[&format!("sadd {text} {text}")]);

    for line in [format!("sscan {text} 0 match *{start}b*"), format!("keys *{start}b*")] {
        assert!(client.ask(&line).starts_with("-ERR the pattern needs too much"), "{line:.9}");
    }
    let stars = format!(" {}x", "*".repeat(50_000)).repeat(2);
    assert!(ask_long(&mut client, &format!("config get{stars}")).contains("too much work"));
}
